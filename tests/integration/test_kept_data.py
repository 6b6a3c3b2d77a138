"""Data from an earlier version is fully readable: stores, changelogs, offsets, sinks and
coordinator.

The archive of 0.1.0 contains the files of a broker and of a stopped worker, written on that
release by the program below. When a format gets a new version, add an archive of the preceding
release.
"""

from __future__ import annotations

import json
import re
import shutil
import sqlite3
from contextlib import closing

import pytest

from harness.releases.stored_data import archived_kafka, unpack
from harness.workers.app_workers import Program
from onceflow.state.coordinator_token import ensure_token_file
from onceflow.supervisor.embedded_coordinator import (
    build_coordinator_directory_args,
    run_embedded_coordinator,
)

pytestmark = pytest.mark.kafka

SOURCE = """
    import os

    import faust

    import onceflow
    from onceflow.sinks import Files, SQLite


    class Order(faust.Record):
        customer: str
        cents: int


    app = onceflow.App(
        "kept",
        broker=os.environ["BROKER"],
        topic_partitions=2,
        consumer_auto_offset_reset="earliest",
    )
    orders = app.topic("kept-orders", key_type=str, value_type=Order)
    results = app.topic("kept-results", value_serializer="json", partitions=1)
    sums = app.topic("kept-sums", key_type=bytes, value_serializer="raw", partitions=2)
    totals = app.Table("totals", default=int)
    last = app.Table("last", value_type=Order)
    raw = app.Table("raw", key_type=bytes, default=int)
    hourly = app.Table("hourly", default=int).tumbling(3600.0, expires=1e9)
    tags = app.SetTable("tags", per_partition=True)
    latest = app.GlobalTable("latest", default=int)
    spent = app.windowed_aggregate(
        "spent", 3600.0, key="customer", value="cents", aggregates=("count", "sum"), output=sums
    )
    columns = {"customer": "text", "cents": "integer"}
    rows = SQLite("rows.db", table="rows", key=["customer"], create_table=columns)
    files = Files("files", roll_rows=5)


    @app.agent(orders, name="add", sink=[rows, files], on_error="dead_letter")
    async def add(stream):
        async for order in stream:
            if order.cents < 0:
                raise ValueError("cents below zero")
            name = order.customer
            totals[name] += order.cents
            last[name] = order
            raw[name.encode()] += 1
            latest[name] = order.cents
            hourly[name] += 1
            counted = [totals[name], raw[name.encode()], hourly[name].current()]
            await results.send(value=[name, *counted, last[name].cents])
            yield {"customer": name, "cents": totals[name]}


    @app.agent(orders, name="regroup", on_error="dead_letter")
    async def regroup(stream):
        async for order in stream.group_by(Order.customer):
            tags["all"].add(order.customer)


    @app.agent(orders, name="columns", concurrency=1)
    async def sum_up(stream):
        async for batch in stream.batches():
            spent.update(batch)
"""


def order(number):
    """The next order of one of three customers; twelve of them are in the archive."""
    name = f"c{number % 3}"
    value = json.dumps({"customer": name, "cents": number}).encode()
    return name.encode(), value, None, 1_700_000_000_000 + number * 1000


@pytest.fixture
def place(tmp_path):
    unpack("0.1.0", tmp_path)
    return tmp_path


@pytest.mark.parametrize(
    "has_stores", [True, pytest.param(False, marks=pytest.mark.long)], ids=["stores", "changelogs"]
)
def test_a_worker_resumes_from_data_stored_by_an_earlier_version(place, has_stores):
    if not has_stores:
        shutil.rmtree(place / "kept-data" / "v1")
    coordinator = run_embedded_coordinator(
        build_coordinator_directory_args(place / "kept-data" / "coordinator")
    )
    with archived_kafka(place) as kafka, coordinator as address:
        program = Program(place, SOURCE, bootstrap=kafka.bootstrap, app_id="kept", static=True)
        try:
            worker = program.start(
                "kept-data",
                ONCEFLOW_COORDINATOR=address,
                ONCEFLOW_COORDINATOR_TOKEN_FILE=str(
                    ensure_token_file(place / "kept-data" / "coordinator")
                ),
            )
            worker.wait_log("task_restored")
            program.send("kept-orders", [order(number) for number in (13, 14, 15)])
            rows = program.wait_values("kept-results", 15)
            worker.stop()
        finally:
            program.stop_all()
    results = [json.loads(value) for _, _, value in rows[12:]]
    # Customer, total, rows under a key of bytes, rows in the hour, last order.
    assert sorted(results) == [["c0", 33, 5, 5, 15], ["c1", 35, 5, 5, 13], ["c2", 40, 5, 5, 14]]
    replayed = re.findall(r"task_restored.*?\"records\":\s*(\d+)", worker.log())
    assert any(map(int, replayed)) is not has_stores, replayed
    with closing(sqlite3.connect(place / "rows.db")) as database:
        found = database.execute("SELECT customer, cents FROM rows ORDER BY customer").fetchall()
    assert found == [("c0", 33), ("c1", 35), ("c2", 40)]
    assert sum(path.read_text().count("\n") for path in place.glob("files/*.jsonl")) == 15
