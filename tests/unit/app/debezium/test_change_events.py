"""Debezium's recorded events give the values of the SQL in ``harness/debezium``, or an error."""

from __future__ import annotations

import json
import random
from collections import defaultdict
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from types import SimpleNamespace
from uuid import UUID

import fastavro
import pytest

import onceflow
from harness.debezium.capture import encode_record, list_records, load_recording
from onceflow.debezium import JsonText, read_change
from onceflow.debezium.connect_types import ValueForms, create_converter, translate_avro_schema
from onceflow.engine.serde.sink_row_codec import EncodedCallbackRow
from onceflow.errors import ChangeEventError
from onceflow.serialization.tables.type_preserving_json import (
    decode_typed_value,
    encode_typed_value,
)
from onceflow.sinks import Delete
from onceflow.sinks.postgresql.type_encoding import ColumnTypeCategory, format_column_value
from onceflow.sinks.row_conversion import RowValidator
from onceflow.sinks.sql_table import UncheckedRows

JSON = {"type": "string", "name": "io.debezium.data.Json"}
MONGODB_EVENT = {
    "schema": {
        "type": "struct",
        "fields": [
            {**JSON, "optional": True, "field": "before"},
            {**JSON, "optional": True, "field": "after"},
            {"type": "struct", "field": "source", "fields": []},
            {"type": "string", "field": "op"},
        ],
    },
    "payload": {"before": None, "after": '{"_id": 1}', "source": {}, "op": "c"},
}


def load_event(table, index, form="json"):
    message = SimpleNamespace(**encode_record(list_records(table)[index], form))
    return SimpleNamespace(message=message, headers=message.headers)


def read(table, index, **options):
    return read_change(load_event(table, index), **options)


def read_column(schema, value, connector="oracle", **options):
    """Read a value that the recording lacks, in place of a customer's columns."""
    event = load_event("customers", 0)
    sent = json.loads(event.message.value)
    sent["schema"]["fields"][1]["fields"] = [{**schema, "field": "x"}]
    sent["payload"]["after"] = {"x": value}
    sent["payload"]["source"]["connector"] = connector
    event.message.value = json.dumps(sent).encode()
    return read_change(event, **options).row["x"]


def test_times_are_python_values():
    change = read("times", 0)
    assert (change.operation, change.source["table"]) == ("snapshot", "times")
    assert change.row == {
        "id": 1,
        "day": date(2024, 2, 29),
        "clock": time.max,
        "clock3": time(1, 2, 3, 4000),
        "zoned": time(10, 0, 0, 500_000, UTC),
        "stamp": datetime.fromisoformat("2024-02-29 01:02:03.456789"),
        "stamp3": datetime.fromisoformat("1969-12-31 23:59:59.999"),
        "instant": datetime.fromisoformat("2024-02-29 01:02:03.456789+02"),
        "period": timedelta(days=3, hours=4, minutes=5, seconds=6.789),
    }


def test_a_delete_and_its_tombstone_have_a_key_of_python_values():
    uid = UUID("a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11")
    expected = Delete({"day": date(2024, 2, 29), "uid": uid, "amount": Decimal("0.5")})
    delete, tombstone = read("keyed", -2), read("keyed", -1)
    assert delete.to_upsert() == tombstone.to_upsert() == expected
    assert (delete.is_tombstone, tombstone.is_tombstone) == (False, True)


def test_the_types_that_debezium_simplifies_are_as_documented():
    row = read("lossy", 0).row
    assert (row["free"], row["fixed"], row["period"]) == (None, None, timedelta(30.4375))
    assert (row["one"], row["bits"], row["cash"]) == (True, 2, Decimal("1.5"))
    assert (row["document"], row["pairs"], row["spot"]["y"]) == (JsonText("1.10"), {"a": "b"}, 2)


def test_an_update_is_completed_from_the_previous_row():
    first, update = read("toasted", 0).row, read("toasted", 2)
    assert update.row == {"id": 1, "n": 1}
    assert update.complete_row(first) == {**first, "n": 1}
    with pytest.raises(ChangeEventError, match="earlier values are unknown"):
        update.complete_row(None)


