"""A key's values stored in time blocks: any time range matches a sorted list, and entry size is
limited.
"""

from __future__ import annotations

from functools import reduce

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from harness.sampling import examples
from onceflow.decisions.event_time import sliding_windows
from onceflow.decisions.event_time.sliding_windows import (
    SlidingBlockUpdater,
    SlidingWindows,
    find_sub_block,
    read_values_between,
)


def joined(values):
    """Merge tuples, which show order and number of everything."""
    return reduce(tuple.__add__, values)


class Key:
    """The blocks of one key, as a store has them."""

    def __init__(self, size_ms):
        self.size_ms = size_ms
        self.blocks = {}

    def add(self, at_ms, name):
        """Add a name to the value at a time; return how many blocks that changed."""
        blocks = SlidingBlockUpdater(self.blocks.get, joined, self.size_ms)
        changed = blocks.compute_changed_blocks(at_ms, lambda value: (*(value or ()), name))
        self.blocks |= changed
        return len(changed)

    def between(self, first_ms, last_ms):
        """Return the names of a stretch of time, and of how many values they were merged."""
        values = read_values_between(self.blocks.get, self.size_ms, first_ms, last_ms)
        return joined([(), *values]), len(values)


@settings(max_examples=examples(200), deadline=None)
@given(
    st.integers(1, 300),
    st.integers(1, 4),
    st.integers(2, 5),
    st.lists(st.integers(-400, 400), max_size=60),
    st.lists(st.tuples(st.integers(-500, 500), st.integers(0, 300)), min_size=1, max_size=10),
)
def test_any_time_range_matches_a_sorted_list(size_ms, values_max, parts, times, stretches):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sliding_windows, "VALUES_MAX", values_max)
        patch.setattr(sliding_windows, "SUB_BLOCKS_MAX", parts)
        key = Key(size_ms)
        for name, at_ms in enumerate(times):
            key.add(at_ms, name)
        for last_ms, length_ms in stretches:
            first_ms = last_ms - min(length_ms, size_ms)
            expected = sorted((at, n) for n, at in enumerate(times) if first_ms <= at <= last_ms)
            assert key.between(first_ms, last_ms)[0] == tuple(name for _, name in expected)
        for content in key.blocks.values():
            assert len(content.values) <= max(values_max, parts)


def test_a_hot_key_with_thousands_of_values_merges_only_dozens():
    key = Key(600_000)
    for n in range(12_000):
        changed = key.add(n * 60, n)
    names, merged_count = key.between(119_940, 719_940)
    assert len(names) == 10_001
    assert merged_count <= 2 * (sliding_windows.VALUES_MAX + 2 * sliding_windows.SUB_BLOCKS_MAX)
    assert changed <= 3
    assert max(len(content.values) for content in key.blocks.values()) <= sliding_windows.VALUES_MAX


@given(st.integers(1, 50), st.integers(0, 50), st.integers(-300, 300), st.integers(-300, 300))
def test_blocks_are_deleted_when_no_on_time_record_can_reach_them(
    size_ms, grace_ms, clock_ms, at_ms
):
    windows = SlidingWindows(size_ms, max, grace_ms)
    bounds = windows.bounds(clock_ms)
    start_ms = find_sub_block((at_ms - at_ms % size_ms, size_ms), at_ms)[0]
    is_gone = start_ms / 1000 < bounds.first_open_s
    assert is_gone == (windows.due_ms(start_ms / 1000) <= clock_ms)
    if is_gone:
        assert at_ms + size_ms < clock_ms - grace_ms
    assert (at_ms / 1000 < bounds.late_before_s) == (at_ms + grace_ms < clock_ms)
    assert windows.bounds(None).late_before_s < -(10**12)
