"""The event objects that agents receive. Each event is a view of one record in a batch.

The engine passes records around in an `InFlightBatch`. An agent gets one `RecordEvent` per record.
The event's key, headers and message are created only when they are accessed.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections.abc import Awaitable, Callable, Iterable
from collections.abc import Set as AbstractSet
from contextvars import ContextVar
from typing import Any, Generic
from weakref import ref

import faust.streams
from faust import Event
from faust.events import USE_EXISTING_HEADERS, USE_EXISTING_KEY, USE_EXISTING_VALUE
from faust.types import AppT, ChannelT, Message, RecordMetadata

from onceflow.engine.api_types import V_co
from onceflow.engine.context.component_registry import get_component_registry
from onceflow.engine.context.worker_context import WorkerContext
from onceflow.engine.execution.idempotency_keys import IdempotencyKeyScopes
from onceflow.engine.execution.key_origins import KEY_ORIGIN_HEADER, KeyOrigin
from onceflow.engine.execution.missed_lookups import MissedLookup
from onceflow.engine.execution.original_topics import TOPIC_HEADER
from onceflow.engine.execution.output_timestamp_policy import EVENT_TIME, InheritedEventTime
from onceflow.engine.execution.record_turns import Turn
from onceflow.engine.execution.stream_reader import (
    InFlightBatch,
    StreamReader,
    SuspectedFailureRecords,
    find_delivered_range,
)
from onceflow.engine.execution.topic_subscription import (
    RESTORE_HEADER,
    SubscribedTopic,
    build_message,
)
from onceflow.engine.execution.uncommitted_writes import SpeculativeLookups
from onceflow.engine.execution.undo_log import RecordUndoLog
from onceflow.engine.serde.key_codecs import KEY_HEADER
from onceflow.errors import ConfigError
from onceflow.kafka.backlog import ORIGIN_HEADER, find_origin
from onceflow.kafka.records import RecordRun

current_event_ref: ContextVar[ref[Event] | None] = faust.streams._current_event  # pyright: ignore  # noqa: PGH003, SLF001
"""Faust's context variable with a weak reference to the event being processed.

The engine sets it, so that `faust.current_event()` works.
"""

get_current_ref: Callable[[None], ref[Event] | None] = current_event_ref.get
"""The bound getter of `current_event_ref`, which saves a lookup on the hot path."""

DELIVERY_HEADER = "onceflow-delivery"
"""The name of the header that marks a request to an agent as non-transactional.

The agent's reply to such a request is also sent outside a transaction.
"""

_NOT_INHERITED = (
    "Faust-Ag-ReplyTo",
    "Faust-Ag-CorrelationId",
    DELIVERY_HEADER,
    KEY_HEADER,
    KEY_ORIGIN_HEADER,
    ORIGIN_HEADER,
    RESTORE_HEADER,
    TOPIC_HEADER,
    EVENT_TIME,
)
"""The headers that are not copied from an input record to its output records.

They are the request/reply headers, and those for the key, the origin and the event time.
"""

FILTERED = object()
"""The sentinel that replaces a record's value after a stream filter has dropped it."""


