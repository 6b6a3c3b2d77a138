"""The invariants of stores that are too expensive for a worker to check (INV-STATE-2)."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from onceflow.decisions.commit.crash_points import CrashPoint
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.stores.cache_entry import ABSENT
from onceflow.engine.stores.table_partition import TablePartition
from onceflow.ids import TaskId
from onceflow.simulation.simulation import GuaranteeViolation, Simulation
from onceflow.state.restore import to_store_rows


class StoreChecker:
    """Compares each store with what its changelog would restore, and each cache with its store."""

    def __init__(self, simulation: Simulation) -> None:
        self._simulation = simulation
        self._positions: dict[tuple[object, str], int] = {}

    def check_after_commit(self, point: str) -> None:
        """Check the stores of the current worker that a commit or a restore has changed."""
        simulation = self._simulation
        if point != CrashPoint.AFTER_APPLY:
            return
        worker = next(e for e in simulation.workers if e.process is simulation.scheduler.current)
        for table, number, store in _list_stores(worker.runtime):
            position = store.changelog_position(table.name) or 0
            if self._positions.get((store, table.name)) != position:
                self._positions[store, table.name] = position
                for problem in self._compare(table, number, store, position):
                    simulation.report_problem(*problem)

    async def check_idle_worker(self, app: Any) -> list[GuaranteeViolation]:
        """Check all stores of a worker against their whole changelogs."""
        stores = _list_stores(get_runtime(app))
        return [problem for each in stores for problem in self._compare(*each, float("inf"))]

    def _compare(
        self, table: Any, number: int, store: Any, position: float
    ) -> Iterator[GuaranteeViolation]:
        records = self._simulation.kafka.records(str(table.changelog_topic_name))
        records = [each for each in records if each.partition == number and each.offset < position]
        changes = [each.key for each in records], [each.value for each in records]
        restored = to_store_rows(table.name, table.layout, *changes) if records else {}
        stored = dict(store.scan(table.name))
        if wrong := [key for key in {**stored, **restored} if stored.get(key) != restored.get(key)]:
            detail = f"{table.name} {wrong[0]}: {stored.get(wrong[0])} {restored.get(wrong[0])}"
            yield GuaranteeViolation("INV-STATE-2: a store differs from its changelog", detail)
        part = table.parts[number]
        for key, cell in part.by_store_key.items() if type(part) is TablePartition else ():
            is_stale = (cell.value is ABSENT) == (key in stored)
            if not cell.dirty and (is_stale or cell.row not in (None, stored.get(key))):
                yield GuaranteeViolation("a cache differs from its store", f"{table.name} {key}")


def _list_stores(runtime: Any) -> Iterator[tuple[Any, int, Any]]:
    if not runtime.inbox.is_running:
        return
    # The stores of partitions that were lost during a commit are closed without being written.
    held = runtime.membership.assigned.intersection(runtime.inbox.machine.committed_offsets)
    for table in runtime.state_registry.list_state_sources():
        for number in table.parts:
            task = runtime.tasks.open[TaskId(table.partition_count, number)]
            if task.partitions <= held:
                yield table, number, task.store
