"""Concurrent agents through crashes and rebalances, for `test_concurrent_agents`."""

from __future__ import annotations

import asyncio
import json
from collections import Counter, defaultdict
from functools import partial

import onceflow
from simulation import outbox_recovery

PARTITIONS = 2


class Bank(outbox_recovery.Shop):
    """Record ``n`` has the value ``n``, and is newer than all before it."""

    def deploy(self, declare, keys, topics=("in",), workers=1, **settings):
        self.calls, self.running, self.peak = [], 0, 0

        def make_app():
            app = onceflow.App("bank", topic_partitions=PARTITIONS, **settings)
            declare(app, partial(app.topic, key_type=str, value_serializer="json"))
            return app

        for topic in {*topics, "middle", "out"}:
            self.kafka.create_topic(topic, PARTITIONS)
        self.input = []
        for n, key in enumerate(keys):
            number, _ = self.kafka.append(topics[n % len(topics)], key.encode(), b"%d" % n)
            self.input.append((key, number))
            self.sleep(0.002)
        self.workers = [self.simulation.add_worker(make_app) for _ in range(workers)]
        self.worker = self.workers[0]
        self.worker.start()

    async def call(self, n, seconds=None):
        self.calls.append(n)
        self.running += 1
        self.peak = max(self.peak, self.running)
        try:
            await asyncio.sleep(0.05 * (7 - n * 3 % 7) if seconds is None else seconds)
        finally:
            self.running -= 1

    def disturb(self):
        """Crash the first worker, add the second, and stop the first, each during the input."""
        first, second = self.workers
        for share, steps in enumerate([(first.kill, first.start), [second.start], [first.stop]], 1):
            self.wait(lambda n=share: len(self.kafka.records("out")) > len(self.input) * n / 5, 200)
            for step in steps:
                step()

    def expect(self, expected, timeout_s=200):
        """Wait for ``(key, value)`` pairs, which must be in this order for each key."""
        self.wait(lambda: len(self.kafka.records("out")) >= len(expected), timeout_s)
        self.sleep(3)
        found = [
            (each.key.decode(), json.loads(each.value or "null"))
            for each in self.kafka.records("out")
        ]
        assert _group(found) == _group(expected), found
        assert not self.simulation.problems, self.simulation.problems

    def list_predecessors(self, get_entry):
        """Return each record's key, with the record that has last written its entry."""
        last, found = {}, []
        for n, (key, number) in enumerate(self.input):
            found.append((key, last.get(get_entry(key, number))))
            last[get_entry(key, number)] = n
        return found


def _group(pairs):
    groups = defaultdict(list)
    for key, value in pairs:
        groups[key].append(value)
    return groups


def _spread(count, keys=11):
    return [f"k{n * n % 97 % keys}" for n in range(count)]


def chain(bank, *, is_shared=False, concurrencies=(8,), period=("a",)):
    """Each record reads the one before it, across a call."""

    def declare(app, topic):
        last, out = app.Table("last", per_partition=is_shared), topic("out")

        async def link(stream):
            async for key, n in stream.items():
                before = last.get("all" if is_shared else key)
                await bank.call(n)
                last["all" if is_shared else key] = n
                await out.send(key=key, value=before)

        for name, concurrency in zip("ab", concurrencies, strict=False):
            app.agent(topic(name), name=name, concurrency=concurrency)(link)

    bank.deploy(declare, _spread(200), period, workers=2)
    bank.disturb()
    bank.expect(bank.list_predecessors(lambda key, number: number if is_shared else key))
    assert bank.peak > PARTITIONS, bank.peak


def two_readers(bank):
    """A concurrent agent and a plain one get each record in the order of their declaration."""

    def declare(app, topic):
        last, out = app.Table("last"), topic("out")

        @app.agent(topic("in"), concurrency=4)
        async def write(stream):
            async for key, n in stream.items():
                await bank.call(n)
                last[key] = n

        @app.agent(topic("in"))
        async def read(stream):
            async for key, n in stream.items():
                await out.send(key=key, value=[n, last.get(key)])

    bank.deploy(declare, _spread(80), workers=2)
    bank.disturb()
    bank.expect([(key, [n, n]) for n, (key, _) in enumerate(bank.input)])


