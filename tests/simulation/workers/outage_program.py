"""Generates the order-sensitive programs of `outages`, and computes their expected results."""

from __future__ import annotations

import asyncio
import operator
from collections import Counter
from dataclasses import dataclass
from random import Random
from typing import NamedTuple

import onceflow

STEP_MS = 110
"""The time between two records. Nothing becomes due at the time of a record."""
TIMER_MS, TTL_MS, WINDOW_MS, WITHIN_MS = 350, 470, 1000, 600

ROUTES = ("direct", "group_by", "app.group_by", "deduplicate", "deduplicate+group_by")


class Event(NamedTuple):
    """An input record. Records with the same ``token`` are duplicates if they are close enough."""

    number: int
    topic: str
    account: str
    token: str
    at_ms: int
    failure: str = ""


def fold(digest: int, value: int) -> int:
    """Add a value to a digest that depends on the order of all values."""
    return (digest * 31 + value) % 1_000_003


@dataclass(frozen=True)
class Design:
    """A program whose agents keep a digest of each account's records and callbacks.

    Attributes:
        routes: How the records of each input topic get to their agent.
        features: The other state, and the other readers of the first topic.
    """

    partitions: int
    routes: dict[str, str]
    features: frozenset[str]

    @property
    def needs_explicit_order(self) -> bool:
        return not self.features & {"timers", "ttl", "sliding"}

    def make_app(self, settings: dict, order: str | None = None) -> onceflow.App:
        app = onceflow.App("bank", topic_partitions=self.partitions, **settings)
        if self.needs_explicit_order:
            order = order or "time"
        Bank(app, self, order)
        return app

    def expect(self, events: list[Event]) -> Counter:
        """Return the output for events in time order."""
        found, accounts, passed = Counter(), {}, {}
        for event in events:
            account = accounts.setdefault(event.account, AccountModel(self.features))
            if event.topic == "prices":
                account.price = event.number
                continue
            if "deduplicate" in self.routes[event.topic]:
                if event.at_ms - passed.get(event.token, 0) < WITHIN_MS:
                    continue
                passed[event.token] = event.at_ms
            account.run_callbacks(event.at_ms)
            if event.failure != "always":
                found[event.account, event.number, *account.process(event)] += 1
            if event.topic == "a" and "second agent" in self.features:
                account.digest = fold(account.digest, 7)
        return found


class AccountModel:
    def __init__(self, features: frozenset[str]) -> None:
        self.features, self.due_ms, self.times_ms = features, {}, []
        self.digest = self.price = self.recent = 0

    def run_callbacks(self, now_ms: int) -> None:
        for kind, due_ms in sorted(self.due_ms.items(), key=operator.itemgetter(1)):
            if due_ms < now_ms:
                del self.due_ms[kind]
                self.digest = fold(self.digest, -self.recent if kind == "ttl" else 1000)
                self.recent *= kind != "ttl"

    def process(self, event: Event) -> tuple[int, ...]:
        self.digest = fold(self.digest, event.number)
        if "timers" in self.features:
            self.due_ms["timer"] = event.at_ms + TIMER_MS
            if event.number % 3 == 0:
                del self.due_ms["timer"]
        if "ttl" in self.features:
            self.recent, self.due_ms["ttl"] = self.recent + 1, event.at_ms + TTL_MS
        self.times_ms += [event.at_ms] * ("sliding" in self.features)
        in_window = sum(event.at_ms - each < WINDOW_MS for each in self.times_ms)
        return self.digest, self.recent, in_window, self.price


