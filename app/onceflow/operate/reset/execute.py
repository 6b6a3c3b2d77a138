"""Executes ``onceflow reset``, and collects the facts that are needed to plan it.

The reset runs under `lock_out_workers`, so it can be killed at any time and run again. It empties
the tables, unless it keeps them. Each entry gets a tombstone in its changelog. In a table of sets,
each member gets a "discard" record.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from onceflow.engine.metadata.upgrade_records import find_stored_edges
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.runtime.topology_description import describe_topology
from onceflow.kafka.changelog_reader import open_reader_pool
from onceflow.operate.progress_reporting import PrintLine
from onceflow.operate.reset.planning import ResetPlan, ResetRequest, ResetStartPosition
from onceflow.operate.state.changelog_rows import ChangelogRowAccessor
from onceflow.operate.state.changelog_writer import ChangelogRowWriter
from onceflow.operate.state.scratch_store import ScratchStore
from onceflow.operate.stopped_app.inspection import read_app_state
from onceflow.operate.stopped_app.lockout import GuardedWriter, lock_out_workers
from onceflow.operate.stopped_app.state import StoppedAppState


async def collect_app_state(
    app: Any, request: ResetRequest, in_doubt: Sequence[str]
) -> StoppedAppState:
    """Return the facts for the plan of a reset. Nothing is changed."""
    time_ms = request.time_ms if request.start_at is ResetStartPosition.TIME else None
    state, runtime = await read_app_state(app, in_doubt, time_ms=time_ms), get_runtime(app)
    # Workers may have observed sends that the code does not show.
    runtime.graph.add_stored_edges(find_stored_edges(state.metadata))
    return replace(state, topology=describe_topology(runtime))


def execute_reset(app: Any, plan: ResetPlan, report: PrintLine) -> dict[str, int]:
    """Execute a reset plan, and return the number of deleted rows per table.

    This call does blocking I/O.

    Raises:
        OutcomeUnknown, Unreachable: Kafka did not respond. Run the command again.
    """
    with lock_out_workers(app, plan, report) as writer:
        return _empty_changelogs(app, plan, writer, report)


def _empty_changelogs(
    app: Any, plan: ResetPlan, writer: GuardedWriter, report: PrintLine
) -> dict[str, int]:
    sources = {each.name: each for each in get_runtime(app).state_registry.list_state_sources()}
    emptied: dict[str, int] = {}
    with ScratchStore() as scratch, open_reader_pool(writer.config) as pool:
        for table, topic, partitions, _ in plan.changelogs:
            report(f"emptying {table} ({topic})")
            rows = ChangelogRowAccessor.for_source(sources[table], report)
            changelog = ChangelogRowWriter(rows, writer.write, report)
            emptied[table] = sum(
                changelog.replace(pool, each.number, (), scratch).deleted for each in partitions
            )
    return emptied
