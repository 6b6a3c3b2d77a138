"""Databases that lose commits around a blue/green cutover, for `test_cutover_losses`."""

from __future__ import annotations

import re
from ast import literal_eval
from functools import partial

import onceflow
from onceflow.decisions.outbox_progress import Progress
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.operate.upgrade.cutover import CutoverOptions, cut_over, roll_back
from onceflow.simulation.sinks import SimulatedOutboxSink, SimulatedTwoPhaseSink
from onceflow.sinks.participant import MarkerRow, Standing
from simulation import outbox_recovery

LOST = "before the last blue/green cutover"


class UpgradedShop(outbox_recovery.Shop):
    """``worker`` belongs to the active version, and ``former`` is stopped."""

    def make_app(self, version=1):
        self.settings = {"version": 2, "upgrade_from": "shop"} if version == 2 else {}
        return super().make_app() if self.sink_class else self.make_app_without_sink()

    def make_app_without_sink(self):
        app = onceflow.App("shop", topic_partitions=2, **self.settings)

        @app.agent(app.topic("payments", value_serializer="json"))
        async def store(stream):
            async for _ in stream:
                pass

        return app

    def switch(self, command):
        async def run():
            await command(get_runtime(self.make_app(2)), CutoverOptions(wait_s=60), lambda _: None)

        self.former.start()
        self.sleep(10)
        self.pay(4)
        self.simulation.run_command(run)
        self.stop()
        self.worker, self.former = self.former, self.worker
        self.sleep(3)

    def expect_health(self):
        exits = len(self.worker.exits)
        self.sleep(12)
        self.pay(2)
        assert len(self.worker.exits) == exits, self.worker.exits


def lost_rows_of_the_former_version(shop):
    shop.simulation.is_expected_exit = lambda ended: ended.code == 4
    shop.lose_rows_after(shop.sent - 1)
    shop.expect_exit(LOST)


def lost_rows_after_a_rollback(shop):
    shop.switch(roll_back)
    lost_rows_of_the_former_version(shop)


def lost_rows_of_both_versions(shop):
    shop.pay(2)
    shop.lose_rows_after(0)
    shop.wait(lambda: shop.worker.exits)
    assert LOST in str(shop.worker.exits[0].error)


def repair_by_the_former_version(shop):
    lost_rows_of_the_former_version(shop)
    error = str(shop.worker.exits[-1].error)
    shop.stop()
    shop.former.start()
    shop.expect_rows()
    scope, name, key, *values = literal_eval(re.search(r"baseline row: (.*?)\.", error)[1])
    tables = shop.database._tables[scope, name]
    if shop.sink_class is SimulatedOutboxSink:
        tables.progress[key] = Progress(*values)
    else:
        tables.markers[key] = MarkerRow(values[0], Standing(values[1]))
    shop.start()
    shop.expect_health()


def outage_and_later_loss(shop):
    shop.database.is_available = False
    shop.sleep(12)
    shop.database.is_available = True
    shop.pay(2)
    shop.stop()
    shop.start()
    shop.pay(2)
    shop.lose_rows_after(shop.sent - 1)
    shop.expect_health()


def cleanup_of_marker_rows(shop):
    shop.stop()
    old = [(each.markers, key) for each in shop.database._tables.values() for key in each.markers]
    shop.start()
    for markers, key in old:
        del markers[key]
    shop.expect_health()


def sink_added_again_without_its_marker_rows(shop):
    for shop.sink_class in (None, SimulatedTwoPhaseSink):
        shop.stop()
        shop.database._tables.clear()
        shop.start()
    shop.expect_health()


def _upgrade_and_run(function, sink_class, shop):
    shop.sink_class = sink_class
    shop.start()
    shop.former = shop.simulation.add_worker(partial(shop.make_app, 2))
    shop.switch(cut_over)
    function(shop)


_BOTH = SimulatedTwoPhaseSink, SimulatedOutboxSink
SCENARIOS = {
    f"{function.__name__}-{each.__name__}": partial(_upgrade_and_run, function, each)
    for function, classes in (
        (lost_rows_after_a_rollback, _BOTH),
        (lost_rows_of_both_versions, _BOTH),
        (repair_by_the_former_version, _BOTH),
        (outage_and_later_loss, (*_BOTH, outbox_recovery.MinimalSink)),
        (cleanup_of_marker_rows, [SimulatedTwoPhaseSink]),
        (sink_added_again_without_its_marker_rows, [SimulatedTwoPhaseSink]),
    )
    for each in classes
}
play = partial(outbox_recovery.play, scenarios=SCENARIOS, shop=UpgradedShop)
