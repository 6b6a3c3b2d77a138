"""Values that Protobuf would alter silently, and ambiguous message references."""

from __future__ import annotations

import math
from decimal import Decimal

import pytest

from harness.schemas.serializers import fetch_schemas
from onceflow.schemas.protobuf import ProtobufSchema
from onceflow.schemas.registered_schema import (
    PROTOBUF,
    RegisteredSchema,
    SchemaDefinition,
    encode_schema_prefix,
)
from onceflow.schemas.schema_cache import SchemaCache, SchemaWriterSpec

PROTO = """
syntax = "proto3";
import "google/protobuf/struct.proto";
import "confluent/type/decimal.proto";
message Tree {
  float one = 1;
  repeated float some = 2;
  map<string, float> named = 3;
  repeated Tree inner = 4;
  map<string, Tree> trees = 5;
  double wide = 6;
  oneof means { string card = 7; string iban = 8; Tree cash = 9; }
  bool is_new = 10;
  repeated string notes = 11;
  google.protobuf.Struct document = 12;
  confluent.type.Decimal price = 13 [(confluent.field_meta).params = {key: "scale" value: "2"}];
  confluent.type.Decimal unscaled = 14;
}
"""


class Known:
    """A registry that has one schema."""

    def fetch_latest(self, _):
        return RegisteredSchema(1, SchemaDefinition(PROTOBUF, PROTO, {}))

    def fetch_by_prefix(self, *_):
        return self.fetch_latest(_).schema


SCHEMAS = SchemaCache(Known)
READER = fetch_schemas(SCHEMAS, encode_schema_prefix(1))
WRITE = SCHEMAS.create_writer(
    SchemaWriterSpec("numbers", "value", PROTOBUF, None, None, lambda _: None, bytes)
)


@pytest.mark.parametrize(
    "wrap",
    [
        lambda number: {"one": number},
        lambda number: {"some": [1.0, number]},
        lambda number: {"named": {"a": number}},
        lambda number: {"inner": [{}, {"one": number}]},
        lambda number: {"trees": {"a": {"inner": [{"some": [number]}]}}},
    ],
)
def test_only_numbers_that_overflow_a_float_are_rejected(wrap):
    for number in (1e300, -1e300, 10**50):
        with pytest.raises(
            ValueError, match=r"(one|some|named): .* is too large for a 32-bit float"
        ):
            WRITE(wrap(number))
    for number in (1.5, -3.4028234e38, math.inf, 7):
        read = READER.read(WRITE(wrap(number) | {"wide": 1e300}))
        assert read["wide"] == 1e300


@pytest.mark.parametrize(
    ("value", "reason"),
    [
        ({"card": "4111", "iban": "DE89"}, "card and iban are mutually exclusive"),
        ({"inner": [{"cash": {}, "iban": ""}]}, "inner: iban and cash are mutually exclusive"),
        ({"wide": 2**60 + 1}, "exactly as a double"),
        ({"is_new": 5}, "is not a boolean"),
        ({"notes": "abc"}, "'abc' is not a list"),
        ({"notes": {"a": 1}}, "is not a list"),
        ({"document": {"ids": [2**60 + 1]}}, "exactly as a double"),
        ({"price": Decimal("1.005")}, "more than 2 decimal places"),
        ({"price": Decimal("1E+9000000")}, "digits"),
        ({"unscaled": Decimal("9" * 20_000)}, "more than 9,830 digits"),
        ({"unscaled": Decimal("0." + "9" * 20_000)}, "more than 9,830 digits"),
        ({"price": 1.5}, "is not a finite decimal"),
    ],
)
def test_a_value_that_would_not_round_trip_is_rejected(value, reason):
    with pytest.raises(ValueError, match=reason):
        WRITE(value)


@pytest.mark.parametrize("text", ["-1.50", "1E+9000", "1E-9000", "9" * 9_830], ids=len)
def test_a_decimal_without_a_scale_in_the_schema_keeps_its_own(text):
    read = READER.read(WRITE({"unscaled": Decimal(text)}))
    assert read["unscaled"].as_tuple() == Decimal(text).as_tuple()


def test_oneof_members_set_to_none_do_not_conflict():
    read = READER.read(WRITE({"card": None, "iban": "", "price": 3}))
    assert (read["card"], read["iban"], str(read["price"])) == (None, "", "3.00")


