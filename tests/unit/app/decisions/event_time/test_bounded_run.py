from __future__ import annotations

from onceflow.decisions.event_time.bounded_run import EACH_SECOND, Closing, ReadingOn
from onceflow.ids import Partition

ORDERS, TOTALS = Partition("orders", 0), Partition("totals", 0)


def test_a_run_is_over_when_nothing_was_added_to_what_is_read():
    reading = ReadingOn()
    assert not reading.is_over({ORDERS: 5, TOTALS: 0}, set())
    assert not reading.is_over({ORDERS: 5, TOTALS: 3}, set())
    assert reading.is_over({ORDERS: 5, TOTALS: 3}, set())


def test_a_run_ends_although_others_go_on_writing():
    reading = ReadingOn()
    times = next(n for n in range(9) if reading.is_over({ORDERS: n, TOTALS: n}, {"totals"}))
    assert times == 3  # to the first ends, and what came of that in each topic


def test_a_run_goes_on_while_the_application_sends_to_itself():
    reading = ReadingOn()
    assert not any(reading.is_over({ORDERS: 5, TOTALS: n}, {"totals"}) for n in range(99))
    assert reading.is_over({ORDERS: 5, TOTALS: 98}, {"totals"})


def test_closing_waits_at_the_second_in_which_something_was_sent_that_is_to_be_read():
    closing = Closing(90_500, {"totals": frozenset({EACH_SECOND})})
    closing.called(60_001, {"results"})
    assert closing.until_ms == 90_500
    closing.called(60_001, {"results", "totals"})
    assert closing.until_ms == 61_000
    closing.called(61_000, {"totals"})
    assert closing.until_ms == 61_000


def test_closing_goes_no_further_than_it_was_to_at_the_last_moment():
    closing = Closing(90_500, {"totals": frozenset({EACH_SECOND})})
    closing.called(90_100, {"totals"})
    assert closing.until_ms == 90_500
