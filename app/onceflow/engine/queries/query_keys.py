"""Turns the key, prefix and time range of an interactive query into what a store is asked."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from onceflow.engine.tables.interactive_query_reads import (
    StoredTablePartition,
    iter_stored_equal_key_encodings,
)
from onceflow.engine.tables.row_decoders import (
    RowDecoder,
    RowFilter,
    iter_key_encodings,
)
from onceflow.errors import Unanswered
from onceflow.http.query_api import StateQuery
from onceflow.kafka.partitioner import partition_for
from onceflow.serialization.tables.key_equality import deserialize_key_structure
from onceflow.serialization.tables.key_prefixes import prefix_encodings

_FOREVER_MS = 1 << 61


def get_key_partition(shape: RowDecoder, query: StateQuery, count: int) -> int:
    """Return the partition number of a query's key, given ``count`` partitions."""
    key = _get_key_bytes(query)
    return partition_for(shape.record_key(key) if query.is_encoded else key, count) or 0


def _get_key_bytes(query: StateQuery) -> bytes:
    """Return a query's key as the bytes that are used for partitioning."""
    key = query.key or ""
    return bytes.fromhex(key) if query.is_encoded else key.encode(errors="surrogateescape")


def get_key_encodings(query: StateQuery) -> Iterable[bytes]:
    """Return every encoding that a query's key may have in a store, the most likely first."""
    return [_get_key_bytes(query)] if query.is_encoded else iter_key_encodings(query.key or "")


def parse_start_key(query: StateQuery) -> bytes:
    """Parse ``next=`` into the store key at which the page starts."""
    try:
        return bytes.fromhex(query.next)
    except ValueError:
        raise Unanswered(
            400, "next= is invalid. Pass the value from the previous response."
        ) from None


def build_row_filter(query: StateQuery) -> RowFilter:
    from_ms, to_ms = query.from_ms, query.to_ms
    is_bounded = from_ms is not None or to_ms is not None
    return RowFilter(
        keys=None if query.key is None else frozenset(get_key_encodings(query)),
        prefixes=prefix_encodings(query.prefix) if query.prefix else (b"",),
        timestamp_ms=(from_ms or 0) if is_bounded else None,
        until_ms=(_FOREVER_MS if to_ms is None else to_ms) if is_bounded else None,
    )


def extend_filter_to_equal_keys(
    row_filter: RowFilter, query: StateQuery, copy: StoredTablePartition, shape: RowDecoder
) -> RowFilter:
    """Return a filter like ``row_filter`` that selects the key in the query's ``equal_to=``.

    Keys that are equal in Python, such as ``1`` and ``1.0``, may be stored as different
    bytes. The new filter matches every encoding of the key that occurs in ``copy``, the
    table partition being queried.

    If the query has no ``equal_to=``, return ``row_filter`` unchanged.
    """
    if not query.equal_to:
        return row_filter
    try:
        key = deserialize_key_structure(bytes.fromhex(query.equal_to))
    except ValueError, TypeError, LookupError, AttributeError:
        raise Unanswered(400, "Invalid value for query parameter equal_to=.") from None
    return replace(
        row_filter, keys=frozenset(iter_stored_equal_key_encodings(copy, shape, row_filter, key))
    )
