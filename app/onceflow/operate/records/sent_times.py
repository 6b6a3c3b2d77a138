"""Keeps Kafka from deleting or restamping the records that ``topic send`` gives a time.

Kafka counts retention from a record's timestamp. So a time that does not suit the topic travels in
the header that workers use for the same purpose. Only onceflow reads that header.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import Final

from onceflow.decisions.harms import Harm, HarmName
from onceflow.engine.clients.topic_creation import max_safe_record_age_ms
from onceflow.engine.context.worker_context import wall_ms
from onceflow.engine.execution.output_timestamp_policy import (
    EVENT_TIME,
    EventTimeHeader,
    parse_time_header,
)
from onceflow.engine.runtime.topology_description import describe_topology
from onceflow.errors import ConfigError
from onceflow.kafka.records import Headers
from onceflow.operate.target_app import CommandTarget
from onceflow.text_sanitizing import format_duration

_AHEAD_CONFIG: Final = "message.timestamp.after.max.ms"
_YEAR_10000_MS: Final = 253_402_300_800_000


@dataclass(eq=False, kw_only=True)
class SentTimePlacer:
    """Chooses between the timestamp and the header, for the time of each record.

    Fields:
        oldest_ms: The age from which the topic deletes or rejects a record; None without a limit.
        ahead_ms: How far in the future a timestamp may be; None without a limit.
        is_restamped: Whether the broker replaces all timestamps.
        is_read_by_app: Whether the application that the command names reads the topic.
        is_accepted: Whether the user wants the timestamps despite the retention.
    """

    topic: str
    oldest_ms: int | None
    ahead_ms: int | None
    is_restamped: bool
    is_read_by_app: bool
    is_accepted: bool
    report: Callable[[str], None]
    _has_reported: bool = False

    def place_time(
        self, line: int, time_ms: int | None, headers: Headers | None
    ) -> tuple[int | None, Headers | None]:
        """Return the timestamp and the headers of a record, or raise `ConfigError`."""
        if time_ms and time_ms >= _YEAR_10000_MS:
            raise ConfigError(f"The time of line {line} is after the year 9999. Correct it.")
        if time_ms and self.ahead_ms is not None and time_ms - wall_ms() > self.ahead_ms:
            raise ConfigError(
                f"The time of line {line} is more than {format_duration(self.ahead_ms / 1000)} in "
                f"the future, so {self.topic} would reject the record. Correct the time or its "
                f"zone, or raise the topic's {_AHEAD_CONFIG}."
            )
        if time_ms is None or self.is_accepted:
            return time_ms, headers
        is_expiring = self.oldest_ms is not None and wall_ms() - time_ms > self.oldest_ms
        if self.is_read_by_app and (is_expiring or self.is_restamped):
            if not self._has_reported:
                self._has_reported = True
                self.report(
                    f"{self.topic} cannot keep records with such timestamps. They get the current "
                    f"time, and the application reads their event time from the header {EVENT_TIME}"
                )
            if parse_time_header(self.topic, headers) is None:
                headers = [*(headers or ()), EventTimeHeader(time_ms).to_header(self.topic)]
            return None, headers
        if is_expiring:
            raise ConfigError(self._describe_expiry(line).format_refusal())
        return time_ms, headers

    def _describe_expiry(self, line: int) -> Harm:
        return Harm(
            HarmName.EXPIRING_RECORDS,
            f"The time of line {line} is more than {format_duration((self.oldest_ms or 0) / 1000)} "
            f"ago, so {self.topic} would reject the record, or delete it before it is read. Name "
            "an application that reads the topic, which then gets the time from a header, or raise "
            "the topic's retention.ms.",
        )


def create_time_placer(
    target: CommandTarget,
    topic: str,
    config: Mapping[str, str],
    accepted: Collection[str],
    report: Callable[[str], None],
) -> SentTimePlacer:
    is_restamped = config.get("message.timestamp.type") == "LogAppendTime"
    ahead = None if is_restamped else config.get(_AHEAD_CONFIG)
    runtime = target.runtime
    return SentTimePlacer(
        topic=topic,
        oldest_ms=max_safe_record_age_ms(config),
        ahead_ms=None if ahead is None else int(ahead),
        is_restamped=is_restamped,
        is_read_by_app=runtime is not None
        and (
            topic in describe_topology(runtime).read_topics
            or bool(runtime.context.topology.find_patterns(topic))
        ),
        is_accepted=HarmName.EXPIRING_RECORDS in accepted,
        report=report,
    )
