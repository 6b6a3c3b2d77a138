"""Protobuf between others and us: writer x reader x type.

Others are Confluent's serializer and deserializer, with classes of protoc's. What Kafka Connect
writes is in `test_connect_values`.
"""

from __future__ import annotations

from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import Any, NamedTuple

import pytest
from confluent_kafka.schema_registry.protobuf import ProtobufDeserializer, ProtobufSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from google.protobuf import message_factory

from harness.schemas.protoc import descriptors_of, pool_of
from onceflow.schemas.protobuf import ProtobufSchema
from onceflow.schemas.registered_schema import PROTOBUF
from onceflow.schemas.registry import Registry
from onceflow.schemas.schema_cache import Schemas, Wish

NOON = datetime(2026, 7, 2, 12, 0, 0, 123456, UTC)


class Row(NamedTuple):
    """Fields of a message, what is read, and what its class takes if that is another thing."""

    fields: str
    plain: dict[str, Any]
    native: dict[str, Any] | None = None


SCALARS = {
    "double": (0.1, -1e300),
    "float": (1.5, -0.25),
    "int32": (7, -(2**31)),
    "int64": (7, -(2**63)),
    "uint32": (7, 2**32 - 1),
    "uint64": (7, 2**64 - 1),
    "sint32": (7, -(2**31)),
    "sint64": (7, -(2**63)),
    "fixed32": (7, 2**32 - 1),
    "fixed64": (7, 2**64 - 1),
    "sfixed32": (7, -(2**31)),
    "sfixed64": (7, -(2**63)),
    "bool": (True, False),
    "string": ("Zoë", ""),
    "bytes": (b"\0\xffA", b""),
    "Color": ("GREEN", "RED"),
}


def everywhere(kind: str) -> str:
    """Return fields that have a type in every place where it can stand."""
    loose = "" if kind in {"string", "bytes"} else "[packed = false]"
    return (
        f"{kind} one = 1; optional {kind} given = 2; optional {kind} absent = 3; "
        f"repeated {kind} list = 4; repeated {kind} loose = 5 {loose}; "
        f"map<string, {kind}> map = 6; oneof which {{ {kind} this = 7; {kind} that = 8; }}"
    )


