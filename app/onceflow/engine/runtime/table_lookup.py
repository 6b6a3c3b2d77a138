"""Implements ``table.lookup()``: an interactive query with the app's key and value types."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from http import HTTPStatus
from typing import Any

from onceflow.decisions.query_routing import ReadConsistency
from onceflow.engine.event_time.windowed_table import WindowedCodec, to_unix_seconds
from onceflow.engine.execution.external_call_guard import unguarded
from onceflow.engine.serde.table_codec import UnwindowedTableCodec
from onceflow.engine.stores.table_base import StoredTable
from onceflow.engine.stores.table_lookup import Found, FoundRow, LookupRequest
from onceflow.engine.stores.window_type import WindowRowFormat, WindowType
from onceflow.engine.tables.row_decoders import (
    SET_LAYOUTS,
    create_row_decoder,
    make_decoder_return_hex_values,
)
from onceflow.engine.tables.windowed_aggregate import WindowedAggregate
from onceflow.errors import Unanswered
from onceflow.http.query_api import InputPosition, StateQuery
from onceflow.limits import STATE_RESPONSE_MARGIN_S, STATE_ROWS_MAX
from onceflow.serialization.tables.key_equality import KeyEncodingCount, serialize_key_structure
from onceflow.state.restore import StoreKeyLayout


async def look_up_key(
    execute: Callable[[StateQuery], Awaitable[dict[str, Any]]],
    source: StoredTable | WindowedAggregate,
    request: LookupRequest,
) -> Found:
    window_ms, after, window_type = _to_ms(request.window), request.after, _window_type(source)
    query = StateQuery(
        table=source.name,
        key=_encode_key(source, request.key).hex(),
        read=ReadConsistency(request.read),
        at_ms=_to_ms(request.at),
        from_ms=None if window_ms is None else window_ms - window_type.lookback_ms,
        to_ms=window_ms,
        after=tuple(map(InputPosition.parse, after.split(","))) if after else (),
        wait_s=request.wait_s,
        limit=STATE_ROWS_MAX,
        is_encoded=True,
    )
    try:
        async with asyncio.timeout(request.wait_s + STATE_RESPONSE_MARGIN_S):
            with unguarded():  # The query may go to another worker.
                document = await execute(query)
                if not document.get("rows") and document.get("partition") is None:
                    document = (
                        await _query_other_key_encodings(execute, source, request.key, query)
                        or document
                    )
    except TimeoutError:
        raise Unanswered(503, "Kafka or the worker that owns the key did not respond.") from None
    rows, as_of = document.get("rows"), document["as_of"]
    if rows is None:
        rows, as_of = [document] if document["partition"] is not None else [], [as_of]
    decode = _get_value_decoder(source)
    found = [
        FoundRow(decode(row["value"]), _window_to_seconds(row.get("window")), row["partition"])
        for row in rows
    ]
    return Found(
        tuple(window_type.query_results(found, window_ms)),
        ",".join(each["after"] for each in as_of if each.get("after")),
    )


async def _query_other_key_encodings(
    execute: Callable[[StateQuery], Awaitable[dict[str, Any]]],
    source: StoredTable | WindowedAggregate,
    key: Any,
    query: StateQuery,
) -> dict[str, Any] | None:
    """Run ``query`` again, this time matching other encodings of ``key``.

    Equal keys can be stored with different encodings, such as 1.5 and 1.50. Return None if
    ``key`` can have no other encoding.
    """
    if isinstance(source, WindowedAggregate):
        return None
    if UnwindowedTableCodec(source).variety(key) is not KeyEncodingCount.MANY:
        return None
    try:
        return await execute(query._replace(equal_to=serialize_key_structure(key).hex()))
    except Unanswered as error:
        if error.status != HTTPStatus.BAD_REQUEST:
            raise
        return None  # A worker of an earlier release finds a key only by its own spelling.


def _window_type(source: object) -> WindowType:
    """Return a table's `WindowType`. A columnar aggregate gets the default `WindowType()`."""
    return source.kind.window_type if isinstance(source, StoredTable) else WindowType()


def _to_ms(timestamp: Any) -> int | None:
    return None if timestamp is None else round(to_unix_seconds(timestamp) * 1000)


def _window_to_seconds(window: dict[str, int] | None) -> tuple[float, float] | None:
    return None if window is None else (window["start_ms"] / 1000, window["end_ms"] / 1000)


def _encode_key(source: StoredTable | WindowedAggregate, key: Any) -> bytes:
    if isinstance(source, WindowedAggregate):
        return key if isinstance(key, bytes) else str(key).encode()
    codec = UnwindowedTableCodec(source)
    if source.layout is StoreKeyLayout.PLAIN:
        return codec.store_key(key)
    of_key = codec if source.layout in SET_LAYOUTS else WindowedCodec(codec)
    return of_key.encode_inner_key(key)


def _get_value_decoder(source: StoredTable | WindowedAggregate) -> Callable[[Any], Any]:
    """Return a function that decodes the values of a response into the application's types."""
    shape = create_row_decoder(source)
    if isinstance(source, WindowedAggregate) or make_decoder_return_hex_values(shape) is shape:
        return lambda shown: shown
    codec = UnwindowedTableCodec(source)
    if _window_type(source).row_format is WindowRowFormat.BLOCK:
        decode = source.create_codec().decode_value
    else:
        decode = codec.decode_member if shape.has_members else codec.decode_value
    return lambda shown: None if shown is None else decode(bytes.fromhex(shown))
