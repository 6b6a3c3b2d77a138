"""Observed edges and topic names across restarts and upgrades, for `test_stored_edges`."""

from __future__ import annotations

import json
from functools import partial

import onceflow
from harness.hidden_references import hide
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation
from simulation.rebuilds import Upgrade


def sums(app, topics=("payments", "deposits"), uses=None, *, prefix="", is_hidden=True):
    async def close(key, cents):
        await app.send("out", value=cents)
        totals()[key[0]] += cents

    def spell(table):
        return hide(table) if is_hidden else lambda: table

    totals = spell(app.Table("totals", default=int))
    minutes = spell(app.Table("minutes", default=int, on_window_close=close).tumbling(60, grace=0))

    async def add(stream):
        async for card, cents in stream.items():
            minutes()[card] += cents

    for name in topics:
        topic = app.topic(name, key_type=str, value_serializer="json", idle_after=10**9)
        app.agent(topic, name=prefix + name, uses=uses if name == "deposits" else None)(add)


def _stop(upgrade):
    worker = upgrade.workers[1]
    worker.restart_s = None
    worker.stop()
    upgrade.simulation.wait_until(lambda: worker.process is None, 60)


def _restart(upgrade, declare=sums, **options):
    _stop(upgrade)
    upgrade.start(1, declare, **options)


def _emitted(upgrade):
    return [json.loads(each.value) for each in upgrade.kafka.records("out")]


def _observe_both(upgrade, **options):
    upgrade.start(1, sums, **options)
    upgrade.send(("ann", 1))
    upgrade.send(("ann", 10), topic="deposits")


def _deposit_lags(upgrade):
    upgrade.send(("ann", 0, 100))
    upgrade.send(("ann", 100, 5), ("ann", 0, 100), topic="deposits")
    return _emitted(upgrade)


def edge_survives_a_restart(upgrade):
    _observe_both(upgrade)
    _restart(upgrade)
    return _deposit_lags(upgrade)


def edge_is_inherited(upgrade):
    _observe_both(upgrade)
    upgrade.start(2, sums, {"upgrade_from": "shop"})
    return upgrade.switch(), _deposit_lags(upgrade)


def declaration_replaces_edges(upgrade):
    _observe_both(upgrade)
    _restart(upgrade, uses=[])
    upgrade.send(("ann", 0, 100))
    return _emitted(upgrade)


def worker_stops_until_the_edge_is_declared(upgrade):
    codes = []
    upgrade.simulation.is_expected_exit = lambda ended: not codes.append(ended.code)
    upgrade.start(1, sums)
    upgrade.send(("ann", 1))
    _deposit_lags(upgrade)
    upgrade.simulation.wait_until(lambda: len(codes) > 1, 60)
    lag = upgrade.kafka.lag("shop", ["deposits"])
    _restart(upgrade, uses=["minutes"])
    upgrade.simulation.wait_until(lambda: not upgrade.kafka.lag("shop", ["deposits"]), 60)
    return codes[:2], lag, upgrade.kafka.lag("shop", ["deposits"])


def removed_writer(upgrade):
    _observe_both(upgrade)
    upgrade.start(2, sums, topics=["payments"])
    return upgrade.switch()


def renamed_writers(upgrade):
    _observe_both(upgrade)
    upgrade.start(2, sums, prefix="new.")
    return upgrade.switch()


def callback_that_became_hidden(upgrade):
    _observe_both(upgrade, is_hidden=False)
    _deposit_lags(upgrade)
    upgrade.start(2, sums, {"upgrade_from": "shop", "rebuild": ["totals"]})
    return upgrade.switch()


def regroup(app):
    @app.agent(app.topic("payments", value_serializer="json"), name="bill")
    async def bill(stream):
        async for cents in stream.group_by(str, name="size"):
            await app.send("out", value=cents)

    return app


def regroup_without_id(app):
    """Leave topics with Faust's names, which lack the application id."""
    get_runtime(app).context.has_shared_topic_names = True
    return regroup(app)


def two_new_applications(upgrade):
    for name in ("shop", "canary"):
        create = partial(onceflow.App, name, topic_partitions=1)
        upgrade.simulation.add_worker(lambda create=create: regroup(create())).start()
    upgrade.send(("ann", 1))
    upgrade.simulation.sleep(70)
    return _emitted(upgrade), upgrade.simulation.scheduler.paths["log.repartition_topic_shared"]


def _follow_with_another_application(upgrade, *, stops_first):
    """Return the output, and the exit codes of the application that starts second."""
    codes, simulation = [], upgrade.simulation
    upgrade.start(1, regroup_without_id)
    upgrade.send(("ann", 1))
    if stops_first:
        _stop(upgrade)
    simulation.is_expected_exit = lambda ended: not codes.append(ended.code)
    create = partial(onceflow.App, "canary", topic_partitions=1)
    simulation.add_worker(lambda: regroup_without_id(create())).start()
    simulation.sleep(70)
    return _emitted(upgrade), {*codes}


def two_existing_applications(upgrade):
    return _follow_with_another_application(upgrade, stops_first=False)


def stopped_application_has_read_further(upgrade):
    return _follow_with_another_application(upgrade, stops_first=True)


def retired_application_stops_nothing(upgrade):
    """The other application has committed offsets, but no workers and no records."""
    create = partial(onceflow.App, "canary", topic_partitions=1)
    retired = upgrade.simulation.add_worker(lambda: regroup_without_id(create()))
    retired.start()
    upgrade.simulation.wait_until(lambda: len(upgrade.kafka.committed("canary")) > 1, 60)
    retired.shut_down()
    upgrade.simulation.wait_until(lambda: not upgrade.kafka.has_members("canary"), 120)
    upgrade.start(1, regroup_without_id)
    upgrade.send(("ann", 1), ("ann", 2))
    upgrade.simulation.sleep(70)
    return _emitted(upgrade)


def _continue_with_an_unread_record(upgrade):
    """Return the output, and the repartition topics that have carried the last record."""
    upgrade.send(("ann", 1))
    _stop(upgrade)
    upgrade.kafka.append("bill-payments-size-repartition", b"2", b"2")
    upgrade.start(1, regroup)
    upgrade.send(("ann", 3))
    upgrade.simulation.sleep(5)
    names = [each for each in upgrade.kafka.topics() if each.endswith("-repartition")]
    used = [name for name in names if any(e.key == b"3" for e in upgrade.kafka.records(name))]
    return _emitted(upgrade), used


def existing_names_are_kept(upgrade):
    upgrade.start(1, regroup_without_id)
    return _continue_with_an_unread_record(upgrade)


def last_used_names_are_kept(upgrade):
    upgrade.start(1, regroup)
    upgrade.send(("ann", 0))
    _restart(upgrade, regroup_without_id)
    return _continue_with_an_unread_record(upgrade)


def play(name: str) -> str:
    """Run the scenario with this name, and return its result and any unexpected exits."""
    with temporary_run_directory() as directory:
        simulation = Simulation(0, directory)
        result = simulation.run(lambda: globals()[name](Upgrade(simulation)))
        return " ".join(map(str, [result, *simulation.problems]))
