"""Moves the rows of a table to three times as many partitions, and looks whether they are right.

    python tests/bench/bench_rescale.py [--rows N]

It starts a Kafka of its own, lets a worker of a one-table application claim its partitions, and
fills the changelog with rows of 60 bytes (24-byte keys, 36-byte values). Then it runs ``onceflow
rescale --execute`` and prints a JSON line: rows of the table per second of the whole command, its
CPU seconds and its peak memory. Exit code 1 if a row is not exactly once where its key belongs.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from textwrap import dedent

sys.path.insert(0, str(Path(__file__).parents[1]))

from bench.load import fill
from bench.topics import make_topics
from onceflow.ids import Partition
from onceflow.kafka.changelog_reader import read_to_end
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.partitioner import partition_for, partitions_for
from onceflow.localkafka import LocalKafka

BEFORE, AFTER = 4, 12

PROGRAM = """
    import os
    import onceflow

    app = onceflow.App(
        "grows", broker="onceflow://" + os.environ["BOOTSTRAP"], datadir="data", topic_partitions=4
    )
    accounts = app.Table("accounts", default=str)

    @app.agent(app.topic("grows-in", key_type=str, value_type=str))
    async def keep(stream):
        async for key, value in stream.items():
            accounts[key] = value
"""


def record(number: int) -> dict[str, object]:
    """The record that makes a row."""
    key = b"account-%014d" % number
    return {"key": key, "value": b'"%034d"' % number, "partition": partition_for(key, BEFORE)}


def row(number: int) -> dict[str, object]:
    """The changelog record of the row."""
    return {**record(number), "key": b'"account-%014d"' % number}


def count_right(bootstrap: str) -> int:
    """Count the rows that lie where their keys belong, each in its own partition only."""
    right = 0
    for number in range(AFTER):
        live: dict[bytes | None, bytes | None] = {}
        partition = Partition("grows-accounts-changelog", number)
        for runs, _ in read_to_end(ClientConfig(bootstrap), partition):
            for run in runs:
                live.update(zip(run.keys, run.values, strict=True))
        rows = [(key, value) for key, value in live.items() if key and value]
        assert all(key[-15:] == value[-15:] for key, value in rows), "a row has another's value"
        places = partitions_for([key[1:-1] for key, _ in rows], AFTER)
        assert places.count(number) == len(rows), "a row lies where its key does not belong"
        right += len(rows)
    return right


def run(words: list[str], folder: Path, bootstrap: str) -> dict[str, object]:
    """Run a command about the application; what it takes."""
    environ = {**os.environ, "BOOTSTRAP": bootstrap, "ONCEFLOW_HTTP": "off"}
    command = [str(Path(sys.executable).with_name("onceflow")), *words]
    began_s = time.monotonic()
    process = subprocess.Popen(command, cwd=folder, env=environ)
    _, status, used = os.wait4(process.pid, 0)
    process.returncode = os.waitstatus_to_exitcode(status)
    if process.returncode:
        raise SystemExit(f"onceflow {' '.join(words)} ended with {process.returncode}")
    return {
        "elapsed_s": round(time.monotonic() - began_s, 1),
        "cpu_s": round(used.ru_utime + used.ru_stime, 1),
        "peak_mb": round(used.ru_maxrss / 1024),
    }


def main() -> None:
    """Fill, grow, and look."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", type=int, default=10_000_000)
    rows = parser.parse_args().rows
    with LocalKafka() as kafka, tempfile.TemporaryDirectory(prefix="rescale-") as name:
        folder, at = Path(name), kafka.bootstrap
        (folder / "program.py").write_text(dedent(PROGRAM))
        make_topics(at, ["grows-in"], BEFORE)
        fill(at, "grows-in", 100, record)
        run(["worker", "program:app", "--until-end", "--log-level", "warning"], folder, at)
        fill(at, "grows-accounts-changelog", rows, row)
        words = ["program:app", f"grows-in={AFTER}", "--producers-stopped", "--execute"]
        used = run(["rescale", *words], folder, at)
        right = count_right(at)
    print(json.dumps({"bench": "rescale", "rows": rows, "right": right, **used}), flush=True)
    sys.exit(right != rows)


if __name__ == "__main__":
    main()
