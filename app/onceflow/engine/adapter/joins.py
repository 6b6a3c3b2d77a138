"""``app.join``: two topics as one stream of pairs.

An agent of the app reads both topics, and lets each record look for its partners (`join_table`).
The pairs go through a topic of the application to the readers of the join, in the same transaction,
as with ``group_by``. So a pair is a record like any other: it is processed exactly once, and if an
agent fails on it, that agent's ``on_error`` applies. With ``at_once`` the user's agent reads both
topics itself (`Joining`).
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

from onceflow.columns.batch import RecordBatch
from onceflow.columns.json_decoding import decoded
from onceflow.decisions.commit import events as ev
from onceflow.decisions.joins.stream_join import JoinInterval, JoinKind, Side
from onceflow.engine.adapter.record_fields import columns_of
from onceflow.engine.adapter.topic import Topic
from onceflow.engine.clients.context import DeclaredJoin, context_of
from onceflow.engine.clients.topic_creation import PAIRS_SUFFIX, REPARTITION_CONFIG
from onceflow.engine.execution.event import RecordEvent, current_record
from onceflow.engine.output.sender import takes_batches
from onceflow.engine.runtime.runtime import runtime_of
from onceflow.engine.serde.schema_codec import NamingCodec, naming_codec
from onceflow.engine.serde.topic_codecs import Codecs
from onceflow.engine.tables.join_table import JoinTable, Met
from onceflow.engine.tables.timers import RestingTimers, Timers
from onceflow.engine.topology.agent_inspection import topic_names
from onceflow.errors import ConfigError
from onceflow.kafka.records import Run
from onceflow.observe import catalogue
from onceflow.state.join_buffer_rows import pack_pair, unpack_pair

if TYPE_CHECKING:
    from onceflow.engine.adapter.stream import Stream

_PAIRS_PER_TURN: Final = 256
"""Pairs of one record that are sent before other tasks of the event loop run: some 2 ms."""


class JoinArguments(NamedTuple):
    """The arguments of ``app.join`` besides the topics, as the user gave them."""

    within: Any
    grace: Any
    how: str
    late: Any
    name: str | None
    partitions: int | None


class Inputs(Topic):
    """The topics of a join, read without decoding anything."""

    def __init__(self, app: AppT, *, given: Mapping[str, Topic], **options: Any) -> None:
        super().__init__(app, **options)
        self.given = given

    def _clone_args(self) -> Mapping[str, Any]:
        return {**super()._clone_args(), "given": self.given}

    @property
    def codecs(self) -> Codecs:
        """Functions that leave keys and values as they are."""
        return _AS_THEY_ARE


def topic_as_read(app: AppT, name: str) -> Topic:
    """Return a topic as its readers describe it, else as the app does where it sends to it.

    Agents have their descriptions before they run, streams without an agent only while they run.
    """
    agents = [each.channel for each in app.agents.values()]
    topics = [each for each in (*agents, *app.topics) if isinstance(each, Topic)]
    found = next((each for each in topics if name in each.topics), None)
    if isinstance(found, Inputs):
        return found.given[name]
    found = found or context_of(app).described.get(name)
    return cast("Topic", app.topic(name) if found is None else found)


def _as_it_is(encoded: Any) -> Any:
    return encoded


_AS_THEY_ARE: Final = Codecs(_as_it_is, _as_it_is, _as_it_is, _as_it_is)


def _named_in(topic: Topic, values: list[bytes | None]) -> Iterable[bytes | None]:
    codec = naming_codec(topic.value_serializer)
    return () if codec is None else codec.naming(values)


class PairCodec(Codec):
    """Codec of pairs; each value is encoded as its own topic says."""

    def __init__(self, children: Any = None, *, left: Topic, right: Topic) -> None:
        super().__init__(children, left=left, right=right)
        self.topics = left, right

    def decode(self, pair: bytes | None) -> tuple[Any, Any] | None:
        """Return both values, None for a missing one."""
        return None if pair is None else self._loads(pair)

    def _loads(self, s: bytes) -> tuple[Any, Any]:
        try:
            left, right = unpack_pair(s)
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
        return pack_pair(
            None if left is None else of_left.codecs.encode_value(left),
            None if right is None else of_right.codecs.encode_value(right),
        )


class NamingPairCodec(PairCodec, NamingCodec):
    """The same, if values of a topic name schemas."""

    def naming(self, values: Sequence[bytes | None]) -> Iterable[bytes | None]:
        pairs = [unpack_pair(value) for value in values if value is not None]
        left, right = self.topics
        yield from _named_in(left, [value for value, _ in pairs])
        yield from _named_in(right, [value for _, value in pairs])


class SeenPair(Sequence[Any]):
    """A pair for functions that only look at it: a value is decoded when it is asked for."""

    __slots__ = ("_topics", "_values")

    def __init__(self, topics: tuple[Topic, Topic], pair: bytes) -> None:
        self._topics = topics
        self._values: list[Any] = [*unpack_pair(pair)]

    def __len__(self) -> int:
        return 2

    def __getitem__(self, side: Any) -> Any:
        value = self._values[side]
        if value.__class__ is bytes:
            value = self._values[side] = self._topics[side].codecs.decode_value(value)
        return value


class Pairs(Topic):
    """The output topic of a stream-stream join. `App.join` returns it.

    Its values are `(left value, right value)` tuples, each side decoded by the codec of its input
    topic. Like any `Topic`, it can be read by agents, joined again or repartitioned.
    """

    inputs: Joining

    @property
    def decode_seen(self) -> Callable[[Any], Any]:
        """A decoder for functions that only look at pairs, mostly at one of both values."""
        return partial(SeenPair, cast("PairCodec", self.schema.value_serializer).topics)

    def columns(self, event: RecordEvent, stop: int) -> tuple[int, RecordBatch]:
        stop, columns = super().columns(event, stop)
        columns.halves = partial(self._halves, columns)
        return stop, columns

    def _halves(self, columns: RecordBatch) -> tuple[RecordBatch, RecordBatch]:
        pairs = decoded("value", columns.values, unpack_pair, columns.blame)
        lefts, rights = zip(*pairs, strict=True)
        return self.sides_of(columns, [*lefts], [*rights])

    def sides_of(
        self, pairs: RecordBatch, lefts: list[bytes | None], rights: list[bytes | None]
    ) -> tuple[RecordBatch, RecordBatch]:
        """Return the encoded values of pairs as two batches."""
        place, times = (pairs.topic, pairs.partition, pairs.keys), (pairs.offsets, pairs.timestamps)
        left, right = cast("PairCodec", self.schema.value_serializer).topics
        return columns_of(left, *place, lefts, *times), columns_of(right, *place, rights, *times)

    def at_once(self) -> Topic:
        """Return an input that delivers the pairs to one agent without an intermediate topic.

        This is faster, with three restrictions. Only one agent may read the join. That agent must
        use `Stream.batches`. If the agent fails on a pair, the error policy applies to the input
        record that arrived last, and a dead-lettered or skipped record loses all its pairs.
        """
        # The agent that would send the pairs to their topic.
        self.app.agents.pop(f"{self.inputs.waiting.name}-join", None)
        return self.inputs

    @property
    def codecs(self) -> Codecs:
        if self._codecs is None:
            codec = cast("PairCodec", self.schema.value_serializer)
            self._codecs = super().codecs._replace(decode_value=codec.decode)
        return self._codecs


class Joining(Inputs):
    """Both topics of a join, whose reader gets the pairs that their records make.

    The topic of the pairs is read as well: records without a partner come through it, and so does
    what was sent there when another agent read the join.
    """

    def __init__(self, app: AppT, *, waiting: JoinTable, pairs: Pairs, **options: Any) -> None:
        super().__init__(app, **options)
        self.waiting, self.pairs = waiting, pairs
        self.joining = (waiting,)

    def _clone_args(self) -> Mapping[str, Any]:
        return {**super()._clone_args(), "waiting": self.waiting, "pairs": self.pairs}

    def __aiter__(self) -> Any:
        app, own = self.app, frozenset(map(str, self.pairs.topics))
        readers = [each.name for each in app.agents.values() if own & {*topic_names(each.channel)}]
        readers += [each.name for each in app.tables.values() if own & each.followed]
        if len(readers) > 1:
            raise ConfigError(
                f"The join {self.waiting.name} has several readers "
                f"({', '.join(map(str, readers))}), but at_once() delivers the results to only one "
                "agent. No records were processed. Remove at_once()."
            )
        return super().__aiter__()

    def reading(self) -> tuple[Callable[[Any], Any], Callable[[Run], Any]]:
        """Refuse to give single records."""
        raise ConfigError(
            f"The join {self.waiting.name} uses at_once(), so its results can only be read with "
            "`async for batch in stream.batches()`. No records were processed. Read them as "
            "batches, or remove at_once()."
        )

    def columns(self, event: RecordEvent, stop: int) -> tuple[int, RecordBatch]:
        """Return the pairs that unread records make, as columns. They may be none."""
        run = event.batch.run
        if run.topic in self.pairs.topics:
            return self.pairs.columns(event, stop)
        stop, met = self.waiting.meet(event, stop)
        nothing: list[bytes | None] = [None] * len(met.keys)
        pairs = RecordBatch(run.topic, run.number, met.keys, nothing, met.offsets, met.times_ms)
        pairs.halves = partial(self.pairs.sides_of, pairs, met.lefts, met.rights)
        return stop, pairs


def joined(app: AppT, left: Any, right: Any, arguments: JoinArguments) -> Pairs:
    """Declare a join; returns the topic of its pairs."""
    topics = _topic(app, left), _topic(app, right)
    name = arguments.name or "-".join([*topics[0].topics, *topics[1].topics])
    if name in app.tables:
        raise ConfigError(
            f"A table or join named {name} already exists. No records were processed. Give this "
            "join a different name=."
        )
    interval, kind = _interval(name, arguments), _kind(name, arguments.how)
    pairs = _pairs(app, name, topics, arguments.partitions)
    options = {"partitions": arguments.partitions, "beacon": app.tables.beacon}
    alone, timers = None, partial(_timers, app, f"{name}-alone", pairs, interval, options)
    if kind is not JoinKind.INNER:
        alone = timers(Timers)
        app.tables.add(alone)
    given = {str(topic): each for each in topics for topic in each.topics}
    sides = {
        topic: [side for side, each in zip(Side, topics, strict=True) if topic in each.topics]
        for topic in given
    }
    waiting = JoinTable(
        app, interval, sides, alone, kind, name=name, late=arguments.late, **options
    )
    waiting.former_timers = partial(timers, RestingTimers)
    own = pairs.topics if alone is None else [*pairs.topics, alone.changelog_topic_name]
    waiting.alike = frozenset(map(str, own))
    app.tables.add(waiting)
    _read(waiting, pairs, Inputs(app, given=given, topics=sorted(given)))
    given |= dict.fromkeys(map(str, pairs.topics), pairs)
    pairs.inputs = Joining(
        app, given=given, waiting=waiting, pairs=pairs, topics=[*given], root=pairs
    )
    left_nodes, right_nodes = (tuple([f"topic:{name}" for name in each.topics]) for each in topics)
    runtime_of(app).context.joins.append(
        DeclaredJoin(
            name,
            left_nodes,
            right_nodes,
            kind.value,
            f"key, {interval.first_ms / 1000:g} to {interval.last_ms / 1000:g} s later",
            (f"agent:{name}-join", f"topic:{pairs}", f"table:{name}", f"table:{name}-alone"),
        )
    )
    return pairs


def _topic(app: AppT, given: Any) -> Topic:
    topic = app.topic(given) if isinstance(given, str) else given
    if not isinstance(topic, Topic) or isinstance(topic, Joining):
        raise ConfigError(
            f"app.join() takes topics, but got {given!r}. No records were processed. Pass "
            "app.topic(...), a topic name, or the result of another app.join(). To join a "
            "transformed stream, write it to a topic first with stream.group_by(..., topic=...) or "
            "stream.through(...). See app/docs/joins.md."
        )
    return topic


def _interval(name: str, arguments: JoinArguments) -> JoinInterval:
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


def _kind(name: str, how: str) -> JoinKind:
    try:
        return JoinKind(how)
    except ValueError as error:
        raise ConfigError(
            f"Join {name}: unknown how={how!r}. No records were processed. Use one of "
            f"{', '.join(JoinKind)}."
        ) from error


def _pairs(app: AppT, name: str, topics: tuple[Topic, Topic], partitions: int | None) -> Pairs:
    """Return the topic that the pairs go through. Its clock follows those of both topics."""
    left, right = topics
    are_named = any(naming_codec(each.value_serializer) for each in topics)
    codec = NamingPairCodec if are_named else PairCodec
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
    runtime = runtime_of(app)
    runtime.context.repartition_topics.update(pairs.topics)
    runtime.graph.add_origins(map(str, pairs.topics), map(str, [*left.topics, *right.topics]))
    return pairs


def _timers(
    app: AppT,
    name: str,
    pairs: Topic,
    interval: JoinInterval,
    options: dict[str, Any],
    made: type[Timers],
) -> Timers:
    """Return the timers of records that have had no partner so far."""

    async def come_alone(_: str, content: bytes) -> None:
        record = cast("RecordEvent", current_record())
        key, value = unpack_pair(content)
        runtime_of(app).context.metrics.update(
            catalogue.JOINED_ALONE, 1, name.removesuffix("-alone")
        )
        await pairs.send(
            key=key, value=value, partition=record.batch.number, timestamp=record.timestamp
        )

    waiting = made(
        app,
        name=name,
        on_window_close=come_alone,
        grace=interval.grace_ms / 1000,
        clock="event",
        ahead_ms=max(interval.last_ms, -interval.first_ms, 0) + 1,
        key_type=str,
        value_type=bytes,
        **options,
    )
    waiting.split_keys = None  # each partition has its own records
    return waiting


def _read(waiting: JoinTable, pairs: Topic, inputs: Inputs) -> None:
    """Add the agent that reads both topics."""
    app = inputs.app
    runtime = runtime_of(app)

    async def join(stream: Stream) -> None:
        sent = 0
        async for met in stream.parts(waiting.meet):
            number = cast("RecordEvent", current_record()).batch.number
            await _send(pairs, number, met)
            sent += len(met.keys)
            if sent >= runtime.context.settings.commit_records and runtime.inbox.is_open:
                # A few records of a busy key may make more pairs than an epoch should have.
                sent = 0
                runtime.inbox.post(ev.CommitDue(ev.CommitReason.RECORDS))

    app.agent(inputs, name=f"{waiting.name}-join")(cast("AgentFun", join))


async def _send(pairs: Topic, number: int, met: Met) -> None:
    sender, name, done = pairs.sender, pairs.get_topic_name(), 0
    values = list(map(pack_pair, met.lefts, met.rights))
    await sender.declarations.ensure(name)
    if not takes_batches(sender):
        for key, value, at_ms in zip(met.keys, values, met.times_ms, strict=True):
            await pairs.send(key=key, value=value, partition=number, timestamp=at_ms / 1000)
        return
    while done < len(met.keys):
        some = slice(done, done + _PAIRS_PER_TURN)
        done += sender.send_batch(
            name, met.keys[some], values[some], met.times_ms[some], partition=number
        )
        await asyncio.sleep(0)
