"""Upgrades that carry the state of unusual programs, for `test_carrying`."""

from __future__ import annotations

import asyncio
import json

from onceflow.decisions.event_time.end_of_input import WorkerExitCondition
from onceflow.decisions.upgrade.cutover import UpgradeStage
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import OnceflowError
from onceflow.ids import Partition
from onceflow.observe.logs import StructuredLogMessage
from onceflow.operate.upgrade.cutover import CutoverOptions, cut_over, roll_back
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation
from simulation.rebuilds import Upgrade, balances

_CARRY = {"upgrade_from": "shop"}


def _topic(app, name):
    return app.topic(name, key_type=str, value_serializer="json", idle_after=10**9)


def _pause_s(upgrade):
    """Cut over, and return the seconds of the pause or the error."""

    async def run():
        options = CutoverOptions(wait_s=3)
        return await cut_over(get_runtime(upgrade.makers[2]()), options, lambda _: None)

    try:
        return upgrade.simulation.run_command(run)
    except OnceflowError as error:
        return error


def _stop(upgrade, version):
    worker = upgrade.workers[version]
    worker.shut_down()
    upgrade.simulation.wait_until(lambda: worker.process is None, 60)


def _values(upgrade, topic):
    return [json.loads(each.value) for each in upgrade.kafka.records(topic)]


def _logged(upgrade, event):
    """Return a list that collects the keys of a log event."""
    found = []

    def collect(record):
        if isinstance(record.msg, StructuredLogMessage) and record.msg.event.value == event:
            found.append(record.msg.keys)

    upgrade.simulation.on_log.append(collect)
    return found


def _refusal(upgrade, *arguments):
    """Start version 2, and return the error with which it exits."""
    upgrade.simulation.is_expected_exit = lambda _: True
    upgrade.start(2, *arguments)
    return repr(upgrade.workers[2].exits[0].error)


def _windows(app):
    closed = _topic(app, "closed")

    async def close(_key, total):
        await closed.send(value=total)

    sums = app.Table("sums", default=int, on_window_close=close).tumbling(60, grace=1)

    @app.agent(_topic(app, "payments"), name="add")
    async def add(stream):
        async for card, cents in stream.items():
            sums[card] += cents


def same_changelog(upgrade):
    def declare(app):
        balances(app)
        app.Table("limits", changelog_topic=app.topic("limits", compacting=True, internal=True))

    upgrade.start(1, declare)
    return _refusal(upgrade, declare, _CARRY)


def rebuild_after_a_rollback(upgrade):
    upgrade.start(1, balances)
    upgrade.start(2, balances, _CARRY)
    upgrade.switch()
    upgrade.switch(command=roll_back)
    _stop(upgrade, 2)
    return _refusal(upgrade, balances, {**_CARRY, "rebuild": ["balance"]})


def unused_table(upgrade):
    def declare(app):
        balances(app)
        app.Table("unused", partitions=3)

    upgrade.start(1, declare)
    upgrade.start(2, declare, _CARRY)
    return upgrade.switch()


def table_without_its_input(upgrade):
    def declare(app, *, has_input):
        balances(app)
        rates = app.GlobalTable("rates", partitions=3)

        async def keep(stream):
            async for key, rate in stream.items():
                rates[key] = rate

        if has_input:
            app.agent(_topic(app, "rates"), name="keep")(keep)

    upgrade.kafka.create_topic("rates", 3)
    upgrade.send(("eur", 2), topic="rates")
    upgrade.start(1, declare, has_input=True)
    upgrade.start(2, declare, _CARRY, has_input=False)
    return str(_pause_s(upgrade))


def _with_receipts(app):
    balances(app)
    receipts = _topic(app, "receipts")

    @app.agent(_topic(app, "deposits"), name="confirm")
    async def confirm(stream):
        async for cents in stream:
            await receipts.send(value=cents)


def new_input_from_the_latest_offset(upgrade):
    upgrade.send(("ann", 1), topic="deposits")
    upgrade.start(1, balances)
    upgrade.start(2, _with_receipts, {**_CARRY, "consumer_auto_offset_reset": "latest"})
    upgrade.send(("ann", 2), topic="deposits")
    upgrade.switch()
    upgrade.simulation.sleep(2)
    return str(_values(upgrade, "receipts"))


def timer_that_asks(upgrade):
    replies = []

    def declare(app):
        @app.agent(_topic(app, "payments"), name="echo")
        async def echo(stream):
            async for value in stream:
                yield value

        @app.timer(1)
        async def ask():
            replies.append(await echo.ask(value=app.conf.id))

    upgrade.start(1, declare)
    upgrade.start(2, declare, _CARRY)
    asking = []
    for command in (cut_over, roll_back):
        upgrade.switch(command=command)
        upgrade.simulation.sleep(4)
        asking.append(replies[-1])
    return str(asking)


