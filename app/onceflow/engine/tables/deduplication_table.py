"""The internal table in which ``Stream.deduplicate`` remembers the ids that it has seen.

An entry's key has three parts: the record key, a tab, and the id as canonical JSON. The last part
is empty if the record key itself serves as the id, as it does after repartitioning by id. A rescale
uses the record key to find the entry's partition.

An entry's value is the timestamp of the latest record with that id that was passed on to the agent.
If an id recurs, each earlier record has an entry of its own. Its key ends with a space and the
timestamp divided by ``within``, which no two of them have in common.

Entries expire through the table's TTL. Normally, an entry expires at its stored write time plus
the TTL. This table sets the TTL to zero, and stores each entry's expiry time as the write time. So
an entry alone shows when it expires, and tools need not know the arguments of
``deduplicate``. `id_retention` decides that time.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum, auto
from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast

from faust.types import AppT

from onceflow.decisions.event_time.window_closing_rules import LATE_TABLE_HEADER
from onceflow.engine.context.component_registry import get_component_registry
from onceflow.engine.event_time.late_records import (
    LateRecord,
    build_origin_headers,
    send_late_record,
)
from onceflow.engine.event_time.ttl_option_validation import enable_ttl
from onceflow.engine.event_time.ttl_partition import TtlPartition
from onceflow.engine.execution.engine_faults import report_engine_fault
from onceflow.engine.execution.original_topics import find_original_topic
from onceflow.engine.execution.record_event import (
    RecordEvent,
    filter_inherited_headers,
    get_inherited_send_args,
)
from onceflow.engine.execution.side_effect_guard import LATE_RECORD, admit_send_or_write
from onceflow.engine.stores.cache_entry import ABSENT
from onceflow.engine.stores.window_expiry import ExpiryTimeSource
from onceflow.engine.tables.id_field_orders import IdFieldOrders
from onceflow.engine.tables.id_retention import DeduplicationInterval, IdRetentionTracker
from onceflow.engine.tables.table import Table
from onceflow.engine.watermarks.task_watermarks import TaskWatermarks
from onceflow.environment import env
from onceflow.ids import Partition
from onceflow.kafka.backlog import find_origin
from onceflow.observe import metric_definitions
from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.serialization.stored_value import is_row_expired

if TYPE_CHECKING:
    from onceflow.kafka.records import Headers


_SEPARATOR: Final = b"\t"
"""Separates the record key from the deduplication id in a table key.

The id is JSON, which escapes tabs, so the id never contains this byte.
"""


class Verdict(Enum):
    """The result of a record's deduplication check: new, duplicate, or too late to check."""

    FIRST = auto()
    DUPLICATE = auto()
    LATE = auto()
    """The record is too late to check for duplicates.

    Its id is not in the table, but it may have been there and expired.
    """


class DeduplicationTopics(NamedTuple):
    """The two repartition topics that ``Stream.deduplicate`` uses to compare ids across keys.

    Fields:
        by_id: The topic before the check for duplicates. It has all records, keyed by their
            deduplication ids.
        unique: The topic after the check. It has the records that passed, with their original keys
            and partitions.
    """

    by_id: Any
    unique: Any


def extract_record_keys(entry_keys: Iterable[bytes]) -> list[bytes]:
    """Extract the Kafka record keys from the keys of a deduplication table.

    A table key consists of the record key, a separator and the deduplication id.
    """
    return [each.rpartition(_SEPARATOR)[0] for each in entry_keys]


