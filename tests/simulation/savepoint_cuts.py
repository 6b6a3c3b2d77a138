"""Runs ``onceflow savepoint create`` beside busy workers, and compares its files with the input."""

from __future__ import annotations

import asyncio
import json
import traceback
from collections import Counter
from contextlib import suppress
from functools import partial
from itertools import count, pairwise

import pytest

from onceflow.engine.commit.savepoint_hold import SavepointHold
from onceflow.ids import Partition
from onceflow.kafka.committed_offsets import CommittedOffsetReader
from onceflow.operate.savepoint import cut
from onceflow.operate.savepoint.create import CreateOptions, create_savepoint
from onceflow.operate.savepoint.files import open_savepoint
from onceflow.operate.stopped_app.guards import RESET_GUARD
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import CommandKilled, Simulation
from onceflow.simulation.sinks import SimulatedDatabase
from simulation.advice.shop import CARDS, CHANGELOG, Shop, balances, topic

SCENARIOS = {}


def scenario(function):
    SCENARIOS[function.__name__] = function
    return function


class BusyShop(Shop):
    """A shop whose table ``balance`` sums up a steady flow of payments."""

    def __init__(self, simulation, patch):
        super().__init__(simulation, patch)
        self.patch, self.location = patch, str(simulation.directory / "savepoint")
        self.commits_s = []

    def open(self, workers=1, inputs=("payments",)):
        def feed():
            for number in count(1):
                for name in inputs:
                    self.kafka.append(name, CARDS[number % len(CARDS)].encode(), b"%d" % number)
                self.sleep(0.03)

        for _ in range(workers):
            self.start(self.add_machine())
        # With this delay, a busy worker always has an open transaction.
        self.kafka.set_marker_delays(topics_s=0.1, offsets_s=0.01)
        self.simulation.spawn(feed, "producer")
        self.sleep(1)
        self.kafka.on_commit.append(lambda _: self.commits_s.append(self.simulation.scheduler.now))

    def create(self, options="", code=0):
        return self.run(f"savepoint create MODULE:APP {self.location} {options}", code)

    def during_hold(self, action):
        """Keep the command from finding a cut until ``action`` has run, half a second later."""
        self.before(cut.CutFinder, "_try_for", lambda: (self.sleep(0.5), action()))

    @property
    def longest_pause_s(self):
        return max(b - a for a, b in pairwise([*self.commits_s, self.simulation.scheduler.now]))

    def expect_exact_savepoint(self):
        """The table and the records in flight must add up to the payments before the offsets."""
        savepoint, found, expected = open_savepoint(self.location), Counter(), Counter()
        inputs = {each.partition: each for each in savepoint.manifest.inputs}
        for each in self.kafka.records("payments"):
            if each.offset < inputs["payments", each.partition].offset:
                expected[each.key.decode()] += int(each.value)
        for each in self.kafka.records("deposits"):
            if not each.headers and each.offset < inputs["deposits", each.partition].end:
                expected[each.key.decode()] += int(each.value)
        for keys, values in (e for n in range(2) for e in savepoint.iter_rows("balance", n)):
            found.update(dict(zip(map(json.loads, keys), map(int, values), strict=True)))
        ends = {each.partition: each.end for each in savepoint.manifest.outputs}
        totals = self.kafka.records("totals")
        reported = {e.key.decode(): int(e.value) for e in totals if e.offset < ends["totals", 0]}
        assert reported == found, (reported, found)
        for run in (each for partition in inputs for each in savepoint.iter_in_flight(partition)):
            for key, value in zip(run.keys, run.values, strict=True):
                found[key.decode()] += int(value)
        assert found == expected != Counter(), (found, expected)
        return savepoint.manifest


@scenario
def busy_workers_pause_briefly_even_with_a_wrong_clock(shop):
    shop.open(workers=2)
    shop.worker.set_clock_skew(-600)
    shop.create("--max-pause 30")
    assert len(shop.expect_exact_savepoint().pauses_ms) == 1
    assert shop.longest_pause_s < 1, shop.longest_pause_s


@scenario
def workers_that_ignore_the_hold_prevent_a_savepoint(shop):
    shop.patch.setattr(SavepointHold, "check", lambda _: None)
    shop.open()
    assert "--max-pause" in shop.create("--max-pause 0.2", code=1)
    shop.stop()
    shop.create()
    assert not shop.expect_exact_savepoint().pauses_ms


@scenario
def the_hold_of_a_killed_command_expires(shop):
    def kill():
        shop.simulation.scheduler.current.kill()

    shop.open()
    shop.during_hold(kill)
    with suppress(CommandKilled):  # A killed command line would keep stdout redirected.
        shop.simulation.run_command(
            lambda: create_savepoint(shop.make_app(1), shop.location, CreateOptions(), str)
        )
    shop.sleep(3)
    assert 1 < shop.longest_pause_s < 2, shop.longest_pause_s
    shop.run(f"savepoint show {shop.location}", code=4)
    shop.create()
    shop.expect_exact_savepoint()


