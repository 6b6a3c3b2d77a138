"""Extracts event times from record values, for ``app.topic("rides", time="at")``.

The times are extracted as soon as the records are polled. Topics without ``time=`` use Kafka's
timestamps and need no extraction. A tombstone has no value, so it keeps the time that it was sent
with and does not advance the watermark.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property, partial
from itertools import compress
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final, NamedTuple, get_origin

import msgspec
from faust.models import Record
from faust.types.models import FieldDescriptorT

from onceflow.columns.record_field_decoding import DECODE_ERRORS
from onceflow.columns.timestamp_parsing import (
    UNITS,
    UnknownZone,
    Zone,
    load_time_zone,
    parse_event_time,
    parse_event_times,
)
from onceflow.decisions.topic_patterns import for_each_topic
from onceflow.engine.context.faust_internals import model_fields
from onceflow.engine.context.worker_context import get_context
from onceflow.engine.execution.batch_slicing import filter_record_run, slice_record_run
from onceflow.engine.execution.local_time_guard import LocalTimeGuard, TimeUse
from onceflow.engine.execution.output_timestamp_policy import (
    get_header_or_kafka_times,
    parse_time_headers,
)
from onceflow.engine.execution.record_event import (
    CurrentRecordWeakRef,
    TimestampExtractorEvent,
    current_event_ref,
)
from onceflow.engine.execution.stream_reader import InFlightBatch
from onceflow.engine.execution.topic_subscription import SubscribedTopic, explain_decode_error
from onceflow.errors import ConfigError, DeserializationError
from onceflow.ids import AttemptId
from onceflow.observe.logs import EventLogger
from onceflow.public_names import repr_error
from onceflow.serialization.topics.json_codec import is_direct_json_field, is_json_serializer

if TYPE_CHECKING:
    from onceflow.kafka.records import RecordRun

log = EventLogger(__name__)

_UNKNOWN_MS: Final = -1
"""The placeholder for a missing timestamp, as in Kafka. It does not advance the watermark."""


class EventTimeExtractionSpec(NamedTuple):
    """The ``time=``, ``time_unit=`` and ``time_zone=`` arguments of `onceflow.App.topic`.

    Fields:
        locator: a field name, a dotted path to a nested field, or a function of the value.
        unit: the unit of numeric times, one of `UNITS`; None infers it from their magnitude.
        zone: the time zone of times that do not specify one; None if it is unknown.
    """

    locator: str | Callable[[Any], Any]
    unit: str | None
    zone: str | None

    @classmethod
    def from_arguments(
        cls, locator: Any, unit: str | None, zone: str | None
    ) -> EventTimeExtractionSpec:
        """Build a spec from a topic's timestamp extraction options.

        ``locator`` is the ``time=`` argument: a field, a field name, or a function of the record's
        value. ``unit`` is the ``time_unit=`` argument. Raise `ConfigError` if either is invalid.
        """
        if isinstance(locator, FieldDescriptorT):
            locator = format_field_path(locator)
        wrong = ""
        if inspect.iscoroutinefunction(locator):
            wrong = (
                "the function must be a plain `def`, not an `async def`, because timestamps are "
                "extracted synchronously"
            )
        elif not (callable(locator) or (isinstance(locator, str) and all(locator.split(".")))):
            wrong = "expected a field name or a function of the value"
        elif unit not in {None, *UNITS}:
            wrong = f"unknown time_unit={unit!r}; use one of {', '.join(UNITS)}"
        if wrong:
            raise ConfigError(
                f"time={locator!r}: {wrong}. No records were processed. "
                "See 'onceflow docs event-time'."
            )
        return cls(locator, unit, zone)


def format_field_path(field: FieldDescriptorT[Any]) -> str:
    """Return the dotted path of a field such as ``Change.source.ts_ms``."""
    return (
        field.field if field.parent is None else f"{format_field_path(field.parent)}.{field.field}"
    )


def assign_event_times(run: RecordRun, times: Mapping[str, TimestampExtractor]) -> None:
    """Set the event times of polled records from their values or headers.

    Args:
        run: the records as they were polled.
        times: maps each topic with ``time=`` to its extractor (`TopicRegistry.time_extractors`).
    """
    if run.topic in times:
        times[run.topic].assign_times(run)
    elif run.headers is not None:
        run.event_times = get_header_or_kafka_times(run, parse_time_headers(run))


def register_time_source(
    times: dict[str, TimestampExtractor], topic: SubscribedTopic, source: EventTimeExtractionSpec
) -> None:
    """Register a timestamp extractor, which applies to all readers of the records it selects."""
    extractor = TimestampExtractor(topic, source)

    def register(name: str) -> None:
        known = times.setdefault(name, extractor)
        if topic.selection is not None and not isinstance(known, SharedTopicExtractor):
            known = times[name] = SharedTopicExtractor(known)
            context = get_context(topic.app)
            context.topology.selectively_timed_topics.add(name)
            context.declaration_checks.append(partial(known.check_readers, name))
        if isinstance(known, SharedTopicExtractor):
            known = known.by_selection.setdefault(topic.selection, extractor)
        if known.source != source:
            raise ConfigError(
                f"The topic {name} is declared twice with different time=, time_unit= or "
                f"time_zone= (time={known.source.locator!r} and time={source.locator!r}). All "
                "readers of a topic must use the same event time. No records were processed. Pass "
                "the same arguments in both places (for example, one function that both modules "
                "import), or omit them in one declaration."
            )

    for_each_topic(topic.topics, register)


class _TimeFieldDecoder(NamedTuple):
    """Two functions that read a record's time field without decoding the whole value.

    ``decode`` parses the encoded value, and ``get_time`` takes the time from the result.
    """

    decode: Callable[[Any], Any]
    get_time: Callable[[Any], Any]


class TimestampExtractor:
    """Extracts the event times from the values of one topic's records.

    Fields:
        source: the location and format of the times.
    """

    def __init__(self, topic: SubscribedTopic, source: EventTimeExtractionSpec) -> None:
        self.source = source
        self._topic = topic
        self._names = source.locator.split(".") if isinstance(source.locator, str) else []
        self._zone = None if source.zone is None else load_time_zone(source.zone)
        self._guard = LocalTimeGuard(get_context(topic.app).diagnostics)
        if self._names:
            _check_time_field_exists(topic.value_type, self._names[0])

    @property
    def has_several_sources(self) -> bool:
        """Whether the topic has event types whose times are declared differently."""
        return False

    def set_uses(self, find_use: Callable[[str], TimeUse]) -> None:
        """Adopt what the current dataflow graph says about the times of each topic."""
        self._guard.set_uses(find_use)

    @cached_property
    def _partial_decoder(self) -> _TimeFieldDecoder | None:
        """A decoder that reads only the time field, or None if the whole value must be decoded."""
        topic, names = self._topic, self._names
        model = topic.value_type
        if not (names and topic.is_stock and (model is None or _is_plain_json_path(model, names))):
            return None
        schemas = topic.codecs.schemas
        if schemas is not None and schemas.values is not None:
            return _TimeFieldDecoder(schemas.values.read_plain, self._get_nested_field)
        if not is_json_serializer(
            topic.schema.value_serializer or topic.app.serializers.value_serializer
        ):
            return None
        kind: Any = Any
        for name in reversed(names):
            # The names in the JSON may be no identifiers.
            kind = msgspec.defstruct("Part", [("part", kind)], rename={"part": name}, gc=False)
        return _TimeFieldDecoder(
            msgspec.json.Decoder(kind).decode, attrgetter(".".join(["part"] * len(names)))
        )

    @cached_property
    def _value_decoders(self) -> tuple[Callable[[Any], Any], Callable[[RecordRun], Any]]:
        return self._topic.get_value_decoders()

    def assign_times(self, run: RecordRun) -> None:
        """Set the event times of polled records, unless the times are already set."""
        if run.kafka_timestamps is not run.event_times:
            return
        in_headers = parse_time_headers(run)
        sent_ms = get_header_or_kafka_times(run, in_headers)
        if in_headers is None and None not in run.values:
            run.event_times, run.untimed = self._extract_times(run, sent_ms)
            return
        # A deletion has no fields, and `dlq replay --time` overrides them.
        in_value = [
            value is not None and not (stated and stated.is_override)
            for value, stated in zip(run.values, in_headers or [None] * len(run), strict=True)
        ]
        found = list[int]()
        if any(in_value):
            found, run.untimed = self._extract_times(
                filter_record_run(run, in_value), [*compress(sent_ms, in_value)]
            )
        left = iter(found)
        columns = zip(in_value, sent_ms, strict=True)
        run.event_times = [next(left) if each else at_ms for each, at_ms in columns]

    def _extract_times(
        self, run: RecordRun, sent_ms: list[int]
    ) -> tuple[list[int], Mapping[int, Exception]]:
        """Extract the event time of each record in ``run``.

        ``sent_ms`` holds each record's Kafka timestamp, or the time in its event time header if
        it has one. These times resolve local times that daylight saving makes ambiguous.

        Returns:
            The event times in milliseconds, and a dict from offset to error. If a record's time
            cannot be extracted, the list has `_UNKNOWN_MS` for it, and the dict has its error.
        """
        unknown = UnknownZone()
        try:
            times_ms = parse_event_times(
                self._extract_raw_times(run), self.source.unit, self._zone or unknown, sent_ms
            )
        except Exception:  # noqa: BLE001 - found again with the record that is to blame
            return self._extract_times_one_by_one(run, sent_ms)
        if 0 < unknown.uses < len(run):
            return self._extract_times_one_by_one(run, sent_ms)
        if not unknown.uses and self._guard.count_if_usual(run):
            return times_ms, {}
        return self._reject_guesses(run, times_ms, range(unknown.uses), unknown)

    def _reject_guesses(
        self, run: RecordRun, times_ms: list[int], local: Sequence[int], zone: UnknownZone
    ) -> tuple[list[int], Mapping[int, Exception]]:
        """Take the time from the records that the guard fails; see `LocalTimeGuard.check`."""
        errors = {} if self._zone else self._guard.check(run, times_ms, local, zone.example)
        if errors:
            columns = zip(run.offsets, times_ms, strict=True)
            times_ms = [_UNKNOWN_MS if offset in errors else at_ms for offset, at_ms in columns]
        return times_ms, errors

    def _extract_raw_times(self, run: RecordRun) -> list[Any]:
        """Return each record's time as it appears in the value, before conversion to ms."""
        if self._partial_decoder is not None:
            return [
                *map(self._partial_decoder.get_time, map(self._partial_decoder.decode, run.values))
            ]
        return self._read_raw_times(run, self._decode_values(run))

    def _decode_values(self, run: RecordRun) -> list[Any]:
        decode, values_of = self._value_decoders
        return [*map(decode, values_of(run))]

    def _read_raw_times(self, run: RecordRun, values: list[Any]) -> list[Any]:
        """Extract each record's time from its decoded value, without converting it to ms.

        ``values`` holds the decoded values of the records in ``run``.
        """
        locator = self.source.locator
        if not callable(locator):
            return [*map(self._get_nested_field, values)]
        found: list[Any] = []
        batch, before = InFlightBatch(run, AttemptId(0, 0), readers=0), current_event_ref.set(None)
        try:
            for index, value in enumerate(values):
                # The function may want the key or the headers.
                event = TimestampExtractorEvent(self._topic, batch, index, [(run, index)])
                event.value = value
                current_event_ref.set(CurrentRecordWeakRef(event))
                found.append(locator(value))
        finally:
            current_event_ref.reset(before)
        return found

    def _get_nested_field(self, value: Any) -> Any:
        for name in self._names:
            value = _get_field_value(value, name)
        return value

    def _extract_times_one_by_one(
        self, run: RecordRun, sent_ms: list[int]
    ) -> tuple[list[int], dict[int, Exception]]:
        times_ms, untimed = list[int](), dict[int, Exception]()
        unknown, local = UnknownZone(), list[int]()
        for index, offset in enumerate(run.offsets):
            record, uses = slice_record_run(run, index, index + 1), unknown.uses
            try:
                times_ms.append(
                    self._extract_single_time(record, self._zone or unknown, sent_ms[index])
                )
            except ConfigError:
                raise
            except Exception as error:  # noqa: BLE001 - loop root: the record is to blame
                times_ms.append(_UNKNOWN_MS)
                untimed[offset] = explain_decode_error(self._topic, run.values[index], error)
            else:
                local += [index] * (unknown.uses > uses)
        times_ms, errors = self._reject_guesses(run, times_ms, local, unknown)
        return times_ms, {**untimed, **errors}

    def _extract_single_time(self, record: RecordRun, zone: Zone, sent_ms: int) -> int:
        """Extract the event time of a single record from its value.

        ``sent_ms`` is the time at which the record was sent. It helps to interpret an ambiguous
        event time, such as a local time that occurs twice when daylight saving ends.
        """
        if self._partial_decoder is not None:
            # If this fails, a full decode may still succeed, or give a better error.
            with suppress(*DECODE_ERRORS):
                [raw_time] = self._extract_raw_times(record)
                return parse_event_time(raw_time, self.source.unit, zone, sent_ms)
        values = self._decode_values(record)
        try:
            [raw_time] = self._read_raw_times(record, values)
            return parse_event_time(raw_time, self.source.unit, zone, sent_ms)
        except ConfigError:
            raise
        except Exception as error:
            why = str(error) if isinstance(error, ValueError) else repr_error(error)
            message = (
                f"the record has no event time: {why}. {self._topic} extracts it from the value "
                f"with time={self.source.locator!r}; fix that argument or the record"
            )
            raise DeserializationError(message) from error


