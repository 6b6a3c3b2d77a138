"""The join queries and the single-record query, over an in-memory log.

DuckDB verifies their output. `make nexmark` runs queries on a real Kafka, with workers that are
killed.
"""

from __future__ import annotations

import pyarrow as pa
import pyarrow.parquet as pq
from confluent_kafka import murmur2

from nexmark_check.generator import Flow, Generator, documents
from nexmark_check.judge import JOINS, Judge
from nexmark_check.publishing import KEYS
from nexmark_check.running import EXAMPLES
from onceflow.testing import TopologyDriver

EVENTS, GROUP, RATE = 5_000, 1_000, 100
PARTITIONS = 4
PROGRAMS = {**{name: name for name in JOINS}, "one_by_one": "q1"}
"""The query that each comes to."""


async def test_programs_match_the_duckdb_results(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(EXAMPLES)
    monkeypatch.setenv("NEXMARK_QUERIES", ",".join(PROGRAMS))
    monkeypatch.setenv("NEXMARK_BIDS", "nexmark-bid")
    from nexmark_check.every import app  # noqa: PLC0415 - it reads the environment

    events = Generator(Flow.of_a_night(EVENTS, group=GROUP, rate=RATE)).events(0, EVENTS)
    async with TopologyDriver(app, tmp_path / "stores", settle_s=300) as driver:
        for kind, table in events.items():
            placed = table.append_column("pos", pa.array(range(len(table))))
            pq.write_table(placed, tmp_path / f"{kind}.parquet")
            topics = [f"nexmark-{kind}{f'-{name}' * (kind == 'bid')}" for name in PROGRAMS]
            keys, times = (table[name].to_pylist() for name in (KEYS[kind], "date_time"))
            for key, value, at_ms in zip(keys, documents(table), times, strict=True):
                text = b"%d" % key
                place = {"key": text, "partition": murmur2(text, PARTITIONS)}
                for topic in dict.fromkeys(topics):
                    await driver.feed(topic, value, **place, timestamp=at_ms / 1000)
        await driver.advance(86_400)
        found = {name: driver.outputs(f"nexmark-{name.replace('_', '-')}") for name in PROGRAMS}
    judge = Judge(tmp_path)
    for name, rows in found.items():
        verdict = judge.documents(PROGRAMS[name], [(row.key, row.value) for row in rows])
        assert verdict.rows, name
        assert verdict.is_equal, "\n".join([name, str(verdict), *verdict.examples])
