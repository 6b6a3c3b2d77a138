"""Reads and writes Protobuf messages in the Schema Registry wire format.

In this format, the schema id is followed by message indexes. The indexes identify the
message type within the ``.proto`` file.

A message is read into a generated class, or into a mapping.

When messages are written, their generated class may be newer than the schema. A message
that has fields which the schema lacks is rejected.
"""

from __future__ import annotations

import base64
import binascii
import re
from collections.abc import Callable, Iterable, Mapping
from importlib import import_module
from typing import Any, Final

from google.protobuf import descriptor_pb2, message_factory, unknown_fields
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message import DecodeError, Message

from onceflow.limits import VALUES_PER_BYTE_MAX
from onceflow.schemas.proto_parser import parse_proto_file
from onceflow.schemas.protobuf_conversion import (
    FieldBudget,
    MessageEncoderCache,
    MessageReaderCache,
    find_wrapper_message_name,
    is_map,
    is_wrapper_message,
)

_ENCODING_GROUPS: Final = {
    number: at
    for at, numbers in enumerate([(3, 4, 5, 8, 13, 14), (17, 18), (7, 15), (6, 16), (9, 12)])
    for number in numbers
}
"""Maps each Protobuf field type number to a compatibility group.

Types in the same group have compatible wire encodings, such as ``int32`` and ``int64``.
"""


_FILE: Final = "<schema>"
"""The placeholder file name of a schema's main ``.proto`` file.

The name is chosen so that no other file can import it.
"""

_BUILTIN_IMPORTS: Final = {
    "google/protobuf/": "google.protobuf.",
    "google/type/": "google.type.",
    "confluent/": "confluent_kafka.schema_registry.confluent.",
}
"""Maps the directories of built-in ``.proto`` files to their Python packages.

A schema may import these files without a registry reference. Confluent's registry and clients list
the files as KNOWN_DEPENDENCIES in ProtobufSchema.java.
"""

_HIDDEN_MAP: Final = re.compile(r"\bmap\s*<")
_MAP_OF_CONNECT: Final = re.compile(r"ConnectDefault\d+Entry")
_SHORT_BYTES: Final = 20_000
"""A constant that is added to a Protobuf message's length when computing its field limit.

To bound memory use, only a limited number of fields may be decoded from one message; see
`FieldBudget`. The limit is proportional to the message's length in bytes. Without this
constant, the limit would be too low for short messages.
"""

_DEPTH_MAX: Final = 100
"""The maximum nesting depth of a message, which is Protobuf's own limit."""

_MAP_KEY_TYPES: Final = {3, 4, 5, 6, 7, 8, 9, 13, 15, 16, 17, 18}
"""The numbers of the field types that can be map keys: integers, strings and booleans."""


def has_fields_missing_from_schema(found: Any, wanted: Any) -> bool:
    """Return whether the message type ``found`` has fields that the type ``wanted`` lacks.

    ``found`` is the type of a message to be sent, and ``wanted`` is the type in the schema. Nested
    messages are checked too. A field also counts as missing if its two types are incompatible.
    """
    seen = {(found, wanted)}
    rest = [(found, wanted)]
    while rest:
        of_class, of_schema = rest.pop()
        for field in of_class.fields:
            known = of_schema.fields_by_number.get(field.number)
            if not _is_compatible_field(field, known):
                return True
            inner = (field.message_type, known.message_type)
            if inner[0] is not None and inner not in seen:
                seen.add(inner)
                rest.append(inner)
    return False


def find_fields_missing_from_schema(message: Any, wanted: Any) -> list[str]:
    """Return the names of the fields in ``message`` that do not fit the type ``wanted``.

    A field does not fit if ``wanted`` lacks it, or declares it with an incompatible type. Unset
    fields are ignored.
    """
    lost: list[str] = []
    for field, value in message.ListFields():
        known = wanted.fields_by_number.get(field.number)
        if not _is_compatible_field(field, known):
            lost.append(field.name if known is None else f"{field.name} (different type)")
            continue
        inner = known.message_type
        if inner is None:
            continue
        parts = value if field.is_repeated else [value]
        if is_map(field):
            inner = inner.fields_by_name["value"].message_type
            parts = () if inner is None else value.values()
        lost += [
            f"{field.name}.{name}"
            for each in parts
            for name in find_fields_missing_from_schema(each, inner)
        ]
    return lost


