"""Converts records to and from the JSON lines of ``onceflow topic read -o json``.

The output of ``kcat -J`` can also be parsed.

A line shows the record's ``key`` and ``value`` as JSON. That form can lose the original bytes, for
example for plain text. The line then has an extra field with the exact bytes: ``key_text`` or
``value_text`` for UTF-8, and ``key_hex`` or ``value_hex`` for other data. So parsing a printed line
gives the original record.
"""

from __future__ import annotations

from base64 import b64decode, b64encode
from typing import Any, Final, NamedTuple

import msgspec
import orjson

from onceflow.engine.tables.row_decoders import decode_for_display
from onceflow.kafka.records import Headers, RecordRun
from onceflow.operate.schema_decoding import TopicSchemas
from onceflow.serialization.json_parsing import parse_strict_json
from onceflow.text_sanitizing import encode_utf8, format_json

_NEWLINES_TO_SPACES: Final = bytes.maketrans(b"\n\r", b"  ")
"""A translation table that puts a JSON document on one line.

This is safe because line breaks inside JSON strings are escaped.
"""


class ParsedJsonRecord(NamedTuple):
    """A record parsed from a line of ``onceflow topic read -o json`` or ``kcat -J``.

    Fields:
        is_written: whether ``value`` is already serialized, and holds the record's exact bytes.
            If False, ``value`` is JSON that must still be serialized.
        key_json: the key as JSON, which is needed to serialize it for a topic with a key
            schema. None if the key's exact bytes are known.
        error: the error message if kcat could not decode the key or value.
    """

    key: bytes | None
    value: bytes | None
    time_s: float | None
    headers: Headers
    is_written: bool
    key_json: bytes | None = None
    error: str | None = None


def encode_bytes_for_json(raw: bytes | None) -> dict[str, str] | None:
    """Return bytes as ``{"text": ...}``, or as ``{"base64": ...}`` if they are not UTF-8."""
    if raw is None:
        return None
    try:
        return {"text": raw.decode()}
    except UnicodeDecodeError:
        return {"base64": b64encode(raw).decode()}


def build_record_document(
    run: RecordRun, index: int, schemas: TopicSchemas | None
) -> dict[str, Any]:
    """Return one record as a JSON document, whose fields are a public interface.

    ``run`` is a batch of polled records, and ``index`` is the record's position in the batch.
    """
    headers = (run.headers[index] if run.headers is not None else None) or []
    key, exact_key = _format_key_or_value("key", run.keys[index], schemas)
    value, exact_value = _format_key_or_value("value", run.values[index], schemas)
    return {
        "partition": run.number,
        "offset": run.offsets[index],
        "timestamp_ms": run.kafka_timestamps[index],
        "key": key,
        "value": value,
        "headers": [{"name": name, "value": encode_bytes_for_json(each)} for name, each in headers],
        **exact_key,
        **exact_value,
    }


def _format_key_or_value(
    name: str, raw: bytes | None, schemas: TopicSchemas | None
) -> tuple[Any, dict[str, str]]:
    """Convert a record's key or value to JSON, and return ``(json, extra_fields)``.

    ``name`` is ``"key"`` or ``"value"``. If the JSON loses information, an extra field such as
    ``value_hex`` has the exact bytes.
    """
    if raw is None:
        return None, {}
    if schemas is not None and (decoded := schemas.decode(name, raw)) is not None:
        return decoded, {}
    parsed, is_strict = decode_for_display(raw, is_json=True), _is_strict_json(raw)
    if name == "key" and isinstance(parsed, str):
        is_lossless = encode_utf8(parsed) == raw
    else:
        is_lossless = is_strict and parsed is not None
    # Reuse the record's own JSON, to preserve the exact digits of its numbers.
    text = raw.translate(_NEWLINES_TO_SPACES) if is_strict else format_json(parsed).encode()
    return orjson.Fragment(text), {} if is_lossless else _build_exact_bytes_field(name, raw)


def _is_strict_json(raw: bytes) -> bool:
    try:
        parse_strict_json(raw)
    except ValueError, RecursionError:
        return False
    return True