PROTO3 = {
    **{
        kind: Row(
            everywhere(kind),
            {
                "one": usual,
                "given": edge,
                "absent": None,
                "list": [usual, edge],
                "loose": [edge, usual],
                "map": {"a": usual, "": edge},
                "this": None,
                "that": edge,
            },
        )
        for kind, (usual, edge) in SCALARS.items()
    },
    "keys of maps": Row(
        "map<int64, string> a = 1; map<bool, Leaf> b = 2; map<fixed32, bytes> c = 3;",
        {"a": {-5: "x"}, "b": {True: {"id": 1, "of": None}}, "c": {7: b"\xff"}},
    ),
    "an unknown enum": Row("Color a = 1; repeated Color b = 2;", {"a": 99, "b": [99, "GREEN"]}),
    "messages": Row(
        "Leaf a = 1; Leaf absent = 2; repeated Leaf b = 3; Inner c = 4; "
        "message Inner { Deep d = 1; message Deep { sint32 e = 1; } }",
        {
            "a": {"id": 1, "of": {"id": 2, "of": None}},
            "absent": None,
            "b": [{"id": 0, "of": None}],
            "c": {"d": {"e": -1}},
        },
    ),
    "an import": Row("Money a = 1;", {"a": {"cents": 5, "at": NOON}}),
    "wrappers": Row(
        "google.protobuf.Int64Value a = 1; google.protobuf.StringValue b = 2; "
        "google.protobuf.BytesValue c = 3; google.protobuf.BoolValue d = 4; "
        "google.protobuf.DoubleValue e = 5; google.protobuf.UInt64Value absent = 6; "
        "repeated google.protobuf.Int32Value f = 7; map<string, google.protobuf.FloatValue> g = 8;",
        {
            "a": -(2**63),
            "b": "",
            "c": b"\xff",
            "d": False,
            "e": 0.1,
            "absent": None,
            "f": [0, 5],
            "g": {"x": 1.5},
        },
        {
            "a": {"value": -(2**63)},
            "b": {"value": ""},
            "c": {"value": b"\xff"},
            "d": {"value": False},
            "e": {"value": 0.1},
            "f": [{"value": 0}, {"value": 5}],
            "g": {"x": {"value": 1.5}},
        },
    ),
    "times": Row(
        "google.protobuf.Timestamp a = 1; google.protobuf.Duration b = 2; "
        "repeated google.protobuf.Timestamp c = 3; map<string, google.protobuf.Timestamp> d = 4; "
        "google.type.Date e = 5; google.type.TimeOfDay f = 6; google.type.Date birthday = 7; "
        "google.type.TimeOfDay end = 8;",
        {
            "a": NOON,
            "b": "-1.500s",
            "c": [datetime(1, 1, 1, tzinfo=UTC)],
            "d": {"x": NOON},
            "e": date(2026, 7, 2),
            "f": time(12, 34, 56, 789000),
            "birthday": {"year": 0, "month": 7, "day": 2},
            "end": {"hours": 24, "minutes": 0, "seconds": 0, "nanos": 0},
        },
        {
            "a": NOON,
            "b": timedelta(seconds=-1.5),
            "c": [datetime(1, 1, 1, tzinfo=UTC)],
            "d": {"x": {"seconds": int(NOON.timestamp()), "nanos": 123456000}},
            "e": {"year": 2026, "month": 7, "day": 2},
            "f": {"hours": 12, "minutes": 34, "seconds": 56, "nanos": 789_000_000},
            "birthday": {"month": 7, "day": 2},
            "end": {"hours": 24},
        },
    ),
    "documents": Row(
        "google.protobuf.Struct a = 1; google.protobuf.ListValue b = 2; "
        "google.protobuf.Value c = 3; google.protobuf.FieldMask d = 4; "
        "google.protobuf.Empty e = 5; google.protobuf.Value f = 6;",
        {
            "a": {"x": [1, None, {"y": "z"}], "t": True},
            "b": [1.5, "q"],
            "c": {"x": 5},
            "d": "a,bC",
            "e": {},
            "f": None,
        },
        {
            "a": {"x": [1, None, {"y": "z"}], "t": True},
            "b": [1.5, "q"],
            "c": {"struct_value": {"x": 5}},
            "d": {"paths": ["a", "b_c"]},
            "e": {},
        },
    ),
    "any": Row(
        "google.protobuf.Any a = 1; google.protobuf.Any b = 2;",
        {
            "a": {"@type": "type.googleapis.com/others.Leaf", "id": 7},
            "b": {"type_url": "example.com/none.Known", "value": b"\xff"},
        },
        {
            "a": {"type_url": "type.googleapis.com/others.Leaf", "value": b"\x08\x07"},
            "b": {"type_url": "example.com/none.Known", "value": b"\xff"},
        },
    ),
    "decimals": Row(
        "confluent.type.Decimal a = 1; confluent.type.Decimal b = 2 "
        '[(confluent.field_meta) = { params: [{ key: "scale", value: "2" }] }];',
        {"a": Decimal("-0.001"), "b": Decimal("12.50")},
        {
            "a": {"value": b"\xff", "precision": 1, "scale": 3},
            "b": {"value": b"\x04\xe2", "precision": 4, "scale": 2},
        },
    ),
}

PROTO2 = {
    "labels": Row(
        "required int32 a = 1; optional string b = 2 [default = 'x']; optional string c = 3;",
        {"a": 0, "b": "", "c": None},
    ),
    "lists": Row(
        "repeated int32 a = 1; repeated int32 b = 2 [packed = true]; map<string, int32> c = 3;",
        {"a": [1, 2], "b": [1, 2], "c": {"x": 1}},
    ),
    "groups": Row(
        "optional group One = 1 { optional int32 a = 1; } "
        "repeated group Many = 2 { required int32 b = 1; }",
        {"one": {"a": 1}, "many": [{"b": 2}, {"b": 3}]},
    ),
    "enums": Row(
        "optional Kind a = 1; enum Kind { ONE = 1; TWO = 2; }",
        {"a": "TWO"},
    ),
}

EDITION = {
    "presence": Row(
        "int32 a = 1; int32 b = 2; int32 c = 3 [features.field_presence = IMPLICIT];",
        {"a": 0, "b": None, "c": 0},
    ),
    "encodings": Row(
        "repeated int32 a = 1 [features.repeated_field_encoding = EXPANDED]; "
        "M b = 2 [features.message_encoding = DELIMITED]; message M { int32 c = 1; }",
        {"a": [1, 2], "b": {"c": 3}},
    ),
}

