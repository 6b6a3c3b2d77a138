"""Other readers of a topic that the application sorts, for `test_sorted_sends`."""

from __future__ import annotations

import json
from functools import partial

import onceflow
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import ConfigError
from onceflow.operate.faust_changelog_repair import prepare_changelogs_for_faust
from onceflow.operate.upgrade.cutover import CutoverOptions, cut_over, roll_back
from simulation import outbox_recovery


def make_app(**settings):
    app = onceflow.App("shop", topic_partitions=2, **settings)
    payments, between, out = [
        app.topic(name, key_type=str, value_serializer="json")
        for name in ("payments", "between", "out")
    ]
    counts = app.Table("counts", default=int, per_partition=True)

    @app.agent(payments)
    async def forward(stream):
        async for number in stream:
            await between.send(key=str(number), value=number, partition=0)

    @app.agent(between, order="time")
    async def count(stream):
        async for number in stream:
            await out.send(key="k", value=[number, counts["k"]])
            counts["k"] += 1

    return app


def start(shop):
    for topic in ("between", "out"):
        shop.kafka.create_topic(topic, 2)
    shop.worker = shop.simulation.add_worker(make_app)
    shop.start()


def pay(shop, count):
    for _ in range(count):
        shop.kafka.append("payments", None, b"%d" % shop.sent, partition=shop.sent % 2)
        shop.sent += 1
        shop.sleep(0.3)


def cut_over_and_back(settings, shop):
    """The first version keeps running, so it has a sorter from before the cutover."""
    start(shop)
    make_new = partial(make_app, version=2, upgrade_from="shop", **settings)
    shop.simulation.add_worker(make_new).start()
    for command in (cut_over, roll_back):

        async def run(command=command):
            await command(get_runtime(make_new()), CutoverOptions(wait_s=60), lambda _: None)

        pay(shop, 12)
        shop.simulation.run_command(run)
    pay(shop, 4)
    shop.sleep(5)
    found = [json.loads(each.value) for each in shop.kafka.records("out")]
    assert found == [[n, n] for n in range(shop.sent)], (found, shop.simulation.problems)


def hand_back_too_early(shop):
    """Faust would take the position in a sorted topic for an offset."""
    start(shop)
    pay(shop, 4)
    shop.stop()
    shop.sleep(15)
    refusal = ""
    try:
        shop.simulation.run_command(
            lambda: prepare_changelogs_for_faust(make_app(), lambda _: None)
        )
    except ConfigError as error:
        refusal = str(error)
    assert "records of between" in refusal, refusal


def add_a_table(shop):
    """A new table needs a record that was processed ahead of its offset."""

    def make_app_with_table():
        app = make_app()
        app.Table("seen").follow(app.topic("between", key_type=str, value_serializer="json"))
        return app

    start(shop)
    at_ms = int(shop.simulation.scheduler.wall_s * 1000) - 1000
    for n in (0, 2, 1):
        number = int(n == 2)
        shop.kafka.append("payments", None, b"%d" % n, partition=number, timestamp_ms=at_ms + n)
        shop.sleep(0.3)
    shop.sleep(0.3)
    shop.stop()
    found = [json.loads(each.value)[0] for each in shop.kafka.records("out")]
    assert found == [0, 1], found
    shop.worker = shop.simulation.add_worker(make_app_with_table)
    shop.start()
    assert {each.value for each in shop.kafka.records("shop-seen-changelog")} >= {b"1", b"2"}


SCENARIOS = {
    "new_table": add_a_table,
    "carried": partial(cut_over_and_back, {}),
    "rebuilt": partial(cut_over_and_back, {"rebuild": "counts"}),
    "handback": hand_back_too_early,
}
play = partial(outbox_recovery.play, scenarios=SCENARIOS)
