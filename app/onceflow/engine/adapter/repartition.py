"""Implements ``group_by``, which repartitions records by a new key through a topic.

Where possible, ``group_by`` forwards the polled records in bulk. It forwards them one by
one if, for example, a stream processor must see each record first. `serde.key_codecs`
explains how the new keys are written and read.

A key function may read the current event, send and write, so each record gets an event. A key that
is a plain field runs no code of the application, and is read without one. That reading has no
effects and stops before any unusual record, which is then handled with its event.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from copy import copy
from decimal import Decimal
from functools import cached_property, partial, reduce
from inspect import isawaitable, iscoroutine
from itertools import compress
from operator import attrgetter, itemgetter
from typing import Any, NamedTuple, cast

from faust.exceptions import KeyDecodeError, Skip
from faust.models import FieldDescriptor
from faust.serializers.registry import Registry
from faust.types import ModelT
from faust.types.models import FieldDescriptorT
from mode.utils.futures import maybe_async

from onceflow.engine.adapter.key_forms import get_key_form_watch
from onceflow.engine.adapter.topic import Topic
from onceflow.engine.clients.topic_creation import (
    REPARTITION_CONFIG,
    REPARTITION_SUFFIX,
    clear_declared_partition_counts,
    format_source_name,
)
from onceflow.engine.execution.key_origins import KEY_ORIGIN_HEADER
from onceflow.engine.execution.original_topics import (
    TOPIC_HEADER,
    build_topic_header,
    declare_original_topic,
    find_original_topic,
    needs_topic_header,
)
from onceflow.engine.execution.output_timestamp_policy import InheritedEventTime
from onceflow.engine.execution.record_event import (
    CurrentRecordWeakRef,
    RecordEvent,
    current_event_ref,
    get_inherited_time,
)
from onceflow.engine.execution.stream_reader import InFlightBatch
from onceflow.engine.joins.table_join import JoinKeyCodec
from onceflow.engine.output.sender import get_sender
from onceflow.engine.output.unsendable_record_errors import wrap_encoding_error
from onceflow.engine.runtime.repartition_topic_names import get_group_by_topic_prefixes
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.serde.key_codecs import (
    KEY_HEADER,
    RAW,
    build_key_header,
    is_typed_key_without_serializer,
)
from onceflow.engine.serde.schema_codec import check_forwarding_serializers, get_schema_aware_codec
from onceflow.engine.topology.agent_inspection import get_topic_names
from onceflow.errors import ConfigError
from onceflow.kafka.errors import ProducerFull
from onceflow.serialization.tables.ambiguous_keys import AmbiguousKeyWarnings
from onceflow.serialization.tables.key_equality import check_key_lossless, encode_canonical_key
from onceflow.serialization.topics.flat_records import list_plain_record_fields
from onceflow.serialization.topics.flat_structs import find_flat_struct_fields
from onceflow.serialization.topics.json_codec import is_json_serializer
from onceflow.state.window_key_codec import to_record_key

_RAW_KEY_TYPES = (None, str, bytes, int, float, Decimal)
"""If a topic's ``key_type`` is one of these, Faust applies no default key serializer.

Unless the topic has an explicit serializer, Faust then accepts only str and bytes keys.
"""

_TEXT_KEY_TYPES = (None, str, bytes)
"""The values of a repartition topic's ``key_type`` for which string keys need no header.

``group_by`` adds a header with the key's type if the key cannot be decoded without it.
"""

_RECORDS_PER_TURN = 512
"""The number of records that ``group_by`` handles before it yields to the event loop.

