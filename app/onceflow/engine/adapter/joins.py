"""Implements ``app.join``, which joins two topics into one stream of record pairs.

An internal agent reads both topics, and looks up each record's matches in the join's state table
(`StreamJoinBufferTable`). It sends the resulting pairs to an internal topic, in the same
transaction. The user's agents read that topic. So a pair is an ordinary record: it is processed
exactly once, and if an agent fails on it, that agent's ``on_error`` policy applies.

With ``at_once()``, the user's agent reads both input topics itself, and receives the pairs directly
(`DirectJoinInput`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast

from faust.exceptions import ValueDecodeError
from faust.serializers.codecs import Codec
from faust.types import AppT
from faust.types.agents import AgentFun
from mode.utils.times import want_seconds

from onceflow.columns.record_batch import RecordBatch
from onceflow.columns.record_field_decoding import decode_column
from onceflow.decisions.app_topology import DeclaredJoin
from onceflow.decisions.commit import state_machine_events as ev
from onceflow.decisions.joins.stream_join import JoinInterval, JoinKind, JoinSide
from onceflow.engine.adapter.record_field_columns import build_record_batch
from onceflow.engine.adapter.topic import Topic
from onceflow.engine.api_types import K, V
from onceflow.engine.clients.topic_creation import PAIRS_SUFFIX, REPARTITION_CONFIG
from onceflow.engine.context.worker_context import get_context
from onceflow.engine.execution.record_event import RecordEvent, current_record
from onceflow.engine.intake.schema_prefetch import describe_schema_source
from onceflow.engine.joins.key_formats import JoinKeyFormats
from onceflow.engine.output.oversized_records import find_size_errors
from onceflow.engine.output.sender import can_send_batch
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.serde.schema_codec import (
    SchemaAwareCodec,
    SchemaRegistryFormatMarker,
    get_schema_aware_codec,
)
from onceflow.engine.serde.topic_codecs import TopicCodecs
from onceflow.engine.tables.stream_join_table import StreamJoinBufferTable, StreamJoinResults
from onceflow.engine.tables.timers import DormantTimers, Timers
from onceflow.engine.topology.agent_inspection import get_topic_names
from onceflow.errors import ConfigError, Unreachable
from onceflow.kafka.records import RecordRun
from onceflow.observe import metric_definitions
from onceflow.schemas.registered_schema import get_schema_prefix
from onceflow.state.join_buffer_codec import pack_joined_values, unpack_joined_values

if TYPE_CHECKING:
    from onceflow.engine.adapter.stream import Stream

_PAIRS_PER_TURN: Final = 256
"""The number of joined pairs to send before yielding to the event loop.