def _build_exact_bytes_field(name: str, raw: bytes) -> dict[str, str]:
    try:
        return {f"{name}_text": raw.decode()}
    except UnicodeDecodeError:
        return {f"{name}_hex": raw.hex()}


class _JsonHeader(msgspec.Struct):
    name: str
    value: dict[str, str] | None


class _OnceflowJsonLine(msgspec.Struct, forbid_unknown_fields=True):
    partition: int
    offset: int
    timestamp_ms: int
    key: msgspec.Raw
    value: msgspec.Raw
    headers: list[_JsonHeader]
    key_text: str | None = None
    key_hex: str | None = None
    value_text: str | None = None
    value_hex: str | None = None


class _KcatJsonLine(msgspec.Struct, forbid_unknown_fields=True):
    """One line of the output of ``kcat -J``.

    If kcat ran with ``-s avro``, keys and values that have a schema id are already decoded to JSON.
    """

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


_DECODE_ONCEFLOW_LINE: Final = msgspec.json.Decoder(_OnceflowJsonLine).decode
_DECODE_KCAT_LINE: Final = msgspec.json.Decoder(_KcatJsonLine).decode


def parse_json_record_line(text: str) -> ParsedJsonRecord | None:
    """Parse a line of ``topic read -o json`` or ``kcat -J``; return None for any other line."""
    try:
        if text.startswith('{"partition":'):
            return _convert_onceflow_line(_DECODE_ONCEFLOW_LINE(text))
        if text.startswith('{"topic":') and '"payload":' in text:
            return _convert_kcat_line(_DECODE_KCAT_LINE(text))
    except ValueError, RecursionError:
        pass
    return None


def _convert_onceflow_line(line: _OnceflowJsonLine) -> ParsedJsonRecord:
    key = _decode_exact_bytes(line.key_text, line.key_hex)
    exact = _decode_exact_bytes(line.value_text, line.value_hex)
    return ParsedJsonRecord(
        _unquote_json_string(line.key) if key is None else key,
        _bytes_unless_null(line.value) if exact is None else exact,
        line.timestamp_ms / 1000 if line.timestamp_ms >= 0 else None,
        [(each.name, _decode_header_value(each.value)) for each in line.headers],
        is_written=exact is not None,
        key_json=_bytes_unless_null(line.key) if key is None else None,
    )


def _convert_kcat_line(line: _KcatJsonLine) -> ParsedJsonRecord:
    listed = line.headers
    pairs = (
        listed.items() if isinstance(listed, dict) else zip(listed[::2], listed[1::2], strict=True)
    )
    is_text = line.value_schema_id is None and bytes(line.payload).startswith(b'"')
    is_key_text = line.key_schema_id is None and bytes(line.key).startswith(b'"')
    if not (line.tstype or is_text or _bytes_unless_null(line.payload) is None):
        message = "an event with fields of the same names"
        raise ValueError(message)
    return ParsedJsonRecord(
        _unquote_json_string(line.key),
        _unquote_json_string(line.payload) if is_text else _bytes_unless_null(line.payload),
        line.ts / 1000 if line.ts >= 0 else None,
        [(name or "", None if value is None else value.encode()) for name, value in pairs],
        is_written=is_text,
        key_json=None if is_key_text else _bytes_unless_null(line.key),
        error=line.key_error or line.payload_error,
    )


def _unquote_json_string(raw: msgspec.Raw) -> bytes | None:
    """Return the contents of a JSON string, None for null, and any other JSON unchanged."""
    if bytes(raw).startswith(b'"'):
        return msgspec.json.decode(raw, type=str).encode()
    return _bytes_unless_null(raw)


def _bytes_unless_null(raw: msgspec.Raw) -> bytes | None:
    return None if bytes(raw) == b"null" else bytes(raw)


def _decode_exact_bytes(text: str | None, hex_digits: str | None) -> bytes | None:
    if hex_digits is not None:
        return bytes.fromhex(hex_digits)
    return None if text is None else text.encode()


def _decode_header_value(value: dict[str, str] | None) -> bytes | None:
    if value is None:
        return None
    return value["text"].encode() if "text" in value else b64decode(value["base64"])
