"""Defines `Stream`, through which an agent iterates over its input records.

An agent can receive records one by one, as `RecordBatch` columns, or as lists from ``take()``. All
three forms share the same read position, so a transaction can end between any two records. A record
is finished when the agent asks for the next record. If the agent raises an exception, the
transaction is aborted and the ``on_error`` policy applies.

Inputs other than Kafka topics, such as ``app.channel()`` or plain iterables, use Faust's own
iteration. They have no offsets and take no part in transactions.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from functools import cache
from inspect import isawaitable
from types import GeneratorType, MethodType
from typing import TYPE_CHECKING, Any, Literal, Self, cast
from weakref import ref

import faust
from faust.agents import current_agent
from faust.exceptions import Skip
from faust.types import ChannelT, EventT, StreamT, TopicT
from faust.types.models import FieldDescriptorT
from mode.utils.times import want_seconds

from onceflow.columns.record_batch import RecordBatch
from onceflow.engine.adapter.deduplication import (
    DeduplicateOptions,
    check_value_unchanged,
    deduplicate_stream,
)
from onceflow.engine.adapter.keyword_argument_checks import with_checked_arguments
from onceflow.engine.adapter.opened_subscriptions import OpenedSubscriptions, opened_subscriptions
from onceflow.engine.adapter.repartition import (
    Repartitioner,
    build_concurrency_error,
    derive_repartition_topic,
)
from onceflow.engine.adapter.sensor_hooks import SensorHooks
from onceflow.engine.adapter.service_logs import format_only_enabled_logs
from onceflow.engine.adapter.stream_selection import limit_to_selection, report_undecoded
from onceflow.engine.adapter.stream_take import TakeBuffer
from onceflow.engine.adapter.stream_turns import add_reader, begin_turn, end_turn
from onceflow.engine.adapter.topic import Topic
from onceflow.engine.adapter.unsupported_joins import UnsupportedJoinsMixin
from onceflow.engine.api_types import Duration, V_co
from onceflow.engine.execution.cursor import SubscriptionCursor
from onceflow.engine.execution.output_timestamp_policy import InheritedEventTime
from onceflow.engine.execution.record_event import (
    FILTERED,
    AgentContextMarker,
    CurrentRecordWeakRef,
    RecordEvent,
    current_event_ref,
    current_record,
    get_inherited_send_args,
    track_unacknowledged,
)
from onceflow.engine.execution.stream_reader import (
    AckMode,
    DeliveredRecords,
    FailureOffsetRange,
    InFlightBatch,
    StreamReader,
)
from onceflow.engine.execution.task_interruption_check import (
    get_task_exception,
    reraise_interruption,
    wait_until_cancelled,
)
from onceflow.engine.runtime.runtime import get_punctuator, get_runtime
from onceflow.engine.serde.schema_codec import check_forwarding_serializers
from onceflow.environment import env
from onceflow.errors import ConfigError

if TYPE_CHECKING:
    from onceflow.engine.adapter.consumer import Conductor


TURN_S = 0.005
"""The seconds for which an agent processes records before it yields to the event loop.

The limit gives all agents equal time, and keeps timers and commits from waiting long.
"""

_RECORDS_PER_TIME_CHECK = 8
"""After this many records, an agent checks whether it is time to yield to the event loop.

`TURN_S` is the time limit. The number is a power of two.
"""

_UNWRAP = cast("Any", faust.Agent)._maybe_unwrap_reply_request  # noqa: SLF001
"""The stream processor that unwraps requests sent by ``ask``.

