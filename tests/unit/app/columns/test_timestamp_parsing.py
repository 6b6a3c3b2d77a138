"""Parsing of timestamps in common formats, as single values and as columns."""

from __future__ import annotations

from datetime import UTC, date, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from onceflow.columns.timestamp_parsing import (
    UNITS,
    parse_event_time,
    parse_event_times,
    parse_timestamp_ms,
)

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
def test_a_timestamp_is_truncated_to_milliseconds(moment, unit):
    assert parse_timestamp_ms(moment, unit) == parse_timestamp_ms(moment) == NOON_MS


def test_the_default_zone_applies_to_naive_timestamps():
    midnight_ms = parse_timestamp_ms("2025-12-20T00:00:00Z")
    for moment in ("2025-12-20", "2025-12-20T00:00:00", date(2025, 12, 20), 20251220000000):
        assert parse_timestamp_ms(moment) == midnight_ms
        assert parse_timestamp_ms(moment, zone=BERLIN) == midnight_ms - 3_600_000
    assert parse_timestamp_ms("2025-12-20T00:00:00Z", zone=BERLIN) == midnight_ms


def test_a_small_number_is_accepted_if_its_unit_is_given():
    assert parse_event_time(17, "s", UTC) == 17_000
    with pytest.raises(ValueError, match="cannot infer the unit"):
        parse_event_time(17, None, UTC)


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
def test_a_column_parses_to_the_same_timestamps_as_its_rows(column, unit, zone):
    alone = outcome(lambda: [parse_event_time(each, unit, zone) for each in column])
    assert outcome(lambda: parse_event_times(column, unit, zone)) == alone


@given(st.integers(0, 4_000_000_000_000))
def test_seconds_keep_their_milliseconds(ms):
    assert parse_timestamp_ms(ms / 1000, "s") == ms
    assert parse_timestamp_ms(datetime(1970, 1, 1, tzinfo=UTC) + timedelta(milliseconds=ms)) == ms


SENT_MS = parse_timestamp_ms("2026-02-01T00:00:00Z")


@pytest.mark.parametrize("form", [str, int])
@pytest.mark.parametrize(
    ("digits", "written"),
    [
        ("20260131", "2026-01-31T00:00"),
        ("2026013115", "2026-01-31T15:00"),
        ("202601311504", "2026-01-31T15:04"),
        ("20260131150405", "2026-01-31T15:04:05"),
        ("2026013115040512", "2026-01-31T15:04:05.12"),
        ("20260131150405123", "2026-01-31T15:04:05.123"),
        ("20260131150405123456", "2026-01-31T15:04:05.123"),
    ],
)
def test_compact_date_digits_are_parsed_as_local_time(form, digits, written):
    expected = parse_timestamp_ms(written, zone=BERLIN)
    assert parse_event_times([form(digits)], None, BERLIN, [SENT_MS]) == [expected]


@pytest.mark.parametrize("per_s", [1, 10**3, 10**6, 10**9])
@pytest.mark.parametrize("at_s", [200_000_000, 999_999_999, 1_769_871_600, 4_102_444_800])
def test_epoch_timestamps_are_accepted_whatever_the_record_timestamp(per_s, at_s):
    for moment in (at_s * per_s, str(at_s * per_s)):
        assert parse_event_times([moment], None, UTC, [SENT_MS]) == [at_s * 1000]


@pytest.mark.parametrize("number", [2026013115, 202601311500, 2026013115040512])
def test_ambiguous_digits_are_resolved_by_the_record_timestamp_or_rejected(number):
    unit = UNITS[(len(str(number)) - 8) // 3]
    counted_ms = parse_timestamp_ms(number, unit)
    assert parse_event_time(number, None, UTC, counted_ms + 1000) == counted_ms
    for sent_ms in (None, -1, parse_timestamp_ms("2030-01-01")):
        with pytest.raises(ValueError, match="may be 2026-01-31 15"):
            parse_event_time(number, None, UTC, sent_ms)


@pytest.mark.parametrize(
    "moment",
    [
        *(True, False, float("nan"), float("inf"), None, "", "00000000", 10**400, 17_698_716_000),
        *(2601311500, "260131150000", "26-01-31", "260131", 20261331150000, 2026_0132_150000_000),
        *("01/02/2026", "01.02.2026 15:00", "2026-01-31 15:00 CET", "2026-01-31T15:00:00EST"),
        *("2026-01-31-05:00", "2026-01-31T15:00[Nowhere/Town]"),
    ],
    ids=lambda moment: f"{moment!s:.30}",
)
def test_an_ambiguous_timestamp_is_rejected(moment):
    with pytest.raises(ValueError, match=r"."):
        parse_event_times([moment], None, UTC, [SENT_MS])


def test_a_zone_suffix_applies_to_the_local_time():
    assert parse_timestamp_ms("2026-01-31T15:00[Europe/Berlin]") == parse_timestamp_ms(
        "2026-01-31T14:00Z"
    )


@pytest.mark.parametrize(
    ("day", "cause"), [("2025-10-26", "occurs twice"), ("2025-03-30", "does not exist")]
)
def test_a_local_time_at_a_dst_change_is_resolved_by_the_record_timestamp(day, cause):
    earlier_ms, later_ms = (parse_timestamp_ms(f"{day}T0{hour}:30Z") for hour in (0, 1))
    for moment in (f"{day} 02:30:00", f"{day.replace('-', '')}023000"):
        for meant_ms in (earlier_ms, later_ms):
            for delay_ms in (-60_000, 1_000, 600_000):
                assert parse_event_times([moment], None, BERLIN, [meant_ms + delay_ms]) == [
                    meant_ms
                ]
        for sent_ms in (-1, earlier_ms - 3_600_000, later_ms + 1_800_000):
            with pytest.raises(ValueError, match=cause):
                parse_event_times([moment], None, BERLIN, [sent_ms])


def test_a_day_that_begins_with_a_skipped_hour_has_a_valid_start():
    zone = ZoneInfo("America/Sao_Paulo")
    assert parse_event_times(["2018-11-04"], None, zone) == [
        parse_timestamp_ms("2018-11-04T03:00Z")
    ]
