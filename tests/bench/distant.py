"""A distant Kafka: a proxy that adds a round-trip time, in a process of its own.

In the benchmark's process it would wait for the interpreter lock while events are sent and read.
"""

from __future__ import annotations

import subprocess
import sys
from contextlib import contextmanager

from bench.places import TESTS, RunFailed
from harness.kafka.proxy import KafkaProxy
from harness.kafka.wire_format import WITH_ADDRESSES, Api


@contextmanager
def distant(bootstrap, round_trip_ms):
    """Yield an address at which each request takes ``round_trip_ms`` longer."""
    command = [sys.executable, "-m", "bench.distant", bootstrap, str(round_trip_ms)]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, cwd=TESTS, text=True, **pipes) as proxy:
        address = proxy.stdout.readline().strip()
        if not address:
            raise RunFailed("the delaying proxy did not start")
        yield address


def main(bootstrap, round_trip_ms):
    """Print the proxy's address, and serve until standard input is closed."""
    # Kafka Streams needs the newest Produce version for its transaction protocol.
    rewritten = WITH_ADDRESSES - {Api.API_VERSIONS}
    with KafkaProxy(bootstrap, float(round_trip_ms) / 1000, rewritten) as proxy:
        print(proxy.bootstrap, flush=True)
        sys.stdin.read()


if __name__ == "__main__":
    main(*sys.argv[1:])
