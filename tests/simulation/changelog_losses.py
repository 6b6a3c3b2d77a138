"""Scenarios in which Kafka loses changelog records, or only seems to, for `test_changelog_loss`."""

from __future__ import annotations

import asyncio
import json
import shutil
import traceback
from collections import Counter

import pytest
from confluent_kafka.admin import AdminClient

import onceflow
from onceflow.engine.clients.kafka_clients import transactional_ids
from onceflow.environment import env
from onceflow.errors import DataAtRisk
from onceflow.ids import Partition, TaskId
from onceflow.kafka.producer import fence_transactional_id
from onceflow.observe.logs import StructuredLogMessage
from onceflow.operate.repair.changelog_check import add_repairs_to_reset_plan
from onceflow.operate.repair.execute import execute_repairs
from onceflow.operate.repair.planning import RepairSource
from onceflow.operate.reset.execute import collect_app_state, execute_reset
from onceflow.operate.reset.planning import ResetRequest, plan_reset
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import CommandKilled, Simulation
from simulation.rebuilds import Upgrade, every_kind, windows

CHANGELOG = Partition("shop-balance-changelog", 0)
DAY_S = 86_400

SCENARIOS = {}


def scenario(function):
    SCENARIOS[function.__name__] = function
    return function


def balances(app, kind="Table"):
    """Add each payment to a balance, and report it. A payment of 0 deletes the balance."""
    balance = getattr(app, kind)("balance", default=int)
    totals = app.topic("totals", value_serializer="json")

    @app.agent(app.topic("payments", key_type=str, value_serializer="json"), name="book")
    async def book(stream):
        async for card, cents in stream.items():
            if cents:
                balance[card] += cents
                await totals.send(value=balance[card])
            else:
                del balance[card]


def global_balances(app):
    balances(app, "GlobalTable")


class Shop(Upgrade):
    """An application whose workers stay down when they exit."""

    def __init__(self, simulation):
        super().__init__(simulation)
        self.declare, self.events, self.sleep = balances, Counter(), simulation.sleep
        simulation.is_expected_exit = lambda ended: ended.code == 4
        simulation.on_log.append(self._count_event)

    def _count_event(self, record):
        if isinstance(record.msg, StructuredLogMessage):
            self.events[record.msg.event.value] += 1

    def make_app(self, version=1, **settings):
        settings |= {"upgrade_from": "shop"} if version == 2 else {}
        app = onceflow.App("shop", version=version, topic_partitions=1, **settings)
        self.declare(app)
        return app

    def boot(self, worker=None, version=1):
        """Start ``worker``, or else a new worker with an empty data directory."""
        self.makers[version] = lambda: self.make_app(version)
        worker = worker or self.simulation.add_worker(self.makers[version])
        worker.start()
        worker.restart_s = None
        self.sleep(8)
        return worker

    def stop(self, worker):
        worker.shut_down()
        assert self.simulation.wait_until(lambda: worker.process is None, 60)
        self.sleep(15)

    def expect_refusal(self, worker, cause="has lost"):
        assert self.simulation.wait_until(lambda: worker.process is None, 60), "it continues"
        assert worker.exits[-1].code == 4
        assert cause in str(worker.exits[-1].error), worker.exits[-1].error
        self.sleep(15)

    def pay(self, card, cents):
        """Send a payment, and return the balance that the application reports."""
        before = len(self.kafka.records("totals"))
        self.send((card, cents))
        assert self.simulation.wait_until(lambda: self.kafka.records("totals")[before:], 60)
        return json.loads(self.kafka.records("totals")[-1].value)

    def fill(self):
        """Return a running worker, and the changelog offset from which its state changed.

        Before that offset, ann has 10 and bob has 5. In the end, ann has 100 and bob is deleted.
        """
        worker = self.boot()
        self.send(("cy", 7), ("bob", 5), ("ann", 10))
        offset = self.kafka.records(CHANGELOG.topic)[-1].offset + 2
        self.send(("bob", 0))
        assert self.pay("ann", 90) == 100
        return worker, offset

    def lose_tail(self):
        worker, offset = self.fill()
        self.stop(worker)
        self.kafka.truncate(CHANGELOG, offset)
        return worker

    def repair(self, worker, accepted=None):
        """Run the command on a worker's machine; return what it says about each store."""
        repairs = self.simulation.run_command(
            lambda: execute_repairs(self.make_app(datadir=worker.directory), accepted)
        )
        self.sleep(1)
        return [each.describe()["store"] for each in repairs]

    def read_balances(self):
        return [self.pay(card, 1) - 1 for card in ("ann", "bob", "cy")]

    def expect_recovery(self, worker, ann=100):
        """Repair from a worker's store, and check the state on a worker without a store."""
        assert self.repair(worker) == ["complete"]
        assert self.repair(worker) == []
        self.boot()
        assert self.read_balances() == [ann, 0, 7]


