from __future__ import annotations

from types import SimpleNamespace

import pytest

from onceflow.engine.stores import window_expiry as by_clock
from onceflow.engine.stores.window_expiry import ExpiryScanner


def test_expiry_does_not_skip_rows_that_were_not_read_yet(monkeypatch):
    """Rows that the epoch wrote may sort after them, and be left for the next epoch."""

    class Store:
        rows = (b"a", b"b", b"c")
        version = 0

        def scan(self, _, start, stop):
            return ((key, b"") for key in self.rows if (start or b"") <= key < stop)

    monkeypatch.setattr(by_clock, "EXPIRED_ROWS_PER_EPOCH", 1)
    expiry = ExpiryScanner(Store(), "table")
    assert [key for key, _ in expiry.scan_expired(b"z")] == [b"a"]
    expiry.resume_next_scan_at(b"y")
    expiry.on_commit()
    assert [key for key, _ in expiry.scan_expired(b"z")] == [b"b"]


class CountingStore:
    def __init__(self, *keys):
        self.keys, self.version, self.reads = [*keys], 0, 0

    def scan_keys(self, _, start, stop):
        self.reads += 1
        return (key for key in sorted(self.keys) if (start or b"") <= key < stop)


def test_an_unchanged_store_is_not_read_until_its_next_entry_is_due():
    expiry = ExpiryScanner(store := CountingStore(b"m"), "table")
    assert not any(expiry.has_rows_before(bytes([each]), b"z") for each in b"abcdefghijklm")
    assert store.reads == 2
    assert expiry.has_rows_before(b"n", b"z")
    assert store.reads == 2


def test_a_range_that_was_empty_is_read_again_after_a_write():
    expiry = ExpiryScanner(store := CountingStore(), "table")
    assert not expiry.has_rows_before(b"z")
    store.keys, store.version = [b"m"], 1
    assert expiry.has_rows_before(b"n")


def test_a_rewound_scan_reads_the_keys_before_the_empty_range():
    expiry = ExpiryScanner(CountingStore(b"b"), "table")
    expiry.skip_scans_to(b"m")
    assert not expiry.has_rows_before(b"z")
    expiry.rewind_scan_to(b"b")
    assert expiry.has_rows_before(b"z")


@pytest.mark.parametrize(
    ("extra", "bytes_max", "count", "is_left"),
    [(0, 99, 2, True), (2, 99, 4, True), (9, 99, 6, False), (9, 10, 3, True)],
)
def test_extra_rows_are_limited_in_number_and_size_and_last_one_transaction(
    extra, bytes_max, count, is_left, monkeypatch
):
    monkeypatch.setattr(by_clock, "EXPIRED_ROWS_PER_EPOCH", 2)
    monkeypatch.setattr(by_clock, "_EXTRA_BYTES_MAX", bytes_max)
    rows = [(b"%d" % number, bytes(9)) for number in range(6)]
    expiry = ExpiryScanner(SimpleNamespace(version=0, scan=lambda *_: iter(rows)), "table")
    expiry.extra_rows = extra
    assert (expiry.scan_expired(b"z"), expiry.backlog) == (rows[:count], is_left)
    expiry.on_abort()
    assert expiry.scan_expired(b"z") == rows[:2]
