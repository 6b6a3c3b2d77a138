"""A schema as a registry has it: its text, its rules, and the form of its values.

A rule (data contracts) demands, for example, that fields tagged PII are encrypted. onceflow applies
no rules. Confluent's clients refuse values whose rules they cannot apply, and so does onceflow:
otherwise it would write a field in clear that everybody else encrypts.

A value names its schema in its first bytes: a byte 0 and the schema's number in four bytes, or a
byte 1 and its GUID in sixteen. Newer producers may put either into a header of the record instead.
`take_from_headers` puts it in front of such values, where all readers of the format accept it too.
So a value is complete wherever it goes, also as a dead letter or in a join.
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
"""The key under which a mapping names its record type, where a union of Avro has several.

fastavro uses the same key. No field can have this name.
"""


KEY_HEADER: Final = "__key_schema_id"
VALUE_HEADER: Final = "__value_schema_id"
_NUMBER_BYTES: Final = 5
_GUID_BYTES: Final = 17


class SchemaText(NamedTuple):
    """A schema as the registry has it.

    Fields:
        kind: `AVRO`, `PROTOBUF` or `JSON`.
        references: the texts that it refers to, by the names in it; each comes after those that it
            refers to itself.
        rules: its ``ruleSet``, which `rule_in_the_way` reads.
    """

    kind: str
    text: str
    references: Mapping[str, str]
    rules: Mapping[str, Any] = NO_RULES


class Registered(NamedTuple):
    """A schema and its number."""

    number: int
    schema: SchemaText


class Use(StrEnum):
    """How a schema is used; the names are those of the registry."""

    WRITE = "WRITE"
    READ = "READ"


def rule_in_the_way(rules: Mapping[str, Any], use: Use) -> str | None:
    """Return the name and type of the first rule that clients have to apply, or None.

    Args:
        rules: the ``ruleSet`` of a schema, as the registry has it.
        use: how the schema is used. Rules for converting values from one version to another do
            not matter: values are read with the schema that they name.
    """
    if rules.get("enableAt") not in {None, "ALL", "CLIENT"}:
        return None
    every = [*(rules.get("domainRules") or ()), *(rules.get("encodingRules") or ())]
    return next((f"{each['name']} ({each['type']})" for each in every if _matters(each, use)), None)


def _matters(rule: Mapping[str, Any], use: Use) -> bool:
    if rule.get("disabled") or rule.get("mode") not in {use, "WRITEREAD"}:
        return False
    # "ERROR,NONE" lets readers without a key go on; they get the encrypted value.
    when_it_fails = (rule.get("onFailure") or "ERROR").split(",")[-1]
    return use is Use.WRITE or when_it_fails != "NONE"


class Form(NamedTuple):
    """The form in which a format takes values.

    Fields:
        kept: types of values that stay as they are.
        converted: other types, each with a function that converts such a value for the format.
        records: the full names of the records that unions have to choose from, by all names that
            a value may give; None in formats without such unions.
    """

    kept: frozenset[type] = SCALARS
    converted: Sequence[tuple[type, Callable[[Any], Any]]] = ()
    records: Mapping[str, str] | None = None


def of_number(number: int) -> bytes:
    """Return the prefix of values that are written with this schema."""
    return b"\0" + number.to_bytes(4, "big")


def prefix_of(value: bytes) -> bytes | None:
    """Return the bytes of a value that name its schema; None if it names none."""
    if value[:1] == b"\0" and len(value) >= _NUMBER_BYTES:
        return value[:_NUMBER_BYTES]
    if value[:1] == b"\1" and len(value) >= _GUID_BYTES:
        return value[:_GUID_BYTES]
    return None


def without_prefix(value: bytes) -> bytes:
    """Return a value without its prefix; these bytes do not depend on the schema's number."""
    prefix = prefix_of(value)
    return value if prefix is None else value[len(prefix) :]


def take_from_headers(
    parts: MutableSequence[bytes | None],
    headers: MutableSequence[list[tuple[str, bytes | None]] | None],
    name: str,
) -> None:
    """Move the content of the header ``name`` of some records in front of their keys or values.

    The header is removed, because it would no longer be true.
    """
    for index, own in enumerate(headers):
        if own and (named := _named(own, name)) is not None:
            part = parts[index]
            if part is not None:
                parts[index] = named + part
            headers[index] = [each for each in own if each[0] != name]


def _named(headers: Sequence[tuple[str, bytes | None]], name: str) -> bytes | None:
    # A program that passes headers on adds its own after them.
    found = next((value for each, value in reversed(headers) if each == name), None)
    return found if found and prefix_of(found) is not None else None


def prefixes(values: Iterable[bytes | None]) -> set[bytes]:
    """Return the prefixes of some values that name schemas."""
    # Most values of a run begin with the same five bytes, so that few are looked at twice.
    begins = {value[:_GUID_BYTES] if value[:1] == b"\1" else value[:5] for value in values if value}
    return {prefix for each in begins if (prefix := prefix_of(each)) is not None}