def _is_compatible_field(field: Any, known: Any) -> bool:
    if known is None or field.is_repeated != known.is_repeated:
        return False
    return field.type == known.type or _ENCODING_GROUPS.get(field.type, -1) == _ENCODING_GROUPS.get(
        known.type, -2
    )


class ProtobufSchema:
    """A parsed Protobuf schema that can decode and encode messages.

    Args:
        text: The source of the ``.proto`` file, or its serialized descriptor in base64. Producers
            register schemas in either form.
        imports: Maps the name of each imported file to its text. Built-in imports
            (`is_builtin_import`) are not needed.

    Raises:
        ValueError, TypeError: The schema cannot be parsed.
    """

    def __init__(self, text: str, imports: Mapping[str, str]) -> None:
        self._pool: Any = DescriptorPool()
        self._added: set[str] = set()
        file = _load_file_descriptor(text, _FILE)
        self._add_file(file, imports)
        self._file = self._pool.FindFileByName(file.name)
        if not self._file.message_types_by_name and len(file.public_dependency) == 1:
            # Like Java, replace a file that only imports another one publicly by that one.
            self._file = self._file.dependencies[file.public_dependency[0]]
            text = imports.get(self._file.name, "")
        self._messages = list(self._file.message_types_by_name.values())
        self._named = {each.name.encode(): each for each in self._messages}
        self._hides_maps = _HIDDEN_MAP.search(text) is not None
        self._classes: dict[Any, Any] = {}
        self._readers = MessageReaderCache()

    def _add_file(self, file: Any, imports: Mapping[str, str]) -> None:
        """Add a ``.proto`` file to the descriptor pool, after adding the files it imports."""
        self._added.add(file.name)
        for name in file.dependency:
            if name in self._added:
                continue
            if name in imports:
                self._add_file(_load_file_descriptor(imports[name], name), imports)
            elif is_builtin_import(name):
                self._add_file(_load_builtin_file(name), imports)
        self._pool.Add(file)

    def read_message_type_and_start(
        self, value: bytes, at: int, wanted: str | None = None
    ) -> tuple[Any, int]:
        """Read the header of an encoded value, and return ``(message type, payload position)``.

        The header begins at position ``at`` of ``value``. It usually identifies the type by its
        *message indexes*: the path to the type among the schema's nested messages.

        Clients disagree on how to number nested messages next to a map field, so the indexes may
        match two types. The type whose full name is ``wanted`` is then preferred.
        """
        length = value[at]
        if not length:
            return self._messages[0], at + 1
        # By default, Apicurio's serializers write the message name instead of indexes, as a
        # length-prefixed Protobuf message with one string field.
        end = at + 1 + length
        named = self._named.get(value[at + 3 : end])
        if named is not None and value[at + 1 : at + 3] == bytes((10, length - 2)):
            return named, end
        depth, at = _read_zigzag_varint(value, at)
        if not 0 <= depth <= _DEPTH_MAX:
            raise ValueError(
                f"the message index in the header has an invalid nesting depth of {depth}"
            )
        indexes: list[int] = []
        for _ in range(depth):
            index, at = _read_zigzag_varint(value, at)
            indexes.append(index)
        found = [self._find_message_by_indexes(indexes, self._list_nested_messages_in_java_order)]
        if self._hides_maps:
            found.append(self._find_message_by_indexes(indexes, _list_nested_messages))
        kinds = [each for each in found if each is not None and not each.GetOptions().map_entry]
        if not kinds:
            raise ValueError(f"the schema has no message at index {indexes}")
        return _choose_message_type_for_bytes(kinds, wanted, value[at:]), at

    def _list_nested_messages_in_java_order(self, kind: Any) -> list[Any]:
        """List the message types nested in ``kind``, as Java clients would list them.

        A type's position in this list is its message index in the wire format. Protobuf generates
        a nested entry type for each map field. Python and Go clients count those types, but Java
        clients do not. This module writes the same indexes as Java.
        """
        inner = _list_nested_messages(kind)
        # Python and Go producers count the entry message generated for a map field. Java does not.
        return [each for each in inner if not (self._hides_maps and each.GetOptions().map_entry)]

    def _find_message_by_indexes(
        self, indexes: list[int], inner: Callable[[Any], list[Any]]
    ) -> Any:
        found: Any = None
        messages = self._messages
        for index in indexes:
            if not 0 <= index < len(messages):
                return None
            found = messages[index]
            messages = inner(found)
        return found

    def read(self, value: bytes, at: int) -> Any:
        """Decode the Protobuf data that starts at position ``at`` of ``value`` into a dict.

        For a wrapper message such as ``StringValue``, return the wrapped value instead.

        Raises:
            ValueError, IndexError, KeyError: The schema lacks the message type that the data refers
                to, or the data does not fit that type.
        """
        kind, at = self.read_message_type_and_start(value, at)
        budget = FieldBudget(VALUES_PER_BYTE_MAX * (_SHORT_BYTES + len(value)))
        return self._readers[kind](parse_message(self._get_message_class(kind), value[at:]), budget)

    def _get_message_class(self, kind: Any) -> Any:
        if kind not in self._classes:
            self._classes[kind] = message_factory.GetMessageClass(kind)
        return self._classes[kind]

    def find_message_class_and_indexes(self, name: str | None) -> tuple[Any, bytes]:
        """Return a message type's class, and its message indexes in the registry's wire format.

        If ``name`` is None, the first message type in the schema is used.
        """
        messages = self._messages
        if name is not None:
            messages = [self._pool.FindMessageTypeByName(name)]
        if not messages or messages[0].file.name != self._file.name:
            raise KeyError(f"the schema has no message {name or ''}")
        found = messages[0]
        return self._get_message_class(found), self._encode_message_indexes(found)

    def _encode_message_indexes(self, kind: Any) -> bytes:
        indexes: list[int] = []
        while kind is not None:
            outer = kind.containing_type
            indexes.append(
                (
                    self._messages
                    if outer is None
                    else self._list_nested_messages_in_java_order(outer)
                ).index(kind)
            )
            kind = outer
        # The first message is by far the most common, and has a one-byte short form.
        return b"\0" if indexes == [0] else _encode_varints([len(indexes), *reversed(indexes)])

    def create_writer(self, name: str | None, prefix: bytes = b"") -> Callable[[Any], bytes]:
        """Return a function that serializes dicts and messages as the Protobuf type ``name``.

        None selects the schema's first message type. Each result begins with ``prefix``. For a
        wrapper type such as ``StringValue``, the function also accepts plain values.
        """
        dynamic, indexes = self.find_message_class_and_indexes(name)
        wanted, make = (
            dynamic.DESCRIPTOR,
            MessageEncoderCache(dynamic.DESCRIPTOR)[dynamic.DESCRIPTOR],
        )
        before, lacks = prefix + indexes, {wanted: False}

        def write_message(value: Any) -> bytes:
            if isinstance(value, dict):
                return before + dynamic(**make(value)).SerializeToString(deterministic=True)
            # Kafka Connect uses wrapper messages for keys.
            if not isinstance(value, Message):
                return prefix + self._encode_wrapped_scalar(wanted, value)
            message: Any = value
            found = message.DESCRIPTOR
            if found.full_name != wanted.full_name:
                raise ValueError(
                    f"the value is a {found.full_name}, but the schema expects {wanted.full_name}"
                )
            if found not in lacks:
                lacks[found] = has_fields_missing_from_schema(found, wanted)
            # The class may be newer than the schema, with which readers would not see new fields.
            if lacks[found] and (lost := find_fields_missing_from_schema(message, wanted)):
                raise ValueError(f"the schema lacks these fields of the message: {', '.join(lost)}")
            return before + message.SerializeToString(deterministic=True)

        return write_message

    def _encode_wrapped_scalar(self, wanted: Any, value: Any) -> bytes:
        name = find_wrapper_message_name(value)
        if not is_wrapper_message(wanted) or name is None:
            raise TypeError(f"{value!r:.100} is not a {wanted.full_name}")
        wrapper, indexes = self.find_message_class_and_indexes(name)
        return indexes + wrapper(value=value).SerializeToString()


