"""Applications whose agents call one service, for `test_key_scopes`."""

from __future__ import annotations

import asyncio
import json
from collections import defaultdict
from functools import partial

import faust
from confluent_kafka import Consumer

import onceflow
from onceflow.environment import env
from onceflow.observe.logs import StructuredLogMessage
from onceflow.operate.reset.execute import collect_app_state, execute_reset
from onceflow.operate.reset.planning import ResetRequest, plan_reset
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation
from simulation.rebuilds import Upgrade

_BACKUP = "shop-onceflow-positions"


def forget_key_facts(kafka):
    """Leave only the metadata that a worker without scopes writes."""
    for each in [*kafka.records(_BACKUP)]:
        if json.loads(each.key)[0].startswith(("key scope ", "key progress ", "key member ")):
            kafka.append(_BACKUP, each.key, None)
        elif each.value and b"has_key_ranges" in each.value:
            kafka.append(_BACKUP, each.key, each.value.replace(b',"has_key_ranges":true', b""))


class Shop(Upgrade):
    """Records the keys that each role gets for each payment. An agent has one role."""

    def __init__(self, simulation):
        super().__init__(simulation)
        self.keys = defaultdict(set)
        self.waits = []
        self._payments = 0
        simulation.on_log.append(self._on_log)

    def _on_log(self, record):
        message = record.msg
        if isinstance(message, StructuredLogMessage) and message.event == "key_switch_postponed":
            self.waits.append(message.keys["waiting_for"])

    def add_worker(self, **settings):
        def make_app():
            app = onceflow.App("shop", topic_partitions=1, session_timeout_ms=45_000, **settings)
            self.declare(app, agents={"charge": "charge", "pay": "pay"})
            return app

        return self.simulation.add_worker(make_app)

    def is_scoped(self):
        """Return whether the agents get different keys for a payment, after a while."""
        self.simulation.sleep(8)
        self.pay()
        self.simulation.wait_until(lambda: self.keys["pay", self._payments], 60)
        return self.keys["charge", self._payments] != self.keys["pay", self._payments]

    def declare(self, app, *, agents, per_agent=False):
        payments = app.topic("payments", value_serializer="json")
        for role, name in agents.items():

            async def call(stream, role=role):
                async for payment in stream:
                    key = faust.current_event().idempotency_key(per_agent=per_agent)
                    self.keys[role, payment].add(key)

            app.agent(payments, name=name)(call)

    def pay(self):
        self._payments += 1
        self.send(("ann", self._payments))

    def stop(self, version=1):
        self.workers[version].shut_down()
        self.simulation.sleep(15)

    def run(self, version=1, *, per_agent=False, **agents):
        """Process a new payment, with agents whose names are given by role."""
        self.start(version, self.declare, {}, agents=agents, per_agent=per_agent)
        self.pay()
        self.stop(version)

    def rewind(self):
        async def command():
            app = self.makers[1]()
            state = await collect_app_state(app, ResetRequest(), [])
            plan = plan_reset("shop", ResetRequest(), state)
            await asyncio.to_thread(execute_reset, app, plan, str)

        self.simulation.run_command(command)

    def pretend_shared_keys(self):
        """Leave the metadata and the keys of a worker without scopes."""
        forget_key_facts(self.kafka)
        for role, payment in self.keys:
            self.keys[role, payment] = {f"payments-0-{payment - 1}-0"}

    def count(self):
        """Return the numbers of calls, of their keys, and of distinct keys."""
        keys = [key for each in self.keys.values() for key in each]
        return len(self.keys), len(keys), len({*keys})


def two_agents_and_two_applications(shop):
    def make_other():
        app = onceflow.App("other", topic_partitions=1)
        shop.declare(app, agents={"of other": "charge"})
        return app

    shop.simulation.add_worker(make_other).start()
    shop.run(charge="charge", pay="pay")
    return shop.count()


def renames(shop, *, per_agent=False):
    for charge, pay in (("a.x", "a.y"), ("b.x", "b.y"), ("b.z", "b.y"), ("a.x", "a.y")):
        shop.run(charge=charge, pay=pay, per_agent=per_agent)
        shop.rewind()
    return shop.count()


