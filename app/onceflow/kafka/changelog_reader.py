"""Reads changelogs and other topics up to their end, without joining a consumer group.

Workers use this module on a thread, to restore changelogs and to tail topics (global tables and
replies). CLI commands use it to read whole logs. They also use it to find a partition's next
committed record, which shows how long input has been waiting. Transaction markers and aborted
records are skipped.

A reader's target in each partition is the high watermark, which it fetches with a read_uncommitted
client. The last stable offset would be the wrong target, because an open transaction keeps it low.

The reader has caught up when its *position* reaches the target in every partition. It cannot wait
for a record at the last offset, because that offset may hold a transaction marker or may be
compacted away. End-of-partition events advance the position past such offsets.

A new client needs six round trips before its first response. Consecutive readers therefore share
their clients through a `ReaderPool`.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from typing import NamedTuple

from confluent_kafka import Consumer, KafkaError, KafkaException, Message, TopicPartition

from onceflow import limits
from onceflow.environment import env
from onceflow.errors import ConfigError, DataAtRisk, OnceflowError, Unreachable
from onceflow.ids import Partition
from onceflow.kafka.backpressure import InFlightRecordTracker
from onceflow.kafka.blocking_admin_requests import (
    LogStartAndEndOffsets,
    SharedAdminClient,
    list_watermarks,
)
from onceflow.kafka.configuration import ClientConfig, ClientHooks, Isolation, build_reader_config
from onceflow.kafka.consumer_seeking import resume_and_wake_fetcher, seek_with_retry
from onceflow.kafka.errors import ConnectionMonitor, classify_error, translate_kafka_errors
from onceflow.kafka.fetch_rotation import FetchRotation
from onceflow.kafka.group_membership import can_reach_a_broker
from onceflow.kafka.records import (
    RecordRun,
    build_record_runs,
    split_by_partition,
    total_size_bytes,
)
from onceflow.kafka.stalled_fetches import StalledFetchDetector

LOG_START = -1
"""A special start offset that makes a reader begin at the start of the partition."""

LOG_END = -2
"""A special start offset that makes a reader begin at the current end of the partition.