Computing the new keys of this many records takes a few milliseconds.
"""


class RekeyedRecords(NamedTuple):
    """Records that ``group_by`` has given new keys, and that are ready to be forwarded.

    Fields:
        stop: The index in the input batch after the last record that was handled.
        keys, values, times_ms: The new keys, the encoded values and the event times of the records
            to forward.
        headers: Their original topics and their sort keys, as far as the target needs them.
    """

    stop: int
    keys: list[bytes | None]
    values: list[bytes | None]
    times_ms: list[int]
    headers: list[Any] | None


class _PlainField(NamedTuple):
    """Reads a field from the values of the class ``owner``, and encodes it as a key."""

    owner: type[Any]
    get: Callable[[Any], Any]
    encode_text: Callable[[str], Any]
    encode: Callable[[Any], Any]


class _EncodedKeyCache(dict[str, Any]):
    """A dict that maps each string key to its encoded form, which is computed on first access."""

    def __init__(self, encode: Callable[[Any], Any]) -> None:
        super().__init__()
        self._encode = encode

    def __missing__(self, key: str) -> Any:
        encoded = self[key] = self._encode(key)
        return encoded


class _RepartitionKeyEncoder:
    """Encodes the new keys of records that are sent to a repartition topic."""

    def __init__(self, target: Topic) -> None:
        self._name = target.get_topic_name()
        self._runtime = get_runtime(target.app)
        self._codecs, self._kind = target.codecs, target.schema.key_type
        serializer = target.schema.key_serializer or target.app.serializers.key_serializer
        self._is_raw = serializer in RAW
        self._is_join = isinstance(serializer, JoinKeyCodec)
        self._is_text = self._kind in _TEXT_KEY_TYPES and not self._is_join
        self.has_stock_codec = self._is_raw or is_json_serializer(serializer)
        self._warnings = AmbiguousKeyWarnings(
            self._runtime.context.diagnostics, "topic", self._name
        )
        self._has_one_form = self._is_raw and not is_typed_key_without_serializer(
            target.app.serializers, self._kind, serializer
        )
        """Whether the topic's codec writes equal keys alike, unless they are Faust's models."""
        self._forms = get_key_form_watch(self._runtime, self._name, self._warnings)

    def encode_key(self, key: Any) -> tuple[bytes | None, tuple[str, bytes] | None]:
        """Encode a new key for the repartition topic, and return (bytes, header).

        The header describes the key's type. It is None if the key can be decoded without it.

        Raises:
            SerializationError: The encoded key could be confused with a different key.
        """
        encode, cls = self._codecs.encode_key, key.__class__
        is_plain = (cls is str and self._is_text) or key is None or cls is bytes
        if is_plain or not (self.has_stock_codec or self._is_join):
            return encode(key), None
        check_key_lossless(key)
        if self._is_join:  # Its codec only decodes. Text is co-partitioned with most topics.
            raw = to_record_key(encode_canonical_key(key))
            return raw, build_key_header(self._name, key, self._warnings)
        if isinstance(key, set | frozenset) and str in map(type, cast("set[Any]", key)):
            raw = encode_canonical_key(
                key
            )  # The order of strings in a set differs between processes.
        else:
            raw = cast("bytes", encode(key))
        if cls is not str and (not self._has_one_form or isinstance(key, ModelT)):
            self._forms.add(key, raw)
        return raw, None if self._decodes_without_header(key, raw) else build_key_header(
            self._name, key, self._warnings
        )

    def _decodes_without_header(self, key: Any, raw: bytes) -> bool:
        """Return whether a repartitioned key can be sent without a header that gives its type.

        ``raw`` is the encoded ``key``. In general, the header is needed if decoding ``raw``
        would give a different value or type. The exceptions are Faust's untyped keys, and state
        that is stored under converted keys.
        """
        if self._kind is None and (not self._is_raw or isinstance(key, str | ModelT)):
            return True  # As in Faust, a topic without a key type has bytes or JSON values.
        try:
            found = self._codecs.decode_key(raw)
        except KeyDecodeError:
            return False
        if found.__class__ is key.__class__:
            return found == key and str(found) == str(key)
        was_written = isinstance(key, str) or not self._is_raw or self._kind not in _RAW_KEY_TYPES
        is_converted = not isinstance(found, str) or self._kind is str
        return self._runtime.context.facts.has_converted_keys and was_written and is_converted

    def encode_without_header(self, key: Any) -> Any:
        """Encode a repartition key for a bulk send, which cannot attach record headers.

        Some keys can be decoded only with a header that gives their type. For such a key, return
        `_NEEDS_HEADER` instead of the bytes.
        """
        raw, header = self.encode_key(key)
        return raw if header is None else _NEEDS_HEADER

    @property
    def string_encoder(self) -> Callable[[str], Any]:
        """A faster equivalent of `encode_without_header` for string keys."""
        return self._codecs.encode_key if self._is_text else self.encode_without_header


class Repartitioner:
    """Forwards the records of a stream to a topic under new keys."""

    def __init__(self, stream: Any, key: Any, target: Any) -> None:
        self.target = target
        self._stream = stream
        self._declared_key = key
        self._key = build_key_function(key)
        for source in get_topic_names(stream.channel):
            get_runtime(stream.app).graph.key_functions[source, str(target)] = self._key
        self._is_one_by_one = False
        """Whether records must be forwarded one by one instead of in bulk.

        This is necessary if the key function is async, or if the new keys need a header that gives
        their type.
        """

    @cached_property
    def _key_encoder(self) -> _RepartitionKeyEncoder | None:
        """The encoder for the new keys, if the target is an internal repartition topic.

        The value is None for a user's topic, which encodes keys with its own codec.
        """
        target = self.target
        if not isinstance(target, Topic) or not target.is_stock:
            return None
        is_own = str(target) in get_runtime(target.app).context.topology.repartition_topics
        return _RepartitionKeyEncoder(target) if is_own else None

    @cached_property
    def _names_topics(self) -> bool:
        """Whether each record needs a header with its original topic."""
        target = self.target
        return isinstance(target, Topic) and needs_topic_header(target.app, str(target))

    async def forward(self, event: Any, value: Any) -> None:
        """Forward one record to the target topic under its new key.

        An exception here counts as a failure to process that record.
        """
        key, new_keys = await maybe_async(self._key(value)), self._key_encoder
        at_s = get_inherited_time(event) if isinstance(event, RecordEvent) else None
        named = [build_topic_header(event.message.topic)] if self._names_topics else []
        if new_keys is None:
            options: dict[str, Any] = {}
            if named:
                options["headers"] = [*(event.message.headers or ()), *named]
            await event.forward(self.target, key=key, timestamp=at_s, **options)
            return
        await self.target.resolve_key_quoting()
        await self.target.sender.topic_creator.ensure_topic(str(self.target))
        try:
            raw, header = new_keys.encode_key(key)
        except (TypeError, ValueError) as error:
            raise wrap_encoding_error(str(self.target), key, value, error) from error
        headers = [*(event.message.headers or ()), *([header] if header else ()), *named]
        await event.forward(self.target, key=raw, timestamp=at_s, headers=headers)

    def can_forward_in_bulk(self, batch: InFlightBatch) -> bool:
        """Return whether the batch's values can be forwarded in bulk, without re-encoding them."""
        source, target = cast("Topic", self._stream.channel), self.target
        return (
            batch.run.headers is None
            and not self._is_one_by_one
            and source.is_stock
            and source.selection is None
            and isinstance(target, Topic)
            and target.app is source.app
            and target.accepts_encoded_records
        )

    def rekey_records(self, batch: InFlightBatch, start: int, stop: int) -> RekeyedRecords:
        """Compute the new keys of a batch's records from ``start`` to ``stop``, for a bulk send.

        The method stops before a record that cannot be forwarded in bulk. The caller must process
        that record alone.

        Raises:
            Exception: The key function failed after it had sent a record or written to a table.
        """
        run, stop = batch.run, min(start + _RECORDS_PER_TURN, stop)
        keys = self._read_plain_keys(run.values[start:stop]) if self._plain_field else []
        if start + len(keys) < stop:
            keys += self._call_key_function(batch, start + len(keys), stop)
        stop = start + len(keys)
        values, times_ms = run.values[start:stop], run.event_times[start:stop]
        writer, name = self.target.sender.sort_keys, self.target.get_topic_name()
        headers = writer.build_headers(name, run, start, stop) if name in writer.topics else None
        if self._names_topics and keys:  # Records without headers have the same original topic.
            named = build_topic_header(find_original_topic(self.target.app, run, start))
            headers = [[named, *each] for each in headers] if headers else [[named]] * len(keys)
        if _SKIPPED not in keys:
            return RekeyedRecords(stop, keys, values, times_ms, headers)
        is_forwarded = [key is not _SKIPPED for key in keys]
        return RekeyedRecords(
            stop,
            [*compress(keys, is_forwarded)],
            [*compress(values, is_forwarded)],
            [*compress(times_ms, is_forwarded)],
            headers and [*compress(headers, is_forwarded)],
        )

    @cached_property
    def _plain_field(self) -> _PlainField | None:
        """The means to read the new keys, if no code of the application takes part in that."""
        source, new_keys = cast("Topic", self._stream.channel), self._key_encoder
        registry: Any = source.app.serializers
        kind: Any = source.schema.value_type
        if (
            new_keys is None
            or not new_keys.has_stock_codec
            or not is_json_serializer(source.schema.value_serializer or registry.value_serializer)
            or type(registry) is not Registry
            or (get := _build_plain_getter(self._declared_key, kind)) is None
        ):
            return None
        return _PlainField(
            kind or dict, get, new_keys.string_encoder, new_keys.encode_without_header
        )

    def _read_plain_keys(self, values: list[bytes | None]) -> list[bytes | None]:
        """Return the new keys of the leading ``values`` that need no event."""
        cls, get, encode_text, encode = cast("_PlainField", self._plain_field)
        decode = self._stream.channel.codecs.decode_value
        keys: list[bytes | None] = []
        known: dict[str, Any] = {}
        for raw in values:
            try:
                if (value := decode(raw)).__class__ is not cls:
                    if value is not None:  # Such as models in a topic without a type.
                        self._plain_field = None
                    break
                if (new := get(value)).__class__ is not str:
                    key = encode(new)
                elif (key := known.get(new)) is None:
                    key = known[new] = encode_text(new)
            except Exception:  # noqa: BLE001 - it is raised again, with the record's event
                break
            if key.__class__ is not bytes and key is not None:
                break
            keys.append(key)
        return keys

    def _call_key_function(self, batch: InFlightBatch, start: int, stop: int) -> list[bytes | None]:
        """Return the new keys up to the first record that cannot be forwarded in bulk."""
        stream, make_key, run = self._stream, self._key, batch.run
        source = cast("Topic", stream.channel)
        decode, (encode, known) = source.read_only_decoder, self._create_key_encoders()
        gate = source.cursor.gate
        keys: list[bytes | None] = []
        for index in range(start, stop):
            # The key function may read the current event.
            event = stream.current_event = RecordEvent(source, batch, index, None)
            current_event_ref.set(CurrentRecordWeakRef(event))
            new = key = _NEEDS_SLOW_PATH
            try:
                event.value = decode(run.values[index])
                new = make_key(event.value)
                key = known[new] if new.__class__ is str else encode(new)
            except Skip:
                key = _SKIPPED
            except Exception:
                # The caller repeats a failed record alone, so that the error is attributed to it.
                # That is not possible after a send or write.
                if not event.has_no_sends_or_writes:
                    raise
            if key.__class__ is not bytes and key is not None and key is not _SKIPPED:
                self._is_one_by_one |= key is _NEEDS_HEADER
                self._discard_key_result(new)
                break
            if event.held_values:
                event.held_values.store_changes(event)
            event.live = False
            if gate.oversized:
                gate.hooks.check_oversized()
            keys.append(key)
        return keys

    def _create_key_encoders(self) -> tuple[Callable[[Any], Any], _EncodedKeyCache]:
        """Return a function that encodes a record's new key, and an empty cache for string keys.

        The cache is a dict that encodes each string key on its first lookup.
        """
        new_keys = self._key_encoder
        if new_keys is None:
            encode = self.target.codecs.encode_key
            return encode, _EncodedKeyCache(encode)
        return new_keys.encode_without_header, _EncodedKeyCache(new_keys.string_encoder)

    def _discard_key_result(self, key: Any) -> None:
        """Discard ``key``, a result of the user's key function, when it cannot be used in bulk.

        Records are normally forwarded in bulk. This record will be forwarded on its own instead,
        and the key function will then be called again.

        If ``key`` is awaitable, the key function is async. In that case, all further records are
        also forwarded one by one.
        """
        if isawaitable(key):
            self._is_one_by_one = True
            if iscoroutine(key):
                key.close()


