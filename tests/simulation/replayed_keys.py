"""The idempotency keys of replayed dead letters, for `test_replayed_keys`."""

from __future__ import annotations

import json
import traceback
from collections import defaultdict
from functools import partial

import faust
import pytest

from onceflow.engine.execution.key_origins import KEY_ORIGIN_HEADER, KeyOrigin
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation
from simulation.advice import shop as advice
from simulation.advice.shop import get_record_key, topic
from simulation.advice.upgrades import CUTOVER
from simulation.dead_letter_replays import KEYED, REPLAY, STOPPED, rescale


class Shop(advice.Shop):
    """Charges payments, and then fails on them while ``is_broken``.

    Attributes:
        charges: The keys of each attempt to charge a payment.
    """

    def __init__(self, simulation, patch):
        super().__init__(simulation, patch)
        self.charges = defaultdict(list)
        self.is_broken = True

    def charge(self, payment, *keys):
        event = faust.current_event()
        keys = keys or (event.idempotency_key(), event.idempotency_key(per_agent=True))
        self.charges[payment].append(keys)

    def check(self):
        if self.is_broken:
            raise ValueError("a bug")

    def launch(self, declare, version=1, **settings):
        self.deploy(partial(declare, self), version, on_error="dead_letter", **settings)
        self.start(self.worker if version == 1 else self.add_machine(version))

    def send(self, *payments, card="ann", **options):
        for each in payments:
            key = (card or each).encode()
            self.kafka.append("payments", key, json.dumps(each).encode(), **options)
        self.sleep(3)

    def replay(self, *flags):
        self.run(" ".join([REPLAY, "--accept", *flags]))
        self.sleep(5)

    def expect_charges(self, **attempts):
        """Each payment has had this many attempts, all with the same keys, which no other has."""
        assert {name: len(each) for name, each in self.charges.items()} == attempts, self.charges
        assert all(len({*each}) == 1 for each in self.charges.values()), self.charges
        keys = [key for each in self.charges.values() for key in each[0]]
        assert len(keys) == len({*keys}), self.charges


def plain(shop, app, source=lambda _app, payments: payments, **options):
    @app.agent(source(app, topic(app, "payments")), name="pay", **options)
    async def pay(stream):
        async for payment in stream:
            shop.charge(payment)
            shop.check()


keyed = partial(plain, **KEYED)
grouped = partial(plain, source=lambda app, of: app.group_by(of, get_record_key, name="key"))


def ahead(shop, app, batch=None):
    async def charge_all(payments):
        for payment, key in zip(payments, faust.current_event().idempotency_keys(), strict=True):
            shop.charge(payment, key)
        return payments

    async def charge(payment):
        shop.charge(payment)

    options = {"ahead": charge_all, "batch": batch} if batch else {"ahead": charge}

    @app.agent(topic(app, "payments"), name="pay", **options)
    async def pay(stream):
        async for _ in stream:
            shop.check()


def rows(shop, app):
    """A function that is a sink charges the rows of a callback."""

    def charge(payment):
        shop.charge(payment)
        shop.check()

    def on_due(key, *_):
        yield key

    timers = app.Timers("due", on_due=on_due, sink=[charge], grace=0)

    @app.agent(app.topic("payments", key_type=str, idle_after=1), name="pay")
    async def pay(stream):
        async for event in stream.events():
            timers.set(event.key, at=event.timestamp + 1)


def replayed_twice(shop, declare):
    shop.launch(declare)
    shop.send("a", "b", card=None)
    shop.sleep(10)
    shop.replay()
    shop.is_broken = False
    shop.replay()
    shop.send("c", card=None)
    shop.sleep(10)
    shop.expect_charges(a=3, b=3, c=1)


def fail_and_fix(shop, declare):
    shop.launch(declare)
    shop.send("a", "b")
    shop.is_broken = False


def replay_and_expect(shop, *flags):
    shop.replay(*flags)
    shop.send("c", "d")
    shop.expect_charges(a=2, b=2, c=1, d=1)


