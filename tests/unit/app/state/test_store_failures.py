"""A store reports every failure of RocksDB before it raises, and can then be rebuilt."""

from __future__ import annotations

from itertools import islice
from types import SimpleNamespace

import pytest

from harness.state.task_stores import open_store
from onceflow.errors import StorageFailed, TaskCorrupted
from onceflow.state.task_store import RebuildCause, TableChanges

KEYS = [b"%06d" % n for n in range(5_000)]


def write(store, keys):
    store.apply({"counts": TableChanges([(key, key * 5) for key in keys], (), 1)}, now_ms=2_000)


def compact(store):
    for _ in range(40):
        write(store, [KEYS[0], KEYS[-1]])
        store.flush()
        store._database.wait_until_flushed()


OPERATIONS = {
    "get": lambda store: [store.get("counts", key) for key in KEYS],
    "get_many": lambda store: store.get_many("counts", KEYS),
    "scan": lambda store: [*store.scan("counts")],
    "scan_keys": lambda store: [*store.scan_keys("counts")],
    "first_key": lambda store: [store.first_key("counts", key) for key in KEYS],
    "last_key": lambda store: [store.last_key("counts", key) for key in KEYS],
    "compaction": compact,
}


@pytest.mark.parametrize("operation", OPERATIONS)
def test_a_flipped_bit_is_reported_and_the_same_process_can_rebuild(tmp_path, operation):
    store = open_store(tmp_path)
    write(store, KEYS)
    store.close()
    file = max(tmp_path.glob("*.sst"), key=lambda each: each.stat().st_size)
    data = bytearray(file.read_bytes())
    data[len(data) // 2] ^= 1
    file.write_bytes(data)

    store, reported = open_store(tmp_path), []
    store.on_failure = lambda _, error: reported.append(error)
    with pytest.raises(TaskCorrupted):
        OPERATIONS[operation](store)
    assert [type(each) for each in reported] == [TaskCorrupted]
    with pytest.raises(TaskCorrupted):
        write(store, [b"later"])
    store.close()

    store = open_store(tmp_path)
    assert store.rebuild_reasons["*"].reason is RebuildCause.CORRUPT
    store.close()


@pytest.mark.parametrize("operation", sorted(OPERATIONS.keys() - {"compaction"}))
def test_any_exception_of_a_read_is_reported(tmp_path, operation):
    store, reported = open_store(tmp_path), []
    store.on_failure = lambda _, error: reported.append(error)

    def fail(*_, **__):
        raise MemoryError

    family = SimpleNamespace(get=fail, items=fail, keys=fail, iter=fail)
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(store._families, "counts", family)
        with pytest.raises(StorageFailed, match="Memory"):
            OPERATIONS[operation](store)
    assert [type(each) for each in reported] == [StorageFailed]
    store.close()


def test_a_key_of_the_wrong_type_is_no_failure_of_the_store(tmp_path):
    store, reported = open_store(tmp_path), []
    store.on_failure = lambda _, error: reported.append(error)
    for read in (store.get, store.first_key, store.last_key, store.scan, store.scan_keys):
        with pytest.raises(KeyError):
            list(read("counts", 0))
    with pytest.raises(KeyError):
        store.get_many("counts", [b"a", None])
    assert not reported
    store.close()


def test_a_scan_that_a_transient_error_ends_is_not_taken_for_complete(tmp_path):
    store = open_store(tmp_path)
    write(store, KEYS)
    family = store._families["counts"]
    store._families["counts"] = SimpleNamespace(
        keys=lambda **options: islice(family.keys(**options), 3), iter=family.iter
    )
    with pytest.raises(TaskCorrupted, match="ended before its last row"):
        list(store.scan_keys("counts"))
    store._families["counts"] = family
    store.close()


def test_a_row_that_is_written_during_a_scan_is_no_damage(tmp_path):
    store = open_store(tmp_path)
    write(store, [b"a"])
    scan = store.scan_keys("counts")
    assert next(scan) == b"a"
    write(store, [b"b"])
    assert list(scan) == []
    store.close()
