"""Back-pressure measures what is handed over and not finished."""

from __future__ import annotations

from onceflow.ids import Partition
from onceflow.kafka.backpressure import Flight

FIRST, OTHER = Partition("in", 0), Partition("in", 1)


def test_either_measure_fills_it_and_both_must_halve():
    flight = Flight(records_max=10, bytes_max=1_000)
    assert not flight.is_full()
    assert flight.is_half_done()
    flight.post(FIRST, 10, 10)
    assert flight.is_full()
    flight.finish(FIRST, 4, 4)
    assert not flight.is_full()
    assert not flight.is_half_done()
    flight.finish(FIRST, 1, 1)
    assert flight.is_half_done()
    flight.post(FIRST, 1, 995)
    assert flight.is_full()
    assert not flight.is_half_done()
    assert (flight.records, flight.size_bytes) == (6, 1_000)


def test_a_partition_crowds_the_flight_with_half_of_its_equal_part():
    flight = Flight(records_max=100, bytes_max=1_000)
    flight.post(FIRST, 25, 25)
    flight.post(OTHER, 1, 260)
    assert not flight.is_crowded_by(FIRST, 2)
    assert flight.is_crowded_by(OTHER, 2)
    flight.post(FIRST, 1, 1)
    assert flight.is_crowded_by(FIRST, 2)
    flight.finish(FIRST, 2, 2)
    assert not flight.is_crowded_by(FIRST, 2)
    assert flight.of(FIRST) == (24, 24)