@scenario
def tail_lost_while_stopped(shop):
    worker = shop.lose_tail()
    for each in (None, worker, worker):
        shop.expect_refusal(shop.boot(each))
    assert shop.repair(shop.simulation.workers[1]) == ["missing"]
    shop.expect_recovery(worker)


@scenario
def tail_lost_and_store_too_old(shop):
    worker = shop.lose_tail()
    shop.sleep(DAY_S)
    shop.expect_refusal(shop.boot(worker))
    shop.expect_recovery(worker)


@scenario
def tail_lost_after_a_kill(shop):
    worker, offset = shop.fill()
    worker.kill()
    shop.kafka.truncate(CHANGELOG, offset)
    shop.expect_refusal(shop.boot(worker))
    shop.expect_refusal(shop.boot())


def _grow_again(shop, key, gap):
    worker = shop.lose_tail()
    for _ in range(5):
        shop.kafka.append(CHANGELOG.topic, key, b"11", gap=gap)
    shop.expect_refusal(shop.boot())
    shop.expect_refusal(shop.boot(worker))
    shop.expect_recovery(worker)


@scenario
def another_record_at_the_stores_offset(shop):
    _grow_again(shop, b'"ann"', gap=0)


@scenario
def a_marker_at_the_stores_offset(shop):
    _grow_again(shop, b'"ann"', gap=1)


@scenario
def tail_lost_under_an_idle_worker(shop):
    worker, offset = shop.fill()
    shop.kafka.truncate(CHANGELOG, offset)
    shop.expect_refusal(worker)
    shop.expect_refusal(shop.boot())
    shop.expect_recovery(worker)


@scenario
def tail_lost_under_a_busy_worker(shop):
    worker, offset = shop.fill()
    shop.kafka.truncate(CHANGELOG, offset)
    shop.send(("ann", 20), *[(f"k{n}", 1) for n in range(20)])
    shop.expect_refusal(worker)
    shop.expect_refusal(shop.boot())
    shop.expect_refusal(shop.boot(worker))
    shop.expect_recovery(worker, ann=120)


@scenario
def aborted_records_fill_the_lost_offsets(shop):
    worker, offset = shop.fill()
    shop.kafka.truncate(CHANGELOG, offset)
    _abort_next_commit(shop, worker)
    shop.send(("ann", 20), *[(f"k{n}", 1) for n in range(20)])
    shop.expect_refusal(worker)
    shop.expect_recovery(worker, ann=120)


def _abort_next_commit(shop, worker):
    def fence(point):
        if point.replace("-", "_") == "before_commit":
            shop.simulation.environment.on_reach.remove(fence)
            clients = worker.runtime.clients
            for each in transactional_ids("shop", worker.runtime.context.incarnation):
                fence_transactional_id(clients.config, each, 10)

    shop.simulation.environment.on_reach.append(fence)


@scenario
def an_outdated_store_is_neither_source_nor_reused(shop):
    first, offset = shop.fill()
    shop.stop(first)
    second = shop.boot()
    shop.pay("ann", 20)
    shop.stop(second)
    shop.kafka.truncate(CHANGELOG, offset)
    assert shop.repair(first) == ["behind"]
    assert shop.repair(second) == ["complete"]
    shop.boot(first)
    assert shop.read_balances() == [120, 0, 7]


