"""Sinks, which write to real databases and files."""

from __future__ import annotations

import sqlite3
import uuid
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import closing
from functools import partial
from typing import Any

from bench.features.case import Case, Program, Run, Stream
from onceflow import sinks

COLUMNS = {"id": "bigint", "cents": "bigint", "customer": "text"}
SELECT = "SELECT id, cents, customer FROM {}"

type Row = tuple[int, int, str]


def write_rows(
    run: Run, sink: Any, read: Callable[[], Iterable[Row]], *, is_upsert: bool = False
) -> Program:
    @run.app.agent(run.source, sink=[sink])
    async def store(stream: Stream) -> AsyncIterator[dict[str, Any]]:
        async for value in stream:
            yield value

    rows = [tuple(order.value.values()) for order in run.orders]
    expected = sorted({row[-1]: row for row in rows}.values()) if is_upsert else rows
    return Program(lambda _: sorted(read()) == expected)


def write_sqlite(run: Run, key: list[str] | None = None) -> Program:
    path = run.directory / "rows.db"

    def read() -> list[Row]:
        with closing(sqlite3.connect(path)) as database:
            return database.execute(SELECT.format("t")).fetchall()

    sink = sinks.SQLite(str(path), table="t", create_table=COLUMNS, key=key)
    return write_rows(run, sink, read, is_upsert=bool(key))


def write_postgresql(run: Run, key: list[str] | None = None) -> Program:
    table = f"t{uuid.uuid4().hex}"

    def read() -> list[Row]:
        import psycopg  # noqa: PLC0415 - only these cases need it

        with psycopg.connect(run.postgresql_dsn) as database:
            return database.execute(SELECT.format(table)).fetchall()

    sink = sinks.PostgreSQL(run.postgresql_dsn, table=table, create_table=COLUMNS, key=key)
    return write_rows(run, sink, read, is_upsert=bool(key))


def write_files(run: Run, suffix: str, **options: Any) -> Program:
    folder = run.directory / "rows"

    def read() -> list[Row]:
        import duckdb  # noqa: PLC0415 - it starts threads, so it must follow the fork

        return duckdb.sql(SELECT.format(f"'{folder}/**/*.{suffix}'")).fetchall()

    return write_rows(run, sinks.Files(str(folder), roll_interval_s=0, **options), read)


write_parquet = partial(
    write_files,
    suffix="parquet",
    format="parquet",
    schema={"id": int, "cents": int, "customer": str},
)
_POSTGRESQL = Case("postgresql", "a PostgreSQL sink", write_postgresql, needs_postgresql=True)

CASES = (
    Case("sqlite", "an SQLite sink", write_sqlite),
    Case("sqlite_upsert", "the same with key=", partial(write_sqlite, key=["customer"])),
    _POSTGRESQL,
    _POSTGRESQL.vary("postgresql_upsert", "the same with key=", key=["customer"]),
    Case("files_json", "JSON Lines files", partial(write_files, suffix="jsonl")),
    Case("files_parquet", "Parquet files", write_parquet),
    Case(
        "files_100_directories",
        "the same in 100 directories",
        partial(write_parquet, partition_by="cents"),
    ),
)
