"""A new window type needs one class and one registration."""

from __future__ import annotations

import pytest

import onceflow
from onceflow.decisions.upgrade.table_manifest import ShadowTablePlan, TableTreatment
from onceflow.engine.context.worker_context import get_context
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.stores.window_type import WindowType
from onceflow.engine.tables.table import WINDOW_TYPES
from onceflow.engine.upgrade.manifest import build_table_definitions
from onceflow.operate.dlq.late_records import compute_late_threshold_ms
from onceflow.operate.upgrade.table_comparison import get_window_lookback_ms, select_row_decoder
from onceflow.testing import TopologyDriver

T0 = 1_766_361_600


class TrailingWindowType(WindowType):
    """Tumbling windows whose queries include the windows of the previous two minutes."""

    name = "trailing windows"
    lookback_trait = "trail"
    lookback_ms = 120_000

    def manifest_traits(self):
        return {"trail": f"{self.lookback_ms} ms"}

    def query_results(self, rows, at_ms):
        return [rows[-1]._replace(value=sum(row.value for row in rows))]


@pytest.fixture
def app(monkeypatch):
    monkeypatch.setitem(WINDOW_TYPES, TrailingWindowType.name, TrailingWindowType)
    app = onceflow.App("shop")
    spent = app.Table("spent", default=int).tumbling(60, grace=600)
    spent.table.set_kind(spent.table.kind._replace(window_type=TrailingWindowType()))

    @app.agent(app.topic("orders", key_type=str, value_type=int))
    async def add(stream):
        async for customer, cents in stream.items():
            spent[customer] += cents

    return app


async def test_interactive_queries_use_a_new_window_type(app, tmp_path):
    async with TopologyDriver(app, tmp_path) as driver:
        for minute, cents in enumerate((1, 20, 300, 4000)):
            await driver.feed("orders", cents, key="ann", timestamp=T0 + 60 * minute)
        await driver.settle()
        assert (await app.tables["spent"].lookup("ann", window=T0 + 180)).value == 4320


def test_upgrades_and_dead_letter_replay_use_a_new_window_type(app):
    app.finalize()
    definition = build_table_definitions(get_context(app), get_runtime(app).state_registry)["spent"]
    assert definition.traits.items() >= {"kind": "trailing windows", "trail": "120000 ms"}.items()
    plan = ShadowTablePlan(TableTreatment.REBUILT, definition)
    assert get_window_lookback_ms(plan) == 120_000
    assert select_row_decoder(plan, []) is not None
    assert compute_late_threshold_ms(app.tables["spent"], (T0 + 600) * 1000) == T0 * 1000
