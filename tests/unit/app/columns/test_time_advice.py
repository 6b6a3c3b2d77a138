"""A setting that an error suggests gives the time that the error shows."""

from __future__ import annotations

import re

import pytest

from onceflow.columns.time_reading import TimeKind, TimeOptions, TimeReader
from onceflow.errors import SerializationError
from onceflow.sinks.postgresql.time_encoding import create_time_formatter

AT = "2026-09-21 14:13:20+00:00"


@pytest.mark.parametrize(
    ("kind", "value", "expected"),
    [
        *[("INSTANT", 1_790_000_000 * 1000**n, [AT]) for n in range(4)],
        *[("INSTANT", each, [AT]) for each in ("1790000000.0", AT[:19])],
        *[("INSTANT", each, []) for each in (5, -1, 20_000, float("nan"), 1e300, "soon", "")],
        ("DATE", 20_000, ["2024-10-04"]),
        ("DATE", 20260131, ["2026-01-31"]),
        ("DATE", "01/02/26", ["2026-02-01", "2026-01-02", "2001-02-26"]),
        ("LOCAL", "01.02.2026 12:00", ["2026-02-01 12:00:00", "2026-01-02 12:00:00"]),
        ("INSTANT", "9/21/2026, 2:13:20.0 PM +0000", [AT]),
        *[("TIME", each, ["13:30:00"]) for each in (48_600, 48_600_000, "1:30 PM")],
    ],
)
def test_suggested_settings_give_the_times_shown(kind, value, expected):
    with pytest.raises(ValueError, match="set the sink's time_") as caught:
        TimeReader("at", TimeKind[kind]).read(value)
    advice = re.findall(r"time_(\w+)=\{'at': '(.+?)'\} reads it as ([^;]+)", str(caught.value))
    assert [shown for *_, shown in advice] == expected
    for argument, setting, shown in advice:
        options = TimeOptions(**{argument.replace("format", "pattern"): {"at": setting}})
        assert str(options.create_reader("at", TimeKind[kind]).read(value)) == shown


@pytest.mark.parametrize(
    ("text", "pattern"),
    [
        ("01/02/26", "%d/%m/%y"),
        ("1.2.26 10:00", "%d.%m.%y %H:%M"),
        ("01-Feb-26", "%d-%b-%y"),
        ("Feb 1, 26", "%b %d, %y"),
        ("010226", "%d%m%y"),
    ],
)
def test_postgresql_rejects_a_two_digit_year_without_its_format(text, pattern):
    with pytest.raises(SerializationError, match=r"two digits.*time_format="):
        create_time_formatter(TimeReader("at", TimeKind.INSTANT))(text)
    encode = create_time_formatter(TimeReader("at", TimeKind.LOCAL, pattern=pattern))
    assert encode(text).startswith("2026-02-01 ")


def test_postgresql_gets_an_unambiguous_date_in_its_own_spelling():
    encode = create_time_formatter(TimeReader("at", TimeKind.INSTANT))
    for text in ("infinity", "May 1 2024 10:00 PM CET", "Wed May 1 10:00:00 2024 PST"):
        assert encode(text) == text
    for text in ("20260131", "Wed May 1 10:00:00 2024", "May 1 2024 10:00 PM", "today"):
        with pytest.raises(SerializationError, match="time_zone="):
            encode(text)


def test_postgresql_accepts_a_zero_fraction_of_a_minute():
    encode = create_time_formatter(TimeReader("at", TimeKind.LOCAL))
    assert encode("2024-07-01T10:00.000+02:00") == "2024-07-01 08:00:00"
