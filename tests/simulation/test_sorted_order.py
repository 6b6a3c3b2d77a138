"""The oracle accepts an observed order of a sorted topic only where the manual allows it."""

import pytest

from simulation.workers.sorted_order import choose_order

BY_KEY = [2, 0, 1]
"""The record at offset 2 is the oldest."""


@pytest.mark.parametrize("released", [[2, 0, 1], [0, 2, 1], [0, 1, 2]])
def test_an_older_record_that_was_written_later_may_follow_newer_ones(released):
    assert choose_order(BY_KEY, released, [0.1, 0.2, 2.9].__getitem__) == released


def test_the_result_of_a_callback_may_follow_only_records_before_it():
    assert choose_order(BY_KEY, [0, 1, 2], lambda _: 0, results={2}) == [0, 1, 2]
    assert choose_order([0, 2, 1], [2, 0, 1], lambda _: 0, results={0}) == [0, 2, 1]


@pytest.mark.parametrize(
    ("released", "input_s"),
    [
        pytest.param([0, 1, 2], [0, 0, 0], id="unsorted backlog"),
        pytest.param([0, 1, 2], [0.2, 0.3, 0.1], id="input in time order"),
        pytest.param([1, 0, 2], [0.1, 0.2, 2.9], id="another pair swapped"),
        pytest.param([0, 1, 3], [0.1, 0.2, 2.9], id="other records"),
    ],
)
def test_any_other_order_is_not_accepted(released, input_s):
    assert choose_order(BY_KEY, released, input_s.__getitem__) == BY_KEY
