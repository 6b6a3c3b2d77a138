"""Which records match in a stream-stream join, and how long they are buffered."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from onceflow.decisions.joins.stream_join import (
    JoinInterval,
    JoinKind,
    JoinSide,
    block_starts_between,
    find_block_aligned_range,
)
from onceflow.errors import ConfigError

BLOCK = 4_000
TIMES = st.integers(-5_000_000, 5_000_000)


@st.composite
def intervals(draw):
    first, last = sorted(draw(st.tuples(st.integers(-9_000, 9_000), st.integers(-9_000, 9_000))))
    return JoinInterval(first, last, draw(st.integers(0, 9_000)))


@given(intervals(), TIMES, st.integers(-20_000, 20_000))
def test_both_sides_agree_on_which_records_match(interval, left, distance):
    right = left + distance
    is_pair = interval.first_ms <= distance <= interval.last_ms
    first, last = interval.match_range_ms(JoinSide.LEFT)
    assert (left + first <= right <= left + last) is is_pair
    first, last = interval.match_range_ms(JoinSide.RIGHT)
    assert (right + first <= left <= right + last) is is_pair


@given(intervals(), st.sampled_from(JoinSide), TIMES, st.data())
def test_a_buffered_record_is_found_until_all_its_possible_matches_are_late(
    interval, side, at, data
):
    first, last = interval.match_range_ms(side)
    partner = at + data.draw(st.integers(first, last))
    blocks = block_starts_between(
        *(partner + each for each in interval.match_range_ms(side.other)), BLOCK
    )
    assert at - at % BLOCK in blocks
    own = block_starts_between(at + first, at + last, interval.block_ms)
    assert len(own) <= 2
    start = at - at % interval.block_ms
    clock = data.draw(st.integers(partner, partner + interval.grace_ms))
    bounds = interval.bounds(clock)
    assert partner / 1000 >= bounds.late_before_s, "the partner is not late"
    assert start / 1000 >= bounds.first_open_s, "so the record still waits"
    assert interval.due_ms(start / 1000) > clock
    gone = interval.due_ms(start / 1000)
    assert interval.bounds(gone).first_open_s > start / 1000
    assert interval.bounds(gone - 1).first_open_s <= start / 1000


@given(intervals(), TIMES, st.integers(-9_000, 9_000))
def test_records_of_one_time_range_search_the_same_blocks(interval, at, distance):
    distances, lengths = (interval.first_ms, interval.last_ms), (interval.block_ms, BLOCK)

    def blocks(moment):
        first, last = (moment + each for each in distances)
        found = [block_starts_between(first, last, length) for length in lengths]
        return moment // interval.block_ms, *map(list, found)

    since, until = find_block_aligned_range(at, distances, lengths)
    assert since <= at < until
    other = at + distance
    if since <= other < until:
        assert blocks(other) == blocks(at)
    assert blocks(since) == blocks(until - 1) == blocks(at)


def test_join_types_keep_unmatched_records_of_the_same_sides_as_in_sql():
    kept = {kind: {side for side in JoinSide if kind.emits_unmatched(side)} for kind in JoinKind}
    assert kept == {
        JoinKind.INNER: set(),
        JoinKind.LEFT: {JoinSide.LEFT},
        JoinKind.RIGHT: {JoinSide.RIGHT},
        JoinKind.OUTER: {JoinSide.LEFT, JoinSide.RIGHT},
    }


@pytest.mark.parametrize(
    ("arguments", "why"),
    [
        ((5, 0, 0), "ends before it starts"),
        ((0, 5, -1), "grace period of -0.001 s"),
        ((0, 10**18), "interval in seconds"),
    ],
)
def test_invalid_join_arguments_are_rejected(arguments, why):
    with pytest.raises(ConfigError, match=why):
        JoinInterval(*arguments)