def retention_of_a_new_input(upgrade):
    upgrade.send(*[("ann", cents) for cents in range(4)], topic="deposits")
    upgrade.start(1, balances)
    upgrade.start(2, _with_receipts, _CARRY)
    _stop(upgrade, 2)
    upgrade.kafka.delete_records(Partition("deposits", 0), 1)
    upgrade.start(2, _with_receipts, _CARRY)
    upgrade.kafka.delete_records(Partition("deposits", 0), 2)
    upgrade.simulation.sleep(2)
    upgrade.switch()
    upgrade.simulation.sleep(2)
    return str(_values(upgrade, "receipts"))


def retention_of_a_windowed_changelog(upgrade):
    upgrade.start(1, _windows)
    upgrade.send(("ann", 1, 0))
    upgrade.start(2, _windows, _CARRY)
    _stop(upgrade, 2)
    upgrade.send(("ann", 2, 70))
    end = upgrade.kafka.records("shop-sums-changelog")[-1].offset + 1
    upgrade.kafka.delete_records(Partition("shop-sums-changelog", 0), end)
    upgrade.send(("ann", 3, 71))
    cleared = _logged(upgrade, "store_rebuilt")
    upgrade.start(2, _windows, _CARRY)
    upgrade.switch()
    upgrade.send(("ann", 4, 130))
    return f"{_values(upgrade, 'closed')} {[each['table'] for each in cleared]}"


def bounded_standby(upgrade):
    upgrade.start(1, _windows)
    upgrade.send(("ann", 1, 0))
    upgrade.start(2, _windows, _CARRY)
    upgrade.workers[2].runtime.bounded_run.until = WorkerExitCondition.CLOSED
    upgrade.workers[2].call(lambda app: get_runtime(app).bounded_run.run_to_end(), 10)
    upgrade.switch()
    upgrade.send(("ann", 2, 1))
    upgrade.send(("ann", 4, 70))
    return str(_values(upgrade, "closed"))


def _slow_stage(app, *, delay_s):
    counts = app.Table("counts", default=int)

    @app.agent(_topic(app, "payments"), name="count")
    async def count(stream):
        async for _ in stream.group_by(lambda _: "all", name="all"):
            await asyncio.sleep(delay_s)
            counts["all"] += 1


def changes_while_draining(upgrade):
    upgrade.start(1, _slow_stage, delay_s=0.04)
    upgrade.start(2, _slow_stage, _CARRY, delay_s=0.04)
    upgrade.keep_sending(keys=1)
    upgrade.simulation.sleep(1)
    return f"paused for {_pause_s(upgrade):.0f} s"


def cancelled_cutover(upgrade):
    """The standby stalls once the output is paused."""
    upgrade.start(1, balances)
    upgrade.start(2, balances, _CARRY)
    active, standby = upgrade.workers[1], upgrade.workers[2]
    cancelled = _logged(upgrade, "cutover_cancelled")

    def stall():
        succession = active.runtime.context.upgrade
        upgrade.simulation.wait_until(
            lambda: succession.latest_role.stage is UpgradeStage.DRAINING, 20
        )
        standby.pause()

    upgrade.simulation.spawn(stall, "stall")
    error = _pause_s(upgrade)
    upgrade.simulation.sleep(1)
    return f"{[(each['other'], each['waiting_for']) for each in cancelled]} {error}"


def copy_lag(upgrade):
    upgrade.start(1, balances)
    upgrade.send(("ann", 1), ("bob", 2))
    lags = []

    def watch():
        while True:
            standby = upgrade.workers.get(2)
            if standby is not None and standby.app is not None:
                lines = standby.runtime.context.metrics.render_prometheus().decode().splitlines()
                lags.extend(each for each in lines if each.startswith("onceflow_upgrade_copy_lag"))
            upgrade.simulation.sleep(1)

    upgrade.simulation.spawn(watch, "scraper")
    upgrade.start(2, balances, _CARRY)
    return f"{lags[0]}, {lags[-1]}"


def play(name: str) -> str:
    """Run the scenario with this name, and return its result and any unexpected exits."""
    with temporary_run_directory() as directory:
        simulation = Simulation(0, directory)
        result = simulation.run(lambda: globals()[name](Upgrade(simulation)))
        return " ".join([result, *map(str, simulation.problems)])
