"""``.proto`` files are parsed as protoc parses them."""

from __future__ import annotations

import pytest

from harness.schemas.protoc import INCLUDED, build_descriptor_pool, compile_descriptors
from onceflow.schemas.proto_parser import parse_proto_file

GOOGLES = sorted(
    str(path.relative_to(folder))
    for folder in INCLUDED
    for part in ("google/protobuf", "google/type", "google/rpc", "google/api")
    for path in (folder / part).glob("*.proto")
)

OWN = {
    "proto2": r"""
        syntax = "proto2";
        package a.b;
        message M {
          required int32 a = 1 [default = 0x10, deprecated = true];
          optional string s = 2 [default = "a\303\253\n\"x" 'ë'];
          optional bytes b = 3 [default = "\xff\001a"];
          optional group Res = 4 { optional int32 x = 1; }
          repeated int32 p = 5 [packed = true];
          oneof o { group Two = 7 { optional int32 y = 1; } int32 z = 8; }
          optional double d = 9 [default = -1.5e3];
          optional float f = 10 [default = inf];
          optional E e = 11 [default = C];
          optional .a.b.M m = 12 [(how) = { a: "}" b: [1, 2] }, lazy = true];
          extensions 100 to 199;
          reserved 50 to 99, 200 to max; reserved "old";
          enum E { option allow_alias = true; A = 0; B = 0; C = -1; D = 0x7f [deprecated = true]; }
        }
        extend M { optional int32 more = 100; }
        extend google.protobuf.FieldOptions { optional How how = 50000; }
        message How { optional string a = 1; repeated int32 b = 2; }
        import "google/protobuf/descriptor.proto";
        """,
    "proto3": """
        // map<string, string>
        syntax = "proto3";
        import public "google/protobuf/any.proto";
        import weak "google/protobuf/empty.proto";
        message M {
          map<string, int32> cents_of_all = 1 [deprecated = true];
          message A { message B { M m = 1; } }
          map<int32, A.B> as_me = 2;
          optional int32 o = 3;
          oneof u { int32 x = 4; google.protobuf.Any any = 9; }
          optional int32 o2 = 5;
          repeated int32 r = 6 [packed = false];
          repeated int32 packed = 7;
          int32 later = 10 [json_name = "sooner"];
          /* enum */ enum E { ZERO = 0; };
          repeated E option = 8;
        };
        service S {
          rpc Get (M) returns (stream M) { option deprecated = true; }
          rpc Set (M) returns (M);
        }
        """,
    "edition 2023": """
        edition = "2023";
        package a;
        option features.field_presence = IMPLICIT;
        message M {
          string a = 1 [features.field_presence = EXPLICIT, deprecated = true];
          repeated int32 r = 2 [features.repeated_field_encoding = EXPANDED];
          M m = 3 [features.message_encoding = DELIMITED];
          int32 i = 4;
          enum E { option features.enum_type = OPEN; A = 0; }
          E e = 5;
          F f = 6 [features.field_presence = EXPLICIT];
          map<string, M> all = 7;
          reserved old, older;
        }
        enum F { option features = { enum_type: CLOSED }; B = 1; }
        """,
}


def described(pool, name):
    """Return what is in a file, as far as values depend on it."""
    found = pool.FindFileByName(name)
    enums = [*found.enum_types_by_name.values()]
    rest, messages = [*found.message_types_by_name.values()], {}
    while rest:
        kind = rest.pop()
        messages[kind.full_name] = [_field(each) for each in kind.fields]
        messages[kind.full_name] += [each.name for each in kind.nested_types]
        messages[kind.full_name].append(kind.GetOptions().map_entry)
        enums += kind.enum_types
        rest += kind.nested_types
    values = {
        each.full_name: ([(value.name, value.number) for value in each.values], each.is_closed)
        for each in enums
    }
    return messages, values


def _field(field):
    return {
        "name": field.name,
        "json": field.json_name,
        "number": field.number,
        "type": field.type,
        "of": [each.full_name for each in (field.message_type, field.enum_type) if each],
        "repeated": (field.is_repeated, field.is_packed),
        "required": field.is_required,
        "presence": field.has_presence,
        "default": repr(field.default_value) if field.message_type is None else None,
        "oneof": field.containing_oneof and field.containing_oneof.name,
    }


def check(name, text, files):
    *imported, _ = files
    assert described(
        build_descriptor_pool([*imported, parse_proto_file(text, name)]), name
    ) == described(build_descriptor_pool(files), name)


@pytest.mark.parametrize("name", GOOGLES)
def test_a_file_of_google_is_read_as_protoc_reads_it(name):
    path = next(folder / name for folder in INCLUDED if (folder / name).exists())
    check(name, path.read_text(), compile_descriptors({}, name))


@pytest.mark.parametrize("syntax", OWN)
def test_all_that_values_depend_on_is_read_as_protoc_reads_it(syntax):
    check("own.proto", OWN[syntax], compile_descriptors({"own.proto": OWN[syntax]}))
