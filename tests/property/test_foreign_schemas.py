"""Any schema, and any value that uses it, is read or rejected in a bounded number of steps."""

from __future__ import annotations

import base64
import json
import math
from contextlib import nullcontext, suppress

import pytest
from fastavro import parse_schema
from google.protobuf import struct_pb2
from hypothesis import given, settings
from hypothesis import strategies as st

from harness.sampling import examples
from harness.schemas.serializers import fetch_schemas
from harness.steps import limit_steps
from onceflow.errors import ConfigError
from onceflow.schemas import json_validation
from onceflow.schemas.json_validation import create_json_validator
from onceflow.schemas.registered_schema import (
    RegisteredSchema,
    SchemaDefinition,
    encode_schema_prefix,
)
from onceflow.schemas.schema_cache import SCHEMA_READ_ERRORS, SchemaCache, SchemaWriterSpec

PREFIX = encode_schema_prefix(1)
STEPS = 300_000
"""Several times what the schemas need that are drawn here."""


class Having:
    """A registry that has one schema."""

    def __init__(self, schema):
        self.schema = schema

    def fetch_by_prefix(self, *_):
        return self.schema

    def fetch_latest(self, _):
        return RegisteredSchema(1, self.schema)


def use(kind, text, value=b"", references=None):
    """Read and write with a schema; return why it cannot be read, and why not be written with."""
    schemas = SchemaCache(lambda: Having(SchemaDefinition(kind, text, references or {})))
    unwritable = None
    with limit_steps(STEPS):
        reader = fetch_schemas(schemas, PREFIX)
        with suppress(*SCHEMA_READ_ERRORS):
            reader.read(PREFIX + value)
        wish = SchemaWriterSpec("orders", "value", kind, None, None, lambda _: None, json_bytes)
        try:
            write = schemas.create_writer(wish)
        except ConfigError as error:
            unwritable = str(error)
        else:
            with suppress(Exception):
                write({})
    return next(iter(schemas.fetched._unusable.values()), None), unwritable


def json_bytes(value):
    return json.dumps(value).encode()


NAMES = st.sampled_from(["A", "B", "C", "a.B", "", 1, None])
KINDS = st.sampled_from(
    [
        *("null", "boolean", "int", "long", "float", "double", "bytes", "string"),
        *("record", "error", "array", "map", "enum", "fixed", "A", "B", "C"),
    ]
)
PLAIN = st.none() | st.booleans() | st.integers(-2, 2**70) | st.floats() | st.text(max_size=3)


def _around(inner):
    field = st.fixed_dictionaries(
        {"name": st.sampled_from("xyz"), "type": inner},
        optional={"default": PLAIN | st.just({}) | st.just([{}]), "aliases": PLAIN},
    )
    more = {
        "name": NAMES,
        "fields": st.lists(field | inner, max_size=3),
        "items": inner,
        "values": inner,
        "symbols": st.lists(st.text(max_size=2), max_size=3) | PLAIN,
        "size": PLAIN,
        "logicalType": st.sampled_from(["decimal", "uuid", "date", "duration", "x", 1]),
        "precision": PLAIN,
        "scale": PLAIN,
        "namespace": NAMES,
        "__fastavro_parsed": PLAIN,
        "__named_schemas": st.dictionaries(st.sampled_from("ABC"), inner, max_size=2),
    }
    types = st.fixed_dictionaries({"type": KINDS | inner}, optional=more)
    return st.lists(inner, max_size=3) | types


ANY_AVRO = st.recursive(KINDS | PLAIN, _around, max_leaves=12)


@st.composite
def records(draw):
    """Records that contain each other and themselves, in all ways."""
    found = []
    for number in range(draw(st.integers(1, 30))):
        part = st.sampled_from([f"R{at}" for at in range(max(0, number - 2), number + 1)])
        part |= st.sampled_from(["null", "int"])
        kind = part | st.lists(part, min_size=1, max_size=3, unique=True)
        kind |= part.map(lambda item: {"type": "array", "items": item})
        default = st.sampled_from([{}, {"default": {}}, {"default": None}, {"default": [{}]}])
        fields = [{"name": name, "type": draw(kind)} | draw(default) for name in "ab"]
        found.append({"type": "record", "name": f"R{number}", "fields": fields})
    return found


@settings(max_examples=examples(50))
@given(ANY_AVRO | records(), st.binary(max_size=40))
def test_any_avro_schema_is_read_or_fails_cleanly(schema, value):
    use("AVRO", json.dumps(schema), value)


