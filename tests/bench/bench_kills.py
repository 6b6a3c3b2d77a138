"""How long records wait after a worker was killed, and whether others notice.

    python tests/bench/bench_kills.py [--only onceflow,streams-named] [--kills N] [--every S]

It starts a Kafka of its own and one supervisor. Kafka Streams has as many instances, which are
started again at once; ``streams-named`` gives them a ``group.instance.id``.

Records come at a steady rate to partitions of their own, and each is counted in a table and sent
on with its count. Every few seconds the next worker gets SIGKILL. Its *gap* is the time from then
until a read_committed consumer has the first record of each of its partitions from its successor.
The *pause* of the others is the longest time in which one of their partitions put nothing out
meanwhile. At the end the counts of each partition must be 1, 2, 3 … without a hole or a repetition.
"""

from __future__ import annotations

import argparse
import os
import re
import signal
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from itertools import pairwise, takewhile
from pathlib import Path
from textwrap import dedent

sys.path.insert(0, str(Path(__file__).parents[1]))

from confluent_kafka import Consumer, Producer, TopicPartition

from bench.peers.streams import prepare
from bench.topics import make_topics
from onceflow.localkafka import LocalKafka

READY_S = 120.0
BACK_S = 120.0
STOP_S = 60.0
EACH = 2
"""Partitions per worker."""

PROGRAM = """
    import os
    import onceflow

    app = onceflow.App(
        "kills", broker="onceflow://" + os.environ["BOOTSTRAP"], datadir=os.environ["DATA"],
        topic_partitions=int(os.environ["PARTITIONS"]), web_enabled=False,
        consumer_auto_offset_reset="earliest",
    )
    source = app.topic("kills-in", key_type=bytes, value_serializer="raw")
    counted = app.topic("kills-out", key_type=bytes, value_serializer="raw")
    counts = app.Table("counts", key_type=bytes, default=int, per_partition=True)

    @app.agent(source)
    async def count(stream):
        writer = os.getpid()  # At import, this call would keep the supervisor from forking.
        async for event in stream.events():
            counts[event.key] += 1
            value = b"%d %d" % (writer, counts[event.key])
            await counted.send(key=event.key, value=value, partition=event.message.partition)
"""
"""Sends each record on with its count, and the process id of the writer."""


class Sender(threading.Thread):
    """Sends records to all partitions in turn, until told to stop."""

    def __init__(self, bootstrap: str, partitions: int, rate: int) -> None:
        super().__init__(daemon=True)
        # Else a repeated request doubles, and one that was refused may count as delivered.
        config = {"linger.ms": 2, "enable.idempotence": True, "max.in.flight": 1}
        self._producer = Producer({"bootstrap.servers": bootstrap, **config})
        self._partitions = partitions
        self._rate = rate
        self.stopped = threading.Event()
        self.sent = 0

    def run(self) -> None:
        began_s = time.monotonic()
        while not self.stopped.is_set():
            partition = self.sent % self._partitions
            self._producer.produce("kills-in", b"", b"%d" % partition, partition)
            self._producer.poll(0)
            self.sent += 1
            time.sleep(max(0.0, began_s + self.sent / self._rate - time.monotonic()))
        self._producer.flush()


class Reader(threading.Thread):
    """Notes when each partition put something out, of which process, and what it counted."""

    def __init__(self, bootstrap: str, partitions: int) -> None:
        super().__init__(daemon=True)
        config = {"group.id": "kills-reader", "enable.auto.commit": False, "fetch.wait.max.ms": 10}
        self._consumer = Consumer({"bootstrap.servers": bootstrap, **config})
        self._consumer.assign([TopicPartition("kills-out", each, 0) for each in range(partitions)])
        self.seen: dict[int, list[tuple[float, int]]] = defaultdict(list)
        self.wrong: list[str] = []
        self.read = 0

    def run(self) -> None:
        while True:
            for message in self._consumer.consume(1_000, 0.01):
                if message.error() is not None:
                    continue
                partition, at_s = message.partition() or 0, time.monotonic()
                pid, counted = map(int, (message.value() or b"").split())
                seen = self.seen[partition]
                seen.append((at_s, pid))
                self.read += 1
                if counted != len(seen):
                    self.wrong.append(f"partition {partition}: {counted} in place of {len(seen)}")

    def owned_by(self, pid: int) -> set[int]:
        """The partitions whose last record came from a process."""
        return {partition for partition, seen in self.seen.items() if seen[-1][1] == pid}

    def first_s(self, partition: int, former: int) -> float:
        """When a partition first put something out after its former process."""
        later = takewhile(lambda record: record[1] != former, reversed(self.seen[partition]))
        return min(at_s for at_s, _ in later)

    def pause_s(self, partition: int, since_s: float, until_s: float) -> float:
        """The longest time without a record that ended between two moments."""
        times = [at_s for at_s, _ in self.seen[partition]]
        pairs = pairwise(times)
        return max((b - a for a, b in pairs if since_s <= b <= until_s), default=until_s - since_s)


def wait(is_there: Callable[[], bool], bound_s: float, log: Path) -> None:
    """Wait for something; show the log and end if it does not come."""
    deadline_s = time.monotonic() + bound_s
    while not is_there():
        if time.monotonic() > deadline_s:
            raise SystemExit(log.read_text(errors="replace")[-3000:])
        time.sleep(0.005)


