"""Which rows of two changelogs count as different entries."""

from __future__ import annotations

from array import array
from decimal import Decimal

import pytest

from onceflow.decisions.event_time.timer_index import TimerOrSession, TimerOrSessionRow
from onceflow.decisions.upgrade.table_manifest import (
    ShadowTablePlan,
    TableDefinition,
    TableTreatment,
)
from onceflow.ids import Partition
from onceflow.kafka.records import RecordRun
from onceflow.operate.upgrade.legacy_state_edits import AppDowntime, find_corrections_during
from onceflow.operate.upgrade.table_comparison import (
    RebuiltTableComparator,
    is_user_timer_table,
    select_row_decoder,
)
from onceflow.serialization.tables.type_preserving_json import encode_typed_value
from onceflow.state.timer_codec import (
    ROWS_FROM,
    pack_timer_or_session_row,
    session_page_key,
    timer_index_key,
)
from onceflow.state.window_key_codec import GRACE_KEY, to_changelog_key

ANN = b'"ann"'
WINDOW = b'["ann",[0.0,59.9]]'


def run_of(topic, rows, times_ms=None):
    offsets, times_ms = array("q", range(len(rows))), array("q", times_ms or [0] * len(rows))
    return RecordRun(Partition(topic, 0), offsets, [*rows], [*rows.values()], times_ms, None, 0, 0)


def comparison_of(kind, active, standby):
    table = ShadowTablePlan(TableTreatment.REBUILT, TableDefinition("new", 1, {"kind": kind}))
    comparison = RebuiltTableComparator(
        select_row_decoder(table, []),
        ("old", "new"),
        is_copartitioned=True,
        has_timers=is_user_timer_table(table),
    )
    comparison.apply_run(run_of("old", active))
    comparison.apply_run(run_of("new", standby))
    return comparison


def differing(comparison, closed_ms=None):
    outcome = comparison.compare(lambda _: (closed_ms, closed_ms), is_paused=False)
    return [comparison.describe_difference(each, ("v1", "v2")) for each in outcome.differences]


def timed(alarm_ms, *spans, key=ROWS_FROM + ANN):
    rows = {
        key: pack_timer_or_session_row(TimerOrSessionRow(alarm_ms, spans)),
        timer_index_key(key, alarm_ms): b"1",
    }
    return {to_changelog_key(key): row for key, row in rows.items()}


@pytest.mark.parametrize("padding", [b"", b"x" * 500], ids=["short", "hashed"])
@pytest.mark.parametrize(
    ("active", "standby", "is_same"),
    [
        (b'"a":1,"b":2', b'"b":2.0, "a":1', True),
        (b'"a":1,"__faust":{"ns":"old.Sum"}', b'"a":1,"__faust":{"ns":"new.Total"}', True),
        (b'"a":[1,2]', b'"a":[2,1]', False),
        (b'"a":%d' % 2**70, b'"a":%d' % (2**70 + 1), False),
    ],
    ids=["spelling", "class", "order", "large"],
)
def test_values_are_compared_and_not_their_spelling(active, standby, is_same, padding):
    rows = [{ANN: b'{"padding":"%b",%b}' % (padding, each)} for each in (active, standby)]
    assert len(differing(comparison_of("table", *rows))) == (not is_same)


def test_sets_and_decimals_are_compared_as_python_does():
    active, standby = [{8, 0}, Decimal("1.50")], [{0, 8}, Decimal("1.5")]
    rows = [{ANN: encode_typed_value(each)[0]} for each in (active, standby)]
    assert rows[0] != rows[1]
    assert differing(comparison_of("table", *rows)) == []


def test_a_window_differs_only_until_it_is_due():
    comparison = comparison_of("windows", {to_changelog_key(GRACE_KEY): b"[0,1]"}, {WINDOW: b"5"})
    shown = '"ann" in the window from 1970-01-01 00:00:00 UTC (no entry in v1, 5 in v2)'
    assert (differing(comparison, 59_950), differing(comparison, 60_000)) == ([shown], [])


def test_timer_index_entries_and_session_paging_are_not_differences():
    first, second = TimerOrSession(0, 10, b"1"), TimerOrSession(50, 60, b"2")
    paged = timed(10, first, key=session_page_key(ROWS_FROM + ANN, 10)) | timed(55, second)
    assert differing(comparison_of("sessions", timed(5, first, second), paged)) == []
    assert len(differing(comparison_of("sessions", timed(5, first), paged))) == 1


def test_a_timer_that_is_due_in_the_standby_is_pending_in_the_active_version_only():
    active, standby = (
        timed(9_000, TimerOrSession(9_000, 9_000, None)),
        timed(0, TimerOrSession(0, 1_000, None)),
    )
    assert differing(comparison_of("timers", active, standby), 1_000) == [
        '"ann" (a timer for 1970-01-01 00:00:09 UTC in v1, no timer in v2)'
    ]


def test_a_row_is_left_out_while_it_changes():
    comparison = comparison_of("table", {ANN: b"1"}, {ANN: b"1"})
    assert differing(comparison) == []
    comparison.ignore_further_writes(is_active=True)
    comparison.apply_run(run_of("old", {ANN: b"2"}))
    assert (differing(comparison), differing(comparison)) == ([], ['"ann" (2 in v1, 1 in v2)'])


def test_rows_of_another_kind_of_table_are_not_compared():
    comparison = comparison_of("windows", {ANN: b"1"}, {WINDOW: b"1"})
    assert comparison.compare(lambda _: (None, None), is_paused=True) is None


def test_a_record_from_a_downtime_is_a_correction():
    run = run_of("old", {b"1": b"1", b"2": None, b"3": b"3"}, [100, 200, 300])
    assert [each.key for each in find_corrections_during([AppDowntime(150, 250)], run)] == [b"2"]
