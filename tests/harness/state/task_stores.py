"""Opening task stores in tests: one identity, two tables, a small budget."""

from __future__ import annotations

from contextlib import ExitStack
from typing import TYPE_CHECKING

from onceflow.decisions.changelog_loss import ChangelogCheckpoint
from onceflow.state.rocksdb_database import StoreMemoryBudget
from onceflow.state.task_store import StoreIdentity, TaskStore

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

TABLES = ("counts", "totals")
IDENTITY = StoreIdentity("shop", "cluster-1", {"counts": "id-counts", "totals": "id-totals"})
TRUSTED_FOR_MS = 1_000_000
BUDGET_BYTES = 32 * 1024 * 1024


def open_store(
    path: Path,
    *,
    now_ms: int = 1_000,
    identity: StoreIdentity = IDENTITY,
    tables: Sequence[str] = TABLES,
    budget: StoreMemoryBudget | None = None,
    suspended: TaskStore | None = None,
) -> TaskStore:
    """Open a store, and empty its outdated tables as a worker with complete changelogs would."""
    store = TaskStore.open(
        path,
        identity,
        tables,
        budget or StoreMemoryBudget(BUDGET_BYTES),
        now_ms=now_ms,
        trusted_for_ms=TRUSTED_FOR_MS,
        suspended=suspended,
    )
    with ExitStack() as undo:
        undo.callback(store.close)
        for table in tables:
            checkpoint = ChangelogCheckpoint(identity.changelog_topic_ids[table])
            store.begin_restore(table, checkpoint, store.rebuild_reasons.get(table))
        undo.pop_all()
    return store