Sending this many pairs takes about 2 ms.
"""


class JoinArguments(NamedTuple):
    """The unvalidated arguments of ``app.join``, other than the topics."""

    within: Any
    grace: Any
    how: str
    late: Any
    name: str | None
    partitions: int | None


class JoinInputTopics(Topic):
    """A `Topic` that subscribes to all input topics of a join, and reads them as raw bytes."""

    def __init__(self, app: AppT, *, given: Mapping[str, Topic], **options: Any) -> None:
        super().__init__(app, **options)
        self.given = given

    def _clone_args(self) -> Mapping[str, Any]:
        return {**super()._clone_args(), "given": self.given}

    @property
    def codecs(self) -> TopicCodecs:
        """The pass-through codecs, which leave keys and values as raw bytes."""
        return _IDENTITY_CODECS

    def join_records(
        self, table: StreamJoinBufferTable, event: RecordEvent, stop: int
    ) -> tuple[int, StreamJoinResults]:
        """Join the records from ``event`` on; see `StreamJoinBufferTable.join_records`."""
        stop, results = table.join_records(event, stop)
        # These records are not marked as read yet, so only an abort can repeat them without the
        # failed one. A failure after the write causes that abort.
        if get_context(self.app).schemas.has_compared_contexts:
            self._check_own_schemas(event, stop)
        return stop, results

    def _check_own_schemas(self, event: RecordEvent, stop: int) -> None:
        """Fail a record whose own topic gives no schema, if its side has several origins.

        The buffer does not keep a record's topic, so the record could get the schema of another.
        """
        run = event.batch.run
        side = self.given[run.topic]
        if not isinstance(
            get_schema_aware_codec(side.value_serializer), SchemaRegistryFormatMarker
        ):
            return
        if len(describe_schema_source(self.app, side.topics, "value", None).origins) == 1:
            return
        get_schema = get_context(self.app).schemas.fetched.get_reader(run.topic, "value").get_schema
        columns = run.keys, run.values, run.offsets, run.event_times
        records = RecordBatch(run.topic, run.number, *columns)[event.index : stop]
        prefixes = [value and get_schema_prefix(value) for value in records.values]
        decode_column("value", prefixes, lambda each: each and get_schema(each), records.blame)


def find_declared_topic(app: AppT, name: str) -> Topic:
    """Return the app's `Topic` object for the Kafka topic ``name``, declaring it if needed.

    If the app has several such objects, an agent's input is preferred.
    """
    agents = [each.channel for each in app.agents.values()]
    # An agent's input counts even if the agent is not running. A stream outside an agent counts
    # only while it runs.
    topics = [each for each in (*agents, *app.topics) if isinstance(each, Topic)]
    found = next((each for each in topics if name in each.topics), None)
    if found is None and name not in get_context(app).described:
        found = next((each for each in topics if each.pattern and each.pattern.match(name)), None)
    if isinstance(found, JoinInputTopics):
        return found.given[name]
    found = found or get_context(app).described.get(name)
    return cast("Topic", app.topic(name) if found is None else found)


def _identity(encoded: Any) -> Any:
    return encoded


_IDENTITY_CODECS: Final = TopicCodecs(_identity, _identity, _identity, _identity)


def _select_schema_encoded_values(
    topic: Topic, values: list[bytes | None]
) -> Iterable[tuple[Any, Sequence[bytes | None]]]:
    codec = get_schema_aware_codec(topic.value_serializer)
    found = () if codec is None else codec.iter_schema_payloads(values)
    return [(topic if inner is None else inner, payloads) for inner, payloads in found]


class PairCodec(Codec):
    """The codec for the (left value, right value) pairs that a stream-stream join emits.

    Each value is encoded with the codec of the input topic that it came from.
    """

    def __init__(self, children: Any = None, *, left: Topic, right: Topic) -> None:
        super().__init__(children, left=left, right=right)
        self.topics = left, right

    def decode(self, pair: bytes | None) -> tuple[Any, Any] | None:
        """Decode a pair into its left and right values. A missing side is None."""
        return None if pair is None else self._loads(pair)

    def _loads(self, s: bytes) -> tuple[Any, Any]:
        try:
            left, right = unpack_joined_values(s)
        except ValueError as error:
            raise ValueDecodeError(str(error)) from error
        of_left, of_right = self.topics
        return (
            None if left is None else of_left.codecs.decode_value(left),
            None if right is None else of_right.codecs.decode_value(right),
        )

    def _dumps(self, s: Any) -> bytes:
        left, right = s
        of_left, of_right = self.topics
        return pack_joined_values(
            None if left is None else of_left.codecs.encode_value(left),
            None if right is None else of_right.codecs.encode_value(right),
        )


class SchemaPairCodec(PairCodec, SchemaAwareCodec):
    """The codec for the (left, right) pairs of a join whose input uses Schema Registry.

    It is used if at least one of the two input topics has a schema.
    """

    def iter_schema_payloads(
        self, values: Sequence[bytes | None]
    ) -> Iterable[tuple[Any, Sequence[bytes | None]]]:
        pairs = [unpack_joined_values(value) for value in values if value is not None]
        left, right = self.topics
        yield from _select_schema_encoded_values(left, [value for value, _ in pairs])
        yield from _select_schema_encoded_values(right, [value for _, value in pairs])


class LazilyDecodedJoinPair(Sequence[Any]):
    """A join's read-only (left, right) pair, whose values are each decoded on first access."""

    __slots__ = ("_topics", "_values")

    def __init__(self, topics: tuple[Topic, Topic], pair: bytes) -> None:
        self._topics = topics
        self._values: list[Any] = [*unpack_joined_values(pair)]

    def __len__(self) -> int:
        return 2

    def __getitem__(self, side: Any) -> Any:
        value = self._values[side]
        if value.__class__ is bytes:
            value = self._values[side] = self._topics[side].codecs.decode_value(value)
        return value


