"""The consuming side of a topic: tracks the read position, and decodes records.

This module also builds the error messages for values that cannot be decoded.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from operator import attrgetter
from reprlib import repr as shown
from typing import Any, Generic, cast

from faust import Topic as FaustTopic
from faust.agents import current_agent
from faust.exceptions import ValueDecodeError
from faust.models import Record
from faust.serializers.schemas import Schema
from faust.types import TP, AppT, ChannelT, HeadersArg, Message
from faust.types.tuples import ConsumerMessage

from onceflow.engine.api_types import K, V
from onceflow.engine.execution.cursor import SubscriptionCursor
from onceflow.engine.execution.gate import get_delivery_gate
from onceflow.engine.execution.key_origins import KEY_ORIGIN_HEADER
from onceflow.engine.execution.original_topics import TOPIC_HEADER, find_original_topic
from onceflow.engine.execution.record_selection import (
    RecordSelection,
    SelectedValues,
    SelectionError,
)
from onceflow.engine.serde.key_codecs import KEY_HEADER, decode_key_header
from onceflow.engine.serde.structured_value_encoder import (
    get_schema_for_sends,
    needs_topic_value_encoder,
)
from onceflow.engine.serde.topic_codecs import TopicCodecs, build_topic_codecs, build_value_encoder
from onceflow.errors import ConfigError
from onceflow.kafka.backlog import ORIGIN_HEADER
from onceflow.kafka.records import RecordRun
from onceflow.public_names import repr_error
from onceflow.serialization.json_parsing import read_json
from onceflow.serialization.topics.json_codec import is_json_serializer
from onceflow.serialization.topics.sent_objects import call_faust_encoder
from onceflow.serialization.topics.structured_type_codecs import get_model_reader

_SCHEMA_METHODS = (
    "loads_value",
    "loads_key",
    "dumps_value",
    "dumps_key",
    "on_dumps_key_prepare_headers",
    "on_dumps_value_prepare_headers",
)


def is_default_faust_schema(schema: Any) -> bool:
    """Return whether a schema overrides none of Faust's encoding and decoding methods."""
    cls = type(schema)
    return all(getattr(cls, name) is getattr(Schema, name) for name in _SCHEMA_METHODS)


RESTORE_HEADER = "onceflow-restored-from"
"""Marks a record that a restore has appended to its topic again. It has the original's position."""

_NOT_FORWARDED = KEY_HEADER, KEY_ORIGIN_HEADER, ORIGIN_HEADER, RESTORE_HEADER, TOPIC_HEADER


def build_message(app: AppT, run: RecordRun, index: int) -> Message:
    """Build Faust's message object for one record of a `RecordRun`."""
    headers = run.headers[index] if run.headers is not None else ()
    message = ConsumerMessage(
        find_original_topic(app, run, index),
        run.number,
        run.offsets[index],
        run.event_times[index] / 1000.0,
        0,
        cast(
            "HeadersArg",
            [each for each in headers if each[0] not in _NOT_FORWARDED] if headers else [],
        ),
        run.keys[index],
        run.values[index],
        None,
        tp=TP(run.topic, run.number),
        generation_id=app.consumer_generation_id,
    )
    message.tracked = True
    return message


class LazyMessages:
    """A sequence of Faust messages for polled records. Each message is created on access."""

    __slots__ = ("_app", "_run")

    def __init__(self, app: AppT, run: RecordRun) -> None:
        self._app = app
        self._run = run

    def __len__(self) -> int:
        return len(self._run)

    def __getitem__(self, index: int) -> Message:
        return build_message(self._app, self._run, index)


_values_of: Callable[[RecordRun], list[bytes | None]] = attrgetter("values")


