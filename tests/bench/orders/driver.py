"""Feeds a running orders application, follows its progress and verifies its results."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager

from confluent_kafka import (
    OFFSET_BEGINNING,
    Consumer,
    ConsumerGroupState,
    KafkaException,
    Producer,
    TopicPartition,
)
from confluent_kafka.admin import AdminClient, OffsetSpec

from bench.contestants import Job
from bench.orders.workload import Portion, ResultLedger
from bench.places import RunFailed
from bench.process import ContestantProcess
from bench.topics import WARNINGS, make_topics
from bench.watch import LOOK_S

REQUEST_S = 30.0
WAIT_S = 300.0
"""The limit for each wait. The slowest engine needs a tenth of it for a portion on its own."""

READ_RECORDS, READ_S = 20_000, 0.01
TRAILING_MARKERS = 4
"""The offsets at the end of an internal topic that may be transaction markers."""


def create_topics(job: Job, stages: Sequence[str], partitions: int) -> None:
    """Create the output topic of each stage, and the input topics unless they are another job's."""
    inputs = [f"{job.source}-orders", f"{job.source}-payments"] if job.group in job.source else []
    make_topics(job.bootstrap, inputs + [f"{job.output}-{stage}" for stage in stages], partitions)


@contextmanager
def drive(
    job: Job, stages: Sequence[str], partitions: int, process: ContestantProcess
) -> Iterator[Driver]:
    """Connect a driver to the topics of a job."""
    client = {"bootstrap.servers": job.bootstrap, "log_level": WARNINGS}
    consumer = client | {"group.id": job.group, "enable.auto.commit": False}
    with (
        # Unlike a read_committed client, this one does not wait for pending offsets.
        closing(Consumer(consumer | {"isolation.level": "read_uncommitted"})) as offsets,
        closing(Consumer(consumer | {"fetch.queue.backoff.ms": 5})) as reader,
    ):
        results = ResultReader(reader, job.output, stages, partitions)
        group = GroupProgress(AdminClient(client), offsets, job)
        yield Driver(job, process, group, results)


class GroupProgress:
    """The committed offsets of a job in all topics that it reads, internal topics included."""

    def __init__(self, admin: AdminClient, offsets: Consumer, job: Job) -> None:
        self._admin = admin
        self._offsets = offsets
        self._job = job
        self._partitions: list[TopicPartition] = []

    def find_assignment(self, workers: int) -> bool:
        """Look up the group's partitions. Return whether all workers have their share."""
        try:
            [future] = self._admin.describe_consumer_groups([self._job.group]).values()
            group = future.result(REQUEST_S)
        except KafkaException:  # The group does not exist until a worker joins it.
            return False
        shares = [member.assignment.topic_partitions for member in group.members]
        self._partitions = [
            TopicPartition(each.topic, each.partition)
            for share in shares
            for each in share
            if "changelog" not in each.topic  # Quix Streams subscribes to them, but never commits.
        ]
        return group.state == ConsumerGroupState.STABLE and len(shares) == workers and all(shares)

    def has_no_lag(self) -> bool:
        """Return whether all records are committed as processed."""
        # The offsets are read first, so that the ends include all that those commits produced.
        committed = self._offsets.committed(self._partitions, timeout=REQUEST_S)
        ends = self._admin.list_offsets(
            dict.fromkeys(self._partitions, OffsetSpec.latest()), request_timeout=REQUEST_S
        )
        for each in committed:
            markers = 1 if each.topic.startswith(f"{self._job.source}-") else TRAILING_MARKERS
            if max(0, each.offset) + markers < ends[each].result().offset:
                return False
        return True