def _get_earlier_key(key: bytes, at_ms: int, interval: DeduplicationInterval) -> bytes:
    return b"%b %d" % (key, at_ms // interval.within_ms)


def _read_unless_purgeable(part: TtlPartition, key: bytes) -> Any:
    """Return an entry that may have expired for the current record, but not by the watermark.

    Behind a repartition, an older record can follow without being late, and needs that entry.
    """
    row = part.cell_to_read(key).row
    if row is None or is_row_expired(row, part.ttl_ms, part.watermark_ms):
        return ABSENT
    return part.codec.decode_value(row)


def _is_duplicate(
    part: TtlPartition, key: bytes, at_ms: int, latest_ms: int, interval: DeduplicationInterval
) -> bool:
    """Return whether a record with the same id was passed on less than ``within`` away."""
    within_ms = interval.within_ms
    if at_ms > latest_ms - within_ms:
        return at_ms < latest_ms + within_ms
    keys = [_get_earlier_key(key, at_ms + each, interval) for each in (-within_ms, 0, within_ms)]
    return any(e is not ABSENT and abs(e - at_ms) < within_ms for e in map(part.get_value, keys))


class _IdPartition(TtlPartition, is_plain=True, is_undoable=True):
    """A partition whose time never passes the wall clock.

    One producer with a fast clock would otherwise make all punctual records too old for a check.
    """

    __slots__ = ("_wall_ms",)

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._wall_ms = 0

    def limit_time_ms(self, time_ms: int) -> int:
        if time_ms > self._wall_ms:
            self._wall_ms = self._watermarks.context.mode.clock.wall_ms()
        return min(time_ms, self._wall_ms)

    def get_reader_time_ms(self) -> int | None:
        time_ms = super().get_reader_time_ms()
        is_past = time_ms is None or time_ms <= self._wall_ms
        return time_ms if is_past else self.limit_time_ms(time_ms or 0)

    def horizon_key(self, watermark_ms: int | None) -> bytes:
        return super().horizon_key(watermark_ms and self.limit_time_ms(watermark_ms))


class DeduplicationTable(Table[bytes, int]):
    """Remembers the ids of the records that ``Stream.deduplicate`` has let through.

    Each table serves one agent.

    Attributes:
        topics: the repartition topics that bring duplicates with different record keys into
            one partition. None if records are checked without repartitioning.
    """

    topics: DeduplicationTopics | None = None
    is_internal = True

    def __init__(self, app: AppT, name: str, late: Any) -> None:
        super().__init__(
            app,
            name=name,
            key_type=bytes,
            late=late,
            beacon=app.tables.beacon,
            help="The ids that deduplicate() has passed on.",
        )
        enable_ttl(self, 0, ExpiryTimeSource.TASK, _IdPartition)
        stages = get_component_registry(app)[TaskWatermarks].stages
        self.retention = IdRetentionTracker(name, stages)
        self.field_orders = IdFieldOrders(name, stages.metadata)
        self._duplicate_count = 0

    def __bool__(self) -> bool:
        """Return True even without ids, so ``if agent.deduplication`` depends only on the code."""
        return True

    @property
    def can_have_late_records(self) -> bool:
        """True, because a record that is older than the stored ids cannot be checked."""
        return True

    def check_record(
        self,
        event: RecordEvent,
        id_json: bytes,
        interval: DeduplicationInterval,
        short_json: bytes | None,
    ) -> Verdict:
        """Return whether a record is new, a duplicate, or late. The record must have a key.

        The id of a new record is stored, so that later duplicates are detected. ``short_json`` is
        a second form of the id, which is only looked up.
        """
        part, run = cast("TtlPartition", self.parts[event.batch.number]), event.batch.run
        key = b"%b%b%b" % (run.keys[event.index], _SEPARATOR, id_json)
        try:
            at_ms, now_ms = run.event_times[event.index], part.get_reader_time_ms()
            # If a topic's event time comes from its values, a tombstone has no timestamp either.
            if at_ms < 0 or (
                run.values[event.index] is None and run.event_times is not run.kafka_timestamps
            ):
                at_ms = round(env.time() * 1000) if now_ms is None else now_ms
            now_ms = at_ms if now_ms is None else now_ms
            latest_ms = part.get_value(key)
            is_duplicate = latest_ms is not ABSENT and _is_duplicate(
                part, key, at_ms, latest_ms, interval
            )
            if short_json is not None and not is_duplicate:
                short = b"%b%b%b" % (run.keys[event.index], _SEPARATOR, short_json)
                short_ms = part.get_value(short)
                is_duplicate = short_ms is not ABSENT and _is_duplicate(
                    part, short, at_ms, short_ms, interval
                )
            if is_duplicate:
                self._duplicate_count += event.batch.attempt_id is self.gate.attempt_id
                return Verdict.DUPLICATE
            retention = self.retention.get(part, interval, now_ms)
            grace_ms = retention.get_grace_ms(at_ms, interval.within_ms)
            if now_ms - at_ms > grace_ms:
                self._count_late_record(event, now_ms - at_ms, at_ms + grace_ms)
                return Verdict.LATE
            self.part_for_write(key)
            kept_ms = interval.within_ms + retention.current_ms
            latest_ms = _read_unless_purgeable(part, key) if latest_ms is ABSENT else latest_ms
            if latest_ms is not ABSENT:
                earlier_ms, at_ms = sorted([at_ms, latest_ms])
                earlier = part.cell_to_write(_get_earlier_key(key, earlier_ms, interval))
                part.write_at(earlier, earlier_ms, earlier_ms + kept_ms)
            part.write_at(part.cell_to_write(key), at_ms, at_ms + kept_ms)
        except Exception as error:
            report_engine_fault(error)
            raise
        return Verdict.FIRST

    def _count_late_record(self, event: RecordEvent, lag_ms: int, limit_ms: int) -> None:
        admit_send_or_write(self.gate, event, LATE_RECORD, self.name)
        self.context.count_late_records(self.name, 1, event.batch.partition, limit_ms)
        if self.context.diagnostics.is_wanted(DiagnosticKind.DEDUPLICATION_LATE, self.name):
            self.context.diagnostics.report(
                DiagnosticKind.DEDUPLICATION_LATE,
                table=self.name,
                lag_s=lag_ms / 1000,
                meaning="a record is older than the ids that are kept, so it is unknown "
                "whether it is a duplicate; it was "
                + ("dropped" if self.late is None else f"sent to {self.late}"),
            )

    def divert_late_record(self, event: RecordEvent, key: bytes | None, headers: Headers) -> None:
        """Send a late record to the late topic, if any, with its original key and headers."""
        run, index = event.batch.run, event.index
        # A record that was read from the late topic is kept there already.
        if self.late is None or find_original_topic(self.app, run, index) == self.late:
            return
        number, offset = find_origin(run, index)
        headers = [
            *filter_inherited_headers(headers),
            (LATE_TABLE_HEADER, self.name.encode()),
            *build_origin_headers(Partition(run.topic, number), offset),
        ]
        timestamp = get_inherited_send_args(event)["timestamp"]
        record = LateRecord(key, run.values[index], timestamp, headers)
        send_late_record(self.context, self.sender, self.late, event.batch, offset, record)

    def on_commit(self) -> None:
        """Mark the pending changes as committed, and update the metric of dropped duplicates."""
        super().on_commit()
        if self._duplicate_count:
            env.reach("duplicate_dropped")
            self.context.metrics.update(
                metric_definitions.DUPLICATES_DROPPED, self._duplicate_count, self.name
            )
            self._duplicate_count = 0

    def on_abort(self) -> None:
        """Discard the uncommitted changes and the count of duplicates, after an abort."""
        super().on_abort()
        self._duplicate_count = 0