The end is the high watermark, so only new records are read.
"""

_POLL_SHARE = 1 / 4
"""The most that one poll takes, as a part of the memory budget for prefetching."""

_TOPIC_SCAN_S = 1.0
"""How often a librdkafka client checks for newly used topics and fetches their metadata."""

_PROBE_AFTER_S = 15.0
"""How often a consumer without records is checked, because it may have forgotten all brokers."""

_REUSED_SILENCE_S = 2.0
"""How long a reused consumer may make no progress before it is replaced by a new one."""


class SkipToLogStart(NamedTuple):
    """Reports that a reader began at the log start, because its start offset was deleted.

    If the topic's only cleanup policy is compaction, this is harmless. With any other policy,
    the reader has missed records.
    """

    partition: Partition
    wanted: int
    log_start: int


def _create_consumer(config: ClientConfig, isolation: Isolation = "read_committed") -> Consumer:
    with translate_kafka_errors("changelog reader"):
        settings = build_reader_config(config, hooks=ClientHooks(on_error=ConnectionMonitor()))
        return env.kafka_client(Consumer, settings | {"isolation.level": isolation})


class ReaderPool:
    """Creates `ChangelogReader` objects that reuse Kafka clients, to save connection time.

    The pool is thread-safe, and its readers use read_committed. Only one reader uses a consumer at
    a time. Between `connect` and `close`, the pool keeps one idle consumer for the next reader.
    """

    def __init__(self, config: ClientConfig, admin: SharedAdminClient) -> None:
        self.config = config
        self.admin = admin
        self._lock = env.lock()
        self._idle: Consumer | None = None
        self._known: tuple[Consumer | None, frozenset[str]] = None, frozenset()
        self._is_connected = self._is_closed = False

    def connect(self) -> None:
        """Create a consumer in advance, so that the next reader need not wait for a connection.

        The consumer connects in the background, and stays in the pool until it is needed.
        """
        self._is_connected = True
        self.release(_create_consumer(self.config))

    def open(
        self,
        positions: Mapping[Partition, int],
        watermarks: Mapping[Partition, LogStartAndEndOffsets] | None = None,
    ) -> ChangelogReader:
        """Return a reader that starts at ``positions`` and uses this pool's clients.

        This call blocks. `ChangelogReader` describes the arguments and errors.
        """
        return ChangelogReader(self.config, positions, pool=self, watermarks=watermarks)

    def acquire(self) -> Consumer | None:
        """Remove the idle consumer from the pool and return it; return None if there is none."""
        with self._lock:
            idle, self._idle = self._idle, None
        return idle

    def warm_topic_metadata(self, consumer: Consumer, topics: Iterable[str]) -> None:
        """Make a reused consumer fetch the metadata of topics that are new to it.

        This call blocks. Without it, a connected client would wait for librdkafka's next periodic
        scan of its topics.
        """
        known = self._known[1] if self._known[0] is consumer else frozenset[str]()
        new = frozenset(topics) - known
        self._known = consumer, known | new
        until_s = env.monotonic() + _TOPIC_SCAN_S
        with suppress(KafkaException):  # The read itself reports any error.
            for topic in sorted(new):
                if env.monotonic() < until_s:
                    consumer.list_topics(topic, timeout=_TOPIC_SCAN_S)

    def release(self, consumer: Consumer) -> None:
        """Keep a consumer for the next reader, or close it if the pool cannot take it.

        The consumer must have no assigned partitions.
        """
        with self._lock:
            if self._is_connected and not self._is_closed and self._idle is None:
                self._idle = consumer
                return
        consumer.close()

    def close(self) -> None:
        """Close the pool, and the idle consumer that it keeps for the next reader.

        A consumer that a reader still uses is closed when that reader releases it.
        """
        self._is_closed = True
        idle = self.acquire()
        if idle is not None:
            idle.close()


@contextmanager
def open_reader_pool(config: ClientConfig) -> Generator[ReaderPool]:
    """Provide a `ReaderPool` with new Kafka clients, and close them after the ``with`` block.

    CLI commands use it to read several partitions one after another.
    """
    with (
        closing(SharedAdminClient(config, ConnectionMonitor())) as admin,
        closing(ReaderPool(config, admin)) as pool,
    ):
        pool.connect()
        yield pool


class ChangelogReader:
    """A blocking reader of a fixed set of partitions. Use it from one thread at a time.

    The first `poll` creates a consumer, or takes an idle consumer from the pool. A pooled consumer
    may have dead connections or outdated metadata. If it fails or makes no progress, the reader
    silently replaces it with a new consumer at the same positions.

    The consumer is also replaced after a `ConfigError`, because librdkafka reports a missing ACL
    only once. On a retry, the old consumer would make a denied partition look idle. And it is
    replaced if it stops fetching a partition; see `StalledFetchDetector`.

    Args:
        config: The broker addresses and connection options.
        positions: Maps each partition to its start: an offset, ``LOG_START`` or ``LOG_END``.
        isolation: The consumer's ``isolation.level``.
        pool: Provides reusable clients to a read_committed reader. By default the reader creates
            its clients.
        watermarks: The partitions' start and end offsets, if the caller has just fetched them.

    Attributes:
        high_watermarks: Each partition's end offset when the reader was created, including open
            transactions.
        jumps: The partitions whose requested start offset was below the log start offset.

    Raises:
        DataAtRisk: A start offset is beyond the high watermark, so the topic was recreated or
            truncated.
        Unreachable: The brokers did not answer in time.
    """

    def __init__(
        self,
        config: ClientConfig,
        positions: Mapping[Partition, int],
        *,
        isolation: Isolation = "read_committed",
        pool: ReaderPool | None = None,
        watermarks: Mapping[Partition, LogStartAndEndOffsets] | None = None,
    ) -> None:
        self._config = config
        self._isolation: Isolation = isolation
        self._pool = pool if isolation == "read_committed" else None
        marks = self._fetch_watermarks([*positions]) if watermarks is None else watermarks
        self.high_watermarks = {partition: marks[partition].high for partition in positions}
        self.jumps: list[SkipToLogStart] = []
        self._position = {
            p: self._resolve_start_offset(p, at, marks[p].low) for p, at in positions.items()
        }
        self._consumer: Consumer | None = None
        self._failure: Exception | None = None
        self._is_reused = self._has_failed = self._is_denied = False
        self._progress_s = self._probed_s = 0.0
        self._assigned_again = 0
        self.takes_turns = False
        """Whether to keep the backlogs of some partitions from starving the others.

        Such a reader pauses partitions, so it must not be reassigned, and pools no consumer.
        """
        self.stops: Mapping[Partition, int] = {}
        """The offsets from which the caller needs no records, although it may still get some."""
        self.skips_deleted = False
        """Whether to continue at the log start if the next records are deleted during the read.

        Workers purge repartition and outbox topics at any time. By default, that is `DataAtRisk`.
        """
        self._has_paused = False
        buffers = config.buffers
        self._polled = InFlightRecordTracker(buffers.prefetch_records, buffers.prefetch_bytes)
        self._rotation = FetchRotation(self._polled)
        self._stalls = StalledFetchDetector()
        self._is_drained = False

    def _fetch_watermarks(
        self, partitions: list[Partition]
    ) -> dict[Partition, LogStartAndEndOffsets]:
        def fetch(admin: SharedAdminClient) -> dict[Partition, LogStartAndEndOffsets]:
            return admin.run_request(
                "list changelog offsets",
                lambda client, s: list_watermarks(client, partitions, s),
                limits.ADMIN_S_MAX,
            )

        if self._pool is not None:
            return fetch(self._pool.admin)
        with closing(SharedAdminClient(self._config, ConnectionMonitor())) as own:
            return fetch(own)

    def _get_usable_consumer(self) -> Consumer:
        """Return the consumer to poll, acquiring or replacing it as necessary."""
        if self._consumer is None:
            # Without anything left to read, silence would not reveal a broken consumer.
            idle = (
                self._pool.acquire() if self._pool is not None and self.count_remaining() else None
            )
            self._consumer = (
                _create_consumer(self._config, self._isolation) if idle is None else idle
            )
            if idle is not None and self._pool is not None:
                self._pool.warm_topic_metadata(
                    idle, {partition.topic for partition in self._position}
                )
            self._is_reused, self._progress_s = idle is not None, env.monotonic()
            self._assign(self._consumer)
        elif (
            self._is_denied
            or (self._is_reused and (self._has_failed or self._is_stalled()))
            or self._is_cut_off(self._consumer, now_s := env.monotonic())
            or self._has_stalled_partition(self._consumer, now_s)
        ):
            former, self._consumer = self._consumer, _create_consumer(self._config, self._isolation)
            self._is_reused = self._has_failed = self._is_denied = False
            self._assign(self._consumer)
            former.close()
        return self._consumer

    def _is_cut_off(self, consumer: Consumer, now_s: float) -> bool:
        """Return whether a consumer that has long been without records can reach no broker."""
        if now_s - max(self._progress_s, self._probed_s) < _PROBE_AFTER_S:
            return False
        self._probed_s = now_s
        return not can_reach_a_broker(consumer)

    def _has_stalled_partition(self, consumer: Consumer, now_s: float) -> bool:
        if not (self._is_drained and self._stalls.is_due(now_s)):
            return False
        wanted = {p: at for p, at in self._position.items() if at <= self.stops.get(p, at)}
        return self._stalls.check(consumer, wanted, now_s)

    def _is_stalled(self) -> bool:
        return env.monotonic() - self._progress_s > _REUSED_SILENCE_S and self.count_remaining() > 0

    def _assign(self, consumer: Consumer) -> None:
        self._stalls.reset()
        consumer.assign([TopicPartition(p.topic, p.number, o) for p, o in self._position.items()])

    def _resolve_start_offset(self, partition: Partition, wanted: int, low: int) -> int:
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
                "be rebuilt. See 'onceflow docs troubleshooting'."
            )
        if wanted < low:
            self.jumps.append(SkipToLogStart(partition, wanted, low))
            return low
        return wanted

    def poll(self, max_records: int, timeout_s: float) -> list[RecordRun]:
        """Read up to ``max_records``. Return [] if no record arrives within ``timeout_s``.

        An error that arrives together with records is raised by the next call.
        """
        self._raise_deferred_error()
        poll_bytes = self._config.buffers.prefetch_bytes * _POLL_SHARE
        max_records = min(max_records, self._polled.record_size.count_records_in(poll_bytes))
        with translate_kafka_errors("read changelog"):
            consumer = self._get_usable_consumer()
            if self.takes_turns:
                self._rotate_partitions(consumer)
            messages = consumer.consume(max_records, 0.0) or consumer.consume(1, timeout_s)
        self._is_drained = len(messages) < max_records
        if not messages:
            return []
        self._progress_s = env.monotonic()
        batch = split_by_partition(messages)
        runs: list[RecordRun] = []
        for partition, group in batch.groups.items():
            runs += build_record_runs(partition, group, 0, limits.RUN_RECORDS_MAX)
            self._position[partition] = runs[-1].offsets[-1] + 1
        for run in runs:
            self._polled.count_posted_records(run.partition, len(run), run.size_bytes)
            self._polled.count_finished_records(run.partition, len(run), run.size_bytes)
        self._pause_stopped_partitions(consumer, batch.groups)
        for message in batch.errors:
            self._handle_consumer_event(consumer, message)
        # Raising now would lose any polled records, because the client does not deliver them again.
        if not runs:
            self._raise_deferred_error()
        return runs

    def _pause_stopped_partitions(self, consumer: Consumer, polled: Iterable[Partition]) -> None:
        """Keep unwanted records from filling the fetches that other partitions wait for."""
        if not self.stops or self._polled.posted[1] < self._config.buffers.fetch_bytes:
            return  # A short read keeps its consumer fit for the pool.
        if done := [p for p in polled if p in self.stops and self._position[p] > self.stops[p]]:
            self._has_paused = True
            with suppress(KafkaException):  # The next read reports any error.
                consumer.pause([TopicPartition(*each) for each in done])

    def _rotate_partitions(self, consumer: Consumer) -> None:
        positions = {each: (at, 0) for each, at in self._position.items()}
        if due := self._rotation.rotate(consumer, positions, frozenset()):
            seek_with_retry(consumer, {each: self._position[each] for each in due})
            resume_and_wake_fetcher(consumer, due)

    def _raise_deferred_error(self) -> None:
        failure, self._failure = self._failure, None
        if failure is not None:
            raise failure

    def _handle_consumer_event(self, consumer: Consumer, message: Message) -> None:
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
        if self._is_spurious_offset_reset(error, partition, message.offset()):
            self._assigned_again += 1
            self._assign(consumer)
            return
        failure = classify_error(error, f"read {partition.topic}[{partition.number}]")
        if self.skips_deleted and error.code() == KafkaError._AUTO_OFFSET_RESET:
            failure = self._skip_to_log_start(consumer, partition, failure)
        self._is_denied |= isinstance(failure, ConfigError)
        self._failure = self._failure or failure

    def _skip_to_log_start(
        self, consumer: Consumer, partition: Partition, failure: Exception
    ) -> Exception | None:
        """Continue after deleted records, or else return the error to raise."""
        wanted = self._position[partition]
        try:
            low = self._fetch_watermarks([partition])[partition].low
        except OnceflowError as error:
            self._assign(consumer)  # The next poll then finds the deletion again.
            return error
        if low <= wanted:
            return failure
        self.jumps.append(SkipToLogStart(partition, wanted, low))
        self._position[partition] = low
        self._assign(consumer)
        return None

    def _is_spurious_offset_reset(
        self, error: KafkaError, partition: Partition, offset: int | None
    ) -> bool:
        """Return whether an offset reset error is a false alarm, so the read should be retried.

        librdkafka may report this error after a broken connection, although the reader's position
        is valid. Return False once ``SEEK_RETRIES_MAX`` retries are used up.
        """
        # After a broken connection, librdkafka 2.16 may forget the start offset and report a
        # missing committed offset. That error's offset differs from the reader's position.
        return (
            error.code() == KafkaError._AUTO_OFFSET_RESET
            and offset != self._position[partition]
            and self._assigned_again < limits.SEEK_RETRIES_MAX
        )

    def reassign(self, positions: Mapping[Partition, int], ends: Mapping[Partition, int]) -> None:
        """Read other partitions or offsets from now on."""
        self._position, self.high_watermarks = dict(positions), dict(ends)
        if self._consumer is not None:
            with translate_kafka_errors("assign partitions"):
                self._assign(self._consumer)

    def position(self, partition: Partition) -> int:
        """Return the next offset to read, which is past any control records already seen."""
        return self._position[partition]

    def count_remaining(self) -> int:
        """Return how many offsets are left to read in all partitions; 0 means caught up.

        The count ends at the high watermarks that were fetched when the reader was created.
        """
        return sum(
            max(0, high - self._position[partition])
            for partition, high in self.high_watermarks.items()
        )

    def close(self) -> None:
        """Finish reading, and close the consumer or return it to the pool.

        The consumer is returned only if it reached the end of all partitions without errors.
        """
        consumer, self._consumer = self._consumer, None
        if consumer is None:
            return
        is_spent = self._has_failed or self._has_paused or self.takes_turns
        if self._pool is None or is_spent or self.count_remaining():
            consumer.close()
        else:
            consumer.unassign()
            self._pool.release(consumer)


class LogReadStalled(Unreachable):
    """Raised if reading a partition stops making progress before the partition's end.

    The timeout is ``LOG_IDLE_TIMEOUT_S``.
    """


def poll_until_end(
    reader: ChangelogReader, *, is_followed: bool = False
) -> Iterator[list[RecordRun]]:
    """Poll until the high watermarks are reached, and yield the records of each poll.

    If ``is_followed`` is true, continue forever. This function blocks.
    """
    progress_s, left = env.monotonic(), reader.count_remaining()
    while left or is_followed:
        runs = reader.poll(limits.RESTORE_POLL_RECORDS, limits.RESTORE_POLL_S)
        if runs or reader.count_remaining() < left or not left:
            progress_s = env.monotonic()
        elif env.monotonic() - progress_s > limits.LOG_IDLE_TIMEOUT_S:
            waiting = {
                p: end for p, end in reader.high_watermarks.items() if reader.position(p) < end
            }
            partition, end = next(iter(waiting.items()))
            raise LogReadStalled(
                f"{partition.topic}[{partition.number}] returned no records for "
                f"{limits.LOG_IDLE_TIMEOUT_S:.0f} s at offset {reader.position(partition)} of "
                f"{end}. Nothing was changed. Check that the brokers are running. If they are, a "
                "hanging transaction blocks this partition; end it with: onceflow txn "
                "end-forgotten MODULE:APP"
            )
        yield runs
        left = reader.count_remaining()


class ReadProgress(NamedTuple):
    """Progress of reading a partition: the end offset, and how many offsets are left."""

    end: int
    left: int


def read_to_end(
    source: ClientConfig | ReaderPool,
    partition: Partition,
    start: int = LOG_START,
    isolation: Isolation = "read_committed",
    until: int | None = None,
    *,
    skips_deleted: bool = False,
) -> Generator[tuple[Sequence[RecordRun], ReadProgress]]:
    """Yield a partition's records up to its current end, or to ``until`` if that is lower.

    This generator blocks. The first item contains no records, only the initial progress.
    `ChangelogReader` explains ``skips_deleted``.
    """
    config, pool = (source.config, source) if isinstance(source, ReaderPool) else (source, None)
    reader = ChangelogReader(config, {partition: start}, isolation=isolation, pool=pool)
    reader.skips_deleted = skips_deleted
    with closing(reader):
        end = reader.high_watermarks[partition]
        if until is not None:
            end = reader.high_watermarks[partition] = min(until, end)
        yield (), ReadProgress(end, reader.count_remaining())
        for runs in poll_until_end(reader):
            # Records written during the read are dropped: they could be only part of a transaction.
            yield drop_records_from_offset(runs, end), ReadProgress(end, reader.count_remaining())


def drop_records_from_offset(runs: Sequence[RecordRun], end: int) -> list[RecordRun]:
    """Return the record batches without the records at or after the offset ``end``."""
    found: list[RecordRun] = []
    for run in runs:
        count = bisect_left(run.offsets, end)
        if count == len(run):
            found.append(run)
        elif count:
            keys, values = run.keys[:count], run.values[:count]
            headers = None if run.headers is None else run.headers[:count]
            size_bytes = total_size_bytes(keys, values, headers)
            offsets, timestamps = run.offsets[:count], run.kafka_timestamps[:count]
            found.append(
                RecordRun(
                    run.partition, offsets, keys, values, timestamps, headers, size_bytes, run.fetch
                )
            )
    return found


_FETCH_BYTES = 65_536
"""The fetch size per partition when looking up the timestamp of the next record.