@scenario
def the_changelog_is_accepted(shop):
    worker = shop.lose_tail()
    shop.expect_refusal(empty := shop.boot())
    assert shop.repair(empty, RepairSource.STORE) == ["missing"]
    shop.expect_refusal(shop.boot(empty))
    shop.repair(empty, RepairSource.CHANGELOG)
    shop.boot(worker)
    assert shop.read_balances() == [10, 5, 7]


@scenario
def a_store_without_checkpoints_is_accepted(shop):
    worker = shop.lose_tail()
    (file,) = worker.directory.rglob("changelog-checkpoints.json")
    file.unlink()
    assert shop.repair(worker) == ["unverified"]
    shop.repair(worker, RepairSource.STORE)
    shop.boot()
    assert shop.read_balances() == [100, 0, 7]


@scenario
def a_repair_is_killed(shop):
    worker = shop.lose_tail()

    def kill(point):
        if point == "changelog_rewritten":
            shop.simulation.environment.on_reach.remove(kill)
            env.exit(137)

    shop.simulation.environment.on_reach.append(kill)
    with pytest.raises(CommandKilled):
        shop.repair(worker)
    shop.expect_refusal(shop.boot())
    shop.expect_recovery(worker)


@scenario
def a_reset_after_the_loss(shop):
    worker = shop.lose_tail()
    shop.kafka.delete_records(CHANGELOG, 1)

    async def reset():
        app = shop.make_app(datadir=shop.simulation.directory / "elsewhere")
        plan = plan_reset("shop", ResetRequest(), await collect_app_state(app, ResetRequest(), []))
        plan = await add_repairs_to_reset_plan(app, plan)
        await asyncio.to_thread(execute_reset, app, plan, lambda _: None)

    shop.simulation.run_command(reset)
    shop.boot(worker)
    assert shop.read_balances() == [100, 0, 7]


@scenario
def head_deleted(shop):
    worker, offset = shop.fill()
    shop.kafka.delete_records(CHANGELOG, offset)
    with pytest.raises(DataAtRisk, match="stop all workers"):
        shop.repair(worker)
    shop.stop(worker)
    shop.expect_refusal(shop.boot(), "oldest records")
    shop.sleep(DAY_S)
    shop.boot(worker)
    assert (shop.pay("ann", 20), shop.events["changelog_truncated"]) == (120, 1)
    shop.stop(worker)
    shop.expect_recovery(worker, ann=120)


@scenario
def a_damaged_store_is_kept_while_its_changelog_is_incomplete(shop):
    worker = shop.lose_tail()
    files = {each.name for each in worker.directory.rglob("*.sst")}
    (current,) = worker.directory.rglob("CURRENT")
    current.unlink()
    for _ in range(2):
        shop.expect_refusal(shop.boot(worker))
    assert {each.name for each in worker.directory.rglob("discarded/*.sst")} == files != set()
    assert shop.repair(worker, RepairSource.CHANGELOG) == ["missing"]
    shop.boot(worker)
    assert not [*worker.directory.rglob("discarded")]


@scenario
def head_deleted_before_the_first_start(shop):
    shop.kafka.create_topic(CHANGELOG.topic, 1, {"cleanup.policy": "compact"})
    for value in (b"1", b"2"):
        shop.kafka.append(CHANGELOG.topic, b'"ann"', value)
    shop.kafka.delete_records(CHANGELOG, 1)
    shop.declare = global_balances
    shop.stop(shop.boot())
    shop.boot()
    assert shop.pay("ann", 1) == 3
    assert shop.events["changelog_truncated"]