SYNTAXES = {
    "proto3": ('syntax = "proto3";', PROTO3),
    "proto2": ('syntax = "proto2";', PROTO2),
    "edition": ('edition = "2023";', EDITION),
}
CASES = [(syntax, name) for syntax, (_, rows) in SYNTAXES.items() for name in rows]

IMPORTS = "".join(
    f'import "{name}.proto"; '
    for name in (
        *(f"google/protobuf/{each}" for each in ("any", "duration", "empty", "field_mask")),
        *(f"google/protobuf/{each}" for each in ("struct", "timestamp", "wrappers")),
        *("google/type/date", "google/type/timeofday", "others_money"),
        *("confluent/meta", "confluent/type/decimal"),
    )
)
MONEY = (
    'syntax = "proto3"; package others; import "google/protobuf/timestamp.proto"; '
    "message Money { int64 cents = 1; google.protobuf.Timestamp at = 2; }"
)


def text_of(syntax: str) -> str:
    """Return a file with a message of each row, none of which is the first one."""
    head, rows = SYNTAXES[syntax]
    messages = " ".join(f"message M{at} {{ {row.fields} }}" for at, row in enumerate(rows.values()))
    if syntax != "proto3":
        return f"{head} package others; message First {{}} {messages}"
    return (
        f"{head} package others; {IMPORTS} enum Color {{ RED = 0; GREEN = 1; }} "
        f"message Leaf {{ int32 id = 1; Leaf of = 2; }} {messages}"
    )


FILES = {
    syntax: {"others_money.proto": MONEY, "others.proto": text_of(syntax)} for syntax in SYNTAXES
}
POOLS = {syntax: pool_of(descriptors_of(files)) for syntax, files in FILES.items()}
TOPIC = SerializationContext("orders", MessageField.VALUE)


def case(syntax: str, name: str) -> tuple[Any, Row, Any]:
    """Return the class that protoc makes of a row, the row, and a message."""
    rows = SYNTAXES[syntax][1]
    found = POOLS[syntax].FindMessageTypeByName(f"others.M{[*rows].index(name)}")
    kind, row = message_factory.GetMessageClass(found), rows[name]
    return kind, row, kind(**(row.plain if row.native is None else row.native))


@pytest.mark.parametrize(("syntax", "name"), CASES)
def test_confluents_serializers_and_ours_read_each_other(syntax, name):
    kind, row, message = case(syntax, name)
    registry = Registry("mock://")
    schemas = Schemas(lambda: registry, registration="allow")
    write_theirs = ProtobufSerializer(kind, registry._client, {"use.deprecated.format": False})
    read_theirs = ProtobufDeserializer(kind, {"use.deprecated.format": False}, registry._client)
    theirs = write_theirs(message, TOPIC)
    schemas.learn(theirs[:5])
    assert schemas.read(theirs) == row.plain
    write = schemas.writer(Wish("orders", "value", PROTOBUF, None, kind, lambda _: None, bytes))
    for value in (message, row.plain, schemas.read(theirs)):
        ours = write(value)
        assert ours[:5] == theirs[:5]
        assert read_theirs(ours, TOPIC) == message
        assert schemas.read(ours) == row.plain


@pytest.mark.parametrize(("syntax", "name"), CASES)
def test_a_schema_that_was_registered_as_text_says_the_same(syntax, name):
    kind, row, message = case(syntax, name)
    schema = ProtobufSchema(FILES[syntax]["others.proto"], {"others_money.proto": MONEY})
    write = schema.writer(kind.DESCRIPTOR.full_name)
    written = write(row.plain)
    _, at = schema.locate(written, 0)
    assert kind.FromString(written[at:]) == message
    assert schema.read(written, 0) == schema.read(write(message), 0) == row.plain


def test_absent_fields_have_the_defaults_that_a_class_of_protoc_gives():
    text = (
        "message M { optional string a = 1 [default = 'x']; optional Kind b = 2 [default = TWO]; "
        "optional int32 c = 3; oneof which { int32 d = 4 [default = 5]; } "
        "enum Kind { ONE = 1; TWO = 2; } }"
    )
    kind = pool_of(descriptors_of({"defaults.proto": f"syntax = 'proto2'; {text}"}))
    message = message_factory.GetMessageClass(kind.FindMessageTypeByName("M"))()
    assert (message.a, message.b, message.d) == ("x", 2, 5)
    # Nobody can tell by a default which member of a union is given.
    wanted = {"a": "x", "b": "TWO", "c": None, "d": None}
    assert ProtobufSchema(text, {}).read(b"\0", 0) == wanted
