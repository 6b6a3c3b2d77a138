"""Streams over batches of records.

An agent gets records one by one, as `RecordBatch` columns, or as lists from ``take()``. All three
read through the same cursor, so an epoch can end between any two records. A record is finished when
the agent asks for the next one. If the agent raises, the epoch aborts and ``on_error`` applies.

Other channels (``app.channel()``, plain iterables) use Faust's own iteration. They have no offsets
and take no part in epochs.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from functools import cache
from inspect import isawaitable
from types import GeneratorType, MethodType
from typing import TYPE_CHECKING, Any, TypeVar, cast
from weakref import ref

import faust
from faust.agents import current_agent
from faust.exceptions import Skip
from faust.types import ChannelT, EventT, StreamT
from faust.types.models import FieldDescriptorT
from mode.utils.times import want_seconds

from onceflow.columns.batch import RecordBatch
from onceflow.engine.adapter.repartition import Regrouping, repartition_topic
from onceflow.engine.adapter.sensor_hooks import Sensed
from onceflow.engine.adapter.take import Taker
from onceflow.engine.adapter.topic import Topic
from onceflow.engine.execution.event import (
    FILTERED,
    AgentRef,
    RecordEvent,
    RecordRef,
    await_acknowledgement,
    current_event_ref,
    passed_on,
)
from onceflow.engine.execution.gate import Cursor
from onceflow.engine.execution.stream_reader import Acks, Batch, Blamed, HandedOut, Reader
from onceflow.engine.execution.timestamp_propagation import InheritedTime
from onceflow.engine.execution.user_errors import reraise_interruption
from onceflow.engine.runtime.runtime import punctuator_of, runtime_of
from onceflow.engine.serde.schema_codec import check_passed_on
from onceflow.environment import env
from onceflow.errors import ConfigError

if TYPE_CHECKING:
    from onceflow.engine.adapter.consumer import Conductor

T = TypeVar("T")

TURN_S = 0.005
"""How long an agent processes records before other tasks of the event loop run. All agents have
equal turns, whatever a record takes them, and timers and the closing gate wait no longer."""

_RECORDS_PER_LOOK = 8
"""Records between two looks at the clock. A power of two."""

_UNWRAP = cast("Any", faust.Agent)._maybe_unwrap_reply_request  # noqa: SLF001
"""The processor that Faust adds to every agent; it unwraps the requests of ``ask``."""


@cache
def _can_be_awaited(cls: type[Any]) -> bool:
    """Return whether `isawaitable`, which is slow, has to look at the objects of a class."""
    return issubclass(cls, Awaitable | GeneratorType)


async def ghost() -> None:
    """Wait until this actor is cancelled, because its attempt was aborted."""
    await asyncio.get_running_loop().create_future()


class Stream(faust.Stream):
    """The records of an agent's input, as an async iterator of decoded values.

    Each agent receives a stream as its argument; programs use this class only in type annotations.
    Records of one partition arrive in order. A record counts as processed when the agent asks for
    the next one, so finish all sends and table updates for a record within one iteration.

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
        subscriptions: channels read by ``group_by`` and ``through`` of this chain, by topic; the
            agent keeps them when its actors restart.
        reader: the agent or task that iterates this stream or one derived from it.
        is_replaced: whether a new stream has taken over the subscription, which must therefore
            outlive this one.
        is_paired: whether its values come with the results of calls ahead of their agent.
    """

    is_replaced = False
    is_paired = False
    _regrouping: Regrouping | None = None

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **{**options, "loop": None})  # use the running event loop
        self.subscriptions: dict[str, Any] = {}
        self.reader = Reader(self._handed_out_last)
        self._turn_ends_s = 0.0

    def clone(self, **options: Any) -> StreamT:
        """Return a copy that shares this stream's records: each record goes to one of the two.

        Args:
            **options: Arguments of `faust.Stream` that differ in the copy.
        """
        return self._share_reader(cast("Stream", super().clone(**options)))

    def get_active_stream(self) -> StreamT:
        """Return the last stream of the chain. Faust takes lists and sets for it."""
        stream: Any = self
        while (following := stream._next) is not None:  # noqa: SLF001 - all are of this class
            stream = following
        return cast("StreamT", stream)

    def _share_reader(self, made: Stream) -> Stream:
        made.subscriptions = self.subscriptions
        made.reader.agent = self.reader.agent
        made.reader.is_restarted = self.reader.is_restarted
        return made

    def __aiter__(self) -> AsyncIterator[Any]:
        if not isinstance(self.channel, Topic):
            return super().__aiter__()
        iterator = self._records(self.channel)
        self._active_agens.add(iterator)
        return iterator

    def _set_current_event(self, event: EventT | None = None) -> None:
        """Set the current event in Faust's own iteration over lists, channels and other streams.

        Without an event the context stays as it is: sends and writes for values of a nested list
        or stream belong to the record being processed.
        """
        self.current_event = event
        if event is not None:
            made = cast("faust.Event", event)
            current_event_ref.set(RecordRef(made) if type(made) is RecordEvent else ref(made))

    def chain(self) -> list[Stream]:
        """Return this stream and those that ``group_by`` and ``through`` derived from it."""
        return cast("list[Stream]", list(self._iter_ll_forwards()))

    def _handed_out_last(self) -> HandedOut | None:
        event = self.current_event
        if type(event) is not RecordEvent:
            return None
        blamed = self.reader.handed_out or Blamed.one(event.batch.partition, event.offset)
        return HandedOut(event.batch, blamed, event.acked, event)

    async def _begin(self) -> bool:
        self._finalized = True
        reference = current_event_ref.get(None)
        if type(reference) is AgentRef:
            reference.reader = asyncio.current_task()
        if isinstance(self.channel, Topic):
            agent = current_agent()
            if agent is not None and not self.reader.agent:
                self.reader.agent = agent.name
            self.channel.cursor.owner = self.reader.agent
            runtime_of(self.app).context.regrouping.discard(self.reader.agent)
            self.channel.cursor.readers.append(self.reader)
            if not self.reader.is_restarted:
                self.app.topics.add(self.channel)
        return bool(await self.maybe_start())

    @property
    def _acks(self) -> Acks:
        return Acks.OF_STREAM if self.enable_acks else Acks.OF_READER

    def _settle(self, held: list[RecordEvent], acks: Acks, task: asyncio.Task[Any] | None) -> None:
        cursor = cast("Topic", self.channel).cursor
        runtime_of(self.app).failures.reader_left(cursor, self.reader, held, acks, task)

    async def _end(self, channel: Topic, *, started_here: bool) -> None:
        if self.reader in channel.cursor.readers:
            channel.cursor.readers.remove(self.reader)
        if not self.is_replaced:
            self._channel_stop_iteration(channel)
        if not self.reader.is_restarted:
            cast("Conductor", self.app.topics).leave(channel)
        if started_here:
            await self.stop()
            self.service_reset()

    async def _records(self, channel: Topic) -> AsyncGenerator[Any, None]:  # noqa: C901, PLR0912, PLR0915
        # Hot loop: one function, because a call per record would cost more than its work.
        cursor = channel.cursor
        gate, app = cursor.gate, self.app
        decode, values_of = channel.reading()
        processors = self._processors
        set_current = current_event_ref.set
        event: RecordEvent | None = None
        sensed = Sensed.of(app, self)
        punctuator = punctuator_of(app)
        task = asyncio.current_task()
        started_here = await self._begin()
        try:
            while not self.should_stop:
                batch = await cursor.next_batch()
                regrouping = self._regrouping
                if regrouping and not gate.closed and await self._regroup(regrouping, batch):
                    continue
                values = values_of(batch.run)
                count = len(values)
                while cursor.batch is batch:
                    if gate.closed and not await gate.admits(cursor, batch):
                        continue
                    index = cursor.index
                    if punctuator is not None and punctuator.interrupts(cursor, batch, index):
                        await punctuator.step()
                        continue
                    stamp = batch.stamp
                    cursor.in_progress += 1
                    cursor.index = index + 1
                    if cursor.index == count:
                        cursor.finish(batch)
                    try:
                        value = decode(values[index])
                    except Exception as error:  # noqa: BLE001 - loop root: a record is to blame
                        runtime_of(app).failures.undecodable(channel, batch, index, error)
                        cursor.in_progress -= 1
                        continue
                    event = RecordEvent(channel, batch, index, value)
                    set_current(RecordRef(event))
                    self.current_event = event
                    if sensed:
                        sensed.begins([event])
                    if processors:
                        value = await self.processed(value)
                    if value is not FILTERED:
                        self.events_total += 1
                        yield value
                    if sensed:
                        sensed.ends()
                    if stamp is not gate.stamp:
                        await self._after_abort()
                    elif event.live is False:
                        pass  # The agent has called event.ack().
                    elif self.enable_acks or value is FILTERED:
                        event.live = False
                        cursor.in_progress -= 1
                    else:
                        await_acknowledgement(event)
                    if not index % _RECORDS_PER_LOOK and env.monotonic() > self._turn_ends_s:
                        await self._let_others_run()
                self.current_event = None
                gate.progressed()
                if env.monotonic() > self._turn_ends_s:
                    await self._let_others_run()
        except StopAsyncIteration:
            return
        finally:
            self._settle([event] if event is not None else [], self._acks, task)
            if sensed:
                sensed.ends(is_done=event is None or event.acked)
            await self._end(channel, started_here=started_here)

    async def processed(self, value: Any) -> Any:
        """Apply the stream's processors; return `FILTERED` if one of them drops the value."""
        try:
            for processor in self._processors:
                value = processor(value)
                if _can_be_awaited(value.__class__) and isawaitable(value):
                    value = await value
        except Skip:
            return FILTERED
        except Exception as error:  # the record is to blame
            failures = runtime_of(self.app).failures
            if not self._passive or failures.refused(self.reader, error) is None:
                raise
            # This stream forwards records; the agent behind it need not be restarted for this one.
            await failures.here.make_way()
            return FILTERED
        return value

    async def events(self) -> AsyncGenerator[EventT, None]:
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
                    raise self._no_event("events() and items()")
                yield self.current_event

    async def batches(self) -> AsyncGenerator[RecordBatch, None]:
        """Iterate over `RecordBatch` objects: consecutive records of one partition, as columns.

        A batch has at most `run_records` records. During an iteration, `faust.current_event()` is
        the event of the batch's first record.

        Raises:
            ConfigError: The stream does not read a topic, or it uses `filter`, `group_by`,
                `through`, `echo` or `ahead=`, which work on single values.
        """
        channel = self.channel
        if not isinstance(channel, Topic):
            message = (
                f"batches() needs a Kafka topic, but {channel} is not a topic. Iterate over the "
                "stream itself instead."
            )
            raise ConfigError(message)
        async for columns in self.parts(channel.columns):
            if columns.offsets:  # records of a join may have found no partner
                yield columns

    async def parts(
        self, process: Callable[[RecordEvent, int], tuple[int, T]]
    ) -> AsyncGenerator[T, None]:
        """Iterate over the results of a function that processes unread records of one partition.

        Args:
            process: gets the event of the first record, and the index behind the last one. Returns
                the index behind the last record that it has taken, and the result to yield. It must
                not wait for anything: until it returns, the records count as unread.
        """
        channel = cast("Topic", self.channel)
        event: RecordEvent | None = None
        sensed = Sensed.of(self.app, self)
        task = asyncio.current_task()
        started_here = await self._begin()
        try:
            while not self.should_stop:
                sliced = await self._next_slice(channel.cursor)
                if sliced is None:
                    continue
                batch, start, stop = sliced
                event = RecordEvent(channel, batch, start, None)
                current_event_ref.set(RecordRef(event))
                self.current_event = event
                self._hold(event, stop)
                stop, made = process(event, stop)
                self._hold(event, stop)
                channel.cursor.index = stop
                if stop == len(batch.run.offsets):
                    channel.cursor.finish(batch)
                self.events_total += stop - start
                if sensed:
                    sensed.begins(
                        [RecordEvent(channel, batch, n, None) for n in range(start, stop)]
                    )
                yield made
                if sensed:
                    sensed.ends()
                await self._finish_slice(event)
        except StopAsyncIteration:
            return
        finally:
            self._settle([event] if event is not None else [], Acks.OF_STREAM, task)
            if sensed:
                sensed.ends(is_done=event is None or event.acked)
            await self._end(channel, started_here=started_here)

    def _hold(self, event: RecordEvent, stop: int) -> None:
        """Set the records to blame if processing fails: from that of an event up to an index."""
        batch, start = event.batch, event.index
        offsets = batch.run.offsets
        self.reader.handed_out = Blamed(
            batch.partition, offsets[start], offsets[stop - 1] + 1, stop - start
        )

    async def _next_slice(self, cursor: Cursor) -> tuple[Batch, int, int] | None:
        """Return the batch and range to process next: all unread records that the gate admits."""
        if any(not self._is_envelope_processor(p) for p in self._processors):
            message = (
                "batches() cannot be combined with filter(), group_by(), through(), echo() or "
                "ahead=, which work on single values. No record of this batch was processed. "
                "Iterate over the stream itself, use take(), or filter the batch's columns."
            )
            raise ConfigError(message)
        batch = await cursor.next_batch()
        start, stop = cursor.index, len(batch.run.offsets)
        if cursor.gate.closed:
            if not await cursor.gate.admits(cursor, batch):
                return None
            stop = cursor.gate.admitted(batch)
        punctuator = punctuator_of(self.app)
        if punctuator is not None and punctuator.interrupts(cursor, batch, start):
            await punctuator.step()
            return None
        cursor.in_progress += 1
        return batch, start, stop

    def _is_envelope_processor(self, processor: Any) -> bool:
        return isinstance(processor, MethodType) and processor.__func__ is _UNWRAP

    async def _finish_slice(self, event: RecordEvent) -> None:
        cursor = event.channel.cursor
        if event.batch.stamp is not cursor.gate.stamp:
            await self._after_abort()
            return
        self.reader.handed_out = None
        event.ack()
        if env.monotonic() > self._turn_ends_s:
            await self._let_others_run()

    async def _let_others_run(self) -> None:
        await asyncio.sleep(0)
        self._turn_ends_s = env.monotonic() + TURN_S

    # -- joins, which Faust declares but does not implement; `App.join` does it --

    def _join(self, join_strategy: Any) -> StreamT:
        raise self._no_join(type(join_strategy).__name__)

    def combine(self, *nodes: Any, **options: Any) -> StreamT:
        """Not supported, like the operator `&` and the join methods of streams. Use `App.join`.

        Args:
            *nodes: Ignored.
            **options: Ignored.

        Raises:
            ConfigError: Always.
        """
        del nodes, options
        raise self._no_join("combine")

    def _no_join(self, what: str) -> ConfigError:
        return ConfigError(
            f"{what} on {self} is not supported: Faust does not implement it, and a stream-stream "
            "join needs a time interval. No records were processed. For a stream-stream join, call "
            "app.join(orders, payments, within=(0, 900)) on the topics and read the result with an "
            "agent. To join the latest values of two topics, materialize them with table.follow() "
            "and use a table-table join: orders.join(customers). To look up the latest value of a "
            "key, keep it in a Table or GlobalTable. See app/docs/joins.md."
        )

    def _no_event(self, what: str) -> ConfigError:
        """Return the error for an operation that needs events; Faust would drop other values."""
        return ConfigError(
            f"{what} cannot be used on {self}: it reads another stream, a generator or a list, so "
            f"it has plain values instead of events. No records were processed. Call {what} on the "
            "topic's own stream, or iterate over the values."
        )

    async def take(self, max_: int, within: Any) -> AsyncGenerator[Sequence[Any], None]:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Iterate over lists of values. All values of a list come from one partition.

        Records in an incomplete list count as unread, so a crash does not lose them.

        Args:
            max_: The maximum length of a list.
            within: How long to wait for a list to fill before it is yielded anyway, in seconds or
                as a `timedelta` of wall-clock time. None waits without a limit.
        """
        if not isinstance(self.channel, Topic) and not runtime_of(self.app).inbox.is_running:
            # Unit tests only: in a worker, Faust's buffer would lose its values at an abort.
            async for values in super().take(max_, within):
                yield values
            return
        async for events in self._lists(max_, within):
            yield [event.value for event in events]

    async def take_events(self, max_: int, within: Any) -> AsyncGenerator[Sequence[EventT], None]:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Iterate over lists of `RecordEvent` objects, as `take` does for values.

        Args:
            max_: The maximum length of a list.
            within: How long to wait for a list to fill, as for `take`.
        """
        async for events in self._lists(max_, within):
            yield cast("Sequence[EventT]", events)

    async def take_with_timestamp(  # pyright: ignore[reportIncompatibleMethodOverride]
        self, max_: int, within: Any, timestamp_field_name: str
    ) -> AsyncGenerator[Sequence[Any], None]:
        """Iterate over lists of values, and add the record timestamp to each value that is a dict.

        Args:
            max_: The maximum length of a list.
            within: How long to wait for a list to fill, as for `take`.
            timestamp_field_name: The dict key for the timestamp, which is in seconds.
        """
        async for events in self._lists(max_, within):
            for event in events:
                if isinstance(event.value, dict):
                    event.value[timestamp_field_name] = event.timestamp
            yield [event.value for event in events]

    async def noack_take(self, max_: int, within: Any) -> AsyncGenerator[Sequence[Any], None]:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Iterate over lists of events that the agent finishes itself with `RecordEvent.ack`.

        Args:
            max_: The maximum length of a list.
            within: How long to wait for a list to fill, as for `take`.
        """
        async for events in self._lists(max_, within, Acks.OF_READER):
            yield events

    async def _lists(
        self, most: int, within: Any, acks: Acks = Acks.OF_STREAM
    ) -> AsyncGenerator[list[RecordEvent], None]:
        channel = self.channel
        if not isinstance(channel, Topic):
            message = (
                f"take() needs a Kafka topic, but {channel} is not a topic, so its values have no "
                "offsets. Iterate over the stream and collect the values yourself."
            )
            raise ConfigError(message)
        within_s = want_seconds(within) if within else None
        taker = Taker(self, self.reader, self.processed, channel, most, within_s)
        task = asyncio.current_task()
        started_here = await self._begin()
        handed_out: list[RecordEvent] = []
        sensed = Sensed.of(self.app, self)
        try:
            async for events in taker.lists():
                handed_out = events
                self.reader.handed_out = Blamed(
                    events[0].batch.partition, events[0].offset, events[-1].offset + 1, len(events)
                )
                stamp = events[0].batch.stamp
                if sensed:
                    sensed.begins(events)
                yield events
                if sensed:
                    sensed.ends()
                if stamp is not channel.cursor.gate.stamp:
                    await self._after_abort()
                elif acks is Acks.OF_STREAM:
                    taker.finish(events)
                else:
                    taker.leave(events)
                self.reader.handed_out = None
                if env.monotonic() > self._turn_ends_s:
                    await self._let_others_run()
        except StopAsyncIteration:
            return
        finally:
            self._settle(handed_out, acks, task)
            if sensed:
                sensed.ends(is_done=all(event.acked for event in handed_out))
            await self._end(channel, started_here=started_here)

    def echo(self, *channels: str | ChannelT) -> StreamT:
        """Copy each value to other topics, with the record's key, timestamp and headers.

        Args:
            *channels: The destinations: topics, topic names or channels.

        Returns:
            This stream.
        """
        targets = [self.derive_topic(c) if isinstance(c, str) else c for c in channels]

        async def echoing(value: Any) -> Any:
            event = self.current_event
            kept = passed_on(event) if type(event) is RecordEvent else {}
            for target in targets:
                await target.send(value=value, **kept)
            return value

        self.add_processor(echoing)
        return self

    def through(self, channel: str | ChannelT) -> StreamT:
        """Forward each record to another topic, and return a stream that reads that topic.

        Args:
            channel: The intermediate topic, or its name. Records keep their event times.
        """
        target = cast(
            "ChannelT", self.derive_topic(channel) if isinstance(channel, str) else channel
        )
        derived, forwarding = self._forwarding(target, "through")

        async def forward(value: Any) -> Any:
            event = self.current_event
            if event is None:
                raise self._no_event("through()")
            await event.forward(target)
            return value

        forwarding(forward)
        return derived

    def group_by(
        self, key: Any, *, name: str | None = None, topic: Any = None, partitions: int | None = None
    ) -> StreamT:
        """Repartition the stream by a new key, and return the repartitioned stream.

        Records pass through a repartition topic and keep their headers and timestamps. Use this
        before you update a table whose key is not the record key. It cannot be combined with
        `ahead=` or with a `concurrency` above 1; use `App.group_by` in those cases.

        Args:
            key: A field of the topic's model, such as `Order.customer`, a field's name, or a
                function that takes a value and returns the new key. The function may be `async`.
            name: A part of the repartition topic's name. Only a model's field needs none.
            topic: A topic to use instead of the internal repartition topic.
            partitions: The partition count of the internal repartition topic.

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
        target = topic if topic is not None else self._repartition_topic(name, partitions)
        derived, forwarding = self._forwarding(target, "group_by")
        forwarding(self._repartitioning(target, key))
        return derived

    def sent_on(self, target: Any, key: Any) -> Stream:
        """Send the records to a topic under new keys, where others read them."""
        self.add_processor(self._repartitioning(target, key))
        return self

    def _repartitioning(self, target: Any, key: Any) -> Any:
        """Return the processor that sends on each record that cannot go with others."""
        regrouping = self._regrouping = Regrouping(self, key, target)

        async def repartition(value: Any) -> Any:
            event = self.current_event
            if event is None:
                raise self._no_event("group_by()")
            await regrouping.forward(event, value)
            return value

        return repartition

    async def _regroup(self, regrouping: Regrouping, batch: Batch) -> bool:
        """Send records of a batch to their new keys; return False if the first one needs care."""
        channel, processors = cast("Topic", self.channel), self._processors
        if not (all(map(self._is_envelope_processor, processors[:-1])) and regrouping.takes(batch)):
            return False
        cursor, punctuator = channel.cursor, punctuator_of(self.app)
        start = cursor.index
        if punctuator is not None and punctuator.interrupts(cursor, batch, start):
            await punctuator.step()
            return True
        stop, keys, values, times_ms = regrouping.take(batch, start)
        if stop == start:
            return False
        event = self.current_event = RecordEvent(channel, batch, start, None)
        current_event_ref.set(RecordRef(event))
        self._hold(event, stop)
        cursor.in_progress += 1
        cursor.index = stop
        if stop == len(batch.run.offsets):
            cursor.finish(batch)
        sender, name, done = regrouping.target.sender, regrouping.target.get_topic_name(), 0
        while done < len(keys):
            some = slice(done, None)
            done += sender.send_batch(
                name, keys[some], values[some], times_ms[some], time_class=InheritedTime
            )
            await asyncio.sleep(0)
        self.events_total += done
        await self._finish_slice(event)
        return True

    def _repartition_topic(self, name: str, partitions: int | None) -> Any:
        if not isinstance(self.channel, ChannelT):
            raise self._no_event("group_by()")
        if not isinstance(self.channel, Topic):
            return self.channel.derive()
        return repartition_topic(self.channel, name, partitions, self.prefix)

    def _forwarding(self, target: Any, operation: str) -> tuple[StreamT, Any]:
        """Return the stream that reads ``target``, and a function that sets the forwarding step.

        Restarted actors reuse the subscription, so that they read through the same cursor.
        """
        if self.concurrency_index is not None:
            message = f"Agent with concurrency>1 cannot use stream.{operation}!"
            raise ConfigError(message)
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
            check_passed_on(self.channel, target)
            runtime_of(self.app).graph.add_origins(target.topics, self.channel.topics)
        name = str(target)
        channel_it = self.subscriptions.get(name)
        if channel_it is None:
            channel_it = aiter(target)
            self.subscriptions[name] = channel_it
        derived = self._share_reader(cast("Stream", self._chain(channel=channel_it)))

        def step(processor: Any) -> None:
            self.add_processor(processor)
            self._enable_passive(cast("ChannelT", channel_it), declare=True)

        return derived, step

    async def _passive_drainer(self, channel: ChannelT, declare: bool = False) -> None:  # noqa: FBT001, FBT002 - Faust's signature
        """Run a forwarding stream. An error counts as a failure of the record being forwarded."""
        try:
            if declare:
                await channel.maybe_declare()
            self._passive_started.set()
            async for _ in self:
                pass
        except BaseException as error:  # noqa: BLE001 - loop root: the record is to blame
            reraise_interruption(error)
            runtime_of(self.app).failures.failed(self.reader, error)
        finally:
            self._passive = False

    async def _after_abort(self) -> None:
        """After an abort, stop an agent's actor, which is replaced; other streams read on."""
        if self.reader.is_restarted:
            await ghost()
