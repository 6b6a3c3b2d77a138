"""Schemas derived from classes, and ``.proto`` text."""

from __future__ import annotations

import json
from datetime import datetime

import faust
import pytest

from onceflow.engine.serde.schema_codec import describe_model_fields, to_plain_data
from onceflow.errors import ConfigError
from onceflow.schemas import schema_generation
from onceflow.schemas.proto_parser import parse_proto_file
from onceflow.schemas.protobuf import ProtobufSchema, collect_schema_files
from onceflow.schemas.registered_schema import (
    collect_schema_prefixes,
    get_schema_prefix,
    prepend_header_schema_ids,
    strip_schema_prefix,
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
    fields = json.loads(
        schema_generation.generate_avro_schema(describe_model_fields(Order), describe_model_fields)
    )["fields"]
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
    schema = json.loads(
        schema_generation.generate_json_schema(describe_model_fields(Order), describe_model_fields)
    )
    assert schema["required"] == ["customer", "at", "lines", "again"]
    assert schema["properties"]["lines"]["items"] == {"$ref": "#/definitions/Line"}
    assert schema["definitions"]["Line"]["properties"] == {"count": {"type": "integer"}}


def test_a_type_without_a_schema_mapping_is_rejected():
    class Odd(faust.Record):
        what: int | str

    with pytest.raises(ConfigError, match=r"Odd\.what"):
        schema_generation.generate_avro_schema(describe_model_fields(Odd), describe_model_fields)


def test_records_are_written_without_the_names_of_their_classes():
    order = {"lines": [Line(3)], "again": {"a": Line(4)}}
    assert to_plain_data(order) == {"lines": [{"count": 3}], "again": {"a": {"count": 4}}}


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
    order, place = schema.find_message_class_and_indexes("shop.v1.Order")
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


def test_a_nested_message_is_found_by_its_index_path():
    schema = ProtobufSchema(TEXT, {"money.proto": MONEY})
    line, place = schema.find_message_class_and_indexes("shop.v1.Order.Line")
    assert place == b"\4\0\0"
    assert schema.read(b"\0\0\0\0\1" + place + line(count=2).SerializeToString(), 5) == {"count": 2}
    with pytest.raises(ValueError, match="no message at"):
        schema.read_message_type_and_start(b"\2\x0e", 0)


def test_the_schema_of_a_class_is_read_as_it_is_registered():
    money, _ = ProtobufSchema(MONEY, {}).find_message_class_and_indexes(None)
    [text] = collect_schema_files(money).values()
    assert ProtobufSchema(text, {}).find_message_class_and_indexes("shop.v1.Money")[1] == b"\0"


@pytest.mark.parametrize("text", ["", "message A {", "message A { int32 a; }", "what?"])
def test_invalid_proto_text_fails(text):
    with pytest.raises((ValueError, KeyError), match=r"schema|message"):
        ProtobufSchema(text, {}).find_message_class_and_indexes(None)
    assert parse_proto_file("", "a").name == "a"


def test_schema_ids_are_read_from_the_prefix_or_from_headers():
    by_number, by_guid = b"\0\0\0\0\7", b"\1" + bytes(range(16))
    values = [by_number + b"a", b"b", None, b"\0", b"{}"]
    older = ("__value_schema_id", by_number)
    headers = [None, [older, ("__value_schema_id", by_guid), ("x", b"")]]
    headers.append([("__value_schema_id", b"?")])
    prepend_header_schema_ids(values, [*headers, None, None], "__value_schema_id")
    assert values == [by_number + b"a", by_guid + b"b", None, b"\0", b"{}"]
    assert collect_schema_prefixes(values) == {by_number, by_guid}
    assert [get_schema_prefix(each) for each in values if each] == [by_number, by_guid, None, None]
    assert [strip_schema_prefix(each) for each in values if each] == [b"a", b"b", b"\0", b"{}"]
