"""Bulk loading: chunks, positions, and both key layouts."""

from __future__ import annotations

import pytest

from harness.state.task_stores import open_store
from onceflow.errors import DeserializationError
from onceflow.limits import RESTORE_CHUNK_BYTES, RESTORE_CHUNK_RECORDS
from onceflow.state.restore import RestoreLoader, StoreKeyLayout
from onceflow.state.window_key_codec import build_window_store_key


@pytest.fixture
def store(tmp_path):
    store = open_store(tmp_path / "store")
    yield store
    store.close()


def test_the_last_record_of_a_key_counts_and_tombstones_delete(store):
    loader = RestoreLoader(store, "counts", StoreKeyLayout.PLAIN)
    loader.load([b"a", b"b", b"a", b"c"], [b"1", b"2", b"3", b"4"], 4, now_ms=2_000)
    loader.load([b"b", b"c", b"c"], [None, None, b"5"], 9, now_ms=2_000)
    assert list(store.scan("counts")) == [(b"a", b"3"), (b"c", b"5")]
    assert store.changelog_position("counts") == 9


def test_windowed_keys_are_stored_in_window_order(store):
    loader = RestoreLoader(store, "counts", StoreKeyLayout.WINDOWED)
    loader.load([b'["k",[60.0,119.9]]', b'["k",[0.0,59.9]]'], [b"2", b"1"], 2, now_ms=2_000)
    assert list(store.scan("counts")) == [
        (build_window_store_key(b'"k"', 0.0, 59.9), b"1"),
        (build_window_store_key(b'"k"', 60.0, 119.9), b"2"),
    ]


def test_chunks_are_bounded_in_records_and_carry_their_own_positions(store):
    count = 2 * RESTORE_CHUNK_RECORDS + 5
    offsets = range(100, 100 + 2 * count, 2)
    keys = [b"%08d" % n for n in range(count)]
    loader = RestoreLoader(store, "counts", StoreKeyLayout.PLAIN)
    positions = []
    for position in loader.write_changelog_in_chunks(keys, keys, offsets, now_ms=2_000):
        positions.append(position)
        assert store.changelog_position("counts") == position
    at = RESTORE_CHUNK_RECORDS
    assert positions == [offsets[at - 1] + 1, offsets[2 * at - 1] + 1, offsets[-1] + 1]
    assert sum(1 for _ in store.scan_keys("counts")) == count


def test_chunks_are_bounded_in_bytes_but_never_empty(store):
    large = bytes(RESTORE_CHUNK_BYTES)
    loader = RestoreLoader(store, "counts", StoreKeyLayout.PLAIN)
    keys = [b"a", b"b", b"c"]
    assert list(loader.write_changelog_in_chunks(keys, [large] * 3, range(3), now_ms=2_000)) == [
        1,
        2,
        3,
    ]
    assert store.get_many("counts", keys) == [large] * 3


def test_a_record_without_key_stops_the_restore_before_anything_is_written(store):
    loader = RestoreLoader(store, "counts", StoreKeyLayout.PLAIN)
    with pytest.raises(DeserializationError, match="without a key"):
        loader.load([b"a", None], [b"1", b"2"], 2, now_ms=2_000)
    assert store.changelog_position("counts") is None
    assert list(store.scan("counts")) == []


def test_columns_of_different_length_are_rejected(store):
    loader = RestoreLoader(store, "counts", StoreKeyLayout.PLAIN)
    with pytest.raises(ValueError, match="shorter"):
        loader.load([b"a", b"b"], [b"1"], 2, now_ms=2_000)


def test_caught_up_keeps_the_position(store):
    loader = RestoreLoader(store, "counts", StoreKeyLayout.PLAIN)
    loader.load([b"a"], [b"1"], 1, now_ms=2_000)
    loader.mark_caught_up(now_ms=3_000)
    assert store.changelog_position("counts") == 1
