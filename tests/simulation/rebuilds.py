"""Upgrades of small programs that rebuild their state, for `test_rebuild_checks`."""

from __future__ import annotations

import asyncio
import json
import operator
from contextlib import closing

import onceflow
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import ConfigError, DataAtRisk
from onceflow.ids import Partition
from onceflow.operate.reset.execute import collect_app_state
from onceflow.operate.reset.planning import ResetRequest
from onceflow.operate.state.table_reader import find_table_changelog
from onceflow.operate.state_edit import apply_state_edit, describe_upgrade_caveat, plan_state_edit
from onceflow.operate.upgrade.cutover import CutoverOptions, cut_over, roll_back
from onceflow.operate.upgrade.rebuild_checks import RebuiltTableChecker
from onceflow.operate.upgrade.version_state_reader import open_version_pair
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation

_START_S = 1_700_000_400
"""The time of the first records, a multiple of 600."""

_SETTLE_S = 8


def _topic(app, name):
    return app.topic(name, key_type=str, value_serializer="json", idle_after=10**9)


def balances(app, *, factor=1, regroup=False):
    balance = app.Table("balance", default=int)

    async def book(stream):
        async for card, cents in stream.items():
            balance[card] += cents * factor

    async def book_by_size(stream):
        async for cents in stream.group_by(lambda cents: str(cents % 50), name="size"):
            balance[str(cents % 50)] += cents * factor

    app.agent(_topic(app, "payments"), name="book")(book_by_size if regroup else book)


def latest(app):
    amounts = app.Table("amounts")

    @app.agent(_topic(app, "payments"), name="keep")
    async def keep(stream):
        async for card, cents in stream.items():
            amounts[card] = cents


def accounts(app, *, is_checked=True):
    balance = app.Table("balance", default=int)

    @app.agent(_topic(app, "deposits"), name="deposit")
    async def deposit(stream):
        async for card, cents in stream.items():
            balance[card] += cents

    @app.agent(_topic(app, "payments"), name="pay")
    async def pay(stream):
        async for card, cents in stream.items():
            if cents <= balance[card] or not is_checked:
                balance[card] -= cents


def windows(app, *, size_s):
    async def close(_key, _value):
        pass

    sums = app.Table("sums", default=int, on_window_close=close).tumbling(size_s, grace=10)

    @app.agent(_topic(app, "payments"), name="add")
    async def add(stream):
        async for card, cents in stream.items():
            sums[card] += cents


def holds(app, *, duration_s):
    async def expire(_key, _value):
        pass

    timers = app.Timers("holds", on_due=expire, grace=1)

    @app.agent(_topic(app, "payments"), name="hold")
    async def hold(stream):
        async for event in stream.events():
            timers.set(event.key, at=event.timestamp + duration_s)


def every_kind(app):
    """Declare tables of every kind, with two inputs whose order does not matter."""

    async def close(_key, _value):
        pass

    def table(name):
        return app.Table(name, default=int, on_window_close=close)

    payments, deposits = _topic(app, "payments"), _topic(app, "deposits")
    counters = (
        app.Table("plain", default=int),
        table("tumbling").tumbling(2, grace=1),
        table("sessions").session(gap=1, grace=1, merge=operator.add),
    )
    sliding = app.Table("sliding", default=int).sliding(2, merge=operator.add, grace=1)
    seen, timers = app.SetTable("seen"), app.Timers("timers", on_due=close, grace=1)
    app.Table("followed", history=2).follow(deposits)

    async def add(stream):
        async for event in stream.events():
            for each in counters:
                each[event.key] += 1
            seen[event.key].add(event.value % 3)
            timers.set(f"{event.key} {event.value}", at=event.timestamp + 2)

    @app.agent(payments, name="slide")
    async def slide(stream):
        async for key, cents in stream.items():
            sliding[key] += cents

    @app.agent(app.join(payments, deposits, within=(0, 1), grace=1, how="left"), name="match")
    async def match(stream):
        async for _ in stream:
            pass

    app.agent(payments, name="pay")(add)
    app.agent(deposits, name="deposit")(add)


