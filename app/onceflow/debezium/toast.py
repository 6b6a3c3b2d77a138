"""Describes what Debezium sends for a large value that an update has left unchanged.

PostgreSQL stores such values outside their row (TOAST), and does not log them again. Debezium sends
a placeholder whose form depends on the type. For types that have none, it sends null.
"""

from __future__ import annotations

import hashlib
from base64 import b64encode, urlsafe_b64encode
from datetime import date, timedelta
from typing import Final
from uuid import UUID

from onceflow.debezium.connect_types import ConnectSchema
from onceflow.serialization.json_parsing import encode_simple_json

_ITEMS_WITH_PLACEHOLDER: Final = frozenset({"bytes", "int32", "int64", "Json", "Uuid", "Date"})
"""Strings are not among them, because ``inet[]`` and others have the same schema as ``text[]``."""
_SOURCE_TYPES_WITH_PLACEHOLDER: Final = frozenset(
    {"_TEXT", "_VARCHAR", "_BYTEA", "_INT4", "_INT8", "_JSON", "_JSONB", "_UUID", "_DATE"}
)
_LARGE_STRUCTS: Final = frozenset({"Geometry", "Geography", "SparseVector", "SparseDoubleVector"})
_INLINE_BITS: Final = 128
"""A bit string of this length is no larger than a TOAST pointer, and so stays in its row."""


def list_placeholders(schema: ConnectSchema, setting: str) -> list[object]:
    """Return a column's placeholders, as they are before conversion to Python values.

    Args:
        schema: The column's schema.
        setting: The connector's ``unavailable.value.placeholder``.
    """
    raw = bytes.fromhex(setting[4:]) if setting.startswith("hex:") else setting.encode()
    text = raw.decode(errors="replace")
    kind = schema["type"]
    if kind == "array":
        if not schema["items"]["type"].startswith("int"):
            return [[each] for each in list_placeholders(schema["items"], setting)]
        numbers = list(memoryview(raw).cast("b"))
        return [numbers, [date(1970, 1, 1) + timedelta(days=each) for each in numbers]]
    if kind == "map":
        return [{text: text}]
    if _get_type_name(schema) == "Uuid":
        return [str(UUID(bytes=hashlib.md5(raw, usedforsecurity=False).digest(), version=3))]
    if _get_type_name(schema) == "Json":
        return [text, encode_simple_json({text: text}).decode()]  # The second is for hstore.
    # The form of bytea depends on the converter and on binary.handling.mode.
    binary = [raw, b64encode(raw).decode(), urlsafe_b64encode(raw).decode(), raw.hex()]
    return [text, *binary] if kind == "string" or _get_type_name(schema) == "bytes" else []


def is_null_when_unchanged(schema: ConnectSchema) -> bool:
    """Return whether a column can have large values, but has no placeholder for them."""
    if schema["type"] == "array":
        if source_type := schema.get("parameters", {}).get("__debezium.source.column.type"):
            return source_type.upper() not in _SOURCE_TYPES_WITH_PLACEHOLDER
        return _get_type_name(schema["items"]) not in _ITEMS_WITH_PLACEHOLDER
    if _get_type_name(schema) == "Bits":
        return int(schema["parameters"]["length"]) > _INLINE_BITS
    return _get_type_name(schema) in _LARGE_STRUCTS


def _get_type_name(schema: ConnectSchema) -> str:
    return (schema.get("name") or schema["type"]).rpartition(".")[2]
