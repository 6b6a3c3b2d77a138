"""The program of the shop guide: one day of events matches the DuckDB results."""

from __future__ import annotations

import importlib
import json
import sys
from datetime import UTC, datetime

from day import write
from onceflow.testing import TopologyDriver
from shop_check.judge import comparable, records_of, rows_of

EVENTS = 3_000


async def test_a_day_in_the_shop_matches_the_duckdb_results(tmp_path):
    write(tmp_path, datetime(2026, 12, 20, tzinfo=UTC), EVENTS)
    sys.modules.pop("shop", None)  # its app runs once
    app = importlib.import_module("shop").app
    async with TopologyDriver(app, tmp_path / "stores", settle_s=300) as driver:
        for kind, records in records_of(tmp_path).items():
            for record in records:
                at_s = record.pop("timestamp") / 1000
                await driver.feed(f"web-{kind}", **record, timestamp=at_s)
        await driver.advance(86_400)
        for table, expected in rows_of(tmp_path).items():
            rows = [json.loads(row.value).values() for row in driver.outputs(f"sink-{table}")]
            assert comparable(rows) == expected, table