class RecordEvent(Event, Generic[V_co]):
    """One input record with its metadata.

    `Stream.events` yields these objects, and `faust.current_event()` returns the current one.

    Attributes:
        key: The decoded key.
        value: The decoded value.
        headers: The record headers, as a dict.
        timestamp: The event time, in seconds since the Unix epoch.
        offset: The record's offset in its partition; in a sorted topic, its position in that order.
        log_offset: The offset at which Kafka stores the record, also in a sorted topic.
        message: Faust's message object, with `topic`, `partition` and the encoded key and value.
            Behind `group_by()`, `topic` is the original topic, and `tp` the repartition topic.

    Inherited from Faust:
        forward(channel, key=..., value=..., ...): Sends the record to another topic without
            encoding it again. The record keeps its event time. Must be awaited.
        send(channel, key=..., value=..., ...): Like `forward`, but encodes the key and value with
            the codecs of the destination.

    Internal:
        ``live`` has three states. It is True while the agent processes the record, so that
        writes and sends can be attributed to the record. It is None if the record was skipped
        or dead-lettered during that time. It is False once the record is finished, normally
        when the agent asks for the next record.
        ``has_effects`` is set by `admit_send_or_write`; see `has_no_sends_or_writes` and
        `RecordUndoLog`. ``missed_lookups`` is kept only if the application has merged inputs.
        ``turn`` is set if the record can overlap with others; see `record_turns`.
        ``list_batches`` has the batches of a ``take()`` list, in the event of its last record.
        ``held_values`` has the mutable table values that the record uses; see `HeldValues`.
        ``listed_with`` has the earlier records of the list of ``take()`` that this one ends.
        ``closed_count`` is the number of sessions that the record has closed.
    """

    __slots__ = (
        "_key",
        "_message",
        "batch",
        "channel",
        "has_effects",
        "index",
        "live",
        "sequence",
    )

    batch: InFlightBatch
    channel: SubscribedTopic
    closed_count = 0
    has_effects: bool | RecordUndoLog
    held_values: Any = None
    index: int
    list_batches: list[InFlightBatch] | None = None
    listed_with: list[RecordEvent] | None = None
    live: bool | None
    missed_lookups: list[MissedLookup] | None = None
    turn: Turn | None = None
    value: V_co

    def __init__(
        self, channel: SubscribedTopic, batch: InFlightBatch, index: int, value: Any
    ) -> None:
        # Runs for every record, so all other attributes are derived lazily.
        # `Stream._iterate_records` has a copy of these assignments.
        self.channel = channel
        self.batch = batch
        self.index = index
        self.value = value
        self.live = True

    @property
    def app(self) -> AppT:  # pyright: ignore[reportIncompatibleVariableOverride]
        """The app whose topic the record was read from."""
        return self.channel.app

    @property
    def key(self) -> Any:
        """Return the decoded key (decoded when first read)."""
        try:
            return self._key
        except AttributeError:
            self._key = self.channel.key_of(self.batch.run, self.index)
            return self._key

    @key.setter
    def key(self, key: Any) -> None:
        self._key = key

    @property
    def headers(self) -> dict[str, Any]:
        """Return the record's headers as a mapping."""
        headers = self.batch.run.headers
        found = dict(headers[self.index] or ()) if headers is not None else {}
        if found:
            found.pop(TOPIC_HEADER, None)
            found.pop(KEY_ORIGIN_HEADER, None)
        return found

    @property
    def timestamp(self) -> float:
        """Return the record's event time in seconds."""
        return self.batch.run.event_times[self.index] / 1000.0

    @property
    def known_timestamp(self) -> float | None:
        """Return the event time in seconds, or None if the record has none (-1 in Kafka)."""
        timestamp_ms = self.batch.run.event_times[self.index]
        return timestamp_ms / 1000.0 if timestamp_ms >= 0 else None

    @property
    def offset(self) -> int:
        """Return the record's offset."""
        return self.batch.run.offsets[self.index]

    @property
    def log_offset(self) -> int:
        """Return the offset at which Kafka stores the record."""
        return self.batch.run.get_log_offset(self.index)

    @property
    def message(self) -> Message:  # pyright: ignore[reportIncompatibleVariableOverride]
        """Return Faust's message object of this record (made when first read)."""
        try:
            return self._message
        except AttributeError:
            self._message = build_message(self.app, self.batch.run, self.index)
            return self._message

    @property
    def acked(self) -> bool:  # pyright: ignore[reportIncompatibleVariableOverride]
        """Return whether the record is finished."""
        return self.live is False

    @property
    def has_no_sends_or_writes(self) -> bool:
        """Return whether nothing was sent or written for the record."""
        try:
            return not self.has_effects
        except AttributeError:
            return True

    async def send(  # pyright: ignore[reportIncompatibleMethodOverride] - the rest is passed on
        self,
        channel: str | ChannelT,
        key: Any = USE_EXISTING_KEY,
        value: Any = USE_EXISTING_VALUE,
        partition: int | None = None,
        timestamp: float | None = None,
        headers: Any = USE_EXISTING_HEADERS,
        *arguments: Any,
        **options: Any,
    ) -> Awaitable[RecordMetadata]:
        """Send this record to ``channel``, encoded with the codecs of that channel.

        By default, the record's own key, value and headers are sent. If several headers have the
        same name, all of them are kept.
        """
        if headers is USE_EXISTING_HEADERS:
            headers = self.message.headers
        return await super().send(
            channel, key, value, partition, timestamp, headers, *arguments, **options
        )

    async def _send(  # noqa: PLR0913, PLR0917 - Faust's signature
        self,
        channel: str | ChannelT,
        key: Any = None,
        value: Any = None,
        partition: int | None = None,
        timestamp: float | None = None,
        headers: Any = None,
        schema: Any = None,
        key_serializer: Any = None,
        value_serializer: Any = None,
        callback: Any = None,
        force: bool = False,  # noqa: FBT001, FBT002
    ) -> Awaitable[RecordMetadata]:
        """Send a record to ``channel``, by default with this record's event time as its timestamp.

        Downstream windows then place the new record at the same time as this record.
        """
        del force
        target = self.app.topic(channel) if isinstance(channel, str) else channel
        return await target.send(
            key=key,
            value=value,
            partition=partition,
            timestamp=get_inherited_time(self) if timestamp is None else timestamp,
            headers=headers,
            schema=schema,
            key_serializer=key_serializer,
            value_serializer=value_serializer,
            callback=callback,
        )

    def idempotency_key(self, *, per_agent: bool = False) -> str:
        """Return a key with which an external service can recognize a repeated call.

        Successive calls for a record return `<topic>.<hash>-<partition>-<offset>-<n>`, with `n`
        counting from 0. The hash differs between agents and between applications. The same keys
        are returned again when the record is reprocessed, or replayed from the dead-letter queue.
        In `on_window_close` and `on_due`, the key identifies the window or timer instead of a
        record.

        Args:
            per_agent: Appends the agent's name instead of the hash. Such keys do not differ
                between applications.
        """
        origin = self.find_key_origin()
        call = str(self._take_sequence())
        return self._build_key(origin, call, self.channel.get_owner(), per_agent=per_agent)

    def take_call_id(self) -> str:
        """Return the record's id with the next sequence number."""
        return f"{self._format_record_id(self._find_origin())}-{self._take_sequence()}"

    def _take_sequence(self) -> int:
        try:
            self.sequence += 1
        except AttributeError:
            self.sequence = 0
        return self.sequence

    def _find_origin(self) -> tuple[int, int]:
        return find_origin(self.batch.run, self.index)

    def take_closing_id(self) -> bytes:
        """Return an id for the next session that the record closes. A retry gets the same id."""
        self.closed_count += 1
        record_id = self._format_record_id(self._find_origin())
        keys = get_component_registry(self.app)[IdempotencyKeyScopes]
        agent = keys.get_first_name(self.channel.get_owner())
        return f" {agent} {record_id} {self.closed_count}".encode()

    def find_key_origin(self) -> KeyOrigin:
        """Return what the record's idempotency keys derive from."""
        keys = get_component_registry(self.app)[IdempotencyKeyScopes]
        if (entry := self.batch.get_callback_entry()) is None:
            return keys.find_key_origin(self.batch.run, self.index, self._find_origin())
        changelog = str(entry[0].changelog_topic_name)
        rest = self._format_record_id(self._find_origin()).removeprefix(changelog)
        prefix = keys.callback_names.get(changelog, changelog)
        return KeyOrigin(changelog, prefix, rest, is_shared=True, caller=self.channel.get_owner())

    def _build_key(self, origin: KeyOrigin, call: str, agent: str, *, per_agent: bool) -> str:
        keys = get_component_registry(self.app)[IdempotencyKeyScopes]
        if per_agent:
            suffix = keys.get_suffix(agent if origin.caller is None else origin.caller)
            return f"{origin.prefix}{origin.position}-{call}{suffix}"
        return f"{keys.get_prefix(origin, agent)}{origin.position}-{call}"

    def _format_record_id(self, origin: tuple[int, int]) -> str:
        context = get_component_registry(self.app)[WorkerContext]
        return self.batch.format_record_id(origin, context.record_id_prefixes)

    def ack(self) -> bool:
        """Mark the record as processed, as streams with `noack` require.

        Returns:
            False if the record was already marked as processed, otherwise True.
        """
        if self.live is False:
            return False
        if self.held_values:
            self.held_values.store_changes(self)
        self.live = False
        self.channel.cursor.acknowledge(self.batch, self.index)
        return True


