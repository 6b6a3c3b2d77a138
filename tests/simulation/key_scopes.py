"""Applications whose agents call one service, for `test_key_scopes`."""

from __future__ import annotations

import asyncio
import json
from collections import defaultdict

import faust

import onceflow
from onceflow.operate.reset.execute import collect_app_state, execute_reset
from onceflow.operate.reset.planning import ResetRequest, plan_reset
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation
from simulation.rebuilds import Upgrade

_BACKUP = "shop-onceflow-positions"


def forget_key_facts(kafka):
    """Leave only the metadata that a worker without scopes writes."""
    for each in [*kafka.records(_BACKUP)]:
        if json.loads(each.key)[0].startswith(("key scope ", "key progress ")):
            kafka.append(_BACKUP, each.key, None)
        elif each.value and b"has_key_ranges" in each.value:
            kafka.append(_BACKUP, each.key, each.value.replace(b',"has_key_ranges":true', b""))


class Shop(Upgrade):
    """Records the keys that each role gets for each payment. An agent has one role."""

    def __init__(self, simulation):
        super().__init__(simulation)
        self.keys = defaultdict(set)
        self._payments = 0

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


def play(name: str) -> tuple:
    """Run the scenario with this name, and return its result and any unexpected exits."""
    with temporary_run_directory() as directory:
        simulation = Simulation(0, directory)
        return simulation.run(lambda: globals()[name](Shop(simulation))), *simulation.problems