@scenario
def topic_recreated(shop):
    worker, _ = shop.fill()
    admin = env.kafka_client(AdminClient, {"bootstrap.servers": "kafka:9092"})
    admin.delete_topics([CHANGELOG.topic])
    shop.simulation.wait_until(lambda: CHANGELOG.topic not in shop.kafka.topics(), 10)
    shop.kafka.create_topic(CHANGELOG.topic, 1, {"cleanup.policy": "compact"})
    shop.expect_refusal(worker, "recreated")
    (pins,) = worker.directory.rglob("topics.json")
    saved = shutil.move(pins, shop.simulation.directory)
    shop.expect_refusal(shop.boot(worker), "recreated")
    shutil.move(saved, pins)
    shop.expect_refusal(empty := shop.boot(), "recreated")
    assert shop.repair(empty) == ["missing"]
    shop.expect_refusal(shop.boot(empty), "recreated")
    assert shop.repair(worker) == ["complete"]
    shop.boot(worker)
    assert shop.read_balances() == [100, 0, 7]


@scenario
def every_kind_of_table_is_rewritten(shop):
    def read_tables(worker):
        store = worker.runtime.tasks.get_store(TaskId(1, 0))
        return {name: [*store.scan(name)] for name in store.checkpoints.tables}

    shop.declare = every_kind
    worker = shop.boot()
    for second in range(0, 12, 3):
        shop.send((f"k{second}", second, second), ("ann", second + 1, second))
        shop.send(("ann", 1, second), topic="deposits")
    before = read_tables(worker)
    shop.stop(worker)
    changelogs = [name for name in shop.kafka.topics() if name.endswith("-changelog")]
    written = [records for name in changelogs if (records := shop.kafka.records(name))]
    for records in written:
        shop.kafka.truncate(Partition(records[0].topic, 0), records[len(records) // 2].offset)
    assert len(written) >= 8
    assert shop.repair(worker) == ["complete"] * len(written)
    assert read_tables(shop.boot()) == before


@scenario
def an_upgrade_from_a_changelog_without_its_head(shop):
    active, offset = shop.fill()
    shop.kafka.delete_records(CHANGELOG, offset)
    shop.expect_refusal(standby := shop.boot(version=2), "oldest records")
    shop.stop(active)
    _repair_and_cut_over(shop, active, standby)


@scenario
def an_upgrade_from_a_changelog_without_its_tail(shop):
    active = shop.lose_tail()
    shop.expect_refusal(standby := shop.boot(version=2))
    _repair_and_cut_over(shop, active, standby)


@scenario
def a_standby_copies_again_after_a_repair(shop):
    active, offset = shop.fill()
    standby = shop.boot(version=2)
    shop.stop(active)
    shop.kafka.truncate(CHANGELOG, offset)
    shop.expect_refusal(standby, "")
    shop.expect_refusal(shop.boot(standby, version=2))
    _repair_and_cut_over(shop, active, standby)


def _repair_and_cut_over(shop, active, standby):
    assert shop.repair(active) == ["complete"]
    shop.boot(active)
    shop.boot(standby, version=2)
    assert shop.switch() == "switched"
    assert shop.read_balances() == [100, 0, 7]


def _read_only_replica(shop):
    """Return a worker that reads a global table, which another program writes."""
    config = {"cleanup.policy": "compact", "delete.retention.ms": "60000"}
    shop.kafka.create_topic(CHANGELOG.topic, 2, config)

    def declare(app):
        balance = app.GlobalTable("balance", default=int, partitions=2)
        totals = app.topic("totals", value_serializer="json")

        @app.agent(app.topic("payments", key_type=str, value_serializer="json"), name="quote")
        async def quote(stream):
            async for card, cents in stream.items():
                await totals.send(value=balance[card] + cents)

    shop.declare = declare
    for key in (b'"ann"', b'"bob"'):
        shop.kafka.append(CHANGELOG.topic, key, b"5", partition=0)
    worker = shop.boot()
    assert shop.read_balances() == [5, 5, 0]
    return worker


@scenario
def a_replica_ahead_of_its_changelog(shop):
    shop.stop(worker := _read_only_replica(shop))
    shop.kafka.truncate(CHANGELOG, 1)
    shop.expect_refusal(shop.boot(worker))
    assert shop.repair(worker, RepairSource.CHANGELOG) == ["missing"]
    shop.boot(worker)
    assert shop.read_balances() == [5, 0, 0]


@scenario
def a_replica_of_a_changelog_without_its_head(shop):
    shop.stop(_read_only_replica(shop))
    shop.kafka.delete_records(CHANGELOG, 1)
    shop.expect_refusal(shop.boot(), "oldest records")


@scenario
def a_replica_misses_a_tombstone(shop):
    worker = _read_only_replica(shop)
    shop.kafka.network.isolate(worker.process)
    shop.sleep(5)
    shop.kafka.append(CHANGELOG.topic, b'"bob"', None, partition=0)
    for _ in range(2):
        shop.sleep(61)
        shop.kafka.clean_logs()
    shop.kafka.network.heal(worker.process)
    assert shop.pay("bob", 1) == 1
    assert shop.read_balances() == [5, 0, 0]


@scenario
def a_global_table_loses_its_tail(shop):
    shop.declare = global_balances
    worker, offset = shop.fill()
    shop.kafka.truncate(CHANGELOG, offset)
    shop.expect_refusal(worker)
    shop.expect_refusal(shop.boot())
    shop.expect_recovery(worker)


@scenario
def compaction_and_aborts_are_no_loss(shop):
    first, _ = shop.fill()
    shop.stop(first)
    second = shop.boot()
    _abort_next_commit(shop, second)
    assert shop.pay("ann", 20) == 120
    shop.kafka.clean_logs()
    shop.sleep(15)
    shop.stop(second)
    shop.boot(first)
    shop.send(("ann", 0))
    shop.stop(first)
    for _ in range(2):
        shop.sleep(DAY_S + 1)
        shop.kafka.clean_logs()
    shop.boot(second)
    assert shop.read_balances() == [0, 0, 7]
    assert not shop.events["worker_failed"]


@scenario
def a_damaged_checkpoint_file_is_no_loss(shop):
    worker, _ = shop.fill()
    shop.stop(worker)
    (file,) = worker.directory.rglob("changelog-checkpoints.json")
    data = bytearray(file.read_bytes())
    data[data.index(b"[") + 3] ^= 1  # a digit of the record's fingerprint
    file.write_bytes(data)
    shop.boot(worker)
    assert shop.read_balances() == [100, 0, 7]
    assert not shop.events["worker_failed"]


@scenario
def a_checkpoint_file_out_of_step_with_its_store_is_no_loss(shop):
    worker, _ = shop.fill()
    shop.stop(worker)
    (file,) = worker.directory.rglob("changelog-checkpoints.json")
    earlier = shutil.copytree(file.parent, shop.simulation.directory / "earlier")
    shop.boot(worker)
    shop.pay("ann", 20)
    shop.stop(worker)
    shop.kafka.clean_logs()

    shutil.copy(earlier / file.name, file)
    shop.boot(worker)
    assert shop.pay("ann", 3) == 123
    shop.stop(worker)

    shutil.copy(file, earlier)
    shutil.rmtree(file.parent)
    shutil.move(earlier, file.parent)
    shop.boot(worker)
    assert shop.read_balances() == [123, 0, 7]
    assert not shop.events["worker_failed"]


@scenario
def retention_of_windows_is_no_loss(shop):
    shop.declare = lambda app: windows(app, size_s=60)
    worker = shop.boot()
    shop.send(("ann", 1, 0))
    shop.stop(worker)
    last = shop.kafka.records("shop-sums-changelog")[-1]
    shop.kafka.delete_records(Partition(last.topic, 0), last.offset + 2)
    shop.stop(shop.boot())
    shop.boot(worker)
    shop.send(("ann", 2, 1))
    assert json.loads(shop.kafka.records(last.topic)[-1].value) == 3
    assert not shop.events["worker_failed"]


def play(name: str) -> str:
    """Run the scenario with this name, and describe its failure; "" if it passes."""
    with temporary_run_directory() as directory:
        simulation = Simulation(0, directory)
        try:
            simulation.run(lambda: SCENARIOS[name](Shop(simulation)))
        except AssertionError:
            exits = [(each.name, each.exits[-2:]) for each in simulation.workers]
            return f"{traceback.format_exc(limit=-3)}{exits}"
        return " ".join(map(str, simulation.problems))
