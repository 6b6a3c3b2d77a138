"""Replays periods with crashes, rebalances and failed records. The oracle is the real output."""

from __future__ import annotations

import json
from collections import Counter
from functools import partial
from itertools import combinations
from random import Random

import pytest

from onceflow.environment import env
from onceflow.kafka.partitioner import PARTITIONERS
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation
from simulation.advice.shop import CARDS, Shop, topic

HISTORY = {"state_history": "24h", "verify_state_history": "off", "retries_max": 0}
OUTPUTS = ("totals", "copies", "windows", "reminders", "expiries")
FAULTS = ("none", "crash", "crash and wait", "rebalance", "redrive")


async def close(key, cents):
    yield {"card": key[0], "start": key[1][0], "cents": cents}


async def remind(check, card, cents):
    yield {"card": card, "cents": 1}
    check(cents + 3)
    yield {"card": card, "cents": cents}


def declare(app, is_broken, may_fail_calls):
    """Declare a program in which multiples of 7 fail while ``is_broken()``."""
    totals, copies, windows, reminders, expiries = (topic(app, name) for name in OUTPUTS)
    balance = app.Table("balance", default=int)

    def check(cents):
        if is_broken() and cents % 7 == 0:
            raise ValueError(cents)

    async def expire(card, cents):
        await expiries.send(key=card, value=cents)

    check_row = lambda row: check(row["cents"])  # noqa: E731 - a sink
    spent = app.Table("spent", default=int, on_window_close=close, sink=[check_row, windows])
    spent = spent.tumbling(2, grace=0)
    on_due = partial(remind, check if may_fail_calls else abs)
    unpaid = app.Timers("unpaid", on_due=on_due, sink=[check_row, reminders])
    holds = app.Timers("holds", on_due=expire, clock="wall")
    payments = topic(app, "payments")

    @app.agent(payments, name="book")
    async def book(stream):
        async for card, cents in stream.items():
            check(cents)
            balance[card] += cents
            await totals.send(key=card, value=balance[card])

    @app.agent(payments, name="copy")
    async def copy(stream):
        async for card, cents in stream.items():
            check(cents)
            await copies.send(key=card, value=cents)

    @app.agent(payments, name="watch")
    async def watch(stream):
        async for event in stream.events():
            spent[event.key] += event.value
            unpaid.set(event.key, at=event.timestamp + 1, value=event.value + 1)
            holds.set(event.key, at=event.timestamp + 3, value=event.value)


class Run:
    def __init__(self, shop, rng, on_error):
        self.shop = shop
        self.rng = rng
        self.is_broken = True
        self.moments = []
        """Times, each with the output that was committed before it."""
        for name in OUTPUTS[1:]:
            shop.kafka.create_topic(name, 1)
        program = partial(
            declare, is_broken=lambda: self.is_broken, may_fail_calls=on_error == "skip"
        )
        shop.deploy(program, on_error=on_error, **HISTORY)
        self.workers = [shop.worker, shop.add_machine()]

    def pay(self):
        """Send payments over several commits. Some of them are late."""
        for _ in range(self.rng.randint(3, 8)):
            at_ms = int(env.time() * 1000) - self.rng.choice((0, 0, 0, 5_000))
            cents = b"%d" % self.rng.randint(1, 30)
            card = self.rng.choice(CARDS).encode()
            self.shop.kafka.append("payments", card, cents, timestamp_ms=at_ms)
            self.shop.sleep(self.rng.choice((0.3, 0.9, 2.1)))

    def read_output(self):
        rows = ((n, key.strip('"'), row) for n in OUTPUTS for key, row in self.shop.read(n))
        return Counter(json.dumps(each, sort_keys=True) for each in rows)

    def note_moment(self):
        """Find a whole second around which no output is committed."""
        before = None
        while before != (before := self.read_output()):
            now_s = env.time()
            at_s = int(now_s) + 2
            self.shop.sleep(at_s + 1 - now_s)
        self.moments.append((at_s, before))

    def inject(self, fault):
        worker = self.rng.choice(self.workers)
        if fault == "redrive":
            self.is_broken = False
            self.shop.run("dlq replay MODULE:APP --all --execute --accept")
            self.shop.sleep(3)
            self.is_broken = True
        elif fault != "none":
            worker.shut_down() if fault == "rebalance" else worker.kill()
            self.shop.wait(lambda: worker.process is None)
            if fault != "crash":
                self.pay()
                self.shop.sleep(self.rng.choice((1, 15)))
                self.note_moment()
            self.shop.start(worker)

    def check_period(self, first, last):
        (from_s, before), (until_s, after) = first, last
        line = f"replay MODULE:APP --at {from_s} --for {until_s - from_s}s -o json"
        messages = self.shop.run(line)
        assert "lack" not in messages, messages
        rows = [json.loads(each) for each in self.shop.output.splitlines()]
        found = Counter(
            json.dumps([each["topic"], each["key"], each["value"]], sort_keys=True)
            for each in rows
            if each.get("topic") in OUTPUTS
        )
        wanted = after - before
        # A wall-clock timer that was due while its worker was down fires earlier in the replay. It
        # may then fall into another period, or fire although it was replaced first.
        assert "holds use the wall clock" in " ".join(messages.split())
        missing, invented = (
            [each for each in rows if not each.startswith('["expiries"')]
            for rows in (wanted - found, found - wanted)
        )
        assert not (wanted - found if first is self.moments[0] else missing), (line, wanted - found)
        assert not invented, (line, "invented", invented)