def test_a_null_that_may_be_an_unchanged_value_is_rejected_unless_trusted():
    names = ["floats", "smalls", "flags", "stamps", "instants", "amounts", "bits", "moods"]
    names.append("addresses")
    with pytest.raises(ChangeEventError) as caught:
        read("toasted_others", 1)
    assert f"trust_nulls={names}" in str(caught.value)
    change = read("toasted_others", 1, trust_nulls=names)
    assert change.unchanged == ("pairs", "days", "blobs", "names")


def test_every_null_that_became_a_default_is_rejected():
    row = read("typed_defaults", 0, trust_defaults=True).row
    replaced = [name for name, value in row.items() if value is not None and name != "id"]
    with pytest.raises(ChangeEventError, match="trust_defaults=True") as caught:
        read("typed_defaults", 0)
    assert str(replaced) in str(caught.value)
    assert read("defaults", 0).row == {"id": 1, "state": "paid", "n": 7}


@pytest.mark.parametrize(
    ("table", "remedy"),
    [
        ("moved", "REPLICA IDENTITY FULL"),
        ("truncated", "allow_truncate"),
        ("keyless", "message.key.columns"),
    ],
)
def test_a_change_that_cannot_be_applied_names_the_remedy(table, remedy):
    with pytest.raises(ChangeEventError, match=remedy):
        read(table, -1).to_upsert()


def test_a_truncate_is_returned_on_request_but_is_no_upsert():
    change = read("truncated", -1, allow_truncate=True)
    assert (change.operation, change.key, change.row) == ("truncate", {}, None)
    with pytest.raises(ChangeEventError, match="was truncated"):
        change.to_upsert()


@pytest.mark.parametrize(
    ("part", "edit", "remedy"),
    [
        ("key", lambda sent: sent["payload"], "key.converter.schemas.enable=true"),
        ("value", lambda sent: sent["payload"], "value.converter.schemas.enable=true"),
        ("value", lambda sent: sent | {"schema": sent["schema"]["fields"][1]}, "ExtractNewRecord"),
        ("key", lambda _: {"schema": {"type": "int64"}, "payload": 1}, "ExtractField"),
        ("key", lambda sent: sent | {"schema": None}, 'key has "schema": null'),
        ("value", lambda sent: sent | {"schema": None}, 'value has "schema": null'),
        ("value", lambda _: MONGODB_EVENT, "MongoDB connector"),
        ("value", lambda sent: sent | {"payload": {}}, "not a valid change event"),
    ],
)
def test_other_json_names_the_remedy(part, edit, remedy):
    event = load_event("customers", 0)
    sent = json.loads(getattr(event.message, part))
    setattr(event.message, part, json.dumps(edit(sent)).encode())
    with pytest.raises(ChangeEventError, match=remedy):
        read_change(event)


def test_a_value_is_not_mistaken_for_its_event():
    with pytest.raises(TypeError, match=r"stream\.events"):
        read_change({"op": "c"})


@pytest.mark.parametrize(
    ("name", "value", "expected"),
    [
        ("io.debezium.time.NanoTimestamp", -1, "1969-12-31T23:59:59.999999999"),
        ("io.debezium.time.NanoTime", 1000, time(0, 0, 0, 1)),
        ("io.debezium.time.MicroTime", -90_000_500_000, "-25:00:00.5"),
        ("io.debezium.time.ZonedTime", "01:02:03.0000001Z", "01:02:03.0000001Z"),
        ("io.debezium.time.IsoDate", "2024-02-29Z", date(2024, 2, 29)),
        ("org.apache.kafka.connect.data.Date", 1, date(1970, 1, 2)),
        ("org.apache.kafka.connect.data.Decimal", 0.1, Decimal("0.1")),
    ],
)
def test_other_encodings_lose_nothing(name, value, expected):
    schema = {"type": "int64", "name": name, "parameters": {"scale": "1"}}
    assert read_column(schema, value, times="mixed") == expected


