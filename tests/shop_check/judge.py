"""What has to come of a day in the shop of the guide, computed by DuckDB from the same files."""

from __future__ import annotations

import json
import sqlite3
from collections import Counter
from contextlib import closing
from datetime import UTC, datetime

import duckdb

from harness.databases.postgres_server import run_sql

KEYS = {"customers": "customer", "orders": "order", "payments": "order", "clicks": "customer"}
"""The kinds of events, and the field that the records of each are keyed by."""

PAID = """orders."order" = payments."order"
    and payments.moment between orders.moment and orders.moment + interval 15 minute"""

QUERIES = {
    "sales": """
        select country, time_bucket(interval 5 minute, orders.moment), sum(cents)::bigint
        from orders asof join customers
            on orders.customer = customers.customer and orders.moment >= customers.moment
        group by all""",
    "visits": """
        with pauses as (
            select *, moment - lag(moment) over (partition by customer order by moment) as pause
            from clicks),
        numbered as (
            select *, count(*) filter (pause is null or pause > interval 30 minute)
                over (partition by customer order by moment) as visit
            from pauses)
        select customer, min(moment), count(*) from numbered group by customer, visit""",
    "settled": f'select orders."order", customer, orders.cents from orders join payments on {PAID}',
    "reminders": f"""
        select "order", 'review' from payments union all
        select "order", 'payment' from orders anti join payments on {PAID}""",
}
"""The rows of each table."""


def records_of(directory):
    """The events of each kind as ``Producer.produce`` takes them, in the order of their coming."""
    return {
        kind: [
            _record(line, key) for line in (directory / f"{kind}.jsonl").read_text().splitlines()
        ]
        for kind, key in KEYS.items()
    }


def _record(line, key):
    event = json.loads(line)
    timestamp_ms = round(datetime.fromisoformat(event["at"]).timestamp() * 1000)
    return {"key": event[key], "value": line.encode(), "timestamp": timestamp_ms}


def rows_of(directory):
    """The rows that each table must have, sorted."""
    with duckdb.connect() as database:
        for kind in KEYS:
            found = f"select *, \"at\"::timestamp as moment from '{directory}/{kind}.jsonl'"
            database.execute(f"create table {kind} as {found}")
        return {name: sorted(database.execute(query).fetchall()) for name, query in QUERIES.items()}


def judged(directory, dsn, file):
    """Compare the rows of the databases; returns how many are missing or too many in each table."""
    found = {name: run_sql(dsn, f"SELECT * FROM {name}") for name in ("sales", "visits", "settled")}
    with closing(sqlite3.connect(file)) as database:
        found["reminders"] = database.execute("SELECT * FROM reminders").fetchall()
    differences = {}
    for name, expected in rows_of(directory).items():
        rows, wanted = Counter(comparable(found[name])), Counter(expected)
        if count := (rows - wanted).total() + (wanted - rows).total():
            differences[name] = count
    return differences


def comparable(rows):
    """Rows as a driver or a database shows them, sorted, with times as DuckDB has them."""
    return sorted(tuple(map(_plain, row)) for row in rows)


def _plain(value):
    if isinstance(value, str) and value[4:5] == "-":
        value = datetime.fromisoformat(value)
    return value.astimezone(UTC).replace(tzinfo=None) if isinstance(value, datetime) else value
