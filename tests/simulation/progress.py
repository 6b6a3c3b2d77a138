"""Slow sinks, lost memberships and commits that keep failing, for `test_progress`."""

from __future__ import annotations

import gc
import traceback

import onceflow
from onceflow.simulation.kafka import Fate
from onceflow.simulation.kafka.client_base import SimulatedClientCore
from onceflow.simulation.kafka.consumer_membership import ClientSideMembership
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation
from onceflow.simulation.sinks import SimulatedDatabase

_ROW_S = 0.05
_RECORDS = 3000
_WITHOUT_BROKERS = """{"name": "consumer", "topics": {}, "brokers": {"GroupCoordinator":
    {"nodeid": -1, "source": "logical", "state": "TRY_CONNECT", "rxidle": -1}}}"""


class Shop:
    """One worker whose agent reads numbers from the topic "payments"."""

    def __init__(self, simulation):
        self.simulation, self.kafka = simulation, simulation.kafka
        self.database = SimulatedDatabase(simulation.scheduler)
        self.kafka.create_topic("payments", 4)
        self.kafka.create_topic("out", 1)
        self.sent = 0

    def start(self, declare, **settings):
        def make_app():
            app = onceflow.App("shop", topic_partitions=4, **settings)
            declare(app, app.topic("payments", value_serializer="json"))
            return app

        self.worker = self.simulation.add_worker(make_app)
        self.worker.start()
        self.simulation.sleep(10)

    def send(self, count=1):
        for number in range(self.sent, self.sent + count):
            self.kafka.append("payments", b"k", b"%d" % number, partition=number % 4)
        self.sent += count

    def count(self, path):
        return self.simulation.scheduler.paths[path]

    def is_ready(self):
        return self.worker.runtime.context.health.check_readiness().ok

    def await_output(self, timeout_s):
        def is_exact():
            found = sorted(int(each.value) for each in self.kafka.records("out"))
            return found == [*range(self.sent)]

        assert self.simulation.wait_until(is_exact, timeout_s)

    def await_rows(self, numbers, timeout_s):
        rows = self.database.rows
        self.simulation.wait_until(lambda: len(rows) >= len(numbers), timeout_s)
        assert sorted(row["id"] for row in rows) == [*numbers], f"{len(rows)} rows"

    def store(self, agent, delivery="two_phase"):
        return lambda app, topic: app.agent(topic, sink=[self.database.sink(delivery)])(agent)


async def _by_record(stream):
    async for number in stream:
        yield {"id": number}


async def _by_list(stream):
    async for numbers in stream.take(10, within=1):
        yield [{"id": number} for number in numbers]


def _forward(app, payments):
    out = app.topic("out", value_serializer="json")

    @app.agent(payments)
    async def forward(stream):
        async for number in stream:
            await out.send(value=number)


def _drain_slowly(shop, declare, numbers=range(_RECORDS)):
    """Check that a backlog reaches a database that stays slow, at 70 % of its capacity."""
    shop.start(declare)
    shop.database.row_s = _ROW_S
    shop.send(_RECORDS)
    shop.await_rows(numbers, _RECORDS * _ROW_S / 0.7)
    assert 1 <= shop.count("sink.timeout.db") <= 4, shop.count("sink.timeout.db")
    assert shop.count("log.record_dead_lettered") == _RECORDS - len(numbers)
    assert shop.is_ready()


def slow_two_phase_sink(shop):
    _drain_slowly(shop, shop.store(_by_record))
    shop.database.row_s = 0
    commits = shop.worker.runtime.inbox.commits
    shop.send(_RECORDS)
    shop.await_rows(range(shop.sent), 60)
    assert shop.worker.runtime.inbox.commits - commits < 15, "epochs grow again"


def slow_outbox_sink(shop):
    _drain_slowly(shop, shop.store(_by_record, "outbox"))


def slow_sink_with_take(shop):
    _drain_slowly(shop, shop.store(_by_list))


def slow_sink_with_two_agents(shop):
    _drain_slowly(shop, lambda *both: (shop.store(_by_record)(*both), _forward(*both)))
    shop.await_output(1)


def slow_sink_with_a_failing_record(shop):
    """The records before a suspect do not fit into one epoch."""

    async def fail_once_stored(stream):
        async for number in stream:
            yield {"id": number}
            if number == 1500:
                await stream.app.topic("out").send(value=b"x" * 20_000)  # cannot be undone
                raise ValueError(number)

    _drain_slowly(shop, shop.store(fail_once_stored), [n for n in range(_RECORDS) if n != 1500])


