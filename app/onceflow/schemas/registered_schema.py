"""Represents Schema Registry schemas, and parses the schema id in serialized values.

A serialized value begins with a prefix that identifies its schema. The prefix has one of
two forms:

- The magic byte 0, followed by a 4-byte schema id.
- The magic byte 1, followed by a 16-byte GUID.

Newer producers may put the prefix into a record header instead.
`prepend_header_schema_ids` moves such a prefix to the front of the value, which is a
format that all readers accept. The value can then be decoded without its headers, even in
the dead-letter queue or in a join.

A schema may have data contract rules. For example, a rule may require that fields tagged
PII are encrypted. onceflow cannot apply such rules, and ignoring this one would write the
fields in plaintext. So onceflow rejects the affected values, as Confluent's clients do
when they cannot apply a rule.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, MutableSequence, Sequence
from enum import StrEnum
from types import MappingProxyType
from typing import Any, Final, NamedTuple

AVRO: Final = "AVRO"
PROTOBUF: Final = "PROTOBUF"
JSON: Final = "JSON"


NO_RULES: Final[Mapping[str, Any]] = MappingProxyType({})


SCALARS: Final = frozenset({str, int, float, bool, bytes, type(None)})
UNION_TYPE: Final = "-type"
"""The extra dict key that names the record type of a value in an Avro union.

For example, ``{"-type": "shop.Order", ...}`` is an ``Order``. fastavro uses the same key. No Avro
field can have this name.
"""


KEY_HEADER: Final = "__key_schema_id"
VALUE_HEADER: Final = "__value_schema_id"
_NUMBER_BYTES: Final = 5
_GUID_BYTES: Final = 17


class SchemaDefinition(NamedTuple):
    """The text, references and rules of a schema, as stored in the Schema Registry.

    Fields:
        kind: The schema format: `AVRO`, `PROTOBUF` or `JSON`.
        references: Maps the name of each referenced schema to its text. A schema comes after the
            schemas that it depends on.
        rules: The schema's data contract rules (``ruleSet``). `find_required_data_rule` reads them.
        context: The registry's context in which the schema was found, if the registry names it.
    """

    kind: str
    text: str
    references: Mapping[str, str]
    rules: Mapping[str, Any] = NO_RULES
    context: str | None = None

    def is_same_schema(self, other: SchemaDefinition) -> bool:
        """Return whether both definitions are equal, apart from their contexts."""
        return self._replace(context=other.context) == other


class RegisteredSchema(NamedTuple):
    """A schema and its id in the registry."""

    number: int
    schema: SchemaDefinition


class SchemaAccessMode(StrEnum):
    """Whether a schema is used for writing or for reading.

    The enum values are the rule modes of the Schema Registry.
    """

    WRITE = "WRITE"
    READ = "READ"


def find_required_data_rule(rules: Mapping[str, Any], use: SchemaAccessMode) -> str | None:
    """Return the name and type of the first data contract rule that clients must apply.

    Such a rule may require, for example, that a field is encrypted. Return None if the schema has
    no such rule. Migration rules are ignored, because each value is read with the schema that it
    was written with.

    Args:
        rules: The schema's ``ruleSet`` from the Schema Registry.
        use: Whether the schema is used for reading or for writing.
    """
    if rules.get("enableAt") not in {None, "ALL", "CLIENT"}:
        return None
    every = [*(rules.get("domainRules") or ()), *(rules.get("encodingRules") or ())]
    return next(
        (f"{each['name']} ({each['type']})" for each in every if _is_rule_required(each, use)), None
    )


def _is_rule_required(rule: Mapping[str, Any], use: SchemaAccessMode) -> bool:
    if rule.get("disabled") or rule.get("mode") not in {use, "WRITEREAD"}:
        return False
    # "ERROR,NONE" lets readers without a key continue; they get the encrypted value.
    when_it_fails = (rule.get("onFailure") or "ERROR").split(",")[-1]
    return use is SchemaAccessMode.WRITE or when_it_fails != "NONE"


class SerializerInputTypes(NamedTuple):
    """Describes which Python types a serializer accepts, and how to convert other types.

    Fields:
        native_types: The types that the serializer accepts without conversion.
        converted: Pairs of (type, conversion function).
        records: Maps names of Avro record types to full names. For example, both ``Order`` and
            ``shop.Order`` map to ``shop.Order``. Only types from unions with several record
            types are included, and ambiguous short names are left out. None for formats other
            than Avro.
    """

    native_types: frozenset[type] = SCALARS
    converted: Sequence[tuple[type, Callable[[Any], Any]]] = ()
    records: Mapping[str, str] | None = None


def encode_schema_prefix(number: int) -> bytes:
    """Return the five bytes that precede a value written with the schema id ``number``.

    They are a 0 byte, followed by the id in four bytes.
    """
    return b"\0" + number.to_bytes(4, "big")


def get_schema_prefix(value: bytes) -> bytes | None:
    """Return the prefix that identifies a value's schema, or None if it has no prefix."""
    if value[:1] == b"\0" and len(value) >= _NUMBER_BYTES:
        return value[:_NUMBER_BYTES]
    if value[:1] == b"\1" and len(value) >= _GUID_BYTES:
        return value[:_GUID_BYTES]
    return None


def strip_schema_prefix(value: bytes) -> bytes:
    """Return a serialized value without the schema id or GUID at its start.

    A value that has no such prefix is returned unchanged.
    """
    prefix = get_schema_prefix(value)
    return value if prefix is None else value[len(prefix) :]


def prepend_header_schema_ids(
    parts: MutableSequence[bytes | None],
    headers: MutableSequence[list[tuple[str, bytes | None]] | None],
    name: str,
) -> None:
    """Move each record's schema id from a header to the front of its key or value.

    Both lists are changed in place. The header is removed, because it no longer describes the
    record.

    Args:
        parts: Either the keys or the values of the records.
        headers: The headers of the same records, in the same order.
        name: The name of the header that holds the schema id.
    """
    for index, own in enumerate(headers):
        if own and (named := _find_schema_prefix_in_headers(own, name)) is not None:
            part = parts[index]
            if part is not None:
                parts[index] = named + part
            headers[index] = [each for each in own if each[0] != name]


def _find_schema_prefix_in_headers(
    headers: Sequence[tuple[str, bytes | None]], name: str
) -> bytes | None:
    # A program that passes headers on adds its own after them.
    found = next((value for each, value in reversed(headers) if each == name), None)
    return found if found and get_schema_prefix(found) is not None else None


def collect_schema_prefixes(values: Iterable[bytes | None]) -> set[bytes]:
    """Return the distinct schema id prefixes with which these serialized values begin."""
    # Most values of a run begin with the same five bytes, so that few need a second check.
    begins = {value[:_GUID_BYTES] if value[:1] == b"\1" else value[:5] for value in values if value}
    return {prefix for each in begins if (prefix := get_schema_prefix(each)) is not None}
