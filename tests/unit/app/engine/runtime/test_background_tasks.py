"""Background tasks and the status of a worker follow the role of its version."""

from __future__ import annotations

import asyncio

import mode

import onceflow
from onceflow.decisions.upgrade.cutover import UpgradeRole, UpgradeStage
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.http.status_page import render_status_page
from onceflow.observe.metric_definitions import UPGRADE_ROLE
from onceflow.testing import TopologyDriver


def shop():
    app = onceflow.App("shop-v2", topic_partitions=1)

    @app.agent(app.topic("orders"))
    async def count(stream):
        async for _ in stream:
            pass

    return app


def assume(app, stage, other=""):
    succession = get_runtime(app).context.upgrade
    succession.latest_role = UpgradeRole(stage, other, succession.latest_role.number + 1)
    succession.adopt_latest_role()


async def test_the_tasks_of_the_leader_run_only_while_its_version_is_active(tmp_path):
    app, events = shop(), asyncio.Queue()

    @app.task(on_leader=True)
    async def pay_out():
        events.put_nowait("started")
        try:
            await asyncio.Event().wait()
        finally:
            events.put_nowait("ended")

    async with TopologyDriver(app, tmp_path):
        assert await events.get() == "started"
        assume(app, UpgradeStage.DRAINING)
        assert await events.get() == "ended"
        for stage in (UpgradeStage.INACTIVE, UpgradeStage.SHADOW, UpgradeStage.READY):
            assume(app, stage)
            await asyncio.sleep(0)
            assert not app.is_leader()
        assert events.empty()
        assume(app, UpgradeStage.ACTIVE)
        assert await events.get() == "started"
        assert app.is_leader()
    assert events.get_nowait() == "ended"


async def test_disabled_tasks_do_not_run_but_services_start(tmp_path):
    app, events = shop(), []

    @app.task
    async def pay_out():
        events.append("task")

    @app.timer(0.001)
    async def remind():
        events.append("timer")

    @app.service
    class Rates(mode.Service):
        async def on_start(self):
            events.append("service")

        @mode.Service.task
        async def refresh(self):
            events.append("task of the service")

    background = get_runtime(app).background
    with background.disabled():
        async with TopologyDriver(app, tmp_path) as driver:
            await driver.feed("orders", b"1")
            await driver.settle()
    assert events == ["service"]
    assert background.skipped == ["pay_out", "remind", "Rates.refresh"]


async def test_the_role_is_shown_in_health_checks_on_the_page_and_as_a_metric(tmp_path):
    app = shop()
    runtime = get_runtime(app)

    def series():
        lines = runtime.context.metrics.render_prometheus().decode().splitlines()
        return [each for each in lines if each.startswith(UPGRADE_ROLE.name)]

    async with TopologyDriver(app, tmp_path):
        assert runtime.context.health.active().ok
        assert 'id="role"' not in render_status_page(runtime.context.status_board.build_document())
        assert series() == ['onceflow_upgrade_role{lineage="shop-v2",other="",role="active"} 1.0']

        runtime.context.upgrade.ancestors = ("shop", "shop-v0")
        assume(app, UpgradeStage.SHADOW, "shop")
        ready, active, document = (
            runtime.context.health.check_readiness(),
            runtime.context.health.active(),
            runtime.context.status_board,
        )
        assert (ready.ok, ready.document["role"]) == (True, "standby")
        assert (active.ok, active.document["reasons"][0]["reason"]) == (False, "not_active")
        assert document.build_document().other_version == "shop"
        assert 'id="role">standby<' in render_status_page(document.build_document())
        assert series() == [
            'onceflow_upgrade_role{lineage="shop-v0",other="shop",role="standby"} 1.0'
        ]
        assume(app, UpgradeStage.ACTIVE)
