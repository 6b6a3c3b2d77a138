"""Avro interoperability with other libraries, in both directions, for each type."""

from __future__ import annotations

import json
import re
import time
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from uuid import UUID

import faust
import pytest

from harness.schemas.serializers import ConfluentSerde, OnceflowSerde

NOW = datetime(2026, 7, 1, 12, 0, 0, 123000, tzinfo=UTC)


def logical(kind: str, means: str, /, **more: object) -> dict[str, object]:
    return {"type": kind, "logicalType": means, **more}


def record(name: str, /, *fields: tuple[str, object], **more: object) -> dict[str, object]:
    described = [{"name": field, "type": kind} for field, kind in fields]
    return {"type": "record", "name": name, "fields": described, **more}


TYPES = {
    "null": (record("R", ("a", "null"), ("b", "int")), [{"a": None, "b": 1}]),
    "boolean": ("boolean", [True, False]),
    "int": ("int", [0, -(2**31)]),
    "long": ("long", [2**63 - 1, -1]),
    "float": ("float", [0.5, -2.0]),
    "double": ("double", [0.1, 1e300]),
    "string": ("string", ["", "ä🍵"]),
    "java's string": ({"type": "string", "avro.java.string": "String"}, ["a"]),
    "enum": ({"type": "enum", "name": "E", "symbols": ["A", "B"]}, ["B"]),
    "fixed": (
        {"type": "map", "values": {"type": "fixed", "name": "F", "size": 3}},
        [{"a": b"abc"}],
    ),
    "array": ({"type": "array", "items": "bytes"}, [[], [b"a", b""]]),
    "map": ({"type": "map", "values": ["null", "long"]}, [{}, {"a": 1, "b": None}]),
    "decimal": (
        record("D", ("a", logical("bytes", "decimal", precision=5, scale=2))),
        [{"a": Decimal("-1.50")}, {"a": Decimal("999.99")}],
    ),
    "fixed decimal": (
        logical("fixed", "decimal", name="F", size=5, precision=10, scale=3),
        [Decimal("-0.001"), Decimal("1234567.890")],
    ),
    "a decimal with more digits than a fixed has": (
        {"type": "array", "items": logical("fixed", "decimal", name="F", size=1, precision=10)},
        [[b"\1"]],
    ),
    "a decimal with a larger scale than its precision": (
        record("D", ("a", logical("bytes", "decimal", precision=64, scale=127))),
        [{"a": b"\5"}],
    ),
    "a decimal without a precision": (
        {"type": "array", "items": logical("bytes", "decimal")},
        [[b"\5"]],
    ),
    "date": (logical("int", "date"), [date(1969, 7, 20)]),
    "time-millis": (logical("int", "time-millis"), [NOW.time()]),
    "time-micros": (logical("long", "time-micros"), [NOW.time().replace(microsecond=1)]),
    "timestamp-millis": (logical("long", "timestamp-millis"), [NOW, NOW.replace(year=1969)]),
    "timestamp-micros": (logical("long", "timestamp-micros"), [NOW.replace(microsecond=1)]),
    "local-timestamp-millis": (
        logical("long", "local-timestamp-millis"),
        [NOW.replace(tzinfo=None)],
    ),
    "local-timestamp-micros": (
        logical("long", "local-timestamp-micros"),
        [NOW.replace(tzinfo=None, microsecond=1)],
    ),
    "a type of later versions": (logical("long", "timestamp-nanos"), [1]),
    "uuid": (logical("string", "uuid"), [UUID(int=7)]),
    "duration": (
        logical("fixed", "duration", name="F", size=12),
        [timedelta(days=40, seconds=5, milliseconds=3)],
    ),
    "union": (["null", "string", "double"], ["a", 0.5]),
    "a union within records": (
        record("R", ("a", ["null", record("S", ("b", ["null", "int"]))]), namespace="shop"),
        [{"a": None}, {"a": {"b": 1}}],
    ),
}


@pytest.fixture
def in_berlin(monkeypatch):
    """Times without a zone must not depend on that of the machine."""
    monkeypatch.setenv("TZ", "Europe/Berlin")
    time.tzset()
    yield
    monkeypatch.undo()
    time.tzset()


