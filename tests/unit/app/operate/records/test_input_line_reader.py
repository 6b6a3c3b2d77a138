"""Common file formats become records with the keys and timestamps that the files contain."""

from __future__ import annotations

import json
import math
from datetime import UTC
from zoneinfo import ZoneInfo

import pytest

import onceflow
from onceflow.engine.adapter.joins import find_declared_topic
from onceflow.errors import ConfigError
from onceflow.operate.records.input_line_reader import (
    InputLine,
    KeyTimeExtractor,
    encode_line_key,
    parse_timestamp_s,
)

NOON = 1782907200.0
"""2026-07-01T12:00:00Z."""

TIMES = {
    "seconds": 1782907200,
    "slashes": "2026/07/01 12:00:00",
    "the name of a month": "Wed, 1 Jul 2026 14:00:00 +0200",
    "seconds with a fraction": 1782907200.123,
    "milliseconds": 1782907200123,
    "microseconds, as of Debezium": 1782907200123456,
    "nanoseconds, as of Go and InfluxDB": 1782907200123456789,
    "UTC": "2026-07-01T12:00:00.123Z",
    "without a zone": "2026-07-01 12:00:00.123",
    "with an offset": "2026-07-01T14:00:00.123+02:00",
    "an offset of two digits, as of PostgreSQL": "2026-07-01 14:00:00.123+02",
    "an offset behind a blank, as of Ruby": "2026-07-01 14:00:00 +0200",
    "a zone of Java": "2026-07-01T14:00:00.123+02:00[Europe/Berlin]",
    "a comma, as of Log4j": "2026-07-01 12:00:00,123",
    "digits": "20260701120000",
    "digits as a number": 20260701120000,
    "ms as text": "1782907200123",
    "microseconds as text": "1782907200123456",
    "seconds as text": "1782907200.123",
}


@pytest.mark.parametrize("time", TIMES.values(), ids=TIMES)
def test_a_time_is_read_in_every_usual_form(time):
    assert parse_timestamp_s(time, UTC) in {NOON, NOON + 0.123}


@pytest.mark.parametrize(
    ("time", "second"),
    [
        ("2026-07-01T11:59:59.999900Z", 1782907199.999),
        (1782907199999999, 1782907199.999),
        (-1, -1.0),
        ("1712010100123", 1712010100.123),  # which `datetime` takes for the year 1712
    ],
)
def test_a_time_stays_in_its_second_and_year(time, second):
    assert parse_timestamp_s(time, UTC) == second


@pytest.mark.parametrize(
    "time", [None, True, [], "", "noon", "07/01/2026", "12:00:00", 10**30, math.nan, math.inf]
)
def test_an_invalid_time_is_reported_with_the_line_and_a_remedy(time):
    with pytest.raises(
        ConfigError, match=r"^Line 3 has no valid timestamp in 'at': .*Use ISO 8601"
    ):
        KeyTimeExtractor(time="at").extract(InputLine(3, json.dumps({"at": time})))


@pytest.mark.parametrize("time", ["2026-07-01 14:00", 20260701140000, "1 Jul 2026 14:00"])
def test_a_local_time_needs_its_zone(time):
    line = InputLine(3, json.dumps({"at": time}))
    with pytest.raises(ConfigError, match=r"^Line 3 .*2026-07-01 14:00.*--time-zone"):
        KeyTimeExtractor(time="at").extract(line)
    assert KeyTimeExtractor(None, "at", ZoneInfo("Europe/Berlin")).extract(line) == (None, NOON)


async def ignore(stream):
    async for _ in stream:
        pass


KEYS = {
    "text": ("ann", b"ann", b'"ann"'),
    "number": (7, b"7", b"7"),
    "large number": (2**70, b"%d" % 2**70, b"%d" % 2**70),
    "true": (True, b"true", b"true"),
    "object": ({"id": 7}, b'{"id":7}', b'{"id":7}'),
    "none": (None, None, None),
}


@pytest.mark.parametrize(("key", "as_text", "as_json"), KEYS.values(), ids=KEYS)
def test_a_key_is_written_as_the_line_has_it(key, as_text, as_json):
    app = onceflow.App("keys", broker="onceflow://localhost:1")
    forms = {"text": {"key_type": str}, "number": {"key_type": int}, "any": {}}
    forms["json"] = {"key_serializer": "json"}
    topics = {name: app.topic(name, **form) for name, form in forms.items()}
    joined = app.join(topics["text"], topics["json"], within=(0, 1))
    for read in (topics["number"], topics["any"], joined):
        app.agent(read, name=f"reader of {read}")(ignore)
    for name in forms:
        encode = find_declared_topic(app, name).codecs.encode_key
        assert encode_line_key(encode, key) == (as_json if name == "json" else as_text), name


def test_a_line_may_lack_the_key_that_others_have():
    fields = KeyTimeExtractor(key="user")
    found = [
        fields.extract(InputLine(1, text))[0]
        for text in ('{"user":null}', '{"user":"a"}', '{"n":1}')
    ]
    assert found == [None, "a", None]
    with pytest.raises(ConfigError, match=r"Line 1 has no field 'usr'.*Its fields are user, n"):
        KeyTimeExtractor(key="usr").extract(InputLine(1, '{"user": "a", "n": 1}'))
