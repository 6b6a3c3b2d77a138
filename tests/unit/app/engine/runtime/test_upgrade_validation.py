"""What a new version must not do while it follows the old one is refused at its start."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

import onceflow
from onceflow.decisions.rescale import Grown, Growth
from onceflow.decisions.rescale import Stage as RescaleStage
from onceflow.engine.clients.offset_backup import Positions
from onceflow.engine.runtime import upgrade_validation
from onceflow.engine.runtime.runtime import runtime_of
from onceflow.engine.runtime.upgrade_validation import refuse_moved_keys, refuse_wall_timers
from onceflow.errors import ConfigError
from onceflow.testing import TopologyDriver


def refuse(app):
    runtime = runtime_of(app)
    refuse_wall_timers(runtime.context, runtime.state_registry, "shop")


def reading(app, agent, **options):
    return app.agent(app.topic("orders", value_type=int), **options)(agent)


async def count(stream):
    async for _ in stream:
        pass


def test_timers_of_the_wall_clock():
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
async def test_tables_whose_keys_have_moved_to_new_partitions(monkeypatch, topic, first_ms):
    app = onceflow.App("shop-v2", after="shop")
    totals = app.Table("totals", default=int)

    async def total(stream):
        async for number in stream:
            totals[number] += 1

    reading(app, total)
    runtime = runtime_of(app)
    runtime.context.partition_counts["orders"] = 4

    async def growth(_):
        grown = {topic: Grown("id", before=2, count=4, first=2)}
        return Growth(RescaleStage.DONE, 1_000, grown)

    async def earliest(partitions):
        return dict.fromkeys(partitions, 0)

    monkeypatch.setattr(Positions, "growth", growth)
    runtime.clients._admin = SimpleNamespace(earliest=earliest)
    monkeypatch.setattr(
        upgrade_validation,
        "next_timestamps",
        lambda _, starts, __: dict.fromkeys(starts, first_ms),
    )
    if topic == "orders" and first_ms == 999:
        with pytest.raises(ConfigError, match="from before the rescale remain in orders"):
            await refuse_moved_keys(
                runtime.context,
                runtime.state_registry,
                runtime.graph,
                runtime.clients,
                runtime.declarations,
                "shop",
            )
    else:
        await refuse_moved_keys(
            runtime.context,
            runtime.state_registry,
            runtime.graph,
            runtime.clients,
            runtime.declarations,
            "shop",
        )


async def test_an_application_that_never_ran_cannot_be_followed(tmp_path):
    app = onceflow.App("shop-v2", after="shop", topic_partitions=1)
    reading(app, count)
    with pytest.raises(ConfigError, match="No application shop has run"):
        async with TopologyDriver(app, tmp_path):
            pass
