"""Random operations on tables, and plain Python objects that must give the same results.

An agent performs the operations on its table, and sends what it saw. The oracle performs them on a
model of the table's partition.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field
from datetime import datetime
from decimal import Decimal
from random import Random
from typing import Any

import faust

from simulation.workers.library import Item
from simulation.workers.model import SESSION_GAP_S, WINDOW_S, Step

OPERATIONS = 4
"""How many operations an agent performs for each record."""


@dataclass(frozen=True)
class Account:
    number: float
    note: str = field(compare=False)


KEY_FAMILIES = (
    ("k0", "k1", "k2", "k3"),
    (1, 2, 3, 4, 5, 6, 7, 2.0),
    (1, 1.0, True, Decimal("1.00"), 0, -0.0, Decimal("0.0")),
    (1.5, Decimal("1.5"), Decimal("1.50"), Decimal("1.25"), 15, "15"),
    tuple(map(datetime.fromisoformat, ("20260101T12Z", "20260101T13+01", "20260101T12+01"))),
    (("a", 1), ("a", 1.0), ("b", 1), ("a", 10), frozenset({7, 8}), frozenset({7.0, 8})),
    (Account(1, "a"), Account(1.0, "b"), Account(1, "c"), Account(2, "a")),
)
"""Keys that are often equal, although their JSON differs."""


def operate(step: str, table: Any, item: Item, seed: int) -> list[Any]:
    """Perform an item's operations on a table or on its model, and return their results."""
    rng = Random(item.weight + seed)
    if step == Step.MAPPING:
        keys = Random(seed).choice(KEY_FAMILIES)
        return [_use_mapping(table, rng, rng.choice(keys)) for _ in range(OPERATIONS)]
    if step == Step.MEMBERS:
        return [_use_set(table[rng.choice(("a", 1, 1.0))], rng) for _ in range(OPERATIONS)]
    keys = item.key, "all", "all", 7
    return [_use_window(step, table, rng, rng.choice(keys)) for _ in range(OPERATIONS)]


def _use_mapping(table: Any, rng: Random, key: Any) -> Any:
    number = rng.randrange(100)
    value = rng.choice((number, [number], f"{number}"))
    operations = (
        *[lambda: table.__setitem__(key, value), lambda: table.get(key)] * 3,
        *[lambda: table.pop(key, None), lambda: table.setdefault(key, value)] * 2,
        lambda: table.__delitem__(key),
        lambda: table.update({key: value}),
        lambda: table[key],
        lambda: table.pop(key),
        lambda: [key in table, len(table)],
        lambda: [sorted(map(repr, table.values())), *_scan_prefixes(table)],
        lambda: number < 30 and table.clear(),
    )
    try:
        return rng.choice(operations)()
    except KeyError:
        return "missing"


def _scan_prefixes(table: Any) -> list[Any]:
    """Return the entries whose keys begin with "k", and how many have "a" as their first member."""
    if not isinstance(table, dict):
        return [[*map(repr, table.items(prefix="k"))], len(table.keys(prefix=("a",)))]
    pairs = [each for each in table.items() if isinstance(each[0], str) and each[0][0] == "k"]
    count = sum(isinstance(key, tuple) and key[0] == "a" for key in table)
    return [[*map(repr, sorted(pairs))], count]


def _use_set(members: Any, rng: Random) -> Any:
    member = rng.choice((1, 1.0, 2, 3, 3.0, 4))
    operation = rng.choice((members.add, members.add, members.discard, members.__contains__))
    return [operation(member), sorted(members)]


def _use_window(step: str, table: Any, rng: Random, key: Any) -> Any:
    """Use a window, whose values are lists, so that a result shows which writes it contains."""
    actions = ("add", "add", "add", "read")
    actions += () if step == Step.SLIDING_READS else ("assign", "delete")
    action, value = rng.choice(actions), [rng.randrange(100)]
    if action == "add":
        table[key] += value
    elif action == "assign":
        table[key] = value
    elif action == "delete" and table[key].value():
        if step == Step.WINDOW_READS and value[0] % 2 and not isinstance(table, WindowModel):
            del table[key][table.table.window.current(faust.current_event().timestamp)]
        else:
            del table[key]
    seen = [table[key].value(), table[key].current(), table[key].delta(rng.choice((4, 10)))]
    if step == Step.WINDOW_READS:
        seen.append(key in table)
    return seen


class WindowModel:
    """A windowed table of lists. Subclasses say which entries belong to the window of a time.

    Attributes:
        now_ms: the time of the current record.
        entries: for each key, ``(first time, last time, value)`` in the order of time.
    """

    def __init__(self) -> None:
        self.now_ms = 0
        self.entries: defaultdict[Any, list[tuple[int, int, list[int]]]] = defaultdict(list)

    def touches(self, first_ms: int, last_ms: int, at_ms: int) -> bool:
        return first_ms // (WINDOW_S * 1000) == at_ms // (WINDOW_S * 1000)

    def find(self, key: Any, at_ms: int) -> list[tuple[int, int, list[int]]]:
        return [each for each in self.entries[key] if self.touches(*each[:2], at_ms)]

    def read(self, key: Any, at_ms: int) -> list[int]:
        return [number for *_, value in self.find(key, at_ms) for number in value]

    def add(self, key: Any, value: list[int]) -> None:
        self[key] = self.read(key, self.now_ms) + value

    def insert(self, key: Any, times_ms: list[int], value: list[int]) -> None:
        self.entries[key].append((min(times_ms), max(times_ms), value))
        self.entries[key].sort(key=lambda each: each[0])

    def __getitem__(self, key: Any) -> _Window:
        return _Window(self, key)

    def __setitem__(self, key: Any, value: Any) -> None:
        if not isinstance(value, _Window):
            times_ms = [at_ms for each in self.find(key, self.now_ms) for at_ms in each[:2]]
            del self[key]
            self.insert(key, [*times_ms, self.now_ms], value)

    def __delitem__(self, key: Any) -> None:
        for each in self.find(key, self.now_ms):
            self.entries[key].remove(each)

    def __contains__(self, key: Any) -> bool:
        return bool(self.find(key, self.now_ms))


class _SessionModel(WindowModel):
    def touches(self, first_ms: int, last_ms: int, at_ms: int) -> bool:
        return first_ms - SESSION_GAP_S * 1000 <= at_ms <= last_ms + SESSION_GAP_S * 1000


class _SlidingModel(WindowModel):
    def touches(self, first_ms: int, last_ms: int, at_ms: int) -> bool:
        return at_ms - WINDOW_S * 1000 <= first_ms <= at_ms

    def add(self, key: Any, value: list[int]) -> None:
        self.insert(key, [self.now_ms], value)


@dataclass
class _Window:
    model: WindowModel
    key: Any

    def __iadd__(self, value: list[int]) -> _Window:  # noqa: PYI034
        self.model.add(self.key, value)
        return self

    def delta(self, seconds: int = 0) -> list[int]:
        return self.model.read(self.key, self.model.now_ms - seconds * 1000)

    value = current = delta


MODELS = {
    Step.MAPPING: dict,
    Step.MEMBERS: lambda: defaultdict(set),
    Step.WINDOW_READS: WindowModel,
    Step.GRACE_READS: WindowModel,
    Step.SESSION_READS: _SessionModel,
    Step.SLIDING_READS: _SlidingModel,
}