@pytest.mark.parametrize("name", TYPES)
@pytest.mark.usefixtures("in_berlin")
def test_a_value_of_each_type_round_trips(name):
    schema, values = TYPES[name]
    ours = OnceflowSerde("AVRO", json.dumps(schema))
    for value in values:
        written = ours.write(value)
        assert ours.read(written) == value
        if name.startswith("a decimal"):
            continue  # Confluent's for Python cannot read these schemas, and that for Java does.
        confluent = ConfluentSerde("AVRO", ours)
        assert confluent.read(written) == value
        assert confluent.write(value) == written


@pytest.mark.parametrize(
    ("kind", "default", "value"),
    [
        ("string", None, "a"),
        ("int", "0", 1),
        ({"type": "double"}, 0, 0.5),
        (["null", "string"], "", "a"),
        ({"type": "array", "items": "int"}, {}, [1]),
    ],
)
def test_a_default_of_the_wrong_type_does_not_prevent_reading_or_writing(kind, default, value):
    schema = record("R", ("a", kind), ("b", "int"))
    schema["fields"][0]["default"] = default
    ours = OnceflowSerde("AVRO", json.dumps(schema))
    assert ours.read(ours.write({"a": value, "b": 1})) == {"a": value, "b": 1}


@pytest.mark.parametrize("value", [b"", b"hello", b"\x08four"])
def test_a_top_level_bytes_value_has_no_length_prefix(value):
    ours = OnceflowSerde("AVRO", '"bytes"')
    confluent = ConfluentSerde("AVRO", ours)
    written = confluent.write(value)
    assert ours.read(written) == value
    # Whole bytes are sent as they are: they may have been read with a schema.
    assert ours.write(value) == value
    assert ours.write(bytearray(value)) == written
    decimals = OnceflowSerde("AVRO", json.dumps(logical("bytes", "decimal", precision=9, scale=2)))
    assert decimals.write(Decimal("1.25"))[5:] == b"\x7d"
    assert decimals.read(decimals.write(Decimal("1.25"))) == Decimal("1.25")


def test_a_decimal_keeps_digits_that_its_schema_did_not_promise():
    ours = OnceflowSerde("AVRO", json.dumps(logical("bytes", "decimal", precision=3, scale=2)))
    assert ours.read(ours.prefix + (12345678).to_bytes(4, "big")) == Decimal("123456.78")


@pytest.mark.usefixtures("in_berlin")
def test_a_time_without_a_zone_fits_only_a_local_timestamp():
    plain = datetime(2026, 7, 1, 12, 0)  # noqa: DTZ001 - the point
    for name in ("timestamp-millis", "timestamp-micros"):
        ours = OnceflowSerde("AVRO", json.dumps(["null", logical("long", name)]))
        with pytest.raises(ValueError, match="has no time zone"):
            ours.write(plain)
        local = OnceflowSerde("AVRO", json.dumps(["null", logical("long", f"local-{name}")]))
        assert local.read(local.write(plain)) == plain
        there = plain.replace(tzinfo=timezone(timedelta(hours=2)))
        assert ours.read(ours.write(there)) == there


@pytest.mark.parametrize(
    ("kind", "value", "why"),
    [
        ("double", 2**60 + 1, "exactly as a 64-bit float"),
        ("float", 2**24 + 1, "exactly as a 32-bit float"),
        (logical("fixed", "duration", name="F", size=12), timedelta(-1), "is negative"),
        (logical("bytes", "decimal", precision=4, scale=2), Decimal("1.505"), "[Ss]cale"),
    ],
)
def test_a_value_that_would_come_back_as_another_is_rejected(kind, value, why):
    ours = OnceflowSerde("AVRO", json.dumps(record("R", ("a", kind))))
    with pytest.raises(ValueError, match=why):
        ours.write({"a": value})


CURRENCY = {"type": "enum", "name": "Currency", "symbols": ["EUR", "USD"]}
MONEY = record("Money", ("currency", CURRENCY))


