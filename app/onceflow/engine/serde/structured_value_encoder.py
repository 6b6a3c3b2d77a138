"""Encodes the values of topics whose value type is a class, container or union.

Such a type is called *structured*. Examples are a dataclass and ``list[Order]``. The encoding
depends on who reads the topic:

- If this application reads the topic with a structured type, all fields of an object are
  encoded. A warning is logged if the application would decode it as a different value.
- Otherwise only an object's public fields are encoded, as in Faust.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any, Protocol, cast

from faust.types import AppT, ModelT, SchemaT, TopicT

from onceflow.engine.context.worker_context import get_context
from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.serialization.libraries.external_form import OutputValueFormat, SerializedFieldSet
from onceflow.serialization.models.model_decoding import ModelReader, is_structured_type
from onceflow.serialization.models.plain_data_conversion import (
    PlainDataConverter,
    may_contain_custom_objects,
)
from onceflow.serialization.topics.flat_structs import get_flat_struct_encoder
from onceflow.serialization.topics.json_codec import (
    convert_unsupported_json_value,
    is_json_first_codec,
    is_json_serializer,
    write_json,
)
from onceflow.serialization.topics.round_trip import (
    JSON_TYPES,
    DeclaredInputType,
    contains_instance_of,
    find_round_trip_difference,
)
from onceflow.serialization.topics.structured_type_codecs import (
    get_model_reader,
    needs_model_reader,
)


def needs_topic_value_encoder(kind: Any) -> bool:
    """Return whether values of type ``kind`` need this module's encoder instead of Faust's.

    That is the case if Faust cannot read the type, and the type declares its fields or item types.
    Dataclasses and ``list[Order]`` qualify. Faust models and a bare ``dict`` do not.
    """
    return needs_model_reader(kind) and is_structured_type(kind)


class _TopicWithJoinInputs(Protocol):
    """A topic object that represents a stream-stream join.

    Its attribute ``given`` holds the join's input topics.
    """

    given: Mapping[str, TopicT]


def iter_input_topics(app: AppT) -> Iterator[Any]:
    """Yield the topics that the application's agents and running streams read.

    An agent's topic is included even before the agent runs.
    """
    for topic in (*[agent.channel for agent in app.agents.values()], *app.topics):
        if hasattr(topic, "given"):  # the inputs of a join
            yield from cast("_TopicWithJoinInputs", topic).given.values()
        elif isinstance(topic, TopicT):
            yield topic


def find_reader_schema(app: AppT, topic: str) -> SchemaT | None:
    """Return the Faust schema with which this application reads a topic.

    Return None unless the value type is structured, such as a dataclass or ``list[Order]``.
    """
    schemas = (each.schema for each in iter_input_topics(app) if topic in each.topics)
    return next((each for each in schemas if needs_topic_value_encoder(each.value_type)), None)


def get_schema_for_sends(app: AppT, schema: SchemaT, topic: str) -> SchemaT:
    """Return the Faust schema to use when sending to a topic.

    ``schema`` is the sender's own schema, and is normally returned. But a sender that gives
    only the topic's name has no value type or serializer. The app may declare the same topic
    elsewhere with a structured value type, such as a dataclass. The schema of that
    declaration is then returned instead.
    """
    if schema.value_type is not None or schema.value_serializer:
        return schema
    described = get_context(app).described.get(topic)
    found = find_reader_schema(app, topic) or (described.schema if described else schema)
    return found if needs_topic_value_encoder(found.value_type) else schema


class TopicValueEncoder:
    """Encodes the values of a topic that has a structured value type, such as a dataclass.

    Args:
        app: the application.
        topic: the topic's name.
        serializer: the topic's codec; None for the default.
        decoder_of: takes a type, and returns a function that decodes the topic's values into that
            type.
    """

    def __init__(
        self,
        app: AppT,
        topic: str,
        serializer: Any,
        decoder_of: Callable[[Any], Callable[[bytes | None], Any]],
    ) -> None:
        self._app = app
        self._topic = topic
        self._serializer = serializer or app.serializers.value_serializer
        self._is_json = is_json_serializer(self._serializer)
        self._needs_json = is_json_first_codec(self._serializer)
        self._decoder_of = decoder_of
        self._decode: Callable[[bytes | None], Any] | None = None
        self._reader: DeclaredInputType | None = None
        self._readers_seen = -1
        self._context = get_context(app)
        self._dropped: set[str] = set()
        self._public_form = PlainDataConverter(dropped=self._dropped)

    def encode(self, value: Any) -> bytes | None:
        """Encode a record value.

        Raises:
            TypeError: a part of the value cannot be encoded.
        """
        if self._is_json and (encode_flat := get_flat_struct_encoder(value.__class__)):
            # A flat struct has no hidden fields, and its own class reads it back unchanged.
            reader = self._find_type_read_by_app()
            if (reader is None or reader.kind is value.__class__) and (text := encode_flat(value)):
                return text
        if value is None or isinstance(value, (bytes, ModelT)):
            return self._dumps(value)
        reader = self._find_type_read_by_app()
        if reader is None:
            return self._encode_public_fields(value)
        encoded = self._encode_with_converter(value, _WHOLE_JSON)
        if reader.classes and contains_instance_of(value, reader.classes):
            decode = self._decode = self._decode or self._decoder_of(reader.kind)
            self._check_round_trip(reader, value, lambda: decode(encoded))
        return encoded

    def _encode_public_fields(self, value: Any) -> bytes | None:
        encoded = self._encode_with_converter(value, self._public_form)
        if self._dropped:
            self._warn_of_omitted_fields(self._dropped)
        return encoded

    def encode_with_round_trip_check(
        self, encode: Callable[[Any], bytes | None], value: Any
    ) -> bytes | None:
        """Encode a value, and warn if the application would not read it back unchanged.

        The argument ``encode`` is the encoder of a Schema Registry format. The errors are the same
        as for `TopicValueEncoder.encode`.
        """
        reader = self._find_type_read_by_app()
        if reader is not None and contains_instance_of(value, reader.classes):
            model = cast("ModelReader", get_model_reader(reader.kind))
            self._check_round_trip(reader, value, lambda: model.build(_WHOLE_NATIVE(value)))
        return encode(value)

    def _dumps(self, value: Any) -> bytes | None:
        return self._app.serializers.dumps_value(None, value, serializer=self._serializer)

    def _encode_with_converter(self, value: Any, form: PlainDataConverter) -> bytes | None:
        if self._is_json:
            members = value if value.__class__ in JSON_TYPES else form(value)
            return write_json(members, partial(convert_unsupported_json_value, form))
        if self._needs_json:
            return self._dumps(form(value))
        try:
            return self._dumps(value)  # The codec may know the class, as pickle does.
        except TypeError:
            if not may_contain_custom_objects(value):
                raise
        return self._dumps(form(value))

    def _find_type_read_by_app(self) -> DeclaredInputType | None:
        app = self._app
        if self._reader is None and self._readers_seen != len(app.agents) + len(app.topics):
            self._readers_seen = len(app.agents) + len(app.topics)
            schema = find_reader_schema(app, self._topic)
            self._reader = (
                None if schema is None else DeclaredInputType.from_type(schema.value_type)
            )
        return self._reader

    def _check_round_trip(
        self, reader: DeclaredInputType, sent: Any, read: Callable[[], Any]
    ) -> None:
        """Report if ``read`` does not return the value that was sent.

        The change may be deliberate, as with a serializer that rounds, so the value is still sent.
        """
        diagnostics = self._context.diagnostics
        if not diagnostics.is_wanted(DiagnosticKind.VALUE_CHANGES_IN_TRANSIT, self._topic):
            return
        name = sent.__class__.__name__
        try:
            place = find_round_trip_difference(reader, sent, read(), name)
            problem = None if place is None else f"{place} arrives with another value"
        except Exception as error:  # noqa: BLE001 - a validator's error is for the reader to handle
            # pydantic's messages also quote the input, which may be confidential.
            problem = f"it cannot be deserialized ({str(error).partition(' [type=')[0]})"
        if problem is not None:
            diagnostics.report(
                DiagnosticKind.VALUE_CHANGES_IN_TRANSIT,
                topic=self._topic,
                value_type=name,
                problem=problem,
                meaning=f"a {name} was sent, but this application does not read it back as it was",
            )

    def _warn_of_omitted_fields(self, dropped: set[str]) -> None:
        if self._context.diagnostics.is_wanted(DiagnosticKind.PRIVATE_FIELDS_OMITTED, self._topic):
            self._context.diagnostics.report(
                DiagnosticKind.PRIVATE_FIELDS_OMITTED,
                topic=self._topic,
                fields=sorted(dropped),
                meaning="fields whose names begin with an underscore are not published",
            )


_WHOLE_JSON = PlainDataConverter(SerializedFieldSet.ALL)
_WHOLE_NATIVE = PlainDataConverter(SerializedFieldSet.ALL, OutputValueFormat.NATIVE)
