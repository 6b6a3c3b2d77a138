"""What consumers and external services see of the input that a restore repeats."""

from __future__ import annotations

import asyncio
import json
import re
from collections import Counter
from functools import partial

import faust

from onceflow.environment import env
from simulation.advice.restores import save
from simulation.advice.shop import CARDS, follows, topic

HEADER = "onceflow-restored-from"


def ledger(app):
    entries, totals = topic(app, "deposits"), topic(app, "totals")

    @app.agent(topic(app, "payments"), name="enter")
    async def enter(stream):
        async for card, cents in stream.items():
            await entries.send(key=card, value=cents)

    @app.agent(entries, name="book", sink=[totals])
    async def book(stream):
        async for event in stream.events():
            if event.key < "card5":
                await event.forward(totals)
            else:
                yield event.value


def read_as_consumer(shop, name, ranges):
    return Counter(
        (each.key.decode(), int(each.value))
        for each in shop.kafka.records(name)
        if HEADER not in dict(each.headers or ())
        if not any(
            (at["topic"], at["partition"]) == (name, each.partition)
            and at["start"] <= each.offset < at["end"]
            for at in ranges
        )
    )


@follows()
def consumers_discard_what_a_restore_repeats(shop):
    shop.deploy(ledger)
    shop.start()
    paid = Counter(shop.pay().items())
    shop.run("agent pause MODULE:APP book")
    shop.sleep(15)
    paid.update(shop.pay().items())
    command = f"{save(shop)} --at-end deposits -o json"
    shop.run("agent resume MODULE:APP book")
    for _ in range(2):
        paid.update(shop.pay().items())
        shop.sleep(15)
        shop.stop()
        assert "not exact" in shop.run(f"{command.replace(' --execute', '')} --to latest")
        said = shop.run(command.replace(" --execute", ""))
        assert "appends 12 records from before the cut to deposits" in said
        ranges = json.loads(shop.output)["discard"]
        assert all(each["is_exact"] for each in ranges)
        shop.run(command)
        shop.start()
        for name in ("deposits", "totals"):
            assert read_as_consumer(shop, name, ranges) == paid


def charges(app, service, *, is_repartitioned=False):
    source = topic(app, "payments")
    if is_repartitioned:
        source = app.group_by(source, lambda cents: f"{cents}", name="amount")

    @app.agent(source, name="charge", concurrency=20, in_order="key")
    async def charge(stream):
        async for cents in stream:
            service.charged[faust.current_event().idempotency_key()] = cents
            await asyncio.sleep(service.delays_s.get(cents, 0.01))


class Service:
    """Ignores a call whose key it knows."""

    def __init__(self):
        self.charged, self.delays_s, self.expected = {}, {}, Counter()

    def order(self, shop, cents, at_ms=None):
        """Send payments of which some cannot be told apart, with and without a key."""
        at_ms = at_ms or int(env.time() * 1000)
        for key in (*map(str.encode, CARDS[:3] + CARDS[:1] * 2), None, None):
            shop.kafka.append("payments", key, b"%d" % cents, partition=0, timestamp_ms=at_ms)
            self.expected[cents] += 1
        shop.sleep(4)
        return at_ms

    def expect_each_once(self):
        assert Counter(self.charged.values()) == self.expected, self.charged


def charge_across_restores(shop, **options):
    service = Service()
    shop.deploy(partial(charges, service=service, **options))
    shop.start()
    service.order(shop, 1)
    first = re.compile(r"shop-charge-pending-repartition\.\w{12}-0-0-0")
    assert any(map(first.fullmatch, service.charged)) or options
    service.delays_s = {2: 10}
    service.order(shop, 2)
    monday = save(shop)  # Calls are in flight.
    service.delays_s = {}
    shop.sleep(12)
    at_ms = service.order(shop, 3)
    shop.stop()
    assert not re.search("pending-repartition.* get new idempotency keys", shop.run(monday))
    service.delays_s = {3: 10}
    shop.start()
    tuesday = save(shop, "tuesday")  # The repetition is unfinished.
    service.delays_s = {}
    shop.sleep(12)
    service.order(shop, 3, at_ms)
    service.expect_each_once()
    shop.stop()
    shop.run(tuesday)
    shop.start()
    service.order(shop, 4)
    service.expect_each_once()


@follows()
def idempotency_keys_in_key_order_survive_restores(shop):
    charge_across_restores(shop)


@follows()
def restore_keeps_idempotency_keys_in_key_order_behind_a_repartition(shop):
    charge_across_restores(shop, is_repartitioned=True)