class Upgrade:
    """The versions of one application, and an operator's commands."""

    def __init__(self, simulation):
        self.simulation, self.kafka = simulation, simulation.kafka
        self.makers, self.workers = {}, {}
        for name in ("payments", "deposits"):
            self.kafka.create_topic(name, 1, {"retention.ms": "-1"})

    def start(self, version, declare, settings=None, **options):
        previous = "shop" if version == 2 else f"shop-v{version - 1}"
        settings = {"after": previous} if settings is None and version > 1 else settings or {}

        def make_app():
            app = onceflow.App("shop", version=version, topic_partitions=1, **settings)
            declare(app, **options)
            return app

        self.makers[version] = make_app
        self.workers[version] = self.simulation.add_worker(make_app)
        self.workers[version].start()
        self.simulation.sleep(_SETTLE_S)

    def send(self, *records, topic="payments"):
        """Send records of key, value and, optionally, seconds; wait until they are processed."""
        for key, value, *seconds in records:
            at_ms = (_START_S + sum(seconds)) * 1000
            self.kafka.append(topic, key.encode(), json.dumps(value).encode(), timestamp_ms=at_ms)
        self.simulation.sleep(2)

    def keep_sending(self, keys, topics=("payments",)):
        def send():
            for number in range(10**9):
                topic = topics[number % len(topics)]
                self.kafka.append(topic, b"k%d" % (number % keys), b"%d" % number)
                self.simulation.sleep(0.05)

        self.simulation.spawn(send, "producer")

    def delete(self, offset):
        self.kafka.delete_records(Partition("payments", 0), offset)

    def correct(self, version, table, key, value):
        """Stop a version and set an entry; return the command's caveat or its error."""
        worker = self.workers[version]
        worker.restart_s = None
        worker.stop()
        self.simulation.wait_until(lambda: worker.process is None, 60)
        self.simulation.sleep(1)

        async def command():
            app = self.makers[version]()
            caveat = await describe_upgrade_caveat(app, table)
            source = await find_table_changelog(app, table, None)
            change = await asyncio.to_thread(plan_state_edit, app, source, key, value)
            await asyncio.to_thread(
                apply_state_edit, app, change, await collect_app_state(app, ResetRequest(), [])
            )
            return caveat

        try:
            return self.simulation.run_command(command)
        except ConfigError as error:
            return str(error)
        finally:
            self.simulation.sleep(1)
            worker.start()
            self.simulation.sleep(_SETTLE_S)

    def switch(self, version=2, command=cut_over):
        """Return "switched", or why the command refused."""

        async def run():
            runtime = get_runtime(self.makers[version]())
            await command(runtime, CutoverOptions(now=True), lambda _: None)

        try:
            self.simulation.run_command(run)
        except DataAtRisk as error:
            return str(error)
        return "switched"

    def status(self):
        """Return the report on the only computed table of version 2."""

        async def run():
            runtime = get_runtime(self.makers[2]())
            with closing(await open_version_pair(runtime)) as versions:
                both = await versions.read_both_versions()
                with closing(RebuiltTableChecker(runtime, *both)) as checks:
                    return await checks.refresh(*both, is_paused=False)

        (report,) = self.simulation.run_command(run)
        return f"{report.differing} of {report.compared}: {report[3:]}"


def _after_payments(upgrade, *, deleted=0):
    upgrade.start(1, balances)
    upgrade.send(("ann", 1000), ("bob", 50))
    upgrade.delete(deleted)


def changed_logic(upgrade):
    _after_payments(upgrade)
    upgrade.start(2, balances, factor=2)
    return f"{upgrade.status()} {upgrade.switch()}"


def same_logic_under_load(upgrade):
    upgrade.start(1, balances, regroup=True)
    upgrade.keep_sending(keys=500)
    upgrade.start(2, balances, regroup=True)
    return f"{upgrade.status()} {upgrade.switch()}"


def every_kind_under_load(upgrade):
    upgrade.start(1, every_kind)
    upgrade.keep_sending(keys=7, topics=("payments", "deposits"))
    upgrade.simulation.sleep(5)
    upgrade.start(2, every_kind)
    return f"{upgrade.switch()} {upgrade.switch(command=roll_back)}"


def deleted_input(upgrade):
    _after_payments(upgrade, deleted=1)
    upgrade.start(2, balances)
    return upgrade.switch()


def deleted_input_of_a_hot_key(upgrade):
    upgrade.start(1, balances)
    upgrade.send(("k0", 1000))
    upgrade.delete(1)
    upgrade.keep_sending(keys=1)
    upgrade.start(2, balances)
    return f"{upgrade.status()} {upgrade.switch()}"


def deleted_input_of_a_new_table(upgrade):
    _after_payments(upgrade, deleted=1)
    upgrade.start(2, latest)
    return f"{upgrade.status()} {upgrade.switch()}"


def deleted_but_overwritten(upgrade):
    upgrade.start(1, latest)
    upgrade.send(("ann", 1), ("ann", 2))
    upgrade.delete(1)
    upgrade.start(2, latest)
    return upgrade.switch()


def deleted_after_the_standby_read(upgrade):
    _after_payments(upgrade)
    upgrade.start(2, balances, factor=2)
    upgrade.delete(2)
    return upgrade.switch()


