from __future__ import annotations

from onceflow.decisions.event_time.end_of_input import (
    EACH_SECOND,
    BoundedRunTracker,
    WindowClosingTargetWatermark,
)
from onceflow.ids import Partition

ORDERS, TOTALS = Partition("orders", 0), Partition("totals", 0)


def test_a_bounded_run_ends_when_its_input_topics_have_not_grown():
    reading = BoundedRunTracker()
    assert not reading.is_complete({ORDERS: 5, TOTALS: 0}, set())
    assert not reading.is_complete({ORDERS: 5, TOTALS: 3}, set())
    assert reading.is_complete({ORDERS: 5, TOTALS: 3}, set())


def test_a_bounded_run_ends_although_other_producers_keep_writing():
    reading = BoundedRunTracker()
    times = next(n for n in range(9) if reading.is_complete({ORDERS: n, TOTALS: n}, {"totals"}))
    assert times == 3  # to the first ends, and what came of that in each topic


def test_a_bounded_run_continues_while_the_application_sends_to_itself():
    reading = BoundedRunTracker()
    assert not any(reading.is_complete({ORDERS: 5, TOTALS: n}, {"totals"}) for n in range(99))
    assert reading.is_complete({ORDERS: 5, TOTALS: 98}, {"totals"})


def test_closing_pauses_at_the_second_in_which_a_callback_sent_to_an_input_topic():
    closing = WindowClosingTargetWatermark(90_500, {"totals": frozenset({EACH_SECOND})})
    closing.limit_after_callback(60_001, {"results"})
    assert closing.until_ms == 90_500
    closing.limit_after_callback(60_001, {"results", "totals"})
    assert closing.until_ms == 61_000
    closing.limit_after_callback(61_000, {"totals"})
    assert closing.until_ms == 61_000


def test_closing_never_advances_past_its_previous_limit():
    closing = WindowClosingTargetWatermark(90_500, {"totals": frozenset({EACH_SECOND})})
    closing.limit_after_callback(90_100, {"totals"})
    assert closing.until_ms == 90_500
