"""What a worker remembers of the last minutes."""

from __future__ import annotations

from onceflow.ids import Partition
from onceflow.observe.status_snapshot import SAMPLE_S, TREND_S, Trend, TrendRow

ORDERS = Partition("orders", 0)


def test_a_row_is_an_average_since_the_one_before():
    board = Trend()
    board.committed(99)  # before the first measurement: nobody knows since when
    board.measured(0, 100.0)
    board.committed(30)
    board.measured(7, 103.0)
    assert board.rows(103.0) == ()
    board.committed(30)
    board.measured(5, 106.0)
    assert board.rows(108.0) == (TrendRow(2.0, 10.0, 5),)


def test_rows_are_kept_for_ten_minutes():
    board = Trend()
    for second in range(5_000):
        board.measured(second, float(second))
    rows = board.rows(5_000.0)
    assert len(rows) == TREND_S / SAMPLE_S
    assert rows[0].age_s <= TREND_S
    assert [row.age_s for row in rows] == sorted((row.age_s for row in rows), reverse=True)
    assert board.rows(5_000.0 + TREND_S) == ()