Faust adds it to every agent that yields values.
"""


@cache
def _can_be_awaited(cls: type[Any]) -> bool:
    """Return whether instances of ``cls`` might be awaitable.

    The cached result lets callers skip the slow `isawaitable` check for most values.
    """
    return issubclass(cls, Awaitable | GeneratorType)


class Stream(UnsupportedJoinsMixin[V_co]):
    """The records of an agent's input, as an async iterator of decoded values.

    Each agent receives a stream as its argument; programs use this class only in type annotations.
    Records of one partition arrive in order. A record counts as processed when the agent asks for
    the next one, so finish all sends and table updates for a record within one iteration. In
    `Stream[V]`, `V` is the type of the values.

    Args:
        *args: Positional arguments of `faust.Stream`, which the agent supplies.
        **options: Keyword arguments of `faust.Stream`, which the agent supplies.

    Inherited from Faust:
        items(): Iterates over `(key, value)` pairs.
        filter(fun): Returns a stream of the values for which `fun(value)` is true.
        enumerate(start=0): Iterates over `(number, value)` pairs.
        noack(): Returns a stream whose records the agent finishes itself with `RecordEvent.ack`.

    Example:
        ```python
        import onceflow

        app = onceflow.App("shop")


        @app.agent(app.topic("orders", key_type=str, value_serializer="json"))
        async def show(stream: onceflow.Stream) -> None:
            async for event in stream.events():
                print(event.key, event.value, event.timestamp)
        ```

    Internal:
        subscriptions: maps each ``group_by`` or ``through`` topic to the channel that reads it.
            The agent keeps these channels when it restarts, and so keeps its read positions.
        reader: the agent or task that iterates over this stream or over a derived stream.
        is_replaced: whether a new stream has taken over this stream's subscription. If so, the
            subscription must stay open when this stream stops.
        is_paired: whether each value is paired with the result of an async call (``ahead=``).
        pinned_processors: the number of leading processors that stay on this stream, so that
            they run before a record is repartitioned. Faust moves the other processors to the
            derived stream.
        named_after: the names of repartition topics are normally derived from this stream's
            topic. If ``named_after`` is set, they are derived from that stream's topic instead.
    """

    is_replaced = False
    is_paired = False
    pinned_processors = 0
    named_after: Stream | None = None
    _repartitioner: Repartitioner | None = None
    _opened: OpenedSubscriptions | None = None
    _handovers = 0

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **{**options, "loop": None})  # use the running event loop
        format_only_enabled_logs(self)
        self.subscriptions: dict[str, Any] = {}
        self.reader = StreamReader(self._get_last_delivered_records)
        self._turn_ends_s = 0.0

    if TYPE_CHECKING:  # Faust's annotations of these methods lose the type of the values.

        def items(self) -> AsyncIterator[tuple[Any, V_co]]: ...
        def filter(self, fun: Callable[[V_co], object]) -> Self: ...
        def noack(self) -> Self: ...

    def clone(self, **options: Any) -> Stream[V_co]:
        """Return a copy of this stream. Each record goes to either the copy or the original.

        Args:
            **options: Arguments of `faust.Stream` that differ in the copy.
        """
        return self._copy_reader_state_to(cast("Stream", super().clone(**options)))

    def get_active_stream(self) -> StreamT:
        """Return the last stream in the chain that ``group_by`` or ``through`` calls have built.

        Without such calls, return this stream. Faust's implementation is slower, because it
        allocates lists and sets.
        """
        stream: Any = self
        while (following := stream._next) is not None:  # noqa: SLF001 - all are of this class
            stream = following
        return cast("StreamT", stream)

    def _copy_reader_state_to(self, stream: Stream) -> Stream:
        stream.subscriptions = self.subscriptions
        if stream.channel is self.channel:
            stream.pinned_processors, stream.named_after = self.pinned_processors, self.named_after
        stream.reader.agent = self.reader.agent
        stream.reader.is_restarted = self.reader.is_restarted
        return stream

    def __aiter__(self) -> AsyncIterator[V_co]:
        if not isinstance(self.channel, Topic):
            return super().__aiter__()
        iterator = self._iterate_records(self.channel)
        self._active_agens.add(iterator)
        return iterator

    def _set_current_event(self, event: EventT | None = None) -> None:
        """Set the stream's current event. Faust calls this for inputs that are not Kafka topics.

        ``event`` is None for a plain value, such as an item of a list.
        """
        self.current_event = event
        # For a plain value, keep the agent's current Kafka record. Sends and table writes in a loop
        # over another stream still belong to that record.
        if event is not None:
            made = cast("faust.Event", event)
            current_event_ref.set(
                CurrentRecordWeakRef(made) if type(made) is RecordEvent else ref(made)
            )

    def chain(self) -> list[Stream]:
        """Return this stream and the streams derived from it by ``group_by`` or ``through``."""
        return cast("list[Stream]", list(self._iter_ll_forwards()))

    def _get_last_delivered_records(self) -> DeliveredRecords | None:
        event = self.current_event
        if type(event) is not RecordEvent:
            return None
        culprits = self.reader.delivered_range or FailureOffsetRange.from_offset(
            event.batch.partition, event.offset
        )
        return DeliveredRecords(event.batch, culprits, event.acked, event)

    async def _start_reading(
        self, acks: AckMode, *, is_single: bool = False, is_list: bool = False
    ) -> bool:
        self._finalized = True
        reference = current_event_ref.get(None)
        if type(reference) is AgentContextMarker:
            reference.reader = asyncio.current_task()
        if (left := current_record()) is not None and left.held_values:
            # After a `break`, that record ends only when Python gets to close the earlier loop.
            left.held_values.store_changes(left, is_final=False)
        if isinstance(self.channel, Topic):
            agent = current_agent()
            if agent is not None and not self.reader.agent:
                self.reader.agent = agent.name
            self.channel.set_owner(self.reader.agent)
            add_reader(
                self.channel,
                self.reader,
                acks,
                is_single=is_single,
                is_list=is_list,
                is_alone=self.concurrency_index is None,
            )
            if not self.reader.is_restarted:
                self.app.topics.add(self.channel)
                self._opened = opened_subscriptions.get(None)
                self._handovers = self.channel.handovers
        return bool(await self.maybe_start())

    @property
    def _ack_mode(self) -> AckMode:
        return AckMode.AUTOMATIC if self.enable_acks else AckMode.MANUAL

    def _report_reader_exit(
        self,
        held: list[RecordEvent],
        acks: AckMode,
        task: asyncio.Task[Any] | None,
        hooks: SensorHooks | None,
    ) -> None:
        channel = cast("Topic", self.channel)
        if self._opened and self._handovers == channel.handovers and get_task_exception(task):
            self._opened.keep(channel)  # The agent may see the failure only after this loop's end.
        get_runtime(self.app).failures.on_reader_exit(channel.cursor, self.reader, held, acks, task)
        end_turn(held)
        if hooks:
            hooks.on_loop_exit(is_done=all(event.acked for event in held))

    async def _stop_reading(self, channel: Topic, *, started_here: bool) -> None:
        if self.reader in channel.cursor.readers:
            channel.cursor.readers.remove(self.reader)
        if not self.is_replaced:
            self._channel_stop_iteration(channel)
        if not self.reader.is_restarted and self._handovers == channel.handovers:
            cast("Conductor", self.app.topics).remove_subscription(channel)
        if started_here:
            await self.stop()
            self.service_reset()

    async def _iterate_records(self, channel: Topic) -> AsyncGenerator[Any]:  # noqa: C901, PLR0912, PLR0915
        # Hot loop: one function, because a call per record would cost more than its work.
        cursor, gate, app = channel.cursor, channel.cursor.gate, self.app
        decode, values_of = channel.reading()
        processors, set_current, new = self._processors, current_event_ref.set, object.__new__
        event = batch = None
        started_here = await self._start_reading(self._ack_mode, is_single=True)
        all_hooks, task = SensorHooks.for_stream(app, self), asyncio.current_task()
        try:
            while (batch := await self._next_batch(cursor, batch)) is not None:
                hooks = all_hooks and all_hooks.if_needed()
                values, punctuator = values_of(batch.run), get_punctuator(app)
                count, merge, closers = len(values), cursor.merge, gate.closed_sessions.closers
                while cursor.batch is batch:
                    if gate.closed and not await gate.wait_until_record_allowed(cursor, batch):
                        continue
                    index = cursor.index
                    if merge and index >= merge.free_until and (turn := merge.wait(batch, index)):
                        await turn
                        continue
                    if (turns := cursor.turns) and not turns.try_read(batch, index):
                        cursor.set_batch_aside()
                        continue
                    punctuator = get_punctuator(app) if closers else punctuator
                    if punctuator is not None and punctuator.must_pause(cursor, batch, index):
                        await punctuator.fire_callbacks_or_wait(batch.partition)
                        continue
                    attempt_id, cursor.index = batch.attempt_id, index + 1
                    cursor.in_progress += 1
                    if cursor.index == count:
                        cursor.finish_batch(batch)
                    try:
                        value = decode(values[index])
                    except Exception as error:  # noqa: BLE001 - loop root: a record is to blame
                        report_undecoded(channel, batch, index, error)
                        cursor.in_progress -= 1
                        continue
                    event = new(RecordEvent)  # with its __init__ inlined
                    event.channel, event.batch, event.index = channel, batch, index
                    event.value, event.live, self.current_event = value, True, event
                    set_current(CurrentRecordWeakRef(event))
                    if turns:
                        begin_turn(turns, event, index + 1)
                    if hooks:
                        hooks.on_records_in([event])
                    if processors:
                        value = await self.processed(value)
                    if value is not FILTERED:
                        self.events_total += 1
                        yield value
                    if hooks:
                        hooks.on_records_out()
                    if event.held_values and self.enable_acks and attempt_id is gate.attempt_id:
                        event.held_values.store_changes(event)
                    if attempt_id is not gate.attempt_id:
                        await self._halt_after_abort()
                    elif not self.enable_acks and value is not FILTERED:
                        track_unacknowledged(event)
                    elif event.live is False or gate.oversized or event.held_values:  # pyright: ignore[reportUnnecessaryComparison]
                        event.ack()  # Checks the entries, unless the agent has called it already.
                    else:
                        event.live = False
                        cursor.in_progress -= 1
                    if turns:
                        end_turn([event])
                    if not index % _RECORDS_PER_TIME_CHECK and env.monotonic() > self._turn_ends_s:
                        await self._yield_to_event_loop()
        except StopAsyncIteration:
            return
        finally:
            self._report_reader_exit([event] if event else [], self._ack_mode, task, all_hooks)
            await self._stop_reading(channel, started_here=started_here)

    async def _next_batch(
        self, cursor: SubscriptionCursor, previous: InFlightBatch | None
    ) -> InFlightBatch | None:
        """Return the next batch to read record by record, or None if the stream is stopping."""
        if previous is not None:
            self.current_event = None
            cursor.gate.signal_progress()
            if env.monotonic() > self._turn_ends_s:
                await self._yield_to_event_loop()
        while not self.should_stop:
            batch = await cursor.next_batch()
            repartitioner = None if cursor.turns else self._repartitioner
            if not (repartitioner and await self._repartition_in_bulk(repartitioner, batch)):
                return batch
        return None

    async def processed(self, value: Any) -> Any:
        """Pass a value through the stream's processors, and return the result.

        Return `FILTERED` if a processor drops the value.
        """
        try:
            for processor in self._processors:
                value = processor(value)
                if _can_be_awaited(value.__class__) and isawaitable(value):
                    value = await value
        except Skip:
            return FILTERED
        except Exception as error:  # the record is to blame
            failures = get_runtime(self.app).failures
            if not self._passive or failures.try_skip_current_record(self.reader, error) is None:
                raise
            # This stream forwards records; a failed record need not restart the downstream agent.
            await failures.skipper.yield_periodically()
            return FILTERED
        return value

    async def events(self) -> AsyncGenerator[RecordEvent[V_co]]:
        """Iterate over `RecordEvent` objects, which have the key, value, headers and timestamp.

        Raises:
            ConfigError: The stream reads plain values, for example from a generator.
        """
        if isinstance(self.channel, Topic):
            # Not current_event: several tasks may read this stream.
            known = cast("Callable[[], Callable[[], Any]]", current_event_ref.get)
            async for _ in self:
                yield known()()
        else:
            async for _ in self:
                if self.current_event is None:
                    raise self._missing_events_error("events() and items()")
                yield cast("RecordEvent[V_co]", self.current_event)

    async def batches(self) -> AsyncGenerator[RecordBatch]:
        """Iterate over `RecordBatch` objects: consecutive records of one partition, as columns.

        A batch has at most `run_records` records. During an iteration, `faust.current_event()` is
        the event of the batch's first record.

        Raises:
            ConfigError: The stream does not read a topic, or it uses `filter`, `echo`,
                `ahead=` or a `deduplicate` that does not repartition. These work on single
                values.
        """
        channel = self.channel
        if not isinstance(channel, Topic):
            message = (
                f"batches() needs a Kafka topic, but {channel} is not a topic. Iterate over the "
                "stream itself instead."
            )
            raise ConfigError(message)
        async for columns in self.parts(channel.columns):
            if columns.offsets:  # records of a join may have found no match
                if channel.join_tables:
                    await cast("Any", channel).fetch_buffered_schemas(columns)
                yield columns

    async def parts[T](
        self, process: Callable[[RecordEvent, int], tuple[int, T]]
    ) -> AsyncGenerator[T]:
        """Pass slices of unread records to ``process``, and yield the result of each call.

        A slice is a range of consecutive records from one polled batch of one partition. With
        ``select=``, its first record is selected, and ``process`` must leave out unselected ones.

        Args:
            process: A function that is called as ``process(event, stop)``. ``event`` is the
                slice's first record. ``stop`` is the slice's exclusive end, as an index into
                the batch. The function returns ``(end, result)``, where ``end`` is the index
                after the last processed record. The records are marked as read only after
                the function returns, so it must not wait for anything.
        """
        channel = cast("Topic", self.channel)
        event: RecordEvent | None = None
        task = asyncio.current_task()
        started_here = await self._start_reading(AckMode.AUTOMATIC)
        hooks = SensorHooks.for_stream(self.app, self)
        try:
            while not self.should_stop:
                sliced = await self._next_record_slice(channel.cursor)
                if sliced is None:
                    continue
                batch, start, stop = sliced
                event = RecordEvent(channel, batch, start, None)
                current_event_ref.set(CurrentRecordWeakRef(event))
                self.current_event = event
                self._set_failure_offset_range(event, stop)
                stop, made = process(event, stop)
                self._set_failure_offset_range(event, stop)
                channel.cursor.advance_to(batch, stop)
                if channel.cursor.turns is not None:
                    begin_turn(channel.cursor.turns, event, stop)
                self.events_total += stop - start
                if hooks and hooks.if_needed():
                    hooks.on_records_in(
                        [RecordEvent(channel, batch, n, None) for n in range(start, stop)]
                    )
                yield made
                if hooks:
                    hooks.on_records_out()
                await self._finish_record_slice(event)
        except StopAsyncIteration:
            return
        finally:
            held = [event] if event is not None else []
            self._report_reader_exit(held, AckMode.AUTOMATIC, task, hooks)
            await self._stop_reading(channel, started_here=started_here)

    def _set_failure_offset_range(self, event: RecordEvent, stop: int) -> None:
        """Remember the records that the agent is working on, so that a failure is blamed on them.

        These are the records of ``event.batch`` from ``event.index`` up to, but not including,
        ``stop``.
        """
        batch, start = event.batch, event.index
        offsets = batch.run.offsets
        self.reader.delivered_range = FailureOffsetRange(
            batch.partition, offsets[start], offsets[stop - 1] + 1, stop - start
        )

    async def _next_record_slice(
        self, cursor: SubscriptionCursor
    ) -> tuple[InFlightBatch, int, int] | None:
        """Return the next batch, and the index range of its records that may be processed now."""
        if any(not self._is_request_unwrapper(p) for p in self._processors):
            message = (
                "batches() cannot be combined with filter(), echo(), deduplicate() or ahead=, "
                "which work on single values. No record of this batch was processed. Iterate over "
                "the stream itself, use take(), or filter the batch's columns."
            )
            raise ConfigError(message)
        batch = await cursor.next_batch()
        start, stop = cursor.index, len(batch.run.offsets)
        if cursor.gate.closed:
            if not await cursor.gate.wait_until_record_allowed(cursor, batch):
                return None
            stop = cursor.gate.find_batch_read_limit(batch)
        if cursor.merge is not None and (stop := cursor.find_turn_end(batch, stop)) == start:
            await cursor.merge.give_way()
            return None
        if (
            cursor.turns is not None
            and (stop := cursor.turns.find_stop(batch, start, stop)) == start
        ):
            cursor.set_batch_aside()
            return None
        punctuator = get_punctuator(self.app)
        if punctuator is not None and punctuator.must_pause(cursor, batch, start):
            await punctuator.fire_callbacks_or_wait(batch.partition)
            return None
        channel = cast("Topic", self.channel)
        if cursor.selection and (stop := limit_to_selection(channel, batch, stop)) == start:
            return None
        cursor.in_progress += 1
        return batch, start, stop

    def _is_request_unwrapper(self, processor: Any) -> bool:
        return isinstance(processor, MethodType) and processor.__func__ is _UNWRAP

    async def _finish_record_slice(self, event: RecordEvent) -> None:
        cursor = event.channel.cursor
        if event.batch.attempt_id is not cursor.gate.attempt_id:
            await self._halt_after_abort()
            return
        self.reader.delivered_range = None
        event.ack()
        end_turn([event])
        if env.monotonic() > self._turn_ends_s:
            await self._yield_to_event_loop()

    async def _yield_to_event_loop(self) -> None:
        """Let other tasks run, unless they have just done so while the reader awaited records."""
        self._turn_ends_s = cast("Topic", self.channel).cursor.woken_s + TURN_S
        if env.monotonic() > self._turn_ends_s:
            await asyncio.sleep(0)
            self._turn_ends_s = env.monotonic() + TURN_S

    def _missing_events_error(self, operation: str) -> ConfigError:
        """Return the error for calling ``operation``, which needs events, on this stream.

        A stream that reads another stream, a generator or a list has only plain values.
        """
        return ConfigError(
            f"{operation} cannot be used on {self}: it reads another stream, a generator or a "
            "list, so it has plain values instead of events. No records were processed. Call "
            f"{operation} on the topic's own stream, or iterate over the values."
        )

    async def take(  # pyright: ignore[reportIncompatibleMethodOverride]
        self, max_: int, within: Duration | None
    ) -> AsyncGenerator[Sequence[V_co]]:
        """Iterate over lists of values. All values of a list come from one partition.

        Records in an incomplete list count as unread, so a crash does not lose them. If the agent
        shares state with other agents, a list also ends where one of their records comes next,
        unless the agent has `order="arrival"`.

        Args:
            max_: The maximum length of a list.
            within: How long to wait for a list to fill before it is yielded anyway, in seconds or
                as a `timedelta` of wall-clock time. None waits without a limit. A bounded run does
                not wait at the end of its input.
        """
        if not isinstance(self.channel, Topic) and not get_runtime(self.app).inbox.is_running:
            # Unit tests only: in a worker, Faust's buffer would lose its values at an abort.
            async for values in super().take(max_, cast("Duration", within)):
                yield values
            return
        async for events in self._iterate_event_lists(max_, within):
            yield [event.value for event in events]

    async def take_events(  # pyright: ignore[reportIncompatibleMethodOverride]
        self, max_: int, within: Duration | None
    ) -> AsyncGenerator[Sequence[RecordEvent[V_co]]]:
        """Iterate over lists of `RecordEvent` objects, as `take` does for values.

        Args:
            max_: The maximum length of a list.
            within: How long to wait for a list to fill, as for `take`.
        """
        async for events in self._iterate_event_lists(max_, within):
            yield events

    async def take_with_timestamp(  # pyright: ignore[reportIncompatibleMethodOverride]
        self, max_: int, within: Duration | None, timestamp_field_name: str
    ) -> AsyncGenerator[Sequence[V_co]]:
        """Iterate over lists of values, and add the record timestamp to each value that is a dict.

        Args:
            max_: The maximum length of a list.
            within: How long to wait for a list to fill, as for `take`.
            timestamp_field_name: The dict key for the timestamp, which is in seconds.
        """
        async for events in self._iterate_event_lists(max_, within):
            for event in events:
                if isinstance(event.value, dict):
                    event.value[timestamp_field_name] = event.timestamp
            yield [event.value for event in events]

    async def noack_take(  # pyright: ignore[reportIncompatibleMethodOverride]
        self, max_: int, within: Duration | None
    ) -> AsyncGenerator[Sequence[RecordEvent[V_co]]]:
        """Iterate over lists of events that the agent finishes itself with `RecordEvent.ack`.

        Args:
            max_: The maximum length of a list.
            within: How long to wait for a list to fill, as for `take`.
        """
        async for events in self._iterate_event_lists(max_, within, AckMode.MANUAL):
            yield events

    async def _iterate_event_lists(
        self, max_size: int, within: Any, acks: AckMode = AckMode.AUTOMATIC
    ) -> AsyncGenerator[list[RecordEvent]]:
        channel = self.channel
        if not isinstance(channel, Topic):
            message = (
                f"take() needs a Kafka topic, but {channel} is not a topic, so its values have no "
                "offsets. Iterate over the stream and collect the values yourself."
            )
            raise ConfigError(message)
        within_s = want_seconds(within) if within else None
        buffer = TakeBuffer(self, self.reader, self.processed, channel, max_size, within_s)
        task = asyncio.current_task()
        started_here = await self._start_reading(acks, is_list=True)
        handed_out: list[RecordEvent] = []
        hooks = SensorHooks.for_stream(self.app, self)
        try:
            async for events in buffer.iterate_event_lists():
                handed_out = events
                self.reader.delivered_range = FailureOffsetRange(
                    events[0].batch.partition, events[0].offset, events[-1].offset + 1, len(events)
                )
                attempt_id = events[0].batch.attempt_id
                if hooks:
                    hooks.on_records_in(events)
                yield events
                if hooks:
                    hooks.on_records_out()
                if attempt_id is not channel.cursor.gate.attempt_id:
                    await self._halt_after_abort()
                elif acks is AckMode.AUTOMATIC:
                    buffer.ack_events(events)
                else:
                    buffer.defer_acks(events)
                end_turn(events)
                self.reader.delivered_range = None
                if env.monotonic() > self._turn_ends_s:
                    await self._yield_to_event_loop()
        except StopAsyncIteration:
            return
        finally:
            self._report_reader_exit(handed_out, acks, task, hooks)
            await self._stop_reading(channel, started_here=started_here)

    def echo(self, *channels: str | ChannelT[Any]) -> Stream[V_co]:
        """Copy each value to other topics, with the record's key, timestamp and headers.

        Args:
            *channels: The destinations: topics, topic names or channels.

        Returns:
            This stream.
        """
        targets = [self.derive_topic(c) if isinstance(c, str) else c for c in channels]

        async def echo_value(value: Any) -> Any:
            event = self.current_event
            send_args = get_inherited_send_args(event) if isinstance(event, RecordEvent) else {}
            for target in targets:
                await target.send(value=value, **send_args)
            return value

        self.add_processor(echo_value)
        return self

    def through(self, channel: str | ChannelT[Any]) -> Stream[V_co]:
        """Forward each record to another topic, and return a stream that reads that topic.

        Args:
            channel: The intermediate topic, or its name. Records keep their event times.
        """
        target = cast(
            "ChannelT", self.derive_topic(channel) if isinstance(channel, str) else channel
        )
        derived, forwarding = self.chain_through_topic(target, "through")

        async def forward(value: Any) -> Any:
            event = self.current_event
            if event is None:
                raise self._missing_events_error("through()")
            await event.forward(target)
            return value

        forwarding(forward)
        return derived

    @with_checked_arguments()
    def group_by(
        self,
        key: Callable[[V_co], object] | object,
        *,
        name: str | None = None,
        topic: TopicT | None = None,
        partitions: int | None = None,
    ) -> Stream[V_co]:
        """Repartition the stream by a new key, and return the repartitioned stream.

        Use this method before you update a table whose key is not the record key. The records
        pass through a repartition topic, and keep their headers and timestamps.

        An agent with `ahead=` or with a `concurrency` above 1 cannot use this method. Use
        `App.group_by` in those cases.

        Args:
            key: The new key. Pass a field of the topic's model (such as `Order.customer`), the
                name of a field, or a function that takes a value and returns the new key. The
                function may be `async`.
            name: A name that becomes part of the repartition topic's name. It is required unless
                `key` is a model's field, such as `Order.customer`.
            topic: A topic to use instead of the internal repartition topic.
            partitions: The partition count of the internal repartition topic. With None, a new
                topic gets that of the agent's tables and sinks, or else `topic_partitions`.

        Example:
            ```python
            import onceflow

            app = onceflow.App("shop")
            revenue = app.Table("revenue", default=int)


            @app.agent(app.topic("orders", key_type=str, value_serializer="json"))
            async def add(stream):
                async for order in stream.group_by(lambda order: order["country"], name="country"):
                    revenue[order["country"]] += order["cents"]
            ```
        """
        if not name:
            if not isinstance(key, FieldDescriptorT):
                message = "group_by with callback must set name=topic_suffix"
                raise TypeError(message)
            name = key.ident
        target: Any = (
            topic if topic is not None else self._derive_repartition_topic(name, partitions)
        )
        derived, forwarding = self.chain_through_topic(target, "group_by")
        forwarding(self._build_repartition_step(target, key))
        return derived

    @with_checked_arguments()
    def deduplicate(
        self,
        key: Callable[[V_co], object] | object = None,
        *,
        within: Duration,
        grace: Duration | None = None,
        scope: Literal["topic", "key"] = "topic",
        late: Topic | str | Literal[False] | None = None,
        name: str | None = None,
    ) -> Stream[V_co]:
        """Return a stream that drops each record whose id has already occurred.

        The first record with an id is passed on. Its timestamp starts an interval of length
        `within`. Further records with that id are dropped if their timestamp is in the interval, or
        less than `within` before it. Dropped records do not extend the interval. Tombstones are
        passed on, unless `key` gives them an id.

        Call this method once per agent, in the agent's function, and before any `group_by`.

        Args:
            key: The id: a field of the topic's model, a field's name, or a function that takes a
                value. The function may be `async`. With None, the record key is the id.
            within: The length of the interval in which duplicates are dropped, in event time.
            grace: How far a record may lag behind stream time. None means `within`. It is
                extended to cover the windows and joins that get the records. A record that lags
                further is late, unless it is recognized as a duplicate.
            scope: Where to look for duplicates of the id that `key` selects. `"topic"` looks in
                all partitions, by repartitioning the records by id and back. The records keep
                their keys, partitions and order. `"key"` compares only records with the same record
                key, and needs no repartitioning.
            late: The topic for late records. None means `<app id>-late`, and False drops them.
            name: The base name of the state and of the internal topics. None uses the agent's
                name.

        Example:
            ```python
            import onceflow

            app = onceflow.App("shop")
            paid = app.Table("paid", default=int)


            @app.agent(app.topic("payments", key_type=str, value_serializer="json"))
            async def book(stream):
                async for account, payment in stream.deduplicate("id", within=3600).items():
                    paid[account] += payment["cents"]
            ```
        """
        return deduplicate_stream(self, DeduplicateOptions(key, within, grace, scope, late, name))

    def prepend_processor(self, processor: Callable[[Any], Any]) -> None:
        """Add a pinned processor that runs before all others."""
        self._processors.insert(0, processor)
        self.pin_processors()

    def pin_processors(self) -> None:
        """Pin the stream's current processors, so that they stay on this stream.

        ``group_by`` and ``through`` forward each record to a new stream. Faust normally moves
        the existing processors to the new stream, where they run after the forwarding. A pinned
        processor runs before the forwarding, as `deduplicate` requires.
        """
        self.pinned_processors = len(self._processors)

    def sent_on(self, target: Any, key: Any) -> Stream:
        """Make this stream forward each record to the topic ``target`` under a new key.

        Unlike ``group_by``, this method returns the same stream, and does not read ``target``.
        """
        self.add_processor(self._build_repartition_step(target, key))
        return self

    def _build_repartition_step(self, target: Any, key: Any) -> Any:
        """Set up repartitioning to ``target``, and return its record-by-record fallback.

        Records are forwarded in bulk where possible. The result is a stream processor for the
        remaining records, which forwards one record per call.
        """
        repartitioner = self._repartitioner = Repartitioner(self, key, target)

        async def repartition(value: Any) -> Any:
            event = self.current_event
            if event is None:
                raise self._missing_events_error("group_by()")
            await repartitioner.forward(event, value)
            return value

        return repartition

    async def _repartition_in_bulk(
        self, repartitioner: Repartitioner, batch: InFlightBatch
    ) -> bool:
        """Forward the next records of ``batch`` to the repartition topic in bulk.

        Return False if the next record must be forwarded individually instead.
        """
        channel, processors = cast("Topic", self.channel), self._processors
        if not (
            all(map(self._is_request_unwrapper, processors[:-1]))
            and repartitioner.can_forward_in_bulk(batch)
        ):
            return False
        cursor, count = channel.cursor, len(batch.run.offsets)
        start, stop, punctuator = cursor.index, count, get_punctuator(self.app)
        if cursor.gate.closed:
            if not await cursor.gate.wait_until_record_allowed(cursor, batch):
                return True
            stop = cursor.gate.find_batch_read_limit(batch)
        stop = cursor.find_turn_end(batch, stop)
        if stop == start:
            return False
        if punctuator is not None and punctuator.must_pause(cursor, batch, start):
            await punctuator.fire_callbacks_or_wait(batch.partition)
            return True
        stop, keys, values, times_ms, headers = repartitioner.rekey_records(batch, start, stop)
        if stop == start:
            return False
        event = self.current_event = RecordEvent(channel, batch, start, None)
        current_event_ref.set(CurrentRecordWeakRef(event))
        self._set_failure_offset_range(event, stop)
        cursor.in_progress += 1
        cursor.advance_to(batch, stop)
        sender, name, done = repartitioner.target.sender, repartitioner.target.get_topic_name(), 0
        while done < len(keys):
            some = slice(done, None)
            done += sender.send_batch(
                name,
                keys[some],
                values[some],
                times_ms[some],
                time_class=InheritedEventTime,
                headers=headers and headers[some],
            )
            if done < len(keys) or stop < count:
                await asyncio.sleep(0)
        self.events_total += done
        await self._finish_record_slice(event)
        return True

    def _derive_repartition_topic(self, name: str, partitions: int | None) -> Any:
        if not isinstance(self.channel, ChannelT):
            raise self._missing_events_error("group_by()")
        if not isinstance(self.channel, Topic):
            return self.channel.derive()
        source = self.named_after or self
        return derive_repartition_topic(source.channel, name, partitions, source.prefix)

    def chain_through_topic(self, target: Any, operation: str) -> tuple[Stream, Any]:
        """Create a stream that reads this stream's records back from the topic ``target``.

        ``group_by``, for example, uses this to pass records through its repartition topic.
        ``operation`` is the name of the method that the user called, for error messages.

        Returns:
            ``(new stream, start_forwarding)``. The caller must call ``start_forwarding`` with a
            function that sends one record to ``target``. Nothing is sent until then.
        """
        if self.concurrency_index is not None:
            raise build_concurrency_error(self.prefix, operation)
        if self.is_paired:
            message = (
                f"{operation}() cannot be combined with ahead=: it forwards the records but not "
                "the results of the ahead= function. No records were processed. Have the agent "
                "read app.group_by(topic, key, name=...), or send() its results to a topic that "
                "another agent reads."
            )
            raise ConfigError(message)
        if self._next is not None:
            message = "Stream already uses group_by/through"
            raise ConfigError(message)
        if isinstance(target, Topic) and isinstance(self.channel, Topic):
            check_forwarding_serializers(self.channel, target)
            get_runtime(self.app).graph.add_forwarding_edges(
                target.topics, self.channel.topics, self.reader.agent
            )
        name = str(target)
        # A restarted agent reuses its subscription, and so keeps its read position.
        channel_it = self.subscriptions.get(name)
        if channel_it is None:
            channel_it = aiter(target)
            self.subscriptions[name] = channel_it
        pinned = self._processors[: self.pinned_processors]
        self._processors[: len(pinned)] = filter(self._is_request_unwrapper, pinned)
        derived = self._copy_reader_state_to(cast("Stream", self._chain(channel=channel_it)))
        self._processors += [*pinned, check_value_unchanged] if pinned else []

        def start_forwarding(processor: Any) -> None:
            self.add_processor(processor)
            self._enable_passive(cast("ChannelT", channel_it), declare=True)

        return derived, start_forwarding

    async def _passive_drainer(self, channel: ChannelT, declare: bool = False) -> None:  # noqa: FBT001, FBT002 - Faust's signature
        """Consume this stream in the background, to forward its records to another topic.

        ``group_by`` and ``through`` add a stream processor that does the forwarding, and this task
        drives it. An exception counts as a failure of the record that is being forwarded.
        """
        try:
            if declare:
                await channel.maybe_declare()
            self._passive_started.set()
            async for _ in self:
                pass
        except BaseException as error:  # noqa: BLE001 - loop root: the record is to blame
            reraise_interruption(error)
            get_runtime(self.app).failures.on_agent_error(self.reader, error)
        finally:
            self._passive = False

    async def _halt_after_abort(self) -> None:
        """After a transaction abort, block the agent instance until a new instance replaces it.

        If the stream does not belong to an agent, return immediately.
        """
        if self.reader.is_restarted:
            await wait_until_cancelled()
