"""How long a store may go without updates before its changelog could have dropped tombstones."""

from __future__ import annotations

import pytest

from harness.driver.table_driver import make_app
from onceflow.engine.stores.store_manager import DELETE_RETENTION_MS, find_delete_retention_ms

WEEK_MS = 7 * DELETE_RETENTION_MS


@pytest.mark.parametrize(
    ("kept_ms", "shortest_ms"),
    [
        ({}, DELETE_RETENTION_MS),
        ({"a": WEEK_MS, "b": 2 * WEEK_MS}, WEEK_MS),
        ({"a": WEEK_MS}, DELETE_RETENTION_MS),
        ({"a": 60_000, "b": WEEK_MS}, 60_000),
    ],
)
def test_the_changelog_with_the_shortest_tombstone_retention_decides(kept_ms, shortest_ms):
    app = make_app()
    tables = [app.Table("a"), app.Table("b")]
    configs = {
        table.changelog_topic_name: {"delete.retention.ms": str(kept_ms[table.name])}
        for table in tables
        if table.name in kept_ms
    }
    assert find_delete_retention_ms(tables, configs) == shortest_ms
