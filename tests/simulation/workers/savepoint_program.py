"""Adds further kinds of state, and a bad deployment, to the programs of `rescale_program`."""

from __future__ import annotations

import onceflow
from onceflow.simulation.sinks import SimulatedDatabase
from simulation.workers import rescale_program
from simulation.workers.rescale_design import (
    GRACE_MS,
    INPUT,
    JOIN_MS,
    WINDOW_MS,
    Agent,
    Design,
    Event,
)
from simulation.workers.rescale_program import json_topic
from simulation.workers.savepoint_design import TTL_MS, get_foreign_key, get_id


class Service(rescale_program.Service):
    """While ``is_bad`` is set, agents write wrong values and keys, and fail on good records."""

    is_bad = False

    def call(self, agent: Agent, event: Event) -> Event:
        return self.distort(super().call(agent, event))

    def distort(self, event: Event) -> Event:
        if not self.is_bad:
            return event
        key = event.key if event.number % 3 or event.key is None else f"wrong {event.key}"
        failure = "" if event.number % 7 else "always"
        return event._replace(number=event.number + 1001, key=key, failure=failure)


class Database(SimulatedDatabase):
    """Adds to each row the number of restores that preceded it."""

    restores = 0
    _abandoned = frozenset()

    def abandon_prepared(self) -> None:
        """Leave the prepared transactions to an application that will never run again."""
        self._abandoned = frozenset(self.prepared)

    def list_in_doubt(self) -> list:
        return [each for each in self.prepared if each not in self._abandoned]

    def encode(self, value: dict):
        return super().encode(value | {"restores": self.restores})


def make_app(design: Design, partitions: int, service: Service, database: Database):
    app = rescale_program.make_app(design, partitions, service, database)
    for name, declare in _DECLARATIONS.items():
        if design.has(name):
            declare(app, name, service)
    if service.is_bad:
        _declare_set(app, "added", service)
    return app


def _add_agent(app: onceflow.App, name: str, service: Service, update, source=None) -> None:
    """Declare an agent that sends what ``update`` returns for each regular event."""
    out = json_topic(app, "out")

    @app.agent(json_topic(app, INPUT) if source is None else source, name=name.replace(" ", "-"))
    async def process(stream):
        async for fields in stream:
            if (event := service.distort(Event(*fields))).is_regular:
                await out.send(value=[name, event.key, event.number, *update(event)])


def _declare_set(app: onceflow.App, name: str, service: Service) -> None:
    members = app.SetTable(name)

    def update(event: Event) -> list:
        members[event.key].add(event.number % 11)
        members[event.key].discard(event.number % 7)
        return sorted(members[event.key])

    _add_agent(app, name, service, update)


def _add_counter(app: onceflow.App, name: str, service: Service, counts, source=None) -> None:
    def update(event: Event) -> list:
        counts[event.key] += 1
        return [counts[event.key]]

    _add_agent(app, name, service, update, source)


def _declare_global(app: onceflow.App, name: str, service: Service) -> None:
    _add_counter(app, name, service, app.GlobalTable(name, default=int))


def _declare_relay(app: onceflow.App, name: str, service: Service) -> None:
    """Count behind a topic of the user that the application both writes and reads."""
    relayed = json_topic(app, "relayed")

    @app.agent(json_topic(app, INPUT), name="sender")
    async def send(stream):
        async for key, fields in stream.items():
            await relayed.send(key=key, value=fields)

    _add_counter(app, name, service, app.Table(name, default=int), relayed)


def _declare_ttl(app: onceflow.App, name: str, service: Service) -> None:
    out = json_topic(app, "out")

    async def expire(key: str, numbers: list[int]) -> None:
        await out.send(value=["expired", key, *numbers])

    def update(event: Event) -> list:
        recent[event.key] += [event.number]
        return recent[event.key][:1]

    recent = app.Table(name, default=list, ttl=TTL_MS / 1000, on_expire=expire)
    _add_agent(app, name, service, update)


def _declare_unique(app: onceflow.App, name: str, service: Service) -> None:
    options = {"scope": name.rpartition(" ")[2], "within": 3600, "name": "unique"}
    unique = app.deduplicate(json_topic(app, INPUT), lambda e: get_id(Event(*e)), **options)
    _add_agent(app, name, service, lambda _: [], unique)


def _declare_aggregate(app: onceflow.App, name: str, _: Service) -> None:
    output = onceflow.Output(app.topic("counts", value_serializer="raw"), emit="final")
    windows = onceflow.Windows(WINDOW_MS / 1000, grace=GRACE_MS / 1000)
    counts = app.windowed_aggregate(name, windows, output=output)

    @app.agent(json_topic(app, INPUT), name=name)
    async def count(stream):
        async for batch in stream.batches():
            counts.update(batch)


def _declare_left_join(app: onceflow.App, name: str, _: Service) -> None:
    events, receipts, out = (json_topic(app, each) for each in (INPUT, "receipts", "out"))
    pairs = app.join(events, receipts, within=(0, JOIN_MS / 1000), grace=1, how="left", name="due")

    @app.agent(pairs, name="unpaid")
    async def report(stream):
        async for left, right in stream:
            if right is None and (event := Event(*left)).is_regular:
                await out.send(value=[name, event.key, event.number])


def _declare_table_join(app: onceflow.App, name: str, service: Service) -> None:
    left, right = app.Table("left", key_type=str), app.Table("right")
    right.follow(json_topic(app, "prices"))
    out, by = json_topic(app, "out"), get_foreign_key if name == "foreign-key join" else None

    def update(event: Event) -> list:
        left[event.key] = event.number
        return []

    _add_agent(app, name, service, update)

    @app.agent(left.join(right, by=by, how="left", name="priced"), name="priced")
    async def report(stream):
        async for key, (number, price) in stream.items():
            await out.send(value=["joined", key, number, price[0] if price else -1])


_DECLARATIONS = {
    "set": _declare_set,
    "global": _declare_global,
    "relay": _declare_relay,
    "ttl": _declare_ttl,
    "unique in key": _declare_unique,
    "unique in topic": _declare_unique,
    "aggregate": _declare_aggregate,
    "left join": _declare_left_join,
    "table join": _declare_table_join,
    "foreign-key join": _declare_table_join,
}
