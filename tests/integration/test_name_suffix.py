"""``--into``: a copy of an application reprocesses all input and writes to separate outputs."""

from __future__ import annotations

import json
import sqlite3
from contextlib import closing

import pytest
from confluent_kafka.admin import AdminClient, NewTopic

from harness.workers.app_workers import Program

pytestmark = pytest.mark.kafka

SOURCE = """
    import os, onceflow
    from onceflow.sinks import Files, SQLite

    place = os.environ["PLACE"]
    app = onceflow.App(place, broker=os.environ["BROKER"], topic_partitions=1)
    orders = app.topic(place + "-in", key_type=str, value_type=int)
    doubled = app.topic(place.upper(), key_type=str, value_type=int)
    sums = app.topic(place.upper() + "-sums", value_serializer="json")
    total = app.Table("total", default=int)
    rows = [Files("files"), SQLite("rows.db", table="rows", create_table={"number": "integer"})]

    @app.agent(orders)
    async def double(stream):
        async for key, number in stream.items():
            await doubled.send(key=key, value=number * int(os.environ["FACTOR"]))

    @app.agent(doubled, sink=rows)
    async def count(stream):
        async for number in stream:
            total["all"] += number
            await app.send(place.upper() + "-named", value=number)
            await sums.send(value=total["all"])
            yield {"number": number}
"""


def test_a_second_application_reads_the_same_input_and_shares_nothing_else(tmp_path, kafka, unique):
    place = unique("elsewhere")
    program = Program(tmp_path, SOURCE, bootstrap=kafka.bootstrap, app_id=place)
    kafka_admin = AdminClient({"bootstrap.servers": kafka.bootstrap})
    kafka_admin.create_topics([NewTopic(f"{place}-in", 1, 1)])[f"{place}-in"].result()
    program.send(f"{place}-in", [(b"k", b"%d" % n, 0, None) for n in (1, 2, 3)])
    for name, factor, options in (("plain", "2", ""), ("other", "3", "--into _v2")):
        worker = program.run(name, PLACE=place, FACTOR=factor, OPTIONS=options)
        assert worker.wait() == 0, worker.tail()
    for end, factor in (("", 2), ("_v2", 3)):
        numbers = [factor, factor * 2, factor * 3]
        named = program.read(f"{place.upper()}-named{end}")
        assert [int(value) for _, _, value in named] == numbers
        sums = program.read(f"{place.upper()}-sums{end}")
        assert [json.loads(value) for _, _, value in sums] == [factor, factor * 3, factor * 6]
        with closing(sqlite3.connect(tmp_path / "rows.db")) as rows:
            found = rows.execute(f'select number from "rows{end}"').fetchall()
        assert [number for (number,) in found] == numbers
        lines = [p.read_text() for p in (tmp_path / f"files{end}").glob("*.jsonl")]
        assert [json.loads(line)["number"] for line in "".join(lines).splitlines()] == numbers
