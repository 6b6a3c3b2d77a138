"""A GlobalTable replica that gets the same records from its reader and from local epochs."""

from __future__ import annotations

import pytest

from harness.state.task_stores import BUDGET_BYTES, TRUSTED_FOR_MS
from onceflow.engine.stores.global_table_replica import GlobalTableReplica, ReplicaSpec
from onceflow.ids import Partition
from onceflow.kafka.records import RecordRun
from onceflow.state.restore import StoreKeyLayout
from onceflow.state.rocksdb_database import StoreMemoryBudget
from onceflow.state.task_store import StoreIdentity, TableChanges, TaskStore


@pytest.fixture
def replica(tmp_path):
    identity = StoreIdentity("app", "cluster", {"0": "id"})
    store = TaskStore.open(
        tmp_path / "global",
        identity,
        ["0"],
        StoreMemoryBudget(BUDGET_BYTES),
        now_ms=1_000,
        trusted_for_ms=TRUSTED_FOR_MS,
    )
    yield GlobalTableReplica(ReplicaSpec("limits", "changelog", 1, StoreKeyLayout.PLAIN), store)
    store.close()


def test_an_epoch_applied_between_two_chunks_of_a_run_is_not_overwritten(replica):
    large = b"x" * 600_000
    keys = [b"a", b"b", b"c"]
    run = RecordRun(Partition("log", 0), [0, 1, 2], keys, [large] * 3, [0] * 3, None, 0, 0)
    pieces = replica.load_changelog_records(run, 1_000)
    assert next(pieces) == 1
    replica.apply_local_commit(0, 0, TableChanges([(b"b", b"new"), (b"c", large)], (), 3), 1_000)
    assert list(pieces) == []
    assert replica.position(0) == 3
    assert replica.get(b"b", ()) == b"new"