def rescaled(shop, declare):
    """The copies wait in the topic while it is rescaled."""
    fail_and_fix(shop, declare)
    shop.stop()
    shop.replay()
    rescale(shop, 3, STOPPED)
    shop.start()
    shop.send("c", "d")
    shop.expect_charges(a=2, b=2, c=1, d=1)


def cut_over(shop, declare):
    fail_and_fix(shop, declare)
    shop.launch(declare, 2, upgrade_from="shop")
    shop.run(CUTOVER)
    replay_and_expect(shop, "--of shop")


def fixed_with_key_order(shop):
    fail_and_fix(shop, plain)
    shop.stop()
    shop.launch(keyed)
    replay_and_expect(shop)


def recreate_input(shop):
    shop.stop()
    shop.recreate("payments")
    shop.run("reset MODULE:APP --execute --accept")
    shop.start()


def recreated(shop):
    """Other payments get the offsets of the originals."""
    fail_and_fix(shop, plain)
    recreate_input(shop)
    shop.send("e", "f")
    shop.replay()
    shop.expect_charges(a=2, b=2, e=1, f=1)


def without_the_header(shop, *, is_recreated):
    """A dead letter of 0.6.0 had a shared key, of which the first topic's is known."""
    shop.is_broken = False
    shop.launch(plain)
    if is_recreated:
        shop.send("z", partition=0)
        recreate_input(shop)
    shop.is_broken = True
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(KeyOrigin, "add_to", lambda _self, headers, *_: headers)
        shop.send("a", partition=0)
    shop.is_broken = False
    shop.replay()
    assert (shop.charges["a"][1][0] == "payments-0-0-0") != is_recreated, shop.charges


def forwarded(shop):
    """Neither an agent nor another program can pass the keys on to another record."""

    def declare(shop, app):
        payments = topic(app, "payments")

        @app.agent(payments, name="pay")
        async def pay(stream):
            async for event in stream.events():
                shop.check()
                shop.charge(len(shop.charges))
                if len(shop.charges) == 1:
                    await event.forward(payments)
                    await payments.send(key=event.key, value=event.value, headers=event.headers)

    shop.launch(declare)
    shop.send("a")
    shop.is_broken = False
    shop.replay()
    [letter] = shop.kafka.records("shop-dead-letter")
    value = dict(letter.headers)[KEY_ORIGIN_HEADER]
    shop.send("b", headers=[(KEY_ORIGIN_HEADER, value)])
    shop.send("a", headers=[(KEY_ORIGIN_HEADER, value[:-1])])
    assert len({keys for each in shop.charges.values() for keys in each}) == 5, shop.charges


_TWICE = {
    "input": plain,
    "key_order": keyed,
    "group_by": grouped,
    "ahead": ahead,
    "ahead_batch": partial(ahead, batch=5),
    "rows": rows,
}
SCENARIOS = {
    **{f"twice {name}": partial(replayed_twice, declare=each) for name, each in _TWICE.items()},
    "rescaled input": partial(rescaled, declare=plain),
    "rescaled key_order": partial(rescaled, declare=keyed),
    "cut_over input": partial(cut_over, declare=plain),
    "cut_over group_by": partial(cut_over, declare=grouped),
    "fixed_with_key_order": fixed_with_key_order,
    "recreated": recreated,
    "without_the_header": partial(without_the_header, is_recreated=False),
    "without_the_header recreated": partial(without_the_header, is_recreated=True),
    "forwarded": forwarded,
}


def play(name: str) -> str:
    """Run the scenario with this name, and describe its failure; "" if it passes."""
    with temporary_run_directory() as directory, pytest.MonkeyPatch.context() as patch:
        simulation = Simulation(0, directory)
        try:
            simulation.run(lambda: SCENARIOS[name](Shop(simulation, patch)))
        except AssertionError:
            return traceback.format_exc(-4)
        return " ".join(map(str, simulation.problems))