@pytest.mark.parametrize(
    ("schema", "value", "named"),
    [
        (CURRENCY, "GBP", "'GBP' is not a symbol of the enum Currency, which has EUR, USD"),
        (MONEY, {"currency": None}, "None in the field currency is"),
        (
            record("R", ("a", {"type": "array", "items": MONEY})),
            {"a": [{"currency": "EUR"}, {"currency": "GBP"}]},
            "'GBP' in the field a[1].currency is",
        ),
        (
            record(
                "R", ("a", ["null", MONEY]), ("b", ["null", {"type": "map", "values": "Money"}])
            ),
            {"a": None, "b": {"k": {"currency": "GBP"}}},
            "'GBP' in the field b['k'].currency is",
        ),
        (record("R", ("a", "long")), {"a": 5.7}, "5.7 is not an integer on field a"),
    ],
)
def test_a_rejected_value_is_named_with_its_field(schema, value, named):
    with pytest.raises(ValueError, match=re.escape(named)):
        OnceflowSerde("AVRO", json.dumps(schema)).write(value)


OPENED = record("Opened", ("id", "int"), namespace="bank")
CLOSED = record("Closed", ("id", "int"), namespace="bank")
UNIONS = {
    "alone": ([OPENED, CLOSED], lambda event: event),
    "in a field": (record("Told", ("event", [OPENED, CLOSED])), lambda event: {"event": event}),
    "in an optional record": (
        ["null", record("Told", ("event", ["null", OPENED, CLOSED]), namespace="other")],
        lambda event: {"event": event},
    ),
    "in an array": ({"type": "array", "items": [OPENED, CLOSED]}, lambda event: [event]),
}


class Opened(faust.Record):
    id: int


class Closed(faust.Record):
    id: int


class Event(faust.Record):
    id: int


@pytest.mark.parametrize("name", UNIONS)
def test_records_of_a_union_keep_their_types(name):
    schema, around = UNIONS[name]
    ours = OnceflowSerde("AVRO", json.dumps(schema))
    opened, closed = ({"id": 3, "-type": f"bank.{each}"} for each in ("Opened", "Closed"))
    written = [ours.write(around(each)) for each in (opened, closed)]
    assert [ours.read(each) for each in written] == [around(opened), around(closed)]
    assert len({*written}) == 2
    # Classes have the names of their types; and a name that no type has is no choice.
    assert [ours.write(around(each(3))) for each in (Opened, Closed)] == written
    assert ours.write(around({"id": 3, "-type": "Closed"})) == written[1]
    assert ours.write(around({"id": 3, "-type": "Other"})) == written[0]


def test_a_class_for_all_records_of_a_union_passes_each_on_as_it_came():
    plain = OnceflowSerde("AVRO", json.dumps([OPENED, CLOSED]))
    written = plain.write({"id": 3, "-type": "bank.Closed"})
    typed = OnceflowSerde("AVRO", json.dumps([OPENED, CLOSED]), Event)
    assert typed.read(written) == Event(3)
    assert typed.write(typed.read(typed.prefix + written[5:]))[5:] == written[5:]
    single = OnceflowSerde("AVRO", json.dumps(record("Other", ("id", "int"))))
    assert single.read(single.write(plain.read(written))) == {"id": 3}


class Offer(faust.Record):
    price: Decimal
    day: date
    number: UUID
    parts: dict[str, Decimal]


def test_a_class_may_have_types_that_have_no_schema_mapping():
    price = logical("bytes", "decimal", precision=9, scale=2)
    fields = ("price", price), ("day", logical("int", "date"))
    more = ("number", logical("string", "uuid")), ("parts", {"type": "map", "values": price})
    ours = OnceflowSerde("AVRO", json.dumps(record("Offer", *fields, *more)), Offer)
    offer = Offer(Decimal("1.50"), date(2026, 7, 1), UUID(int=7), {"a": Decimal("0.01")})
    assert ours.read(ours.write(offer)) == offer


def test_a_union_of_references_is_written():
    references = {"bank.Opened": json.dumps(OPENED), "bank.Closed": json.dumps(CLOSED)}
    ours = OnceflowSerde("AVRO", json.dumps(["bank.Opened", "bank.Closed"]), references=references)
    value = {"id": 3, "-type": "bank.Closed"}
    written = ours.write(value)
    assert written[5:] == b"\x02\x06"
    assert ours.read(written) == value
    assert ConfluentSerde("AVRO", ours).read(written) == {"id": 3}
