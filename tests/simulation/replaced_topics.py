"""Applications whose topics are recreated, mirrored or truncated, for `test_replaced_topics`."""

from __future__ import annotations

import asyncio
import json
from functools import partial

import faust

from onceflow.engine.runtime.runtime import get_runtime
from onceflow.operate.record_search import RecordSearch
from onceflow.operate.reset.execute import collect_app_state, execute_reset
from onceflow.operate.reset.idempotency_keys import add_unrecorded_move_to_reset_plan
from onceflow.operate.reset.lost_input import iter_lost_input
from onceflow.operate.reset.planning import ResetRequest, ResetStartPosition, plan_reset
from onceflow.operate.stopped_app.lockout_plan import TableResetMode
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation
from simulation.rebuilds import Upgrade, balances

_BACKUP = "shop-onceflow-positions"
_MOVE = ResetRequest(ResetStartPosition.LATEST, tables=TableResetMode.KEPT)
_REWIND = ResetRequest()


class Shop(Upgrade):
    """Calls a payment service in every way that has an idempotency key."""

    def __init__(self, simulation):
        super().__init__(simulation)
        self.calls = []
        self._payments = 0

    def declare(self, app):
        payments = app.topic("payments", value_serializer="json")

        def call(way, payment):
            self.calls.append((way, payment, faust.current_event().idempotency_key()))

        async def call_ahead(values):
            keys = faust.current_event().idempotency_keys()
            self.calls += [("ahead", *each) for each in zip(values, keys, strict=True)]
            return values

        @app.agent(payments, name="input", ahead=call_ahead, batch=10)
        async def charge(stream):
            async for payment, _ in stream:
                call("input", payment)

        @app.agent(payments, name="regrouped")
        async def regrouped(stream):
            async for payment in stream.group_by(str, name="id"):
                call("regrouped", payment)

        @app.agent(payments, name="ordered", concurrency=2, in_order="key")
        async def ordered(stream):
            async for payment in stream:
                call("pending", payment)

    def pay(self):
        self._payments += 1
        self.send(("ann", self._payments))

    def run(self, declare=None, **settings):
        """Process a new payment on a new machine."""
        self.start(1, declare or self.declare, settings)
        self.pay()
        self.workers[1].shut_down()
        self.simulation.sleep(15)

    def reset(self, request):
        async def command():
            app = self.makers[1]()
            state = await collect_app_state(app, request, [])
            plan = plan_reset("shop", request, state)
            plan = await add_unrecorded_move_to_reset_plan(get_runtime(app), plan, request, state)
            search = RecordSearch(get_runtime(app).clients.config)
            lost = await asyncio.to_thread(list, iter_lost_input(search, plan, request, state))
            await asyncio.to_thread(execute_reset, app, plan, str)
            return [(topic, str(why), tables) for topic, why, tables in lost]

        return self.simulation.run_command(command)

    def recreate(self, name, config=None):
        self.kafka.delete_topic(name)
        self.kafka.create_topic(name, 1, {"retention.ms": "-1", **(config or {})})

    def move(self, is_copied=lambda key: True):
        """Replace the topics with copies, in which all input has expired."""
        for name in self.kafka.topics():
            if name == "payments" or name.endswith("-repartition"):
                self.recreate(name)
        records = [each for each in self.kafka.records(_BACKUP) if is_copied(each.key)]
        self.recreate(_BACKUP, {"cleanup.policy": "compact"})
        for each in records:
            self.kafka.append(_BACKUP, each.key, each.value)

    def move_only_input(self):
        self.recreate("payments")
        for name in self.kafka.topics():
            if name.startswith("shop-"):
                self.kafka.delete_topic(name)

    def count_calls_and_keys(self):
        return len(self.calls), len({key for *_, key in self.calls})

    def list_input_keys(self):
        return [key for way, _, key in self.calls if way == "input"]


def existing_topics_keep_their_keys(shop):
    shop.run()
    for request in (_MOVE, _REWIND):
        shop.reset(request)
        shop.run()
    return shop.list_input_keys()


def two_moves(shop):
    shop.run()
    for _ in range(2):
        shop.move()
        shop.reset(_MOVE)
        shop.run()
    return shop.count_calls_and_keys()


def move_from_an_earlier_release(shop):
    shop.run()
    shop.move(lambda key: not json.loads(key)[0].startswith("first topic id"))
    shop.reset(_MOVE)
    shop.run()
    return shop.count_calls_and_keys()


def move_without_internal_topics(shop):
    shop.run()
    shop.move_only_input()
    shop.reset(_MOVE)
    shop.run()
    shop.reset(_MOVE)
    shop.run()
    return shop.count_calls_and_keys(), len({key.split("-")[0] for key in shop.list_input_keys()})


def move_without_a_trace(shop):
    shop.run()
    shop.move_only_input()
    shop.run(idempotency_keys="topic_id")
    return shop.count_calls_and_keys()


def new_keys_outlast_a_reset_and_an_upgrade(shop):
    shop.run()
    shop.recreate("payments")
    for _ in range(2):
        shop.reset(_REWIND)
        shop.run()
    shop.start(1, shop.declare)
    shop.start(2, shop.declare, {"upgrade_from": "shop"})
    switched = shop.switch()
    shop.pay()
    old, *new = shop.list_input_keys()
    return switched, old in new, [key.removeprefix(new[0].split("-")[0]) for key in new]


def complete_input(shop):
    shop.pay()
    shop.delete(1)  # The application never reads this record.
    shop.run(balances)
    return shop.reset(_REWIND)


def expired_input(shop):
    shop.run(partial(balances, regroup=True))
    shop.delete(1)
    return shop.reset(_MOVE), shop.reset(_REWIND)


def recreated_input(shop):
    shop.run(balances)
    shop.recreate("payments")
    return shop.reset(_REWIND)


def compacted_input(shop):
    def declare(app):
        balances(app)
        app.Table("latest").follow(app.topic("deposits", key_type=str, value_serializer="json"))

    for name in ("payments", "deposits"):
        shop.recreate(name, {"cleanup.policy": "compact"})
    shop.send(("ann", 1), topic="deposits")
    shop.run(declare)
    return shop.reset(_REWIND)


def play(name: str) -> tuple:
    """Run the scenario with this name, and return its result and any unexpected exits."""
    with temporary_run_directory() as directory:
        simulation = Simulation(0, directory)
        return simulation.run(lambda: globals()[name](Shop(simulation))), *simulation.problems
