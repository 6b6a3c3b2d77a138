"""Defines `WindowedAggregate`, which aggregates whole batches of records into windows.

`columns.windowed_aggregation` does the arithmetic. This module adds state stores, a changelog and
an output topic. Each changed window is produced once per commit.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Container, Mapping
from dataclasses import dataclass, replace
from functools import cached_property, partial
from itertools import filterfalse
from typing import TYPE_CHECKING, Any, cast
from zoneinfo import ZoneInfo

from mode.utils.times import want_seconds

from onceflow.columns.aggregate_input_extraction import AggregateInputExtractor
from onceflow.columns.aggregate_spec import (
    RECORD_TIMESTAMP,
    AggregateSpec,
    ChangedWindows,
    format_session_keys,
    key_at_start,
)
from onceflow.columns.record_batch import RecordBatch
from onceflow.columns.session_aggregation import INDEX_VALUE_PREFIX, encode_timer_index_value
from onceflow.columns.window_state_codec import (
    GRACE_KEY,
    NUMBERS_KEY,
    SIZE_KEY,
    START_BYTES,
    WINDOW_KEYS_END,
    decode_window_start_ms,
    encode_window_key_prefix,
    has_time_prefix,
)
from onceflow.columns.windowed_aggregation import ColumnarWindowAggregator
from onceflow.decisions.event_time.session_windows import SessionWindows
from onceflow.engine.api_types import CalendarUnit, Duration
from onceflow.engine.context.component_registry import get_component_registry
from onceflow.engine.context.worker_context import get_context
from onceflow.engine.event_time import grid_windows
from onceflow.engine.event_time.late_records import (
    LateRecord,
    build_origin_headers,
    send_late_record,
)
from onceflow.engine.event_time.time_arguments import TimeFieldGuard
from onceflow.engine.execution.cross_thread_calls import callable_from_any_thread
from onceflow.engine.execution.gate import get_delivery_gate
from onceflow.engine.execution.output_timestamp_policy import InheritedEventTime
from onceflow.engine.execution.record_event import (
    RecordEvent,
    current_record,
    filter_inherited_headers,
)
from onceflow.engine.execution.side_effect_guard import AGGREGATE_UPDATE, admit_send_or_write
from onceflow.engine.output.oversized_records import build_size_error, find_large_records
from onceflow.engine.output.sender import get_sender
from onceflow.engine.stores.changelog_flush import PartitionRowChanges
from onceflow.engine.stores.key_placement import KeyPlacement, create_key_placement
from onceflow.engine.stores.oversized_results import OversizedResultHandler
from onceflow.engine.stores.table_base import check_topic_subscribed_at_start, resolve_late_topic
from onceflow.engine.stores.table_lookup import LookupMixin
from onceflow.engine.stores.table_partition import CACHED_CELLS_MAX
from onceflow.engine.stores.window_expiry import WindowCloseTimeStore
from onceflow.engine.tables.aggregate_partition import (
    Emit,
    FixedWindowPartition,
    Output,
    SessionAggregatePartition,
)
from onceflow.errors import (
    ColumnDecodeError,
    ConfigError,
    DeserializationError,
    OutsideRecord,
    ProcessingError,
    SerializationError,
    TopologyError,
)
from onceflow.ids import Partition, TaskId
from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.state.restore import StoreKeyLayout
from onceflow.state.task_store import TaskStore

if TYPE_CHECKING:
    from onceflow.engine.watermarks.task_watermarks import TaskWatermarks
    from onceflow.kafka.client_protocols import TxnProducerProtocol


@dataclass(frozen=True)
class Windows:
    """Tumbling, hopping or calendar windows for a `WindowedAggregate`.

    Durations are seconds or `timedelta`s. Without `grace` and `expires`, windows are kept forever.

    Args:
        size: The length of a window, or `"day"`, `"week"`, `"month"` or `"year"`.
        step: The distance between the starts of two hopping windows, at most `size`. None gives
            tumbling windows.
        expires: Like `grace`, but a window closes by the newest record of its partition.
        timestamp: `"record"` for the record's timestamp, or the name of a JSON field with the time
            in milliseconds since the Unix epoch.
        grace: The grace period. A window closes permanently when stream time reaches its end plus
            `grace`. It cannot be combined with `expires` or `timestamp`; use `time=` of `App.topic`
            to extract the event time.
        late: The topic for records that arrive after their window has closed. The default is
            `<app>-late`. False drops them.
        zone: The time zone of calendar windows, as for `Table.tumbling`.
        offset: Shifts the window boundaries, as for `Table.tumbling`.
    """

    size: Duration | CalendarUnit
    step: Duration | None = None
    expires: Duration | None = None
    timestamp: str = RECORD_TIMESTAMP
    grace: Duration | None = None
    late: Any = None
    zone: str | ZoneInfo | None = None
    offset: Duration = 0


@dataclass(frozen=True)
class Sessions:
    """Session windows for a `WindowedAggregate`. Durations are seconds or `timedelta`s.

    Args:
        gap: The inactivity gap: the greatest distance between neighbouring records of a session.
        grace: The grace period. A session closes permanently when stream time reaches its last
            record plus `gap` plus `grace`.
        late: The topic for records that arrive after their window has closed. The default is
            `<app>-late`. False drops them.
    """

    gap: Duration
    grace: Duration = 0
    late: Any = None


class WindowedAggregate(LookupMixin):
    """A columnar windowed aggregation: count, sum, minimum, maximum or mean per key and window.

    Declare it with `App.windowed_aggregate`, or call this constructor for a `faust.App`. Then,
    in an agent, pass each batch from `stream.batches()` to `update`. Give the aggregate a new
    name when you change its windows, `key`, `value` or `aggregates`, because the stored
    state depends on them.

    Args:
        app: The application.
        name: The name of the state. The changelog topic is `<app id>-<name>-changelog`.
        windows: `Windows`, `Sessions`, or the size of tumbling windows in seconds.
        key: The JSON field to group by. None groups by the record key. Grouping does not
            repartition: with several partitions, the field must belong to the record key.
        value: The numeric JSON field to aggregate. With None, records can only be counted.
        aggregates: Any of `"count"`, `"sum"`, `"min"`, `"max"` and `"mean"`. Sums are exact 64-bit
            integers while all values of a window are integers, and floats otherwise.
        output: A topic or an `Output` for the results, or a list with one output for changes and
            one for final results. A plain topic receives changes. None emits nothing.
        partitions: The partition count, which must equal that of the input topic.
        per_partition: Allows any `key`. Each partition then has partial results of its own.

    Attributes:
        changelog_topic_name: The name of the changelog topic.

    Example:
        ```python
        import onceflow

        app = onceflow.App("shop")
        results = app.topic("revenue", key_type=bytes, value_serializer="raw")
        revenue = app.windowed_aggregate(
            "revenue",
            onceflow.Windows(size=60, grace=10),
            value="cents",
            aggregates=("count", "sum"),
            output=onceflow.Output(results, emit="final"),
        )


        @app.agent(app.topic("orders", key_type=bytes, value_type=bytes))
        async def add(stream):
            async for batch in stream.batches():
                revenue.update(batch)
        ```

    Internal:
        outputs: the `Output` for changes and the `Output` for final results.
        windows_closed: the number of windows that the last call of `emit` closed.
        alike: topics that are created with the aggregate's partition count.
    """

    layout = StoreKeyLayout.PLAIN
    ttl_index_layout = None
    alike: frozenset[str] = frozenset()
    is_internal = False
    is_replicated = False
    follower = None

    def __init__(  # noqa: PLR0913 - the public options
        self,
        app: Any,
        name: str,
        windows: Windows | Sessions | Duration | CalendarUnit,
        *,
        key: str | None = None,
        value: str | None = None,
        aggregates: tuple[str, ...] = ("count",),
        output: Any = None,
        partitions: int | None = None,
        per_partition: bool = False,
    ) -> None:
        if not isinstance(windows, Windows | Sessions):
            windows = Windows(windows)
        self.app = app
        self.name = name
        self.outputs = _parse_outputs(name, output)
        final = self.outputs.get(Emit.FINAL)
        if isinstance(windows, Sessions) and final is not None and final.keys is key_at_start:
            self.outputs[Emit.FINAL] = replace(final, keys=format_session_keys)
        self.spec = _build_aggregate_spec(name, windows, key, value, aggregates)
        can_be_late = self.can_have_late_records
        needs_grace = Emit.FINAL in self.outputs or not (
            can_be_late or windows.late in (None, False)
        )
        if self.spec.grace_ms is None and needs_grace:
            raise ConfigError(
                f"Aggregate {name}: late= and final results require a grace period. No records "
                "were processed. Set grace= to the time that a window stays open for out-of-order "
                "records, or remove these options. See 'onceflow docs event-time'."
            )
        self.fed_by, self.materialized_topics = None, frozenset[str]()
        self.pairs_topics = frozenset[str]()
        self.late = resolve_late_topic(app, windows.late, name) if can_be_late else None
        self._new_part = self._partition_factory(self.spec)
        self.changelog_topic = app.topic(
            f"{app.conf.id}-{name}-changelog",
            partitions=partitions,
            key_type=bytes,
            value_type=bytes,
            compacting=True,
            deleting=False,
            acks=False,
            internal=True,
            config={"message.timestamp.type": "LogAppendTime"},
        )
        self.parts: dict[int, FixedWindowPartition | SessionAggregatePartition] = {}
        self.windows_closed = 0
        self._touched: set[int] = set()
        self._sealed: dict[int, PartitionRowChanges] = {}
        self._has_metadata: set[int] = set()
        """The numbers of the partitions whose stores already hold `_metadata_rows`."""
        self._context, self._gate, self._sender = (
            get_context(app),
            get_delivery_gate(app),
            get_sender(app),
        )
        self._context.diagnostics.record_declaration(name)
        self.per_partition = per_partition
        self.placement: KeyPlacement | None = None
        self._checked_keys: dict[int, set[object]] = {}
        get_component_registry(app)[AggregateRegistry].append(self)
        self._context.topology.has_event_time |= self.follows_clock

    def move_to_watermark(self) -> None:
        """Use ``expires=`` as a grace period, if the windows have the timestamps of the records."""
        if self.spec.expires_ms is not None and self.spec.timestamp == RECORD_TIMESTAMP:
            self.spec = replace(self.spec, grace_ms=self.spec.expires_ms, expires_ms=None)
            self._new_part = self._partition_factory(self.spec)
            self._context.topology.has_event_time = True
            self._context.topology.on_change()

    def _partition_factory(self, spec: AggregateSpec) -> Callable[[int, TaskStore], Any]:
        """Return a function that creates the object that manages one partition's state.

        The function takes the partition number and the partition's store.
        """
        if spec.gap_ms is not None:
            windows = SessionWindows(spec.gap_ms, spec.grace_ms or 0)
            return partial(SessionAggregatePartition, spec, windows, self.outputs)
        changes = self.outputs.get(Emit.CHANGES) or Output(
            None, _build_no_output_records, _build_no_output_records
        )
        fold = ColumnarWindowAggregator(
            spec, output_keys=changes.keys, output_values=changes.values
        )
        return partial(FixedWindowPartition, get_context(self.app), fold, self.outputs)

    @callable_from_any_thread
    def update(self, batch: RecordBatch) -> None:
        """Add the records of a batch to their windows.

        Args:
            batch: The current batch from `Stream.batches`.

        Raises:
            ColumnDecodeError: A record cannot be decoded, and no record of the batch was added. Do
                not catch this error: the agent's error policy then applies to that record.
            OutsideRecord: The method was called outside the agent's loop over batches.
        """
        record = current_record()
        if record is None:
            raise OutsideRecord(
                f"Aggregate {self.name} was updated outside of a batch. An update must be "
                "committed together with its input records, so nothing was counted. Call "
                "update(batch) inside the agent's loop over stream.batches()."
            )
        was_untouched = record.has_no_sends_or_writes
        admit_send_or_write(self._gate, record, AGGREGATE_UPDATE, self.name)
        topic_count = self._context.topology.partition_counts[batch.topic]
        if topic_count != self.partition_count:
            raise TopologyError(
                f"Aggregate {self.name} has {self.partition_count} partitions, but the topic "
                f"{batch.topic} has {topic_count}, so a key's state and its records would be on "
                "different workers. Nothing was counted. Give the aggregate the topic's partition "
                "count (partitions=n) and a new name; it then starts empty."
            )
        if self.follows_clock:
            check_topic_subscribed_at_start(self._context, self.name, batch.topic)
        part = self.parts[batch.partition]
        try:
            self._check_key_sizes(batch)
            late = part.update(batch)
        except ColumnDecodeError:  # raised before any record of the batch was added
            record.has_effects = not was_untouched
            raise
        self._touched.add(batch.partition)
        if (implausible_time := part.fold.extractor.implausible_time) is not None:
            self._context.diagnostics.report(
                DiagnosticKind.IMPLAUSIBLE_WINDOW_TIME,
                table=self.name,
                value=implausible_time,
                meaning="the number is too large for milliseconds, and is used unconverted",
            )
        if late:
            self._divert_late_records(record, batch, late, part)

    @cached_property
    def _time_field_guard(self) -> TimeFieldGuard:
        return TimeFieldGuard(self._context.diagnostics, self.name)

    def _check_keys(self, placement: KeyPlacement, batch: RecordBatch, keys: list[Any]) -> None:
        """Refuse the grouping keys that do not belong to the keys of the batch's records."""
        checked = self._checked_keys.setdefault(batch.partition, set())
        if checked.issuperset(keys):
            return
        if len(checked) > CACHED_CELLS_MAX:
            checked.clear()
        for key in filterfalse(checked.__contains__, keys):
            try:
                if placement.check(key, is_write=True):
                    checked.add(key)
            except DeserializationError as error:
                raise batch.blame(keys.index(key), "key", str(error).removesuffix(".")) from None

    def _check_key_sizes(self, batch: RecordBatch) -> None:
        """Raise `BatchRecordTooLarge` if a grouping key does not fit into a changelog record."""
        limit = self._sender.size_limits[self.changelog_topic_name]
        column = batch.keys if self.spec.key is None else batch.values
        if max(map(len, filter(None, column)), default=0) <= limit.safe_bytes:
            return
        extractor = AggregateInputExtractor(self.spec)
        for index in find_large_records(batch.keys, batch.values, limit.safe_bytes):
            [chunk] = extractor.extract(batch[index : index + 1]).chunks.values()
            [key] = chunk.keys
            if excess := limit.describe_excess(encode_window_key_prefix(0) + key, None):
                error = build_size_error(f"Aggregate {self.name}: the entry", key, excess)
                source = batch.topic, batch.partition
                raise error.attribute_to(source, index, batch.offsets[index])

    def _divert_late_records(
        self,
        record: RecordEvent,
        batch: RecordBatch,
        late: list[int],
        part: FixedWindowPartition | SessionAggregatePartition,
    ) -> None:
        """Count late records and send them unchanged to the late topic."""
        source = Partition(batch.topic, batch.partition)
        limit_ms = max(batch.timestamps[index] for index in late) + part.close_grace_ms
        self._context.count_late_records(self.name, len(late), source, limit_ms)
        original = self._context.topology.original_topics.get(batch.topic, batch.topic)
        if self.late is None or self.late == original:  # They are there already, and would circle.
            return
        for index in late:
            at_ms = batch.timestamps[index]
            headers = [
                *filter_inherited_headers(None if batch.headers is None else batch.headers[index]),
                *part.build_late_headers(batch, index),
                *build_origin_headers(source, batch.offsets[index]),
            ]
            at_s = InheritedEventTime(at_ms / 1000) if at_ms >= 0 else None
            diverted = LateRecord(batch.keys[index], batch.values[index], at_s, headers)
            offset = batch.offsets[index]
            send_late_record(self._context, self._sender, self.late, record.batch, offset, diverted)

    @property
    def can_have_late_records(self) -> bool:
        """Whether windows close or expire, so that records can miss them."""
        return self.spec.grace_ms is not None or self.spec.expires_ms is not None

    @property
    def follows_clock(self) -> bool:
        """Whether windows close as the watermark advances, which requires a grace period."""
        return self.spec.grace_ms is not None

    @property
    def callback_delay_ms(self) -> int:
        return self.spec.grace_ms or 0

    def closes_windows(self) -> bool:
        """Return whether a final result is emitted for each window that closes."""
        return Emit.FINAL in self.outputs

    def sends_results_to(self, topics: Container[str]) -> bool:
        final = self.outputs.get(Emit.FINAL)
        return final is not None and final.topic_name in topics

    @property
    def partition_count(self) -> int:
        return self._sender.topic_creator.planned_partition_count(self.changelog_topic_name)

    @property
    def changelog_topic_name(self) -> str:
        return cast("str", self.changelog_topic.get_topic_name())

    def open_part(self, number: int, store: TaskStore) -> None:
        """Open a partition, after checking that its stored state is compatible."""
        first, last = store.first_key(self.name), store.last_key(self.name, WINDOW_KEYS_END)
        found = {key: store.get(self.name, key) for key in self._metadata_rows}
        metadata = {key: row for key, row in found.items() if row is not None}
        if first is not None and last is not None and first < WINDOW_KEYS_END:
            # If the store was written without this check, one of these rows may belong to a table.
            is_own = has_time_prefix(first) or has_time_prefix(last)
            self._check_stored_state_is_compatible(
                store.get(self.name, first) or b"", metadata, is_own=is_own
            )
        if metadata == self._metadata_rows:
            self._has_metadata.add(number)
        if not self.parts:
            self.placement = create_key_placement(self)
        part = self.parts[number] = self._select_partition_factory(number, store)(number, store)
        if isinstance(part, FixedWindowPartition):
            part.resume_clock()
        if self.placement is not None:
            part.fold.extractor.check_keys = partial(self._check_keys, self.placement)
        if not self.spec.grid.is_regular:
            part.fold.extractor.check_times = self._time_field_guard.check
        part.keeps_expired = self._context.is_rescale_settling

    def _select_partition_factory(
        self, number: int, store: TaskStore
    ) -> Callable[[int, TaskStore], Any]:
        """Return the factory for a partition, which continues with its stored calendar bounds."""
        name, declared = self.name, self.spec.calendar
        if declared is None:
            return self._new_part
        prefixes = grid_windows.iter_key_prefixes(store, name, START_BYTES, WINDOW_KEYS_END)
        starts_ms = [*map(decode_window_start_ms, prefixes)]
        ends_ms = WindowCloseTimeStore(store, name, GRACE_KEY, 0).read_boundaries_ms()
        grid = grid_windows.keep_stored_boundaries(declared, [*starts_ms, *ends_ms], name, number)
        grid_windows.report_conflicts(self._context.diagnostics, grid, starts_ms, name, number)
        if grid is declared:
            return self._new_part
        return self._partition_factory(replace(self.spec, calendar=grid))

    @cached_property
    def _metadata_rows(self) -> dict[bytes, bytes]:
        """The store entries that record what this aggregate computes, and its window size.

        A stored window does not reveal these settings. So the entries are stored with the windows,
        and are compared when a partition is opened. A mismatch means that the state was written
        with an incompatible definition.
        """
        numbers = ",".join(("count", *self.spec.numbers)).encode()
        size, step = self.spec.grid.describe()
        windows = size if self.spec.grid.is_regular else f"{size}, every {step}"
        return {NUMBERS_KEY: numbers, SIZE_KEY: f"windows of {windows}".encode()}

    def _check_stored_state_is_compatible(
        self, row: bytes, metadata: Mapping[bytes, bytes], *, is_own: bool
    ) -> None:
        """Raise `ConfigError` if this aggregate cannot use the state stored under its name.

        The name may previously have belonged to a table, or to an aggregate with other settings.

        Args:
            row: The value of the first stored entry. It shows whether the state holds sessions.
            metadata: The stored entries that record the aggregate functions and the window size.
            is_own: True if the store keys have an aggregate's format; False if they are a
                table's.
        """
        others = [
            key for key, stored_row in metadata.items() if stored_row != self._metadata_rows[key]
        ]
        is_session = row.startswith(INDEX_VALUE_PREFIX)
        if not is_own:
            why = "it belongs to a table"
        elif is_session != (self.spec.gap_ms is not None):
            why = "session windows and fixed-size windows are not interchangeable"
        elif is_session and row not in {
            INDEX_VALUE_PREFIX,
            encode_timer_index_value(self.spec.numbers),
        }:
            why = f"the values of a stored {row.decode()} would be read as different fields"
        elif others and not is_session:
            stored, needed = metadata[others[0]].decode(), self._metadata_rows[others[0]].decode()
            why = f"it has {stored}, but this version of the application needs {needed}"
        else:
            return
        raise ConfigError(
            f"Aggregate {self.name} has incompatible stored state: {why}. No records were "
            "processed. Give the aggregate a new name, or deploy the previous code again. See "
            "'onceflow docs deploying-changes'."
        )

    def close_part(self, number: int) -> None:
        """Close a partition of the aggregate on this worker, and drop its cached state."""
        self._has_metadata.discard(number)
        self._checked_keys.pop(number, None)
        part = self.parts.pop(number, None)
        if part is not None:
            part.close()

    def is_dirty(self) -> bool:
        """Return whether there are uncommitted changes, or closed windows left to delete."""
        is_waiting = self.follows_clock and any(p.expiry.backlog for p in self.parts.values())
        return bool(self._touched) or is_waiting

    async def emit(self, transaction: TxnProducerProtocol, clocks: TaskWatermarks) -> Counter[str]:
        """Aggregate the transaction's records, close windows, and produce the output records.

        Returns:
            The number of records produced, by topic.

        Raises:
            SerializationError: a sum is too large to store.
        """
        produced: Counter[str] = Counter()
        results = OversizedResultHandler(self._context, self._sender, self)
        self.windows_closed = 0
        for number in sorted(self.parts if self.follows_clock else self._touched):
            part, watermark_ms = self.parts[number], clocks.pending_watermark_ms(self, number)
            try:
                emitted = part.collect_results(watermark_ms)
            except ProcessingError as error:
                # Report it like a rejected changelog record, so the same search finds the culprit.
                refused = SerializationError(f"produce to {self.changelog_topic_name}: {error}")
                refused.is_lasting = True
                raise refused from error
            self.windows_closed += emitted.closed
            if self.follows_clock and part.expiry.backlog:
                clocks.tasks[TaskId(self.partition_count, number)].has_backlog = True
            self._sealed[number] = emitted.rows
            for emit, (keys, values, times_ms) in emitted.records.items():
                if keys:
                    topic = self.outputs[emit].topic_name
                    produced[topic] += await results.produce_results(
                        transaction, topic, None, keys, values, times_ms
                    )
        return produced

    def seal(self) -> dict[int, PartitionRowChanges]:
        if self.placement is not None:
            self.placement.load_rules()
        if self.spec.close_delay_ms is not None or self.spec.calendar is not None:
            for number, rows in self._sealed.items():
                # A session that opens and closes in one transaction changes no row.
                if len(rows) or self.parts[number].grace.is_new:
                    self.parts[number].grace.add_to(rows, GRACE_KEY)
        changed = {number: rows for number, rows in self._sealed.items() if len(rows)}
        if self.spec.gap_ms is None:  # sessions store the fields in their timer index entries
            for number in changed.keys() - self._has_metadata:
                for key, row in self._metadata_rows.items():
                    changed[number].add(key, key, row)
        return changed

    def on_commit(self) -> None:
        """Mark the aggregate's pending changes as committed, after the transaction commits."""
        for part in self.parts.values():
            part.on_commit()
        self._has_metadata.update(number for number, rows in self._sealed.items() if len(rows))
        self._touched.clear()
        self._sealed.clear()

    def on_abort(self) -> None:
        for part in self.parts.values():
            part.on_abort()
        self._touched.clear()
        self._sealed.clear()


