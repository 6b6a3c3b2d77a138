"""Sends records that arrive too late for a table or aggregate to its late topic."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from onceflow.decisions.event_time.window_closing_rules import build_late_headers
from onceflow.engine.event_time.window_and_timer_callbacks import CallbackBatch
from onceflow.engine.execution.original_topics import find_original_topic
from onceflow.engine.execution.record_event import (
    CurrentRecordWeakRef,
    RecordEvent,
    current_event_ref,
    get_inherited_send_args,
)
from onceflow.engine.execution.side_effect_guard import (
    LATE_RECORD,
    admit_send_or_write,
    mark_attempt_uncommittable,
)
from onceflow.engine.execution.undo_log import RollbackPoint
from onceflow.engine.failures.queue_room import QueueRoom
from onceflow.engine.output.oversized_records import RecordTooLarge
from onceflow.engine.serde.table_codec import UnwindowedTableCodec
from onceflow.errors import ClosedWindowError, SerializationError, StaleAttempt
from onceflow.ids import Partition
from onceflow.kafka.backlog import find_origin
from onceflow.text_sanitizing import encode_utf8

if TYPE_CHECKING:
    from onceflow.decisions.event_time.fixed_windows import WindowRange
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.execution.stream_reader import InFlightBatch
    from onceflow.engine.output.sender import OutputRecordSender
    from onceflow.engine.stores.table_base import StoredTable
    from onceflow.kafka.records import Headers

TOPIC_HEADER: Final = "onceflow-late-topic"
PARTITION_HEADER: Final = "onceflow-late-partition"
OFFSET_HEADER: Final = "onceflow-late-offset"
CALLBACK_HEADER: Final = "onceflow-late-callback"
OPERATION_HEADER: Final = "onceflow-late-operation"
UNPROCESSED_HEADER: Final = "onceflow-late-unprocessed"
SHADOW_HEADER: Final = "onceflow-late-shadow"


class LateWrite(NamedTuple):
    """A write that missed its windows: ``op(old value, operand)``, or ``operand`` without ``op``.

    A deletion has neither.
    """

    key: Any
    op: Callable[[Any, Any], Any] | None = None
    operand: Any = None


class LateRecord(NamedTuple):
    """A record for a late topic. ``timestamp`` is its event time in seconds."""

    key: bytes | None
    value: bytes | None
    timestamp: float | None
    headers: Headers


class LateTopicMissing(StaleAttempt):
    """A late record of ``batch`` has no topic yet. Its input waits until the topic exists."""

    def __init__(self, topic: str, batch: InFlightBatch) -> None:
        super().__init__(
            f"A record is late, and the late topic {topic} does not exist, or this worker may not "
            "use it. The record was not committed, and its input waits for the topic. See "
            "'onceflow docs event-time#late-records'."
        )
        self.topic = topic
        self.batch = batch


class SentLateRecords:
    """The (batch, index) of each record that a table partition has set aside in this transaction.

    A record is sent only once. If its send is rolled back, its entry is too.
    """

    def __init__(self) -> None:
        self._records: dict[tuple[InFlightBatch, int], None] = {}

    def __contains__(self, record: tuple[InFlightBatch, int]) -> bool:
        return record in self._records

    def add(self, record: tuple[InFlightBatch, int]) -> None:
        self._records[record] = None

    def clear(self) -> None:
        self._records.clear()

    def save(self) -> RollbackPoint:
        count = len(self._records)

        def roll_back() -> bool:
            while len(self._records) > count:
                self._records.popitem()
            return True

        return RollbackPoint(roll_back)


def divert_late_record(
    table: StoredTable,
    part: Any,
    event: RecordEvent,
    missed: list[WindowRange],
    write: LateWrite | None = None,
) -> None:
    """Count a late record, and send it to the table's late topic, unless it has ``late=False``.

    The record keeps its key and value, and gets headers with its origin and the ``missed``
    windows. Calling this function again for the same record and table does nothing.

    A callback has no input record from which its writes could be repeated. So each ``write`` of a
    callback becomes a late record. Without ``write``, the callback's own key and value are sent.
    """
    where = event.batch, event.index
    if where in part.late_records and (write is None or not isinstance(where[0], CallbackBatch)):
        return
    sent = part.late_records
    admit_send_or_write(table.gate, event, LATE_RECORD, table.name, sent, SentLateRecords.save)
    _count_late_record(table, part, event)
    _send_event(table, event, build_late_headers(table.name, missed), write)
    sent.add(where)


def build_closed_window_error(
    table: StoredTable, event: RecordEvent, key: object, window: WindowRange
) -> ClosedWindowError:
    """Return the error for a late record's read, which can set that record aside."""
    of_key = "" if key is None else f" of the key {key!r:.200}"
    error = ClosedWindowError(
        f"Table {table.name}: the window{of_key} from {window[0]:.15g} to {window[1]:.15g} has "
        "closed, so its value is no longer known. Unless this error is caught, the record has no "
        "effect and counts as late. See 'onceflow docs event-time#reads-of-closed-windows'.",
        table=table.name,
        window=window,
    )
    part: Any = table.parts[event.batch.number]
    is_counted = (event.batch, event.index) in part.late_records
    channel = event.channel

    def set_aside(batch: InFlightBatch, index: int) -> None:
        unprocessed = RecordEvent[Any](channel, batch, index, None)
        headers = [*build_late_headers(table.name, [window]), (UNPROCESSED_HEADER, b"true")]
        token = current_event_ref.set(CurrentRecordWeakRef(unprocessed))
        try:
            _send_event(table, unprocessed, headers, None)
        finally:
            current_event_ref.reset(token)
        if not is_counted:
            _count_late_record(table, part, unprocessed)

    error.set_aside = set_aside
    return error


