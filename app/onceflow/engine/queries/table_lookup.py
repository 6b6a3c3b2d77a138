"""Implements ``table.lookup()``: an interactive query with the app's key and value types."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

from onceflow.decisions.query_routing import ReadConsistency
from onceflow.engine.context.worker_context import get_context
from onceflow.engine.event_time.time_arguments import read_query_time
from onceflow.engine.event_time.windowed_table import WindowedCodec
from onceflow.engine.execution.external_call_guard import unguarded
from onceflow.engine.execution.uncommitted_writes import UncommittedRows, UncommittedWrites
from onceflow.engine.serde.table_codec import UnwindowedTableCodec
from onceflow.engine.stores.table_base import StoredTable
from onceflow.engine.stores.table_lookup import Found, FoundRow, LookupRequest
from onceflow.engine.stores.window_type import WindowRowFormat, WindowType
from onceflow.engine.tables.row_decoders import (
    SET_LAYOUTS,
    create_row_decoder,
    make_decoder_return_hex_values,
)
from onceflow.engine.tables.state_registry import StatefulOperatorRegistry
from onceflow.engine.tables.windowed_aggregate import WindowedAggregate
from onceflow.errors import Unanswered
from onceflow.http.query_api import InputPosition, StateQuery
from onceflow.ids import Partition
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
    look_up = partial(_read_rows, execute, source, request.key, query)
    rows, as_of = await look_up(request.speculation and request.speculation.writes)
    if request.speculation is not None:
        request.speculation.answers.append((partial(_read_only_rows, look_up), rows))
    decode = _get_value_decoder(source)
    found = [
        FoundRow(decode(row["value"]), _window_to_seconds(row.get("window")), row["partition"])
        for row in rows
    ]
    results = tuple(window_type.query_results(found, window_ms))
    has_windows = not isinstance(source, StoredTable) or source.windows or window_type.gap_ms
    reflected = ",".join(each["after"] for each in as_of if each.get("after"))
    valued: Sequence[FoundRow] = results
    if has_windows and window_ms is None:
        now_ms = get_context(source.app).mode.clock.wall_ms()
        if len(rows) < STATE_ROWS_MAX:
            valued = _select_current_rows(window_type, found, now_ms)
        else:  # The response ends before the newest windows.
            present = request._replace(window=now_ms / 1000, after=reflected)
            valued = (await look_up_key(execute, source, present)).rows
    return Found(results, reflected, valued[0].value if valued else None)


def _select_current_rows(
    window_type: WindowType, found: list[FoundRow], now_ms: int
) -> list[FoundRow]:
    """Return the results whose window contains the current time."""
    ended_s = now_ms // 100 / 10  # A table's window ends a tenth of a second early.
    return [
        each
        for each in window_type.query_results(found, now_ms)
        if each.window and each.window[0] <= now_ms / 1000 and ended_s <= each.window[1]
    ]


type _Rows = tuple[list[dict[str, Any]], list[dict[str, Any]]]
"""The rows of a response, and the ``as_of`` of each partition."""


async def _read_rows(
    execute: Callable[[StateQuery], Awaitable[dict[str, Any]]],
    source: StoredTable | WindowedAggregate,
    key: Any,
    query: StateQuery,
    writes: UncommittedWrites | None,
) -> _Rows:
    if writes is not None:
        written = writes.rows.get(source.name)
        if written is None or (written and query.at_ms is not None):
            await writes.wait_for_commit()
        else:
            query = query._replace(uncommitted={writes.number: written})
    try:
        async with asyncio.timeout(query.wait_s + STATE_RESPONSE_MARGIN_S):
            with unguarded():  # The query may go to another worker.
                document = await execute(query)
                if not document.get("rows") and document.get("partition") is None:
                    document = (
                        await _query_other_key_encodings(execute, source, key, query) or document
                    )
    except TimeoutError:
        raise Unanswered(503, "Kafka or the worker that owns the key did not respond.") from None
    if (rows := document.get("rows")) is not None:
        return rows, document["as_of"]
    row = {name: document.get(name) for name in ("value", "window", "partition")}
    return [row] if row["partition"] is not None else [], [document["as_of"]]


async def _read_only_rows(
    look_up: Callable[[UncommittedWrites | None], Awaitable[_Rows]],
    writes: UncommittedWrites | None,
) -> object:
    return (await look_up(writes))[0]


def copy_uncommitted_rows(
    registry: StatefulOperatorRegistry,
    name: str,
    partition: Partition,
    is_named: bool,  # noqa: FBT001
) -> UncommittedRows | None:
    """Return what the records of ``partition`` may have written to a table in the open epoch.

    ``is_named`` is whether their agent names the table. None means that only a commit shows it.
    """
    table = next((each for each in registry.list_tables() if each.name == name), None)
    if table is None:  # An aggregate folds its records at the commit.
        return None if is_named else {}
    part = table.parts.get(partition.number)
    if part is None or not (is_named or partition.topic in table.writing_topics):
        return {}
    try:
        return part.copy_uncommitted_rows()
    except Exception:  # noqa: BLE001 - the commit meets the same error, and handles it
        return None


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
    return await execute(query._replace(equal_to=serialize_key_structure(key).hex()))


def _window_type(source: object) -> WindowType:
    """Return a table's `WindowType`. A columnar aggregate gets the default `WindowType()`."""
    return source.kind.window_type if isinstance(source, StoredTable) else WindowType()


def _to_ms(timestamp: Any) -> int | None:
    return None if timestamp is None else round(read_query_time(timestamp) * 1000)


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
