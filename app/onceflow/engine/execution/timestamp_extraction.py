"""Takes the event time of records out of their values: ``app.topic("rides", time="at")``.

A run gets its `event_times` as soon as it has arrived. A topic whose event times are Kafka's
timestamps costs nothing. A record without a value has the time that it was sent with, and moves no
clock.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import UTC, tzinfo
from functools import cached_property
from itertools import compress
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final, NamedTuple, get_origin
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import msgspec
from faust.models import Record
from faust.types.models import FieldDescriptorT

from onceflow.columns.json_decoding import REFUSED
from onceflow.columns.timestamps import UNITS, event_ms, events_ms
from onceflow.engine.clients.faust_internals import model_fields
from onceflow.engine.execution.batch_slicing import part_of, picked
from onceflow.engine.execution.event import RecordRef, TimingEvent, current_event_ref
from onceflow.engine.execution.stream_reader import Batch
from onceflow.engine.execution.subscription import Subscription, explained
from onceflow.engine.execution.timestamp_propagation import header_times, stated_times
from onceflow.engine.serde.json_codec import is_json, is_member
from onceflow.errors import ConfigError, DeserializationError
from onceflow.ids import Stamp

if TYPE_CHECKING:
    from onceflow.kafka.records import Run

_UNKNOWN_MS: Final = -1
"""The time of a record without one, as in Kafka. It moves no clock."""


class TimeSource(NamedTuple):
    """Where the event time of a topic's records is, as a program says it; see `onceflow.App.topic`.

    Fields:
        place: a field, with dots where it is within others, or a function of the value.
        unit: of numbers, one of `UNITS`; None finds it by their size.
        zone: the name of the zone of times that name none.
    """

    place: str | Callable[[Any], Any]
    unit: str | None
    zone: str

    @classmethod
    def given(cls, place: Any, unit: str | None, zone: str) -> TimeSource:
        """Check what the program gave."""
        if isinstance(place, FieldDescriptorT):
            place = field_path(place)
        wrong = ""
        if inspect.iscoroutinefunction(place):
            wrong = (
                "the function must be a plain `def`, not an `async def`, because timestamps are "
                "extracted synchronously"
            )
        elif not (callable(place) or (isinstance(place, str) and all(place.split(".")))):
            wrong = "expected a field name or a function of the value"
        elif unit not in {None, *UNITS}:
            wrong = f"unknown time_unit={unit!r}; use one of {', '.join(UNITS)}"
        if wrong:
            raise ConfigError(
                f"time={place!r}: {wrong}. No records were processed. See app/docs/event-time.md."
            )
        return cls(place, unit, zone)


def field_path(field: FieldDescriptorT[Any]) -> str:
    """Return the dotted path of a field such as ``Change.source.ts_ms``."""
    return field.field if field.parent is None else f"{field_path(field.parent)}.{field.field}"


def take_times(run: Run, times: Mapping[str, TopicTime]) -> None:
    """Give the records of a run the event times that are in them or in their headers.

    Args:
        run: as Kafka has it.
        times: `TopicRegistry.times`.
    """
    if run.topic in times:
        times[run.topic].take(run)
    elif run.headers is not None:
        run.event_times = stated_times(run, header_times(run))


def note_time(times: dict[str, TopicTime], topic: Subscription, source: TimeSource) -> None:
    """Let the records of a topic have the times that are in them, for all who read it."""
    made = TopicTime(topic, source)
    for name in topic.topics:
        known = times.setdefault(name, made)
        if known.source != source:
            raise ConfigError(
                f"The topic {name} is declared twice with different time=, time_unit= or "
                f"time_zone= (time={known.source.place!r} and time={source.place!r}). All readers "
                "of a topic must use the same event time. No records were processed. Pass the same "
                "arguments in both places (for example, one function that both modules import), or "
                "omit them in one declaration."
            )


class _Quick(NamedTuple):
    """Reads a part of a value; ``place`` returns the time in what ``decode`` returns."""

    decode: Callable[[Any], Any]
    place: Callable[[Any], Any]


class TopicTime:
    """Takes the event times of one topic's records out of their values.

    Fields:
        source: where they are.
    """

    def __init__(self, topic: Subscription, source: TimeSource) -> None:
        self.source = source
        self._topic = topic
        self._names = source.place.split(".") if isinstance(source.place, str) else []
        self._zone = _zone(source.zone)
        if self._names:
            _check_field(topic.value_type, self._names[0])

    @cached_property
    def _quick(self) -> _Quick | None:
        """How the time is read without making the value; None if that is not enough."""
        topic, names = self._topic, self._names
        model = topic.value_type
        if not (names and topic.is_stock and (model is None or _are_members(model, names))):
            return None
        schemas = topic.codecs.schemas
        if schemas is not None and schemas.values is not None:
            return _Quick(schemas.values.read_plain, self._within)
        if not is_json(topic.schema.value_serializer or topic.app.serializers.value_serializer):
            return None
        kind: Any = Any
        for name in reversed(names):
            # The names in the JSON may be no identifiers.
            kind = msgspec.defstruct("Part", [("part", kind)], rename={"part": name}, gc=False)
        return _Quick(
            msgspec.json.Decoder(kind).decode, attrgetter(".".join(["part"] * len(names)))
        )

    @cached_property
    def _reading(self) -> tuple[Callable[[Any], Any], Callable[[Run], Any]]:
        return self._topic.reading()

    def take(self, run: Run) -> None:
        """Give the records of a run their event times, once."""
        if run.kafka_timestamps is not run.event_times:
            return
        in_headers = header_times(run)
        sent_ms = stated_times(run, in_headers)
        if in_headers is None and None not in run.values:
            run.event_times, run.untimed = self._times(run, sent_ms)
            return
        # A deletion has no fields, and `dlq replay --time` overrides them.
        in_value = [
            value is not None and not (stated and stated.is_override)
            for value, stated in zip(run.values, in_headers or [None] * len(run), strict=True)
        ]
        found = list[int]()
        if any(in_value):
            found, run.untimed = self._times(picked(run, in_value), [*compress(sent_ms, in_value)])
        left = iter(found)
        columns = zip(in_value, sent_ms, strict=True)
        run.event_times = [next(left) if each else at_ms for each, at_ms in columns]

    def _times(self, run: Run, sent_ms: list[int]) -> tuple[list[int], Mapping[int, Exception]]:
        """Return the event times of records, and by offset why some have none."""
        try:
            return events_ms(self._moments(run), self.source.unit, self._zone, sent_ms), {}
        except Exception:  # noqa: BLE001 - found again with the record that is to blame
            return self._one_by_one(run, sent_ms)

    def _moments(self, run: Run) -> list[Any]:
        """Return what the records have as their times."""
        if self._quick is not None:
            return [*map(self._quick.place, map(self._quick.decode, run.values))]
        return self._found(run, self._decoded(run))

    def _decoded(self, run: Run) -> list[Any]:
        decode, values_of = self._reading
        return [*map(decode, values_of(run))]

    def _found(self, run: Run, values: list[Any]) -> list[Any]:
        """Return what decoded values have as their times."""
        place = self.source.place
        if not callable(place):
            return [*map(self._within, values)]
        found: list[Any] = []
        batch, before = Batch(run, Stamp(0, 0), readers=0), current_event_ref.set(None)
        try:
            for index, value in enumerate(values):
                # The function may want the key or the headers.
                event = TimingEvent(self._topic, batch, index, [run.offsets[index]])
                event.value = value
                current_event_ref.set(RecordRef(event))
                found.append(place(value))
        finally:
            current_event_ref.reset(before)
        return found

    def _within(self, value: Any) -> Any:
        for name in self._names:
            value = _member(value, name)
        return value

    def _one_by_one(self, run: Run, sent_ms: list[int]) -> tuple[list[int], dict[int, Exception]]:
        times_ms, untimed = list[int](), dict[int, Exception]()
        for index, offset in enumerate(run.offsets):
            try:
                times_ms.append(self._time(part_of(run, index, index + 1), sent_ms[index]))
            except ConfigError:
                raise
            except Exception as error:  # noqa: BLE001 - loop root: the record is to blame
                times_ms.append(_UNKNOWN_MS)
                untimed[offset] = explained(self._topic, run.values[index], error)
        return times_ms, untimed

    def _time(self, record: Run, sent_ms: int) -> int:
        """Return the event time of a single record."""
        if self._quick is not None:
            # What fails here may still be read as a whole, or say better what is wrong.
            with suppress(*REFUSED):
                [moment] = self._moments(record)
                return event_ms(moment, self.source.unit, self._zone, sent_ms)
        values = self._decoded(record)
        try:
            [moment] = self._found(record, values)
            return event_ms(moment, self.source.unit, self._zone, sent_ms)
        except ConfigError:
            raise
        except Exception as error:
            why = str(error) if isinstance(error, ValueError) else repr(error)
            message = (
                f"the record has no event time: {why}. {self._topic} extracts it from the value "
                f"with time={self.source.place!r}; fix that argument or the record"
            )
            raise DeserializationError(message) from error


def _are_members(model: Any, names: list[str]) -> bool:
    """Return whether each field of a path is in the JSON under its name, with the same value."""
    for name in names:
        if not is_member(model, name):
            return False
        model = model._options.descriptors[name].type  # noqa: SLF001 - Faust's description of the class
        if (get_origin(model) or model) in {dict, Mapping}:
            break
    return True


def _check_field(model: Any, name: str) -> None:
    """Check that a model has a field."""
    if isinstance(model, type) and issubclass(model, Record) and not hasattr(model, name):
        fields = ", ".join(model_fields(model))
        raise ConfigError(
            f"time={name!r}: {model.__name__} has no such field. No records were processed. Use "
            f"one of {fields}."
        )


def _member(value: Any, name: str) -> Any:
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


def _zone(name: str) -> tzinfo:
    """Return the zone of a name."""
    if name == "UTC":
        return UTC
    try:
        return ZoneInfo(name)
    except (ZoneInfoNotFoundError, ValueError, OSError, TypeError) as error:
        raise ConfigError(
            f"Unknown time_zone={name!r}. No records were processed. Use an IANA name such as "
            '"Europe/Berlin". If the name is correct, install the tzdata package.'
        ) from error