def is_builtin_import(name: str) -> bool:
    """Return whether an imported ``.proto`` file is built into registries and clients.

    A schema needs no registry reference to such a file.
    """
    return name.startswith(tuple(_BUILTIN_IMPORTS))


def _choose_message_type_for_bytes(kinds: list[Any], wanted: str | None, content: bytes) -> Any:
    """Choose the Protobuf message type of ``content`` from the candidates in ``kinds``.

    A record identifies its message type by index. Protobuf generates a nested type for each
    map field. Python and Go producers count those types in the index, but Java producers do
    not. One index can therefore stand for two types.

    Choose the type whose full name is ``wanted``, if there is one. Otherwise choose the type
    that parses ``content`` without unknown fields.

    Raises:
        ValueError: there are two candidates, and these rules do not single out one.
    """
    if kinds[0] is kinds[-1]:
        return kinds[0]
    for each in kinds:
        if each.full_name == wanted:
            return each
    fits = [each for each in kinds if _has_no_unknown_fields(each, content)]
    if len(fits) != 1:
        names = " or a ".join(each.full_name for each in kinds)
        raise ValueError(
            f"the message type is ambiguous: it could be a {names}, because producers number "
            "nested messages differently next to a map field. Declare the topic with the class "
            "that protoc generates, or move the message to the top level of the schema"
        )
    return fits[0]