def play(shop, rng, on_error):
    run = Run(shop, rng, on_error)
    for worker in run.workers:
        run.shop.start(worker)
    shop.pay()  # The history begins when each worker has committed.
    run.pay()
    run.shop.sleep(31)
    run.note_moment()
    for fault in (*rng.sample(FAULTS, 3), "redrive"):
        run.pay()
        run.inject(fault)
        run.pay()
        run.note_moment()
    run.pay()
    for worker in run.workers:  # No worker restarts after the last crash.
        worker.kill()
    run.note_moment()
    run.shop.sleep(1)
    run.is_broken = False  # Only the dead letters and the history tell what has failed.
    run.check_period(run.moments[0], run.moments[-1])
    for first, last in rng.sample([*combinations(run.moments, 2)], 2):
        run.check_period(first, last)
    run.shop.run("audit MODULE:APP --last 1h -o json")
    assert not json.loads(run.shop.output)["unsteady"], run.shop.output


def declare_with_rates(app):
    balance = app.Table("balance", default=int)
    rates = app.GlobalTable("rates", default=int)
    totals = topic(app, "totals")

    @app.agent(topic(app, "deposits"), name="rate")
    async def rate(stream):
        async for card, cents in stream.items():
            rates[card] = cents

    @app.agent(topic(app, "payments"), name="book")
    async def book(stream):
        async for card, cents in stream.items():
            balance[card] += cents + sum(rates[each] for each in CARDS)
            await totals.send(key=card, value=balance[card])


def replay_one_key(shop):
    """The tables get their partition counts from the inputs, and change after the period.

    The producer has librdkafka's partitioner.
    """
    append = shop.kafka.append
    shop._patch.setattr(
        shop.kafka,
        "append",
        lambda name, key, value: append(name, key, value, partition=PARTITIONERS["crc32"](key, 2)),
    )
    shop.deploy(declare_with_rates, topic_partitions=None, **HISTORY)
    shop.start()
    shop.pay("deposits")
    shop.pay()
    shop.sleep(31)
    shop.pay()
    from_s = int(env.time())
    shop.pay()
    shop.sleep(3)
    until_s = int(env.time())
    wanted = dict(shop.read("totals"))
    shop.sleep(2)
    shop.pay("deposits")
    shop.pay()
    for card in CARDS[::2]:
        shop.run(f"replay MODULE:APP --at {from_s} --for {until_s - from_s}s --key {card} -o json")
        rows = [json.loads(each) for each in shop.output.splitlines()]
        found = [each["value"] for each in rows if each.get("topic") == "totals"]
        assert found[-1:] == [wanted[card]], (card, found, wanted[card])


def run_one_key(seed):
    with temporary_run_directory() as directory, pytest.MonkeyPatch.context() as patch:
        simulation = Simulation(seed, directory)
        simulation.run(lambda: replay_one_key(Shop(simulation, patch)))
        assert not simulation.problems, simulation.problems


def run_seed(seed):
    with temporary_run_directory() as directory, pytest.MonkeyPatch.context() as patch:
        simulation = Simulation(seed, directory)
        on_error = "skip" if seed % 2 else "retry"
        simulation.run(lambda: play(Shop(simulation, patch), Random(seed), on_error))
        assert not simulation.problems, simulation.problems
