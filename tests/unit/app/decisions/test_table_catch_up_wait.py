"""When records that wait for tables are released."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from onceflow.decisions.table_catch_up_wait import (
    TableReadProgress,
    check_circular_waits,
    count_deliverable_records,
)
from onceflow.errors import ConfigError

TIMES = [10, 30, 20, 40]
ALL = TableReadProgress(has_all=True, has_start=True, latest_ms=None)


def reading(latest_ms, *, has_start=True):
    return TableReadProgress(has_all=False, has_start=has_start, latest_ms=latest_ms)


@pytest.mark.parametrize(
    ("followed", "has_waited", "count"),
    [
        ([ALL], False, 4),
        ([reading(None)], False, 0),
        ([reading(9)], False, 0),
        ([reading(10)], False, 1),
        ([reading(29)], False, 1),
        ([reading(39), ALL], False, 3),
        ([reading(40)], False, 4),
        ([reading(40), reading(15)], False, 1),
        ([reading(15)], True, 4),
        ([reading(50, has_start=False)], True, 0),
    ],
)
def test_records_are_released_up_to_the_time_of_the_slowest_table(followed, has_waited, count):
    assert count_deliverable_records(TIMES, followed, has_waited=has_waited) == count


@given(st.lists(st.integers(0, 50), min_size=1), st.integers(0, 50))
def test_records_are_released_in_order_and_only_once_the_table_reaches_their_time(
    times_ms, latest_ms
):
    count = count_deliverable_records(times_ms, [reading(latest_ms)], has_waited=False)
    assert all(at <= latest_ms for at in times_ms[:count])
    assert count == len(times_ms) or times_ms[count] > latest_ms


def test_topics_that_wait_for_each_other_are_rejected():
    check_circular_waits({"a": {"b"}, "b": {"c"}, "d": {"b", "c"}})
    for waits in ({"a": {"a"}}, {"a": {"b"}, "b": {"c"}, "c": {"a", "d"}}):
        with pytest.raises(ConfigError, match="circular dependency: records of a wait"):
            check_circular_waits(waits)
