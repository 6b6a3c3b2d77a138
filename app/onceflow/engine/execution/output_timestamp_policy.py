"""Decides whether an output record's event time can be used as its Kafka timestamp.

Kafka counts retention from a record's timestamp, not from its arrival, so it may delete a
record with an old timestamp before anyone reads it. Kafka may also reject timestamps that
are far from its clock. So an event time that is too old, or too far in the future, is
sent in a header. The record's timestamp is then the current time.

An explicit ``timestamp=`` is normally sent unchanged. The exception is a topic that the
application itself reads. There, the time moves to the header if it is too old for the
topic. If the topic feeds the application's own windows, the time also moves if it is too
far in the future, or if the broker would overwrite the timestamp.

A record without ``timestamp=`` normally gets the current time. But if the topic may feed
the application's own windows, the record inherits the event time of its input record.
Otherwise the result of a window from last week would get today's time, and would advance
the downstream windows to today.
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
    from onceflow.engine.clients.topic_creation import TopicCreator
    from onceflow.kafka.records import RecordRun

log = EventLogger(__name__)

EVENT_TIME: Final = "onceflow-event-time"
"""The name of the header that carries a record's event time in milliseconds.

The header also names the topic for which it was written. It is ignored in other topics, because
programs may forward headers.
"""

_OVERRIDE: Final = "override"
"""A flag in the event time header that means "use the time in this header".

Without the flag, a topic with ``time=`` extracts the event time from the record's value instead.
"""


class InheritedEventTime(float):
    """An event time in seconds that a send inherits from its input record.

    The time is passed through Faust like an explicit ``timestamp=`` argument. This subclass
    of float lets the engine distinguish the two.
    """

    __slots__ = ()


class OutputTimestampOrigin(Enum):
    """The source of an output record's time."""

    PROGRAM = auto()
    """The program passed the time as ``timestamp=``."""
    KAFKA = auto()
    """The output record's time is the Kafka timestamp of its input record.

    This origin also applies when onceflow itself emits a result and sets its timestamp.
    """
    EVENT = auto()
    """The output record's time is an event time that was never a Kafka timestamp.

    For example, it was extracted from a field of the input record.
    """


class OutputTimestampPolicy:
    """Decides whether an event time is sent as the Kafka timestamp or in a header.

    Fields:
        inheriting_topics: the topics through which the application may feed its own windows. A
            record that is sent to such a topic without a timestamp inherits the event time
            of its input record.
        read: the topics that the application reads.
    """

    def __init__(self, topic_creator: TopicCreator, read: Container[str]) -> None:
        self.inheriting_topics = frozenset[str]()
        self.read = read
        self._topic_creator = topic_creator
        self._warned: set[tuple[str, LogEvent]] = set()

    def needs_event_time_header(
        self, topic: str, age_ms: float, origin: OutputTimestampOrigin
    ) -> bool:
        """Return whether an output record's time must go in a header instead of its timestamp.

        Kafka rejects a timestamp that is too far from the broker's clock, and may soon delete a
        record with an old timestamp. A header carries the time without these risks.

        Args:
            topic: The topic to which the record is sent.
            age_ms: How far the time is in the past. It is negative for a time in the future.
            origin: Where the time comes from, such as an explicit ``timestamp=``.
        """
        creator, is_given = self._topic_creator, origin is OutputTimestampOrigin.PROGRAM
        safe_ms = creator.safe_age_ms.get(topic)
        if safe_ms == 0:  # The broker sets the timestamps.
            return topic in self.inheriting_topics
        if age_ms < 0:
            is_refused = -age_ms > creator.timestamp_ahead_ms(topic)
            return is_refused and (not is_given or topic in self.inheriting_topics)
        if safe_ms is None:
            return topic in self.inheriting_topics and age_ms > env.time() * 1000  # before 1970
        if origin is OutputTimestampOrigin.EVENT:
            return age_ms > safe_ms
        return age_ms > creator.oldest_ms[topic] and (not is_given or topic in self.read)

    def build_result_headers(self, topic: str, at_ms: int) -> Headers | None:
        """Return the headers for an output record whose event time is ``at_ms``, or None.

        An event time is normally sent as the Kafka timestamp, and the result is then None.
        If the time is unsuitable, for example too old for the topic, the result is a header
        that carries the time instead. In both cases, the call may log a warning.
        """
        age_ms = env.time() * 1000 - at_ms
        if not self.needs_event_time_header(topic, age_ms, OutputTimestampOrigin.KAFKA):
            self.warn_if_near_retention(topic, age_ms)
            return None
        self.warn_timestamp_replaced(topic, OutputTimestampOrigin.KAFKA)
        return [EventTimeHeader(at_ms).to_header(topic)]

    def warn_timestamp_replaced(self, topic: str, origin: OutputTimestampOrigin) -> None:
        """Warn, once per topic, that a record was sent with the current time as its timestamp.

        This happens when the record's event time does not suit the topic's retention or
        timestamp limits. The event time is then sent in a header.

        An app that reads the topic itself gets the event time from that header. So for such a
        topic, the warning is logged only if an explicit ``timestamp=`` was replaced.
        """
        is_expected = origin is OutputTimestampOrigin.PROGRAM or topic not in self.read
        if is_expected and self._is_first_warning(topic, LogEvent.TIMESTAMP_REPLACED):
            log.warning(
                LogEvent.TIMESTAMP_REPLACED,
                topic=topic,
                meaning="the topic's retention would delete records with these timestamps early, "
                "or its timestamp settings do not allow them; the records have the current time "
                f"as their timestamp, and their event time in the header {EVENT_TIME}",
                action="if other consumers need the event time as the timestamp, raise the "
                "topic's retention.ms and timestamp limits",
            )

    def warn_if_near_retention(self, topic: str, age_ms: float) -> None:
        """Warn if a record's timestamp is older than half of the topic's retention time."""
        retention_ms = self._topic_creator.retention_ms.get(topic)
        if retention_ms is None or age_ms <= retention_ms / 2:
            return
        if self._is_first_warning(topic, LogEvent.TIMESTAMP_NEAR_RETENTION):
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

    def _is_first_warning(self, topic: str, event: LogEvent) -> bool:
        is_first = (topic, event) not in self._warned
        self._warned.add((topic, event))
        return is_first


