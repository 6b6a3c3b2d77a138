"""Backpressure counts the records and bytes that are delivered but not finished."""

from __future__ import annotations

import pytest

from onceflow.ids import Partition
from onceflow.kafka.backpressure import BackpressureState, InFlightRecordTracker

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


@pytest.mark.parametrize("partitions", [4, 60, 1_000])
def test_the_excess_over_the_limit_does_not_grow_with_the_partitions(partitions):
    limit, size = 100_000_000, 3_000
    flight = InFlightRecordTracker(records_max=200_000, bytes_max=limit)
    flight.count_posted_records(FIRST, limit // size, limit)
    for each in (Partition("in", number) for number in range(partitions)):
        while not flight.is_partition_congested(each, partitions):
            records = flight.limit_poll(4_000, BackpressureState.PAUSED, partitions)
            flight.count_posted_records(each, records, records * size)
    assert flight.size_bytes < 1.8 * limit


def test_polls_recover_from_a_record_above_the_limit():
    flight, sizes = InFlightRecordTracker(records_max=200_000, bytes_max=16_000_000), []
    for size in (20_000_000, *[100] * 50):
        flight.count_posted_records(FIRST, 1, size)
        sizes.append(flight.limit_poll(4_000, BackpressureState.OPEN, 1))
    assert (sizes[0], sizes[-1]) == (1, 4_000)
