"""A year of real flights, counted per local day and month while workers are killed."""

from __future__ import annotations

import json
import shutil
import zipfile
from collections import Counter
from datetime import datetime
from itertools import product
from zoneinfo import ZoneInfo

import duckdb
import pytest
from confluent_kafka import ConsumerGroupTopicPartitions
from confluent_kafka.admin import AdminClient, NewTopic

from harness.waiting import until
from harness.workers.app_workers import Program
from onceflow.demo.input_producer import (
    encode_flights,
    find_data_directory,
    read_flights,
    sort_for_publishing,
)
from onceflow.kafka.partitioner import partition_for

pytestmark = [pytest.mark.faults, pytest.mark.kafka, pytest.mark.long]

ZONES = {"berlin": "Europe/Berlin", "paulo": "America/Sao_Paulo", "kolkata": "Asia/Kolkata"}
"""In Sao Paulo, 20 October 2013 had no midnight."""
SERIES = [*product(ZONES, ("day", "month"))]
FLIGHTS, PARTITIONS, KILLS = 336_776, 4, 12

SOURCE = """
import os

import onceflow

name = os.environ["APP"]
app = onceflow.App(name, broker=os.environ["BROKER"], topic_partitions=%d, web_enabled=False)
flights = app.topic(f"{name}-flights", key_type=str, value_serializer="json")
late = app.topic(f"{name}-late")
GRACE_S = 3 * 3600  # Flights are up to two hours out of order.


def declare(city, zone, unit):
    counts = app.topic(f"{name}-table-{city}-{unit}", key_type=str, value_serializer="json")
    totals = app.topic(f"{name}-batch-{city}-{unit}", key_type=bytes, value_serializer="raw")

    async def report(key, count):
        route, (start, end) = key
        await counts.send(key=f"{route}@{start * 1000:.0f}", value={"n": count, "end": end})

    table = app.Table(f"{city}-{unit}", default=int, on_window_close=report, late=late)
    aggregate = app.windowed_aggregate(
        f"{city}-{unit}-totals",
        onceflow.Windows(size=unit, zone=zone, grace=GRACE_S, late=late),
        aggregates=("count",),
        output=onceflow.Output(totals, emit="final"),
    )
    return table.tumbling(unit, zone=zone, grace=GRACE_S), aggregate


declared = [declare(*each, unit) for each in %r.items() for unit in ("day", "month")]
tables, aggregates = zip(*declared)


@app.agent(flights)
async def count(stream):
    async for route, _ in stream.items():
        for table in tables:
            table[route] += 1


@app.agent(flights)
async def count_batches(stream):
    async for batch in stream.batches():
        for aggregate in aggregates:
            aggregate.update(batch)
"""

DEPARTURES = """
CREATE TABLE departures AS
SELECT origin || '-' || carrier AS route, time_hour::TIMESTAMPTZ + to_minutes(minute) AS scheduled
FROM read_csv(?, header = true, nullstr = 'NA', types = {'time_hour': 'VARCHAR'})
"""
COUNTS = """
SELECT route, date_trunc(?, scheduled AT TIME ZONE ?)::DATE, count(*) FROM departures GROUP BY ALL
"""


def count_with_duckdb(directory):
    """Return the rows of each series. DuckDB has its own time zone database, that of ICU."""
    with zipfile.ZipFile(find_data_directory() / "flights.csv.zip") as archive:
        path = archive.extract("flights.csv", directory)
    with duckdb.connect(config={"autoinstall_known_extensions": False}) as database:
        database.execute(DEPARTURES, [path])
        return {
            (city, unit): sorted(database.execute(COUNTS, [unit, ZONES[city]]).fetchall())
            for city, unit in SERIES
        }


def count_committed(admin, group):
    [response] = admin.list_consumer_group_offsets([ConsumerGroupTopicPartitions(group)]).values()
    return sum(max(0, each.offset) for each in response.result().topic_partitions)


def publish_and_kill(program, admin):
    """Publish the year in portions, and kill a worker in each. Return the lag after each kill."""
    flights = sort_for_publishing(read_flights(find_data_directory()), seed=0)
    rows = [
        (each.key, each.value, partition_for(each.key, PARTITIONS), each.timestamp_ms)
        for each in encode_flights(flights)
    ]
    workers, lags = [program.start(name) for name in "ab"], []

    def wait_for_offsets(total):
        def is_reached():
            assert all(each.running for each in workers)
            return count_committed(admin, program.app_id) >= total

        until(is_reached, program.tails)

    for worker in workers:
        worker.wait_ready()
    for turn in range(KILLS):
        first, end = FLIGHTS * turn // KILLS, FLIGHTS * (turn + 1) // KILLS
        program.send(f"{program.app_id}-flights", rows[first:end])
        wait_for_offsets(first + 1)
        (victim := workers[turn % 2]).kill()
        victim.wait_killed()
        lags.append(end - count_committed(admin, program.app_id))
        if turn % 5 == 4:
            shutil.rmtree(victim.directory)
        workers[turn % 2] = program.start(victim.name)
    wait_for_offsets(FLIGHTS)
    workers[-1].wait_ready()
    assert [each.stop() for each in workers] == [0, 0]
    return lags


def read_windows(program, api, city, unit):
    """Return the route, the start in seconds, and the value of each result."""
    records = program.read(f"{program.app_id}-{api}-{city}-{unit}", PARTITIONS)
    results = ((*key.decode().split("@"), json.loads(value)) for _, key, value in records)
    return [(route, int(start_ms) / 1000, value) for route, start_ms, value in results]


@pytest.mark.timeout(1800)
def test_flights_per_local_day_and_month_equal_duckdb_under_kills(kafka, unique, tmp_path):
    expected, name = count_with_duckdb(tmp_path), unique("calendar")
    assert {sum(row[2] for row in rows) for rows in expected.values()} == {FLIGHTS}
    admin = AdminClient({"bootstrap.servers": kafka.bootstrap})
    outputs = [f"{api}-{city}-{unit}" for api in ("table", "batch") for city, unit in SERIES]
    topics = [NewTopic(f"{name}-{each}", PARTITIONS) for each in ("flights", "late", *outputs)]
    for created in admin.create_topics(topics).values():
        created.result()
    source = SOURCE % (PARTITIONS, ZONES)
    program = Program(tmp_path, source, bootstrap=kafka.bootstrap, app_id=name)
    try:
        lags = publish_and_kill(program, admin)
        assert program.run("last", OPTIONS="--close-all").wait() == 0, program.tails()
    finally:
        program.stop_all()
    print(f"{FLIGHTS} flights, {KILLS} kills with the lags {lags}")
    assert any(lags)

    assert program.read(f"{name}-late", PARTITIONS) == []
    for api, (city, unit) in product(("table", "batch"), SERIES):
        zone, windows = ZoneInfo(ZONES[city]), read_windows(program, api, city, unit)
        rows = [(r, datetime.fromtimestamp(at, zone).date(), each["n"]) for r, at, each in windows]
        assert sorted(rows) == expected[city, unit], (api, city, unit)
        print(f"{api}, {zone}, per {unit}: {len(rows)} results equal DuckDB's")
        if (api, unit) == ("table", "day"):
            days = {(start, each["end"]) for _, start, each in windows}
            hours = Counter(round((end - start) / 3600) for start, end in days)
            assert (hours[23], hours[25]) == ((0, 0) if city == "kolkata" else (1, 1))
