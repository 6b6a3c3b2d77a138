"""Builds the order-sensitive program of a design, for `outages`.

The engine infers the topology from the attributes that an agent's code names. So an attribute
exists only if the design uses it, and the agents before the last one do not refer to the `Bank`.
"""

from __future__ import annotations

import asyncio
import operator
from math import inf

import onceflow
from onceflow.simulation.sinks import SimulatedDatabase
from simulation.workers.outage_design import (
    CYCLES,
    GRACE_MS,
    HISTORY_MS,
    JOIN_MS,
    SENDS,
    SINKS,
    TIMER_MS,
    TTL_MS,
    TUMBLING_MS,
    WINDOW_MS,
    WITHIN_MS,
    Design,
)
from simulation.workers.outage_input import Event
from simulation.workers.outage_oracle import fold


def make_app(
    design: Design, settings: dict, order: str | None, database: SimulatedDatabase
) -> onceflow.App:
    app = onceflow.App("bank", topic_partitions=design.partitions, **settings)
    sinks = [database.sink(delivery) for name, delivery in SINKS.items() if design.has(name)]
    Bank(app, design, order or design.order, sinks)
    return app


def to_event(value: dict | tuple) -> Event | None:
    """Return the event in a value. A pair counts only if it joins an event with its own number."""
    if isinstance(value, dict):
        return Event(**value)
    for fields, number in (value, value[::-1]):
        if isinstance(fields, dict) and fields["number"] == number:
            return Event(**fields)
    return None


def make_forwarder(target=None, field="", *, regroups=False, writes=None, reads=None, out=None):
    """Return an agent that sends each event to ``target``, under its ``field`` or the same key.

    It also changes the table ``writes``, and sends its lookups in the table ``reads`` to ``out``.
    """

    async def forward(stream) -> None:
        async for key, value in stream.items():
            if isinstance(value, int) or not (event := to_event(value)):
                continue
            if writes is not None:
                writes[key] += 1
            entry = None if reads is None else reads[key]
            if out is not None:
                await out.send(value=[event.account, f"tier of {event.number}", entry])
            if target is not None:
                fields = event._asdict()
                await target.send(key=fields.get(field, key), value=fields)

    async def regroup(stream) -> None:
        await forward(stream.group_by("account", name="account"))

    return regroup if regroups else forward


