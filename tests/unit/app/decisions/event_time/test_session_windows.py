"""Session windows: any record order within the grace period gives the same sessions as sorted
input.
"""

from __future__ import annotations

import itertools
import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from onceflow.decisions.event_time import session_windows
from onceflow.decisions.event_time.session_windows import (
    HEAD_PAGE,
    PagedSessionRows,
    SessionWindows,
    replace_newest_sessions,
)
from onceflow.decisions.event_time.timer_index import TimerOrSession, TimerOrSessionRow
from onceflow.errors import ConfigError


def sorted_sessions(times, gap):
    """Sessions as (first, last, number of records)."""
    found = []
    for at in sorted(times):
        if found and at - found[-1][1] <= gap:
            first, _, count = found[-1]
            found[-1] = first, at, count + 1
        else:
            found.append((at, at, 1))
    return found


class Key:
    """One key, whose sessions lie in rows as in a partition, and end by a clock."""

    def __init__(self, gap, grace):
        self.windows = SessionWindows(gap, grace)
        self.ends_ms = ()
        self.rows = {}
        self.read = 0
        self.told = []
        self.late = 0
        self.clock = None

    def row(self, end_ms):
        self.read += 1
        return self.rows.get(end_ms)

    def pages(self):
        return PagedSessionRows(self.windows, self.ends_ms, self.row)

    def change(self, gone, added):
        over = self.windows.closed_until_ms(self.clock)
        self.ends_ms, rows = self.pages().plan_session_replacement(gone, added, over)
        self.rows |= {end_ms: TimerOrSessionRow(0, tuple(spans)) for end_ms, spans in rows.items()}
        self.rows = {end_ms: row for end_ms, row in self.rows.items() if row.spans}

    def record(self, at):
        over = self.windows.closed_until_ms(self.clock)
        touched = self.pages().find_touched_sessions(at, over)
        if not touched and at <= over:
            self.late += 1
            return
        spans = [each for _, each in touched]
        times = [at, *(each.first_ms for each in spans), *(each.last_ms for each in spans)]
        count = 1 + sum(int(each.row) for each in spans)
        self.change(touched, TimerOrSession(min(times), max(times), str(count).encode()))

    def advance(self, clock):
        self.clock = clock
        for end_ms, row in list(self.rows.items()):
            over = [
                each for each in row.spans if each.last_ms + self.windows.close_delay_ms <= clock
            ]
            self.told += [(each.first_ms, each.last_ms, int(each.row)) for each in over]
            self.rows[end_ms] = TimerOrSessionRow(
                0, tuple([each for each in row.spans if each not in over])
            )
            if not self.rows[end_ms].spans:
                del self.rows[end_ms]
        if HEAD_PAGE not in self.rows:
            self.ends_ms = ()


@pytest.fixture(autouse=True)
def short_rows(monkeypatch):
    monkeypatch.setattr(session_windows, "ENTRIES_MAX", 3)


@given(
    gap=st.integers(0, 9),
    grace=st.integers(0, 9),
    times=st.lists(st.integers(0, 60), max_size=20),
    data=st.data(),
)
def test_any_order_within_the_grace_period_gives_the_sessions_of_sorted_input(
    gap, grace, times, data
):
    key = Key(gap, grace)
    delayed = sorted((at + data.draw(st.integers(0, grace)), at) for at in times)
    latest = 0
    for _, at in delayed:
        key.record(at)
        latest = max(latest, at)
        key.advance(latest)
    key.advance(1000)
    assert not key.late
    assert sorted(key.told) == sorted_sessions(times, gap)


@given(
    gap=st.integers(0, 9),
    grace=st.integers(0, 9),
    steps=st.lists(st.tuples(st.integers(0, 60), st.integers(0, 5)), max_size=20),
)
def test_each_record_is_in_one_session_or_late(gap, grace, steps):
    key = Key(gap, grace)
    for at, passed in steps:
        key.record(at)
        key.advance((key.clock or 0) + passed)
        ends = [(each.first_ms, each.last_ms) for each in key.pages().read_all_sessions()]
        assert all(b[0] - a[1] > gap for a, b in itertools.pairwise(ends))
    key.advance(1000)
    assert key.late + sum(count for _, _, count in key.told) == len(steps)


@pytest.mark.parametrize("seed", range(5))
def test_the_fast_paths_agree_with_the_paged_rows(seed):
    """The sessions may overlap, as they do after the gap was changed."""
    chance, taken = random.Random(seed), set()
    for _ in range(1_000):
        key = Key(chance.randrange(8), 0)
        lasts = sorted(chance.choices(range(40), k=chance.randint(1, 3)))
        spans = tuple(TimerOrSession(last - chance.randrange(9), last, b"1") for last in lasts)
        key.rows[HEAD_PAGE] = TimerOrSessionRow(0, spans)
        at, closed = chance.randrange(50), chance.randrange(-10, 30)
        touched = key.pages().find_touched_sessions(at, closed)
        if len(spans) == 1:
            assert key.windows.is_touched(spans[0], at, closed) == bool(touched)
        times = [at, *(time for _, span in touched for time in (span.first_ms, span.last_ms))]
        added = TimerOrSession(min(times), max(times), b"2" * chance.choice([1, 1, 400_000]))
        row = replace_newest_sessions(spans, touched, added)
        taken.add(row and len(row))
        if row is not None:
            planned = key.pages().plan_session_replacement(touched, added, closed)
            assert planned == ((), {HEAD_PAGE: list(row)})
    assert taken == {None, 1, 2, 3}


def test_negative_lengths_are_rejected():
    with pytest.raises(ConfigError, match="before their last record"):
        SessionWindows(-1)


@given(times=st.permutations(range(0, 400, 10)), gone=st.lists(st.integers(0, 39), unique=True))
def test_a_session_is_found_on_its_page_whatever_is_deleted(times, gone):
    key = Key(5, 0)
    for at in times:
        key.record(at)
    for each in gone:
        key.change(
            key.pages().find_touched_sessions(each * 10 + 3, session_windows.NOTHING_CLOSED), None
        )
    left = [each * 10 for each in range(40) if each not in gone]
    assert [each.last_ms for each in key.pages().read_all_sessions()] == left
    for at in left:
        assert [
            span.first_ms
            for _, span in key.pages().find_touched_sessions(at - 4, session_windows.NOTHING_CLOSED)
        ] == [at]
    assert (
        max([len(row.spans) for row in key.rows.values()], default=0) <= session_windows.ENTRIES_MAX
    )


def test_a_record_reads_a_few_rows_however_many_sessions_there_are():
    key = Key(5, 0)
    for at in range(0, 20_000, 10):
        key.record(at)
    assert len(key.rows) > 600
    key.read = 0
    key.record(9_999)
    assert key.read <= 6