class Workers:
    """One supervisor and its workers."""

    def __init__(self, bootstrap: str, folder: Path, count: int) -> None:
        (folder / "program.py").write_text(dedent(PROGRAM))
        self.log = folder / "log"
        ours = {
            "BOOTSTRAP": bootstrap,
            "DATA": str(folder / "data"),
            "PARTITIONS": str(count * EACH),
            "ONCEFLOW_HTTP": "off",
        }
        onceflow = str(Path(sys.executable).with_name("onceflow"))
        with self.log.open("wb") as log:
            self._process = subprocess.Popen(
                [onceflow, "worker", "program:app", "--processes", str(count)],
                env={**os.environ, **ours},
                cwd=folder,
                stdout=log,
                stderr=log,
            )

    def pids(self) -> list[int]:
        """Process ids by number of the worker."""
        log = self.log.read_text()
        if reason := re.search(r"workers are not forked.*", log):
            raise SystemExit(f"This benchmark measures forked workers, but {reason[0]}")
        told = re.findall(r"worker (\d+) started, process (\d+)", log)
        return [int(pid) for _, pid in sorted(dict(told).items())]

    def stop(self) -> None:
        self._process.send_signal(signal.SIGTERM)
        self._process.wait(STOP_S)


class StreamsInstances:
    """Instances of Kafka Streams; each is started again at once when it ends."""

    def __init__(self, bootstrap: str, folder: Path, count: int, *, is_named: bool) -> None:
        java, classpath = prepare()
        self.log = folder / "log"
        self._command = [str(java), "-Xmx256m", "-cp", classpath, "bench.Counting"]
        self._command += [bootstrap, "kills-in", "kills-out", "kills-streams"]
        self._is_named = is_named
        self._is_over = False
        self._instances: dict[int, subprocess.Popen[bytes]] = {}
        self._threads = [
            threading.Thread(target=self._run, args=(folder / f"state-{number}", number))
            for number in range(count)
        ]
        for thread in self._threads:
            thread.start()

    def _run(self, state: Path, number: int) -> None:
        name = f"instance-{number}" if self._is_named else ""
        while not self._is_over:
            with self.log.open("ab") as log:
                started = subprocess.Popen(
                    [*self._command, str(state), name], stdout=log, stderr=log
                )
            self._instances[number] = started
            started.wait()

    def pids(self) -> list[int]:
        """Process ids by number of the instance."""
        return [each.pid for _, each in sorted(self._instances.items())]

    def stop(self) -> None:
        self._is_over = True
        for each in self._instances.values():
            each.terminate()
        for thread in self._threads:
            thread.join(STOP_S)


CONTESTANTS: dict[str, Callable[[str, Path, int], Workers | StreamsInstances]] = {
    "onceflow": Workers,
    "streams": partial(StreamsInstances, is_named=False),
    "streams-named": partial(StreamsInstances, is_named=True),
}


def measure(
    workers: Workers | StreamsInstances, reader: Reader, kills: int, every_s: float
) -> None:
    """Kill one worker after the other, and print what became of their partitions."""
    gaps_s: list[float] = []
    pauses_s: list[float] = []
    for number in range(kills):
        time.sleep(every_s)
        pids = workers.pids()
        pid = pids[number % len(pids)]
        owned = reader.owned_by(pid)
        killed_s = time.monotonic()
        os.kill(pid, signal.SIGKILL)
        # What it had committed may still arrive.
        wait(lambda pid=pid: not reader.owned_by(pid), BACK_S, workers.log)
        firsts_s = [reader.first_s(partition, pid) for partition in owned]
        gaps_s += [first_s - killed_s for first_s in firsts_s]
        others = reader.seen.keys() - owned
        pauses_s += [reader.pause_s(each, killed_s, max(firsts_s)) for each in others]
    for name, found in (("gap", gaps_s), ("pause of the others", pauses_s)):
        found.sort()
        print(
            f"{name}: {statistics.median(found):.2f} s (median), "
            f"{found[9 * len(found) // 10]:.2f} s (nine of ten), {found[-1]:.2f} s (longest)"
        )


def run(bootstrap: str, name: str, options: argparse.Namespace) -> bool:
    """Let one contestant count while its processes are killed; return whether all is right."""
    partitions = options.workers * EACH
    make_topics(bootstrap, ["kills-in", "kills-out"], partitions)
    with tempfile.TemporaryDirectory(prefix="onceflow-kills-") as made:
        workers = CONTESTANTS[name](bootstrap, Path(made), options.workers)
        try:
            sender = Sender(bootstrap, partitions, options.rate)
            reader = Reader(bootstrap, partitions)
            sender.start()
            reader.start()

            def is_shared() -> bool:
                pids = workers.pids()
                owned = [reader.owned_by(pid) for pid in pids]
                return len(pids) == options.workers and all(len(each) == EACH for each in owned)

            wait(is_shared, READY_S, workers.log)
            print(f"{name}:")
            measure(workers, reader, options.kills, options.every)
            sender.stopped.set()
            sender.join()
            wait(lambda: reader.read >= sender.sent, BACK_S, workers.log)
        finally:
            workers.stop()
    print(f"{sender.sent} records sent, {reader.read} counted, {len(reader.wrong)} wrong")
    return not reader.wrong and reader.read == sender.sent


def main() -> int:
    # Ended from outside it still ends what it started.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("ended"))
    parser = argparse.ArgumentParser()
    parser.add_argument("--kills", type=int, default=50)
    parser.add_argument("--every", type=float, default=2.5, help="seconds between two of them")
    parser.add_argument("--rate", type=int, default=400, help="records per second")
    parser.add_argument("--workers", type=int, default=4)
    parser.add_argument("--only", default="onceflow", help=f"of {', '.join(CONTESTANTS)}")
    options = parser.parse_args()
    results = []
    for name in options.only.split(","):
        with LocalKafka() as kafka:
            results.append(run(kafka.bootstrap, name, options))
    return int(not all(results))


if __name__ == "__main__":
    sys.exit(main())
