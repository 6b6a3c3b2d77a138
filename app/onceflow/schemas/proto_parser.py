"""Parses the source text of a ``.proto`` file into a ``FileDescriptorProto``.

Schema registries store Protobuf schemas as such text. The result is like the output of ``protoc``.
The parser skips services, extensions, and options that do not affect values. Protobuf's descriptor
pool later resolves names and rejects inconsistencies.

The parser also accepts Protobuf editions. It also accepts text that a registry has generated from a
descriptor, where maps are written as messages.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from importlib import import_module
from typing import Any, Final

from google.protobuf import descriptor_pb2, descriptor_pool, text_encoding, text_format

_FIELD: Final[Any] = descriptor_pb2.FieldDescriptorProto
_TOKEN: Final = re.compile(
    r"""\s+|//[^\n]*|/\*.*?\*/
    |(?!/\*)("(?:[^"\\\n]|\\.)*"|'(?:[^'\\\n]|\\.)*'|[\w.+-]+|[^\w\s"'])
    |(.+)""",
    re.DOTALL | re.VERBOSE,
)
"""Matches the next token, comment or whitespace of a ``.proto`` file.

Group 1 is a token. Group 2 is the rest of the text after an unterminated string or comment.
"""
_TYPES: Final = {
    name: getattr(_FIELD, f"TYPE_{name.upper()}")
    for name in (
        *("double", "float", "bool", "string", "bytes", "int32", "int64", "uint32", "uint64"),
        *("sint32", "sint64", "fixed32", "fixed64", "sfixed32", "sfixed64"),
    )
}
_LABELS: Final = {
    "optional": _FIELD.LABEL_OPTIONAL,
    "required": _FIELD.LABEL_REQUIRED,
    "repeated": _FIELD.LABEL_REPEATED,
}

_OPTION: Final = re.compile(r"(map_entry|packed|allow_alias|features)(\.\w+)?|(\(.+\))(\.\w+)?")
"""Matches the names of Protobuf encoding options, like ``packed``, and custom options.