@pytest.mark.parametrize(
    ("name", "value", "as_object", "as_text"),
    [
        ("NanoTimestamp", 1_000, "1970-01-01T00:00:00.000001", "1970-01-01T00:00:00.000001"),
        ("NanoTimestamp", -100, "1969-12-31T23:59:59.999999", "1969-12-31T23:59:59.999999900"),
        ("NanoTime", 1_900, "00:00:00.000001", "00:00:00.0000019"),
        ("MicroTime", 86_400 * 10**6, "23:59:59.999999", "24:00:00"),
        ("ZonedTime", "24:00:00Z", "23:59:59.999999+00:00", "24:00:00+00:00"),
        ("Date", -2_147_472_692, "9999-12-31", "infinity"),
        ("MicroTimestamp", -9_223_372_036_832_400_000, "0001-01-01T00:00:00", "-infinity"),
        ("MicroTimestamp", 2**63 - 1, "9999-12-31T23:59:59.999999", "infinity"),
        ("NanoTimestamp", 2**63 - 1, "9999-12-31T23:59:59.999999", "infinity"),
        ("NanoTimestamp", -(2**63), "0001-01-01T00:00:00", "-infinity"),
        ("ZonedTimestamp", "infinity", "9999-12-31T23:59:59.999999+00:00", "infinity"),
        ("IsoTime", "01:02:03.0000001Z", "01:02:03", "01:02:03.0000001"),
        (
            "ZonedTimestamp",
            "2026-03-01T23:59:59.9999999+02:00",
            "2026-03-01T23:59:59.999999+02:00",
            "2026-03-01T23:59:59.9999999+02:00",
        ),
    ],
)
def test_a_time_has_the_requested_type_whatever_its_value(name, value, as_object, as_text):
    schema = {"type": "int64", "name": f"io.debezium.time.{name}"}
    assert read_column(schema, value, times="objects").isoformat() == as_object
    assert read_column(schema, value).isoformat() == as_object
    assert read_column(schema, value, times="text") == as_text
    assert read_column({"type": "array", "items": schema}, [value], times="text") == [as_text]


@pytest.mark.parametrize("times", [None, "mixed", "objects", "text"])
def test_only_mixed_times_give_a_recorded_column_several_types(times):
    types = defaultdict(set)
    for index in range(len(list_records("times"))):
        for name, value in (read("times", index, times=times).row or {}).items():
            types[name] |= {type(value)} - {type(None)}
    assert {len(each) for each in types.values()} == ({1, 2} if times == "mixed" else {1})


def test_a_copy_keeps_the_times_that_objects_cannot_hold():
    changes = [read("times", index) for index in range(len(list_records("times")))]
    exact = [read("times", index, times="mixed") for index in range(len(changes))]
    assert [each.to_upsert() for each in changes] == [each.to_upsert() for each in exact]
    change = next(each for each in changes if each.row and each.row != each.to_upsert())
    change.row.update(dict.fromkeys(change.row, "replaced"))
    assert change.to_upsert() == change.row


@pytest.mark.parametrize("hours", [-1, 24.0001, 838])
def test_a_duration_in_a_time_column_is_no_time_object(hours):
    schema = {"type": "int64", "name": "io.debezium.time.MicroTime"}
    with pytest.raises(ChangeEventError, match=r"column 'x'.*times=\"text\""):
        read_column(schema, int(hours * 3_600e6), times="objects")


def test_a_time_in_a_key_is_never_cut_off():
    column = {"type": "int64", "name": "io.debezium.time.NanoTimestamp", "field": "at"}
    key = {"schema": {"type": "struct", "fields": [column]}, "payload": {"at": 100}}
    tombstone = SimpleNamespace(message=SimpleNamespace(key=json.dumps(key).encode(), value=None))
    with pytest.raises(ChangeEventError, match="two rows could get the same key"):
        read_change(tombstone, times="objects")
    assert read_change(tombstone, times="text").key == {"at": "1970-01-01T00:00:00.000000100"}
    with pytest.raises(ValueError, match="times must be one of"):
        read_change(tombstone, times="object")


NANOS = {"type": "int64", "name": "io.debezium.time.NanoTimestamp"}
EPOCH = datetime.fromisoformat("1970-01-01")