_NEEDS_SLOW_PATH: Any = object()
"""A sentinel used in place of a new key: ``group_by`` must forward this record alone.

Other records are forwarded in bulk.
"""

_NEEDS_HEADER: Any = object()
"""A sentinel that replaces a new key if that key needs a header to describe its type.

Such a record cannot be repartitioned in bulk.
"""

_SKIPPED: Any = object()
"""A sentinel that replaces a record's new key if the key function raised `Skip`."""


def build_key_function(key: Any, operation: str = "group_by") -> Callable[[Any], Any]:
    """Turn the user's ``key`` argument into a function from a record's value to its new key.

    ``key`` may be a model field, a field name such as ``"address.city"``, or a function.
    ``operation`` is the name of the method that the user called, for the error message.

    Raises:
        ConfigError: ``key`` is not a model field, a field name or a function.
    """
    if _is_stock_field(key):
        # Faust's `getattr` would build this getter again for each value.
        return attrgetter(".".join(reversed([*key._parents_path()])))  # noqa: SLF001 - Faust's own
    if isinstance(key, FieldDescriptorT):
        return key.getattr
    if isinstance(key, str):
        return lambda value: reduce(_get_field, key.split("."), value)
    if not callable(key):
        raise ConfigError(
            f"{operation}() got {key!r} as its key. No records were processed. Pass a function, "
            "the name of a field, or a field of a faust.Record."
        )
    return key