class Pairs(Topic[K, V]):
    """The output topic of a stream-stream join. `App.join` returns it.

    Its values are `(left value, right value)` tuples, each side decoded by the codec of its input
    topic. Like any `Topic`, it can be read by agents, joined again or repartitioned.
    """

    inputs: DirectJoinInput

    @property
    def read_only_decoder(self) -> Callable[[Any], Any]:
        """A decoder for join pairs that decodes the left or right value only when it is used.

        It is for read-only functions such as key functions, which mostly need just one value.
        """
        return partial(
            LazilyDecodedJoinPair, cast("PairCodec", self.schema.value_serializer).topics
        )

    def columns(self, event: RecordEvent, stop: int) -> tuple[int, RecordBatch]:
        stop, columns = super().columns(event, stop)
        columns.halves = partial(self._split_pairs, columns)
        return stop, columns

    def _split_pairs(self, columns: RecordBatch) -> tuple[RecordBatch, RecordBatch]:
        pairs = decode_column("value", columns.values, unpack_joined_values, columns.blame)
        lefts, rights = zip(*pairs, strict=True)
        return self.build_side_batches(columns, [*lefts], [*rights])

    def build_side_batches(
        self, pairs: RecordBatch, lefts: list[bytes | None], rights: list[bytes | None]
    ) -> tuple[RecordBatch, RecordBatch]:
        """Split a batch of join pairs into a batch of left values and a batch of right values."""
        place, times = (pairs.topic, pairs.partition, pairs.keys), (pairs.offsets, pairs.timestamps)
        left, right = cast("PairCodec", self.schema.value_serializer).topics
        return build_record_batch(left, *place, lefts, *times), build_record_batch(
            right, *place, rights, *times
        )

    def at_once(self) -> Topic[K, V]:
        """Return an input that hands the join's pairs directly to one agent.

        Pairs normally pass through an internal topic. Bypassing that topic is faster, but has
        three restrictions:

        - Only one agent may read the join.
        - That agent must use `Stream.batches`.
        - If the agent fails on a pair, the error policy applies to whichever of the pair's two
          input records arrived last. If that record is dead-lettered or skipped, all of its
          pairs are lost.
        """
        # The agent that would send the pairs to their topic.
        self.app.agents.pop(f"{self.inputs.waiting.name}-join", None)
        get_context(self.app).topology.on_change()
        return self.inputs

    @property
    def codecs(self) -> TopicCodecs:
        if self._codecs is None:
            codec = cast("PairCodec", self.schema.value_serializer)
            self._codecs = super().codecs._replace(decode_value=codec.decode)
        return self._codecs


