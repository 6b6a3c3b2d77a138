"""Builds the columns of a saved table: its raw rows, and its entries as ``state scan`` shows them.

``key`` and ``value`` are text: a string is itself, and anything else is JSON. A stored row can have
several entries, such as the sessions of a key. Only the first of them has the raw columns. A row
without an entry, such as one of a time index, has nothing else.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Any

from onceflow.columns.lazy_pyarrow import ArrowArray, ArrowSchema, ArrowTable, pa, pc
from onceflow.engine.tables.row_decoders import RowDecoder, TableRowDecoder
from onceflow.serialization.json_parsing import encode_plain_json
from onceflow.state.restore import StoreKeyLayout
from onceflow.state.window_key_codec import from_changelog_key


def build_entry_schema() -> ArrowSchema:
    time = pa.timestamp("ms")  # UTC. With a time zone, DuckDB's Python client would need pytz.
    readable = {"key": pa.string(), "value": pa.string(), "window_start": time, "window_end": time}
    return pa.schema(readable | {"raw_key": pa.binary(), "raw_value": pa.binary()})


def build_entry_table(
    decoder: RowDecoder, keys: Sequence[bytes], values: Sequence[bytes]
) -> ArrowTable:
    """Return the columns for some rows, which must not be metadata rows."""
    schema = build_entry_schema()
    if type(decoder) is TableRowDecoder and not decoder.has_members:
        raw = [pa.array(keys, pa.binary()), pa.array(values, pa.binary())]
        with suppress(pa.ArrowInvalid):  # Some bytes are no text, or have another format.
            return pa.table([*_decode_columns(decoder, *raw), *raw], schema=schema)
    columns = zip(*_iter_entries(decoder, keys, values), strict=True)
    return pa.table([*map(list, columns)], schema=schema)


def _format_text(value: Any) -> str:
    if isinstance(value, str):
        return value if value.isascii() else value.encode(errors="backslashreplace").decode()
    return encode_plain_json(value).decode()


def _iter_entries(
    decoder: RowDecoder, keys: Sequence[bytes], values: Sequence[bytes]
) -> Iterator[tuple[object, ...]]:
    for raw in zip(keys, values, strict=True):
        try:
            entries = _decode_row(decoder, *raw)
        except Exception:  # noqa: BLE001 - a row that cannot be shown must still be saved
            entries = []
        for index, entry in enumerate(entries or [(None,) * 4]):
            yield entry + ((None, None) if index else raw)


def _decode_row(decoder: RowDecoder, key: bytes, row: bytes) -> list[tuple[object, ...]]:
    store_key = from_changelog_key(key) if decoder.layout is StoreKeyLayout.WINDOWED else key
    if store_key < decoder.rows_from:
        return []
    parts = decoder.split_key(store_key)
    text = _format_text(decoder.format_key(parts.inner))
    entries = decoder.decode_values(parts, row)
    return [(text, _format_text(value), *(window or (None, None))) for window, value in entries]


def _decode_columns(
    decoder: TableRowDecoder, keys: ArrowArray, values: ArrowArray
) -> list[ArrowArray]:
    """Do the work of `_iter_entries` in Arrow, for tables with one entry per row."""
    keys, values, time = keys.cast(pa.string()), values.cast(pa.string()), pa.timestamp("ms")
    bounds = [pa.nulls(len(keys), time)] * 2
    if decoder.layout is StoreKeyLayout.WINDOWED:  # [key,[start,end]]
        parts = pc.split_pattern(keys, ",", max_splits=2, reverse=True)
        keys, *seconds = (pc.list_element(parts, index) for index in range(3))
        keys = pc.utf8_slice_codeunits(keys, 1)
        seconds = [pc.ascii_trim(each, "[] ").cast(pa.float64()) for each in seconds]
        bounds = [pc.round(pc.multiply(e, 1000)).cast(pa.int64()).cast(time) for e in seconds]
        if not decoder.json_keys:
            keys = _decode_each(keys, decoder.format_key)
    return [
        _format_json(keys, decoder.format_key) if decoder.json_keys else keys,
        _format_json(values, decoder.decode_value) if decoder.json_values else values,
        *bounds,
    ]


def _format_json(stored: ArrowArray, decode: Callable[[bytes], Any]) -> ArrowArray:
    texts = pc.ascii_trim(pc.ascii_trim_whitespace(stored), '"')
    # These have escapes, quoted bytes, a state hint, or a null that may stand for NaN.
    is_special = pc.match_substring_regex(stored, r"(?s)\\|^.b'|[\[{]\s|null.*\s$")
    if not is_special.true_count:
        return texts
    return pc.replace_with_mask(texts, is_special, _decode_each(stored.filter(is_special), decode))


def _decode_each(stored: ArrowArray, decode: Callable[[bytes], Any]) -> ArrowArray:
    found = stored.cast(pa.binary()).to_pylist()
    return pa.array([_format_text(decode(each)) for each in found], pa.string())