def deleted_before_the_old_version_began(upgrade):
    upgrade.send(("ann", 7))
    upgrade.delete(1)
    _after_payments(upgrade)
    upgrade.start(2, balances, factor=2)
    return upgrade.switch()


def _with_compacted_input(upgrade, gap):
    upgrade.kafka.create_topic("compacted", 1, {"cleanup.policy": "compact"})

    def declare(app, *, factor):
        table = app.Table("sums", default=int)

        @app.agent(_topic(app, "compacted"), name="add")
        async def add(stream):
            async for card, cents in stream.items():
                table[card] += cents * factor

    upgrade.start(1, declare, factor=1)
    for _ in range(2):
        upgrade.kafka.append("compacted", b"ann", b"1", gap=gap)
    upgrade.start(2, declare, factor=2)
    return upgrade.switch()


def compacted_input(upgrade):
    return _with_compacted_input(upgrade, gap=3)


def input_that_was_not_yet_compacted(upgrade):
    return _with_compacted_input(upgrade, gap=0)


def _with_longer_windows(upgrade, deleted):
    upgrade.start(1, windows, size_s=60)
    upgrade.send(*[("ann", 1, seconds) for seconds in range(0, 800, 20)])
    upgrade.delete(deleted)
    upgrade.start(2, windows, size_s=300)
    return upgrade.switch()


def deleted_input_of_closed_windows(upgrade):
    return _with_longer_windows(upgrade, deleted=20)


def deleted_input_of_an_open_window(upgrade):
    return _with_longer_windows(upgrade, deleted=32)


def _with_two_inputs(upgrade, **options):
    upgrade.start(1, accounts, **options)
    for index, cents in enumerate((70, 100, 60, 90, 100, 30)):
        upgrade.send(("ann", cents), topic="deposits" if index in {1, 4} else "payments")
    upgrade.start(2, accounts, **options)
    return upgrade.switch()


def order_of_two_inputs(upgrade):
    return _with_two_inputs(upgrade)


def two_inputs_in_any_order(upgrade):
    return _with_two_inputs(upgrade, is_checked=False)


def _with_timers(upgrade, duration_s):
    upgrade.start(1, holds, duration_s=450)
    upgrade.send(*[(f"a{seconds}", 1, seconds) for seconds in range(0, 1001, 100)])
    upgrade.start(2, holds, duration_s=duration_s)
    return upgrade.switch()


def shorter_timers(upgrade):
    return _with_timers(upgrade, 150)


def longer_timers(upgrade):
    return _with_timers(upgrade, 650)


def timers_that_fire_once(upgrade):
    return _with_timers(upgrade, 460)


def lost_correction(upgrade):
    _after_payments(upgrade)
    upgrade.correct(1, "balance", "ann", "70")
    upgrade.start(2, balances)
    return upgrade.switch()


def repeated_correction(upgrade):
    _after_payments(upgrade)
    upgrade.start(2, balances, factor=2)
    caveat = upgrade.correct(1, "balance", "ann", "70")
    upgrade.correct(2, "balance", "ann", "140")
    return f"{caveat} {upgrade.switch()}"


def correction_of_an_ancestor(upgrade):
    _after_payments(upgrade)
    upgrade.correct(1, "balance", "ann", "70")
    upgrade.start(2, balances, {"upgrade_from": "shop"})
    first = upgrade.switch()
    upgrade.start(3, balances)
    return f"{first} {upgrade.switch(3)}"


def correction_of_a_copy(upgrade):
    _after_payments(upgrade)
    upgrade.start(2, balances, {"upgrade_from": "shop"})
    return upgrade.correct(2, "balance", "ann", "70")


def _roll_back(upgrade, meanwhile):
    _after_payments(upgrade)
    upgrade.start(2, balances, factor=2)
    assert upgrade.switch() == "switched"
    upgrade.send(("ann", 1))
    meanwhile()
    return upgrade.switch(command=roll_back)


def rollback_after_old_input_was_deleted(upgrade):
    return _roll_back(upgrade, lambda: upgrade.delete(2))


def rollback_after_new_input_was_deleted(upgrade):
    upgrade.simulation.is_expected_exit = lambda _: True
    return _roll_back(upgrade, lambda: upgrade.delete(3))


def rollback_after_a_correction(upgrade):
    return _roll_back(upgrade, lambda: upgrade.correct(2, "balance", "bob", "5"))


def play(name: str) -> str:
    """Run the scenario with this name, and return its result and any unexpected exits."""
    with temporary_run_directory() as directory:
        simulation = Simulation(0, directory)
        result = simulation.run(lambda: globals()[name](Upgrade(simulation)))
        return " ".join([result, *map(str, simulation.problems)])
