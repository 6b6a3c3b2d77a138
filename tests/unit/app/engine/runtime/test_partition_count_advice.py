"""Advice for a stream and a table with different partition counts."""

from __future__ import annotations

from contextlib import nullcontext

import pytest

import onceflow
from harness.hidden_references import hide
from onceflow.engine.runtime.program_checks import check_partition_counts
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.runtime.topology_description import describe_topology
from onceflow.errors import ConfigError
from onceflow.testing import TopologyDriver

KEYS = [f"item{number}" for number in range(12)]
ADVICE = ["partition_counts_differ:prices"]


def create(form, kind):  # noqa: C901 - one agent for each form
    app, seen = onceflow.App("shop", topic_partitions=2), {}
    prices = getattr(app, kind)("prices").follow(app.topic("changes", key_type=str, partitions=3))
    get_prices = hide(prices)

    async def direct(stream):
        async for item in stream:
            seen[item] = prices.get(item)

    async def grouped(stream):
        async for item in stream.group_by(str, name="item"):
            seen[item] = prices.get(item)

    async def aligned(stream):
        async for item in stream.group_by(str, name="item", partitions=3):
            seen[item] = prices.get(item)

    async def ask(item):
        return (await prices.lookup(item)).value

    async def query(stream):
        async for item, price in stream:
            seen.setdefault(item, price)

    async def hidden(stream):
        async for item in stream:
            seen[item] = get_prices().get(item)

    agents = {each.__name__: each for each in (direct, grouped, aligned, query, hidden)}
    options = {"ahead": ask, "uses": [prices]} if form == "query" else {}
    app.agent(app.topic("sales", key_type=str, partitions=2), name="value", **options)(agents[form])
    return app, seen


def list_advice(app):
    found = get_runtime(app).context.diagnostics.found
    return [each.selector for each in found if each.name == "partition_counts_differ"]


@pytest.mark.parametrize(
    ("form", "kind", "at_start"),
    [
        ("direct", "Table", ADVICE),
        ("grouped", "Table", []),
        ("hidden", "Table", []),
        ("aligned", "Table", []),
        ("query", "Table", []),
        ("direct", "GlobalTable", []),
    ],
)
async def test_a_program_is_refused_exactly_if_its_lookups_would_miss(
    tmp_path, form, kind, at_start
):
    checked, _ = create(form, kind)
    describe_topology(get_runtime(checked))
    check_partition_counts(get_runtime(checked))
    app, seen = create(form, kind)
    assert list_advice(checked) == at_start
    is_refused = kind == "Table" and form in {"direct", "hidden"}
    with pytest.raises(ConfigError, match=ADVICE[0]) if is_refused else nullcontext():
        async with TopologyDriver(app, tmp_path) as driver:
            for name in "changes", "sales":
                await driver.feed_many(name, zip(KEYS, KEYS, strict=True))
                await driver.settle()
    assert len(seen) == (0 if is_refused else len(KEYS))
    assert None not in seen.values()
