"""Reads given partitions from given positions to the high watermark, and on.

Decides when a restore has caught up: when the *position* of every partition has reached the high
watermark that a read_uncommitted client saw at the start. Not the last stable offset, which an open
transaction holds back, and not a last record, since control records and compaction leave none at
the end. End-of-partition events give the position past offsets without a record.

Used on a worker thread for changelogs, and to tail topics (GlobalTables, replies). Commands read
logs to their end, and ask how long the next record of a partition has been waiting. Only a
committed record at or above a position waits: markers of transactions and aborted records take
offsets, but nobody waits for them.

A new client needs six round trips for its first answer. Readers that follow one another therefore
share their clients through a `ReaderPool`.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from typing import NamedTuple

from confluent_kafka import Consumer, KafkaError, KafkaException, Message, TopicPartition

from onceflow import limits
from onceflow.environment import env
from onceflow.errors import ConfigError, DataAtRisk, Unreachable
from onceflow.ids import Partition
from onceflow.kafka.blocking_requests import SharedClient, Watermarks, list_watermarks
from onceflow.kafka.configuration import ClientConfig, Hooks, Isolation, reader_config
from onceflow.kafka.errors import Connection, classified, classify
from onceflow.kafka.records import Run, runs_of, size_of, split

LOG_START = -1
"""Start position: the log start offset."""

LOG_END = -2
"""Start position: the high watermark; only what comes later is read."""

_TOPIC_SCAN_S = 1.0
"""The interval at which librdkafka requests the metadata of topics that are new to a client."""

_REUSED_SILENCE_S = 2.0
"""How long a reused consumer may make no progress before it is replaced by a new one."""


class LogStartJump(NamedTuple):
    """A start position that the log has no more; reading began at the log start offset instead.

    In a compacted topic without deletion that is harmless; elsewhere records are missing.
    """

    partition: Partition
    wanted: int
    log_start: int


def _new_consumer(config: ClientConfig, isolation: Isolation = "read_committed") -> Consumer:
    with classified("changelog reader"):
        settings = reader_config(config, hooks=Hooks(on_error=Connection()))
        return env.kafka_client(Consumer, settings | {"isolation.level": isolation})


class ReaderPool:
    """Opens read_committed readers that share an admin client and reuse a consumer. Thread-safe.

    A consumer belongs to one reader at a time. It is kept for the next reader only between
    `connect` and `close`.
    """

    def __init__(self, config: ClientConfig, admin: SharedClient) -> None:
        self.config = config
        self.admin = admin
        self._lock = env.lock()
        self._idle: Consumer | None = None
        self._known: tuple[Consumer | None, frozenset[str]] = None, frozenset()
        self._is_connected = self._is_closed = False

    def connect(self) -> None:
        """Create the consumer, which connects in the background."""
        self._is_connected = True
        self.release(_new_consumer(self.config))

    def open(
        self,
        positions: Mapping[Partition, int],
        watermarks: Mapping[Partition, Watermarks] | None = None,
    ) -> ChangelogReader:
        """Return a reader. Blocks; arguments and errors are those of `ChangelogReader`."""
        return ChangelogReader(self.config, positions, pool=self, watermarks=watermarks)

    def acquire(self) -> Consumer | None:
        """Take the idle consumer, if there is one."""
        with self._lock:
            idle, self._idle = self._idle, None
        return idle

    def introduce(self, consumer: Consumer, topics: Iterable[str]) -> None:
        """Let a reused consumer look up the topics that it has not read before. Blocks.

        A connected client would otherwise wait for librdkafka's next periodic scan of its topics.
        """
        known = self._known[1] if self._known[0] is consumer else frozenset[str]()
        new = frozenset(topics) - known
        self._known = consumer, known | new
        until_s = env.monotonic() + _TOPIC_SCAN_S
        with suppress(KafkaException):  # The read itself reports what is wrong.
            for topic in sorted(new):
                if env.monotonic() < until_s:
                    consumer.list_topics(topic, timeout=_TOPIC_SCAN_S)

    def release(self, consumer: Consumer) -> None:
        """Keep a consumer without partitions for the next reader, or close it."""
        with self._lock:
            if self._is_connected and not self._is_closed and self._idle is None:
                self._idle = consumer
                return
        consumer.close()

    def close(self) -> None:
        """Close the idle consumer. Open readers close their own."""
        self._is_closed = True
        idle = self.acquire()
        if idle is not None:
            idle.close()


@contextmanager
def reader_pool(config: ClientConfig) -> Generator[ReaderPool]:
    """Provide a pool with clients of its own, for a command that reads several partitions."""
    with (
        closing(SharedClient(config, Connection())) as admin,
        closing(ReaderPool(config, admin)) as pool,
    ):
        pool.connect()
        yield pool


class ChangelogReader:
    """A reader of fixed partitions. Blocks; for one thread at a time.

    The first `poll` takes the consumer. A reused one may have dead connections, or metadata from
    before an outage or of a deleted topic. So at its first error, or when it makes no progress, a
    new consumer continues at the same positions, and only the errors of that one are raised.
    A consumer is also replaced after a `ConfigError`: librdkafka reports a missing ACL only once,
    so a caller that retries would otherwise take a lasting denial for an idle partition.

    Args:
        config: shared settings.
        positions: where to start each partition: an offset, ``LOG_START`` or ``LOG_END``.
        isolation: whether records of open and aborted transactions are left out.
        pool: provides the clients of a read_committed reader; by default it has its own.
        watermarks: of the partitions, if the caller has just asked for them.

    Attributes:
        high_watermarks: as a read_uncommitted client saw them at the start.
        jumps: start positions that were below the log start.

    Raises:
        DataAtRisk: a position is beyond the high watermark: the topic is not the one it is from.
        Unreachable: the brokers did not answer in time.
    """

    def __init__(
        self,
        config: ClientConfig,
        positions: Mapping[Partition, int],
        *,
        isolation: Isolation = "read_committed",
        pool: ReaderPool | None = None,
        watermarks: Mapping[Partition, Watermarks] | None = None,
    ) -> None:
        self._config = config
        self._isolation: Isolation = isolation
        self._pool = pool if isolation == "read_committed" else None
        marks = self._watermarks([*positions]) if watermarks is None else watermarks
        self.high_watermarks = {partition: marks[partition].high for partition in positions}
        self.jumps: list[LogStartJump] = []
        self._position = {p: self._start(p, at, marks[p].low) for p, at in positions.items()}
        self._consumer: Consumer | None = None
        self._failure: Exception | None = None
        self._is_reused = self._has_failed = self._is_denied = False
        self._progress_s = 0.0
        self._assigned_again = 0

    def _watermarks(self, partitions: list[Partition]) -> dict[Partition, Watermarks]:
        def ask(admin: SharedClient) -> dict[Partition, Watermarks]:
            return admin.ask(
                "list changelog offsets",
                lambda client, s: list_watermarks(client, partitions, s),
                limits.ADMIN_S_MAX,
            )

        if self._pool is not None:
            return ask(self._pool.admin)
        with closing(SharedClient(self._config, Connection())) as own:
            return ask(own)

    def _current_consumer(self) -> Consumer:
        """Return the consumer to poll; take one at first, and replace one that is of no use."""
        if self._consumer is None:
            # Without anything left to read, silence would not reveal a broken consumer.
            idle = self._pool.acquire() if self._pool is not None and self.remaining() else None
            self._consumer = _new_consumer(self._config, self._isolation) if idle is None else idle
            if idle is not None and self._pool is not None:
                self._pool.introduce(idle, {partition.topic for partition in self._position})
            self._is_reused, self._progress_s = idle is not None, env.monotonic()
            self._assign(self._consumer)
        elif self._is_denied or (self._is_reused and (self._has_failed or self._is_stalled())):
            former, self._consumer = self._consumer, _new_consumer(self._config, self._isolation)
            self._is_reused = self._has_failed = self._is_denied = False
            self._assign(self._consumer)
            former.close()
        return self._consumer

    def _is_stalled(self) -> bool:
        return env.monotonic() - self._progress_s > _REUSED_SILENCE_S and self.remaining() > 0

    def _assign(self, consumer: Consumer) -> None:
        consumer.assign([TopicPartition(p.topic, p.number, o) for p, o in self._position.items()])

    def _start(self, partition: Partition, wanted: int, low: int) -> int:
        high = self.high_watermarks[partition]
        if wanted == LOG_END:
            return high
        if wanted == LOG_START:
            return low
        if wanted > high:
            raise DataAtRisk(
                f"{partition.topic}[{partition.number}] ends at offset {high}, but it was "
                f"previously read up to offset {wanted}: the topic was deleted and recreated, or "
                "it lost records. The state that was restored from it cannot be trusted and must "
                "be rebuilt. See app/docs/troubleshooting.md."
            )
        if wanted < low:
            self.jumps.append(LogStartJump(partition, wanted, low))
            return low
        return wanted

    def poll(self, max_records: int, timeout_s: float) -> list[Run]:
        """Read up to ``max_records``; empty if nothing came within ``timeout_s``.

        An error that comes together with records is raised by the next call: the client does not
        deliver these records again, so a caller that went on after the error would have a gap.
        """
        self._raise_failure()
        with classified("read changelog"):
            consumer = self._current_consumer()
            messages = consumer.consume(max_records, 0.0) or consumer.consume(1, timeout_s)
        if not messages:
            return []
        self._progress_s = env.monotonic()
        batch = split(messages)
        runs: list[Run] = []
        for partition, group in batch.groups.items():
            runs += runs_of(partition, group, 0, limits.RUN_RECORDS_MAX)
            self._position[partition] = runs[-1].offsets[-1] + 1
        for message in batch.errors:
            self._event(consumer, message)
        if not runs:
            self._raise_failure()
        return runs

    def _raise_failure(self) -> None:
        failure, self._failure = self._failure, None
        if failure is not None:
            raise failure

    def _event(self, consumer: Consumer, message: Message) -> None:
        error = message.error()
        if error is None:
            return
        partition = Partition(message.topic() or "", message.partition() or 0)
        if error.code() == KafkaError._PARTITION_EOF:
            reached = message.offset() or 0
            self._position[partition] = max(self._position[partition], reached)
            return
        self._has_failed = True
        if self._is_reused:
            return
        if self._is_mistaken(error, partition, message.offset()):
            self._assigned_again += 1
            self._assign(consumer)
            return
        failure = classify(error, f"read {partition.topic}[{partition.number}]")
        self._is_denied |= isinstance(failure, ConfigError)
        self._failure = self._failure or failure

    def _is_mistaken(self, error: KafkaError, partition: Partition, offset: int | None) -> bool:
        """Whether an error is about a position that we did not ask for.

        After a broken connection librdkafka 2.16 may forget where a partition was assigned to start
        and complain of a missing committed offset.
        """
        return (
            error.code() == KafkaError._AUTO_OFFSET_RESET
            and offset != self._position[partition]
            and self._assigned_again < limits.SEEKS_AGAIN_MAX
        )

    def position(self, partition: Partition) -> int:
        """Next offset to read, control records included."""
        return self._position[partition]

    def remaining(self) -> int:
        """Offsets between the positions and the high watermarks; 0 means caught up."""
        return sum(
            max(0, high - self._position[partition])
            for partition, high in self.high_watermarks.items()
        )

    def close(self) -> None:
        """Return the consumer to the pool if it has read everything without errors, or close it."""
        consumer, self._consumer = self._consumer, None
        if consumer is None:
            return
        if self._pool is None or self._has_failed or self.remaining():
            consumer.close()
        else:
            consumer.unassign()
            self._pool.release(consumer)


class LogSilent(Unreachable):
    """No record came for ``LOG_SILENCE_S``, although the end of the log is not reached."""


def poll_on(reader: ChangelogReader, *, is_followed: bool = False) -> Iterator[list[Run]]:
    """Yield the runs of each poll, up to the high watermarks or for ever. Blocks."""
    heard_s, left = env.monotonic(), reader.remaining()
    while left or is_followed:
        runs = reader.poll(limits.RESTORE_POLL_RECORDS, limits.RESTORE_POLL_S)
        if runs or reader.remaining() < left or not left:
            heard_s = env.monotonic()
        elif env.monotonic() - heard_s > limits.LOG_SILENCE_S:
            waiting = {
                p: end for p, end in reader.high_watermarks.items() if reader.position(p) < end
            }
            partition, end = next(iter(waiting.items()))
            raise LogSilent(
                f"{partition.topic}[{partition.number}] returned no records for "
                f"{limits.LOG_SILENCE_S:.0f} s at offset {reader.position(partition)} of {end}. "
                "Nothing was changed. Check that the brokers are running. If they are, a hanging "
                "transaction blocks this partition; end it with: onceflow txn end-forgotten "
                "MODULE:APP"
            )
        yield runs
        left = reader.remaining()


class Reading(NamedTuple):
    """Progress of reading a partition: the end offset, and how many offsets are left."""

    end: int
    left: int


def read_to_end(
    source: ClientConfig | ReaderPool,
    partition: Partition,
    start: int = LOG_START,
    isolation: Isolation = "read_committed",
    until: int | None = None,
) -> Generator[tuple[Sequence[Run], Reading]]:
    """Yield the records of a partition up to its present end, or ``until`` an offset before it.

    Blocks. The first item has no runs.

    Records that are written during the reading are left out. Otherwise the result could have a
    part of a later transaction without the rest.
    """
    config, pool = (source.config, source) if isinstance(source, ReaderPool) else (source, None)
    reader = ChangelogReader(config, {partition: start}, isolation=isolation, pool=pool)
    with closing(reader):
        end = reader.high_watermarks[partition]
        if until is not None:
            end = reader.high_watermarks[partition] = min(until, end)
        yield (), Reading(end, reader.remaining())
        for runs in poll_on(reader):
            yield before(runs, end), Reading(end, reader.remaining())


def before(runs: Sequence[Run], end: int) -> list[Run]:
    """Return the records of ``runs`` with offsets below ``end``."""
    found: list[Run] = []
    for run in runs:
        count = bisect_left(run.offsets, end)
        if count == len(run):
            found.append(run)
        elif count:
            keys, values = run.keys[:count], run.values[:count]
            headers = None if run.headers is None else run.headers[:count]
            size_bytes = size_of(keys, values, headers)
            offsets, stamps = run.offsets[:count], run.kafka_timestamps[:count]
            found.append(
                Run(run.partition, offsets, keys, values, stamps, headers, size_bytes, run.fetch)
            )
    return found


_FETCH_BYTES = 65_536
"""Bytes fetched of each partition at once; only the first record is needed."""

_CHUNK = 500

_NOTHING_THERE = {
    KafkaError._PARTITION_EOF,
    KafkaError._AUTO_OFFSET_RESET,
}
"""The second one: the position was read before a worker moved on and deleted the records that it
had read, as workers do in repartition topics."""


def next_timestamps(
    config: ClientConfig, positions: Mapping[Partition, int], timeout_s: float
) -> dict[Partition, int | None]:
    """Timestamps in ms of the first committed records at or above these positions. Blocks.

    Returns:
        None for a partition without such a record. Partitions for which there was no answer in time
        are left out.
    """
    if not positions:
        return {}
    connection = Connection()
    settings = reader_config(config, hooks=Hooks(on_error=connection)) | {
        "queued.min.messages": 1,
        "max.partition.fetch.bytes": _FETCH_BYTES,
    }
    found: dict[Partition, int | None] = {}
    deadline_s = env.monotonic() + timeout_s
    consumer = env.kafka_client(Consumer, settings)
    with closing(consumer), classified("read the next records"):
        consumer.assign([TopicPartition(p.topic, p.number, at) for p, at in positions.items()])
        while len(found) < len(positions) and env.monotonic() < deadline_s:
            for message in consumer.consume(_CHUNK, 0.1):
                _take(message, consumer, found)
            refused = connection.refusal("read the next records")
            if refused is not None:
                raise refused
    return found


def _take(message: Message, consumer: Consumer, found: dict[Partition, int | None]) -> None:
    """Record what a message shows about its partition, and stop reading that partition."""
    partition = Partition(message.topic() or "", message.partition() or 0)
    if partition in found:
        return
    error = message.error()
    if error is None:
        found[partition] = message.timestamp()[1]
    elif error.code() in _NOTHING_THERE:
        found[partition] = None
    else:
        raise classify(error, f"read {partition.topic}[{partition.number}]")
    consumer.pause([TopicPartition(*partition)])
