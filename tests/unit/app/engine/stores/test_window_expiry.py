from __future__ import annotations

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
