"""Records as ``onceflow topic read -o json`` and ``kcat -J`` print them, and back.

``key`` and ``value`` are JSON. Where the bytes do not follow from it, such as those of a text that
is no JSON, ``key_text`` or ``value_text`` has them, or ``key_hex`` or ``value_hex`` if they are no
text. So a line that was printed becomes the same record again.
"""

from __future__ import annotations

from base64 import b64decode, b64encode
from typing import Any, Final, NamedTuple

import msgspec
import orjson

from onceflow.columns.json_parsing import read_strictly
from onceflow.engine.tables.row_layouts import plain
from onceflow.kafka.records import Headers, Run
from onceflow.operate.schema_decoding import decoded
from onceflow.safe_text import json_of, utf8
from onceflow.schemas.schema_cache import Schemas

_ON_ONE_LINE: Final = bytes.maketrans(b"\n\r", b"  ")
"""Line ends in JSON are blanks; those of texts are escaped there."""


class Printed(NamedTuple):
    """A record that a line describes.

    Fields:
        is_written: whether ``value`` has the bytes of the record, not the JSON that it stands for.
        key_json: the JSON of the key, if a schema may have decoded it.
        error: why the tool could not print the record.
    """

    key: bytes | None
    value: bytes | None
    time_s: float | None
    headers: Headers
    is_written: bool
    key_json: bytes | None = None
    error: str | None = None


def shown_bytes(raw: bytes | None) -> dict[str, str] | None:
    """Return bytes as ``{"text": ...}``, or as ``{"base64": ...}`` if they are not UTF-8."""
    if raw is None:
        return None
    try:
        return {"text": raw.decode()}
    except UnicodeDecodeError:
        return {"base64": b64encode(raw).decode()}


def document_of_record(run: Run, index: int, schemas: Schemas | None) -> dict[str, Any]:
    """Return the JSON document of a record. Its fields are an interface."""
    headers = (run.headers[index] if run.headers is not None else None) or []
    key, exact_key = _part("key", run.keys[index], schemas)
    value, exact_value = _part("value", run.values[index], schemas)
    return {
        "partition": run.number,
        "offset": run.offsets[index],
        "timestamp_ms": run.kafka_timestamps[index],
        "key": key,
        "value": value,
        "headers": [{"name": name, "value": shown_bytes(each)} for name, each in headers],
        **exact_key,
        **exact_value,
    }


def _part(name: str, raw: bytes | None, schemas: Schemas | None) -> tuple[Any, dict[str, str]]:
    """Return a key or value, and the field with its bytes if they do not follow from it."""
    if raw is None:
        return None, {}
    if schemas is not None and (said := decoded(schemas, raw)) is not None:
        return said, {}
    shown, is_strict = plain(raw, is_json=True), _is_strict(raw)
    if name == "key" and isinstance(shown, str):
        follows = utf8(shown) == raw
    else:
        follows = is_strict and shown is not None
    # The JSON of the record keeps the digits of its numbers.
    text = raw.translate(_ON_ONE_LINE) if is_strict else json_of(shown).encode()
    return orjson.Fragment(text), {} if follows else _exactly(name, raw)


def _is_strict(raw: bytes) -> bool:
    try:
        read_strictly(raw)
    except (ValueError, RecursionError):
        return False
    return True


def _exactly(name: str, raw: bytes) -> dict[str, str]:
    try:
        return {f"{name}_text": raw.decode()}
    except UnicodeDecodeError:
        return {f"{name}_hex": raw.hex()}


class _Header(msgspec.Struct):
    name: str
    value: dict[str, str] | None


class _Ours(msgspec.Struct, forbid_unknown_fields=True):
    partition: int
    offset: int
    timestamp_ms: int
    key: msgspec.Raw
    value: msgspec.Raw
    headers: list[_Header]
    key_text: str | None = None
    key_hex: str | None = None
    value_text: str | None = None
    value_hex: str | None = None


class _OfKcat(msgspec.Struct, forbid_unknown_fields=True):
    """A line of ``kcat -J``. With ``-s avro``, a part that has a schema id is JSON, not text."""

    topic: str
    partition: int
    offset: int
    ts: int
    payload: msgspec.Raw
    key: msgspec.Raw = msgspec.Raw(b"null")
    headers: list[str | None] | dict[str, str | None] = []
    tstype: str = ""
    broker: int = -1
    key_schema_id: int | None = None
    value_schema_id: int | None = None
    key_error: str | None = None
    payload_error: str | None = None


_READ_OURS: Final = msgspec.json.Decoder(_Ours).decode
_READ_KCAT: Final = msgspec.json.Decoder(_OfKcat).decode


def read_printed(text: str) -> Printed | None:
    """Return the record that a printed line describes; None if the line is not of that kind."""
    try:
        if text.startswith('{"partition":'):
            return _of_ours(_READ_OURS(text))
        if text.startswith('{"topic":') and '"payload":' in text:
            return _of_kcat(_READ_KCAT(text))
    except (ValueError, RecursionError):
        pass
    return None


def _of_ours(found: _Ours) -> Printed:
    key = _bytes_of(found.key_text, found.key_hex)
    exact = _bytes_of(found.value_text, found.value_hex)
    return Printed(
        _text_or_json(found.key) if key is None else key,
        _unless_null(found.value) if exact is None else exact,
        found.timestamp_ms / 1000 if found.timestamp_ms >= 0 else None,
        [(each.name, _of_header(each.value)) for each in found.headers],
        is_written=exact is not None,
        key_json=_unless_null(found.key) if key is None else None,
    )


def _of_kcat(found: _OfKcat) -> Printed:
    listed = found.headers
    pairs = (
        listed.items() if isinstance(listed, dict) else zip(listed[::2], listed[1::2], strict=True)
    )
    is_text = found.value_schema_id is None and bytes(found.payload).startswith(b'"')
    is_key_text = found.key_schema_id is None and bytes(found.key).startswith(b'"')
    if not (found.tstype or is_text or _unless_null(found.payload) is None):
        message = "an event with fields of the same names"
        raise ValueError(message)
    return Printed(
        _text_or_json(found.key),
        _text_or_json(found.payload) if is_text else _unless_null(found.payload),
        found.ts / 1000 if found.ts >= 0 else None,
        [(name or "", None if value is None else value.encode()) for name, value in pairs],
        is_written=is_text,
        key_json=None if is_key_text else _unless_null(found.key),
        error=found.key_error or found.payload_error,
    )


def _text_or_json(said: msgspec.Raw) -> bytes | None:
    """Return the text of a JSON string, and any other JSON as it is written."""
    if bytes(said).startswith(b'"'):
        return msgspec.json.decode(said, type=str).encode()
    return _unless_null(said)


def _unless_null(said: msgspec.Raw) -> bytes | None:
    return None if bytes(said) == b"null" else bytes(said)


def _bytes_of(text: str | None, digits: str | None) -> bytes | None:
    if digits is not None:
        return bytes.fromhex(digits)
    return None if text is None else text.encode()


def _of_header(value: dict[str, str] | None) -> bytes | None:
    if value is None:
        return None
    return value["text"].encode() if "text" in value else b64decode(value["base64"])
