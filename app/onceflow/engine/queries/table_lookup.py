"""Implements ``table.lookup()``: an interactive query with the app's key and value types."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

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

type _Execute = Callable[[StateQuery], Awaitable[dict[str, Any]]]


class _LookupCodec(NamedTuple):
    """Converts between the application's keys and values, and those of queries."""

    encode_key: Callable[[Any], bytes]
    decode_value: Callable[[Any], Any]
    has_other_encodings: Callable[[Any], bool]


class TableLookups:
    """Answers the lookups of one worker. ``execute`` runs an interactive query."""

    def __init__(self, execute: _Execute) -> None:
        self._execute = execute
        self._codecs: dict[str, _LookupCodec] = {}

    async def look_up(
        self, source: StoredTable | WindowedAggregate, request: LookupRequest
    ) -> Found:
        if source.name not in self._codecs:
            self._codecs[source.name] = _create_codec(source)
        return await _look_up_key(self._execute, source, self._codecs[source.name], request)


async def _look_up_key(
    execute: _Execute,
    source: StoredTable | WindowedAggregate,
    codec: _LookupCodec,
    request: LookupRequest,
) -> Found:
    window_ms = _to_ms(request.window)
    window_type = _window_type(source)
    query = StateQuery(
        table=source.name,
        key=codec.encode_key(request.key).hex(),
        read=ReadConsistency(request.read),
        at_ms=_to_ms(request.at),
        from_ms=None if window_ms is None else window_ms - window_type.lookback_ms,
        to_ms=window_ms,
        after=InputPosition.parse_list(request.after),
        wait_s=request.wait_s,
        limit=STATE_ROWS_MAX,
        is_encoded=True,
        calling_agent=request.calling_agent,
    )
    look_up = partial(_read_rows, execute, codec, request.key, query)
    rows, as_of = await look_up(request.speculation and request.speculation.writes)
    if request.speculation is not None:
        request.speculation.answers.append((partial(_read_only_rows, look_up), rows))
    decode = codec.decode_value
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
            after = "" if query.read is ReadConsistency.EVENTUAL else reflected
            present = request._replace(window=now_ms / 1000, after=after)
            valued = (await _look_up_key(execute, source, codec, present)).rows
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
    execute: _Execute,
    codec: _LookupCodec,
    key: Any,
    query: StateQuery,
    writes: UncommittedWrites | None,
) -> _Rows:
    if writes is not None:
        written = writes.rows.get(query.table)
        if written is None or (written and query.at_ms is not None):
            await writes.wait_for_commit()
        else:
            query = query._replace(uncommitted={writes.number: written})
    try:
        async with asyncio.timeout(query.wait_s + STATE_RESPONSE_MARGIN_S):
            with unguarded():  # The query may go to another worker.
                document = await execute(query)
                is_missing = not document.get("rows") and document.get("partition") is None
                if is_missing and codec.has_other_encodings(key):  # such as 1.5 and 1.50
                    equal_to = serialize_key_structure(key).hex()
                    document = await execute(query._replace(equal_to=equal_to))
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


def _window_type(source: object) -> WindowType:
    """Return a table's `WindowType`. A columnar aggregate gets the default `WindowType()`."""
    return source.kind.window_type if isinstance(source, StoredTable) else WindowType()


def _to_ms(timestamp: Any) -> int | None:
    return None if timestamp is None else round(read_query_time(timestamp) * 1000)


def _window_to_seconds(window: dict[str, int] | None) -> tuple[float, float] | None:
    return None if window is None else (window["start_ms"] / 1000, window["end_ms"] / 1000)


def _create_codec(source: StoredTable | WindowedAggregate) -> _LookupCodec:
    if isinstance(source, WindowedAggregate):
        return _LookupCodec(
            encode_key=lambda key: key if isinstance(key, bytes) else str(key).encode(),
            decode_value=lambda shown: shown,
            has_other_encodings=lambda _: False,
        )
    codec = UnwindowedTableCodec(source)
    return _LookupCodec(
        encode_key=_get_key_encoder(source, codec),
        decode_value=_get_value_decoder(source, codec),
        has_other_encodings=lambda key: codec.variety(key) is KeyEncodingCount.MANY,
    )


def _get_key_encoder(source: StoredTable, codec: UnwindowedTableCodec) -> Callable[[Any], bytes]:
    if source.layout is StoreKeyLayout.PLAIN:
        return codec.store_key
    return (codec if source.layout in SET_LAYOUTS else WindowedCodec(codec)).encode_inner_key


def _get_value_decoder(source: StoredTable, codec: UnwindowedTableCodec) -> Callable[[Any], Any]:
    """Return a function that decodes the values of a response into the application's types."""
    shape = create_row_decoder(source)
    if make_decoder_return_hex_values(shape) is shape:
        return lambda shown: shown
    if _window_type(source).row_format is WindowRowFormat.BLOCK:
        decode = source.create_codec().decode_value
    else:
        decode = codec.decode_member if shape.has_members else codec.decode_value
    return lambda shown: None if shown is None else decode(bytes.fromhex(shown))