def _build_plain_getter(key: Any, kind: Any) -> Callable[[Any], Any] | None:
    """Return the key function for values of the type ``kind``, if it runs no application code.

    Without a type, the function is for dicts.
    """
    cls = key.__class__
    if kind is None:
        if cls is itemgetter:
            return key
        return itemgetter(key) if cls is str and "." not in key else None
    names = [*(list_plain_record_fields(kind) or find_flat_struct_fields(kind))]
    if cls is str:
        return attrgetter(key) if key in names and not issubclass(kind, Mapping) else None
    get: Any = build_key_function(key)
    is_plain = get.__class__ is attrgetter and all(name in names for name in get.__reduce__()[1])
    return get if is_plain else None


def _is_stock_field(key: Any) -> bool:
    """Return whether ``key`` is a Faust model field with Faust's standard ``getattr``.

    Such a field can be read with a plain `attrgetter`, which is faster.
    """
    return isinstance(key, FieldDescriptor) and type(key).getattr is FieldDescriptor.getattr


def _get_field(value: Any, name: str) -> Any:
    if isinstance(value, Mapping):
        return cast("Mapping[str, Any]", value)[name]
    return getattr(value, name)


def build_concurrency_error(agent: str, operation: str) -> ConfigError:
    """Return the error for a concurrent agent that calls ``group_by`` or ``through``."""
    remedy = "send() the records to the topic, and have another agent read it"
    if operation == "group_by":
        remedy = "repartition outside the agent: @app.agent(app.group_by(topic, key, name=...))"
    return ConfigError(
        f"The agent {agent} has a concurrency above 1, so it cannot use stream.{operation}(). It "
        f"has processed no records. Remove that call, and {remedy}. See "
        "'onceflow docs repartitioning'."
    )