class AggregateRegistry(list[WindowedAggregate]):
    """The aggregates of one application; each adds itself when it is declared."""


def _to_ms(seconds: Any) -> int:
    try:
        return round(want_seconds(seconds) * 1000)
    except (TypeError, ValueError, OverflowError, KeyError) as error:
        raise ConfigError(
            f"{seconds!r} is not a valid duration for an aggregate. Pass seconds or a timedelta."
        ) from error


def _build_aggregate_spec(
    name: str,
    windows: Windows | Sessions,
    key: str | None,
    value: str | None,
    aggregates: tuple[str, ...],
) -> AggregateSpec:
    if isinstance(windows, Sessions):
        gap_ms, grace_ms = _to_ms(windows.gap), _to_ms(windows.grace)
        return AggregateSpec(name, key, value, aggregates, 0, 0, grace_ms=grace_ms, gap_ms=gap_ms)
    try:
        offset_ms = grid_windows.parse_offset_ms(windows.offset)
        calendar = grid_windows.parse_calendar(windows.size, windows.step, windows.zone, offset_ms)
    except ConfigError as error:
        raise ConfigError(f"Aggregate {name}: {error}") from error
    size_ms = _to_ms(windows.size) if calendar is None else calendar.size_ms
    return AggregateSpec(
        name,
        key,
        value,
        aggregates,
        size_ms,
        size_ms if windows.step is None else _to_ms(windows.step),
        windows.timestamp,
        None if windows.expires is None else _to_ms(windows.expires),
        None if windows.grace is None else _to_ms(windows.grace),
        offset_ms=offset_ms,
        calendar=calendar,
    )


def _parse_outputs(name: str, output: Any) -> dict[Emit, Output]:
    """Convert the ``output=`` argument to a dict from emit mode to `Output`."""
    listed = (
        [] if output is None else list(output) if isinstance(output, list | tuple) else [output]
    )
    found = [each if isinstance(each, Output) else Output(each) for each in listed]
    try:
        outputs = {Emit(each.emit): each for each in found}
    except ValueError as error:
        raise ConfigError(
            f"Aggregate {name}: {error}. No records were processed. Set emit= to 'changes' or "
            "'final'."
        ) from error
    if len(outputs) < len(found):
        raise ConfigError(
            f"Aggregate {name} has two outputs with the same emit= mode. No records were "
            "processed. Specify at most one output with emit='changes' and one with emit='final'."
        )
    return outputs


def _build_no_output_records(windows: ChangedWindows) -> list[bytes]:
    """Return an empty list, so that changed windows produce no output records.

    An aggregate without an ``emit="changes"`` output uses this function to build both record keys
    and record values.
    """
    del windows
    return []