class SubscribedTopic(FaustTopic, Generic[K, V]):
    """A Faust topic that receives its records in batches.

    All streams over this topic object share one read position (`SubscriptionCursor`).
    """

    _cursor: SubscriptionCursor | None = None
    _owner = ""
    handovers = 0
    """How often this subscription has been kept for the next instance of an agent."""
    selection: RecordSelection | None = None
    """The ``select=`` function. Derived topics have none, because they get only its records."""

    def __init__(self, app: AppT, **options: Any) -> None:
        super().__init__(app, **options)
        self._codecs: TopicCodecs | None = None
        # What this subscription's records have accessed. The first access is reported as an edge.
        self.used_tables: set[str] = set()
        self.written_tables: set[str] = set()
        self.output_topics: set[str] = set()
        self.is_stock = is_default_faust_schema(self.schema)

    def _clone(self, **options: Any) -> ChannelT:
        clone = cast("SubscribedTopic", super()._clone(**options))
        clone.selection = self.selection
        return clone

    def _compile_decode(self) -> None:
        """Do nothing: streams decode records themselves, without Faust's message decoder."""

    @property
    def codecs(self) -> TopicCodecs:
        """The functions that decode and encode this topic's keys and values."""
        if self._codecs is None:
            if not self.is_stock:
                raise ConfigError(
                    f"The schema {type(self.schema).__name__} of topic {self} overrides the loads "
                    "or dumps methods, which need one message object per record. Such a topic "
                    "supports sends, reading single records and take(), but not batches(), joins "
                    "or table.follow(). No records were processed. Move the decoding into a codec "
                    "(faust.Codec) and pass it as value_serializer=."
                )
            self._codecs = build_topic_codecs(self.app, self.schema, self)
        return self._codecs

    def reading(self) -> tuple[Callable[[Any], Any], Callable[[RecordRun], Any]]:
        """Return the two functions ``(decode, values_of)`` that decode this topic's values.

        ``values_of`` takes a batch of records (`RecordRun`), and returns one undecoded item per
        record. ``decode`` turns one item into the value. Reading the item of a record that
        ``select=`` excludes raises `Unselected`.
        """
        decode, values_of = self.get_value_decoders()
        if self.selection is None:
            return decode, values_of
        return decode, partial(SelectedValues, self.selection, values_of)

    def get_value_decoders(self) -> tuple[Callable[[Any], Any], Callable[[RecordRun], Any]]:
        """Return the functions of `reading`, for records that are known to be selected."""
        if self.is_stock:
            get_model_reader(self.schema.value_type)  # rejects a type that cannot be decoded
            return self.codecs.decode_value, _values_of
        return self._load_value, partial(LazyMessages, self.app)

    def prepare_value(
        self, value: Any, value_serializer: Any, schema: Any = None, headers: Any = None
    ) -> tuple[Any, Any]:
        """Encode a value for Faust's send methods, with the same encoding that `codecs` uses."""
        if is_default_faust_schema(schema or self.schema):
            sent = get_schema_for_sends(self.app, schema or self.schema, str(self))
            if needs_topic_value_encoder(sent.value_type):
                encode = build_value_encoder(
                    self.app, schema or self.schema, str(self), value_serializer
                )
                return encode(value), headers
        return call_faust_encoder(super().prepare_value, value, value_serializer, schema, headers)

    def _load_value(self, message: Message) -> Any:
        if message.value is None and self.schema.allow_empty:
            return None
        return self.schema.loads_value(self.app, message, loads=self.app.serializers.loads_value)

    def key_of(self, run: RecordRun, index: int) -> Any:
        if run.headers is not None:
            for name, header in run.headers[index] or ():
                key = decode_key_header(run.topic, header or b"") if name == KEY_HEADER else None
                if key is not None:
                    return key
        if self.is_stock:
            return (self._codecs or self.codecs).decode_key(run.keys[index])
        message = build_message(self.app, run, index)
        return self.schema.loads_key(self.app, message, loads=self.app.serializers.loads_key)

    @property
    def cursor(self) -> SubscriptionCursor:
        """The read position of this subscription, shared by the actors that iterate it."""
        if self._cursor is None:
            gate = get_delivery_gate(self.app)
            self._cursor = SubscriptionCursor(
                gate, owner=self._owner, decode_key=self.key_of, selection=self.selection
            )
            gate.add(self._cursor)
        return self._cursor

    def get_owner(self) -> str:
        """Return the name of the agent that reads this subscription, or "" if no agent does."""
        return self._owner if self._cursor is None else self._cursor.owner

    def set_owner(self, agent: str) -> None:
        """Name the agent that reads this subscription. Records may arrive before it starts to."""
        self._owner = agent
        if self._cursor is not None:
            self._cursor.owner = agent

    def __aiter__(self) -> ChannelT:
        channel = cast("SubscribedTopic", super().__aiter__())
        if channel is not self and (agent := current_agent()) is not None:
            channel.set_owner(agent.name)
        return channel

    @property
    def is_read(self) -> bool:
        return self._cursor is not None

    def use_cursor_outside_epochs(self, cursor: SubscriptionCursor) -> None:
        """Let this topic's readers run independently of transactions, as reply topics do.

        Commits do not wait for these readers. ``cursor`` tracks their read position.
        """
        self._cursor = cursor

    async def throw(self, exc: BaseException) -> None:
        """Raise an exception in the stream that iterates over this topic object.

        Args:
            exc: The exception to raise.
        """
        self._throw(exc)

    def _throw(self, exc: BaseException) -> None:
        self.cursor.throw(exc)

    def forget_cursor(self) -> None:
        """Discard the read position, so that the next access to `cursor` creates a new object."""
        self._cursor = None

    def on_stop_iteration(self) -> None:
        """Do nothing when a loop over this topic ends: an agent's next loop continues from there.

        With ``isolated_partitions``, Faust would unregister the subscription.
        """


