from __future__ import annotations

from operator import itemgetter

import orjson
from hypothesis import given
from hypothesis import strategies as st

from onceflow.decisions.event_time.timer_index import Span, TimedRow, timer_due_ms
from onceflow.state.keys import from_changelog, to_changelog
from onceflow.state.timer_rows import (
    ROWS_FROM,
    alarm_key,
    alarms_before,
    key_text,
    pack,
    page_key,
    split_alarm,
    unpack,
    without_page,
)

TIMES = st.integers(-(10**12), 253_402_300_800_000)
SPANS = st.lists(st.builds(Span, TIMES, TIMES, st.binary(max_size=9)), min_size=1, max_size=4)


@given(TIMES, SPANS, st.lists(TIMES, max_size=3), st.text(" \n\t\r", max_size=4))
def test_rows_come_back_behind_any_note(alarm_ms, spans, pages, note):
    timed = TimedRow(alarm_ms, tuple(sorted(spans, key=itemgetter(1))), tuple(pages))
    assert unpack(note.encode() + pack(timed)) == timed


def test_rows_of_earlier_versions_are_read():
    """They had no pages, and their spans in the order of the first times."""
    spans = Span(8, 10, b"2"), Span(6, 15, b"13")
    assert unpack(b"[70,[6,15,2],[8,10,1]]\n132") == TimedRow(70, spans)


@given(st.text(), TIMES)
def test_the_key_of_a_page_leads_to_the_first_row(key, last_ms):
    row = ROWS_FROM + orjson.dumps(key)
    page = page_key(row, last_ms)
    assert without_page(page) == without_page(row) == row
    assert split_alarm(alarm_key(page, 7)) == (7, page)
    assert key_text(to_changelog(page)) == orjson.dumps(key)


@given(TIMES, TIMES)
def test_alarms_sort_by_time_before_all_rows(first_ms, second_ms):
    row = ROWS_FROM + b'"k"'
    first, second = alarm_key(row, first_ms), alarm_key(row, second_ms)
    assert (first < second) == (first_ms < second_ms)
    assert (first < alarms_before(second_ms)) == (first_ms <= second_ms)
    assert first < row
    assert split_alarm(first) == (first_ms, row)
    assert from_changelog(to_changelog(first)) == first
    assert from_changelog(to_changelog(row)) == row


def test_a_timer_for_the_past_comes_behind_what_was_told():
    assert timer_due_ms(50, None, None) == 50
    assert timer_due_ms(50, 49, 90) == 50, "not over"
    assert timer_due_ms(50, 60, None) == 60, "set by a record: at the end of its epoch"
    assert timer_due_ms(50, 60, 90) == 90, "set by a callback: after all that is due"
    assert timer_due_ms(50, 90, 90) == 91, "and not for ever in one epoch"