class DirectJoinInput(JoinInputTopics):
    """The input of an agent that runs a stream-stream join itself; see ``at_once()``.

    The agent reads both input topics. It also reads the join's result topic. That topic holds
    unmatched records, and any pairs that were written before the app switched to ``at_once()``.
    """

    def __init__(
        self, app: AppT, *, waiting: StreamJoinBufferTable, pairs: Pairs, **options: Any
    ) -> None:
        super().__init__(app, **options)
        self.waiting, self.pairs = waiting, pairs
        self.join_tables = (waiting,)

    def _clone_args(self) -> Mapping[str, Any]:
        return {**super()._clone_args(), "waiting": self.waiting, "pairs": self.pairs}

    def __aiter__(self) -> Any:
        app, own = self.app, frozenset(map(str, self.pairs.topics))
        readers = [
            each.name for each in app.agents.values() if own & {*get_topic_names(each.channel)}
        ]
        readers += [each.name for each in app.tables.values() if own & each.materialized_topics]
        if len(readers) > 1:
            raise ConfigError(
                f"The join {self.waiting.name} has several readers "
                f"({', '.join(map(str, readers))}), but at_once() delivers the results to only one "
                "agent. No records were processed. Remove at_once()."
            )
        return super().__aiter__()

    def reading(self) -> tuple[Callable[[Any], Any], Callable[[RecordRun], Any]]:
        """Raise `ConfigError`, because a join with ``at_once()`` can only be read in batches.

        On an ordinary topic, this method returns the functions that decode one value at a time.
        """
        raise ConfigError(
            f"The join {self.waiting.name} uses at_once(), so its results can only be read with "
            "`async for batch in stream.batches()`. No records were processed. Read them as "
            "batches, or remove at_once()."
        )

    def columns(self, event: RecordEvent, stop: int) -> tuple[int, RecordBatch]:
        """Join consecutive records of one input with the other input, and return the pairs.

        The records belong to one polled batch. They start at ``event``, and end before the index
        ``stop`` in that batch.

        Besides the two inputs, the agent also reads the join's result topic. The records of that
        topic are already joined, so they are only converted to a batch of pairs.

        Returns:
            The index after the last processed record, which may be less than ``stop``, and a
            batch of the joined pairs, which may be empty.
        """
        run = event.batch.run
        if run.topic in self.pairs.topics:
            return self.pairs.columns(event, stop)
        stop, results = self.join_records(self.waiting, event, stop)
        nothing: list[bytes | None] = [None] * len(results.keys)
        pairs = RecordBatch(
            run.topic, run.number, results.keys, nothing, results.offsets, results.times_ms
        )
        pairs.halves = partial(self.pairs.build_side_batches, pairs, results.lefts, results.rights)
        return stop, pairs

    async def fetch_buffered_schemas(self, pairs: RecordBatch) -> None:
        """Fetch the schemas of pairs, whose older records another worker may have buffered."""
        codec = self.pairs.schema.value_serializer
        if not isinstance(codec, SchemaPairCodec):
            return
        schemas = get_context(self.app).schemas
        for topic, side in zip(codec.topics, pairs.sides(), strict=True):
            for origin, payloads in _select_schema_encoded_values(topic, side.values):
                source = describe_schema_source(self.app, origin.topics, "value", origin.value_type)
                for request in schemas.find_unknown_schemas(source, payloads):
                    try:
                        await asyncio.to_thread(schemas.fetch_schema, request)
                    except Unreachable as error:
                        await self._abort_for_registry(error)


