"""Keeps key-ordered agents and the other users of their tables out of each other's way.

Without it, a slow record would never get past an entry that changes often. So a record that keeps
conflicting *reserves* its tables for one run: nothing else that uses them starts in its partition,
and a record that is running already loses any conflict with it.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import AsyncGenerator, Collection
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from onceflow.decisions.dataflow import AGENT, Access
from onceflow.engine.calls.pending_record import RecordWork
from onceflow.engine.execution.detached_event import BufferedEffects
from onceflow.engine.execution.in_flight_records import list_in_flight_records
from onceflow.engine.execution.input_partition import DeliveryWaitReason
from onceflow.environment import env
from onceflow.ids import Partition
from onceflow.observe import metric_definitions
from onceflow.observe.diagnostic_kinds import DiagnosticKind

if TYPE_CHECKING:
    from onceflow.engine.intake.record_intake import RecordIntake
    from onceflow.engine.topology.dataflow_graph import DataflowGraph

CONFLICTS_MAX: Final = 2
"""The number of conflicts after which a record reserves its tables."""

_DELIVERED_S_MAX: Final = 2.0
"""How long a reserving record waits for other agents, which may be waiting for a retry."""

BUSY_S: Final = 0.005
"""How often a waiting record checks whether another agent is still using its tables."""


@dataclass(eq=False)
class TableContention:
    """The conflicts and reservations of one worker."""

    intake: RecordIntake
    graph: DataflowGraph

    def __post_init__(self) -> None:
        self.key_ordered_agents: set[str] = set()
        self.in_turn: list[RecordWork] = []
        """The finished runs whose reservations last until they are applied in offset order."""
        self._reserved: dict[int, set[str]] = {}
        self._protected: dict[int, BufferedEffects] = {}
        """The run that has the reservation of each partition number."""
        self._turns = defaultdict[int, asyncio.Lock](asyncio.Lock)

    def _uses(self, agent: str, tables: Collection[str]) -> bool:
        used = self.graph.flow.get_targets(AGENT + agent, Access.USES)
        return bool(tables) and not (agent and used.isdisjoint(tables))

    def is_in_use(self, tables: Collection[str]) -> bool:
        """Return whether an agent or callback may be between its read and write of ``tables``."""
        gate = self.intake.gate
        return gate.is_punctuating or any(
            each.in_progress
            and each.owner not in self.key_ordered_agents
            and self._uses(each.owner, tables)
            for each in gate.cursors
        )

    def is_held_back(self, partition: Partition) -> bool:
        """Return whether an ordinary agent of ``partition`` has to wait for a reservation."""
        if not (self._reserved or self.in_turn):
            return False
        kept = [each.effects.tables for each in self.in_turn if each.run.number == partition.number]
        tables = set(self._reserved.get(partition.number, ())).union(*kept)
        return bool(tables) and any(
            each.owner not in self.key_ordered_agents and self._uses(each.owner, tables)
            for each in self.intake.get_cursors(partition)
        )

    def find_protected_table(self, number: int, effects: BufferedEffects) -> str | None:
        """Return a table in which ``effects`` would change what a reserving record has read."""
        if (other := self._protected.get(number, effects)) is effects:
            return None
        return next((each[0] for each in effects.writes if each in other.reads), None)

    def _has_delivered_records(self, number: int) -> bool:
        """Return whether an agent that is held back has yet to finish what it has received."""
        cursors = self.intake.gate.cursors
        held = (e.batch for _, e in list_in_flight_records(cursors))
        unread = (e for each in cursors for e in (each.batch, *each.batches.iter_heads()) if e)
        return any(e.number == number and self.is_held_back(e.partition) for e in (*held, *unread))

    def count_conflict(self, work: RecordWork, table: str) -> None:
        context, agent = self.intake.context, work.at.agent.name
        work.conflicts += 1
        context.metrics.update(metric_definitions.CALL_CONFLICTS, 1, agent)
        if work.conflicts == CONFLICTS_MAX:
            context.diagnostics.report(
                DiagnosticKind.CALLS_CONFLICT,
                table=table,
                agent=agent,
                meaning="an entry keeps changing while a record that has read it is running. The "
                "record's calls are repeated, and other users of the table wait for it",
            )

    def must_take_turn(self, work: RecordWork) -> bool:
        """Return whether a record has to wait for a reservation, or to make one."""
        reserved = self._reserved.get(work.run.number)
        is_held_back = reserved is not None and self._uses(work.at.agent.name, reserved)
        return is_held_back or work.conflicts >= CONFLICTS_MAX

    @asynccontextmanager
    async def take_turn(self, work: RecordWork, effects: BufferedEffects) -> AsyncGenerator[None]:
        """Wait for earlier reservations, and make one if the record needs it."""
        number = work.run.number
        if work.conflicts < CONFLICTS_MAX:
            if self.must_take_turn(work):
                async with self._turns[number]:
                    pass
            yield
            return
        async with self._turns[number]:
            self._reserved[number], self._protected[number] = work.effects.tables, effects
            try:
                until_s = env.monotonic() + _DELIVERED_S_MAX
                while self._has_delivered_records(number) and env.monotonic() < until_s:  # noqa: ASYNC110
                    await asyncio.sleep(BUSY_S)
                yield
            finally:
                del self._reserved[number], self._protected[number]
                self.intake.deliver_waiting_records(DeliveryWaitReason.CALLS)