class Bank:
    def __init__(self, app: onceflow.App, design: Design, order: str | None, sinks: list) -> None:
        self.app, self.design, self.features, self.failed = app, design, design.features, set()
        self.out, self.digests = self.topic("out"), app.Table("digests", default=int)
        self.declare_tables(sinks)
        self.declare_followed_tables()
        options = {"order": order, "retries_max": 3, "retry_backoff_ms": 1}
        if "late owners" in self.features:
            options = {"order": order, "on_error": "wait", "retry_backoff_ms": 50}
            self.owners = app.Table("owners")
            if len(design.routes) > 1:
                self.owners.follow(self.topic("owners"))
            else:
                app.agent(self.topic("owners"), name="register")(self.register)
        awaited = [self.prices] if design.has("after") else []
        awaited += [self.versioned] if design.has("versioned") else []
        options |= {"after": awaited, "wait": inf} if awaited else {}
        options |= {"sink": sinks} if sinks else {}
        inputs = self.declare_routes(order)
        functions = (self.book_rows, self.regroup_rows) if sinks else (self.book, self.regroup)
        for name, topic in inputs.items():
            regroups = design.get_steps(name)[-1] == "group_by"
            app.agent(topic, name=name, **options)(functions[regroups])
        for name in sorted(self.features & {"second agent", "take", "batches"}):
            app.agent(inputs["a"], name=name.split()[0])(getattr(self, name.split()[0]))

    def topic(self, *names: str):
        return self.app.topic(*names, key_type=str, value_serializer="json")

    def declare_tables(self, sinks: list) -> None:
        app = self.app
        if "quiet" in self.features:
            self.alarms = self.out
        if "timers" in self.features:
            options = (
                {"on_due": self.yield_on_due, "sink": sinks} if sinks else {"on_due": self.on_due}
            )
            self.timers = app.Timers(
                "timers", per_partition="other keys" in self.features, **options
            )
        if "ttl" in self.features:
            ttl = TTL_MS / 1000
            self.recent = app.Table("recent", default=int, ttl=ttl, on_expire=self.on_expire)
        if "sliding" in self.features:
            table = app.Table("window", default=int)
            self.window = table.sliding(WINDOW_MS / 1000, merge=operator.add, grace=1)
        if "tumbling" in self.features:
            self.bills = app.Table("bills", default=int)
            table = app.Table("usage", default=int, on_window_close=self.on_window_close)
            self.usage = table.tumbling(TUMBLING_MS / 1000, grace=GRACE_MS / 1000)

    def declare_followed_tables(self) -> None:
        app = self.app
        if "prices" in self.features:
            self.prices, topic = app.Table("prices", default=int), self.topic("prices")
            if "prices by group_by" in self.features:
                topic = app.group_by(topic, "account", name="account")
            elif "prices by send" in self.features:
                source, topic = topic, self.topic("prices-sent")
                app.agent(source, name="rekey-prices")(make_forwarder(topic, "account"))
            self.prices.follow(topic)
        if "versioned" in self.features:
            table = app.Table("versioned", default=int, history=HISTORY_MS / 1000)
            self.versioned = table.follow(self.topic("versioned"))
        if "global" in self.features:
            self.countries = app.GlobalTable("countries").follow(self.topic("global"))

    def declare_routes(self, order: str | None) -> dict:
        """Declare the steps before the last agents, and return the topic of each of those."""
        design = self.design
        inputs = {name: self.declare_route(name, order) for name in design.routes}
        if design.has("tiers", *CYCLES) and design.get_steps("a")[0] not in SENDS:
            self.declare_first_agent(self.topic("a"))
        if design.has("one agent"):
            return {"a": self.topic(*design.routes)}
        return {"a": inputs["a"]} if design.has("two senders") else inputs

    def declare_route(self, name: str, order: str | None):
        app, topic, steps = self.app, self.topic(name), self.design.get_steps(name)
        for index, step in enumerate(steps):
            if step == "deduplicate":
                within = WITHIN_MS / 1000
                topic = app.deduplicate(topic, "token", within=within, name=name, order=order)
            elif step == "app.group_by":
                topic = app.group_by(topic, "account", name="account")
            elif step == "join":
                right, within = self.topic(f"{name}-right"), (-JOIN_MS / 1000, JOIN_MS / 1000)
                topic = app.join(topic, right, within=within, grace=1, name=f"{name}-joined")
            elif step in SENDS:
                topic = self.declare_sender(topic, name, index, order)
        return topic

    def declare_sender(self, source, name: str, index: int, order: str | None):
        """Declare the agent for a step of a route, and return the topic to which it sends."""
        steps, field = self.design.get_steps(name), ""
        target = self.topic(self.design.get_target(name, index))
        if steps[index] == "rekey":
            field = "token" if steps[-1] == "group_by" else "account"
        if (name, index) == ("a", 0):
            self.declare_first_agent(source, target, field)
        else:
            function = make_forwarder(target, field, regroups=steps[0] == "group_by")
            self.app.agent(source, name=f"send-{name}{index}", order=order if index else None)(
                function
            )
        return target

    def declare_first_agent(self, source, target=None, field: str = "") -> None:
        uses, options = {}, {}
        if "tiers" in self.features:
            tiers = self.app.Table("tiers", default=int).follow(self.topic("tiers"))
            uses = {"reads": tiers, "out": self.out}
        elif "cycle of writes" in self.features:
            uses = {"writes": self.digests}
        elif "cycle of lookups" in self.features:
            uses = {"reads": self.prices}
        elif "cycle of after" in self.features:
            options = {"after": [self.prices], "wait": inf}
        self.app.agent(source, name="first", **options)(make_forwarder(target, field, **uses))

    async def register(self, stream) -> None:
        async for account, owner in stream.items():
            self.owners[account] = owner

    async def regroup(self, stream) -> None:
        await self.book(stream.group_by("account", name="account"))

    async def book(self, stream) -> None:
        async for value in stream:
            if event := to_event(value):
                await self.process(event)

    async def regroup_rows(self, stream):
        async for row in self.book_rows(stream.group_by("account", name="account")):
            yield row

    async def book_rows(self, stream):
        async for value in stream:
            if event := to_event(value):
                await self.process(event)
                yield {"account": event.account, "cause": event.number}

    async def process(self, event: Event) -> None:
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

    def update(self, event: Event) -> list:
        account, seen = event.account, [0, 0, 0, 0, 0, ""]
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
            price = self.prices[account]
            seen[2] = price["number"] if isinstance(price, dict) else price
        if "tumbling" in self.features:
            self.usage[account] += 1
            seen[3] = self.bills[account]
        if "versioned" in self.features:
            seen[4] = self.versioned[account].value()
        if "global" in self.features:
            seen[5] = self.countries.get(event.country)
        return seen

    async def on_due(self, _, account: str) -> None:
        self.digests[account] = fold(self.digests[account], 1000)
        if "quiet" in self.features:
            await self.alarms.send(value=[account, "timer"])

    async def yield_on_due(self, key: str, account: str):
        await self.on_due(key, account)
        yield {"account": account, "cause": "timer"}

    async def on_window_close(self, key: tuple, count: int) -> None:
        self.bills[key[0]] = fold(self.bills[key[0]], count)
        if "quiet" in self.features:
            await self.alarms.send(value=[key[0], "window"])

    async def on_expire(self, account: str, count: int) -> None:
        self.digests[account] = fold(self.digests[account], -count)

    async def second(self, stream) -> None:
        async for value in stream:
            if event := to_event(value):
                self.digests[event.account] = fold(self.digests[event.account], 7)

    async def take(self, stream) -> None:
        async for _ in stream.take(3, within=0.2):
            pass

    async def batches(self, stream) -> None:
        async for _ in stream.batches():
            pass
