"""Finds the carried tables whose current contents may have gone into a rebuilt table.

In shadow mode, an agent combines old records with today's entries of a carried table. That is
harmless if the agent only updates the table, or if its entries never change.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping
from contextlib import closing
from typing import TYPE_CHECKING, Any, Final, cast

from onceflow.decisions.dataflow import Access, Edge
from onceflow.decisions.upgrade.table_manifest import ShadowPlan
from onceflow.engine.upgrade.carried_dependencies import find_feeders, iter_possible_carried_reads
from onceflow.ids import Partition
from onceflow.kafka.changelog_reader import LogReadStalled, read_to_end

if TYPE_CHECKING:
    from onceflow.engine.runtime.runtime import EngineRuntime
    from onceflow.operate.upgrade.version_state_reader import VersionSnapshot

_READ_RECORDS_MAX: Final = 100_000
"""The entries of a longer changelog partition count as changing, so that the check stays fast."""


async def find_carried_reads(
    runtime: EngineRuntime, active: VersionSnapshot, standby: VersionSnapshot, table: str
) -> list[str]:
    """Return the changing carried tables that may influence the standby's computed ``table``.

    If ``runtime`` has the other version's code, its agents stand in for those of the same name.
    """
    plan, manifest = standby.plan or ShadowPlan(), standby.manifest
    edges = {each.edge for each in manifest.edges} if manifest else set[Edge]()
    if runtime.app.conf.id == standby.name:
        edges |= runtime.graph.map_edges_to_origins().keys()
    users, senders = find_feeders(edges, plan, table)
    own = _find_written_tables(active, users | senders, plan.tables[table].inputs)
    agents: Mapping[str, Any] = cast("Any", runtime.app).agents
    return [
        name
        for name in sorted({*iter_possible_carried_reads(agents, edges, plan, table)})
        if plan.tables[name].source in own or await _may_have_changed(runtime, plan, name)
    ]


def _find_written_tables(
    version: VersionSnapshot, processors: Collection[str], inputs: Collection[str]
) -> set[str]:
    """Return the tables that ``processors``, or other readers of ``inputs``, have written."""
    edges = [each.edge for each in version.manifest.edges] if version.manifest else []
    readers = {e.processor for e in edges if e.access is Access.READS and e.target in inputs}
    writers = readers.union(processors)
    return {e.target for e in edges if e.access is Access.WRITES and e.processor in writers}


async def _may_have_changed(runtime: EngineRuntime, plan: ShadowPlan, name: str) -> bool:
    table = plan.tables[name]
    for number in range(table.definition.partitions):
        partition = Partition(table.source_changelog, number)
        try:
            if await asyncio.to_thread(_has_overwrites, runtime, partition):
                return True
        except LogReadStalled:
            return True
    return False


def _has_overwrites(runtime: EngineRuntime, changelog: Partition) -> bool:
    """A gap that is longer than a transaction marker may be a value that was compacted away."""
    hashes, expected = dict[bytes | None, int](), range(1)
    with closing(read_to_end(runtime.clients.config, changelog)) as polls:
        for run in (run for runs, _ in polls for run in runs):
            for offset, key, value in zip(run.offsets, run.keys, run.values, strict=True):
                is_changed = hashes.setdefault(key, hash(value)) != hash(value)
                if is_changed or offset not in expected or offset >= _READ_RECORDS_MAX:
                    return True
                expected = range(offset + 1, offset + 3)
    return False
