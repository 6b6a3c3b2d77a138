"""Measures the clients of the Kafka sink at 48 partitions, and one producer per partition.

    PYTHONPATH=tests python -m bench.kafka_sink HOST:PORT

It needs Linux, and a broker on which it may create and delete two topics.
"""

from __future__ import annotations

import asyncio
import os
import sys
import time
from contextlib import closing, contextmanager
from pathlib import Path
from uuid import uuid4

from onceflow.kafka.admin import KafkaAdmin
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.producer import TransactionalProducer
from onceflow.sinks import Kafka, KafkaRecord
from onceflow.sinks.gid import Scope
from onceflow.sinks.outbox import OutboxRun

NUMBERS = frozenset(range(48))
IDLE_S = 10


def count_resources():
    own = Path("/proc/self")
    sockets = sum(each.is_socket() for each in (own / "fd").iterdir())
    resident = int((own / "statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")
    return len([*(own / "task").iterdir()]), sockets, resident / 2**20


@contextmanager
def timed(what, times=1):
    started_s = time.monotonic()
    yield
    print(f"{what}: {(time.monotonic() - started_s) / times:.3f} s")


def report_idle_cost(before, check):
    started_s = time.process_time()
    for _ in range(2):
        time.sleep(IDLE_S / 2)
        check()
    share = (time.process_time() - started_s) / IDLE_S
    threads, sockets, mib = (a - b for a, b in zip(count_resources(), before, strict=True))
    print(f"{threads} threads, {sockets} connections, {mib:.0f} MiB, {share:.1%} of a core if idle")


def write(sink, offset):
    messages = {n: sink.encode(KafkaRecord(b"x" * 100, key=str(n))).payload for n in NUMBERS}
    sink.write(
        [OutboxRun(n, "id", offset or None, offset + 1, [offset], messages[n]) for n in NUMBERS]
    )


def measure_sink(bootstrap, topic):
    before, scope = count_resources(), Scope("0" * 16)
    with (
        closing(Kafka(bootstrap, topic=topic)) as old,
        closing(Kafka(bootstrap, topic=topic)) as new,
    ):
        old.open(scope)
        write(old, 0)
        old.commit()
        with timed("sink: a record of each partition", 20):
            for offset in range(1, 21):
                write(old, offset)
                old.commit()
        report_idle_cost(before, old.progress)
        write(old, 21)
        with timed("sink: connect, fence an open transaction and read the progress"):
            new.open(scope)
            new.take_over_partitions(NUMBERS)
            new.progress()
        with timed("sink: first commit"):
            write(new, 21)
            new.commit()


def measure_producer_per_partition(config, topic):
    before = count_resources()
    with timed("48 producers: connect and fence, in turn"):
        producers = [TransactionalProducer(config, f"{topic}-{n}") for n in NUMBERS]
        for each in producers:
            each.init(30)
    for name in ("first commits", "a record of each partition"):
        with timed(f"48 producers: {name}"):
            for number, each in enumerate(producers):
                each.begin()
                each.produce(topic, b"x" * 100, None, number)
            for each in producers:
                each.flush(30)
                each.commit_transaction(30)
    report_idle_cost(before, lambda: [each.poll() for each in producers])
    for each in producers:
        each.destroy()


def main(bootstrap):
    config, topic = ClientConfig(bootstrap), f"bench-{uuid4().hex}"
    with closing(KafkaAdmin(config)) as admin:
        asyncio.run(admin.create_topic(topic, len(NUMBERS)))
        measure_sink(bootstrap, topic)
        measure_producer_per_partition(config, topic)
        asyncio.run(admin.delete_topics([topic, f"onceflow-progress-{topic}"]))


if __name__ == "__main__":
    main(sys.argv[1])
