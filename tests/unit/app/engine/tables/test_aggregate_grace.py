"""Columnar aggregates with a grace period: final results and late records."""

from __future__ import annotations

import json

import pytest

import onceflow
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import ConfigError
from onceflow.testing import TopologyDriver


def make_app(size=60, step=None, grace=10):
    app = onceflow.App("shop", topic_partitions=1)
    orders = app.topic("orders", key_type=str, value_serializer="json")
    outputs = [app.topic(name, key_type=bytes, value_serializer="raw") for name in ("now", "told")]
    totals = app.windowed_aggregate(
        "totals",
        onceflow.Windows(size, step, grace=grace, late="orders-late"),
        value="cents",
        aggregates=("count", "sum", "mean"),
        output=[outputs[0], onceflow.Output(outputs[1], emit="final")],
    )

    @app.agent(orders)
    async def add(stream):
        async for batch in stream.batches():
            totals.update(batch)

    return app


def found(driver, topic):
    return [(each.key.decode(), json.loads(each.value)) for each in driver.outputs(topic)]


async def feed(driver, key, cents, at):
    await driver.feed("orders", {"cents": cents}, key=key, timestamp=at)


async def test_a_window_is_emitted_once_when_it_closes_even_without_another_record(tmp_path):
    app = make_app()
    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, "a", 7, 1000.0)
        await feed(driver, "b", 0.5, 1010.0)
        await driver.settle()
        await feed(driver, "a", 2, 1001.0)
        await driver.advance(19.999)
        assert found(driver, "told") == []
        assert [value["n"] for _, value in found(driver, "now")] == [1, 1, 2]
        await driver.advance(0.001)
        assert sorted(found(driver, "told")) == [
            ("a@960000", {"n": 2, "sum": 9, "mean": 4.5}),
            ("b@960000", {"n": 1, "sum": 0.5, "mean": 0.5}),
        ]
        await driver.advance(1000)
        assert len(found(driver, "told")) == 2


async def test_a_record_that_is_late_for_some_windows_counts_in_the_others(tmp_path):
    app = make_app(size=60, step=30)
    async with TopologyDriver(app, tmp_path) as driver:
        for cents, at in ((1, 1000.0), (2, 1020.0)):
            await feed(driver, "a", cents, at)
            await driver.settle()
        for cents, at in ((4, 985.0), (8, 900.0)):
            await feed(driver, "a", cents, at)
        await driver.settle()
        await driver.advance(600)
        assert [(key, value["sum"]) for key, value in found(driver, "told")] == [
            ("a@960000", 5),
            ("a@990000", 3),
            ("a@1020000", 2),
        ]
        late = driver.outputs("orders-late")
        assert [json.loads(each.value)["cents"] for each in late] == [4, 8]
        names = "table", "offset", "windows"
        assert [[dict(e.headers)[f"onceflow-late-{name}"] for name in names] for e in late] == [
            [b"totals", b"2", b"[[930.0,989.999]]"],
            [b"totals", b"3", b"[[870.0,929.999],[900.0,959.999]]"],
        ]
        get_runtime(app).measure()
        metrics = get_runtime(app).context.metrics.render_prometheus().decode()
        assert 'onceflow_late_records_total{store="totals"} 2.0' in metrics


@pytest.mark.parametrize(
    ("windows", "output", "why"),
    [
        (onceflow.Windows(60, grace=-1), None, "grace must not be negative"),
        (onceflow.Windows(60, grace=1, expires=1), None, "cannot be combined with expires"),
        (onceflow.Windows(60, grace=1, timestamp="ts"), None, "cannot be combined with timestamp"),
        (onceflow.Windows(60, late="late"), None, "Set grace="),
        (onceflow.Windows(60), onceflow.Output("t", emit="final"), "Set grace="),
        (onceflow.Windows(60), onceflow.Output("t", emit="often"), "'changes' or 'final'"),
        (onceflow.Windows(60), ["one", "two"], "the same emit= mode"),
    ],
)
def test_unsupported_aggregate_options_are_rejected(windows, output, why):
    with pytest.raises(ConfigError, match=why):
        onceflow.App("refused").windowed_aggregate("totals", windows, output=output)
