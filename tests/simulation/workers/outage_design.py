"""Draws the designs of the programs that `outages` runs."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import count
from random import Random

FIRST_EXTENDED_SEED = 973_000
"""Tests name earlier seeds, so those draw only from `ROUTES` and `SHARES`, and must not change."""

STEP_MS = 110
"""The time between two events. Nothing becomes due at the time of an event."""
TIMER_MS, TTL_MS, WINDOW_MS, WITHIN_MS = 350, 470, 1000, 600
TUMBLING_MS, GRACE_MS, HISTORY_MS, JOIN_MS = 1000, 100, 300, 200

ROUTES = {"direct": 5, "group_by": 2, "app.group_by": 2}
ROUTES |= {"deduplicate": 1, "deduplicate+app.group_by": 0.5}
"""The weight of each route. A route lists the steps from an input topic to the last agent."""
EXTENDED_ROUTES = {"send": 3, "rekey": 4, "join": 4, "rekey+send": 1, "join+rekey": 0.5}
EXTENDED_ROUTES |= {"send+group_by": 1, "send+app.group_by": 1, "rekey+group_by": 1}
EXTENDED_ROUTES |= {"group_by+send": 1, "app.group_by+send": 1}
SENDS = frozenset({"send", "rekey"})
"""The steps in which an agent calls ``send()``, under the same key or under another."""
REKEYING = frozenset({"rekey", "group_by", "app.group_by"})

SHARES = {"timers": 0.5, "ttl": 0.3, "sliding": 0.3, "prices": 0.25, "other keys": 0.3}
SHARES |= {"awaits": 0.2, "take": 0.1, "batches": 0.1}
CYCLES = (
    "cycle of writes",  # The first agent of "a" writes a table of the last agent,
    "cycle of lookups",  # or reads the same followed table,
    "cycle of after",  # or waits for that table.
)
DERIVED_PRICES = ("prices by group_by", "prices by send")
SINKS = {"two-phase sink": "two_phase", "outbox sink": "outbox"}
EXTENDED_SHARES = {
    DERIVED_PRICES: 0.2,
    ("after",): 0.3,  # The last agents have after=[prices].
    ("tiers",): 0.2,  # The first agent of "a" reads a followed table of its own.
    ("versioned",): 0.15,
    ("global",): 0.15,
    ("global grows",): 0.7,  # The global table gets entries while no worker runs.
    ("tumbling",): 0.2,  # The callback of a window writes another table.
    tuple(SINKS): 0.15,
    ("quiet",): 0.1,  # A partition of "a" has only one old record. All callbacks must run.
    ("two senders",): 0.07,
    ("small limits",): 0.4,
    ("no order",): 0.08,  # No agent has order="time", so no sort waits for quiet producers.
    CYCLES: 0.06,
}
"""The share of the designs that draw one feature of each group."""
PREREQUISITES = dict.fromkeys((*DERIVED_PRICES, *CYCLES[1:]), "prices")
PREREQUISITES |= dict.fromkeys(SINKS, "timers")
NAMES = {*SHARES, *ROUTES, *EXTENDED_ROUTES, "one agent", "second agent", "late owners"}
NAMES |= {name for group in EXTENDED_SHARES for name in group}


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

    def __str__(self) -> str:
        routes = map("=".join, self.routes.items())
        return ", ".join([f"partitions={self.partitions}", *routes, *sorted(self.features)])

    @classmethod
    def parse(cls, text: str) -> Design:
        """Return the design that prints as ``text``."""
        words = [each.strip() for each in text.split(",")]
        routes = dict(each.split("=") for each in words if "=" in each)
        features = frozenset(each for each in words if "=" not in each)
        design = cls(int(routes.pop("partitions", 2)), routes, features)
        if unknown := design.names - NAMES:
            raise ValueError(f"unknown routes or features: {sorted(unknown)}")
        return design

    @property
    def names(self) -> set[str]:
        """The features, the routes and their steps."""
        steps = (step for topic in self.routes for step in self.get_steps(topic))
        return {*self.features, *self.routes.values(), *steps}

    def get_steps(self, topic: str) -> list[str]:
        return self.routes.get(topic, "direct").split("+")

    def get_target(self, topic: str, index: int) -> str:
        """Return the topic to which a step of a route sends."""
        return "sent" if self.has("two senders") else f"{topic}-sent-{index}"

    def has(self, *names: str) -> bool:
        """Return whether the design has any of these features or steps."""
        return not self.names.isdisjoint(names)

    @property
    def may_have_explicit_order(self) -> bool:
        return self.has(*SENDS, "join", *DERIVED_PRICES) or not self.has("timers", "ttl", "sliding")

    @property
    def order(self) -> str | None:
        """Most designs rely on the default. A cycle with ``order="time"`` would be refused."""
        is_explicit = self.may_have_explicit_order and self.partitions == 3
        return "time" if is_explicit and not self.has("no order", *CYCLES) else None


def draw_design(seed: int, rng: Random) -> Design:
    routes = {name: draw_route(rng, ROUTES) for name in "ab"[: rng.randint(1, 2)]}
    shares = dict(SHARES)
    if [*routes.values()] == ["direct", "direct"] and rng.random() < 0.3:
        shares["one agent"] = 1
    elif routes["a"] != "group_by":
        shares["second agent"] = 0.2
    features = frozenset(name for name, share in shares.items() if rng.random() < share)
    design = Design(rng.choice((2, 2, 3)), routes, features)
    if seed >= FIRST_EXTENDED_SEED:
        design = extend(design, rng)
    if seed % 4 == 1 and not design.may_have_explicit_order:
        design = replace(design, features=design.features | {"late owners"})
    return design


def draw_route(rng: Random, weights: dict[str, float]) -> str:
    return rng.choices([*weights], [*weights.values()])[0]


def extend(design: Design, rng: Random) -> Design:
    drawn = {rng.choice(group) for group, share in EXTENDED_SHARES.items() if rng.random() < share}
    features = {*design.features, *drawn, *(PREREQUISITES.get(each, each) for each in drawn)}
    for name, needed in (("quiet", ("timers", "tumbling")), ("no order", ("timers", "prices"))):
        if name in features and features.isdisjoint(needed):
            features.add(rng.choice(needed))
    design = replace(design, features=frozenset(features))
    return remove_conflicts(replace(design, routes=extend_routes(design, rng)))


def extend_routes(design: Design, rng: Random) -> dict[str, str]:
    if design.has("two senders"):
        return {name: rng.choice(sorted(SENDS)) for name in "ab"}
    routes = {
        name: draw_route(rng, EXTENDED_ROUTES) if rng.random() < 0.45 else route
        for name, route in design.routes.items()
    }
    if design.has("no order"):  # With one step, it is beyond doubt whether a route is sorted.
        routes = {
            name: rng.choice(sorted({"direct", "join", *SENDS, *REKEYING})) for name in routes
        }
    if design.has(*CYCLES):
        routes["a"] = rng.choice(("rekey", "rekey", "app.group_by"))
    return routes


def remove_conflicts(design: Design) -> Design:
    """Remove the features that have no meaning, or no defined result, in this design."""
    regrouped = {name for name in design.routes if design.get_steps(name)[-1] == "group_by"}
    conflicts = (
        (not design.has("prices"), {"after"}),
        (not design.has("global"), {"global grows"}),
        ({*design.routes.values()} != {"direct"}, {"one agent"}),
        ("a" in regrouped or design.has("two senders"), {"second agent"}),
        (regrouped, {"after", "versioned"}),  # after= would wait before the repartition.
        (design.has("no order", *CYCLES), {"versioned", "quiet", "tiers", *SINKS}),
    )
    removed = {name for applies, names in conflicts if applies for name in names}
    return replace(design, features=design.features - removed)


def select_seeds(first: int, required: list[str], excluded: list[str]) -> Iterator[int]:
    """Yield the seeds whose designs have all ``required`` names, and no ``excluded`` name."""
    misses = 0
    for seed in count(first):
        design, misses = draw_design(seed, Random(seed)), misses + 1
        if design.names.issuperset(required) and not design.has(*excluded):
            misses = 0
            yield seed
        elif misses > 100_000:
            raise SystemExit(f"No such design. Most features begin at seed {FIRST_EXTENDED_SEED}.")
