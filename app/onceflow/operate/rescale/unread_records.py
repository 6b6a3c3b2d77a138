"""Reads the unread records of rescaled topics, and sorts them into their new partitions.

A key's records keep their offset order within a partition. Between partitions, their timestamps
decide, and at equal timestamps the record that was placed for the lower partition count goes first.
Different keys are interleaved by event time, so that none makes the records of another late.
The records are sorted in a temporary SQLite database, so memory use does not grow with the lag.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import closing
from itertools import chain
from operator import attrgetter
from typing import Any, Final, NamedTuple

import msgspec

from onceflow.decisions.commit.offset_metadata_codec import CommittedOffset, parse_marker
from onceflow.decisions.order.sort_state import SortState
from onceflow.decisions.rescale_plan import Backlog, RescaledTopic
from onceflow.engine.context.worker_context import wall_ms
from onceflow.engine.intake.misrouted_records import route_shuffled_record
from onceflow.engine.ordering.sort_buffer import to_rows
from onceflow.environment import env
from onceflow.errors import DataAtRisk, OnceflowError, Unreachable
from onceflow.ids import Offset, Partition
from onceflow.kafka.backlog import ORIGIN_HEADER, BacklogReader
from onceflow.kafka.changelog_reader import (
    LOG_START,
    ChangelogReader,
    drop_records_from_offset,
    poll_until_end,
)
from onceflow.kafka.cli_transaction_writer import OutgoingRecord
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.records import RecordRun
from onceflow.limits import (
    LOG_IDLE_TIMEOUT_S,
    RESCALE_PIECE_BYTES,
    RESCALE_PIECE_RECORDS,
    RESTORE_POLL_RECORDS,
    RESTORE_POLL_S,
)
from onceflow.operate.stopped_app.guards import strip_offset_guard
from onceflow.operate.stopped_app.state import StoppedAppState

_CLOCK_SKEW_MS: Final = 60_000
"""A timestamp that is further in the future says nothing about when its record was written."""

_SORT: Final = """
    CREATE TABLE sorted AS SELECT rowid AS id, topic, target, key, source, at_ms, event_ms
    FROM records
    WINDOW earlier AS (PARTITION BY topic, source, key ORDER BY rowid)
    ORDER BY topic, target, max(at_ms) OVER earlier, placed_for, source, rowid
"""
_FIND_UNDETERMINED: Final = """
    SELECT topic, count(DISTINCT key), min(key) FROM (
        SELECT topic, key, min(source) OVER same_key != max(source) OVER same_key AS is_spread,
            at_ms - lag(at_ms) OVER in_order AS step_ms, source != lag(source) OVER in_order AS hops
        FROM sorted WHERE key IS NOT NULL
        WINDOW same_key AS (PARTITION BY topic, key), in_order AS (same_key ORDER BY rowid)
    ) WHERE is_spread AND (step_ms < 0 OR (hops AND step_ms = 0)) GROUP BY topic
