"""A worker's metric history for the last minutes."""

from __future__ import annotations

from onceflow.ids import Partition
from onceflow.observe.status_page_data import (
    SAMPLE_S,
    TREND_S,
    ThroughputSampleRow,
    ThroughputTrend,
)

ORDERS = Partition("orders", 0)


def test_a_row_is_an_average_since_the_one_before():
    board = ThroughputTrend()
    board.committed(99)  # before the first measurement: nobody knows since when
    board.record_sample(0, 100.0)
    board.committed(30)
    board.record_sample(7, 103.0)
    assert board.rows(103.0) == ()
    board.committed(30)
    board.record_sample(5, 106.0)
    assert board.rows(108.0) == (ThroughputSampleRow(2.0, 10.0, 5),)


def test_rows_are_kept_for_ten_minutes():
    board = ThroughputTrend()
    for second in range(5_000):
        board.record_sample(second, float(second))
    rows = board.rows(5_000.0)
    assert len(rows) == TREND_S / SAMPLE_S
    assert rows[0].age_s <= TREND_S
    assert [row.age_s for row in rows] == sorted((row.age_s for row in rows), reverse=True)
    assert board.rows(5_000.0 + TREND_S) == ()
