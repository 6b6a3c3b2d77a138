"""Avro is decoded as fastavro decodes it, and arbitrary bytes at worst fail cleanly."""

from __future__ import annotations

import io
import json
from contextlib import nullcontext, suppress
from decimal import Decimal

import fastavro
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from harness.sampling import examples
from harness.schemas.serializers import fetch_schemas
from harness.steps import limit_steps
from onceflow.schemas.avro_reader import create_value_reader, parse_avro_schema
from onceflow.schemas.avro_writer import create_data_loss_check, create_union_resolver
from onceflow.schemas.registered_schema import (
    RegisteredSchema,
    SchemaDefinition,
    encode_schema_prefix,
)
from onceflow.schemas.schema_cache import SCHEMA_READ_ERRORS, SchemaCache, SchemaWriterSpec
from onceflow.schemas.schema_cache import _create_format_writer as writer_of

LONG = st.integers(-(2**63), 2**63 - 1)
SIMPLE = {
    "null": st.none(),
    "boolean": st.booleans(),
    "int": st.integers(-(2**31), 2**31 - 1),
    "long": LONG,
    "float": st.floats(width=32, allow_nan=False),
    "double": st.floats(allow_nan=False),
    "bytes": st.binary(max_size=200),
    "string": st.text(max_size=200),
}


@st.composite
def types(draw, names, depth=0):
    """A type with the strategy of its values; ``names`` counts the types that have names."""
    kinds = [*SIMPLE, "enum", "fixed"] + ["record", "array", "map", "optional"] * (depth < 3)
    kind = draw(st.sampled_from(kinds))
    if kind in SIMPLE:
        return kind, SIMPLE[kind]
    names.append(kind)
    name = f"N{len(names)}"
    if kind in {"enum", "fixed"}:
        more = {"symbols": ["A", "B"]} if kind == "enum" else {"size": 3}
        values = (
            st.sampled_from(["A", "B"]) if kind == "enum" else st.binary(min_size=3, max_size=3)
        )
        return {"type": kind, "name": name, **more}, values
    if kind == "record":
        fields = [draw(types(names, depth + 1)) for _ in range(draw(st.integers(1, 3)))]
        described = [{"name": f"f{at}", "type": each} for at, (each, _) in enumerate(fields)]
        values = st.fixed_dictionaries({f"f{at}": each for at, (_, each) in enumerate(fields)})
        return {"type": kind, "name": name, "fields": described}, values
    if kind == "optional":
        inner, values = draw(types(names, 3).filter(lambda found: found[0] != "null"))
        return ["null", inner], st.none() | values
    # Items without any data are refused.
    inner, values = draw(types(names, depth + 1))
    if kind == "map":
        return {"type": kind, "values": inner}, st.dictionaries(st.text(), values, max_size=3)
    return {"type": kind, "items": inner}, st.lists(values, max_size=3)


def reader(schema, start=0):
    parsed, named = parse_avro_schema(SchemaDefinition("AVRO", json.dumps(schema), {}))
    return parsed, create_value_reader(parsed, named, start)


@given(st.data())
def test_avro_is_read_as_fastavro_reads_it(data):
    # Whole values that are bytes have no length in front.
    schema, values = data.draw(types([]).filter(lambda found: found[0] != "bytes"))
    parsed, read = reader(schema)
    value = data.draw(values)
    check = create_data_loss_check(
        *parse_avro_schema(SchemaDefinition("AVRO", json.dumps(schema), {}))
    )
    assert check is None or check(value) is None or schema in ("float", "double")
    written = io.BytesIO()
    fastavro.schemaless_writer(written, parsed, value)
    whole = written.getvalue()
    written.seek(0)
    assert read(whole) == fastavro.schemaless_reader(written, parsed, None) == value
    if whole:
        cut = whole[: data.draw(st.integers(0, len(whole) - 1))]
        try:
            read(cut)
        except SCHEMA_READ_ERRORS:
            pass
        else:
            raise AssertionError(cut)