def _has_no_unknown_fields(kind: Any, content: bytes) -> bool:
    try:
        message = message_factory.GetMessageClass(kind).FromString(content)
    except DecodeError:
        return False
    return not len(unknown_fields.UnknownFieldSet(message))


def _list_nested_messages(kind: Any) -> list[Any]:
    return list(kind.nested_types)


def parse_message(message_class: Any, content: bytes) -> Any:
    """Parse bytes as a message of the given class; raise ValueError if they are invalid."""
    try:
        return message_class.FromString(content)
    except DecodeError as error:
        raise ValueError(str(error)) from error


def _encode_varints(numbers: Iterable[int]) -> bytes:
    written = bytearray()
    for number in numbers:
        rest = number << 1
        while rest > 127:  # noqa: PLR2004 - the highest bit says that more follows
            written.append(rest & 127 | 128)
            rest >>= 7
        written.append(rest)
    return bytes(written)


def collect_schema_files(message_class: Any) -> dict[str, str]:
    """Map the ``.proto`` files of a generated Protobuf class to their descriptors in base64.

    The file that defines the class comes last, after its imports.
    """
    files: dict[str, str] = {}

    def add_file_and_imports(file: Any) -> None:
        for each in file.dependencies:
            if each.name not in files and not is_builtin_import(each.name):
                add_file_and_imports(each)
        files[file.name] = base64.b64encode(file.serialized_pb).decode()

    add_file_and_imports(message_class.DESCRIPTOR.file)
    return files


def list_imports(text: str) -> list[str]:
    """Return the names of the files that a schema imports, except built-in files."""
    return [
        name
        for name in _load_file_descriptor(text, _FILE).dependency
        if not is_builtin_import(name)
    ]


def is_message_class(kind: Any) -> bool:
    return isinstance(kind, type) and issubclass(kind, Message)


def _load_file_descriptor(text: str, name: str) -> Any:
    try:
        content = base64.b64decode(text, validate=True)
    except binascii.Error, ValueError:
        file = parse_proto_file(text, name)
    else:
        file = parse_message(descriptor_pb2.FileDescriptorProto, content)
        file.name = name
    for message in file.message_type:
        _mark_kafka_connect_maps(message)
    return file


def _mark_kafka_connect_maps(message: Any) -> None:
    """Set the ``map_entry`` option on the nested types that hold Kafka Connect's maps.

    Protobuf represents a map as repeated key-value messages whose type has the ``map_entry``
    option. Connect omits that option, so its maps would otherwise be read as lists.
    """
    for inner in message.nested_type:
        names = [field.name for field in inner.field]
        # Connect omits the option, and recognizes its maps by their type and field names
        # (isMapDescriptor in ProtobufData.java).
        if _MAP_OF_CONNECT.fullmatch(inner.name) and names == ["key", "value"]:
            inner.options.map_entry = inner.field[0].type in _MAP_KEY_TYPES
        _mark_kafka_connect_maps(inner)


def _load_builtin_file(name: str) -> Any:
    folder = next(each for each in _BUILTIN_IMPORTS if name.startswith(each))
    module = name.removeprefix(folder).removesuffix(".proto").replace("/", ".")
    try:
        found = import_module(f"{_BUILTIN_IMPORTS[folder]}{module}_pb2")
    except ImportError as error:
        raise ValueError(
            f"the schema imports {name}, which the installed Protobuf packages do not provide"
        ) from error
    return descriptor_pb2.FileDescriptorProto.FromString(found.DESCRIPTOR.serialized_pb)


def _read_zigzag_varint(data: bytes, at: int) -> tuple[int, int]:
    """Return a signed number of the header, and the position after it."""
    found = 0
    for shift in range(0, 64, 7):
        byte = data[at]
        at += 1
        found |= (byte & 0x7F) << shift
        if not byte & 0x80:
            return (found >> 1) ^ -(found & 1), at
    raise ValueError("a message index in the header is longer than 64 bits")