def _count_late_record(table: StoredTable, part: Any, event: RecordEvent) -> None:
    batch = event.batch
    limit_ms = batch.run.event_times[event.index] + part.close_grace_ms
    source = None if isinstance(batch, CallbackBatch) else batch.partition
    table.context.count_late_records(table.name, 1, source, limit_ms)


def _send_event(
    table: StoredTable,
    event: RecordEvent,
    late_headers: list[tuple[str, bytes]],
    write: LateWrite | None,
) -> None:
    batch = event.batch
    index = event.index
    callback = batch if isinstance(batch, CallbackBatch) else None
    topic = table.late
    # A record that was read from the late topic is kept there already, and would circle forever.
    if topic and (
        callback is not None or find_original_topic(table.app, batch.run, index) != topic
    ):
        inherited = get_inherited_send_args(event)
        key, value = inherited["key"], batch.run.values[index]
        headers: Headers = [*(inherited["headers"] or ()), *late_headers]
        if callback is None:
            number, offset = find_origin(batch.run, index)
            headers += build_origin_headers(Partition(batch.run.topic, number), offset)
        else:
            headers.append((CALLBACK_HEADER, encode_utf8(callback.table.name)))
        if callback is not None and write is not None:
            key, value, operation = _encode_write(table, write, value)
            headers.append((OPERATION_HEADER, encode_utf8(operation)))
        record = LateRecord(key, value, inherited["timestamp"], headers)
        send_late_record(
            table.context, table.sender, topic, batch, batch.run.offsets[index], record
        )


def _encode_write(
    table: StoredTable, write: LateWrite, callback_value: bytes | None
) -> tuple[bytes, bytes | None, str]:
    """Return the key, the value and the name of the operation of a callback's late write."""
    codec = UnwindowedTableCodec(table)
    key = codec.encode_inner_key(write.key)
    if write.op is None:
        operation = "delete" if write.operand is None else "set"
    else:
        operation = getattr(write.op, "__name__", "apply")
    if write.operand is None:  # A function of the program can only have used the callback's value.
        return key, None if write.op is None else callback_value, operation
    try:
        return key, codec.encode_value(write.operand), operation
    except SerializationError:  # An operand need not have the type of the table's values.
        return key, encode_utf8(repr(write.operand)), operation


def build_origin_headers(source: Partition, offset: int) -> Headers:
    """Return the headers that say where a late record was read."""
    return [
        (TOPIC_HEADER, source.topic.encode()),
        (PARTITION_HEADER, b"%d" % source.number),
        (OFFSET_HEADER, b"%d" % offset),
    ]


def send_late_record(
    context: WorkerContext,
    sender: OutputRecordSender,
    topic: str,
    batch: InFlightBatch,
    offset: int,
    record: LateRecord,
) -> None:
    """Send the late record for ``offset`` of ``batch`` in the current transaction.

    Raises:
        LateTopicMissing: the topic does not exist. The transaction cannot commit.
        StaleAttempt: the record is too large for the default late topic. A later transaction
            sends it, once the limits have been raised.
    """
    if topic not in sender.existing:
        missing = LateTopicMissing(topic, batch)
        mark_attempt_uncommittable(sender.gate, missing)
        raise missing
    key, value, timestamp, headers = record
    if context.upgrade_policy.is_shadow:
        headers = [*headers, (SHADOW_HEADER, b"true")]
    try:
        sender.send(topic, key, value, timestamp=timestamp, headers=headers)
    except SerializationError as error:
        if topic != context.default_late_topic:
            raise
        sent = error.record if isinstance(error, RecordTooLarge) else None
        room = QueueRoom(context, sender, topic)
        if room.try_fit(batch.partition, offset, sent or (key, value, headers), batch=batch):
            if not sender.topic_creator.clients.has_limited_producer:
                raise
            room.abort()  # The limit was raised for another record of this transaction.
        raise sender.gate.rejected or StaleAttempt() from None
