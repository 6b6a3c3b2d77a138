"""The sinks' time parser, with generated and damaged text, and Parquet's units."""

from __future__ import annotations

import random
from contextlib import suppress
from datetime import UTC, datetime, timedelta, timezone

import numpy as np
import pyarrow as pa
import pytest

from onceflow.columns.parquet_encoding import ParquetRowEncoder
from onceflow.columns.time_reading import TimeKind, TimeOptions
from onceflow.errors import SerializationError
from onceflow.sinks.postgresql.time_encoding import create_time_formatter

DATES = ["%Y-%m-%dT", "%Y/%m/%d ", "%Y%m%dT", "%a, %d %b %Y ", "%d-%b-%Y ", "%B %d, %Y "]
CLOCKS = ["%H:%M:%S.%f%z", "%H%M%S,%f999 %z", "%H:%M:%S.%f%z[Asia/Tokyo]"]
JUNK = [*"09-+:.,TZe \0\u0663\ud800", "", "24", "9" * 30, "[Europe]", "[/x]", "0001", "9999"]
OPTIONS = [(), ("ms",), ("d", "Europe/Berlin"), (None, "Asia/Tokyo", "%Y%m%d")]
INSTANT, MILLIS = pa.timestamp("us", "UTC"), 1719820800000


def test_generated_times_are_read_exactly_and_damaged_ones_never_crash():
    rng = random.Random(1)
    readers = [TimeOptions(*e).create_reader("at", kind) for e in OPTIONS for kind in TimeKind]
    for _ in range(1000):
        zone = timezone(timedelta(minutes=15 * rng.randint(-48, 56)))
        at = datetime(1000, 1, 1, tzinfo=zone) + timedelta(microseconds=rng.randrange(28 * 10**16))
        text = at.strftime(rng.choice(DATES) + rng.choice(CLOCKS))
        assert readers[0].read(text) == at, text
        text = rng.choice([text, text[:10], str(at)[:19], str(at.time()), str(at.timestamp())])
        cut = rng.randint(0, len(text))
        text = text[:cut] + rng.choice(JUNK) + text[cut + rng.randint(0, 4) :]
        for reader in rng.sample(readers, 3):
            if reader.kind is not TimeKind.UNTYPED:
                with suppress(SerializationError):
                    create_time_formatter(reader)(text)
            try:
                found = reader.read(text)
            except ValueError:
                continue
            assert reader.read(found) == found, text
            assert 0 <= reader.read_nanoseconds(text) < 1000


def test_the_end_of_a_day_is_not_read_as_its_start():
    with pytest.raises(ValueError, match="time_format"):
        TimeOptions().create_reader("at", TimeKind.TIME).read("24:00:00")


@pytest.mark.parametrize("is_arrow", [False, True])
@pytest.mark.parametrize(
    ("number", "unit"),
    [(MILLIS, "us"), (MILLIS * 1000, "us"), (0, "s")],
)
def test_parquet_stores_a_number_in_the_unit_of_its_column(is_arrow, number, unit):
    encoder = ParquetRowEncoder(pa.schema({"at": INSTANT}), None, TimeOptions(unit))
    parts = [
        encoder.split_by_partition(pa.table({"at": [number]}))[0][1]
        if is_arrow
        else encoder.extract_row_values({"at": number})
        for _ in range(2)
    ]
    stored = pa.ipc.open_stream(encoder.pack(parts)).read_all()["at"]
    assert [each.value for each in stored] == [number] * 2


def test_parquet_does_not_ignore_the_unit_in_other_containers():
    schema = pa.schema({"c": pa.list_(pa.struct({"key": pa.string(), "value": INSTANT}))})
    encoder = ParquetRowEncoder(schema, None, TimeOptions("ms"))
    found = encoder.extract_row_values({"c": np.array([{"key": "a", "value": MILLIS}])})
    assert found == ([{"key": "a", "value": datetime(2024, 7, 1, 8, tzinfo=UTC)}],)
    pairs = pa.array([[("a", MILLIS)]], pa.map_(pa.string(), pa.int64()))
    with pytest.raises(SerializationError, match="not a map"):
        encoder.split_by_partition(pa.table({"c": pairs}))