class AheadEvent(RecordEvent):
    """The event that `faust.current_event()` returns inside an `ahead=` function (async I/O).

    With `batch=`, it is the event of the first record in the list.

    Attributes:
        offsets: The offsets of all records of the call.

    Internal:
        records: The run and the index of each of those records.
        has_read_table: Whether the function has read this worker's copy of a table.
        looked_up_tables: Where `lookup` notes its table, with the topics whose records write it.
        speculation: Where `lookup` finds the uncommitted writes of the key's earlier records.
    """

    __slots__ = ("agent", "has_read_table", "looked_up_tables", "offsets", "records", "speculation")

    given_as = "ahead="
    """How error messages refer to the user's function that receives this event.

    The value is the keyword under which the user passed the function, such as ``ahead=``.
    """

    def __init__(
        self,
        channel: SubscribedTopic,
        batch: InFlightBatch,
        index: int,
        records: list[tuple[RecordRun, int]],
    ) -> None:
        super().__init__(channel, batch, index, None)
        self.live = False
        self.records = records
        self.offsets = [find_origin(run, at)[1] for run, at in records]
        self.agent = ""
        self.has_read_table = False
        self.looked_up_tables: dict[str, AbstractSet[str]] = {}
        self.speculation: SpeculativeLookups | None = None

    def idempotency_key(self, *, per_agent: bool = False) -> str:
        """Return a key with which an external service can recognize a repeated call.

        The key is that of `RecordEvent.idempotency_key`, with the suffix `-ahead`.

        Args:
            per_agent: Appends the agent's name instead of the hash.
        """
        call = f"{self._take_sequence()}-ahead"
        return self._build_key(self.find_key_origin(), call, self.agent, per_agent=per_agent)

    def idempotency_keys(self, *, per_agent: bool = False) -> list[str]:
        """Return an idempotency key for each record that the `ahead=` function has received.

        With `batch=`, the function receives the values of several records in one list. The key of a
        record does not depend on which other records are in the list.

        Args:
            per_agent: Appends the agent's name instead of the hash.
        """
        keys = get_component_registry(self.app)[IdempotencyKeyScopes]
        return [
            self._build_key(keys.find_key_origin(*each), "0-ahead", self.agent, per_agent=per_agent)
            for each in self.records
        ]


