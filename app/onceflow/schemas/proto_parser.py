"""Parses the text of a ``.proto`` file, the form in which registries keep Protobuf schemas.

The result is a ``FileDescriptorProto``, as ``protoc`` makes it. Services, extensions and options
that change no value are skipped. The pool of descriptors to which it is added resolves the names
and refuses contradictions.

Texts of editions can be parsed too, and texts that registries make from a descriptor, in which maps
are written as messages.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from importlib import import_module
from typing import Any, Final

from google.protobuf import descriptor_pb2, descriptor_pool, text_encoding, text_format

_FIELD: Final[Any] = descriptor_pb2.FieldDescriptorProto
_WORD: Final = re.compile(
    r"""\s+|//[^\n]*|/\*.*?\*/
    |(?!/\*)("(?:[^"\\\n]|\\.)*"|'(?:[^'\\\n]|\\.)*'|[\w.+-]+|[^\w\s"'])
    |(.+)""",
    re.DOTALL | re.VERBOSE,
)
"""Blanks and comments; or a word; or the rest, if an unfinished text or comment begins."""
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
"""Options that decide how values are read or written; and custom options, in brackets."""
_DECIMALS: Final = "confluent.field_meta"


def decimals_option() -> Any:
    """Return Confluent's option with which a field gives its number of decimal places."""
    pool = descriptor_pool.Default()
    try:
        return pool.FindExtensionByName(_DECIMALS)
    except KeyError:
        import_module("confluent_kafka.schema_registry.confluent.meta_pb2")
        return pool.FindExtensionByName(_DECIMALS)


def file_of(text: str, name: str) -> Any:
    """Return the ``FileDescriptorProto`` of a text."""
    found = _WORD.findall(text)
    if found and (rest := found[-1][1]):
        raise ValueError(f"unterminated comment or string in the schema: {rest[:40]!r}")
    words = [word for word, _ in found if word]
    return _Parser(words).file(descriptor_pb2.FileDescriptorProto(name=name))


