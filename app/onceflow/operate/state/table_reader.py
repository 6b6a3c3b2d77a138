"""Reads the committed state of a table, from workers or its changelog, for people.

The last committed record of each key in the changelog is the present row. The changelog is read up
to the end that it has when the reading starts. This works on any machine, and while workers run.
Local stores are not read: a worker locks them, they may be an epoch behind, and other machines have
the other partitions.

A key is searched in all partitions, because a row is in the partition of the *record* that wrote
it. That record may have another key than the table, or encode it differently.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from typing import Any, NamedTuple

from onceflow.engine.clients.offset_backup import Directory
from onceflow.engine.runtime.runtime import runtime_of
from onceflow.engine.tables.row_layouts import (
    SET_LAYOUTS,
    RowKey,
    RowWish,
    Shape,
    VersionedShape,
    Window,
    order_of,
    shape_of,
)
from onceflow.errors import ConfigError, DeserializationError, OnceflowError, Unanswered
from onceflow.http.access_control import read_token
from onceflow.http.query_api import Question, Workers
from onceflow.ids import Partition
from onceflow.kafka.admin import Admin
from onceflow.kafka.changelog_reader import ReaderPool, read_to_end, reader_pool
from onceflow.kafka.configuration import ClientConfig
from onceflow.limits import STATE_ROWS_HELD_MAX, STATE_ROWS_MAX
from onceflow.operate.lag import read_positions
from onceflow.state.keys import from_changelog_many
from onceflow.state.restore import KeyLayout
from onceflow.state.set_rows import fold_operations

_SERVER_ERRORS = 500
"""Statuses of HTTP from which on another worker may have an answer."""


class StateRow(NamedTuple):
    """A row of a table, with key and value as plain JSON. In a set table, the value is a member."""

    partition: int
    key: Any
    window: Window | None
    value: Any


def fold(
    layout: KeyLayout, keys: Sequence[bytes | None], values: Sequence[bytes | None]
) -> dict[bytes, bytes | None]:
    """Return the rows that a piece of a changelog writes, by store key. None means deleted."""
    present = [key for key in keys if key is not None]
    if len(present) < len(keys):
        raise DeserializationError(
            "The changelog contains a record without a key. Faust and onceflow never write such "
            "records, so another producer writes to the topic, and the entries shown could be "
            "wrong. Find and stop that producer."
        )
    if layout in SET_LAYOUTS:
        return fold_operations(present, values, windowed=SET_LAYOUTS[layout])
    if layout is KeyLayout.WINDOWED:
        present = from_changelog_many(present)
    return dict(zip(present, values, strict=True))


class StateSource(NamedTuple):
    """A table, or an aggregate, and its changelog."""

    table: str
    topic: str
    shape: Shape
    numbers: tuple[int, ...]


Changes = tuple[Sequence[bytes | None], Sequence[bytes | None]]
"""Keys and values of records in a changelog, in their order."""


@dataclass(frozen=True, slots=True)
class StateAnswer:
    """Rows of a table, and the point in the changelog at which they were valid."""

    source: StateSource
    rows: list[StateRow]
    is_cut: bool
    ends: dict[int, int]


async def find_source(app: Any, table: str, number: int | None) -> StateSource:
    """Return a table of an application, with the partitions to read."""
    runtime = runtime_of(app)
    sources = {source.name: source for source in runtime.state_registry.sources()}
    source = sources.get(table)
    if source is None:
        names = ", ".join(sorted(sources)) or "none"
        raise ConfigError(f"The application has no table {table!r}. Its tables are: {names}.")
    topic: str = source.changelog_topic_name
    with closing(Admin(runtime.clients.config)) as admin:
        found = await admin.topics([topic])
    if topic not in found:
        raise ConfigError(
            f"The changelog {topic} of the table {table} does not exist. Workers create it when "
            "they start. Start a worker, or check the application id and the broker address."
        )
    count = found[topic].partition_count
    if number is not None and number >= count:
        raise ConfigError(
            f"{topic} has no partition {number}. Its partitions are numbered 0 to {count - 1}."
        )
    numbers = tuple(range(count)) if number is None else (number,)
    return StateSource(table, topic, shape_of(source), numbers)


def read_state(
    config: ClientConfig,
    source: StateSource,
    wish: RowWish,
    limit: int,
    tell: Callable[[int, int], None],
    past: Mapping[Partition, int] | None = None,
) -> StateAnswer:
    """Read up to ``limit`` rows, partition by partition. Blocks.

    ``tell`` is called with the number of records read, and of offsets left. ``past`` has the ends
    that changelogs had at an earlier moment.

    Raises:
        OnceflowError: more rows of a partition match than fit into memory.
        DeserializationError, TaskCorrupted: the topic is not the changelog of this table.
    """
    rows: list[StateRow] = []
    ends: dict[int, int] = {}
    read = 0

    def changes_of(pool: ReaderPool, number: int) -> Iterator[Changes]:
        nonlocal read
        partition = Partition(source.topic, number)
        until = None if past is None else past.get(partition)
        for runs, reached in read_to_end(pool, partition, until=until):
            yield from ((run.keys, run.values) for run in runs)
            read += sum(map(len, runs))
            ends[number] = reached.end
            tell(read, reached.left)

    with reader_pool(config) as pool:
        for number in source.numbers:
            rows += rows_of(source, number, changes_of(pool, number), limit + 1 - len(rows), wish)
            if len(rows) > limit:
                break
    return StateAnswer(source, rows[:limit], len(rows) > limit, ends)


async def ask_workers(app: Any, source: StateSource, question: Question) -> StateAnswer | None:
    """Ask the application's workers for up to ``question.limit`` rows.

    Returns:
        None if no worker answers, or none may be asked: the changelog has the same rows.
    """
    runtime = runtime_of(app)
    token = read_token(runtime.context.settings.http_state_token_file, "http_state_token_file")
    # Of a table with a history, workers tell the present value only.
    if not token or isinstance(source.shape, VersionedShape):
        return None
    kept = await asyncio.to_thread(read_positions, runtime.clients.config, app.conf.id)
    workers = Workers(token, runtime.context.settings.http_tls_ca)
    try:
        for place in Directory.of(kept).workers.values():
            try:
                return await _ask_worker(workers, place.url, source, question)
            except Unanswered as error:
                if error.status < _SERVER_ERRORS:
                    raise
    finally:
        await workers.close()
    return None


async def _ask_worker(
    workers: Workers, url: str, source: StateSource, question: Question
) -> StateAnswer:
    rows: list[StateRow] = []
    ends: dict[int, int] = {}
    following: str | None = ""
    while following is not None and len(rows) < question.limit:
        limit = min(question.limit - len(rows), STATE_ROWS_MAX)
        page = await workers.ask(url, question._replace(limit=limit, next=following))
        ends |= {at["partition"]: at["offset"] for at in page["as_of"]}
        following = page["next"]
        for row in page["rows"]:
            window = None if row["window"] is None else Window(**row["window"])
            rows.append(StateRow(row["partition"], row["key"], window, row["value"]))
    is_cut = following is not None or len(rows) > question.limit
    return StateAnswer(source, rows[: question.limit], is_cut, ends)


def rows_of(
    source: StateSource,
    number: int,
    changes: Iterable[Changes],
    limit: int,
    wish: RowWish | None = None,
) -> list[StateRow]:
    """Return the first rows that a partition has after all of its changes; all without a wish.

    Raises:
        DeserializationError, TaskCorrupted: the changes are not of this table.
    """
    wish = wish or RowWish()
    held: dict[RowKey, bytes] = {}
    for keys, values in changes:
        _take(held, source, wish, fold(source.shape.layout, keys, values))
        if len(held) > STATE_ROWS_HELD_MAX:
            raise OnceflowError(
                f"{source.table}[{number}] has more than {STATE_ROWS_HELD_MAX:,} matching "
                "entries, too many to hold in memory until the end of the changelog is reached. "
                "Nothing was changed. Narrow the query with --prefix or --window."
            )
    rows: list[StateRow] = []
    for key in sorted(held, key=order_of):
        rows += [
            StateRow(number, source.shape.key(key.inner), window, value)
            for window, value in source.shape.values(key, held[key])
            if wish.covers(window, source.shape.open_ms)
        ]
        if len(rows) >= limit:
            break
    return rows[:limit]


def _take(
    held: dict[RowKey, bytes],
    source: StateSource,
    wish: RowWish,
    changed: Mapping[bytes, bytes | None],
) -> None:
    """Apply a piece of the changelog to the matching rows."""
    for store_key, row in changed.items():
        if store_key in source.shape.notes or store_key < source.shape.rows_from:
            continue
        key = source.shape.split(store_key)
        if not wish.takes(key, source.shape.open_ms):
            continue
        if row is None:
            held.pop(key, None)
        else:
            held[key] = row
