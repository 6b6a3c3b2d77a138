"""Decides whether the event time of a record that is sent can be its Kafka timestamp.

Kafka counts retention from a record's timestamp, not from its arrival, and rejects timestamps far
from its clock. An event time that is unfit for this travels in a header, and the record gets the
present timestamp. A timestamp that the program gives is replaced only where the application would
lose a record that it reads itself.

What an application sends to its own windows is as old as its cause. Otherwise a window's result of
last week would move the windows behind it to today.
"""

from __future__ import annotations

from collections.abc import Container, Iterable
from enum import Enum, auto
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import orjson

from onceflow.environment import env
from onceflow.kafka.records import Headers
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.clients.topic_creation import Declarations
    from onceflow.kafka.records import Run

log = EventLogger(__name__)

EVENT_TIME: Final = "onceflow-event-time"
"""Header with a topic and a time in milliseconds. It has no meaning in other topics, because
programs may pass headers on."""

_OVERRIDE: Final = "override"
"""Third item of the header if its time takes the place of the one in the value (``time=``)."""


class InheritedTime(float):
    """The event time of an input record in seconds, as the default ``timestamp=`` of a send.

    The class tells it from a timestamp that the program gave, also behind Faust's own functions.
    """

    __slots__ = ()


class TimeOrigin(Enum):
    """Where the time of a record that is sent comes from."""

    PROGRAM = auto()
    """The program gave it as ``timestamp=``."""
    KAFKA = auto()
    """It is the Kafka timestamp of the input record, or the documented one of a result."""
    EVENT = auto()
    """It is an event time that has not been a Kafka timestamp."""


class TimestampRules:
    """Chooses between timestamp and header, and warns once per topic of what readers may miss.

    Fields:
        caused: topics that the application fills itself, and whose times move windows. Records
            that are sent there without a timestamp have the time of their cause.
        read: the topics that the application reads.
    """

    def __init__(self, declarations: Declarations, read: Container[str]) -> None:
        self.caused: set[str] = set()
        self.read = read
        self._declarations = declarations
        self._told: set[tuple[str, LogEvent]] = set()

    def needs_header(self, topic: str, age_ms: float, origin: TimeOrigin) -> bool:
        """Return whether a time, negative in age if it is ahead, cannot be the timestamp."""
        declarations, is_given = self._declarations, origin is TimeOrigin.PROGRAM
        kept_ms = declarations.kept_ms.get(topic)
        if kept_ms == 0:  # The broker sets the timestamps.
            return topic in self.caused
        if age_ms < 0:
            is_refused = -age_ms > declarations.timestamp_ahead_ms(topic)
            return is_refused and (not is_given or topic in self.caused)
        if kept_ms is None:
            return topic in self.caused and age_ms > env.time() * 1000  # before 1970
        if origin is TimeOrigin.EVENT:
            return age_ms > kept_ms
        return age_ms > declarations.oldest_ms[topic] and (not is_given or topic in self.read)

    def result_header(self, topic: str, at_ms: int) -> Headers | None:
        """Return the headers of a result if its time cannot be its timestamp, else None."""
        age_ms = env.time() * 1000 - at_ms
        if not self.needs_header(topic, age_ms, TimeOrigin.KAFKA):
            self.note_timestamp(topic, age_ms)
            return None
        self.note_header(topic, TimeOrigin.KAFKA)
        return [HeaderTime(at_ms).header(topic)]

    def note_header(self, topic: str, origin: TimeOrigin) -> None:
        """Warn of a time in the header if the program or another reader expects a timestamp."""
        is_expected = origin is TimeOrigin.PROGRAM or topic not in self.read
        if is_expected and self._is_first(topic, LogEvent.TIMESTAMP_REPLACED):
            log.warning(
                LogEvent.TIMESTAMP_REPLACED,
                topic=topic,
                meaning="the topic's retention would delete records with these timestamps early, "
                "or its timestamp settings do not allow them; the records have the current time "
                f"as their timestamp, and their event time in the header {EVENT_TIME}",
                action="if other consumers need the event time as the timestamp, raise the "
                "topic's retention.ms and timestamp limits",
            )

    def note_timestamp(self, topic: str, age_ms: float) -> None:
        """Warn of a timestamp that has used up more than half of the topic's retention."""
        retention_ms = self._declarations.retention_ms.get(topic)
        if retention_ms is None or age_ms <= retention_ms / 2:
            return
        if self._is_first(topic, LogEvent.TIMESTAMP_NEAR_RETENTION):
            log.warning(
                LogEvent.TIMESTAMP_NEAR_RETENTION,
                topic=topic,
                age_s=round(age_ms / 1000),
                retention_s=retention_ms // 1000,
                meaning="Kafka counts retention from a record's timestamp, so it deletes this "
                "record early, and within minutes if it is older than the retention",
                action="raise the topic's retention.ms, or send without a timestamp and declare "
                "the topic with time=",
            )

    def _is_first(self, topic: str, event: LogEvent) -> bool:
        is_first = (topic, event) not in self._told
        self._told.add((topic, event))
        return is_first


class HeaderTime(NamedTuple):
    """The event time in the headers of a record, and whether it overrides the one in its value."""

    at_ms: int
    is_override: bool = False

    def header(self, topic: str) -> tuple[str, bytes]:
        """Return the header for a record of a topic."""
        return EVENT_TIME, orjson.dumps([topic, self.at_ms, *[_OVERRIDE] * self.is_override])


def header_time(topic: str, headers: Headers | None) -> HeaderTime | None:
    """Return the event time that the headers of a record state for its topic."""
    value = next((value for name, value in reversed(headers or ()) if name == EVENT_TIME), None)
    try:
        found: Any = None if value is None else orjson.loads(value)
    except ValueError:  # another program has a header of this name
        return None
    match found:
        case [str(name), int(at_ms), *rest] if name == topic:
            return HeaderTime(at_ms, rest == [_OVERRIDE])
        case _:
            return None


def without_time(topic: str, headers: Iterable[tuple[str, bytes | None]]) -> Headers:
    """Return headers without those that state an event time for this topic."""
    return [each for each in headers if each[0] != EVENT_TIME or not header_time(topic, [each])]


def header_times(run: Run) -> list[HeaderTime | None] | None:
    """Return the times in the headers of a run's records; None if no record has the header."""
    if EVENT_TIME not in {name for headers in run.headers or () for name, _ in headers or ()}:
        return None
    return [header_time(run.topic, headers) for headers in run.headers or ()]


def stated_times(run: Run, in_headers: list[HeaderTime | None] | None) -> list[int]:
    """Return the times that records were sent with: that of the header, or Kafka's timestamp."""
    if in_headers is None:
        return run.kafka_timestamps
    columns = zip(in_headers, run.kafka_timestamps, strict=True)
    return [at_ms if found is None else found.at_ms for found, at_ms in columns]


def resent(
    topic: str, timestamp_ms: int | None, headers: Headers, oldest_ms: int | None
) -> tuple[int | None, Headers]:
    """Return the timestamp and headers of a record that is written to its own topic again.

    ``oldest_ms`` is that of the topic in `Declarations.oldest_ms`.
    """
    if timestamp_ms is None or timestamp_ms < 0 or oldest_ms is None:
        return timestamp_ms, headers
    if env.time() * 1000 - timestamp_ms <= oldest_ms:
        return timestamp_ms, headers
    if header_time(topic, headers) is None:
        headers = [*headers, HeaderTime(timestamp_ms).header(topic)]
    return None, headers
