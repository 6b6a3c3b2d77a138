"""Draws the programs, the rescales and the faults of `rescales`."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import pairwise
from random import Random
from typing import NamedTuple

from onceflow.simulation.faults import Fault, FaultKind

APP_ID, INPUT = "bank", "events"
FIRST, SECOND, GROUPED = "first", "second", "grouped"
"""The names of the agents. Only the first fails, yields rows and looks up prices."""

SETTLE_S = 1.0
WINDOW_MS, GAP_MS, TIMER_MS, JOIN_MS, GRACE_MS = 1000, 455, 705, 1505, 200
"""Timestamps are multiples of 10 ms, so none is at the end of a session, timer or join interval."""

STYLES = {"plain": 6, "ahead": 1, "take": 1, "batches": 1, "key order": 1.5}
_COUNTS = {(2, 3): 20, (3, 4): 2, (3, 5): 1, (2, 5): 1, (2, 3, 4): 3, (1, 2, 3): 1, (2, 3, 6): 0.5}
_CHOICES = (
    {"prices": 0.15, "join": 0.1},
    {"two_phase": 0.12, "outbox": 0.12},
    {"sorted": 0.5},
    {"historical": 0.35, "idle end": 0.04},
    {"late records": 0.6},
    {"two workers": 0.08},
    *({name: 0.2} for name in ("failures", "small limits", "stale producer", "null keys")),
)
"""The probabilities of the features. Those of one group exclude each other."""
_STEP_CHOICES = (
    {"outside growth": 0.55},
    {"all inputs grow": 0.4},
    {"producers stopped": 0.35},
    {"lagging partition": 0.5},
    {"workers killed": 0.1},
    {"workers while settling": 0.25},
    {"workers after a kill": 0.3},
    {"backlog unread": 0.35, "backlog partly read": 0.45},
)
_FAULTS = (
    *[FaultKind.KILL, FaultKind.ABORTABLE_ERROR, FaultKind.ABORTABLE_ERROR] * 2,
    *(FaultKind.STOP, FaultKind.LOST_DISK, FaultKind.UNKNOWN_COMMIT, FaultKind.UNKNOWN_ABORT),
)
POINTS = (None, "after_produce", "before_send_offsets", "before_commit", "after_commit")


class Event(NamedTuple):
    """The value of an input record. Numbers ascend in the order of writing."""

    number: int
    key: str | None
    at_ms: int
    topic: str = INPUT
    kind: str = "regular"
    """Otherwise stale, keyless, sentinel, or the name of the table for which it is late."""
    failure: str = ""
    """One of: once, always, once after effects."""

    @property
    def is_regular(self) -> bool:
        return self.kind == "regular"

    def get_key(self, agent: str) -> str | None:
        if agent != GROUPED:
            return self.key
        return f"group{self.at_ms // 10 % 4}"


class Agent(NamedTuple):
    name: str
    style: str
    timed: tuple[str, ...]
    """Its state besides a plain table: windows, sessions or timers."""


class Step(NamedTuple):
    """One rescale."""

    before: int
    grown: int
    """The count to which someone else grows the input, or ``before``."""
    after: int
    features: tuple[str, ...]
    kills: tuple[int, ...]
    """The numbers of writing requests after which successive runs of the command are killed."""
    faults: tuple[Fault, ...]
    """Their times count from the first record that an agent gets after the rescale."""


@dataclass(frozen=True)
class Design:
    agents: tuple[Agent, ...]
    features: tuple[str, ...]
    settings: dict
    steps: tuple[Step, ...]
    app_id: str = APP_ID

    def has(self, *features: str) -> bool:
        return any(each in self.features for each in features)

    @property
    def inputs(self) -> list[str]:
        return [INPUT] + ["prices"] * self.has("prices") + ["receipts"] * self.has("join")


def draw_design(rng: Random) -> Design:
    features = draw_features(rng, _CHOICES)
    style = "plain" if "prices" in features else draw_one(rng, STYLES)
    timed = ("windows", "sessions", "timers")
    agents = [draw_agent(rng, FIRST, style, timed if style in ("plain", "ahead") else ())]
    if rng.random() < 0.2:
        agents.append(Agent(SECOND, draw_one(rng, STYLES | {"plain": 1}), ()))
    if rng.random() < 0.25:
        agents.append(draw_agent(rng, GROUPED, "plain", timed[: 2 + ("sorted" in features)]))
    settings = draw_settings(rng, features)
    steps = tuple(draw_step(rng, *each) for each in pairwise(draw_one(rng, _COUNTS)))
    return Design(tuple(agents), features, settings, steps)


def draw_settings(rng: Random, features: tuple[str, ...]) -> dict:
    settings = {
        "record_timeout_s": 9,  # Timers pause if a backlog delays a commit by a third of it.
        "commit_interval_ms": rng.choice((100, 300, 300, 500)),
        "group_protocol": rng.choice(("classic", "consumer")),
    }
    if "small limits" in features:
        settings |= {
            "run_records": rng.choice((1, 3)),
            "commit_records": rng.choice((3, 5, 99)),
            "in_flight_records": rng.choice((4, 8, 20)),
        }
    return settings


def draw_one(rng: Random, weights: dict):
    return rng.choices([*weights], [*weights.values()])[0]


def draw_features(rng: Random, groups: tuple[dict[str, float], ...]) -> tuple[str, ...]:
    return (*filter(None, [draw_one(rng, each | {"": 1 - sum(each.values())}) for each in groups]),)


def draw_agent(rng: Random, name: str, style: str, timed: tuple[str, ...]) -> Agent:
    return Agent(name, style, tuple(each for each in timed if rng.random() < 0.4))


def draw_step(rng: Random, before: int, after: int) -> Step:
    features, grown = draw_features(rng, _STEP_CHOICES), before
    if after % before == 0:  # A split keeps the order of each producer, but not between them.
        features = ("producers stopped", *(each for each in features if "backlog" in each))
    elif "outside growth" in features:
        grown = rng.randint(before + 1, after)
    kills = [rng.randrange(rng.choice((12, 50, 99))) for _ in range(rng.choice((0, 0, 0, 1, 1, 2)))]
    faults = [
        Fault(kind, round(rng.uniform(0, 0.3), 3), rng.randrange(2), 0.1, rng.choice(POINTS))
        for kind in rng.choices(_FAULTS, k=rng.choice((0, 0, 0, 1, 1, 2)))
    ]
    features += draw_features(rng, ({"last kill in the copy": 0.4},))
    return Step(before, grown, after, features, tuple(kills), tuple(faults))
