"""How long a store may stand still before its changelog could have forgotten deleted rows."""

from __future__ import annotations

import pytest

from harness.driver.table_driver import make_app
from onceflow.engine.stores.store_manager import DELETE_RETENTION_MS, check_changelogs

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
def test_the_changelog_that_forgets_first_decides(kept_ms, shortest_ms):
    app = make_app()
    tables = [app.Table("a"), app.Table("b")]
    configs = {
        table.changelog_topic_name: {"delete.retention.ms": str(kept_ms[table.name])}
        for table in tables
        if table.name in kept_ms
    }
    assert check_changelogs(tables, configs, "kafka:9092") == shortest_ms
