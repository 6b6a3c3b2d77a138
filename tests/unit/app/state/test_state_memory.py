"""The memory budget of a process's stores; the bound itself is an integration test."""

from __future__ import annotations

import pytest

from harness.state.task_stores import BUDGET_BYTES, open_store
from onceflow.errors import ConfigError
from onceflow.limits import STORE_MEMORY_BYTES_MIN
from onceflow.state import rocksdb_database
from onceflow.state.rocksdb_database import StoreMemoryBudget
from onceflow.state.task_store import TableChanges


def test_a_budget_that_is_too_small_is_rejected():
    with pytest.raises(ConfigError, match=str(STORE_MEMORY_BYTES_MIN)):
        StoreMemoryBudget(STORE_MEMORY_BYTES_MIN - 1)


def test_stores_share_one_budget_and_give_their_memory_back(tmp_path):
    budget = StoreMemoryBudget(STORE_MEMORY_BYTES_MIN)
    stores = [open_store(tmp_path / str(n), budget=budget) for n in range(3)]
    before_bytes = budget.memtable_bytes()
    for store in stores:
        store.apply({"counts": TableChanges([(b"a", bytes(100_000))], (), 1)}, now_ms=2_000)
    assert budget.memtable_bytes() - before_bytes >= 300_000
    assert budget.cache_bytes() >= budget.memtable_bytes() - before_bytes
    for store in stores:
        store.close()
    assert budget.memtable_bytes() < 100_000


def test_memtables_stay_below_their_share(tmp_path, monkeypatch):
    monkeypatch.setattr(
        rocksdb_database.limits, "STORE_STALL_S_MAX", 60.0
    )  # a slow disk is waited for here
    budget = StoreMemoryBudget(STORE_MEMORY_BYTES_MIN)
    stores = [open_store(tmp_path / str(n), budget=budget) for n in range(3)]
    highest_bytes = 0
    for step in range(40):
        rows = [(b"%d-%06d" % (step, n), bytes(200)) for n in range(1_000)]
        stores[step % 3].apply({"totals": TableChanges(rows, (), step)}, now_ms=2_000)
        highest_bytes = max(highest_bytes, budget.memtable_bytes())
    for store in stores:
        store.close()
    # A batch and the memtables in flush come on top: half as much again is room for both.
    assert highest_bytes < budget.memtable_bytes_max * 1.5


def test_bloom_filters_of_idle_memtables_shrink_with_many_tables(tmp_path):
    few, many = (
        StoreMemoryBudget(BUDGET_BYTES, families=3),
        StoreMemoryBudget(BUDGET_BYTES, families=5_000),
    )
    idle_bytes = []
    for number, budget in enumerate((few, many)):
        store = open_store(tmp_path / str(number), budget=budget)
        idle_bytes.append(budget.memtable_bytes())
        store.close()
    assert idle_bytes[0] > 60_000
    assert idle_bytes[1] < 20_000


@pytest.mark.parametrize(("families", "first_level_mib"), [(8, 64), (16, 32), (1_000, 16)])
def test_few_tables_are_merged_in_larger_steps(tmp_path, families, first_level_mib):
    open_store(tmp_path, budget=StoreMemoryBudget(BUDGET_BYTES, families=families)).close()
    [options, *_] = tmp_path.rglob("OPTIONS-*")
    assert f"max_bytes_for_level_base={first_level_mib << 20}\n" in options.read_text()


def test_one_entry_in_each_of_many_stores_stays_within_the_memtable_budget(tmp_path, monkeypatch):
    monkeypatch.setattr(rocksdb_database.limits, "STORE_STALL_S_MAX", 0.0)
    budget = StoreMemoryBudget(STORE_MEMORY_BYTES_MIN, families=300)
    stores = [open_store(tmp_path / str(number), budget=budget) for number in range(100)]
    for store in stores:
        store.apply({"counts": TableChanges([(b"a", b"1")], (), 1)}, now_ms=2_000)
    assert budget.memtable_bytes() < budget.memtable_bytes_max
    for store in stores:
        store.close()


def test_the_cache_has_one_shard_and_the_whole_budget(tmp_path):
    open_store(tmp_path).close()
    [log] = tmp_path.rglob("LOG")
    assert "num_shard_bits : 0\n" in log.read_text()
    assert f"capacity : {BUDGET_BYTES}\n" in log.read_text()


def test_a_commit_checks_the_age_of_each_store_once(tmp_path):
    budget, looks = StoreMemoryBudget(BUDGET_BYTES), []
    stores = [open_store(tmp_path / str(n), budget=budget) for n in range(3)]
    budget.register(lambda: None, looks.append)
    for now_ms in (2_000, 2_100):
        for store in stores:
            store.apply({"counts": TableChanges([(b"a", b"1")], (), 1)}, now_ms=now_ms)
    for store in stores:
        store.close()
    assert looks == [2_000, 2_100]
