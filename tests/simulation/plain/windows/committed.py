"""Collects what a program with windows has committed."""

from __future__ import annotations

import json
import re
from collections import defaultdict
from dataclasses import dataclass, field
from typing import NamedTuple

from simulation.plain.program import RESULTS

LATE = "shop-late"
END_GAP_MS = 100
"""How long before the next window the ``end`` of a table's window lies. An aggregate's is 1 ms."""
_ENTRY_KEY = re.compile(rb'\["(\w+)", ?\[([\d.]+), ?[\d.]+\]\]')
"""Faust's format of the key and the bounds of a window."""


class Final(NamedTuple):
    """The final result of a window. An aggregate's has an end only if it is a session."""

    customer: str
    start_ms: int
    end_ms: int | None
    cents: int
    committed_ms: float = float("inf")


class Late(NamedTuple):
    """A record of the late topic. ``windows`` has the starts and ends that its header lists."""

    table: str
    key: str
    value: object
    windows: list
    is_unprocessed: bool = False


@dataclass
class Committed:
    """What a run has committed so far.

    Attributes:
        seen: The serial number of each record that the agent has finished, and its running totals.
        finals: For each table, its final results.
        stored: For each table, the last stored total of each customer and start of a window.
        pairs: The serial numbers in each result of the join.
        dead_letters: The serial number and the error of each dead-lettered record.
        refusals: The messages of the `ConfigError` with which workers have stopped.
        size: The number of records from which all this was read.
    """

    seen: list = field(default_factory=list)
    finals: dict = field(default_factory=lambda: defaultdict(list))
    stored: dict = field(default_factory=lambda: defaultdict(dict))
    pairs: list = field(default_factory=list)
    late: list = field(default_factory=list)
    dead_letters: list = field(default_factory=list)
    refusals: list = field(default_factory=list)
    size: int = 0

    def add(self, record, now_s):
        kind, _, table = record.topic.partition(".")
        headers = dict(record.headers or ())
        if record.topic == RESULTS:
            self._add_result(record.key.decode(), json.loads(record.value), now_s)
        elif kind in {"changes", "final"} and record.value:
            self._add_aggregate(kind, table, record, now_s)
        elif record.topic == LATE:
            self._add_late(record, headers)
        elif record.topic.endswith("-dead-letter"):
            serial = json.loads(record.value)["serial"]
            if serial:
                self.dead_letters.append((serial, headers["onceflow-error"].decode()))
        elif record.topic.endswith("-changelog") and (key := _ENTRY_KEY.fullmatch(record.key)):
            self._add_entry(record, key[1].decode(), float(key[2]))
        else:
            return
        self.size += 1

    def _add_result(self, customer, value, now_s):
        match value:
            case ["seen", 0, _] | ["pair", 0, _] | ["pair", _, 0]:
                pass  # background traffic
            case ["seen", serial, totals]:
                self.seen.append((serial, totals))
            case ["pair", left, right]:
                self.pairs.append((left, right))
            case [table, start, end, cents]:
                final = Final(customer, _to_ms(start), _to_ms(end), cents, now_s * 1000)
                self.finals[table].append(final)

    def _add_aggregate(self, kind, table, record, now_s):
        customer, bounds = record.key.decode().split("@")
        start_ms = int(bounds.split("-")[0])
        value = json.loads(record.value)
        if kind == "final":
            final = Final(customer, start_ms, value.get("end"), value["sum"], now_s * 1000)
            self.finals[table].append(final)
        else:
            self.stored[table][customer, start_ms] = value["sum"]

    def _add_late(self, record, headers):
        table = headers["onceflow-late-table"].decode()
        listed = json.loads(headers.get("onceflow-late-windows", "[]"))
        windows = [(_to_ms(start), _to_ms(end)) for start, end in listed]
        is_unprocessed = "onceflow-late-unprocessed" in headers
        value = json.loads(record.value)
        self.late.append(Late(table, record.key.decode(), value, windows, is_unprocessed))

    def _add_entry(self, record, customer, start):
        table = record.topic.removeprefix("shop-").removesuffix("-changelog")
        if record.value and record.value.isdigit():
            self.stored[table][customer, _to_ms(start)] = int(record.value)


def _to_ms(seconds):
    return round(seconds * 1000)
