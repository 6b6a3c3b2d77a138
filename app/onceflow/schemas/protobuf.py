"""Reads and writes messages of Protobuf as a schema registry's serializers do.

After the name of the schema, a value has the place of its message in the file, and in the messages
around it. A message is read by a generated class, or as a mapping. A class may be newer than the
schema with which its messages are written; fields that the schema lacks are refused.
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
from onceflow.schemas.avro_reader import read_long
from onceflow.schemas.proto_parser import file_of
from onceflow.schemas.proto_values import (
    MessageMakers,
    MessageReaders,
    Room,
    is_map,
    is_wrapper,
    wrapper_for,
)

_SAME: Final = {
    number: at
    for at, numbers in enumerate([(3, 4, 5, 8, 13, 14), (17, 18), (7, 15), (6, 16), (9, 12)])
    for number in numbers
}
"""Types that are encoded alike, by their numbers: whole numbers, texts and bytes."""


_FILE: Final = "<schema>"
"""Name of the schema's own file; no file can import it by this name."""

_KNOWN: Final = {
    "google/protobuf/": "google.protobuf.",
    "google/type/": "google.type.",
    "confluent/": "confluent_kafka.schema_registry.confluent.",
}
"""Folders of files that schemas import without a reference, and the Python packages with them.

Confluent's registry and clients have a list of them (KNOWN_DEPENDENCIES in ProtobufSchema.java).
"""

_HIDDEN_MAP: Final = re.compile(r"\bmap\s*<")
_MAP_OF_CONNECT: Final = re.compile(r"ConnectDefault\d+Entry")
_SHORT_BYTES: Final = 20_000
"""Values that are shorter may have as many fields as if they had this length."""

_DEPTH_MAX: Final = 100
"""How deeply a message may be nested in others; Protobuf itself reads no deeper ones."""

_KEYS: Final = {3, 4, 5, 6, 7, 8, 9, 13, 15, 16, 17, 18}
"""Types that the key of a map may have: whole numbers, texts and booleans."""


def lacking(found: Any, wanted: Any) -> bool:
    """Return whether messages of a class can have fields that a schema lacks, at any depth."""
    seen = {(found, wanted)}
    rest = [(found, wanted)]
    while rest:
        of_class, of_schema = rest.pop()
        for field in of_class.fields:
            known = of_schema.fields_by_number.get(field.number)
            if not _is_same(field, known):
                return True
            inner = (field.message_type, known.message_type)
            if inner[0] is not None and inner not in seen:
                seen.add(inner)
                rest.append(inner)
    return False


def lost_of(message: Any, wanted: Any) -> list[str]:
    """Return the fields of a message that a schema lacks or has with another type."""
    lost: list[str] = []
    for field, value in message.ListFields():
        known = wanted.fields_by_number.get(field.number)
        if not _is_same(field, known):
            lost.append(field.name if known is None else f"{field.name} (different type)")
            continue
        inner = known.message_type
        if inner is None:
            continue
        parts = value if field.is_repeated else [value]
        if is_map(field):
            inner = inner.fields_by_name["value"].message_type
            parts = () if inner is None else value.values()
        lost += [f"{field.name}.{name}" for each in parts for name in lost_of(each, inner)]
    return lost


def _is_same(field: Any, known: Any) -> bool:
    if known is None or field.is_repeated != known.is_repeated:
        return False
    return field.type == known.type or _SAME.get(field.type, -1) == _SAME.get(known.type, -2)