SCALARS = (
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=2) | st.binary()
)
GIVEN = (
    SCALARS
    | st.lists(SCALARS, max_size=2)
    | st.dictionaries(st.text(max_size=2), SCALARS, max_size=2)
)


@given(
    st.sampled_from(["null", "boolean", "int", "long", "bytes", "string"]),
    st.sampled_from(["array", "map", "record", "plain"]),
    GIVEN,
)
def test_avro_writes_the_given_value_exactly_or_fails(kind, around, value):
    schema = {
        "array": {"type": "array", "items": "long" if kind == "null" else kind},
        "map": {"type": "map", "values": kind},
        "record": {"type": "record", "name": "R", "fields": [{"name": "a", "type": kind}]},
        "plain": kind,
    }[around]
    value = {"a": value} if around == "record" else value
    _, read = reader(schema, 5)
    wish = SchemaWriterSpec("orders", "value", "AVRO", None, None, lambda _: None, bytes)
    registered = RegisteredSchema(1, SchemaDefinition("AVRO", json.dumps(schema), {}))
    try:
        written = writer_of(registered, wish)(value)
    except SCHEMA_READ_ERRORS:
        return
    assert read(written) == value


ONE_OF_EACH = {"null": None, "int": 1, "string": "x", "double": 1.5, "float": 0.5, "bytes": b"b"}


class Unions:
    """Draws records whose fields are unions of them all, and values that fit or nearly do."""

    def __init__(self, draw):
        self.draw, self.fields = draw, {}

    def union(self):
        kinds = [*ONE_OF_EACH, *"PQR", "array", "map"]
        return [self.type(kind) for kind in self.draw.sample(kinds, self.draw.randint(1, 5))]

    def type(self, kind):
        if kind in ("array", "map"):
            return {"type": kind, {"array": "items", "map": "values"}[kind]: self.union()}
        if kind in ONE_OF_EACH or kind in self.fields:
            return kind
        fields = self.fields[kind] = {}
        for name in self.draw.sample("abcd", self.draw.randint(1, 3)):
            fields[name] = self.union()
        described = [{"name": name, "type": each} for name, each in fields.items()]
        return {"type": "record", "name": kind, "fields": described}

    def value(self, union, depth=0):
        branch = self.draw.choice(union)
        kind, name = branch, branch
        if isinstance(branch, dict):
            kind, name = branch["type"], branch.get("name")
        if kind in ONE_OF_EACH:
            return ONE_OF_EACH[kind]
        if depth > 4 or self.draw.random() < 0.03:
            return self.draw.choice([{}, [], {"a": 1}])
        if kind == "array":
            return [self.value(branch["items"], depth + 1)] * self.draw.randint(0, 2)
        if kind == "map":
            return {"a": self.value(branch["values"], depth + 1)}
        value = {each: self.value(inner, depth + 1) for each, inner in self.fields[name].items()}
        return (name, value) if self.draw.random() < 0.05 else value


@settings(max_examples=examples(40))
@given(st.randoms(use_true_random=False))
def test_the_types_of_unions_are_those_that_fastavro_chooses(draw):
    drawn = Unions(draw)
    schema = [drawn.type(name) for name in "PQR"]
    value = drawn.value(schema)
    parsed, named = parse_avro_schema(SchemaDefinition("AVRO", json.dumps(schema), {}))

    def written(given):
        out = io.BytesIO()
        fastavro.schemaless_writer(out, parsed, given, strict_allow_default=True)
        return out.getvalue()

    try:
        expected = written(value)
    except ValueError, TypeError, AttributeError:
        expected = None
    choose = create_union_resolver(parsed, named) or (lambda given: given)
    with pytest.raises(ValueError) if expected is None else nullcontext():  # noqa: PT011
        assert written(choose(value)) == expected


def chain(name):
    """A record that may hold one of its kind, or of the other."""
    fields = [{"name": "next", "type": ["null", "A", "B"]}, {"name": "last", "type": "int"}]
    return {"type": "record", "name": name, "fields": fields}