class ResultReader:
    """Reads the committed results of each stage into a ledger."""

    def __init__(
        self, consumer: Consumer, prefix: str, stages: Sequence[str], partitions: int
    ) -> None:
        self.ledgers = {stage: ResultLedger() for stage in stages}
        self.is_paused = False
        self._consumer = consumer
        self._by_topic = {f"{prefix}-{stage}": self.ledgers[stage] for stage in stages}
        self._partitions = [
            TopicPartition(topic, number, OFFSET_BEGINNING)
            for topic in self._by_topic
            for number in range(partitions)
        ]
        consumer.assign(self._partitions)

    def pause(self) -> None:
        """Stop fetching until `resume`."""
        self._consumer.pause(self._partitions)
        self.is_paused = True

    def resume(self) -> None:
        """Fetch results again."""
        if self.is_paused:
            self._consumer.resume(self._partitions)
        self.is_paused = False

    def read(self, quiet_s: float = READ_S) -> None:
        """Read results until none has arrived for ``quiet_s``."""
        while messages := self._consumer.consume(READ_RECORDS, quiet_s):
            by_topic: dict[str, list[tuple[bytes, bytes]]] = {each: [] for each in self._by_topic}
            for message in messages:
                if message.error():
                    raise RunFailed(f"the results cannot be read: {message.error()}")
                by_topic[message.topic()].append((message.key(), message.value()))
            for topic, results in by_topic.items():
                self._by_topic[topic].receive(results)

    def read_due(self) -> bool:
        """Read the available results. Return whether all expected results have arrived."""
        self.read()
        return not any(ledger.missing for ledger in self.ledgers.values())


class Driver:
    """Releases the input portion by portion, each in one transaction."""

    def __init__(
        self, job: Job, process: ContestantProcess, group: GroupProgress, results: ResultReader
    ) -> None:
        self.results = results
        self._job = job
        self._process = process
        self._group = group
        self._is_cancelled = False
        self._producer = Producer(
            {
                "bootstrap.servers": job.bootstrap,
                "log_level": WARNINGS,
                "transactional.id": f"{job.group}-input",
                "partitioner": "murmur2_random",
                "linger.ms": 50,
                "queue.buffering.max.messages": 0,
            }
        )
        self._producer.init_transactions(REQUEST_S)

    def release(self, portion: Portion) -> None:
        """Write a portion and make it visible at once."""
        self.write(portion)
        self.commit()

    def write(self, portion: Portion) -> None:
        """Write a portion in a transaction that stays open until `commit`."""
        inputs = {"orders": portion.orders}
        if "paid" in self.results.ledgers:
            inputs["payments"] = portion.payments
        for stage, ledger in self.results.ledgers.items():
            ledger.expect(portion.results[stage])
        self._producer.begin_transaction()
        for name, records in inputs.items():
            topic, produce = f"{self._job.source}-{name}", self._producer.produce
            for key, value, at_ms in records:
                produce(topic, value, key, timestamp=at_ms)
        self._producer.flush(REQUEST_S)

    def commit(self) -> float:
        """Make the written portion visible. Return the monotonic time of that."""
        released_s = time.monotonic()
        self._producer.commit_transaction(REQUEST_S)
        return released_s

    def cancel(self) -> None:
        """Make the waits of another thread fail."""
        self._is_cancelled = True

    def wait_for_workers(self, workers: int) -> None:
        """Wait until each worker process has partitions."""
        self._wait(lambda: self._group.find_assignment(workers), "the workers did not start")

    def wait_for_input(self) -> None:
        """Wait until the released input is committed, also behind repartition topics.

        Unless the reader is paused, it reads the due results meanwhile.
        """
        if not self.results.is_paused:
            self.wait_for_results()
        self._wait(self._group.has_no_lag, "the input was not committed")

    def wait_for_results(self) -> None:
        """Wait until the results that the released input makes due are committed."""
        was_paused = self.results.is_paused
        self.results.resume()
        self._wait(self.results.read_due, "results are missing")
        if was_paused:
            self.results.pause()

    def finish(self, closing_portion: Portion) -> dict[str, int]:
        """Close all windows. Return the number of results, and how many of them are wrong."""
        self.wait_for_input()
        self.release(closing_portion)
        self.wait_for_input()
        self.results.resume()
        self._wait(self.results.read_due, "results are missing")
        self.results.read(quiet_s=0.3)  # A duplicate may follow the last expected result.
        ledgers = self.results.ledgers.values()
        return {
            "outputs": sum(ledger.received for ledger in ledgers),
            "wrong": sum(ledger.wrong for ledger in ledgers),
        }

    def _wait(self, is_done: Callable[[], bool], failure: str) -> None:
        deadline_s = time.monotonic() + WAIT_S
        while not is_done():
            if self._is_cancelled or time.monotonic() > deadline_s or not self._process.alive():
                counts = {
                    stage: (len(ledger.missing), ledger.unexpected.total())
                    for stage, ledger in self.results.ledgers.items()
                }
                raise RunFailed(
                    f"{failure}; missing and unexpected results: {counts}; "
                    f"its log: {self._process.log_tail()}"
                )
            time.sleep(LOOK_S)