def declare_join(app: AppT, left: Any, right: Any, arguments: JoinArguments) -> Pairs:
    """Declare a stream-stream join, and return the topic that receives the joined pairs."""
    topics = _resolve_topic(app, left), _resolve_topic(app, right)
    name = arguments.name or "-".join([*topics[0].topics, *topics[1].topics])
    if name in app.tables:
        raise ConfigError(
            f"A table or join named {name} already exists. No records were processed. Give this "
            "join a different name=."
        )
    interval, kind = _parse_interval(name, arguments), _parse_join_kind(name, arguments.how)
    pairs = _create_pairs_topic(app, name, topics, arguments.partitions)
    options = {"partitions": arguments.partitions, "beacon": app.tables.beacon}
    unmatched_timers, timers = (
        None,
        partial(_create_unmatched_timers, app, f"{name}-alone", pairs, interval, options),
    )
    if kind is not JoinKind.INNER:
        unmatched_timers = timers(Timers)
        app.tables.add(unmatched_timers)
    inputs = {str(topic): each for each in topics for topic in each.topics}
    sides = {
        topic: [side for side, each in zip(JoinSide, topics, strict=True) if topic in each.topics]
        for topic in inputs
    }
    join_table = StreamJoinBufferTable(
        app, interval, sides, unmatched_timers, kind, name=name, late=arguments.late, **options
    )
    join_table.former_timers = partial(timers, DormantTimers)
    own = (
        pairs.topics
        if unmatched_timers is None
        else [*pairs.topics, unmatched_timers.changelog_topic_name]
    )
    join_table.pairs_topics = frozenset(map(str, pairs.topics))
    join_table.alike = frozenset(map(str, own))
    app.tables.add(join_table)
    _add_join_agent(join_table, pairs, JoinInputTopics(app, given=inputs, topics=sorted(inputs)))
    inputs |= dict.fromkeys(map(str, pairs.topics), pairs)
    pairs.inputs = DirectJoinInput(
        app, given=inputs, waiting=join_table, pairs=pairs, topics=[*inputs], root=pairs
    )
    join_table.key_formats = JoinKeyFormats(join_table.context, name, topics)
    join_table.context.declaration_checks.append(join_table.key_formats.check_declarations)
    left_nodes, right_nodes = (tuple([f"topic:{name}" for name in each.topics]) for each in topics)
    get_runtime(app).context.topology.joins.append(
        DeclaredJoin(
            name,
            left_nodes,
            right_nodes,
            kind.value,
            f"key, {interval.first_ms / 1000:.15g} to {interval.last_ms / 1000:.15g} s later",
            (f"agent:{name}-join", f"topic:{pairs}", f"table:{name}", f"table:{name}-alone"),
        )
    )
    return pairs


def _resolve_topic(app: AppT, source: Any) -> Topic:
    topic = app.topic(source) if isinstance(source, str) else source
    if not isinstance(topic, Topic) or isinstance(topic, DirectJoinInput):
        raise ConfigError(
            f"app.join() takes topics, but got {source!r}. No records were processed. Pass "
            "app.topic(...), a topic name, or the result of another app.join(). To join a "
            "transformed stream, write it to a topic first with stream.group_by(..., topic=...) or "
            "stream.through(...). See 'onceflow docs joins'."
        )
    if topic.pattern:
        raise ConfigError(
            f"app.join() cannot read the pattern {topic}, because its state names its topics. No "
            "records were processed. Join app.group_by(topic, key, name=...), which is one topic. "
            "See 'onceflow docs topic-patterns'."
        )
    if topic.selection is not None:
        raise ConfigError(
            f"app.join() cannot read {topic} with select=, because a join stores all records of "
            "its topics. No records were processed. Join app.group_by(topic, key, name=...), which "
            "has only the selected records. See 'onceflow docs event-types'."
        )
    return topic


def _parse_interval(name: str, arguments: JoinArguments) -> JoinInterval:
    try:
        first, last = arguments.within
        times_ms = [round(want_seconds(each) * 1000) for each in (first, last, arguments.grace)]
    except (TypeError, ValueError, OverflowError) as error:
        raise ConfigError(
            f"Join {name}: within={arguments.within!r} and grace={arguments.grace!r} must be "
            "durations. No records were processed. Use seconds or timedeltas; for example, "
            "within=(0, 900) matches right records up to 15 minutes after the left record."
        ) from error
    try:
        return JoinInterval(*times_ms)
    except ConfigError as error:
        raise ConfigError(f"Join {name}: {error}") from error


def _parse_join_kind(name: str, how: str) -> JoinKind:
    try:
        return JoinKind(how)
    except ValueError as error:
        raise ConfigError(
            f"Join {name}: unknown how={how!r}. No records were processed. Use one of "
            f"{', '.join(JoinKind)}."
        ) from error


def _create_pairs_topic(
    app: AppT, name: str, topics: tuple[Topic, Topic], partitions: int | None
) -> Pairs:
    """Declare the internal topic for the join's results.

    The topic's watermark is derived from the watermarks of both inputs.
    """
    left, right = topics
    has_schemas = any(get_schema_aware_codec(each.value_serializer) for each in topics)
    codec = SchemaPairCodec if has_schemas else PairCodec
    pairs = Pairs(
        app,
        topics=[f"{app.conf.id}-{name}{PAIRS_SUFFIX}"],
        key_type=left.key_type,
        key_serializer=left.key_serializer,
        value_serializer=codec(left=left, right=right),
        partitions=partitions,
        internal=True,
        config=REPARTITION_CONFIG,
    )
    runtime = get_runtime(app)
    runtime.context.topology.repartition_topics.update(pairs.topics)
    runtime.graph.add_forwarding_edges(
        map(str, pairs.topics), map(str, [*left.topics, *right.topics])
    )
    return pairs


