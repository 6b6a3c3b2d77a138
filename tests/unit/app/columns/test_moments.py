"""Moments as programs write them, alone and in columns."""

from __future__ import annotations

from datetime import UTC, date, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from onceflow.columns.moments import UNITS, event_ms, events_ms, ms_of

BERLIN = ZoneInfo("Europe/Berlin")
NOON_MS = 1_766_232_000_123


@pytest.mark.parametrize(
    ("moment", "unit"),
    [
        (NOON_MS / 1000, "s"),
        (NOON_MS, "ms"),
        (NOON_MS * 1000 + 999, "us"),
        (NOON_MS * 1_000_000 + 999_999, "ns"),
        (str(NOON_MS), "ms"),
        ("2025-12-20T12:00:00.123999Z", None),
        ("2025-12-20 13:00:00.123+01:00", None),
        ("2025-12-20T13:00:00.123+01:00[Europe/Berlin]", None),
        (datetime(2025, 12, 20, 13, 0, 0, 123_999, BERLIN), None),
    ],
)
def test_a_moment_is_cut_to_its_millisecond(moment, unit):
    assert ms_of(moment, unit) == ms_of(moment) == NOON_MS


def test_the_zone_counts_for_moments_that_name_none():
    midnight_ms = ms_of("2025-12-20T00:00:00Z")
    for moment in ("2025-12-20", "2025-12-20T00:00:00", date(2025, 12, 20), 20251220000000):
        assert ms_of(moment) == midnight_ms
        assert ms_of(moment, zone=BERLIN) == midnight_ms - 3_600_000
    assert ms_of("2025-12-20T00:00:00Z", zone=BERLIN) == midnight_ms


def test_a_small_number_counts_if_its_unit_is_given():
    assert event_ms(17, "s", UTC) == 17_000
    with pytest.raises(ValueError, match="cannot infer the unit"):
        event_ms(17, None, UTC)


TIMES = st.datetimes(datetime(1969, 12, 30), datetime(2200, 1, 1))  # noqa: DTZ001 - also without
NUMBERS = st.one_of(st.integers(-(10**9), 10**19), st.floats(-(10**9), 10**19))
ZONES = st.sampled_from([UTC, BERLIN, ZoneInfo("America/Sao_Paulo")])
ODD = st.sampled_from(
    [None, True, "", "soon", float("nan"), float("inf"), "20251220120000", [], {}]
)
COLUMNS = st.one_of(
    st.lists(st.datetimes(timezones=st.none() | ZONES).map(str), min_size=1),
    st.lists(TIMES.map(datetime.isoformat), min_size=1),
    st.lists(st.integers(10**8, 10**11), min_size=1),
    st.lists(st.floats(1.7e9, 1.8e9), min_size=1),
    st.lists(st.integers(10**11, 10**14), min_size=1),
    st.lists(st.one_of(NUMBERS, TIMES, TIMES.map(str), ODD), min_size=1),
)


def outcome(read):
    try:
        return read()
    except (ValueError, TypeError, OverflowError) as error:
        return type(error)


@given(COLUMNS, st.sampled_from([None, *UNITS]), ZONES)
@example(["2025-03-30T02:30:00", "2025-10-26T02:30:00"], None, BERLIN)
@example([NOON_MS / 1000, NOON_MS], None, UTC)
def test_a_column_has_the_moments_of_its_rows(column, unit, zone):
    alone = outcome(lambda: [event_ms(each, unit, zone) for each in column])
    assert outcome(lambda: events_ms(column, unit, zone)) == alone


@given(st.integers(0, 4_000_000_000_000))
def test_seconds_keep_their_milliseconds(ms):
    assert ms_of(ms / 1000, "s") == ms
    assert ms_of(datetime(1970, 1, 1, tzinfo=UTC) + timedelta(milliseconds=ms)) == ms