class EventTimeHeader(NamedTuple):
    """The content of a record's ``onceflow-event-time`` header.

    ``at_ms`` is the event time. If ``is_override`` is true, it takes precedence over the time that
    ``time=`` extracts from the value.
    """

    at_ms: int
    is_override: bool = False

    def to_header(self, topic: str) -> tuple[str, bytes]:
        """Encode this event time as a Kafka header (name, value) for a record sent to ``topic``."""
        return EVENT_TIME, orjson.dumps([topic, self.at_ms, *[_OVERRIDE] * self.is_override])


def parse_time_header(topic: str, headers: Headers | None) -> EventTimeHeader | None:
    """Parse the event time header of a record in ``topic``. Return None if there is none.

    The header names the topic for which it was written. Programs may forward headers, so a
    header that names another topic is ignored.
    """
    value = next((value for name, value in reversed(headers or ()) if name == EVENT_TIME), None)
    try:
        found: Any = None if value is None else orjson.loads(value)
    except ValueError:  # another program has a header of this name
        return None
    match found:
        case [str(name), int(at_ms), *rest] if name == topic:
            return EventTimeHeader(at_ms, rest == [_OVERRIDE])
        case _:
            return None


def strip_time_header(topic: str, headers: Iterable[tuple[str, bytes | None]]) -> Headers:
    """Return ``headers`` without the event time headers that were written for ``topic``.

    Each event time header names the topic to which it applies. Headers for other topics are kept.
    """
    return [
        each for each in headers if each[0] != EVENT_TIME or not parse_time_header(topic, [each])
    ]


def parse_time_headers(run: RecordRun) -> list[EventTimeHeader | None] | None:
    """Return the event time from the header of each polled record.

    Return None if no record has an event time header.
    """
    if EVENT_TIME not in {name for headers in run.headers or () for name, _ in headers or ()}:
        return None
    return [parse_time_header(run.topic, headers) for headers in run.headers or ()]


def get_header_or_kafka_times(
    run: RecordRun, in_headers: list[EventTimeHeader | None] | None
) -> list[int]:
    """Return each record's time from its event time header, or else its Kafka timestamp."""
    if in_headers is None:
        return run.kafka_timestamps
    columns = zip(in_headers, run.kafka_timestamps, strict=True)
    return [at_ms if found is None else found.at_ms for found, at_ms in columns]


def prepare_resend_time(
    topic: str, timestamp_ms: int | None, headers: Headers, oldest_ms: int | None
) -> tuple[int | None, Headers]:
    """Return the timestamp and headers for sending a record to its original topic again.

    ``oldest_ms`` is the maximum age of a record for that topic (see
    `TopicCreator.oldest_ms`). A record within that age keeps its timestamp.

    For an older record, the returned timestamp is None, so the record gets the current time.
    The original timestamp goes into an event time header, unless the record already has such
    a header.
    """
    if timestamp_ms is None or timestamp_ms < 0 or oldest_ms is None:
        return timestamp_ms, headers
    if env.time() * 1000 - timestamp_ms <= oldest_ms:
        return timestamp_ms, headers
    if parse_time_header(topic, headers) is None:
        headers = [*headers, EventTimeHeader(timestamp_ms).to_header(topic)]
    return None, headers
