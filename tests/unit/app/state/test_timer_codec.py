from __future__ import annotations

from operator import attrgetter

import orjson
from hypothesis import given
from hypothesis import strategies as st

from onceflow.decisions.event_time.timer_index import (
    TimerOrSession,
    TimerOrSessionRow,
    timer_due_ms,
)
from onceflow.state.timer_codec import (
    ROWS_FROM,
    due_timers_end_key,
    extract_table_key_json,
    pack_timer_or_session_row,
    session_page_key,
    split_timer_index_key,
    timer_index_key,
    to_main_row_key,
    unpack_timer_or_session_row,
)
from onceflow.state.window_key_codec import from_changelog_key, to_changelog_key

TIMES = st.integers(-(10**12), 253_402_300_800_000)
SPANS = st.lists(
    st.builds(TimerOrSession, TIMES, TIMES, st.binary(max_size=9)), min_size=1, max_size=4
)


@given(TIMES, SPANS, st.lists(TIMES, max_size=3), st.text(" \n\t\r", max_size=4))
def test_timer_rows_round_trip_after_any_metadata_prefix(alarm_ms, spans, pages, note):
    timed = TimerOrSessionRow(
        alarm_ms, tuple(sorted(spans, key=attrgetter("last_ms"))), tuple(pages)
    )
    assert unpack_timer_or_session_row(note.encode() + pack_timer_or_session_row(timed)) == timed


@given(TIMES, TIMES, TIMES, st.none() | st.binary(max_size=9))
def test_a_row_with_one_span_has_the_general_format(alarm_ms, first_ms, last_ms, value):
    spans = (TimerOrSession(first_ms, last_ms, value),)
    paged = pack_timer_or_session_row(TimerOrSessionRow(alarm_ms, spans, (1,)))
    expected = paged.replace(b',{"pages":[1]}', b"", 1)
    assert pack_timer_or_session_row(TimerOrSessionRow(alarm_ms, spans)) == expected


def test_rows_of_earlier_versions_are_read():
    """They had no pages, and their spans in the order of the first times."""
    spans = TimerOrSession(8, 10, b"2"), TimerOrSession(6, 15, b"13")
    assert unpack_timer_or_session_row(b"[70,[6,15,2],[8,10,1]]\n132") == TimerOrSessionRow(
        70, spans
    )


@given(st.text(), TIMES)
def test_the_key_of_a_page_leads_to_the_first_row(key, last_ms):
    row = ROWS_FROM + orjson.dumps(key)
    page = session_page_key(row, last_ms)
    assert to_main_row_key(page) == to_main_row_key(row) == row
    assert split_timer_index_key(timer_index_key(page, 7)) == (7, page)
    assert extract_table_key_json(to_changelog_key(page)) == orjson.dumps(key)


@given(TIMES, TIMES)
def test_timer_index_entries_sort_by_time_before_all_rows(first_ms, second_ms):
    row = ROWS_FROM + b'"k"'
    first, second = timer_index_key(row, first_ms), timer_index_key(row, second_ms)
    assert (first < second) == (first_ms < second_ms)
    assert (first < due_timers_end_key(second_ms)) == (first_ms <= second_ms)
    assert first < row
    assert split_timer_index_key(first) == (first_ms, row)
    assert from_changelog_key(to_changelog_key(first)) == first
    assert from_changelog_key(to_changelog_key(row)) == row


def test_a_timer_set_in_the_past_is_due_after_already_emitted_results():
    assert timer_due_ms(50, None, None) == 50
    assert timer_due_ms(50, 49, 90) == 50, "not over"
    assert timer_due_ms(50, 60, None) == 60, "set by a record: at the end of its epoch"
    assert timer_due_ms(50, 60, 90) == 90, "set by a callback: after all that is due"
    assert timer_due_ms(50, 90, 90) == 91, "and not for ever in one epoch"