class _Parser:
    def __init__(self, words: list[str]) -> None:
        self._words = [*words, ""]
        self._at = 0
        self._is_proto3 = False

    def _next(self) -> str:
        word = self._words[self._at]
        if not word:
            raise ValueError("unexpected end of the schema")
        self._at += 1
        return word

    def _sees(self, word: str) -> bool:
        """Take the next word if it is this one; return whether it was."""
        if self._words[self._at] != word:
            return False
        self._at += 1
        return True

    def _expect(self, word: str) -> None:
        found = self._next()
        if found != word:
            raise ValueError(f"expected {word!r} in the schema, but found {found!r}")

    def _text(self) -> str:
        return self._bytes().decode()

    def _bytes(self) -> bytes:
        """Take a text; several in a row count as one."""
        parts: list[bytes] = []
        while self._sees_text():
            parts.append(text_encoding.CUnescape(self._next()[1:-1]))
        if not parts:
            raise ValueError(f"expected a string in the schema, but found {self._next()[:40]!r}")
        return b"".join(parts)

    def _sees_text(self) -> bool:
        return self._words[self._at][:1] in {'"', "'"}

    def _skip(self) -> None:
        """Skip the rest of a statement, which ends with a semicolon or a block."""
        depth = 0
        while True:
            word = self._next()
            depth += (word in {"{", "["}) - (word in {"}", "]"})
            if not depth and word in {";", "}"}:
                return

    def _body(self, statement: Callable[[str], None]) -> None:
        """Read a block; ``statement`` is called with the first word of each statement."""
        self._expect("{")
        while not self._sees("}"):
            if not self._sees(";"):
                statement(self._next())

    def file(self, file: Any) -> Any:
        while self._words[self._at]:
            match self._next():
                case "syntax" | "edition" as word:
                    self._expect("=")
                    self._syntax(file, word, self._text())
                    self._expect(";")
                case "package":
                    file.package = self._next()
                    self._expect(";")
                case "import":
                    self._import(file)
                case "message":
                    self._message(file.message_type.add(name=self._next()))
                case "enum":
                    self._enum(file.enum_type.add(name=self._next()))
                case "option":
                    self._option(file.options)
                case "export" | "local" | ";":
                    pass
                case "service" | "extend":
                    self._skip()
                case word:
                    raise ValueError(f"unsupported keyword {word!r} in the Protobuf schema")
        return file

    def _syntax(self, file: Any, word: str, named: str) -> None:
        file.syntax = named if word == "syntax" else "editions"
        if word == "edition":
            file.edition = descriptor_pb2.Edition.Value(f"EDITION_{named}")
        self._is_proto3 = file.syntax == "proto3"

    def _import(self, file: Any) -> None:
        if self._sees("option"):  # It only has options.
            self._skip()
            return
        if self._sees("public"):
            file.public_dependency.append(len(file.dependency))
        else:
            self._sees("weak")
        file.dependency.append(self._text())
        self._expect(";")

    def _option(self, options: Any) -> None:
        """Read the name and value of an option, and its end; set it if it changes values."""
        name = ""
        while not self._sees("="):
            name += self._next()
        begin, depth = self._at, 0
        while depth or self._words[self._at] not in {";", ",", "]"}:
            word = self._next()
            depth += (word in {"{", "["}) - (word in {"}", "]"})
        text = " ".join(self._words[begin : self._at])
        self._sees(";")
        found = _OPTION.fullmatch(name)
        if found is None or found[3] not in {None, f"({_DECIMALS})"}:
            return
        if found[3] and "scale" not in text:
            return  # Each field of Kafka Connect may have this option, and parsing it is slow.
        if found[3]:
            decimals_option()
        outer, inner = found[1] or f"[{_DECIMALS}]", found[2] or found[4]
        text = f"{outer} {{ {inner[1:]}: {text} }}" if inner else f"{outer}: {text}"
        # Confluent's may be newer than its description here, and editions have some of languages.
        try:
            text_format.Merge(
                text,
                options,
                allow_unknown_extension=True,
                allow_unknown_field=found[3] is not None,
            )
        except text_format.ParseError as error:
            raise ValueError(f"cannot parse the option {name}: {error}") from error

    def _message(self, message: Any) -> None:
        def statement(word: str) -> None:
            match word:
                case "message":
                    self._message(message.nested_type.add(name=self._next()))
                case "enum":
                    self._enum(message.enum_type.add(name=self._next()))
                case "oneof":
                    self._oneof(message)
                case "option":
                    self._option(message.options)
                case "export" | "local":
                    pass
                case "reserved" | "extensions" | "extend":
                    self._skip()
                case _:
                    self._field(message, word)

        self._body(statement)
        # An optional field of proto3 is alone in a union, which comes after the real ones.
        for field in message.field:
            if field.proto3_optional:
                field.oneof_index = len(message.oneof_decl)
                message.oneof_decl.add(name=f"_{field.name}")

    def _oneof(self, message: Any) -> None:
        index = len(message.oneof_decl)
        oneof = message.oneof_decl.add(name=self._next())

        def statement(word: str) -> None:
            if word == "option":
                self._option(oneof.options)
            else:
                self._field(message, word).oneof_index = index

        self._body(statement)

    def _field(self, message: Any, word: str) -> Any:
        label = _LABELS.get(word)
        kind = word if label is None else self._next()
        field = message.field.add(label=label or _FIELD.LABEL_OPTIONAL)
        group = None
        if kind == "group":
            group = message.nested_type.add(name=self._next())
            field.type, field.type_name, field.name = 10, group.name, group.name.lower()
        elif kind == "map" and self._sees("<"):
            entry = message.nested_type.add()
            entry.options.map_entry = True
            _set_type(entry.field.add(name="key", number=1, label=1), self._next())
            self._expect(",")
            _set_type(entry.field.add(name="value", number=2, label=1), self._next())
            self._expect(">")
            field.name = self._next()
            entry.name = _entry_name(field.name)
            field.type_name, field.label = entry.name, _FIELD.LABEL_REPEATED
        else:
            _set_type(field, kind)
            field.name = self._next()
        self._expect("=")
        field.number = int(self._next(), 0)
        field.proto3_optional = self._is_proto3 and word == "optional"
        if self._sees("["):
            self._options(field)
        if group is None:
            self._expect(";")
        else:
            self._message(group)
        return field

    def _options(self, field: Any) -> None:
        """Read options in brackets; two of them are not options in descriptors."""
        while not self._sees("]"):
            if self._sees("default"):
                self._expect("=")
                field.default_value = self._default(field.type)
            elif self._sees("json_name"):
                self._expect("=")
                field.json_name = self._text()
            else:
                self._option(field.options)
            self._sees(",")

    def _default(self, kind: int) -> str:
        """Take the default of a field, and return it as descriptors have it."""
        if kind == _FIELD.TYPE_BYTES:
            return text_encoding.CEscape(self._bytes(), as_utf8=False)
        if self._sees_text():
            return self._text()
        word = self._next()
        return str(int(word, 0)) if word.lstrip("-").startswith(("0x", "0X")) else word

    def _enum(self, enum: Any) -> None:
        def statement(word: str) -> None:
            if word == "option":
                self._option(enum.options)
                return
            if word == "reserved":
                self._skip()
                return
            self._expect("=")
            enum.value.add(name=word, number=int(self._next(), 0))
            if self._sees("["):
                self._options(descriptor_pb2.FieldDescriptorProto())
            self._expect(";")

        self._body(statement)


def _set_type(field: Any, kind: str) -> None:
    """Set the type of a field. The pool finds out whether a name is a message or an enum."""
    if kind in _TYPES:
        field.type = _TYPES[kind]
    else:
        field.type_name = kind


def _entry_name(field: str) -> str:
    """Return the name that the message behind a map has to have."""
    return "".join(part[:1].upper() + part[1:] for part in field.split("_")) + "Entry"
