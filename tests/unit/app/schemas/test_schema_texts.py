"""Schemas of classes, and texts of Protobuf."""

from __future__ import annotations

import json
from datetime import datetime

import faust
import pytest

from onceflow.engine.serde.schema_codec import model_of, plain_of
from onceflow.errors import ConfigError
from onceflow.schemas import schema_generation
from onceflow.schemas.proto_parser import file_of
from onceflow.schemas.protobuf import ProtobufSchema, files_of
from onceflow.schemas.registered_schema import (
    prefix_of,
    prefixes,
    take_from_headers,
    without_prefix,
)


class Line(faust.Record):
    count: int


class Order(faust.Record):
    customer: str
    at: datetime
    lines: list[Line]
    again: dict[str, Line]
    note: str | None = None
    kind: str | None = "large"
    cents: int = 0


def test_a_record_becomes_an_avro_schema():
    fields = json.loads(schema_generation.avro_text(model_of(Order), model_of))["fields"]
    assert [(each["name"], each["type"]) for each in fields] == [
        ("customer", "string"),
        ("at", {"type": "long", "logicalType": "timestamp-micros"}),
        (
            "lines",
            {
                "type": "array",
                "items": {
                    "type": "record",
                    "name": "Line",
                    "fields": [{"name": "count", "type": "long"}],
                },
            },
        ),
        ("again", {"type": "map", "values": "Line"}),
        ("note", ["null", "string"]),
        ("kind", ["string", "null"]),
        ("cents", "long"),
    ]
    assert [each["default"] for each in fields if "default" in each] == [None, "large", 0]


def test_a_record_becomes_a_json_schema():
    schema = json.loads(schema_generation.json_text(model_of(Order), model_of))
    assert schema["required"] == ["customer", "at", "lines", "again"]
    assert schema["properties"]["lines"]["items"] == {"$ref": "#/definitions/Line"}
    assert schema["definitions"]["Line"]["properties"] == {"count": {"type": "integer"}}


def test_a_type_without_a_form_is_refused():
    class Odd(faust.Record):
        what: int | str

    with pytest.raises(ConfigError, match=r"Odd\.what"):
        schema_generation.avro_text(model_of(Odd), model_of)


def test_records_are_written_without_the_names_of_their_classes():
    order = {"lines": [Line(3)], "again": {"a": Line(4)}}
    assert plain_of(order) == {"lines": [{"count": 3}], "again": {"a": {"count": 4}}}


TEXT = """
syntax = "proto3"; // comment
package shop.v1;
import "google/protobuf/timestamp.proto";
import "money.proto";
option java_package = "x.y";
/* another */
message Order {
  string customer = 1;
  optional string note = 3 [deprecated = true];
  repeated Line lines = 4;
  map<string, int32> tags = 5;
  oneof how { string card = 6; bool cash = 7; }
  Kind kind = 8;
  google.protobuf.Timestamp at = 9;
  Money price = 10;
  reserved 20 to 22, 25; reserved "old";
  message Line { sint32 count = 1; }
  enum Kind { option allow_alias = true; NONE = 0; LARGE = 1; GREAT = 1; }
}
message Other { Order.Line line = 1; }
service Orders { rpc Get (Order) returns (Other) { option (http) = { get: "/" }; } }
"""
MONEY = 'syntax = "proto3"; package shop.v1; message Money { int64 cents = 1; }'


def test_the_text_of_a_protobuf_schema_describes_its_messages():
    schema = ProtobufSchema(TEXT, {"money.proto": MONEY})
    order, place = schema.message("shop.v1.Order")
    assert place == b"\0"
    message = order(
        customer="ann",
        lines=[{"count": -3}],
        tags={"a": 1},
        cash=True,
        kind="LARGE",
        price={"cents": 5},
    )
    message.at.FromJsonString("2026-01-02T03:04:05Z")
    read = schema.read(b"\0\0\0\0\1" + place + message.SerializeToString(), 5)
    assert read == {
        "customer": "ann",
        "note": None,
        "lines": [{"count": -3}],
        "tags": {"a": 1},
        "card": None,
        "cash": True,
        "kind": "LARGE",
        "at": datetime.fromisoformat("2026-01-02T03:04:05Z"),
        "price": {"cents": 5},
    }


def test_a_message_within_another_is_found_by_its_place():
    schema = ProtobufSchema(TEXT, {"money.proto": MONEY})
    line, place = schema.message("shop.v1.Order.Line")
    assert place == b"\4\0\0"
    assert schema.read(b"\0\0\0\0\1" + place + line(count=2).SerializeToString(), 5) == {"count": 2}
    with pytest.raises(ValueError, match="no message at"):
        schema.locate(b"\2\x0e", 0)


def test_the_schema_of_a_class_is_read_as_it_is_registered():
    money, _ = ProtobufSchema(MONEY, {}).message(None)
    [text] = files_of(money).values()
    assert ProtobufSchema(text, {}).message("shop.v1.Money")[1] == b"\0"


@pytest.mark.parametrize("text", ["", "message A {", "message A { int32 a; }", "what?"])
def test_a_text_that_is_none_fails(text):
    with pytest.raises((ValueError, KeyError), match=r"schema|message"):
        ProtobufSchema(text, {}).message(None)
    assert file_of("", "a").name == "a"


def test_names_of_schemas_stand_in_front_or_in_headers():
    by_number, by_guid = b"\0\0\0\0\7", b"\1" + bytes(range(16))
    values = [by_number + b"a", b"b", None, b"\0", b"{}"]
    older = ("__value_schema_id", by_number)
    headers = [None, [older, ("__value_schema_id", by_guid), ("x", b"")]]
    headers.append([("__value_schema_id", b"?")])
    take_from_headers(values, [*headers, None, None], "__value_schema_id")
    assert values == [by_number + b"a", by_guid + b"b", None, b"\0", b"{}"]
    assert prefixes(values) == {by_number, by_guid}
    assert [prefix_of(each) for each in values if each] == [by_number, by_guid, None, None]
    assert [without_prefix(each) for each in values if each] == [b"a", b"b", b"\0", b"{}"]