def _create_unmatched_timers(
    app: AppT,
    name: str,
    pairs: Topic,
    interval: JoinInterval,
    options: dict[str, Any],
    timers_class: type[Timers],
) -> Timers:
    """Create the timers that emit the unmatched records of an outer join."""

    async def emit_unmatched(timer: str, content: bytes) -> None:
        record = cast("RecordEvent", current_record())
        key, value = unpack_joined_values(content)
        join = cast("StreamJoinBufferTable", timers.unmatched_join)
        set_ms = record.batch.run.event_times[record.index]
        at_ms = join.find_unmatched_time_ms(record.batch.number, timer, key or b"", set_ms)
        if at_ms > set_ms:
            timers.set(timer, at_ms / 1000, content)
            return
        get_runtime(app).context.metrics.update(
            metric_definitions.JOINED_UNMATCHED, 1, name.removesuffix("-alone")
        )
        await pairs.send(
            key=key, value=value, partition=record.batch.number, timestamp=record.timestamp
        )

    timers = timers_class(
        app,
        name=name,
        on_window_close=emit_unmatched,
        grace=interval.grace_ms / 1000,
        clock="event",
        ahead_ms=max(interval.last_ms, -interval.first_ms, 0) + 1,
        key_type=str,
        value_type=bytes,
        **options,
    )
    timers.is_internal = True
    return timers


def _add_join_agent(
    join_table: StreamJoinBufferTable, pairs: Topic, inputs: JoinInputTopics
) -> None:
    """Add the internal agent that reads both input topics and sends the joined pairs."""
    app = inputs.app
    runtime = get_runtime(app)

    async def join_and_send_pairs(stream: Stream) -> None:
        sent = 0
        async for met in stream.parts(partial(inputs.join_records, join_table)):
            number = cast("RecordEvent", current_record()).batch.number
            await _send_pairs(pairs, number, met)
            sent += len(met.keys)
            if sent >= runtime.context.settings.commit_records and runtime.inbox.is_open:
                # A few records of a hot key may produce more pairs than an epoch should have.
                sent = 0
                runtime.inbox.post(ev.CommitDue(ev.CommitReason.RECORDS))

    app.agent(inputs, name=f"{join_table.name}-join")(cast("AgentFun", join_and_send_pairs))


async def _send_pairs(pairs: Topic, number: int, results: StreamJoinResults) -> None:
    sender, name, done = pairs.sender, pairs.get_topic_name(), 0
    values = list(map(pack_joined_values, results.lefts, results.rights))
    await sender.topic_creator.ensure_topic(name)
    record, keys, times_ms = cast("RecordEvent", current_record()), results.keys, results.times_ms
    if errors := find_size_errors(sender.size_limits[name], keys, values):
        index = min(errors)
        raise errors[index].attribute_to(record.batch.partition, index, results.offsets[index])
    headers: Any = None
    if keys and name in sender.sort_keys.topics:
        headers = sender.sort_keys.build_pair_headers(name, record, results.offsets, times_ms)
    if not can_send_batch(sender):
        for index, (key, value) in enumerate(zip(keys, values, strict=True)):
            at_s, own = times_ms[index] / 1000, headers and headers[index]
            await pairs.send(key=key, value=value, partition=number, timestamp=at_s, headers=own)
        return
    while done < len(keys):
        part = slice(done, done + _PAIRS_PER_TURN)
        done += sender.send_batch(
            name,
            keys[part],
            values[part],
            times_ms[part],
            number,
            headers=headers and headers[part],
        )
        await asyncio.sleep(0)
