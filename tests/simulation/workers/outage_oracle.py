"""Computes what a program of `outages` must do, by processing one record at a time."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from math import inf

from simulation.workers.outage_design import (
    CYCLES,
    GRACE_MS,
    SINKS,
    TIMER_MS,
    TTL_MS,
    TUMBLING_MS,
    WINDOW_MS,
    WITHIN_MS,
    Design,
)
from simulation.workers.outage_input import TABLES, Event

COLUMNS = ("digest", "recent", "sliding", "price", "bill", "version", "country")
"""The values that follow the account and the number in the output for an event."""


def fold(digest: int, value: int) -> int:
    """Add a value to a digest that depends on the order of all values."""
    return (digest * 31 + value) % 1_000_003


def find_causes(design: Design) -> list[str]:
    """Return the true causes for ``order_not_guaranteed``. Workers must log the first."""
    return ["cycle"] * design.has(*CYCLES)


class AccountModel:
    """The state of one account, and the ``rows`` and ``alarms`` that it has caused."""

    def __init__(self, features: frozenset[str]) -> None:
        self.features, self.due_ms, self.times_ms = features, {}, []
        self.digest = self.recent = self.bill = 0
        self.windows, self.rows, self.alarms = Counter(), [], []

    def run_callbacks(self, now_ms: float) -> None:
        for kind in sorted(self.due_ms, key=self.due_ms.get):
            if self.due_ms[kind] >= now_ms:
                break
            del self.due_ms[kind]
            if kind == "ttl":
                self.digest, self.recent = fold(self.digest, -self.recent), 0
            else:
                self.digest = fold(self.digest, 1000)
                self.rows.append("timer")
                self.alarms.append("timer")
        for index in sorted(self.windows):
            if (index + 1) * TUMBLING_MS + GRACE_MS < now_ms:
                self.bill = fold(self.bill, self.windows.pop(index))
                self.alarms.append("window")

    def process(self, event: Event) -> tuple[int, ...]:
        self.digest = fold(self.digest, event.number)
        self.rows.append(event.number)
        if "timers" in self.features:
            self.due_ms["timer"] = event.at_ms + TIMER_MS
            if event.number % 3 == 0:
                del self.due_ms["timer"]
        if "ttl" in self.features:
            self.recent, self.due_ms["ttl"] = self.recent + 1, event.at_ms + TTL_MS
        if "tumbling" in self.features:
            self.windows[event.at_ms // TUMBLING_MS] += 1
        self.times_ms += [event.at_ms] * ("sliding" in self.features)
        in_window = sum(event.at_ms - each < WINDOW_MS for each in self.times_ms)
        return self.digest, self.recent, in_window


class Oracle:
    """The results of ``events``, of which the first ``backlog`` preceded the first start.

    Attributes:
        outputs: The values in the output topic. The first two items of each identify it.
    """

    def __init__(self, design: Design, events: list[Event], backlog: int) -> None:
        self.design, self.events, self.outputs = design, events, []
        self.accounts = defaultdict(lambda: AccountModel(design.features))
        self.entries, self.passed_ms = Counter(), {}
        # At a first start, a key's first value also holds for all earlier times.
        loaded = [each for each in events[:backlog] if each.topic in ("prices", "tiers")]
        for event in [*reversed(loaded), *events]:
            self.process(event)
        for name, account in self.accounts.items() if design.has("quiet") else ():
            account.run_callbacks(inf)
            self.outputs += [(name, kind) for kind in account.alarms]

    def process(self, event: Event) -> None:
        if event.topic in TABLES:
            self.entries[event.topic, event.key] = event.number
            return
        if event.topic == "a" and self.design.has("tiers") and not event.is_right_side(self.design):
            tier = self.entries["tiers", event.key]
            self.outputs.append((event.account, f"tier of {event.number}", tier))
        if "deduplicate" in self.design.get_steps(event.topic):
            if event.at_ms - self.passed_ms.get(event.token, 0) < WITHIN_MS:
                return
            self.passed_ms[event.token] = event.at_ms
        account = self.accounts[event.account]
        if event.failure != "always":  # A dead letter makes no callback urgent.
            account.run_callbacks(event.at_ms)
            price, version = (self.entries[each, event.account] for each in ("prices", "versioned"))
            seen = (*account.process(event), price, account.bill, version, event.country.upper())
            self.outputs.append((event.account, event.number, *seen))
        if event.topic == "a" and self.design.has("second agent"):
            account.run_callbacks(event.at_ms)
            account.digest = fold(account.digest, 7)

    def check_outputs(self, outputs: list[list]) -> Iterator[tuple[str, str]]:
        found = Counter(tuple(each[:2]) for each in outputs)
        expected = Counter(each[:2] for each in self.outputs)
        if surplus := found - expected:
            yield "wrong result", f"surplus {[*surplus][:3]}"
        if missing := expected - found:
            yield "no progress", f"{missing.total()} missing, such as {[*missing][:3]}"
        if wrong := [*self.compare_values(outputs)]:
            yield "wrong result", "; ".join(wrong[:3])

    def compare_values(self, outputs: list[list]) -> Iterator[str]:
        found = {tuple(each[:2]): each[2:] for each in outputs}
        for account, label, *expected in self.outputs:
            columns = COLUMNS if isinstance(label, int) else ["tier"]
            values = found.get((account, label), ())
            for column, value, right in zip(columns, values, expected, strict=False):
                if value != right and not find_causes(self.design):
                    yield f"{account} #{label}: {column} is {value!r}, not {right!r}"

    def check_rows(self, rows: Iterable[dict]) -> Iterator[tuple[str, str]]:
        """Check the order of each account's rows, so that a keyed sink ends with the last one."""
        for name, account in self.accounts.items() if self.design.has(*SINKS) else ():
            found = [each["cause"] for each in rows if each["account"] == name]
            pending = ["timer"] * ("timer" in account.due_ms)
            if found not in (account.rows, account.rows + pending):
                kind = "no progress" if found == account.rows[: len(found)] else "wrong rows"
                yield kind, f"the sink has {found} for {name}, not {account.rows}"