The parser skips all other options.
"""
_DECIMALS: Final = "confluent.field_meta"


def load_decimal_scale_extension() -> Any:
    """Return the descriptor of the Protobuf field option ``confluent.field_meta``.

    Confluent stores the scale of a decimal field in this option.
    """
    pool = descriptor_pool.Default()
    try:
        return pool.FindExtensionByName(_DECIMALS)
    except KeyError:
        import_module("confluent_kafka.schema_registry.confluent.meta_pb2")
        return pool.FindExtensionByName(_DECIMALS)


def parse_proto_file(text: str, name: str) -> Any:
    """Parse the source of a ``.proto`` file into a ``FileDescriptorProto``."""
    found = _TOKEN.findall(text)
    if found and (rest := found[-1][1]):
        raise ValueError(f"unterminated comment or string in the schema: {rest[:40]!r}")
    words = [word for word, _ in found if word]
    return _ProtoParser(words).parse_file(descriptor_pb2.FileDescriptorProto(name=name))


class _ProtoParser:
    def __init__(self, words: list[str]) -> None:
        self._tokens = [*words, ""]
        self._at = 0
        self._is_proto3 = False

    def _next_token(self) -> str:
        word = self._tokens[self._at]
        if not word:
            raise ValueError("unexpected end of the schema")
        self._at += 1
        return word

    def _consume_token_if_equal(self, word: str) -> bool:
        """Consume the next token if it equals ``word``; return whether it did."""
        if self._tokens[self._at] != word:
            return False
        self._at += 1
        return True

    def _expect_token(self, word: str) -> None:
        found = self._next_token()
        if found != word:
            raise ValueError(f"expected {word!r} in the schema, but found {found!r}")

    def _parse_string(self) -> str:
        return self._parse_bytes().decode()

    def _parse_bytes(self) -> bytes:
        """Consume a string literal; adjacent literals are concatenated."""
        parts: list[bytes] = []
        while self._is_at_string():
            parts.append(text_encoding.CUnescape(self._next_token()[1:-1]))
        if not parts:
            raise ValueError(
                f"expected a string in the schema, but found {self._next_token()[:40]!r}"
            )
        return b"".join(parts)

    def _is_at_string(self) -> bool:
        return self._tokens[self._at][:1] in {'"', "'"}

    def _skip_statement(self) -> None:
        """Skip the rest of a statement, which ends with a semicolon or a block."""
        depth = 0
        while True:
            word = self._next_token()
            depth += (word in {"{", "["}) - (word in {"}", "]"})
            if not depth and word in {";", "}"}:
                return

    def _parse_block(self, statement: Callable[[str], None]) -> None:
        """Parse a ``{ ... }`` block by calling ``statement`` for each statement in it.

        ``statement`` receives the statement's first token, and must consume the remaining tokens.
        """
        self._expect_token("{")
        while not self._consume_token_if_equal("}"):
            if not self._consume_token_if_equal(";"):
                statement(self._next_token())

    def parse_file(self, file: Any) -> Any:
        while self._tokens[self._at]:
            match self._next_token():
                case "syntax" | "edition" as word:
                    self._expect_token("=")
                    self._set_syntax(file, word, self._parse_string())
                    self._expect_token(";")
                case "package":
                    file.package = self._next_token()
                    self._expect_token(";")
                case "import":
                    self._parse_import(file)
                case "message":
                    self._parse_message(file.message_type.add(name=self._next_token()))
                case "enum":
                    self._parse_enum(file.enum_type.add(name=self._next_token()))
                case "option":
                    self._parse_option(file.options)
                case "export" | "local" | ";":
                    pass
                case "service" | "extend":
                    self._skip_statement()
                case word:
                    raise ValueError(f"unsupported keyword {word!r} in the Protobuf schema")
        return file

    def _set_syntax(self, file: Any, word: str, named: str) -> None:
        file.syntax = named if word == "syntax" else "editions"
        if word == "edition":
            file.edition = descriptor_pb2.Edition.Value(f"EDITION_{named}")
        self._is_proto3 = file.syntax == "proto3"

    def _parse_import(self, file: Any) -> None:
        if self._consume_token_if_equal("option"):  # It only has options.
            self._skip_statement()
            return
        if self._consume_token_if_equal("public"):
            file.public_dependency.append(len(file.dependency))
        else:
            self._consume_token_if_equal("weak")
        file.dependency.append(self._parse_string())
        self._expect_token(";")

    def _parse_option(self, options: Any) -> None:
        """Parse an option, and store it in ``options``.

        Options that do not affect how values are read or written are skipped.
        """
        name = ""
        while not self._consume_token_if_equal("="):
            name += self._next_token()
        begin, depth = self._at, 0
        while depth or self._tokens[self._at] not in {";", ",", "]"}:
            word = self._next_token()
            depth += (word in {"{", "["}) - (word in {"}", "]"})
        text = " ".join(self._tokens[begin : self._at])
        self._consume_token_if_equal(";")
        found = _OPTION.fullmatch(name)
        if found is None or found[3] not in {None, f"({_DECIMALS})"}:
            return
        if found[3] and "scale" not in text:
            return  # Each field of Kafka Connect may have this option, and parsing it is slow.
        if found[3]:
            load_decimal_scale_extension()
        outer, inner = found[1] or f"[{_DECIMALS}]", found[2] or found[4]
        text = f"{outer} {{ {inner[1:]}: {text} }}" if inner else f"{outer}: {text}"
        # Allow unknown parts: Confluent's option may be newer than ours, and editions have
        # language-specific features.
        try:
            text_format.Merge(
                text,
                options,
                allow_unknown_extension=True,
                allow_unknown_field=found[3] is not None,
            )
        except text_format.ParseError as error:
            raise ValueError(f"cannot parse the option {name}: {error}") from error

    def _parse_message(self, message: Any) -> None:
        def parse_message_statement(word: str) -> None:
            match word:
                case "message":
                    self._parse_message(message.nested_type.add(name=self._next_token()))
                case "enum":
                    self._parse_enum(message.enum_type.add(name=self._next_token()))
                case "oneof":
                    self._parse_oneof(message)
                case "option":
                    self._parse_option(message.options)
                case "export" | "local":
                    pass
                case "reserved" | "extensions" | "extend":
                    self._skip_statement()
                case _:
                    self._parse_field(message, word)

        self._parse_block(parse_message_statement)
        # A proto3 optional field gets a synthetic oneof, which follows the declared ones.
        for field in message.field:
            if field.proto3_optional:
                field.oneof_index = len(message.oneof_decl)
                message.oneof_decl.add(name=f"_{field.name}")

    def _parse_oneof(self, message: Any) -> None:
        index = len(message.oneof_decl)
        oneof = message.oneof_decl.add(name=self._next_token())

        def parse_oneof_statement(word: str) -> None:
            if word == "option":
                self._parse_option(oneof.options)
            else:
                self._parse_field(message, word).oneof_index = index

        self._parse_block(parse_oneof_statement)

    def _parse_field(self, message: Any, word: str) -> Any:
        label = _LABELS.get(word)
        kind = word if label is None else self._next_token()
        field = message.field.add(label=label or _FIELD.LABEL_OPTIONAL)
        group = None
        if kind == "group":
            group = message.nested_type.add(name=self._next_token())
            field.type, field.type_name, field.name = 10, group.name, group.name.lower()
        elif kind == "map" and self._consume_token_if_equal("<"):
            entry = message.nested_type.add()
            entry.options.map_entry = True
            _set_field_type(entry.field.add(name="key", number=1, label=1), self._next_token())
            self._expect_token(",")
            _set_field_type(entry.field.add(name="value", number=2, label=1), self._next_token())
            self._expect_token(">")
            field.name = self._next_token()
            entry.name = _format_map_entry_name(field.name)
            field.type_name, field.label = entry.name, _FIELD.LABEL_REPEATED
        else:
            _set_field_type(field, kind)
            field.name = self._next_token()
        self._expect_token("=")
        field.number = int(self._next_token(), 0)
        field.proto3_optional = self._is_proto3 and word == "optional"
        if self._consume_token_if_equal("["):
            self._parse_field_options(field)
        if group is None:
            self._expect_token(";")
        else:
            self._parse_message(group)
        return field

    def _parse_field_options(self, field: Any) -> None:
        """Parse the options of a field.

        ``default`` and ``json_name`` are stored on the field descriptor, not among its options.
        """
        while not self._consume_token_if_equal("]"):
            if self._consume_token_if_equal("default"):
                self._expect_token("=")
                field.default_value = self._parse_default(field.type)
            elif self._consume_token_if_equal("json_name"):
                self._expect_token("=")
                field.json_name = self._parse_string()
            else:
                self._parse_option(field.options)
            self._consume_token_if_equal(",")

    def _parse_default(self, kind: int) -> str:
        """Parse a field's default value into the string form that descriptors use."""
        if kind == _FIELD.TYPE_BYTES:
            return text_encoding.CEscape(self._parse_bytes(), as_utf8=False)
        if self._is_at_string():
            return self._parse_string()
        word = self._next_token()
        return str(int(word, 0)) if word.lstrip("-").startswith(("0x", "0X")) else word

    def _parse_enum(self, enum: Any) -> None:
        def parse_enum_statement(word: str) -> None:
            if word == "option":
                self._parse_option(enum.options)
                return
            if word == "reserved":
                self._skip_statement()
                return
            self._expect_token("=")
            enum.value.add(name=word, number=int(self._next_token(), 0))
            if self._consume_token_if_equal("["):
                self._parse_field_options(descriptor_pb2.FieldDescriptorProto())
            self._expect_token(";")

        self._parse_block(parse_enum_statement)


def _set_field_type(field: Any, kind: str) -> None:
    """Set a field's type. The descriptor pool resolves message and enum names later."""
    if kind in _TYPES:
        field.type = _TYPES[kind]
    else:
        field.type_name = kind


def _format_map_entry_name(field: str) -> str:
    """Return the name of the message type that Protobuf generates for a map field.

    For example, the field ``unit_prices`` has the entry type ``UnitPricesEntry``.
    """
    return "".join(part[:1].upper() + part[1:] for part in field.split("_")) + "Entry"