@scenario
def a_stop_ends_a_hold(shop):
    def stop():
        shop.worker.shut_down()
        shop.wait(lambda: shop.worker.process is None, timeout_s=5)

    shop.patch.setattr(cut, "_FIRST_HOLD_S", 30)
    shop.open()
    shop.during_hold(stop)
    shop.create("--max-pause 30")
    shop.expect_exact_savepoint()


@scenario
def an_outdated_coordinator_yields_no_savepoint(shop):
    shop.open()
    read, first = CommittedOffsetReader.read_blocking, {}

    def read_outdated(*arguments):
        return {each: first.setdefault(each, at) for each, at in read(*arguments).items()}

    shop.patch.setattr(CommittedOffsetReader, "read_blocking", read_outdated)
    assert "No cut" in shop.create("--max-pause 0.6", code=1)


@scenario
def a_quiet_application_needs_proof_of_its_coordinator(shop):
    shop.start()
    shop.pay()
    read, first = CommittedOffsetReader.read_blocking, {}

    def record(*arguments):
        first.update(found := read(*arguments))
        return found

    def read_outdated(*arguments):
        return {each: first.get(each, at) for each, at in read(*arguments).items()}

    shop.patch.setattr(CommittedOffsetReader, "read_blocking", record)
    shop.create()
    shop.expect_exact_savepoint()
    shop.pay()
    shop.location += "2"
    shop.patch.setattr(CommittedOffsetReader, "read_blocking", read_outdated)
    assert "No cut" in shop.create("--max-pause 0.6", code=1)


@scenario
def other_producers_may_write_to_a_loop(shop):
    def declare(app):
        balances(app, inputs=["deposits"])
        deposits = topic(app, "deposits")

        @app.agent(topic(app, "payments"))
        async def forward(stream):
            async for card, cents in stream.items():
                await deposits.send(key=card, value=cents, headers={"own": b""})

    shop.deploy(declare)
    shop.open(inputs=["payments", "deposits"])
    shop.create()
    assert any(each.in_flight for each in shop.expect_exact_savepoint().inputs)


@scenario
def finished_pending_records_are_not_in_flight(shop):
    def declare(app):
        balance, totals = app.Table("balance", default=int), topic(app, "totals")

        @app.agent(topic(app, "payments"), concurrency=20, in_order="key")
        async def book(stream):
            async for card, cents in stream.items():
                await asyncio.sleep(3 if card == CARDS[0] else 0.01)
                balance[card] += cents
                await totals.send(key=card, value=balance[card])

    shop.deploy(declare)
    shop.open()
    shop.create()
    assert shop.kafka.records("shop-book-finished-changelog")
    assert not shop.expect_exact_savepoint().tables["book-finished"].rows


def wait_for_sink(shop, delivery):
    database = SimulatedDatabase(shop.simulation.scheduler)

    def declare(app):
        balances(app)

        @app.agent(topic(app, "payments"), sink=[database.sink(delivery)])
        async def export(stream):
            async for cents in stream:
                yield {"cents": cents}

    def kill(transaction):
        if any(each.topic == "totals" for each in transaction.records):
            shop.worker.kill()

    shop.deploy(declare)
    shop.start()
    shop.kafka.on_commit.append(kill)
    shop.pay()
    shop.kafka.on_commit.remove(kill)
    assert "may lack output" in shop.create("--timeout 2", code=3)
    shop.start()
    shop.create()
    shop.expect_exact_savepoint()
    assert len(database.rows) == len(CARDS)


@scenario
def an_undelivered_outbox_prevents_a_savepoint(shop):
    wait_for_sink(shop, "outbox")


@scenario
def a_transaction_in_doubt_prevents_a_savepoint(shop):
    wait_for_sink(shop, "two_phase")


@scenario
def state_that_may_not_match_its_offsets_is_refused(shop):
    assert "Start a worker" in shop.create(code=2)
    shop.work()
    shop.deploy(partial(balances, table="other"))
    assert "no table balance" in shop.create(code=2)
    shop.deploy(balances)
    ends = shop.find_ends()
    shop.commit_offsets(dict.fromkeys(ends, 0))
    assert "moved back" in shop.create(code=4)
    shop.commit_offsets(ends, RESET_GUARD)
    assert "unfinished onceflow reset" in shop.create(code=4)
    shop.commit_offsets(ends)
    shop.kafka.delete_records(Partition(CHANGELOG, 0), 1)
    assert "lost its oldest records" in shop.create(code=4)
    shop.kafka.add_partitions("payments", 4)
    assert "gained partitions" in shop.create(code=4)
    shop.recreate("payments")
    assert "recreated" in shop.create(code=4)


def play(name: str) -> str:
    """Run the scenario with this name, and describe its failure; "" if it passes."""
    with temporary_run_directory() as directory, pytest.MonkeyPatch.context() as patch:
        simulation = Simulation(0, directory)
        try:
            simulation.run(lambda: SCENARIOS[name](BusyShop(simulation, patch)))
        except Exception:  # noqa: BLE001 - the test shows it
            return traceback.format_exc(-4)
        return " ".join(map(str, simulation.problems))
