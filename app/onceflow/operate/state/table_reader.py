"""Reads the committed state of a table, for ``onceflow state``.

The state comes either from a query to the workers, or from the table's changelog. The
changelog can be read on any machine, even while workers run. A key's current value is
its last committed changelog record. Records that arrive after reading began are ignored.

The state stores on the local disk are not opened, for three reasons. A running worker
locks its stores. A store may be one transaction behind. And the local stores hold only
this machine's partitions.

A lookup searches all partitions, because the partition of a table key cannot be computed.
An entry is in the partition of the input record that wrote it. That record's key may
differ from the table key, or may be encoded differently.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass
from typing import Any

from onceflow.engine.clients.offset_backup import QueryRoutingDirectory
from onceflow.engine.runtime.runtime import EngineRuntime, get_runtime
from onceflow.engine.tables.row_decoders import (
    RowFilter,
    VersionedRowDecoder,
    WindowBounds,
    create_row_decoder,
)
from onceflow.errors import ConfigError, Unanswered
from onceflow.http.access_control import read_token
from onceflow.http.query_api import QueryClient, StateQuery
from onceflow.ids import Partition
from onceflow.kafka.admin import KafkaAdmin
from onceflow.kafka.changelog_reader import ReaderPool, open_reader_pool
from onceflow.kafka.configuration import ClientConfig
from onceflow.limits import STATE_ROWS_MAX
from onceflow.operate.lag import read_offset_backup_topic
from onceflow.operate.state.changelog_entries import (
    ChangelogBatch,
    StateRow,
    TableChangelogSource,
    materialize_entries_from_changelog,
)
from onceflow.operate.state.changelog_rows import read_log
from onceflow.operate.state.ttl_cutoffs import fetch_ttl_cutoffs_ms

_FIRST_SERVER_ERROR_STATUS = 500
"""The lowest HTTP status code that means a server error.

After a server error, the query is sent to the next worker.
"""


@dataclass(frozen=True, slots=True)
class StateQueryResult:
    """The entries that a query found in a table.

    ``ends`` maps each partition to the changelog offset that the entries reflect. ``is_cut`` is
    true if the limit cut off further entries.
    """

    source: TableChangelogSource
    rows: list[StateRow]
    is_cut: bool
    ends: dict[int, int]


def find_state_source(runtime: EngineRuntime, table: str) -> Any:
    """Return the table or aggregate that the user has named."""
    sources = {source.name: source for source in runtime.state_registry.list_state_sources()}
    source = sources.get(table)
    if source is None:
        names = ", ".join(sorted(sources)) or "none"
        raise ConfigError(f"The application has no table {table!r}. Its tables are: {names}.")
    return source


async def find_table_changelog(app: Any, table: str, number: int | None) -> TableChangelogSource:
    """Look up a table by name, and return the information needed to read its changelog.

    ``number`` selects one partition, and None selects all partitions.
    """
    runtime = get_runtime(app)
    source = find_state_source(runtime, table)
    topic: str = source.changelog_topic_name
    with closing(KafkaAdmin(runtime.clients.config)) as admin:
        found = await admin.describe_topics([topic])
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
    cutoffs_ms = await fetch_ttl_cutoffs_ms(runtime, source, count)
    return TableChangelogSource(table, topic, create_row_decoder(source), numbers, cutoffs_ms)


def read_state_from_changelog(
    config: ClientConfig,
    source: TableChangelogSource,
    selection: RowFilter,
    limit: int,
    on_progress: Callable[[int, int], None],
    historical_ends: Mapping[Partition, int] | None = None,
) -> StateQueryResult:
    """Read up to ``limit`` table entries from the changelog, with blocking I/O.

    ``on_progress`` receives the number of records read and the number of offsets left.
    ``historical_ends`` has earlier end offsets, to read the table as it was then.

    Raises:
        OnceflowError: The matching entries of a partition do not fit into memory.
        DeserializationError, TaskCorrupted: The topic is not the changelog of this table.
    """
    rows: list[StateRow] = []
    ends: dict[int, int] = {}
    read = 0

    def read_changes(pool: ReaderPool, number: int) -> Iterator[ChangelogBatch]:
        nonlocal read
        partition, earlier = Partition(source.topic, number), read
        end = None if historical_ends is None else historical_ends.get(partition)
        for runs, last in read_log(
            pool, partition, end=end, on_progress=lambda n, left: on_progress(earlier + n, left)
        ):
            yield from ((run.keys, run.values) for run in runs)
            read += sum(map(len, runs))
            ends[number] = last

    with open_reader_pool(config) as pool:
        for number in source.numbers:
            rows += materialize_entries_from_changelog(
                source, number, read_changes(pool, number), limit + 1 - len(rows), selection
            )
            if len(rows) > limit:
                break
    return StateQueryResult(source, rows[:limit], len(rows) > limit, ends)


async def query_workers_for_table_entries(
    app: Any, source: TableChangelogSource, query: StateQuery
) -> StateQueryResult | None:
    """Query the application's workers for up to ``query.limit`` entries.

    Returns:
        None if no worker responds or interactive queries cannot be used. The caller can then read
        the changelog, which has the same entries.
    """
    runtime = get_runtime(app)
    token = read_token(runtime.context.settings.http_state_token_file, "http_state_token_file")
    # For a versioned table, workers return only the current value.
    if not token or isinstance(source.shape, VersionedRowDecoder):
        return None
    backup = await asyncio.to_thread(read_offset_backup_topic, runtime.clients.config, app.conf.id)
    workers = QueryClient(token, runtime.context.settings.http_tls_ca)
    try:
        for worker in QueryRoutingDirectory.from_metadata(backup).workers.values():
            try:
                return await _query_worker(workers, worker.url, source, query)
            except Unanswered as error:
                if error.status < _FIRST_SERVER_ERROR_STATUS:
                    raise
    finally:
        await workers.close()
    return None


async def _query_worker(
    workers: QueryClient, url: str, source: TableChangelogSource, query: StateQuery
) -> StateQueryResult:
    rows: list[StateRow] = []
    ends: dict[int, int] = {}
    next_page: str | None = ""
    while next_page is not None and len(rows) < query.limit:
        limit = min(query.limit - len(rows), STATE_ROWS_MAX)
        page = await workers.send_query(url, query._replace(limit=limit, next=next_page))
        ends |= {at["partition"]: at["offset"] for at in page["as_of"]}
        next_page = page["next"]
        for row in page["rows"]:
            window = None if row["window"] is None else WindowBounds(**row["window"])
            rows.append(StateRow(row["partition"], row["key"], window, row["value"]))
    is_cut = next_page is not None or len(rows) > query.limit
    return StateQueryResult(source, rows[: query.limit], is_cut, ends)