@pytest.mark.parametrize("last", [1, "1"])
def test_mutually_recursive_records_are_written_in_few_steps(last):
    first = chain("A")
    first["fields"][0] = {"name": "next", "type": ["null", "A", chain("B")]}
    wish = SchemaWriterSpec("orders", "value", "AVRO", None, None, lambda _: None, bytes)
    write = writer_of(RegisteredSchema(1, SchemaDefinition("AVRO", json.dumps(first), {})), wish)
    value = {"next": None, "last": last}
    for _ in range(60):
        value = {"next": value | {"-type": "A"}, "last": 1}
    with (
        limit_steps(100_000),
        nullcontext() if last == 1 else pytest.raises(ValueError, match="union"),
    ):
        assert reader(first, 5)[1](write(value)) == value


RECURSIVE = {
    "type": "record",
    "name": "Tree",
    "fields": [
        {"name": "value", "type": ["long", "string", "double"]},
        {"name": "more", "type": {"type": "array", "items": "Tree"}},
        {"name": "by_name", "type": {"type": "map", "values": "Tree"}},
    ],
}
PROTO = 'syntax = "proto3"; message Tree { int64 value = 1; repeated Tree more = 2; Tree one = 3; }'


class Known:
    """A registry that has one schema per format."""

    def fetch_by_prefix(self, prefix, _):
        texts = {
            encode_schema_prefix(1): SchemaDefinition("AVRO", json.dumps(RECURSIVE), {}),
            encode_schema_prefix(2): SchemaDefinition("PROTOBUF", PROTO, {}),
            encode_schema_prefix(3): SchemaDefinition("JSON", "{}", {}),
        }
        return texts.get(prefix)


READER = fetch_schemas(SchemaCache(Known), *map(encode_schema_prefix, (1, 2, 3, 4)))


@given(
    st.sampled_from([b"", b"\1", *map(encode_schema_prefix, (1, 2, 3, 4))]),
    st.binary(max_size=60),
    st.sampled_from([1, 20_000]),
)
def test_arbitrary_bytes_are_decoded_or_fail_cleanly(prefix, rest, times):
    with suppress(*SCHEMA_READ_ERRORS):
        READER.read(prefix + rest * times)


def doubled(level=30):
    """A record in which there are two of the next, and so on, and nothing that has data."""
    again = {"name": "b", "type": f"R{level - 1}"} if level else {"name": "b", "type": "null"}
    fields = [{"name": "a", "type": doubled(level - 1) if level else "null"}, again]
    return {"type": "record", "name": f"R{level}", "fields": fields}


def with_a_flag(part):
    fields = [{"name": "flag", "type": "boolean"}, {"name": "part", "type": part}]
    return {"type": "record", "name": "Flagged", "fields": fields}


@pytest.mark.parametrize(
    ("schema", "value"),
    [
        ({"type": "array", "items": "null"}, b"\xfe\xff\xff\xff\xff\x7f\0"),
        ({"type": "array", "items": "null"}, b"\x80\x89\x7a\0"),
        ({"type": "array", "items": doubled(8)}, b"\x80\x89\x7a\0"),
        ({"type": "array", "items": doubled(0)}, b"\xfe\xff\xff\xff\xff\x7f\0"),
        ({"type": "array", "items": with_a_flag(doubled(8))}, b"\xd0\x0f" + b"\1" * 1_000 + b"\0"),
        ({"type": "map", "values": doubled(8)}, b"\xd0\x0f" + b"\0" * 1_001),
        (doubled(), b""),
    ],
)
def test_a_huge_count_of_zero_size_values_is_rejected(schema, value):
    with limit_steps(300_000), pytest.raises(ValueError, match=r"zero-length values|take no bytes"):
        reader(schema)[1](value)


def test_a_small_count_of_zero_size_values_is_read():
    assert reader({"type": "array", "items": "null"})[1](b"\6\0") == [None] * 3
    found = reader({"type": "array", "items": with_a_flag(doubled(0))})[1](b"\4\1\0\0")
    assert found == [{"flag": flag, "part": {"a": None, "b": None}} for flag in (True, False)]


