"""The open epoch: its table writes, sends and sink rows, which end together."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from onceflow.engine.clients.context import Context
from onceflow.engine.event_time.callbacks import Callbacks
from onceflow.engine.event_time.window_closing import close_due, is_wall_due, wall_timers
from onceflow.engine.output.sender import Sender
from onceflow.engine.stores.epoch_seal import Sealed, seal
from onceflow.engine.stores.table_partition import keep_cells
from onceflow.ids import Offset, Partition, Stamp
from onceflow.observe import catalogue
from onceflow.observe.health import WorkerState

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import Clients
    from onceflow.engine.commit.membership import Membership
    from onceflow.engine.commit.upgrade_listener import StandbyEpochs
    from onceflow.engine.delivery.participants import Participants
    from onceflow.engine.event_time.punctuation import Punctuator
    from onceflow.engine.execution.epoch_inbox import EndsWithEpoch, EpochEnded
    from onceflow.engine.intake.record_intake import Intake
    from onceflow.engine.stores.stored_table import StoredTable
    from onceflow.engine.tables.aggregate import WindowedAggregate
    from onceflow.engine.tables.state_registry import StateRegistry
    from onceflow.engine.tasks.task_manager import Tasks


@dataclass(eq=False)
class OpenEpoch:
    """Seals, applies or drops the effects of one worker's open epoch.

    Fields:
        parts: whatever else ends with the epoch, in this order.
        sealed: changes of the epoch from its seal until they are applied or dropped.
    """

    context: Context
    state_registry: StateRegistry
    clients: Clients
    sender: Sender
    inflow: Intake
    tasks: Tasks
    membership: Membership
    participants: Participants
    punctuator: Punctuator
    standby: StandbyEpochs
    parts: Sequence[EndsWithEpoch]

    def __post_init__(self) -> None:
        self.gate = self.sender.gate
        self.sealed: Sealed | None = None

    def opened(self) -> None:
        """Update states and metrics when the gate opens."""
        has_begun = self.tasks.begin()
        if self.membership.hooks.end_rebalance() or has_begun:
            self.context.show(WorkerState.RUNNING)
        self.tasks.clocks.opened()
        self.punctuator.reset()
        self.membership.opened()
        self.inflow.opened()

    def has_effects(self) -> bool:
        """Return whether the epoch changed state, sent anything or has rows for sinks."""
        return (
            self.sender.has_effects
            or self.participants.rows.exist()
            or self.tasks.clocks.is_due
            or is_wall_due(
                wall_timers(self.context, self.state_registry), self.tasks.clocks.wall_ms()
            )
            or any(s.is_dirty() for s in self._sources())
            or self.standby.has_effects()
        )

    def _sources(self) -> list[StoredTable | WindowedAggregate]:
        """Return the tables and aggregates whose changes count; see `Context.unfrozen`."""
        return self.context.unfrozen(self.state_registry.sources())

    def has_due_work(self) -> bool:
        """Return whether the last epoch left work that is due already: windows, timers or joins."""
        context = self.context
        if self.standby.has_backlog():
            return True
        return not context.stands_still and (
            any(task.has_due_left for task in self.tasks.open.values())
            or bool(self.state_registry.names_with_backlog(self.standby.frozen))
        )

    def held_bytes(self) -> int:
        """Return about what the epoch's records, sends, rows, writes and calls' results take."""
        changed_bytes = sum(
            part.changed_bytes
            for table in self.state_registry.tables()
            for part in table.parts.values()
        )
        rows_bytes = self.participants.rows.size_bytes
        given_bytes = self.inflow.calls.given_bytes
        read_bytes = self.inflow.size_bytes
        return self.sender.sent_bytes + rows_bytes + changed_bytes + given_bytes + read_bytes

    def runs_callbacks(self) -> bool:
        """Return whether the seal may call the app, for windows or timers."""
        return any(
            table.kind.clock is not None and table.closes_windows()
            for table in self.state_registry.tables()
        )

    async def close_due(self) -> bool:
        """Close windows, and let timers fire; return whether the epoch can be committed.

        If not, it has to be repeated without callbacks that failed.
        """
        callbacks = Callbacks(
            self.context,
            self.state_registry,
            self.sender,
            self.tasks.open,
            self.punctuator.given_up,
        )
        await close_due(callbacks, self.tasks.clocks)
        return not callbacks.has_failed()

    async def seal(self) -> Collection[str]:
        """Produce results per commit and changelogs; return the changelogs."""
        update, unfrozen = self.context.metrics.update, self.context.unfrozen
        for source in unfrozen([*self.state_registry.table_joins, *self.state_registry.aggregates]):
            produced = await source.emit(self.clients.transaction, self.tasks.clocks)
            for topic, records in produced.items():
                self.sender.produced[topic] = self.sender.produced.get(topic, 0) + records
        for aggregate in self.state_registry.aggregates:
            update(catalogue.WINDOWS_CLOSED, aggregate.windows_closed, aggregate.name)
        copied = await self.standby.seal(self.clients.transaction)
        self.sealed = await seal([*self._sources(), *copied], self.clients.transaction)
        by_name = {source.name: source for source in self.state_registry.sources()}
        for (name, number), change in self.sealed.changes.items():
            written = (store_key for store_key, row in change.rows if row is not None)
            self.tasks.look_at_keys(by_name[name], number, written)
        return self.sealed.records

    def apply(self, held: frozenset[Partition]) -> int:
        """Write the committed changes to the stores; return how many rows agents have changed."""
        sealed, self.sealed = self.sealed, None
        if sealed is not None:
            sealed.placed()
            self.tasks.apply(sealed, held)
            for topic, records in sealed.records.items():
                self.context.metrics.update(catalogue.RECORDS_PRODUCED, records, topic)
        self.standby.before_settle()
        parts = [part for table in self.state_registry.tables() for part in table.parts.values()]
        rows = sum(len(part.dirty) for part in parts)
        for source in (*self._sources(), *self.state_registry.table_joins):
            source.settle()
        keep_cells(parts, int(self.context.settings.state_memory_bytes) // 2)
        return rows

    def committed(self, ended: EpochEnded) -> None:
        """Let all parts know that the epoch is committed and applied."""
        for part in self.parts:
            part.committed(ended)

    async def drop_attempt(self, stamp: Stamp, ended: EpochEnded) -> None:
        """Drop all table writes, sends, sink rows and buffered records; start new actors."""
        # No limits: those of the aborted epoch would let replayed records through before the next
        # transaction has begun.
        self.gate.close(())
        self.gate.stamp, self.gate.rejected, self.gate.is_punctuating = stamp, None, False
        self.sealed = None
        for source in self.state_registry.sources():
            source.drop()
        for part in self.parts:
            part.aborted(ended)
        for cursor in self.gate.cursors:
            cursor.reset()
        self.inflow.set_back()
        await self.tasks.earlier.write()
        await self.membership.hooks.replace_actors()

    def position(
        self, offsets: Mapping[Partition, Offset], held: frozenset[Partition]
    ) -> dict[Partition, Offset]:
        """Set the cursors to the offsets; return those of partitions that no sink holds back."""
        for partition, offset in offsets.items():
            for cursor in self.inflow.cursors(partition):
                cursor.done[partition] = offset
        return {partition: offset for partition, offset in offsets.items() if partition not in held}

    async def leave(self, partitions: frozenset[Partition]) -> None:
        """Close the tasks of revoked partitions and drop their buffered records."""
        self.inflow.leave(partitions)
        self.inflow.isolation.policy.forget(partitions)
        for cursor in self.gate.cursors:
            cursor.leave(partitions)
        await self.tasks.close(partitions)