class ProtobufSchema:
    """A schema of Protobuf.

    Args:
        text: of the ``.proto`` file, or its descriptor in base64, as some producers register it.
        imports: the texts of the imported files by name, without those that `is_known`.

    Raises:
        ValueError, TypeError: it cannot be read.
    """

    def __init__(self, text: str, imports: Mapping[str, str]) -> None:
        self._pool: Any = DescriptorPool()
        self._added: set[str] = set()
        file = _file(text, _FILE)
        self._add(file, imports)
        self._file = self._pool.FindFileByName(file.name)
        if not self._file.message_types_by_name and len(file.public_dependency) == 1:
            # Like Java, replace a file that only imports another one publicly by that one.
            self._file = self._file.dependencies[file.public_dependency[0]]
            text = imports.get(self._file.name, "")
        self._messages = list(self._file.message_types_by_name.values())
        self._named = {each.name.encode(): each for each in self._messages}
        self._hides_maps = _HIDDEN_MAP.search(text) is not None
        self._classes: dict[Any, Any] = {}
        self._readers = MessageReaders()

    def _add(self, file: Any, imports: Mapping[str, str]) -> None:
        """Add a file to the pool, after its imports."""
        self._added.add(file.name)
        for name in file.dependency:
            if name in self._added:
                continue
            if name in imports:
                self._add(_file(imports[name], name), imports)
            elif is_known(name):
                self._add(_known_file(name), imports)
        self._pool.Add(file)

    def locate(self, value: bytes, at: int, wanted: str | None = None) -> tuple[Any, int]:
        """Return the descriptor of the message in a value, and the position of its first byte."""
        length = value[at]
        if not length:
            return self._messages[0], at + 1
        # Apicurio's serializers name the message unless a setting forbids it: in a Protobuf message
        # with its length in front, which contains the length of the name.
        end = at + 1 + length
        named = self._named.get(value[at + 3 : end])
        if named is not None and value[at + 1 : at + 3] == bytes((10, length - 2)):
            return named, end
        depth, at = read_long(value, at)
        if not 0 <= depth <= _DEPTH_MAX:
            raise ValueError(
                f"the message index in the header has an invalid nesting depth of {depth}"
            )
        places: list[int] = []
        for _ in range(depth):
            place, at = read_long(value, at)
            places.append(place)
        found = [self._at(places, self._inner)]
        if self._hides_maps:
            found.append(self._at(places, _all_inner))
        kinds = [each for each in found if each is not None and not each.GetOptions().map_entry]
        if not kinds:
            raise ValueError(f"the schema has no message at index {places}")
        return _only(kinds, wanted, value[at:]), at

    def _inner(self, kind: Any) -> list[Any]:
        """Return the messages inside a message as Java counts them; this module writes the same.

        Java counts those in the text, where ``map<…>`` is not a message. Producers in Python and Go
        count the message behind each map as well.
        """
        inner = _all_inner(kind)
        return [each for each in inner if not (self._hides_maps and each.GetOptions().map_entry)]

    def _at(self, places: list[int], inner: Callable[[Any], list[Any]]) -> Any:
        found: Any = None
        messages = self._messages
        for place in places:
            if not 0 <= place < len(messages):
                return None
            found = messages[place]
            messages = inner(found)
        return found

    def read(self, value: bytes, at: int) -> Any:
        """Return the message in a value as a mapping, or the value that it wraps.

        Raises:
            ValueError, IndexError, KeyError: the schema has no such message, or it does not fit.
        """
        kind, at = self.locate(value, at)
        room = Room(VALUES_PER_BYTE_MAX * (_SHORT_BYTES + len(value)))
        return self._readers[kind](parsed(self._class_of(kind), value[at:]), room)

    def _class_of(self, kind: Any) -> Any:
        if kind not in self._classes:
            self._classes[kind] = message_factory.GetMessageClass(kind)
        return self._classes[kind]

    def message(self, name: str | None) -> tuple[Any, bytes]:
        """Return the class of a message (None: the first one), and the bytes for its place."""
        messages = self._messages
        if name is not None:
            messages = [self._pool.FindMessageTypeByName(name)]
        if not messages or messages[0].file.name != self._file.name:
            raise KeyError(f"the schema has no message {name or ''}")
        found = messages[0]
        return self._class_of(found), self._place_of(found)

    def _place_of(self, kind: Any) -> bytes:
        places: list[int] = []
        while kind is not None:
            outer = kind.containing_type
            places.append((self._messages if outer is None else self._inner(outer)).index(kind))
            kind = outer
        # The first message is by far the most common, and has a form of its own.
        return b"\0" if places == [0] else _numbers([len(places), *reversed(places)])

    def writer(self, name: str | None, prefix: bytes = b"") -> Callable[[Any], bytes]:
        """Return the function that writes values.

        It takes mappings and messages. If the schema only has wrappers, as Kafka Connect makes it
        for keys, it also takes the values alone.
        """
        dynamic, place = self.message(name)
        wanted, make = dynamic.DESCRIPTOR, MessageMakers(dynamic.DESCRIPTOR)[dynamic.DESCRIPTOR]
        before, lacks = prefix + place, {wanted: False}

        def write(value: Any) -> bytes:
            if isinstance(value, dict):
                return before + dynamic(**make(value)).SerializeToString(deterministic=True)
            if not isinstance(value, Message):
                return prefix + self._alone(wanted, value)
            message: Any = value
            found = message.DESCRIPTOR
            if found.full_name != wanted.full_name:
                raise ValueError(
                    f"the value is a {found.full_name}, but the schema expects {wanted.full_name}"
                )
            if found not in lacks:
                lacks[found] = lacking(found, wanted)
            # The class may be newer than the schema, with which readers would not see new fields.
            if lacks[found] and (lost := lost_of(message, wanted)):
                raise ValueError(f"the schema lacks these fields of the message: {', '.join(lost)}")
            return before + message.SerializeToString(deterministic=True)

        return write

    def _alone(self, wanted: Any, value: Any) -> bytes:
        name = wrapper_for(value)
        if not is_wrapper(wanted) or name is None:
            raise TypeError(f"{value!r:.100} is not a {wanted.full_name}")
        wrapper, place = self.message(name)
        return place + wrapper(value=value).SerializeToString()