def table_behind_calls(bank):
    """The outputs of concurrent records reach a table in the order of their input."""

    def declare(app, topic):
        last, middle, out = app.Table("last"), topic("middle"), topic("out")

        @app.agent(topic("in"), concurrency=8)
        async def classify(stream):
            async for n in stream:
                await bank.call(n)
                await middle.send(key=f"class{n % 2}", value=n)

        @app.agent(middle)
        async def link(stream):
            async for key, n in stream.items():
                await out.send(key=key, value=last.get(key))
                last[key] = n

    bank.deploy(declare, _spread(200), workers=2)
    bank.disturb()
    bank.expect([(f"class{n % 2}", n - 2 if n > 1 else None) for n in range(200)])
    assert bank.peak > PARTITIONS, bank.peak


def _declare_calls(bank, get_seconds, app, topic):
    out = topic("out")

    @app.agent(topic("in"), concurrency=8, retries_max=1, transient=())
    async def call(stream):
        async for key, n in stream.items():
            await bank.call(n, get_seconds(n))
            await out.send(key=key, value=n)


def waiting_is_no_processing_time(bank):
    """Each call takes two thirds of ``record_timeout_s``, and the last record waits for five."""
    bank.deploy(partial(_declare_calls, bank, lambda _: 10), ["k"] * 6)
    bank.expect([("k", n) for n in range(6)])
    assert bank.calls == [*range(6)], bank.calls


def a_record_times_out(bank):
    bank.deploy(partial(_declare_calls, bank, lambda n: 9999 if n == 2 else 0.1), ["k"] * 6)
    bank.expect([("k", n) for n in (0, 1, 3, 4, 5)])
    assert [each.value for each in bank.kafka.records("bank-dead-letter")] == [b"2"]


def a_busy_key_holds_up_no_other_partition(bank):
    bank.deploy(partial(_declare_calls, bank, lambda _: 1), ["k"] * 20 + _spread(8))
    bank.expect([(key, n) for n, (key, _) in enumerate(bank.input)])
    first = next(n for n, (_, number) in enumerate(bank.input) if number != bank.input[0][1])
    assert bank.calls.index(first) < 5, bank.calls


def lists_and_arrival_order(bank):
    """Agents that are not merged lose no update of a shared entry, and none of them starves."""
    owners = []

    def declare(app, topic):
        counts, out = app.Table("counts", default=int, per_partition=True), topic("out")

        async def count(owner, n):
            before = counts["all"]
            await bank.call(n)
            counts["all"] = before + 1
            owners.append(owner)
            await out.send(key=str(bank.input[n][1]), value=before)

        @app.agent(topic("a"), concurrency=4, order="arrival")
        async def singly(stream):
            async for n in stream:
                await count("a", n)

        @app.agent(topic("b"), concurrency=2, order="arrival")
        async def in_lists(stream):
            async for numbers in stream.take(2, within=1):
                for n in numbers:
                    await count("b", n)

    bank.deploy(declare, _spread(160), ("a", "b"), workers=2)
    bank.disturb()
    sizes = Counter(number for _, number in bank.input)
    bank.expect([(str(number), n) for number, size in sizes.items() for n in range(size)])
    assert min(Counter(owners[:80])[each] for each in "ab") > 10, owners


def requests_pass_their_sender(bank):
    """A record asks an agent of its own key and table, which conflicts with it."""

    def declare(app, topic):
        seen, out = app.Table("seen", default=int), topic("out")

        @app.agent(topic("middle"), concurrency=2, order="arrival")
        async def note(stream):
            async for key, n in stream.items():
                seen[key] = n
                yield n

        @app.agent(topic("in"), concurrency=4)
        async def ask(stream):
            async for key, n in stream.items():
                seen.get(key)
                await note.ask(n, key=key, delivery="at_least_once")
                await out.send(key=key, value=seen[key])

    bank.deploy(declare, _spread(20))
    bank.expect([(key, n) for n, (key, _) in enumerate(bank.input)])
    assert not bank.kafka.records("bank-dead-letter")


SCENARIOS = {
    "own_entries": chain,
    "shared_entry": partial(chain, is_shared=True),
    "merge_with_a_plain_agent": partial(chain, concurrencies=(8, 1), period=(*"aaaaaaaaaaaab",)),
    "merge_of_concurrent_agents": partial(chain, concurrencies=(4, 4), period=(*"a" * 9, *"b" * 9)),
    **{
        each.__name__: each
        for each in (
            two_readers,
            table_behind_calls,
            waiting_is_no_processing_time,
            a_record_times_out,
            a_busy_key_holds_up_no_other_partition,
            lists_and_arrival_order,
            requests_pass_their_sender,
        )
    },
}
play = partial(outbox_recovery.play, scenarios=SCENARIOS, shop=Bank)
