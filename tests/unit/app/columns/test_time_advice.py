"""An ambiguous time is rejected, and the error names the sink's argument that resolves it."""

from __future__ import annotations

import pytest

from onceflow.columns.time_reading import TimeKind, TimeReader
from onceflow.errors import SerializationError
from onceflow.sinks.postgresql.time_encoding import create_time_formatter

AT = "2026-09-21 14:13:20+00:00"


@pytest.mark.parametrize(
    ("kind", "value", "argument"),
    [
        *[("INSTANT", each, "unit") for each in (1_790_000_000, "1790000000.0", 5, float("nan"))],
        ("INSTANT", AT[:19], "zone"),
        *[("INSTANT", each, "format") for each in ("soon", "", "9/21/2026, 2:13:20.0 PM +0000")],
        ("DATE", 20_000, "unit"),
        *[("DATE", each, "format") for each in (20260131, "01/02/26")],
        ("LOCAL", "01.02.2026 12:00", "format"),
        ("TIME", 48_600, "unit"),
        ("TIME", "1:30 PM", "format"),
    ],
)
def test_the_error_names_the_missing_argument(kind, value, argument):
    with pytest.raises(ValueError, match=f"set the sink's .*time_{argument}="):
        TimeReader("at", TimeKind[kind]).read(value)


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
