from __future__ import annotations

from onceflow.engine.stores import expiry as by_clock
from onceflow.engine.stores.expiry import Expiry


def test_rows_that_were_not_read_yet_are_not_passed_over(monkeypatch):
    """What the epoch wrote may lie behind them, and be left for the next epoch."""

    class Store:
        rows = (b"a", b"b", b"c")

        def scan(self, _, start, stop):
            return ((key, b"") for key in self.rows if (start or b"") <= key < stop)

    monkeypatch.setattr(by_clock, "EXPIRED_ROWS_PER_EPOCH", 1)
    expiry = Expiry(Store(), "table")
    assert [key for key, _ in expiry.oldest(b"z")] == [b"a"]
    expiry.stop_at(b"y")
    expiry.settle()
    assert [key for key, _ in expiry.oldest(b"z")] == [b"b"]