def explain_decode_error(
    channel: SubscribedTopic, value: bytes | None, error: Exception
) -> Exception:
    """Return an exception that explains why a value could not be decoded, and what to do.

    Return ``error`` unchanged if the cause is unknown.
    """
    if isinstance(error, SelectionError):
        return error
    message = (
        f"the record is a tombstone (it has no value), and {channel} does not accept tombstones. "
        "Declare the topic with allow_empty=True; the agent then receives None for a tombstone"
        if value is None
        else _diagnose_decode_error(channel, value, error)
    )
    if channel.selection is None and (other := _find_reader_of_other_type(channel)):
        message = (
            f"{message or repr_error(error)}. Agent {other} reads this topic with another type. If "
            "the topic has several event types, give each app.topic() a select=; filter() runs "
            "only after decoding. See 'onceflow docs event-types'"
        )
    if message is None:
        return error
    explanation = ValueDecodeError(message)
    explanation.__cause__ = error
    return explanation


def _find_reader_of_other_type(channel: SubscribedTopic) -> str | None:
    """Return the name of an agent that decodes the records of ``channel`` differently."""
    agents = cast("Mapping[str, Any]", channel.app.agents)
    # The channel of an agent in key order is a copy of its input.
    inputs = {name: getattr(each, "input", each.channel) for name, each in agents.items()}
    names = {*channel.topics, *getattr(inputs.get(channel.get_owner()), "topics", ())}
    for name, topic in inputs.items():
        is_typed = isinstance(topic, SubscribedTopic) and topic.value_type not in (None, bytes)
        if is_typed and topic.value_type != channel.value_type and names & {*topic.topics}:
            return name
    return None


def _diagnose_decode_error(channel: SubscribedTopic, value: bytes, error: Exception) -> str | None:
    if isinstance(error.__cause__, KeyError) and b'"__faust"' in value:
        return (
            f"the record's __faust field names the class {error.__cause__}, which this application "
            f"does not define; another program wrote the record. Set value_type= on {channel} to "
            "your own Record class with the same fields"
        )
    if not is_json_serializer(
        channel.schema.value_serializer or channel.app.serializers.value_serializer
    ):
        return None
    try:
        document = read_json(value)
    except ValueError:
        if not value.startswith(b"\0"):
            return None
        return (
            "the value is not JSON and begins with a zero byte, as the Schema Registry wire format "
            f"does. Set value_serializer= on {channel} to a serializer that reads that format. See "
            "'onceflow docs schema-registry'"
        )
    model: Any = channel.schema.value_type
    is_model = isinstance(model, type) and issubclass(model, Record)
    return _describe_model_mismatch(model, document) if is_model else None


def _describe_model_mismatch(model: Any, document: Any) -> str | None:
    """Describe why a JSON document does not fit a model, or return None if that is unknown."""
    name = model.__name__
    if not isinstance(document, dict):
        return f"{name} expects a JSON object, but the value is {shown(document)}"
    if "self" in document:
        return (
            "the record has a field 'self', which faust.Record does not support, so it cannot be "
            f"deserialized as {name}. Declare the topic without value_type=; the agent then "
            "receives dicts"
        )
    needed = [each.input_name for each in model._options.descriptors.values() if each.required]  # noqa: SLF001 - Faust's description of the class
    missing = [each for each in needed if each not in document]
    if not missing:
        return None
    return (
        f"the record lacks required fields of {name}: {', '.join(missing)} (its fields: "
        f"{', '.join(document) or 'none'}). Change {name} to match the record, or give the missing "
        "fields defaults"
    )