class SharedTopicExtractor(TimestampExtractor):
    """Extracts the times of a topic with several event types, each by its own declaration.

    A record that no declaration selects has no time. A declaration without ``select=`` has the key
    None in ``by_selection``, and gets the records that no other selects.
    """

    def __init__(self, first: TimestampExtractor) -> None:
        topic = first._topic  # noqa: SLF001 - of the base class
        super().__init__(topic, first.source)
        self.by_selection = {topic.selection: first}

    @property
    def has_several_sources(self) -> bool:
        return len({each.source for each in self.by_selection.values()}) > 1

    def set_uses(self, find_use: Callable[[str], TimeUse]) -> None:
        for each in self.by_selection.values():
            each.set_uses(find_use)

    def check_readers(self, name: str) -> None:
        """Raise `ConfigError` if an agent may get records of the topic that have no time."""
        agents: Any = self._topic.app.agents
        for agent in () if None in self.by_selection else agents.values():
            topic = agent.channel
            is_reader = isinstance(topic, SubscribedTopic) and name in topic.topics
            if is_reader and topic.selection not in self.by_selection:
                raise ConfigError(
                    f"Agent {agent.name} reads {name} without time=, but another declaration has "
                    "time= for the records that it selects. All records of a partition share one "
                    "watermark, so they need event times alike. No records were processed. Pass "
                    "time= in each declaration. See 'onceflow docs event-types#event-time'."
                )

    def _extract_times(
        self, run: RecordRun, sent_ms: list[int]
    ) -> tuple[list[int], Mapping[int, Exception]]:
        times_ms, untimed = dict[int, int](), dict[int, Exception]()
        for selection in sorted(self.by_selection, key=lambda each: each is None):
            if selection is None:
                mask = [offset not in times_ms for offset in run.offsets]
            else:
                mask = selection.compute_mask(run)
            if not any(mask):
                continue
            part, extractor = filter_record_run(run, mask), self.by_selection[selection]
            found, errors = extractor._extract_times(part, [*compress(sent_ms, mask)])  # noqa: SLF001 - of the same class
            for offset, at_ms in zip(part.offsets, found, strict=True):
                if times_ms.setdefault(offset, at_ms) != at_ms:
                    times_ms[offset] = _UNKNOWN_MS
                    untimed[offset] = DeserializationError(
                        f"two declarations of {run.topic} select the record, and their time= give "
                        "it different event times; fix select= or time="
                    )
            untimed |= errors
        return [times_ms.get(offset, _UNKNOWN_MS) for offset in run.offsets], untimed