class Bank:
    def __init__(self, app: onceflow.App, design: Design, order: str | None) -> None:
        self.app, self.features, self.failed = app, design.features, set()
        self.out, self.digests = self.topic("out"), app.Table("digests", default=int)
        self.declare_tables()
        options = {"order": order, "retries_max": 3, "retry_backoff_ms": 1}
        if "late owners" in self.features:
            options = {"order": order, "on_error": "wait", "retry_backoff_ms": 50}
            self.owners = app.Table("owners")
            if len(design.routes) > 1:
                self.owners.follow(self.topic("owners"))
            else:
                app.agent(self.topic("owners"), name="register")(self.register)
        inputs = {name: self.route(name, route, order) for name, route in design.routes.items()}
        if "one agent" in self.features:
            inputs = {"a": self.topic(*design.routes)}
        for name, topic in inputs.items():
            function = self.regroup if design.routes[name] == "group_by" else self.book
            app.agent(topic, name=name, **options)(function)
        for name in sorted(self.features & {"second agent", "take", "batches"}):
            app.agent(inputs["a"], name=name.split()[0])(getattr(self, name.split()[0]))

    def topic(self, *names: str):
        return self.app.topic(*names, key_type=str, value_serializer="json")

    def declare_tables(self) -> None:
        app = self.app
        if "timers" in self.features:
            self.timers = app.Timers("timers", on_due=self.on_due)
        if "ttl" in self.features:
            ttl = TTL_MS / 1000
            self.recent = app.Table("recent", default=int, ttl=ttl, on_expire=self.on_expire)
        if "sliding" in self.features:
            table = app.Table("window", default=int)
            self.window = table.sliding(WINDOW_MS / 1000, merge=operator.add, grace=1)
        if "prices" in self.features:
            self.prices = app.Table("prices", default=int)
            self.prices.follow(self.topic("prices"))

    def route(self, name: str, route: str, order: str | None):
        topic = self.topic(name)
        if "deduplicate" in route:
            within = WITHIN_MS / 1000
            topic = self.app.deduplicate(topic, "token", within=within, name=name, order=order)
        if route in ("app.group_by", "deduplicate+group_by"):
            topic = self.app.group_by(topic, "account", name="account")
        return topic

    async def register(self, stream) -> None:
        async for account, owner in stream.items():
            self.owners[account] = owner

    async def regroup(self, stream) -> None:
        await self.book(stream.group_by("account", name="account"))

    async def book(self, stream) -> None:
        async for value in stream:
            event = Event(**value)
            self.fail_if(event, "before")
            digest = self.digests[event.account]
            if "awaits" in self.features:
                await asyncio.sleep(0.001)
            self.digests[event.account] = digest = fold(digest, event.number)
            self.fail_if(event, "after")
            await self.out.send(value=[event.account, event.number, digest, *self.update(event)])

    def fail_if(self, event: Event, step: str) -> None:
        if "late owners" in self.features and step == ("before", "after")[event.number % 2]:
            self.owners[event.account]  # The row may be newer than the record.
        is_first = event.failure == step and event not in self.failed
        if is_first or (event.failure, step) == ("always", "after"):
            self.failed.add(event)
            raise ValueError(event)

    def update(self, event: Event) -> list[int]:
        account, seen = event.account, [0, 0, 0]
        if "timers" in self.features:
            key = f"timer of {account}" if "other keys" in self.features else account
            self.timers.set(key, (event.at_ms + TIMER_MS) / 1000, account)
            if event.number % 3 == 0:
                self.timers.cancel(key)
        if "ttl" in self.features:
            self.recent[account] += 1
            seen[0] = self.recent[account]
        if "sliding" in self.features:
            self.window[account] += 1
            seen[1] = self.window[account].value()
        if "prices" in self.features:
            seen[2] = self.prices[account]
        return seen

    async def on_due(self, _, account: str) -> None:
        self.digests[account] = fold(self.digests[account], 1000)

    async def on_expire(self, account: str, count: int) -> None:
        self.digests[account] = fold(self.digests[account], -count)

    async def second(self, stream) -> None:
        async for value in stream:
            self.digests[value["account"]] = fold(self.digests[value["account"]], 7)

    async def take(self, stream) -> None:
        async for _ in stream.take(3, within=0.2):
            pass

    async def batches(self, stream) -> None:
        async for _ in stream.batches():
            pass


def draw_design(rng: Random) -> Design:
    routes = {name: rng.choices(ROUTES, (5, 2, 2, 1, 0.5))[0] for name in "ab"[: rng.randint(1, 2)]}
    shares = {"timers": 0.5, "ttl": 0.3, "sliding": 0.3, "prices": 0.25, "other keys": 0.3}
    shares |= {"awaits": 0.2, "take": 0.1, "batches": 0.1}
    if [*routes.values()] == ["direct", "direct"] and rng.random() < 0.3:
        shares["one agent"] = 1
    elif routes["a"] != "group_by":
        shares["second agent"] = 0.2
    features = frozenset(name for name, share in shares.items() if rng.random() < share)
    return Design(rng.choice((2, 2, 3)), routes, features)
