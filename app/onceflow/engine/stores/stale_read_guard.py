"""Rejects unsafe table reads in async I/O (``ahead=``) and timestamp (``time=``) functions.

A ``time=`` function must not read any table.

An ``ahead=`` function runs for a record before the agent has processed the preceding
records, and sees only committed state. If those records update a table, the function may
miss their updates, depending on the timing of commits. So the function must not read a table
that is updated from the function's own topic. It may read a table that is filled from other
topics, such as reference data.
"""

from __future__ import annotations

from onceflow.engine.execution.record_event import AheadEvent, TimestampExtractorEvent
from onceflow.errors import ConfigError
from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.observe.diagnostics import DiagnosticReporter


class AsyncCallTableReadGuard:
    """Prevents stale table reads in async I/O (``ahead=``) functions.

    An ``ahead=`` function runs for a record before the agent has processed the preceding
    records. If those records update a table, the function would not see their updates. So a
    topic's ``ahead=`` function must not read a table that the same topic's records update.
    """

    def __init__(self, table: str, diagnostics: DiagnosticReporter) -> None:
        self._table = table
        self._diagnostics = diagnostics
        self._reading: set[str] = set()
        self.writing_topics: set[str] = set()

    def check_read(self, event: AheadEvent) -> None:
        """Check a read of the table by an ``ahead=`` or ``time=`` function.

        Raise `ConfigError` if the read is not allowed:

        - A ``time=`` function may never read a table.
        - An ``ahead=`` function may not read a table that is written while records of the same
          topic are processed.

        Other reads are allowed, but the first such read for each topic logs a warning.
        """
        if isinstance(event, TimestampExtractorEvent):
            raise ConfigError(
                f"The time= function reads table {self._table}, which is not allowed: a record's "
                "event time would depend on when it is read, and could change after a crash. "
                "Compute the time from the record alone, or have an agent read the table and send "
                "the record on with timestamp=."
            )
        event.has_read_table = True
        topic = event.batch.partition.topic
        if topic in self.writing_topics:
            raise self._build_stale_read_error(topic)
        if topic not in self._reading:
            self._reading.add(topic)
            self._diagnostics.report(
                DiagnosticKind.TABLE_READ_AHEAD,
                table=self._table,
                topic=topic,
                meaning="the ahead= function sees only the committed entries that this worker has",
            )

    def check_write(self, topic: str) -> None:
        """Remember that this table is written while a record of ``topic`` is processed.

        An async I/O (``ahead=``) function for the same topic must not read this table. The
        function sees only committed state, so it would miss the writes of preceding records.
        Raise `ConfigError` if such a function has read the table.
        """
        self.writing_topics.add(topic)
        if topic in self._reading:
            raise self._build_stale_read_error(topic)

    def _build_stale_read_error(self, topic: str) -> ConfigError:
        return ConfigError(
            f"The ahead= function reads table {self._table} for records of {topic}, and these "
            "records also write that table. The function runs before the preceding records are "
            "processed, so it would see stale state. The current transaction was not committed. "
            "Make the call in the agent; see 'onceflow docs key-order'. Or read committed state "
            f'with: await {self._table}.lookup(key). With in_order="key", that includes the '
            "earlier records of the key."
        )
