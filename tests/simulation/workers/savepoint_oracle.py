"""Extends `rescale_oracle` by the state of `savepoint_program`. It knows nothing of savepoints."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterator

from onceflow.simulation.kafka import CommittedTransaction
from simulation.workers import rescale_oracle
from simulation.workers.rescale_design import INPUT, JOIN_MS, WINDOW_MS, Event
from simulation.workers.savepoint_design import KEYS, TTL_MS, get_foreign_key, get_id


def _list_members(events: list[Event]) -> Iterator[tuple]:
    members = set()
    for event in events:
        members = (members | {event.number % 11}) - {event.number % 7}
        yield event.number, *sorted(members)


def _list_unique(events: list[Event]) -> Iterator[tuple]:
    yield from {get_id(each): (each.number,) for each in reversed(events)}.values()


def _list_lifetimes(events: list[Event]) -> list[list[int]]:
    return [[e.number for e in each] for each in rescale_oracle.list_sessions(events, TTL_MS)]


_MODELS = {
    "set": _list_members,
    "global": lambda events: [(each.number, n) for n, each in enumerate(events, 1)],
    "relay": lambda events: [(each.number, n) for n, each in enumerate(events, 1)],
    "ttl": lambda events: [(n, each[0]) for each in _list_lifetimes(events) for n in each],
    "unique in key": _list_unique,
    "unique in topic": _list_unique,
    "aggregate": lambda events: Counter(each.at_ms // WINDOW_MS for each in events).items(),
    "table join": lambda events: [(each.number,) for each in events],
    "foreign-key join": lambda events: [(each.number,) for each in events],
}
"""Each function takes the regular events of a key, and returns the values of each result."""


class Oracle(rescale_oracle.Oracle):
    def __init__(self, *arguments) -> None:
        super().__init__(*arguments)
        self.joined: dict[str, list[int]] = {}
        """The numbers of the left and the right event in the last result of a table join."""

    def add_commit(self, transaction: CommittedTransaction) -> None:
        super().add_commit(transaction)
        for record in transaction.records:
            if record.topic == "counts" and not record.key.startswith(b"end"):
                key, start_ms = record.key.decode().split("@")
                count = json.loads(record.value)["n"]
                self.add_result("aggregate", key, int(start_ms) // WINDOW_MS, count)

    def add_output(self, name: str, *values) -> None:
        if name != "joined":
            super().add_output(name, *values)
            return
        key, *pair = values
        if pair <= self.joined.get(key, []):
            self.report("stale join result", f"{key} has {pair} after {self.joined[key]}")
        self.joined[key] = pair

    def select_regular(self, topic: str, key: str) -> list[Event]:
        return [each for each in self.select(topic) if each.key == key and each.is_regular]

    def expect(self) -> Iterator[tuple]:
        yield from super().expect()
        for key in KEYS:
            events, receipts = self.select_regular(INPUT, key), self.select_regular("receipts", key)
            for name in filter(self.design.has, _MODELS):
                yield from ((name, key, *each) for each in _MODELS[name](events))
            if self.design.has("ttl"):
                yield from (("expired", key, *each) for each in _list_lifetimes(events))
            for event in events * self.design.has("left join"):
                if not any(0 < each.at_ms - event.at_ms < JOIN_MS for each in receipts):
                    yield "left join", key, event.number

    def check_idempotency_keys(self, keys: dict[tuple[str, int], set[str]]) -> None:
        """Check that no records or agents share a key. A restore may give a record a new one."""
        owners = {}
        for job, own in keys.items():
            for key in own:
                if (other := owners.setdefault(key, job)) != job:
                    self.report("idempotency key repeated", f"{other} and {job} had {key}")

    def list_missing(self, expected: set[tuple], rows: list[dict]) -> list:
        missing = super().list_missing(expected, rows)
        prices = {each.key: each.number for each in self.select("prices")}
        for key in KEYS * self.design.has("table join", "foreign-key join"):
            for last in self.select_regular(INPUT, key)[-1:]:
                other = key if self.design.has("table join") else get_foreign_key(last.number)
                if self.joined.get(key) != (pair := [last.number, prices.get(other, -1)]):
                    missing.append(f"the join result {pair} of {key}, not {self.joined.get(key)}")
        return missing