def test_fields_that_the_schema_lacks_are_rejected_at_any_depth():
    text = (
        'syntax = "proto3"; '
        "message A {{ repeated B b = 1; map<int32, B> c = 2; }} message B {{ {} }}"
    )
    write = ProtobufSchema(text.format("int32 x = 1;"), {}).create_writer(None)
    newer, _ = ProtobufSchema(
        text.format("int32 x = 1; string y = 2;"), {}
    ).find_message_class_and_indexes(None)
    other, _ = ProtobufSchema(text.format("string x = 1;"), {}).find_message_class_and_indexes(None)
    assert write(newer(b=[{"x": 1}])) == b"\0\x0a\x02\x08\x01"
    for message, lost in (
        (newer(b=[{"x": 1, "y": "a"}]), r"b\.y"),
        (newer(c={1: newer(b=[{"y": "a"}]).b[0]}), r"c\.y"),
        (other(b=[{"x": "1"}]), r"b\.x \(different type\)"),
    ):
        with pytest.raises(ValueError, match=f"lacks these fields of the message: {lost}"):
            write(message)


def test_fields_that_a_class_does_not_know_stay_in_its_messages():
    text = 'syntax = "proto3"; message A {{ {} }}'
    older, _ = ProtobufSchema(text.format("int32 x = 1;"), {}).find_message_class_and_indexes(None)
    newer = ProtobufSchema(text.format("int32 x = 1; string y = 2;"), {})
    written = newer.create_writer(None)({"x": 1, "y": "a"})
    assert newer.create_writer(None)(older.FromString(written[1:])) == written


TWO = """
syntax = "proto3";
message Shop { map<string, int32> cents = 1; message A { string id = 1; } message B { %s } }
"""


@pytest.mark.parametrize(("place", "name"), [(0, "A"), (1, None), (2, "B")])
def test_messages_beside_a_map_are_found_as_java_and_as_python_count_them(place, name):
    """Java counts messages in the text (toMessageName in ProtobufSchema.java), Python maps too."""
    before = bytes([4, 0, 2 * place])
    schema = ProtobufSchema(TWO % "int32 count = 2;", {})
    for content, fits in ((b"\x0a\x01x", "A"), (b"\x10\x07", "B")):
        found, _ = schema.read_message_type_and_start(before + content, 0)
        assert found.name == (name or fits)
    if name is None:  # Only a class tells which it is.
        with pytest.raises(ValueError, match=r"a Shop\.B or a Shop\.A"):
            schema.read(before, 0)
        assert schema.read_message_type_and_start(before, 0, "Shop.A")[0].name == "A"
    else:
        assert schema.find_message_class_and_indexes(f"Shop.{name}")[1] == bytes(
            [4, 0, 2 * "AB".index(name)]
        )


def test_a_message_is_found_by_its_name_as_apicurios_serializers_write_it():
    schema = ProtobufSchema("message A { A a = 1; } message Order { string id = 1; }", {})
    assert schema.read(b"\x07\x0a\x05Order" + b"\x0a\x017", 0) == {"id": "7"}
    assert schema.read(b"\x03\x0a\x01A", 0) == {"a": None}
    with pytest.raises(ValueError, match="invalid nesting depth"):
        schema.read(b"\x07\x0a\x05Other" + b"\x0a\x017", 0)


def test_a_public_import_exposes_its_messages():
    schema = ProtobufSchema('import public "a.proto";', {"a.proto": TWO % ""})
    assert schema.find_message_class_and_indexes(None)[0].DESCRIPTOR.name == "Shop"
    assert schema.find_message_class_and_indexes("Shop.B")[1] == b"\4\0\2"


def test_a_decimal_takes_no_more_time_than_its_bytes():
    message, _ = ProtobufSchema(PROTO, {}).find_message_class_and_indexes(None)
    large = message(price={"value": bytes(4097)}).SerializeToString()
    with pytest.raises(ValueError, match="a decimal has 4,097 bytes"):
        ProtobufSchema(PROTO, {}).read(b"\0" + large, 0)
    tiny = message(price={"value": b"\1", "scale": 2**31 - 1}).SerializeToString()
    assert ProtobufSchema(PROTO, {}).read(b"\0" + tiny, 0)["price"] == Decimal("1E-2147483647")
