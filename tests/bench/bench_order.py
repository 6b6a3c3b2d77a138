"""Measures what merging and sorting cost, beside order="arrival".

    python tests/bench/bench_order.py merge|sort|latency|skew [--records N] [--rate N]

merge, sort: Both variants work off the same backlog at the same time.
latency: Both read a live topic through a repartition. Latency ends when the result is readable.
skew: One of four source partitions is a day behind. Prints the peak RSS of each tenth of the run.

The exit code is 1 if order="time" gives the records of an account out of time order.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
import threading
import time
import uuid
from contextlib import ExitStack, closing
from pathlib import Path
from statistics import median

import orjson
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from onceflow.localkafka import LocalKafka

PARTITIONS, ACCOUNTS, DAY_MS = 4, 1_000, 86_400_000
STALL_S = 120
VALUE = b'{"account":"account-%d","cents":%d,"at":%d}'


class Variant:
    """A worker, and a reader of its output."""

    def __init__(self, stack: ExitStack, broker: str, name: str, program: str, order: str) -> None:
        self.order, self.samples, self.latencies_ms = order, [], []
        self.read = self.reordered = 0
        self._latest_ms = {}
        settings = {
            "BENCH_ORDER": f"{name} {program} {order}",
            "ONCEFLOW_BROKER": f"onceflow://{broker}",
            "ONCEFLOW_HTTP": "off",
            "PYTHONPATH": str(Path(__file__).parent / "apps"),
        }
        command = [Path(sys.executable).with_name("onceflow"), "worker", "ordering:app"]
        directory = stack.enter_context(tempfile.TemporaryDirectory())
        command += ["-l", "error"]
        self.worker = subprocess.Popen(command, env=os.environ | settings, cwd=directory)
        stack.callback(self.worker.wait)
        stack.callback(self.worker.terminate)
        config = {"bootstrap.servers": broker, "group.id": name, "fetch.queue.backoff.ms": 5}
        self.reader = stack.enter_context(closing(Consumer(config)))
        self.partitions = [TopicPartition(f"{name}-{order}", n, 0) for n in range(PARTITIONS)]

    def sample(self) -> int:
        """Note the progress, time, CPU time and RSS, and return the progress."""
        done = sum(self.reader.get_watermark_offsets(each)[1] for each in self.partitions)
        stat = Path(f"/proc/{self.worker.pid}/stat").read_text().rpartition(")")[2].split()
        cpu_s = (int(stat[11]) + int(stat[12])) / os.sysconf("SC_CLK_TCK")
        rss_mb = int(stat[21]) * os.sysconf("SC_PAGE_SIZE") >> 20
        self.samples.append((done, time.monotonic(), cpu_s, rss_mb))
        return done

    def read_output(self, records: int, *, is_live: bool = False) -> None:
        self.reader.assign(self.partitions)
        deadline_s = time.monotonic() + STALL_S
        while self.read < records and time.monotonic() < deadline_s:
            for message in self.reader.consume(10_000, 0.005):
                at_ms, deadline_s = orjson.loads(message.value())["at"], time.monotonic() + STALL_S
                self.reordered += at_ms < self._latest_ms.get(message.key(), 0)
                self._latest_ms[message.key()] = at_ms
                self.latencies_ms += [time.time() * 1000 - at_ms] * is_live
                self.read += 1


def produce(broker: str, name: str, options: argparse.Namespace) -> None:
    """Write the input. For a merge, the two topics alternate within each partition."""
    producer = Producer({"bootstrap.servers": broker, "enable.idempotence": True})
    started_s = time.time()
    for n in range(options.records):
        number, at_ms = n % PARTITIONS, round(started_s * 1000) - options.records + n
        topic, account = "a", n // PARTITIONS % ACCOUNTS
        if options.case == "merge":
            topic, account = "ab"[n // PARTITIONS % 2], n % (ACCOUNTS + PARTITIONS)
        elif options.case == "latency":
            time.sleep(max(0, started_s + n / options.rate - time.time()))
            at_ms = round(time.time() * 1000)
        at_ms -= DAY_MS * (options.case == "skew" and number == 0)
        value = VALUE % (account, n % 100, at_ms)
        producer.produce(f"{name}-{topic}", value, b"account-%d" % account, number, timestamp=at_ms)
        if not n % 50_000:
            producer.flush()
    producer.flush()


def measure_backlog(variants: list[Variant], records: int) -> None:
    running, deadline_s = variants, time.monotonic() + STALL_S + records / 5_000
    while (
        running := [e for e in running if e.sample() < records]
    ) and time.monotonic() < deadline_s:
        time.sleep(0.2)
    for each in variants:
        each.read_output(records)
        first, last = each.samples[0], each.samples[-1]
        peaks = [max(s[3] for s in each.samples if s[0] * 10 // records <= n) for n in range(10)]
        print(
            f"{each.order}: {records / (last[2] - first[2]):,.0f} records per CPU-second, "
            f"{records / (last[1] - first[1]):,.0f} per second, peak RSS {peaks} MB"
        )


def measure_latency(variants: list[Variant], broker: str, name: str, options) -> None:
    readers = [
        threading.Thread(target=e.read_output, args=[options.records], kwargs={"is_live": True})
        for e in variants
    ]
    for each in readers:
        each.start()
    produce(broker, name, options)
    for reader, each in zip(readers, variants, strict=True):
        reader.join()
        # The first third includes the start of the worker.
        latency_ms = median(each.latencies_ms[options.records // 3 :])
        print(f"{each.order}: median latency {latency_ms:.0f} ms")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("case", choices=("merge", "sort", "latency", "skew"))
    parser.add_argument("--records", type=int, default=3_000_000)
    parser.add_argument("--rate", type=float, default=1_000, help="records per second, for latency")
    parser.add_argument("--broker", help="HOST:PORT; by default a local broker is started")
    options, name = parser.parse_args(), f"order-{uuid.uuid4().hex[:6]}"
    with ExitStack() as stack:
        broker = options.broker or stack.enter_context(LocalKafka()).bootstrap
        admin = AdminClient({"bootstrap.servers": broker})
        topics = [NewTopic(f"{name}-{e}", PARTITIONS) for e in ("a", "b", "time", "arrival")]
        for created in admin.create_topics(topics).values():
            created.result()
        if options.case != "latency":
            produce(broker, name, options)
        orders = ("time",) if options.case == "skew" else ("time", "arrival")
        variants = [Variant(stack, broker, name, options.case, each) for each in orders]
        if options.case == "latency":
            measure_latency(variants, broker, name, options)
        else:
            measure_backlog(variants, options.records)
        for each in variants:
            print(f"{each.order}: {each.read:,} results, {each.reordered:,} out of order")
    return int(variants[0].reordered > 0 or any(e.read != options.records for e in variants))


if __name__ == "__main__":
    sys.exit(main())