"""


class TopicBacklog(NamedTuple):
    """The unread records of a topic that a rescale has to copy.

    Fields:
        undetermined_keys: The number of keys with records in several partitions, whose timestamps
            are equal or contradict their offsets.
        example_key: One of those keys, or "".
    """

    topic: str
    records: int
    undetermined_keys: int = 0
    example_key: str = ""

    def describe(self) -> str:
        text = f"{self.topic}: {self.records:,} unread records go to a backlog topic"
        if not self.undetermined_keys:
            return f"{text}, and each key keeps its order."
        return (
            f"{text}. Offsets and timestamps do not determine the order of some keys "
            f"({self.undetermined_keys:,} in total, including {self.example_key}). At equal "
            "timestamps, records of the lower partition count go first."
        )


def get_sort_state(state: StoppedAppState, partition: Partition) -> SortState | None:
    at = state.committed.get(partition)
    if at is None or at.offset is None:
        return None
    marker = parse_marker(strip_offset_guard(at.metadata))
    return CommittedOffset(Offset(at.offset), marker).sort_state


class UnreadRecords:
    """A snapshot of the unread records of some topics. All methods do blocking I/O.

    Attributes:
        firsts: The offset of each partition's first unread record, if it has one.
        ends: The offset of each partition at which the snapshot ends.
        backlogs: The topics whose unread records cannot stay where they are.
    """

    def __init__(
        self,
        config: ClientConfig,
        topics: Mapping[str, RescaledTopic],
        read_event_times: Callable[[RecordRun], list[int]] = attrgetter("event_times"),
    ) -> None:
        self._read_event_times = read_event_times
        self._config, self._topics = config, topics
        self._database = sqlite3.connect("")
        self._database.execute(
            "CREATE TABLE records "
            "(topic, source, target, placed_for, key, at_ms, event_ms, content)"
        )
        self._last_ms: dict[Partition, int] = {}
        self._copied: set[str] = set()
        self.firsts: dict[Partition, int] = {}
        self.ends: Mapping[Partition, int] = {}
        self.backlogs: list[TopicBacklog] = []
        self.largest_bytes = 0

    def close(self) -> None:
        self._database.close()

    def load(
        self,
        state: StoppedAppState,
        earlier: Mapping[Partition, Backlog],
        *,
        has_new_partitions: bool,
    ) -> None:
        """Take the snapshot, including what is left of the ``earlier`` backlogs."""
        partitions = [
            Partition(name, n) for name, at in self._topics.items() for n in range(at.count)
        ]
        sorts = {
            p: get_sort_state(state, p)
            for p in partitions
            if has_new_partitions or p in state.bounds
        }
        offsets = {each: at.offset for each, at in state.committed.items()}
        starts = {each: at.start if at else offsets.get(each) for each, at in sorts.items()}
        execute = self._database.execute
        try:
            with closing(self._read(starts, earlier)) as runs:
                rows = (self._to_rows(run, sorts[run.partition]) for run in runs)
                self._database.executemany(
                    "INSERT INTO records VALUES (?, ?, ?, ?, ?, ?, ?, ?)", chain.from_iterable(rows)
                )
            execute(_SORT)
            counts = dict(execute("SELECT topic, count(*) FROM sorted GROUP BY topic"))
            undetermined = {
                topic: (keys, key.decode(errors="backslashreplace"))
                for topic, keys, key in execute(_FIND_UNDETERMINED)
            }
        except sqlite3.OperationalError as error:
            raise OnceflowError(
                f"The unread records could not be sorted: {error}. No state was moved. Set TMPDIR "
                "to a directory with room for three times their size, and run the command again."
            ) from error
        self.backlogs = [
            TopicBacklog(each, counts.get(each, 0), *undetermined.get(each, (0, "")))
            for each in sorted(self._copied)
        ]

    def _read(
        self, starts: Mapping[Partition, int | None], earlier: Mapping[Partition, Backlog]
    ) -> Generator[RecordRun]:
        positions = {each: at for each, at in starts.items() if at is not None}
        with closing(BacklogReader(self._config, earlier)) as backlog:
            progress_s = env.monotonic()
            while left := {each: at for each, at in positions.items() if at < 0}:
                runs, after = backlog.poll(left, RESTORE_POLL_RECORDS, RESTORE_POLL_S)
                positions |= after
                yield from runs
                if after != left:
                    progress_s = env.monotonic()
                elif env.monotonic() - progress_s > LOG_IDLE_TIMEOUT_S:
                    raise Unreachable("The backlog of the last rescale returned no records")
        positions = dict.fromkeys(starts, LOG_START) | positions
        with closing(ChangelogReader(self._config, positions)) as reader:
            for (topic, number), wanted, log_start in reader.jumps:
                raise DataAtRisk(
                    f"Records {wanted} to {log_start - 1} of {topic}[{number}] were deleted before "
                    "they were processed. No state was moved. See 'onceflow docs troubleshooting'."
                )
            self.ends = reader.high_watermarks
            for run in chain.from_iterable(poll_until_end(reader)):
                yield from drop_records_from_offset([run], self.ends[run.partition])

    def _to_rows(self, run: RecordRun, sort: SortState | None) -> Iterator[tuple[Any, ...]]:
        topic, latest_ms = self._topics[run.topic], wall_ms() + _CLOCK_SKEW_MS
        times_ms = self._read_event_times(run)
        for index, (sort_key, offset, key, value, at_ms, _) in enumerate(to_rows(run)):
            if sort is not None and sort.is_done(sort_key, offset):
                continue
            self.firsts.setdefault(run.partition, offset)
            if 0 <= at_ms <= latest_ms:
                self._last_ms[run.partition] = at_ms
            target, placed_for = route_shuffled_record(key, run.number, topic)
            if target != run.number:
                self._copied.add(run.topic)
            headers = (run.headers and run.headers[index]) or []
            if offset >= 0:
                headers = [(ORIGIN_HEADER, b"%d %d" % (run.number, offset)), *headers]
            content = msgspec.msgpack.encode((key, value, at_ms, headers))
            self.largest_bytes = max(self.largest_bytes, len(content))
            written_ms = self._last_ms.get(run.partition, 0)
            yield (
                run.topic,
                run.number,
                target,
                placed_for,
                key,
                written_ms,
                times_ms[index],
                content,
            )

    def iter_copies(self, topic: str, destination: str) -> Iterator[list[OutgoingRecord]]:
        """Yield a topic's records in their new order, in lists that each fit a transaction."""
        query = """
            SELECT id FROM sorted WHERE topic = ?
            ORDER BY target, max(event_ms) OVER (PARTITION BY target, key ORDER BY rowid), rowid
        """
        copies, size_bytes = list[OutgoingRecord](), 0
        execute = self._database.execute
        for row_id in execute(query, [topic]):
            [(target, content)] = execute(
                "SELECT target, content FROM records WHERE rowid = ?", row_id
            )
            key, value, at_ms, headers = msgspec.msgpack.decode(content)
            pairs = [(name, each) for name, each in headers]
            copies.append(OutgoingRecord(destination, target, key, value, at_ms, pairs))
            size_bytes += len(content)
            if len(copies) >= RESCALE_PIECE_RECORDS or size_bytes >= RESCALE_PIECE_BYTES:
                yield copies
                copies, size_bytes = [], 0
        if copies:
            yield copies