def derive_repartition_topic(source: Any, name: str, partitions: int | None, prefix: str) -> Any:
    """Declare the repartition topic of ``Stream.group_by``."""
    app, runtime, agent = source.app, get_runtime(source.app), source.app.agents.get(prefix)
    if runtime.context.has_id_in_stream_topics:
        prefix = f"{app.conf.id}-{prefix}" if prefix else app.conf.id
    derived = _derive_prefixed_topic(source, name, partitions, prefix)
    if agent is not None and runtime.topic_creator.inherited_counts:
        tables = runtime.graph.get_agent_topics_and_tables(agent).tables
        partitioned = [each for each in tables if not getattr(each, "is_global", False)]
        changelogs = [str(each.changelog_topic_name) for each in partitioned]
        runtime.topic_creator.inherit_count_of_tables(str(derived), changelogs)
    return derived


def _derive_prefixed_topic(source: Any, name: str, partitions: int | None, prefix: str) -> Any:
    app, schema = source.app, source.schema
    if get_schema_aware_codec(schema.key_serializer) is not None:
        # The new key has no schema there, and needs none.
        schema = copy(schema)
        schema.key_type, schema.key_serializer = None, "json"
    derived = source.derive(
        topics=[format_source_name(source.topics)],
        schema=schema,
        prefix=f"{prefix}-" if prefix and not source.has_prefix else "",
        suffix=f"-{name}{REPARTITION_SUFFIX}",
        partitions=partitions or app.conf.topic_partitions,
        internal=True,
        config=REPARTITION_CONFIG,
    )
    if not partitions:  # the topic may keep any partition count that it has
        clear_declared_partition_counts(app, derived.topics)
    get_runtime(app).context.topology.repartition_topics.update(derived.topics)
    get_runtime(app).graph.sortable.update(derived.topics)
    declare_original_topic(source, str(derived))
    return derived


