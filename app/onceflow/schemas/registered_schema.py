"""Registered schemas: their text, their rules, and the schema id prefix of their values.

A data contract rule requires, for example, that fields tagged PII are encrypted. onceflow applies
no rules. Confluent's clients reject values whose rules they cannot apply, and so does onceflow:
otherwise it would write a field in plaintext that all other clients encrypt.

A value begins with a prefix that identifies its schema: a 0 byte and a 4-byte schema id, or a 1
byte and a 16-byte GUID. Newer producers may put either into a header of the record instead.
`prepend_header_schema_ids` puts it in front of such values, where all readers of the format accept
it too. A value is therefore self-contained, even in the dead-letter queue or in a join.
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
"""The dict key that says which record type a value of an Avro union has.

fastavro uses the same key. No field can have this name.
"""


KEY_HEADER: Final = "__key_schema_id"
VALUE_HEADER: Final = "__value_schema_id"
_NUMBER_BYTES: Final = 5
_GUID_BYTES: Final = 17


class SchemaDefinition(NamedTuple):
    """The text, references and rules of a schema, as stored in the Schema Registry.

    Fields:
        kind: `AVRO`, `PROTOBUF` or `JSON`.
        references: the texts of the referenced schemas by name, dependencies first.
        rules: its ``ruleSet``, which `find_required_data_rule` reads.
    """

    kind: str
    text: str
    references: Mapping[str, str]
    rules: Mapping[str, Any] = NO_RULES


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

    Return None if the schema has no such rule.

    Args:
        rules: the ``ruleSet`` of a schema, as the registry has it.
        use: how the schema is used. Rules for converting values from one version to another do
            not matter: values are read with the schema that they name.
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
    """Describes which Python values a serialization format accepts.

    Fields:
        native_types: types of values that stay as they are.
        converted: other types, each with a function that converts such a value for the format.
        records: the full names of the records that share a union, keyed by every name that a value
            may use; None for formats without such unions.
    """

    native_types: frozenset[type] = SCALARS
    converted: Sequence[tuple[type, Callable[[Any], Any]]] = ()
    records: Mapping[str, str] | None = None


def encode_schema_prefix(number: int) -> bytes:
    """Return the bytes that identify this schema at the start of an encoded value."""
    return b"\0" + number.to_bytes(4, "big")


def get_schema_prefix(value: bytes) -> bytes | None:
    """Return the prefix that identifies a value's schema, or None if it has no prefix."""
    if value[:1] == b"\0" and len(value) >= _NUMBER_BYTES:
        return value[:_NUMBER_BYTES]
    if value[:1] == b"\1" and len(value) >= _GUID_BYTES:
        return value[:_GUID_BYTES]
    return None


def strip_schema_prefix(value: bytes) -> bytes:
    """Return a value without the leading bytes that identify its schema.

    The result does not depend on the schema id.
    """
    prefix = get_schema_prefix(value)
    return value if prefix is None else value[len(prefix) :]


def prepend_header_schema_ids(
    parts: MutableSequence[bytes | None],
    headers: MutableSequence[list[tuple[str, bytes | None]] | None],
    name: str,
) -> None:
    """Move schema ids from the header ``name`` to the front of the records' keys or values.

    The header is removed, because it no longer describes the record.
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
    """Return the distinct schema prefixes of these values."""
    # Most values of a run begin with the same five bytes, so that few need a second check.
    begins = {value[:_GUID_BYTES] if value[:1] == b"\1" else value[:5] for value in values if value}
    return {prefix for each in begins if (prefix := get_schema_prefix(each)) is not None}
