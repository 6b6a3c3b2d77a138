"""Rejects unsafe table reads in async I/O (``ahead=``) and timestamp (``time=``) functions.

A ``time=`` function must not read any table. An ``ahead=`` function runs before the agent, so it
sees only committed state. That is fine for reference data that other records write. It is wrong if
the function's own input records also write the table. The function would then miss the writes of
preceding records, and its result would depend on the timing of commits.
"""

from __future__ import annotations

from onceflow.engine.execution.record_event import AheadEvent, TimestampExtractorEvent
from onceflow.errors import ConfigError
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

log = EventLogger(__name__)


class AsyncCallTableReadGuard:
    """Prevents stale table reads in async I/O (``ahead=``) functions.

    Such a function runs before earlier records are processed. It must therefore not read a table
    that is updated from the same topic.
    """

    def __init__(self, table: str) -> None:
        self._table = table
        self._reading: set[str] = set()
        self._writing: set[str] = set()

    def check_read(self, event: AheadEvent) -> None:
        """Raise `ConfigError` if an ``ahead=`` or ``time=`` function must not read the table.

        The first allowed read per topic logs a warning.
        """
        if isinstance(event, TimestampExtractorEvent):
            raise ConfigError(
                f"The time= function reads table {self._table}, which is not allowed: a record's "
                "event time would depend on when it is read, and could change after a crash. "
                "Compute the time from the record alone, or have an agent read the table and send "
                "the record on with timestamp=."
            )
        topic = event.batch.partition.topic
        if topic in self._writing:
            raise self._build_stale_read_error(topic)
        if topic not in self._reading:
            self._reading.add(topic)
            log.warning(
                LogEvent.TABLE_READ_AHEAD,
                table=self._table,
                topic=topic,
                meaning="the ahead= function sees only the committed entries that this worker has",
                action="unless it is a global table of reference data, read it in the agent or "
                "with lookup()",
            )

    def check_write(self, topic: str) -> None:
        """Remember that this table is written while processing ``topic``.

        Raise `ConfigError` if the topic's async I/O (``ahead=``) function reads the table.
        """
        self._writing.add(topic)
        if topic in self._reading:
            raise self._build_stale_read_error(topic)

    def _build_stale_read_error(self, topic: str) -> ConfigError:
        return ConfigError(
            f"The ahead= function reads table {self._table} for records of {topic}, and these "
            "records also write that table. The function runs before the preceding records are "
            "processed, so it would see stale state. The current transaction was not committed. "
            "Read the table in the agent. If the function needs the value, have one agent send it "
            "with the record to another topic, and use the function on that topic. If a stale "
            f"value is acceptable, as for a cache, use: await {self._table}.lookup(key)."
        )