WORDS = (
    *('syntax = "proto3" ;', 'syntax = "proto2" ;', 'import "google/protobuf/struct.proto" ;'),
    *('import "a" ;', "import", "public", "message A {", "message B {", "enum A {", "oneof a {"),
    *("}", "}", "}", "{", "A a = 1 ;", "repeated A b = 2 ;", "optional B c = 3 ;", "float d = 4 ;"),
    *("google.protobuf.Value e = 5 ;", "map < string , A > f = 6 ;", "X = 0 ;", "required", "="),
    *("[ default = 1 ]", "[ default = 'a' ]", "[", "]", "99999999999", "-1", "0x", "---1", "1+1"),
    *("option allow_alias = true ;", "reserved", "extend", "group", "'", '"', "\\", "/*", "*/"),
    *("//", "\n", "\ud800", "\0", "é", "'\\x'", "'\\", "<", ".A.B", ";"),
    *('edition = "2023" ;', "option features.field_presence = IMPLICIT ;", "map_entry = true"),
    *("option map_entry = true ;", "optional group G = 7 {", "[(confluent.field_meta) = {"),
    *("params : [", 'key : "scale" value : "2"', 'import "confluent/type/decimal.proto" ;'),
    *(
        "confluent.type.Decimal g = 8",
        "google.protobuf.Any h = 9 ;",
        "message ConnectDefault1Entry {",
    ),
)


@given(st.lists(st.sampled_from(WORDS), max_size=30).map(" ".join), st.binary(max_size=40))
def test_any_protobuf_schema_is_read_or_fails_cleanly(text, value):
    use("PROTOBUF", text, value, {"a": text})


def record(*fields, name="R"):
    return {"type": "record", "name": name, "fields": fields}


@pytest.mark.parametrize(
    ("kind", "text", "reason"),
    [
        ("AVRO", {"type": "A", "__fastavro_parsed": 1, "__named_schemas": {"A": "A"}}, "'A'"),
        ("AVRO", [[]] * 10 + [{"type": "fixed", "name": "F"}], "size"),
        ("PROTOBUF", 'import "google/protobuf/no.proto";', "google/protobuf/no.proto"),
        ("PROTOBUF", "message M {}" + "/* " * 100_000, "string in the schema: '/"),
        ("PROTOBUF", "import " + '"\\' * 100_000, "string in the schema: '\""),
        ("PROTOBUF", "import " + "-" * 100_000 + "1;", "expected a string"),
        ("PROTOBUF", base64.b64encode(b"no descriptor").decode(), "FileDescriptorProto"),
        ("PROTOBUF", "message M {" * 10_000, "recursion"),
        ("JSON?", "{}", "is not supported"),
    ],
)
def test_a_schema_that_cannot_be_read_has_a_reason(kind, text, reason):
    why, _ = use(kind, text if isinstance(text, str) else json.dumps(text))
    assert why is not None
    assert reason in why
    assert len(why) < 600


def test_a_value_that_a_library_cannot_convert_is_unreadable():
    decimal = {"type": "bytes", "logicalType": "decimal", "precision": 50}
    google = 'import "google/protobuf/struct.proto"; message M { google.protobuf.Struct a = 1; }'
    message = struct_pb2.Struct(fields={"x": struct_pb2.Value(number_value=math.nan)})
    nan = message.SerializeToString()
    for kind, text, value, reason in (
        ("AVRO", json.dumps(decimal), b"1" * 5_000, "a decimal has 5,000 bytes"),
        ("PROTOBUF", google, bytes([0, 10, len(nan)]) + nan, "number_value"),
    ):
        schemas = SchemaCache(lambda kind=kind, text=text: Having(SchemaDefinition(kind, text, {})))
        reader = fetch_schemas(schemas, PREFIX)
        with pytest.raises(ValueError, match=reason):
            reader.read(PREFIX + value)


def test_memory_for_absent_protobuf_fields_is_limited_by_the_value_size():
    fields = "".join(f"string f{at} = {at}; " for at in range(1, 301))
    text = f"message All {{ repeated Wide all = 1; }} message Wide {{ {fields} }}"
    schemas = SchemaCache(lambda: Having(SchemaDefinition("PROTOBUF", text, {})))
    reader = fetch_schemas(schemas, PREFIX)
    assert len(reader.read(PREFIX + b"\0" + b"\x0a\0" * 500)["all"]) == 500
    with pytest.raises(ValueError, match="too many fields: more than 176,048"):
        reader.read(PREFIX + b"\0" + b"\x0a\0" * 1_000)


def test_a_schema_already_parsed_by_fastavro_is_read():
    marked = parse_schema(record({"name": "a", "type": ["null", "R"], "default": None}))
    assert use("AVRO", json.dumps(marked | {"__named_schemas": {}})) == (None, None)