class TimestampExtractorEvent(AheadEvent):
    """The event that `faust.current_event()` returns inside a timestamp extractor.

    A timestamp extractor is the function that the user passes as ``time=``.
    """

    __slots__ = ()

    given_as = "time="


def check_send_or_write_allowed(event: object, action: str) -> None:
    """Raise `ConfigError` if an ``ahead=`` or ``time=`` function sends or writes a table.

    These functions run outside any transaction, and run again after a crash. ``event`` is the
    current event, which shows whether such a function is running. ``action`` describes the
    send or write in the error message.
    """
    if isinstance(event, AheadEvent):
        raise ConfigError(
            f"The {event.given_as} function {action}, which is not allowed: the function runs "
            "outside any transaction and runs again after a crash. Nothing was sent or written. "
            "Return the data from the function, and send or write it in the agent, which receives "
            "it with the record."
        )


class CurrentRecordWeakRef(ref[Event]):
    """A weak reference to the record being processed, stored in a context variable.

    An asyncio task that an agent starts inherits the context variable. If the task outlives the
    record, the reference is dead. A dead reference of this class therefore means "this code
    belongs to a record that has finished". That differs from code that never had a record, such
    as a timer.
    """

    __slots__ = ()


class AgentContextMarker(ref[Event]):
    """Takes the place of the current event in an agent that has not received a record yet.

    The marker is stored in the context variable `current_event_ref`, so any asyncio task
    that the agent starts inherits it. This lets the engine recognize agent code that runs
    without an input record, and reject its sends where necessary.

    Fields:
        task: the asyncio task of the agent itself.
        reader: the asyncio task that has started to read a stream: the agent's own task,
            or one that inherited the marker. None until then.
    """

    __slots__ = ("reader", "task")

    task: asyncio.Task[Any] | None
    reader: asyncio.Task[Any] | None


