"""Features that a new version cannot use in shadow mode are rejected at its start."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

import onceflow
from onceflow.engine.metadata.store import NO_METADATA
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.upgrade import table_rebuild_checks
from onceflow.engine.upgrade.rescale_history import InputRescale
from onceflow.engine.upgrade.table_rebuild_checks import (
    check_no_input_before_rescale,
    check_no_wall_timers,
)
from onceflow.errors import ConfigError
from onceflow.testing import TopologyDriver


def refuse(app):
    runtime = get_runtime(app)
    check_no_wall_timers(runtime.context, runtime.state_registry, "shop")


def reading(app, agent, **options):
    return app.agent(app.topic("orders", value_type=int), **options)(agent)


async def count(stream):
    async for _ in stream:
        pass


def test_wall_clock_timers_are_rejected():
    app = onceflow.App("shop-v2", after="shop")
    reading(app, count)
    refuse(app)

    async def remind(key):
        del key

    app.Timers("reminders", on_due=remind, clock="wall")
    with pytest.raises(ConfigError, match="reminders"):
        refuse(app)


@pytest.mark.parametrize("topic", ["orders", "others"])
@pytest.mark.parametrize("first_ms", [999, 1_000, None])
async def test_input_with_records_from_before_a_rescale_is_rejected(monkeypatch, topic, first_ms):
    app = onceflow.App("shop-v2", after="shop")
    totals = app.Table("totals", default=int)

    async def total(stream):
        async for number in stream:
            totals[number] += 1

    reading(app, total)
    runtime = get_runtime(app)

    async def find_rescales(_context, _clients, _creator, topics, _positions):
        return {topic: [InputRescale("shop", [2, 4], 2, 1_000)]} if topic in topics else {}

    async def earliest(partitions):
        return dict.fromkeys(partitions, 0)

    monkeypatch.setattr(table_rebuild_checks, "find_input_rescales", find_rescales)
    runtime.clients._admin = SimpleNamespace(fetch_start_offsets=earliest)
    monkeypatch.setattr(
        table_rebuild_checks,
        "fetch_next_timestamps",
        lambda _, starts, __: dict.fromkeys(starts, first_ms),
    )
    tables = runtime.state_registry.list_tables()
    checked = check_no_input_before_rescale(
        runtime.context, tables, runtime.graph, runtime.clients, runtime.topic_creator, NO_METADATA
    )
    if topic == "orders" and first_ms == 999:
        with pytest.raises(ConfigError, match="from before the rescale remain in orders"):
            await checked
    else:
        await checked


async def test_an_application_that_never_ran_cannot_be_upgraded_from(tmp_path):
    app = onceflow.App("shop-v2", after="shop", topic_partitions=1)
    reading(app, count)
    with pytest.raises(ConfigError, match="No application shop has run"):
        async with TopologyDriver(app, tmp_path):
            pass
