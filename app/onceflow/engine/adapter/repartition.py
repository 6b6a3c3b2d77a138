"""``group_by``: records get new keys, and go through a topic to where those keys belong.

Records of a run go on together, wherever nothing but the key function has to look at each of them.
`serde.key_codecs` says how the new keys are written and read.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from copy import copy
from decimal import Decimal
from functools import cached_property, reduce
from inspect import isawaitable, iscoroutine
from itertools import compress
from typing import Any, NamedTuple, cast

from faust.exceptions import KeyDecodeError, Skip
from faust.types import ModelT
from faust.types.models import FieldDescriptorT
from mode.utils.futures import maybe_async

from onceflow.engine.adapter.topic import Topic
from onceflow.engine.clients.topic_creation import (
    REPARTITION_CONFIG,
    REPARTITION_SUFFIX,
    plan_partitions,
)
from onceflow.engine.execution.event import RecordEvent, RecordRef, current_event_ref
from onceflow.engine.execution.stream_reader import Batch
from onceflow.engine.output.sender import not_encoded
from onceflow.engine.runtime.repartition_names import group_by_prefixes
from onceflow.engine.runtime.runtime import runtime_of
from onceflow.engine.serde.json_codec import is_json
from onceflow.engine.serde.key_codecs import RAW, key_header
from onceflow.engine.serde.key_identity import canonical, check_whole
from onceflow.engine.serde.schema_codec import check_passed_on, naming_codec
from onceflow.errors import ConfigError, SerializationError
from onceflow.kafka.partitioner import partition_for
from onceflow.limits import WATCHED_KEYS_MAX

_FAUSTS_KEYS = (None, str, bytes, int, float, Decimal)
"""Key types whose topics take only text and bytes in Faust, unless they have a serializer."""

_RECORDS_AT_ONCE = 512
"""Records that get their keys before other tasks of the event loop run: some milliseconds."""


class Regrouped(NamedTuple):
    """Records under their new keys, as columns.

    Fields:
        stop: the index behind the last record that was looked at.
        keys, values, times_ms: of those that go on.
    """

    stop: int
    keys: list[bytes | None]
    values: list[bytes | None]
    times_ms: list[int]


class _KeyBytes(dict[str, Any]):
    """Encoded keys, each made when it is first asked for."""

    def __init__(self, encode: Callable[[Any], Any]) -> None:
        super().__init__()
        self._encode = encode

    def __missing__(self, key: str) -> Any:
        encoded = self[key] = self._encode(key)
        return encoded


class _NewKeys:
    """Encodes the keys that a function returns for a repartition topic."""

    def __init__(self, target: Topic) -> None:
        self._name = target.get_topic_name()
        self._runtime = runtime_of(target.app)
        self._codecs, self._kind = target.codecs, target.schema.key_type
        serializer = target.schema.key_serializer or target.app.serializers.key_serializer
        self._is_raw = serializer in RAW
        self._is_known = self._is_raw or is_json(serializer)
        self._spellings: dict[bytes, bytes] = {}

    def encoded(self, key: Any) -> tuple[bytes | None, tuple[str, bytes] | None]:
        """Return the bytes of a key, and the header that it needs to be read back, if any.

        Raises:
            SerializationError: the key would merge with others, or be parted from an equal one.
        """
        encode, cls = self._codecs.encode_key, key.__class__
        is_text = cls is str and self._kind in (None, str, bytes)
        if is_text or key is None or cls is bytes or not self._is_known:
            return encode(key), None
        check_whole(key)
        if isinstance(key, set | frozenset) and str in map(type, cast("set[Any]", key)):
            raw = canonical(key)  # The order of strings in a set differs between processes.
        else:
            raw = cast("bytes", encode(key))
        if cls is not str:
            self._compare(key, raw)
        return raw, None if self._is_read_back(key, raw) else key_header(self._name, key)

    def _is_read_back(self, key: Any, raw: bytes) -> bool:
        """Return whether the agent is to get what the bytes of a key decode to."""
        if self._kind is None and (not self._is_raw or isinstance(key, str | ModelT)):
            return True  # As in Faust, a topic without a key type has bytes or JSON values.
        try:
            found = self._codecs.decode_key(raw)
        except KeyDecodeError:
            return False
        if found.__class__ is key.__class__:
            return found == key and str(found) == str(key)
        # Earlier releases converted the key to the source's type, and state is stored under that.
        note = self._runtime.key_forms.note
        was_written = isinstance(key, str) or not self._is_raw or self._kind not in _FAUSTS_KEYS
        is_converted = not isinstance(found, str) or self._kind is str
        return (note is None or note.is_inherited) and was_written and is_converted

    def _compare(self, key: Any, raw: bytes) -> None:
        """Reject a key if an equal one was seen to go to another partition."""
        if len(self._spellings) > WATCHED_KEYS_MAX:
            self._spellings.clear()
        first = self._spellings.setdefault(raw if key.__class__ is int else canonical(key), raw)
        if first == raw:
            return
        count = self._runtime.declarations.partition_counts.get(self._name, 1)
        if partition_for(first, count) != partition_for(raw, count):
            raise SerializationError(
                f"group_by() got the equal keys {first.decode()} and {raw.decode()}, which belong "
                f"to different partitions of {self._name}, so their state would be split. The "
                "record was not forwarded. Make the key function return one form, for example with "
                "Decimal.quantize(), astimezone(UTC) or tuple(sorted(...))."
            )

    def bare(self, key: Any) -> Any:
        """Return the bytes of a key; `_NEEDS_HEADER` if they do not suffice."""
        raw, header = self.encoded(key)
        return raw if header is None else _NEEDS_HEADER


class Regrouping:
    """Gives the records of a stream new keys."""

    def __init__(self, stream: Any, key: Any, target: Any) -> None:
        self.target = target
        self._stream = stream
        self._key = key_function(key)
        self._is_one_by_one = False
        """Whether the function was seen to await, or to return a key that needs a header."""

    @cached_property
    def _new_keys(self) -> _NewKeys | None:
        """None if the target is not a repartition topic: then its own schema decides."""
        target = self.target
        if not isinstance(target, Topic) or not target.is_stock:
            return None
        is_own = str(target) in runtime_of(target.app).context.repartition_topics
        return _NewKeys(target) if is_own else None

    async def forward(self, event: Any, value: Any) -> None:
        """Send one record on under its new key. Errors count as failures of the record."""
        key, new_keys = await maybe_async(self._key(value)), self._new_keys
        if new_keys is None:
            await event.forward(self.target, key=key)
            return
        await self.target.settle_keys()
        await self.target.sender.declarations.ensure(str(self.target))
        try:
            raw, header = new_keys.encoded(key)
        except (TypeError, ValueError) as error:
            raise not_encoded(str(self.target), key, value, error) from error
        if header is None:
            await event.forward(self.target, key=raw)
        else:
            headers = [*(event.message.headers or ()), header]
            await event.forward(self.target, key=raw, headers=headers)

    def takes(self, batch: Batch) -> bool:
        """Return whether records of a batch may go on as they are, many at once."""
        source, target = cast("Topic", self._stream.channel), self.target
        return (
            batch.run.headers is None
            and not self._is_one_by_one
            and source.is_stock
            and isinstance(target, Topic)
            and target.app is source.app
            and target.takes_encoded
        )

    def take(self, batch: Batch, start: int) -> Regrouped:
        """Return some records with their new keys, without those that the function skips.

        They end before a record that needs care. It is met once more by itself, and what is wrong
        with it counts there.

        Raises:
            Exception: of the function, after it has sent or written something.
        """
        stream, make_key = self._stream, self._key
        source = cast("Topic", stream.channel)
        decode, new_keys = source.decode_seen, self._new_keys
        encode = self.target.codecs.encode_key if new_keys is None else new_keys.bare
        known, keys, run = _KeyBytes(encode), list[bytes | None](), batch.run
        for index in range(start, min(start + _RECORDS_AT_ONCE, len(run.values))):
            # The function may look at it.
            event = stream.current_event = RecordEvent(source, batch, index, None)
            current_event_ref.set(RecordRef(event))
            new = key = _CARE
            try:
                event.value = decode(run.values[index])
                new = make_key(event.value)
                key = known[new] if new.__class__ is str else encode(new)
            except Skip:
                key = _LEFT_OUT
            except Exception:
                if not event.is_untouched:
                    raise
            if key.__class__ is not bytes and key is not None and key is not _LEFT_OUT:
                self._is_one_by_one |= key is _NEEDS_HEADER
                self._leave(new)
                break
            event.live = False
            keys.append(key)
        stop, goes_on = start + len(keys), [key is not _LEFT_OUT for key in keys]
        values, times_ms = run.values[start:stop], run.event_times[start:stop]
        return Regrouped(
            stop,
            [*compress(keys, goes_on)],
            [*compress(values, goes_on)],
            [*compress(times_ms, goes_on)],
        )

    def _leave(self, key: Any) -> None:
        """Drop what the function returned for a record that needs care."""
        if isawaitable(key):
            self._is_one_by_one = True
            if iscoroutine(key):
                key.close()


_CARE: Any = object()
"""Stands for the key of a record that needs care."""

_NEEDS_HEADER: Any = object()
"""Stands for a key whose record gets a header."""

_LEFT_OUT: Any = object()
"""Stands for the key of a record that does not go on."""


def key_function(key: Any) -> Callable[[Any], Any]:
    """Return the function that gives the new key of a value.

    Raises:
        ConfigError: ``key`` is neither a field nor a function.
    """
    if isinstance(key, FieldDescriptorT):
        return key.getattr
    if isinstance(key, str):
        return lambda value: reduce(_field_of, key.split("."), value)
    if not callable(key):
        raise ConfigError(
            f"group_by() got {key!r} as its key. No records were processed. Pass a function, the "
            "name of a field, or a field of a faust.Record."
        )
    return key


def _field_of(value: Any, name: str) -> Any:
    if isinstance(value, Mapping):
        return cast("Mapping[str, Any]", value)[name]
    return getattr(value, name)


def repartition_topic(source: Any, name: str, partitions: int | None, prefix: str) -> Any:
    """Return the topic through which the records of a stream go to their new keys."""
    app = source.app
    if runtime_of(app).context.has_twin:  # which must not read its records
        prefix = f"{app.conf.id}-{prefix}" if prefix else app.conf.id
    return _derived_topic(source, name, partitions, prefix)


def _derived_topic(source: Any, name: str, partitions: int | None, prefix: str) -> Any:
    app, schema = source.app, source.schema
    if naming_codec(schema.key_serializer) is not None:
        # The new key has no schema there, and needs none.
        schema = copy(schema)
        schema.key_type, schema.key_serializer = None, "json"
    derived = source.derive(
        schema=schema,
        prefix=f"{prefix}-" if prefix and not source.has_prefix else "",
        suffix=f"-{name}{REPARTITION_SUFFIX}",
        partitions=partitions or app.conf.topic_partitions,
        internal=True,
        config=REPARTITION_CONFIG,
    )
    if not partitions:  # the topic may keep any partition count that it has
        plan_partitions(app, derived.topics)
    runtime_of(app).context.repartition_topics.update(derived.topics)
    return derived


def regrouped(app: Any, source: Any, key: Any, name: str, partitions: int | None) -> Any:
    """Declare a topic with the records of another one under new keys; see `App.group_by`."""
    topic = app.topic(source) if isinstance(source, str) else source
    if not isinstance(topic, Topic) or len(topic.topics) != 1:
        raise ConfigError(
            f"app.group_by() takes exactly one topic, but got {source!r}. No records were "
            "processed. Pass app.topic(...), a topic name, or the result of app.join()."
        )
    key_function(key)
    agent, runtime, grouping = f"{topic}-{name}", runtime_of(app), (key, partitions)
    is_there = agent in app.agents
    if is_there and runtime.graph.groupings.get(agent) != grouping:
        raise ConfigError(
            f"The topic {topic} is already grouped by {name}, with a different key= or "
            "partitions=. No records were processed. Pass the same arguments in both places (for "
            "example, one key function that both modules import), or use a different name=."
        )
    prefix, other_prefix = group_by_prefixes(runtime.context)
    target = _derived_topic(topic, name, partitions, prefix)
    if not topic.has_prefix:
        runtime.context.other_names[str(target)] = other_prefix + str(target).removeprefix(prefix)
    if is_there:  # by another module
        return target
    runtime.graph.groupings[agent] = grouping
    check_passed_on(topic, target)
    runtime.graph.add_origins(target.topics, topic.topics)

    async def regroup(stream: Any) -> None:
        async for _ in stream.sent_on(target, key):
            pass

    app.agent(topic, name=agent)(regroup)
    return target