def record_of(name, **fields):
    described = [{"name": field, "type": kind} for field, kind in fields.items()]
    return {"type": "record", "name": name, "fields": described}


def writer(schema):
    spec = SchemaWriterSpec("orders", "value", "AVRO", None, None, lambda _: None, bytes)
    return writer_of(RegisteredSchema(1, SchemaDefinition("AVRO", json.dumps(schema), {})), spec)


@pytest.mark.parametrize(
    ("schema", "value"),
    [
        (record_of("R", next=["null", "R"]), b"\2" * 200_000 + b"\0"),
        (record_of("R", next={"type": "array", "items": "R"}), b"\2" * 200_000 + b"\0" * 200_001),
        (record_of("R", next={"type": "map", "values": "R"}), b"\2\0" * 200_000 + b"\0" * 200_001),
        (record_of("R", next="R"), b""),
    ],
    ids=["union", "array", "map", "endless"],
)
def test_deeply_nested_data_is_rejected(schema, value):
    with pytest.raises(RecursionError):
        reader(schema)[1](value)


def test_a_list_of_ninety_nine_linked_records_is_read():
    found = reader(record_of("R", next=["null", "R"]))[1](b"\2" * 98 + b"\0")
    for _ in range(98):
        found = found["next"]
    assert found == {"next": None}


@pytest.mark.parametrize(
    ("stored", "value"),
    [({"type": "bytes"}, b"\4\x30\x39"), ({"type": "fixed", "name": "F", "size": 2}, b"\x30\x39")],
)
def test_a_decimal_is_exact_and_fastavro_is_unchanged_for_the_program(stored, value):
    schema = record_of("R", price=stored | {"logicalType": "decimal", "precision": 3, "scale": 2})
    parsed, read = reader(schema)
    assert read(value) == {"price": Decimal("123.45")}
    for given_schema in (schema, parsed):
        assert fastavro.schemaless_reader(io.BytesIO(value), given_schema) == {"price": 123}


def test_a_schema_cannot_declare_the_logical_type_of_the_reader():
    schema = record_of("R", a="int") | {"logicalType": "onceflow-conversion"}
    assert reader(schema)[1](b"\2") == {"a": 1}


def test_only_the_records_of_a_union_with_several_are_named():
    enum = {"type": "enum", "name": "E", "symbols": ["X"]}
    schema = record_of(
        "R",
        plain=record_of("error", a="int"),
        kind=enum,
        several=["E", "error", record_of("B", a="int")],
        one=["E", "error"],
    )
    _, read = reader(schema)
    assert read(b"\2\0\2\4\2\6") == {
        "plain": {"a": 1},
        "kind": "X",
        "several": {"a": 2, "-type": "error"},
        "one": {"a": 3},
    }
    assert read(b"\2\0\0\0\0\0") == {"plain": {"a": 1}, "kind": "X", "several": "X", "one": "X"}


def test_a_record_with_a_type_name_is_also_written_outside_of_a_union():
    schema = record_of("R", plain=record_of("A", a="int"), either=["A", record_of("B", a="int")])
    named = {"a": 1, "-type": "B"}
    written = writer(schema)({"plain": {"a": 2, "-type": "A"}, "either": named})
    assert reader(schema, 5)[1](written) == {"plain": {"a": 2}, "either": named}


@pytest.mark.parametrize(
    ("branches", "value", "index"),
    [
        ([record_of("A", a="int"), {"type": "map", "values": "int"}], {"a": 1}, 0),
        ([record_of("A", a="int"), {"type": "map", "values": "int"}], {"a": 1, "b": 2}, 1),
        ([{"type": "array", "items": "int"}, "bytes"], b"b", 1),
    ],
)
def test_a_union_has_the_same_branch_in_a_recursive_record(branches, value, index):
    for following in ("null", ["null", "R"]):
        write = writer(record_of("R", value=branches, next=following))
        assert write({"value": value, "next": None})[5] == 2 * index
