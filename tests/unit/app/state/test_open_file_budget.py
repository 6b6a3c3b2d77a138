"""Stores may keep as many table files open as the process's limit allows."""

from __future__ import annotations

import os
import resource
from contextlib import suppress
from pathlib import Path

import pytest

from harness.state.task_stores import BUDGET_BYTES, open_store
from harness.waiting import until
from onceflow.limits import STORE_OPEN_FILES_MAX, STORE_OPEN_FILES_MIN
from onceflow.state import rocksdb_database
from onceflow.state.open_file_budget import (
    compute_open_files_per_store,
    min_open_file_limit,
    raise_open_file_limit,
)
from onceflow.state.rocksdb_database import StoreMemoryBudget
from onceflow.state.task_store import TableChanges


@pytest.mark.parametrize(
    ("allowed", "stores_max", "files"),
    [
        (65_536, 300, 217),
        (1_024, 300, STORE_OPEN_FILES_MIN),
        (2**31, 1, STORE_OPEN_FILES_MAX),
        (min_open_file_limit(12), 12, STORE_OPEN_FILES_MIN),
    ],
)
def test_stores_share_the_files_that_a_process_may_open(allowed, stores_max, files):
    assert compute_open_files_per_store(allowed, stores_max) == files


def test_the_limit_is_raised_as_far_as_the_user_may():
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(512, soft), hard))
    try:
        assert raise_open_file_limit() > 512
        assert resource.getrlimit(resource.RLIMIT_NOFILE) == (hard, hard)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def test_a_store_with_many_table_files_keeps_them_open(tmp_path, monkeypatch):
    monkeypatch.setattr(rocksdb_database, "_FILE_BYTES", 16 * 1024)
    monkeypatch.setattr(rocksdb_database, "_MEMTABLE_BYTES", 64 * 1024)
    store = open_store(tmp_path / "0", budget=StoreMemoryBudget(BUDGET_BYTES, 500))
    keys = [os.urandom(16) for _ in range(20_000)]
    for number in range(20):
        rows = [(key, os.urandom(60)) for key in keys[number * 1_000 : (number + 1) * 1_000]]
        store.apply({"counts": TableChanges(rows, (), number)}, now_ms=2_000 + number)
    store.flush()

    def are_all_open():
        assert all(store.get_many("counts", keys))
        files = {str(path) for path in tmp_path.rglob("*.sst")}
        held = set()
        for number in os.listdir("/proc/self/fd"):  # noqa: PTH208 - names, before they are gone
            with suppress(FileNotFoundError):
                held.add(str(Path("/proc/self/fd", number).readlink()))
        return len(files) > 40 and files <= held

    until(are_all_open)
    store.close()