def renames_with_keys_per_agent(shop):
    return renames(shop, per_agent=True), sorted(shop.keys["pay", 4])


def ambiguous_rename(shop):
    shop.run(charge="a", pay="b")
    shop.rewind()
    shop.run(charge="x", pay="y")
    refusals = [*shop.simulation.problems]
    shop.simulation.problems.clear()
    refused = shop.count()
    for pay in "by":
        shop.run(charge="x", pay=pay)
        shop.rewind()
    return "whether it is a or b under a new name" in str(refusals), refused, shop.count()


def rename_of_an_agent_that_closes_sessions(shop):
    def declare(app, *, name):
        async def bill(_key, payment):
            shop.keys["bill", payment].add(faust.current_event().idempotency_key())

        table = app.Table("visits", default=int, on_window_close=bill)
        visits = table.session(60, grace=0, merge=max)

        @app.agent(app.topic("payments", key_type=str, value_serializer="json"), name=name)
        async def visit(stream):
            async for customer, payment in stream.items():
                visits[customer] = payment
                visits[customer].close()

    for name in ("visit", "check_out"):
        shop.start(1, declare, {}, name=name)
        shop.pay()
        shop.stop()
        shop.rewind()
    return shop.count()


def later_version(shop):
    shop.run(charge="charge")
    shop.pretend_shared_keys()
    shop.run(charge="bill")
    shop.run(3, charge="invoice")
    return shop.count(), ["." in min(each) for each in shop.keys.values()]


def reset_before_the_first_start(shop):
    shop.run(charge="charge", pay="pay")
    shop.pretend_shared_keys()
    shop.rewind()
    shop.run(charge="charge", pay="pay")
    return shop.count()


def blue_green(shop):
    shop.run(charge="charge")
    shop.pretend_shared_keys()
    shop.start(1, shop.declare, agents={"charge": "charge"})
    shop.pay()
    settings = {"upgrade_from": "shop", "renamed": "bill=charge", "shadow_calls": "allow"}
    shop.start(2, shop.declare, settings, agents={"charge": "bill"})
    switched = shop.switch()
    shop.pay()
    shop.stop(2)
    shop.run(3, charge="bill")
    return switched, shop.count()


def replaced_members(shop, names=(None,), *, is_killed=True):
    """All workers return within their sessions, and all but one have no input partition."""
    settings = {"broker_client_id": "onceflow-0.6.0"}
    workers = [shop.add_worker(worker_id=each, **settings) for each in names]
    for each in workers:
        each.start()
    shop.is_scoped()
    for each in workers:
        each.restart_s = None
        each.kill() if is_killed else each.shut_down()
    shop.simulation.sleep(3)
    shop.pretend_shared_keys()
    for each in workers:
        each.start()
    return shop.is_scoped()


replaced_members_without_ids = partial(replaced_members, names=(None,) * 3)
replaced_members_with_ids = partial(replaced_members, names="abc", is_killed=False)


def member_of_unknown_release(shop):
    """A consumer that stores nothing stands for an idle worker of 0.6.0."""
    shop.run(charge="charge", pay="pay")
    shop.pretend_shared_keys()
    shop.kafka.create_topic("unused", 1)
    is_running = True

    def consume():
        settings = {"group.id": "shop", "group.instance.id": "old", "client.id": "onceflow-0.7.0"}
        consumer = env.kafka_client(Consumer, {"bootstrap.servers": "kafka:9092", **settings})
        consumer.subscribe(["unused"])
        while is_running:
            consumer.poll(0.1)
        consumer.close()

    shop.simulation.spawn(consume, "old")
    shop.add_worker(broker_client_id="mine").start()
    before = shop.is_scoped(), shop.is_scoped()
    is_running = False
    shop.simulation.sleep(50)
    return before, shop.waits, shop.is_scoped()


def play(name: str) -> tuple:
    """Run the scenario with this name, and return its result and any unexpected exits."""
    with temporary_run_directory() as directory:
        simulation = Simulation(0, directory)
        return simulation.run(lambda: globals()[name](Shop(simulation))), *simulation.problems
