"""Checks that a run of `rescales` has the results of a sequential program without partitions."""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Iterator
from itertools import groupby, product, zip_longest

from onceflow.kafka.partitioner import partition_for
from onceflow.simulation.kafka import CommittedTransaction
from onceflow.simulation.simulation import Simulation
from simulation.workers.key_order_oracle import read_table
from simulation.workers.rescale_design import (
    FIRST,
    GAP_MS,
    GRACE_MS,
    GROUPED,
    INPUT,
    JOIN_MS,
    TIMER_MS,
    WINDOW_MS,
    Design,
    Event,
)
from simulation.workers.rescale_input import Producers


def _list_windows(events: list[Event]) -> list[list[Event]]:
    return [[*each] for _, each in groupby(events, lambda event: event.at_ms // WINDOW_MS)]


def list_sessions(events: list[Event], gap_ms: int = GAP_MS) -> list[list[Event]]:
    sessions = []
    for event in events:
        if not sessions or event.at_ms > sessions[-1][-1].at_ms + gap_ms:
            sessions.append([])
        sessions[-1].append(event)
    return sessions


def _list_timers(events: list[Event]) -> list[list[Event]]:
    return [
        [event]
        for event, later in zip_longest(events, events[1:])
        if event.number % 4 and (not later or later.at_ms > event.at_ms + TIMER_MS + GRACE_MS)
    ]


_MODELS = {"windows": _list_windows, "sessions": list_sessions, "timers": _list_timers}
"""Each function takes the events of a key, and returns those of each result."""


class Oracle:
    def __init__(self, simulation: Simulation, design: Design, producers: Producers) -> None:
        self.simulation, self.design, self.closed = simulation, design, producers.closed
        self.report, self.events = simulation.report_problem, producers.events
        self.results = Counter[tuple]()
        self.tables: dict[str, dict] = {each.name: {} for each in design.agents}
        self.newest: dict[tuple, int] = {}
        """The last regular event of each sequence that must stay in order."""

    def add_commit(self, transaction: CommittedTransaction) -> None:
        for record in transaction.records:
            if record.topic == "out":
                self.add_output(*json.loads(record.value))
            elif record.topic == "late":
                table = dict(record.headers)["onceflow-late-table"].decode()
                if (event := Event(*json.loads(record.value))).kind != table:
                    self.report("punctual record is late", f"{event} for {table}")
                self.add_result("late", event.number)
            elif record.topic.endswith("-dead-letter"):
                if b'"always"' not in record.value:
                    self.report("wrong dead letter", f"{record.value} {record.headers}")
                else:
                    self.add_result("dead letter", Event(*json.loads(record.value)).number)
            elif record.topic in self.design.inputs and b'"stale"' not in record.value:
                self.report("written to the input", str(record))

    def add_result(self, *result: object) -> None:
        self.simulation.scheduler.trace("result", *result)
        self.results[result] += 1
        if self.results[result] > 1:
            self.report("duplicate", str(result))

    def add_output(self, name: str, *values) -> None:
        if name in self.tables:
            self.add_processed(name, self.events[values[0]], *values[1:])
            return
        self.add_result(name, *values)
        if name.endswith(("windows", "sessions")):
            events = [self.events[each] for each in values[1:]]
            self.closed.append((name, events[0]))
            if not all(each.is_regular for each in events):
                self.report("closed window reopened", f"{name} has a result for {events}")

    def add_processed(self, agent: str, event: Event, previous: int, price: int) -> None:
        key, table = event.get_key(agent), self.tables[agent]
        self.add_result(agent, event.number)
        if previous != table.get(key):
            self.report("wrong state", f"{agent} saw {previous}, not {table.get(key)}, at {event}")
        if key is not None:
            table[key] = event.number
        if not event.is_regular:
            return
        sequence = agent, key, None if agent == GROUPED and self.design.has("sorted") else event.key
        if self.newest.get(sequence, -1) > event.number:
            self.report("wrong order", f"{agent} got {event} after {self.newest[sequence]}")
        self.newest[sequence] = event.number
        prices = [e.number for e in self.select("prices") if e.key == key and e < event]
        if agent == FIRST and price != max(prices, default=None):
            self.report("wrong lookup", f"{event} saw the price {price}, not the last of {prices}")

    def select(self, topic: str) -> list[Event]:
        return [each for each in self.events if each.topic == topic]

    def expect(self) -> Iterator[tuple]:
        """Yield all results of the input so far."""
        events = self.select(INPUT)
        yield from (("dead letter", e.number) for e in events if e.failure == "always")
        yield from (("late", e.number) for e in events if e.kind.endswith(("windows", "sessions")))
        for agent in self.design.agents:
            by_key = defaultdict(list)
            for event in events:
                if (agent.name, event.failure) != (FIRST, "always"):
                    yield agent.name, event.number
                    by_key[event.get_key(agent.name)] += [event] * event.is_regular
            for kind, key in product(agent.timed, by_key):
                for result in _MODELS[kind](by_key[key]):
                    yield f"{agent.name}-{kind}", key, *(each.number for each in result)
        for left, right in product(events, self.select("receipts")):
            if left.is_regular and left.key == right.key and 0 < right.at_ms - left.at_ms < JOIN_MS:
                yield "pairs", left.key, left.number, right.number

    def list_missing(self, expected: set[tuple], rows: list[dict]) -> list:
        if surplus := self.results.keys() - expected:
            similar = [e for e in expected - self.results.keys() if e[:2] == min(surplus)[:2]]
            self.report("wrong result", f"{min(surplus)}, while {sorted(similar)[:3]} are missing")
        missing = sorted(expected - self.results.keys())[:8]
        if self.design.has("two_phase", "outbox") and len(rows) < len(self.list_rows()):
            missing.append("sink rows")
        return missing or [
            e for e in self.design.inputs if self.simulation.kafka.lag(self.design.app_id, [e])
        ]

    def list_rows(self) -> list[int]:
        return [each[1] for each in self.results if each[0] == FIRST]

    def check_rows(self, rows: list[dict]) -> None:
        found, expected = (
            sorted(numbers, key=lambda number: self.events[number].key or str(number))
            for numbers in ([each["number"] for each in rows], self.list_rows())
        )
        if self.design.has("two_phase", "outbox") and found != expected:
            self.report("wrong rows", f"by key, they are {found}, not {expected}")

    def check_changelogs(self, count: int) -> None:
        """Check that each entry is in the partition of its key, and in no other."""
        for agent, table in self.tables.items():
            found = read_table(self.simulation, f"{agent}-last", self.design.app_id)
            expected = {
                (partition_for(key.encode(), count), json.dumps(key).encode()): b"%d" % number
                for key, number in table.items()
            }
            if found != expected:
                self.report("wrong changelog", f"{agent} has {found}, not {expected}")

    def check_idempotency_keys(self, keys: dict[tuple[str, int], set[str]]) -> None:
        owners = {}
        for job, own in keys.items():
            if len(own) > 1:
                self.report("idempotency key changed", f"{job} had {sorted(own)}")
            if (other := owners.setdefault(min(own), job)) != job:
                self.report("idempotency key repeated", f"{other} and {job} had {own}")