def is_known(name: str) -> bool:
    """Return whether every registry and client has a file, so that it needs no reference."""
    return name.startswith(tuple(_KNOWN))


def _only(kinds: list[Any], wanted: str | None, content: bytes) -> Any:
    """Return the message whose bytes these are, if a producer may have meant one of several."""
    if kinds[0] is kinds[-1]:
        return kinds[0]
    for each in kinds:
        if each.full_name == wanted:
            return each
    fits = [each for each in kinds if _knows_all(each, content)]
    if len(fits) != 1:
        names = " or a ".join(each.full_name for each in kinds)
        raise ValueError(
            f"the message type is ambiguous: it could be a {names}, because producers number "
            "nested messages differently next to a map field. Declare the topic with the class "
            "that protoc generates, or move the message to the top level of the schema"
        )
    return fits[0]


def _knows_all(kind: Any, content: bytes) -> bool:
    try:
        message = message_factory.GetMessageClass(kind).FromString(content)
    except DecodeError:
        return False
    return not len(unknown_fields.UnknownFieldSet(message))


def _all_inner(kind: Any) -> list[Any]:
    return list(kind.nested_types)


def parsed(message_class: Any, content: bytes) -> Any:
    """Return the message of a class that some bytes encode."""
    try:
        return message_class.FromString(content)
    except DecodeError as error:
        raise ValueError(str(error)) from error


def _numbers(numbers: Iterable[int]) -> bytes:
    written = bytearray()
    for number in numbers:
        rest = number << 1
        while rest > 127:  # noqa: PLR2004 - the highest bit says that more follows
            written.append(rest & 127 | 128)
            rest >>= 7
        written.append(rest)
    return bytes(written)


def files_of(message_class: Any) -> dict[str, str]:
    """Return the files of a generated class's schema by name: imports first, the schema last."""
    files: dict[str, str] = {}

    def add(file: Any) -> None:
        for each in file.dependencies:
            if each.name not in files and not is_known(each.name):
                add(each)
        files[file.name] = base64.b64encode(file.serialized_pb).decode()

    add(message_class.DESCRIPTOR.file)
    return files


def imports_of(text: str) -> list[str]:
    """Return the names of the files that a schema needs references to."""
    return [name for name in _file(text, _FILE).dependency if not is_known(name)]


def is_message_class(kind: Any) -> bool:
    return isinstance(kind, type) and issubclass(kind, Message)


def _file(text: str, name: str) -> Any:
    try:
        content = base64.b64decode(text, validate=True)
    except (binascii.Error, ValueError):
        file = file_of(text, name)
    else:
        file = parsed(descriptor_pb2.FileDescriptorProto, content)
        file.name = name
    for message in file.message_type:
        _mark_maps(message)
    return file


def _mark_maps(message: Any) -> None:
    """Mark the maps of Kafka Connect as maps, which its converter omits.

    Its own reader knows them by their name and fields (isMapDescriptor in ProtobufData.java).
    """
    for inner in message.nested_type:
        names = [field.name for field in inner.field]
        if _MAP_OF_CONNECT.fullmatch(inner.name) and names == ["key", "value"]:
            inner.options.map_entry = inner.field[0].type in _KEYS
        _mark_maps(inner)


def _known_file(name: str) -> Any:
    folder = next(each for each in _KNOWN if name.startswith(each))
    module = name.removeprefix(folder).removesuffix(".proto").replace("/", ".")
    try:
        found = import_module(f"{_KNOWN[folder]}{module}_pb2")
    except ImportError as error:
        raise ValueError(
            f"the schema imports {name}, which the installed Protobuf packages do not provide"
        ) from error
    return descriptor_pb2.FileDescriptorProto.FromString(found.DESCRIPTOR.serialized_pb)