def slow_sink_with_one_row_per_epoch(shop):
    shop.start(shop.store(_by_record))
    shop.database.row_s = 5
    shop.send(20)
    shop.await_rows(range(20), 150)
    assert not shop.count("log.record_dead_lettered")


def _lose_membership_unnoticed(shop, protocol):
    """The group removes the worker, whose consumer sends no more heartbeats but still fetches."""
    shop.start(_forward, group_protocol=protocol)
    for member in gc.get_objects():
        if issubclass(type(member), ClientSideMembership):
            member._send_heartbeat = lambda: None
    shop.simulation.sleep(60)
    assert shop.count("kafka.session_expired")
    shop.send(8)
    shop.await_output(40)


def lost_membership_with_kip_848(shop):
    _lose_membership_unnoticed(shop, "consumer")


def lost_classic_membership(shop):
    _lose_membership_unnoticed(shop, "classic")


def idle_consumer_forgets_all_brokers(shop):
    shop.start(_forward, group_protocol="consumer")
    for client in gc.get_objects():
        if type(client) is SimulatedClientCore and "group.remote.assignor" in client.settings:
            client.data.close()
            client.coordinator.close()
            client.queue_callback(client.settings["stats_cb"], _WITHOUT_BROKERS)
    shop.send(8)
    shop.await_output(120)
    assert shop.count("log.partitions_lost") == 1


def commits_keep_failing(shop):
    shop.start(_forward)
    disturb = shop.kafka.network.disturb_all
    disturb(shop.worker.process, "EndTxn", Fate.REQUEST_LOST)
    shop.send()
    assert shop.simulation.wait_until(lambda: not shop.is_ready(), 60)
    warnings = shop.worker.runtime.context.health.active().document["warnings"]
    assert [each["reason"] for each in warnings] == ["stands_still"]
    disturb(shop.worker.process, "EndTxn", None)
    shop.await_output(60)
    assert shop.simulation.wait_until(shop.is_ready, 5)


def full_producer_queue(shop):
    """Sends fail inside the agent while the broker accepts no records, but no record is blamed."""
    shop.start(_forward, kafka={"queue.buffering.max.messages": 10}, retries_max=0)
    shop.kafka.network.disturb_all(shop.worker.process, "Produce", Fate.REQUEST_LOST)
    shop.send(1000)
    shop.simulation.sleep(90)
    shop.kafka.network.disturb_all(shop.worker.process, "Produce", None)
    shop.await_output(120)
    assert shop.count("log.epoch_size_limited")
    assert not shop.count("log.record_failed")


def idle_after_an_abort(shop):
    shop.start(_forward)
    shop.worker.call(lambda _: shop.worker.runtime.epochs.abort_and_reprocess(), 5)
    assert not shop.simulation.wait_until(lambda: not shop.is_ready(), 70)


def _tick(app, payments):
    _forward(app, payments)

    @app.timer(3)
    async def tick():
        await app.topic("out").send(key=b"tick", value=b"0")


def deleted_output_topic(shop, **kafka):
    """A new producer waits for the topic's metadata until its flush times out."""
    shop.start(_tick, kafka=kafka)
    shop.kafka.network.stop_broker()
    shop.kafka.delete_topic("out")
    shop.simulation.sleep(30)
    shop.kafka.network.start_broker()
    assert shop.simulation.wait_until(lambda: shop.count("log.topic_missing"), 200)
    shop.simulation.sleep(60)
    assert not shop.is_ready()
    shop.send(8)
    shop.kafka.create_topic("out", 1)

    def list_payments():
        return sorted(int(each.value) for each in shop.kafka.records("out") if not each.key)

    assert shop.simulation.wait_until(lambda: list_payments() == [*range(8)], 120)
    assert shop.simulation.wait_until(shop.is_ready, 5)
    assert not shop.worker.exits


def deleted_output_topic_fails_the_commit(shop):
    """The client drops the records before the flush times out, and reports ``_INCONSISTENT``."""
    deleted_output_topic(shop, **{"topic.metadata.propagation.max.ms": 1000})


def play(name: str) -> str:
    """Run the scenario with this name, and return its failure and any unexpected exits."""
    with temporary_run_directory() as directory:
        simulation = Simulation(0, directory)
        try:
            simulation.run(lambda: globals()[name](Shop(simulation)))
        except AssertionError:
            return traceback.format_exc(limit=-2)
        return " ".join(map(str, simulation.problems))