def declare_group_by(app: Any, source: Any, key: Any, name: str, partitions: int | None) -> Any:
    """Declare a repartition topic and the agent that writes it; see `App.group_by`."""
    topic = app.topic(source) if isinstance(source, str) else source
    if not isinstance(topic, Topic) or not topic.topics or topic.join_tables:
        raise ConfigError(
            f"app.group_by() takes a topic, but got {source!r}. No records were "
            "processed. Pass app.topic(...), a topic name, or the result of app.join()."
        )
    build_key_function(key)
    agent = f"{format_source_name(topic.topics)}-{name}"
    runtime, grouping = get_runtime(app), (key, partitions)
    is_declared = agent in app.agents
    if is_declared and runtime.graph.groupings.get(agent) != grouping:
        raise ConfigError(
            f"The topic {topic} is already grouped by {name}, with a different key= or "
            "partitions=. No records were processed. Pass the same arguments in both places (for "
            "example, one key function that both modules import), or use a different name=."
        )
    known = app.agents[agent].channel if is_declared else topic
    if {*known.topics} != {*topic.topics} or known.selection != topic.selection:
        raise ConfigError(
            f"The repartition topics of {topic} and of {known} would have the same name, but "
            "other records. No records were processed. For one of them, use a different name=."
        )
    prefix, other_prefix = get_group_by_topic_prefixes(runtime.context)
    target = _derive_prefixed_topic(topic, name, partitions, prefix)
    if not topic.has_prefix:
        runtime.context.topology.other_names[str(target)] = other_prefix + str(target).removeprefix(
            prefix
        )
    if is_declared:  # by another module
        return target
    runtime.graph.groupings[agent] = grouping
    check_forwarding_serializers(topic, target)
    runtime.graph.add_forwarding_edges(target.topics, topic.topics)

    async def repartition(stream: Any) -> None:
        async for _ in stream.sent_on(target, key):
            pass

    app.agent(topic, name=agent)(repartition)
    return target


async def forward_unchanged(
    event: RecordEvent, topic: str, key: bytes | None, partition: int | None, headers: Any
) -> None:
    """Forward a record's original value bytes and event time to ``topic``."""
    sender, at_s = get_sender(event.app), event.known_timestamp
    if topic not in sender.existing:
        await sender.topic_creator.ensure_topic(topic)
    value = event.batch.run.values[event.index]
    timestamp = None if at_s is None else InheritedEventTime(at_s)
    try:
        sender.send(topic, key, value, partition, timestamp, headers)
    except ProducerFull:
        await sender.pace.retry_while_full(
            partial(sender.send, topic, key, value, partition, timestamp, headers)
        )


def readdress_key_header(event: RecordEvent, target: str, *, keeps_keys: bool = False) -> list[Any]:
    """Return a record's headers, adjusted for forwarding the record to the topic ``target``.

    A repartitioned record may have a `KEY_HEADER`, from which its exact key is restored. The
    header's value starts with a topic name, and is valid only in that topic. If the header
    names the record's current topic, the name is replaced with ``target``. The record also keeps
    its original topic.

    With ``keeps_keys``, a replayed dead letter keeps the idempotency keys of its original. That is
    right only if no code of the application has run for it, which could have used those keys.
    """
    # The header that gives the key's type starts with the name of the topic in which it is valid.
    own, headers = f"{event.batch.run.topic} ".encode(), event.batch.run.headers
    found = [
        (name, f"{target} ".encode() + value.removeprefix(own))
        if name in (KEY_HEADER, KEY_ORIGIN_HEADER) and value and value.startswith(own)
        else (name, value)
        for name, value in (headers[event.index] if headers else None) or ()
        if keeps_keys or name != KEY_ORIGIN_HEADER
    ]
    if needs_topic_header(event.app, target):
        original = find_original_topic(event.app, event.batch.run, event.index)
        found = [each for each in found if each[0] != TOPIC_HEADER]
        found.append(build_topic_header(original))
    return found