def wrap(at, nanos=0):
    """Return the nanoseconds of a time as Java's arithmetic leaves them."""
    return ((at - EPOCH) // timedelta(microseconds=1) * 1000 + nanos + 2**63) % 2**64 - 2**63


@pytest.mark.parametrize("connector", ["sqlserver", "postgresql", "mysql", "mariadb"])
def test_an_overflowed_time_is_recovered(connector):
    rng, first, last = random.Random(1), datetime.combine(date.min, time()), date.max
    last = datetime.combine(last, time.max)
    for at in (first, last, *(first + (last - first) * rng.random() for _ in range(100))):
        assert read_column(NANOS, wrap(at), connector) == at
    exact = read_column(NANOS, wrap(last, 900), "sqlserver", times="text")
    assert exact == "9999-12-31T23:59:59.999999900"


@pytest.mark.parametrize(
    ("connector", "sent"),
    [
        ("oracle", wrap(datetime.fromisoformat("9999-12-31 23:59:59.999999"), 999)),
        ("oracle", wrap(datetime.fromisoformat("4712-12-31 23:59:59"))),
        ("db2", wrap(datetime.fromisoformat("0001-01-01"))),
        ("postgresql", (9_223_372_036_825_200_000 * 1000 + 2**63) % 2**64 - 2**63),
        ("postgresql", (-9_223_372_036_832_400_000 * 1000 + 2**63) % 2**64 - 2**63),
        ("postgresql", wrap(EPOCH, 20_000 * 365 * 86_400 * 10**9)),
    ],
)
def test_an_overflow_of_unknown_size_is_refused(connector, sent):
    with pytest.raises(ChangeEventError, match=r"column 'x'.*time.precision.mode=isostring"):
        read_column(NANOS, sent, connector, times="text")
    with_default = NANOS | {"optional": True, "default": sent}
    assert read_column(with_default, 0, connector) == EPOCH


def test_an_overflowed_time_in_a_key_is_refused_also_in_a_tombstone():
    key = {"schema": {"type": "struct", "fields": [NANOS | {"field": "at"}]}}
    key["payload"] = {"at": wrap(datetime.fromisoformat("9999-12-31"))}
    event = load_event("customers", 0)
    event.message.key = json.dumps(key).encode()
    for value in (event.message.value, None):
        event.message.value = value
        with pytest.raises(ChangeEventError, match=r"column 'at'.*isostring"):
            read_change(event, times="text")


def test_a_sparse_vector_is_the_same_in_json_and_avro():
    expected = {"dimensions": 9, "vector": {1: 1.5, 7: -2.0}}
    pairs = {"type": "map", "keys": {"type": "int16"}, "values": {"type": "double"}}
    fields = [{"type": "int16", "field": "dimensions"}, pairs | {"field": "vector"}]
    sent = {"dimensions": 9, "vector": [[1, 1.5], [7, -2.0]]}
    assert read_column({"type": "struct", "fields": fields}, sent) == expected
    stored = format_column_value(ColumnTypeCategory.JSON, expected)
    assert json.loads(stored) == {"dimensions": 9, "vector": {"1": 1.5, "7": -2.0}}

    # As Confluent's converter writes it. A second use refers to the record by its name.
    name, named = "io.confluent.connect.avro.MapEntry", {}
    fields = [{"name": "key", "type": "int"}, {"name": "value", "type": "double"}]
    entry = {"type": "record", "name": name, "fields": fields}
    for items in (entry, name):
        avro = fastavro.parse_schema({"type": "array", "items": items}, named)
        convert = create_converter(translate_avro_schema(avro, named), ValueForms(False, "objects"))
        assert convert([{"key": 1, "value": 1.5}, {"key": 7, "value": -2.0}]) == expected["vector"]
        assert convert([]) == {}


def test_a_date_beyond_pythons_range_names_its_column():
    with pytest.raises(ChangeEventError, match="column 'x'"):
        read_column({"type": "int32", "name": "io.debezium.time.Date"}, 3_000_000)


PLAIN = ['{"a": [1.10, null, "[]", 1e23]}', " []", "[123456789012345678901234]"]
SPECIAL = ["null", '"[1]"', "5", "[0.12345678901234567890123]", "[1e400]", '{"a": 1, "a": 2}']


@pytest.mark.parametrize("text", PLAIN + SPECIAL)
def test_a_document_reaches_postgresql_unchanged_or_not_at_all(text):
    def parse(text):
        return json.loads(text, parse_float=Decimal, object_pairs_hook=tuple)

    row = {"x": read_column(JSON, text)}
    topic = onceflow.App("crm").topic("rows", value_serializer="json")
    arrived = [row, *UncheckedRows.pack(row, RowValidator("t", row, (), ())).unpack(row)]
    for way in (
        lambda: json.loads(topic.codecs.encode_value(row)),
        lambda: decode_typed_value(encode_typed_value(row)[0]),
        lambda: EncodedCallbackRow.from_row(row).decode(),
    ):
        if text in PLAIN:
            arrived.append(way())
        else:
            with pytest.raises(Exception, match="json_as_text=True"):
                way()
    for each in arrived:
        assert parse(format_column_value(ColumnTypeCategory.JSON, each["x"])) == parse(text)


def test_damaged_events_raise_only_change_event_errors():
    rng, rejected = random.Random(1), 0
    junk = [None, True, -1, 2**63, 1e300, "", "[", "array", "struct", "bytes", [], [[]], {}]
    records = [each for each in load_recording() if each["value"]]
    for _ in range(500):
        message = SimpleNamespace(**encode_record(rng.choice(records), "json"))
        sent = json.loads(message.value)
        inner = rng.choice(
            [sent, sent["schema"]["fields"][1]["fields"], sent["payload"]["after"] or sent]
        )
        while True:
            outer, at = (
                inner,
                rng.choice([*inner] if isinstance(inner, dict) else range(len(inner))),
            )
            if not (inner := outer[at]) or not isinstance(inner, dict | list) or rng.random() < 0.2:
                break
        outer[at] = rng.choice(junk)
        message.value = json.dumps(sent).encode()
        try:
            event = SimpleNamespace(message=message, headers=message.headers)
            read_change(event, times=rng.choice(["mixed", "objects", "text"])).to_upsert()
        except ChangeEventError:
            rejected += 1
    assert 100 < rejected < 400


@pytest.mark.parametrize(
    ("sent", "expected"),
    {
        "1.50": "1.50",
        "NAN": "NaN",
        "POSITIVE_INFINITY": "Infinity",
        "NEGATIVE_INFINITY": "-Infinity",
    }.items(),
)
def test_a_numeric_that_is_sent_as_a_string_is_a_decimal_if_its_type_is_named(sent, expected):
    text, name = {"type": "string"}, "__debezium.source.column.type"
    array = {"type": "array", "items": text, "parameters": {name: "_NUMERIC"}}
    found = read_column({**text, "parameters": {name: "NUMERIC"}}, sent)
    assert repr(found) == f"Decimal('{expected}')"
    assert repr(read_column(array, [sent, None])) == repr([found, None])
    assert read_column({**text, "parameters": {name: "TEXT"}}, sent) == sent


@pytest.mark.parametrize(
    "source_type", ["DECIMAL", "DECIMAL UNSIGNED ZEROFILL", "DEC", "FIXED", "smallmoney"]
)
def test_the_decimals_of_other_databases_are_converted_from_strings(source_type):
    schema = {"type": "string", "parameters": {"__debezium.source.column.type": source_type}}
    assert repr(read_column(schema, "1.50")) == "Decimal('1.50')"
    assert read_column({**schema, "name": "io.debezium.data.Enum"}, "1.50") == "1.50"


def test_a_numeric_key_that_is_sent_as_a_string_equals_its_column():
    event, column = load_event("customers", 0), {"type": "string", "field": "id"}
    key, value = json.loads(event.message.key), json.loads(event.message.value)
    key["schema"]["fields"] = [column]
    typed = {**column, "parameters": {"__debezium.source.column.type": "NUMERIC"}}
    value["schema"]["fields"][1]["fields"] = [typed]
    key["payload"] = value["payload"]["after"] = {"id": "0.50"}
    event.message.key, event.message.value = json.dumps(key).encode(), json.dumps(value).encode()
    change = read_change(event)
    assert change.row == change.key == {"id": "0.50"}
