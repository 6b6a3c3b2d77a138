"""Backpressure counts the records and bytes that are delivered but not finished."""

from __future__ import annotations

from onceflow.ids import Partition
from onceflow.kafka.backpressure import InFlightRecordTracker

FIRST, OTHER = Partition("in", 0), Partition("in", 1)


def test_either_limit_triggers_backpressure_and_both_must_halve_to_resume():
    flight = InFlightRecordTracker(records_max=10, bytes_max=1_000)
    assert not flight.is_full()
    assert flight.is_below_resume_threshold()
    flight.count_posted_records(FIRST, 10, 10)
    assert flight.is_full()
    flight.count_finished_records(FIRST, 4, 4)
    assert not flight.is_full()
    assert not flight.is_below_resume_threshold()
    flight.count_finished_records(FIRST, 1, 1)
    assert flight.is_below_resume_threshold()
    flight.count_posted_records(FIRST, 1, 995)
    assert flight.is_full()
    assert not flight.is_below_resume_threshold()
    assert (flight.records, flight.size_bytes) == (6, 1_000)


def test_a_partition_is_crowding_above_half_of_its_fair_share():
    flight = InFlightRecordTracker(records_max=100, bytes_max=1_000)
    flight.count_posted_records(FIRST, 25, 25)
    flight.count_posted_records(OTHER, 1, 260)
    assert not flight.is_partition_congested(FIRST, 2)
    assert flight.is_partition_congested(OTHER, 2)
    flight.count_posted_records(FIRST, 1, 1)
    assert flight.is_partition_congested(FIRST, 2)
    flight.count_finished_records(FIRST, 2, 2)
    assert not flight.is_partition_congested(FIRST, 2)
    assert flight.get_in_flight(FIRST) == (24, 24)