def mark_agent_task() -> None:
    """Mark the running asyncio task as an agent that has not received a record yet.

    The mark is an `AgentContextMarker`. It is stored in the context variable that normally
    refers to the current record. Child tasks inherit context variables, so they inherit the
    mark too.
    """
    nothing = Event.__new__(Event)
    reference = AgentContextMarker(nothing)
    del nothing
    reference.task = asyncio.current_task()
    reference.reader = None
    current_event_ref.set(reference)


def track_unacknowledged(event: RecordEvent) -> None:
    """Track a record that a ``noack()`` stream has moved past without an acknowledgement.

    The agent must still acknowledge the record before the transaction can commit. If the
    commit times out waiting, the tracked record can be blamed.

    A skipped or dead-lettered record is not tracked. This function acknowledges it
    immediately.
    """
    if event.live:
        if event.held_values:
            event.held_values.store_changes(event, is_final=False)
        event.channel.cursor.unacknowledged[event.batch.partition, event.offset] = event.batch
    else:
        event.ack()  # its reader never finishes a skipped or dead-lettered record


def get_inherited_time(event: RecordEvent) -> InheritedEventTime | None:
    """Return the timestamp that an output inherits from its input record."""
    at_ms = event.batch.run.event_times[event.index]
    return InheritedEventTime(at_ms / 1000) if at_ms >= 0 else None


def get_inherited_send_args(event: RecordEvent) -> dict[str, Any]:
    """Return the key, timestamp and headers that an output inherits from its input record."""
    run, index = event.batch.run, event.index
    headers = run.headers[index] if run.headers is not None else None
    return {
        "key": run.keys[index],
        "timestamp": get_inherited_time(event),
        "headers": filter_inherited_headers(headers) or None,
    }


def filter_inherited_headers(headers: Iterable[Any] | None) -> list[Any]:
    """Return the headers that output records inherit from their input record."""
    return [each for each in headers or () if each[0] not in _NOT_INHERITED]


def is_part_of_batch(event: RecordEvent) -> bool:
    """Return whether the agent received this record in a batch, as from ``take()``.

    The records of a batch have different timestamps. An operation that needs the timestamp of
    "the current record" is then ambiguous.
    """
    channel = event.channel
    return channel.is_read and any(
        each.delivered_range is not None for each in channel.cursor.readers
    )


def identify_failure_suspects(
    record: RecordEvent, *readers: StreamReader
) -> SuspectedFailureRecords:
    """Return the agent and the offset range to blame for a failure at ``record``.

    The range covers all records that the agent received together, as in a ``take()`` list.
    """
    cursor = record.channel.cursor
    culprits = find_delivered_range([*readers, *cursor.readers], record.batch, record.offset)
    return SuspectedFailureRecords(cursor.owner, record.batch.attempt_id, culprits)


def list_delivered_records(record: RecordEvent) -> list[RecordEvent]:
    """Return the records of the list or batch that ``record`` stands for, or else only itself."""
    if record.listed_with is not None:
        listed = [(each.batch, each.index, each.value) for each in record.listed_with]
        return [*[RecordEvent(record.channel, *each) for each in listed], record]
    if not is_part_of_batch(record):
        return [record]
    delivered = identify_failure_suspects(record).culprits
    first = bisect_left(record.batch.run.offsets, delivered.offset)
    indexes = range(first, first + delivered.records)
    return [RecordEvent(record.channel, record.batch, index, None) for index in indexes]


def current_record() -> RecordEvent | None:
    """Return the record that the running task is processing, or None outside of one."""
    reference = current_event_ref.get(None)
    event = reference() if reference is not None else None
    return event if type(event) is RecordEvent else None
