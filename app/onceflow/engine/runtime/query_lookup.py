"""Performs ``table.lookup()``: a question whose key and values are those of the application."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from http import HTTPStatus
from typing import Any

from onceflow.decisions.query_routing import Read
from onceflow.engine.event_time.windowed_table import WindowedCodec, seconds_of
from onceflow.engine.execution.external_call_guard import unguarded
from onceflow.engine.serde.key_identity import Variety, pack_key
from onceflow.engine.stores.query_lookup import Found, FoundRow, Wanted
from onceflow.engine.stores.stored_table import StoredTable
from onceflow.engine.stores.table_codec import PlainCodec
from onceflow.engine.stores.window_type import RowFormat, WindowType
from onceflow.engine.tables.row_layouts import (
    SET_LAYOUTS,
    AggregateShape,
    shape_of,
    show_encoded,
)
from onceflow.errors import Unanswered
from onceflow.http.query_api import Position, Question
from onceflow.limits import STATE_ANSWER_S, STATE_ROWS_MAX
from onceflow.state.restore import KeyLayout


async def look_up(
    answer: Callable[[Question], Awaitable[dict[str, Any]]], source: Any, wanted: Wanted
) -> Found:
    window_ms, after, window_type = _ms(wanted.window), wanted.after, _window_type(source)
    question = Question(
        table=source.name,
        key=_encoded_key(source, wanted.key).hex(),
        read=Read(wanted.read),
        at_ms=_ms(wanted.at),
        from_ms=None if window_ms is None else window_ms - window_type.lookback_ms,
        to_ms=window_ms,
        after=tuple(map(Position.parse, after.split(","))) if after else (),
        wait_s=wanted.wait_s,
        limit=STATE_ROWS_MAX,
        is_encoded=True,
    )
    try:
        async with asyncio.timeout(wanted.wait_s + STATE_ANSWER_S):
            with unguarded():  # The query may go to another worker.
                document = await answer(question)
                if not document.get("rows") and document.get("partition") is None:
                    document = await _of_equal_key(answer, source, wanted.key, question) or document
    except TimeoutError:
        raise Unanswered(503, "Kafka or the worker that owns the key did not respond.") from None
    rows, as_of = document.get("rows"), document["as_of"]
    if rows is None:
        rows, as_of = [document] if document["partition"] is not None else [], [as_of]
    decode = _decoder(source)
    found = [
        FoundRow(decode(row["value"]), _window_s(row.get("window")), row["partition"])
        for row in rows
    ]
    return Found(
        tuple(window_type.query_results(found, window_ms)),
        ",".join(each["after"] for each in as_of if each.get("after")),
    )


async def _of_equal_key(
    answer: Callable[[Question], Awaitable[dict[str, Any]]], source: Any, key: Any, asked: Question
) -> dict[str, Any] | None:
    """Ask for the rows of a key in its other spellings; None if it has none."""
    if isinstance(shape_of(source), AggregateShape):
        return None
    if PlainCodec(source).variety(key) is not Variety.MANY:
        return None
    try:
        return await answer(asked._replace(equal_to=pack_key(key).hex()))
    except Unanswered as error:
        if error.status != HTTPStatus.BAD_REQUEST:
            raise
        return None  # A worker of an earlier release finds a key only by its own spelling.


def _window_type(source: object) -> WindowType:
    """Return the window type of a table, or the default one for a columnar aggregate."""
    return source.kind.window_type if isinstance(source, StoredTable) else WindowType()


def _ms(moment: Any) -> int | None:
    return None if moment is None else round(seconds_of(moment) * 1000)


def _window_s(window: dict[str, int] | None) -> tuple[float, float] | None:
    return None if window is None else (window["start_ms"] / 1000, window["end_ms"] / 1000)


def _encoded_key(source: Any, key: Any) -> bytes:
    if isinstance(shape_of(source), AggregateShape):
        return key if isinstance(key, bytes) else str(key).encode()
    codec = PlainCodec(source)
    if source.layout is KeyLayout.PLAIN:
        return codec.store_key(key)
    of_key = codec if source.layout in SET_LAYOUTS else WindowedCodec(codec)
    return of_key.inner_key(key)


def _decoder(source: Any) -> Callable[[Any], Any]:
    """Return what makes the application's values of those in an answer."""
    shape = shape_of(source)
    if show_encoded(shape) is shape:
        return lambda shown: shown
    codec = PlainCodec(source)
    if _window_type(source).row_format is RowFormat.BLOCK:
        decode = source.codec().decode_value
    else:
        decode = codec.member_of if shape.has_members else codec.decode_value
    return lambda shown: None if shown is None else decode(bytes.fromhex(shown))