def test_a_schema_with_endlessly_nested_defaults_cannot_be_written():
    itself = record({"name": "a", "type": "R", "default": {}})
    types = [record({"name": "a", "type": "null", "default": None}, name="R0")]
    for at in range(30):
        inner = {"type": ["null", f"R{at}"], "default": {}}
        types.append(record({"name": "a", **inner}, {"name": "b", **inner}, name=f"R{at + 1}"))
    for schema in (itself, types):
        readable, unwritable = use("AVRO", json.dumps(schema))
        assert readable is None
        assert "defaults of R" in unwritable
    usual = record({"name": "next", "type": ["null", "R"], "default": None})
    assert use("AVRO", json.dumps(usual)) == (None, None)


def test_exponential_schema_references_abort_validation():
    twice = {f"L{at}": {"allOf": [{"$ref": f"#/definitions/L{at + 1}"}] * 2} for at in range(30)}
    known = {"$schema": "http://json-schema.org/draft-07/schema#", "properties": {"a": {}}}
    schema = {"$ref": "#/definitions/L0", "definitions": twice | {"L30": known}}
    check = create_json_validator(SchemaDefinition("JSON", json.dumps(schema), {}))
    with limit_steps(4 * STEPS), pytest.raises(ValueError, match="refers to itself too often"):
        check(b"{}")
    check = create_json_validator(
        SchemaDefinition("JSON", json.dumps(known | {"items": {"$ref": "#"}}), {})
    )
    check(b"[" * 50 + b"1, 2, 3" + b"]" * 50)


SLOW = "^(a|a)*$"


@pytest.mark.parametrize(
    ("schema", "value"),
    [
        ({"pattern": SLOW}, "?"),
        ({"patternProperties": {SLOW: {}}}, {"?": 1}),
        ({"additionalProperties": False, "patternProperties": {SLOW: {}}}, {"?": 1}),
        ({"items": {"$ref": "#/definitions/A"}, "definitions": {"A": {"pattern": SLOW}}}, ["?"]),
        ({"$ref": "other"}, "?"),
    ],
)
def test_a_catastrophically_slow_pattern_aborts_validation(schema, value, monkeypatch):
    monkeypatch.setattr(json_validation, "JSON_SCHEMA_PATTERNS_S_MAX", 0.05)
    draft = {"$schema": "http://json-schema.org/draft-07/schema#"}
    other = json.dumps(draft | {"pattern": SLOW})
    check = create_json_validator(
        SchemaDefinition("JSON", json.dumps(draft | schema), {"other": other})
    )
    text = json.dumps(value).replace("?", "a" * 60 + "b")
    with pytest.raises(ValueError, match="patterns took longer than"):
        check(text.encode())
    check(json.dumps(value).replace("?", "aaa").encode())


NAMED = {"properties": {"id": {}}, "patternProperties": {"^x": {"type": "integer"}, "b$": {}}}


@pytest.mark.parametrize(
    ("schema", "value", "reason"),
    [
        ({"pattern": "^[a-z]+(-[a-z]+)*$"}, "green-tea", None),
        ({"pattern": "^[a-z]+(-[a-z]+)*$"}, "green--tea", "'green--tea' does not match"),
        (NAMED | {"additionalProperties": False}, {"id": 1, "x1": 2, "ab": ""}, None),
        (NAMED | {"additionalProperties": False}, {"id": 1, "y": 2}, "'y' was unexpected"),
        (NAMED | {"additionalProperties": {"type": "null"}}, {"y": 2}, "2 is not of type 'null'"),
        (NAMED, {"x1": "2"}, r"\$\.x1: '2' is not of type 'integer'"),
        (NAMED | {"additionalProperties": False}, [1], None),
    ],
)
def test_patterns_are_applied_as_json_schema_says(schema, value, reason):
    check = create_json_validator(SchemaDefinition("JSON", json.dumps(schema), {}))
    with nullcontext() if reason is None else pytest.raises(ValueError, match=reason):
        check(json.dumps(value).encode())


def test_repeatedly_referenced_types_are_built_once():
    enum = {"type": "enum", "name": "E", "symbols": [f"S{at}" for at in range(500)]}
    fields = [{"name": f"f{at}", "type": "E" if at else enum} for at in range(500)]
    assert use("AVRO", json.dumps(record(*fields))) == (None, None)
    imported = "message M {" + "int32 a = 1;" * 1_000 + "}"
    why, _ = use("PROTOBUF", 'import "a";' * 1_000, references={"a": imported})
    assert why is not None
