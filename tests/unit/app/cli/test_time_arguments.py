"""A time has one reading in records, options and HTTP queries."""

from __future__ import annotations

from urllib.parse import parse_qsl, urlsplit

import pytest

from onceflow.cli.shared_options import parse_time_argument
from onceflow.columns.timestamp_parsing import UnknownZone, parse_event_time
from onceflow.errors import ConfigError, Unanswered
from onceflow.http.query_api import StateQuery

AT_MS = 1_769_871_600_000


def read_query(text, name="at"):
    return StateQuery.parse("table", "key", {name: text})


@pytest.mark.parametrize(
    ("text", "wanted_ms"),
    [
        *[(str(1_769_871_600 * 1000**n), AT_MS) for n in range(4)],
        *[(f"1769871600.{each}", AT_MS + 999) for each in ("999", "999999", "999999999")],
        ("1769871600999.999999", AT_MS + 999),
        ("2026-01-31T15:00:00Z", AT_MS),
        ("20260131T150000Z", AT_MS),
        ("2026-01-31 15:00 UTC", AT_MS),
        ("2026-01-31T16:00:00,999999999+01:00", AT_MS + 999),
        ("2026-01-31T16:00[Europe/Berlin]", AT_MS),
    ],
)
def test_a_time_is_read_alike_everywhere(text, wanted_ms):
    assert parse_event_time(text, None, UnknownZone()) == wanted_ms
    assert parse_time_argument(text) == wanted_ms
    assert read_query(text).at_ms == read_query(text, "from").from_ms == wanted_ms
    assert read_query(text, "window")[5:7] == (wanted_ms, wanted_ms)


@pytest.mark.parametrize("text", ["0", "6000", "9999999999999", "2026ms", "1769871600ms"])
def test_a_number_that_is_no_time_of_a_record_or_has_the_unit_is_milliseconds(text):
    assert parse_time_argument(text) == read_query(text).at_ms == int(text.removesuffix("ms"))


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        *[(each, "may be a date") for each in ("2026", "202601", "260131", "20260131", "31012026")],
        *[(each, "no time zone") for each in ("2026-01-31", "2026-01-31T15:00", "20260131150000")],
        *[(each, "no time zone|written as digits") for each in ("2026013115", "202601311500")],
        ("2026-01-31+01:00", "may be a date with an offset"),
        ("9999999999", "neither a date"),
        ("-1769871600", "negative"),
        ("2026-10-25T02:30[Europe/Berlin]", "occurs twice"),
    ],
)
def test_an_ambiguous_time_is_rejected_with_its_cause(text, cause):
    with pytest.raises(ConfigError, match=cause):
        parse_time_argument(text)
    with pytest.raises(Unanswered, match=cause):
        read_query(text)


def test_an_option_before_1970_is_not_the_end_of_a_partition():
    assert parse_time_argument("1969-12-31T23:59:59.999Z") == 0


@pytest.mark.parametrize("owner", ["", "worker"])
@pytest.mark.parametrize("at_ms", [0, 2026, 1_769_871_600, 202_601_311_500, AT_MS, AT_MS * 1000])
def test_a_query_keeps_its_time_on_the_way_to_a_worker(at_ms, owner):
    query = StateQuery("table", "key", at_ms=at_ms, from_ms=at_ms, to_ms=at_ms, owner=owner)
    parameters = dict(parse_qsl(urlsplit(query.to_url_path()).query))
    assert StateQuery.parse("table", "key", parameters) == query
    assert not owner or parameters["at"] == str(at_ms)  # Workers of 0.6.0 take only this form.