def _is_plain_json_path(model: Any, names: list[str]) -> bool:
    """Return whether a field can be read straight from JSON, without building the model.

    ``names`` is the path to the field, such as ``["source", "ts_ms"]``. The result is False
    if a model on that path could change the value, for example with a default or a coercion.
    """
    for name in names:
        if not is_direct_json_field(model, name):
            return False
        model = model._options.descriptors[name].type  # noqa: SLF001 - Faust's description of the class
        if (get_origin(model) or model) in {dict, Mapping}:
            break
    return True


def _check_time_field_exists(model: Any, name: str) -> None:
    """Raise `ConfigError` if a `faust.Record` model lacks the field."""
    if isinstance(model, type) and issubclass(model, Record) and not hasattr(model, name):
        fields = ", ".join(model_fields(model))
        raise ConfigError(
            f"time={name!r}: {model.__name__} has no such field. No records were processed. Use "
            f"one of {fields}."
        )


def _get_field_value(value: Any, name: str) -> Any:
    """Return a member of a mapping, or an attribute of an object."""
    is_there = name in value if isinstance(value, Mapping) else hasattr(value, name)
    if not is_there:
        has = (
            f"its fields: {', '.join(map(str, value)) or 'none'}"
            if isinstance(value, Mapping)
            else ""
        )
        message = f"the value has no field {name!r}; {has or f'it is {value!r:.80}'}"
        raise ValueError(message)
    return value[name] if isinstance(value, Mapping) else getattr(value, name)
