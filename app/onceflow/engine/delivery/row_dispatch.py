"""Passes the values that agents yield to their two-phase and outbox sinks.

A SQL sink may reject a value only because its table was altered. The agent then waits while the
sink reads the table's columns again; ``sinks/sql_table.py`` describes the rules.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, TypeAlias

from onceflow.engine.delivery.two_phase_participants import (
    ColumnKnowledge,
    TwoPhaseSinkSet,
    UnconfirmedRejectionError,
)
from onceflow.environment import env
from onceflow.errors import OutcomeUnknown, ParticipantUnavailable
from onceflow.limits import FINISH_S_MAX, PARTICIPANT_RETRY_S_MAX
from onceflow.sinks.outbox import OutboxSink
from onceflow.sinks.participant import Participant
from onceflow.sinks.sql_table import SqlTableSink

if TYPE_CHECKING:
    from onceflow.engine.delivery.outbox_sinks import OutboxSinks
    from onceflow.engine.execution.stream_reader import StreamReader

_Sink: TypeAlias = Participant | OutboxSink

_REFRESH_SHARE: Final = 0.2
"""The share of the processing timeout that a record may spend waiting for tables' columns.

A slow database must not make the record time out.
"""


class RowDispatcher:
    """Passes yielded values to sinks, in the order in which they were yielded."""

    def __init__(self, participants: TwoPhaseSinkSet, outboxes: OutboxSinks) -> None:
        self._participants = participants
        self._outboxes = outboxes
        self._turn = asyncio.Lock()
        self._waiting = 0
        self._unavailable_until_s: dict[str, float] = {}

    def try_add(
        self, sinks: Sequence[_Sink], value: object, reader: StreamReader
    ) -> Sequence[_Sink]:
        """Pass a value to sinks without waiting. Return the sinks that are left for `add`."""
        if self._waiting:
            # The value could otherwise overtake an earlier row with the same key.
            return sinks
        for sink in sinks:
            try:
                self._add_to_sink(sink, value, reader, ColumnKnowledge.CACHED)
            except UnconfirmedRejectionError:
                return sinks[sinks.index(sink) :]
        return ()

    async def add(self, sinks: Sequence[_Sink], value: object, reader: StreamReader) -> None:
        """Pass a value to sinks, after any values that are waiting.

        Raises:
            SerializationError: a sink rejects the value, and not because of outdated columns.
        """
        timeout_s = self._participants.context.settings.record_bound_s
        until_s = env.monotonic() + _REFRESH_SHARE * timeout_s
        self._waiting += 1
        try:
            async with self._turn:
                for sink in sinks:
                    try:
                        self._add_to_sink(sink, value, reader, ColumnKnowledge.CACHED)
                        continue
                    except UnconfirmedRejectionError as rejection:
                        table = rejection.sink
                    self._add_to_sink(
                        sink, value, reader, await self._refresh(sink, table, until_s)
                    )
        finally:
            self._waiting -= 1

    def _add_to_sink(
        self, sink: _Sink, value: object, reader: StreamReader, columns: ColumnKnowledge
    ) -> None:
        if isinstance(sink, Participant):
            self._participants.rows.add(sink, value, reader, columns)
        else:
            self._outboxes.send_rows(sink, value, reader, columns)

    async def _refresh(self, sink: _Sink, table: SqlTableSink, until_s: float) -> ColumnKnowledge:
        """Have a sink read its table's columns, unless that has failed recently."""
        if env.monotonic() < self._unavailable_until_s.get(sink.name, 0.0):
            return ColumnKnowledge.UNAVAILABLE
        call = (
            self._participants.handles[sink.name].call
            if isinstance(sink, Participant)
            else self._outboxes.appliers[sink.name].call_sink
        )
        try:
            async with asyncio.timeout(min(until_s - env.monotonic(), FINISH_S_MAX)):
                if table.can_refresh_concurrently:
                    await asyncio.to_thread(table.refresh_columns)
                else:
                    await call(table.refresh_columns, timeout_s=FINISH_S_MAX)
        except (ParticipantUnavailable, OutcomeUnknown, TimeoutError):
            # The write of the row meets the same failure, and reports it.
            timeout_s = self._participants.context.settings.record_bound_s
            pause_s = max(timeout_s, PARTICIPANT_RETRY_S_MAX)
            self._unavailable_until_s[sink.name] = env.monotonic() + pause_s
            return ColumnKnowledge.UNAVAILABLE
        return ColumnKnowledge.CURRENT