It is small, because only the first record is needed.
"""

_CHUNK = 500

_NO_RECORD_CODES = {
    KafkaError._PARTITION_EOF,
    KafkaError._AUTO_OFFSET_RESET,
}
"""The consumer error codes that mean "there is no record at the requested offset".

Workers delete processed records from repartition topics, so the requested offset may lie
before the start of the log. The consumer reports that case as ``_AUTO_OFFSET_RESET``.
"""


def fetch_next_timestamps(
    config: ClientConfig, positions: Mapping[Partition, int], timeout_s: float
) -> dict[Partition, int | None]:
    """Return the timestamp in ms of the next committed record in each partition.

    Each partition is read from its offset in ``positions``. The value is None if no committed
    record follows. Partitions that time out are left out. This call blocks.
    """
    if not positions:
        return {}
    connection = ConnectionMonitor()
    settings = build_reader_config(config, hooks=ClientHooks(on_error=connection)) | {
        "queued.min.messages": 1,
        "max.partition.fetch.bytes": _FETCH_BYTES,
    }
    found: dict[Partition, int | None] = {}
    deadline_s = env.monotonic() + timeout_s
    consumer = env.kafka_client(Consumer, settings)
    with closing(consumer), translate_kafka_errors("read the next records"):
        consumer.assign([TopicPartition(p.topic, p.number, at) for p, at in positions.items()])
        while len(found) < len(positions) and env.monotonic() < deadline_s:
            for message in consumer.consume(_CHUNK, 0.1):
                _store_first_message_timestamp(message, consumer, found)
            auth_error = connection.get_auth_error("read the next records")
            if auth_error is not None:
                raise auth_error
    return found


def _store_first_message_timestamp(
    message: Message, consumer: Consumer, found: dict[Partition, int | None]
) -> None:
    """Store the timestamp of a partition's first polled record in ``found``.

    If ``message`` is an error that says that the partition has no record to read, store None.
    In both cases, pause the partition. Later messages of the partition are ignored.
    """
    partition = Partition(message.topic() or "", message.partition() or 0)
    if partition in found:
        return
    error = message.error()
    if error is None:
        found[partition] = message.timestamp()[1]
    elif error.code() in _NO_RECORD_CODES:
        found[partition] = None
    else:
        raise classify_error(error, f"read {partition.topic}[{partition.number}]")
    consumer.pause([TopicPartition(*partition)])
