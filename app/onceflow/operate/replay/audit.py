"""Audits tables by recomputing them from an earlier state and the input since then.

The recomputed state must equal the stored state.
"""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from onceflow.decisions.replay_checkpoints import find_replay_start
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.stores.table_base import StoredTable
from onceflow.engine.tables.row_decoders import iter_key_encodings
from onceflow.operate.replay.finished_records import list_key_orders
from onceflow.operate.replay.runner import ReplayRequest, ReplayRunner
from onceflow.operate.replay.state_comparison import (
    EntryDifference,
    compare_replayed_tables,
    decode_changed_entries,
    find_duplicates_in_wrong_partition,
)
from onceflow.operate.replay.state_history import StateHistory


@dataclass(frozen=True, slots=True)
class AuditResult:
    """The result of an audit, which recomputes tables and compares them with stored state.

    Attributes:
        from_ms, until_ms: the period that was audited.
        rows: the number of changed entries per table.
        differences: the entries whose stored value differs from the recomputed value.
        unsteady: the tables that cannot be recomputed reliably. They are left out of
            ``differences``. Such a table may be nondeterministic, for example because it
            depends on the order of several inputs. Or it may have a compacted input topic, a
            wall-clock TTL, a due callback that the workers had not run yet, or a watermark and
            a gap in the history.
        has_input: whether any input was reprocessed.
        unaudited_commits: the number of commits of input after their worker's last checkpoint.
        last_unaudited_ms: the time of the last of these commits.
    """

    from_ms: int
    until_ms: int
    rows: Mapping[str, int]
    differences: tuple[EntryDifference, ...]
    unsteady: tuple[str, ...]
    has_input: bool
    unaudited_commits: int
    last_unaudited_ms: int | None

    def misses_all_input_since(self, from_ms: int) -> bool:
        """Return whether input was committed since that time, and yet nothing was audited."""
        is_empty = not (self.has_input or self.rows or self.differences)
        return is_empty and self.last_unaudited_ms is not None and self.last_unaudited_ms >= from_ms

    def exclude_nondeterministic(
        self, second_differences: Iterable[Mapping[str, Any]]
    ) -> AuditResult:
        """Return a copy of this result without the differences in nondeterministic tables.

        To find such tables, the audit is run twice. This object is the result of the first run,
        and ``second_differences`` lists the differences that the second run found. A table is
        nondeterministic if the two runs recomputed different values for one of its entries.
        """
        second_run = {_build_entry_identity(each): each["replayed"] for each in second_differences}
        first_run = {
            _build_entry_identity(each.to_document()): each.replayed for each in self.differences
        }
        entries = {
            entry
            for entry in second_run.keys() | first_run.keys()
            if second_run.get(entry) != first_run.get(entry)
        }
        unsteady = {*self.unsteady, *[entry[0] for entry in entries]}
        remaining = tuple(each for each in self.differences if each.table not in unsteady)
        return replace(self, differences=remaining, unsteady=tuple(sorted(unsteady)))


def _build_entry_identity(difference: Mapping[str, Any]) -> tuple[str, int, str]:
    key = f"{difference['key']} {difference['window']}"
    return difference["table"], difference["partition"], key


def build_audit_document(audit: AuditResult) -> dict[str, Any]:
    """Return the JSON document of an audit. Its fields are a public interface."""
    return asdict(audit) | {"differences": [each.to_document() for each in audit.differences]}


ReplayDriver = Callable[[ReplayRunner, ReplayRequest], AsyncIterator[Any]]


async def run_state_audit(
    app: Any,
    folder: Path,
    history: StateHistory,
    request: ReplayRequest,
    drive_replay: ReplayDriver,
) -> AuditResult:
    """Recompute the entries that changed in a past period, and compare them with the stored state.

    ``drive_replay`` runs the replay and reports its progress.
    """
    end = find_replay_start(history.notes, request.until_ms)
    async with ReplayRunner(app, folder, history, request) as replay:
        async for _ in drive_replay(replay, request):
            pass
        compared = await asyncio.to_thread(
            compare_replayed_tables, app, replay, end.tables, request.until_ms
        )
        differences = (
            *compared.differences,
            *await asyncio.to_thread(list, find_duplicates_in_wrong_partition(app, replay)),
        )
        marks = {each.finished.name for each in list_key_orders(app)}
        differences = tuple(each for each in differences if each.table not in marks)
        uncertain = _find_tables_with_compacted_input(app, replay) | compared.unfinished
        uncertain |= _find_tables_that_depend_on_turns(app, replay, marks)
        uncertain |= _find_tables_that_depend_on_commits(app) if replay.gaps else set[str]()
        unsteady = tuple(sorted({each.table for each in differences} & uncertain))
        differences = tuple(each for each in differences if each.table not in unsteady)
        changed = decode_changed_entries(app, replay.log.changed)
        rows = dict(Counter(row.table for row in changed if row.table not in marks))
    unaudited_ms = history.list_commits_beyond(end, replay.start.at_ms)
    return AuditResult(
        request.from_ms,
        request.until_ms,
        rows,
        differences,
        unsteady,
        has_input=replay.start.offsets != end.offsets,
        unaudited_commits=len(unaudited_ms),
        last_unaudited_ms=max(unaudited_ms, default=None),
    )


def _find_tables_that_depend_on_turns(app: Any, replay: ReplayRunner, marks: set[str]) -> set[str]:
    """Return the tables of the key-ordered agents that share entries among keys or agents.

    The history does not record the order in which their records took effect.
    """
    runtime, found = get_runtime(app), set[str]()
    graph, changed = runtime.graph, replay.log.changed
    for agent in app.agents.values():
        if agent.key_order is None:
            continue
        [pending] = agent.key_order.topic.topics
        used = [e for e in graph.get_agent_topics_and_tables(agent).tables if e.name not in marks]
        for table in used:
            rows = {p: each for p, each in changed.items() if p.topic == table.changelog_topic_name}
            is_shared = graph.get_topics_that_update_table(table) != frozenset([pending])
            keys = (each.key for each in decode_changed_entries(app, rows))
            texts = (key if isinstance(key, str) else json.dumps(key, default=str) for key in keys)
            if any(
                is_shared or replay.pending_keys[pending].isdisjoint(iter_key_encodings(text))
                for text in texts
            ):
                found.update(each.name for each in used)
    return found


def _find_tables_that_depend_on_commits(app: Any) -> set[str]:
    """Return the tables that a gap in the history can change, by making other records late."""
    runtime = get_runtime(app)
    timed = [each for each in runtime.state_registry.list_state_sources() if each.follows_clock]
    tables = [each for each in timed if isinstance(each, StoredTable)]
    used = [each for table in tables for each in runtime.graph.find_tables_used_by_callback(table)]
    return {each.name for each in (*timed, *used)}


def _find_tables_with_compacted_input(app: Any, replay: ReplayRunner) -> set[str]:
    """Return the tables whose input topics may have lost records to compaction."""
    runtime, lossy = get_runtime(app), replay.find_compacted_inputs()
    return {
        each.name
        for each in runtime.state_registry.list_state_sources()
        if runtime.graph.get_topics_that_update_table(each) & lossy
    }
