"""A distant Kafka: a proxy that adds a round-trip time and counts requests, in its own process.

In the benchmark's process it would wait for the interpreter lock while events are sent and read.
"""

from __future__ import annotations

import json
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from bench.places import TESTS, RunFailed
from harness.kafka.proxy import KafkaProxy
from harness.kafka.wire_format import WITH_ADDRESSES, Api


@dataclass(frozen=True)
class ProxyProcess:
    """A running proxy, and the address at which clients reach Kafka through it."""

    address: str
    process: subprocess.Popen[str]

    def count_requests(self) -> Counter[int]:
        """Return the number of requests so far, by API key."""
        print(file=self.process.stdin, flush=True)
        if not (line := self.process.stdout.readline()):
            raise RunFailed("the proxy has exited")
        return Counter(dict(json.loads(line)))


@contextmanager
def distant(bootstrap: str, round_trip_ms: int) -> Iterator[ProxyProcess]:
    """Yield a proxy through which each request takes ``round_trip_ms`` longer."""
    command = [sys.executable, "-m", "bench.distant", bootstrap, str(round_trip_ms)]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, cwd=TESTS, text=True, **pipes) as proxy:
        address = proxy.stdout.readline().strip()
        if not address:
            raise RunFailed("the delaying proxy did not start")
        yield ProxyProcess(address, proxy)


def main(bootstrap, round_trip_ms):
    """Print the proxy's address, and then its counts for each line of input, until that ends."""
    # Kafka Streams needs the newest Produce version for its transaction protocol.
    rewritten = WITH_ADDRESSES - {Api.API_VERSIONS}
    with KafkaProxy(bootstrap, float(round_trip_ms) / 1000, rewritten) as proxy:
        print(proxy.bootstrap, flush=True)
        for _ in sys.stdin:
            print(json.dumps(list(dict(proxy.counts).items())), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
