"""Draws the programs, the input, the changes of topics and the faults of `billing`."""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import datetime, timedelta
from random import Random
from typing import NamedTuple

from onceflow.simulation.faults import Fault, FaultKind
from simulation.workers.billing_calendar import SHORTEST_DAYS, Windows, get_period_start, read_clock
from simulation.workers.rescale_design import draw_features, draw_one, draw_settings

APP_ID, VISITS = "billing", "visits"
GAP_MS, VISIT_GRACE_MS = 2_000_000, 600_000
ROUND_S = 2.0
"""How long the input of one round lasts."""
SHORT_SCAN_S = 0.7
"""Most seeds look for new topics this often, so that a topic joins while the faults last."""

BILLING_EVERY = 20
_NAMED_SEEDS = range(250), range(1000, 2000), range(50_000, 51_000)
"""Tests and mutations rely on the plans of these seeds."""

_CLOCK_CHANGES = (
    ("Europe/Berlin", "2024-03-31T01:00Z"),
    ("Europe/Berlin", "2024-10-27T01:00Z"),
    ("America/New_York", "2024-03-10T07:00Z"),
    ("America/New_York", "2024-11-03T06:00Z"),
    ("America/Sao_Paulo", "2018-11-04T03:00Z"),  # A day has no midnight.
    ("America/Sao_Paulo", "2019-02-17T02:00Z"),  # The last hour of a day is repeated.
    ("America/Asuncion", "2023-10-01T04:00Z"),  # A month has no midnight.
    ("America/Havana", "2020-11-01T05:00Z"),  # A month begins with a repeated hour.
    ("America/St_Johns", "2010-11-07T02:31Z"),  # At 00:01, the date goes back.
    ("Australia/Lord_Howe", "2024-04-06T15:00Z"),  # The clocks change by half an hour.
    ("Australia/Lord_Howe", "2024-10-05T15:30Z"),
    ("Pacific/Apia", "2011-12-30T10:00Z"),  # A whole day is skipped.
    ("Asia/Kathmandu", "1985-12-31T18:30Z"),  # A year has no midnight.
    ("Asia/Kolkata", "2024-02-29T18:30Z"),  # There is no change, but a leap day.
)
_SIZES = {"day": 4, "week": 2, "month": 2, "year": 1, 3600: 0.7, 7200: 0.7, 86_400: 0.6}
_DISTANCES_MS = (-3_600_000, -1_800_000, -50, -1, 0, 0, 1, 900_000, 1_800_000, 3_599_999, 3_600_000)
"""How far a record is from a boundary or a clock change."""
_EVENTS_PER_ROUND = 22
"""Each event has one bit of a 64-bit sum."""

_CHOICES = (
    {"pattern": 0.4, "compiled pattern": 0.15, "any topic": 0.1},
    {"close by count": 0.2, "close by logout": 0.2, "close by both": 0.3},
    {"group_by": 0.15, "sorted group_by": 0.05},
    {"disorder": 0.7},
    {"failures": 0.5},
    {"failing callback": 0.15},
    {"outputs match": 0.3},
    {"no topic at first": 0.15},
    {"real scan interval": 0.15},
    {"small limits": 0.25},
)
_ACTIONS = {"click": 6, "click and logout": 1, "logout": 1.5, "login": 0.7}
_FAILURES = ("once", "always", "once after effects", "always after effects")
_FAULTS_S = {
    FaultKind.KILL: (0.02, 0.5, 3),
    FaultKind.STOP: (0.02, 0.5, 3),
    FaultKind.PAUSE: (0.5, 3, 6),
    FaultKind.LOST_DISK: (0.02, 1),
    FaultKind.BROKER_OUTAGE: (0.5, 3, 6),
    FaultKind.NETWORK_PARTITION: (1, 4),
    FaultKind.UNKNOWN_COMMIT: (1, 12),
    FaultKind.UNKNOWN_ABORT: (1, 12),
    FaultKind.ABORTABLE_ERROR: (0.02,),
}
_POINTS = (
    *(None, "after_produce", "before_send_offsets", "before_commit", "after_commit"),
    *("before_release", "after_release", "after_fence", "before_claim", "after_claim"),
)


def is_billing(seed: int) -> bool:
    """Return whether a seed of the ordinary sweep runs `billing` instead of a plan."""
    return seed % BILLING_EVERY == 4 and not any(seed in each for each in _NAMED_SEEDS)


class Event(NamedTuple):
    """The value of an input record."""

    number: int
    customer: str
    at_ms: int
    action: str = "click"
    """One of `_ACTIONS`, "sentinel", or "decoy" in a topic that must not be read."""
    failure: str = ""

    @property
    def is_regular(self) -> bool:
        return self.action in _ACTIONS


class Step(NamedTuple):
    """Something that happens to a topic, at a time within its round."""

    at_s: float
    action: str
    """One of: write, create, create misfit, create unrelated, delete."""
    topic: str
    event: Event | None = None


class Round(NamedTuple):
    """Steps during faults. All of its records are processed before the next round begins."""

    steps: tuple[Step, ...]
    faults: tuple[Fault, ...]

    def __repr__(self) -> str:
        changes = [each[:3] for each in self.steps if not each.event]
        return f"Round({changes}, {self.faults})"


@dataclass(frozen=True)
class Design:
    features: tuple[str, ...]
    partitions: int
    workers: int
    settings: dict
    windows: tuple[Windows, ...]
    first_topics: tuple[str, ...]
    rounds: list[Round] = field(default_factory=list)

    def has(self, *features: str) -> bool:
        return any(each in self.features for each in features)

    @property
    def has_pattern(self) -> bool:
        return self.has("pattern", "compiled pattern", "any topic")

    @property
    def has_visits(self) -> bool:
        return self.has("close by count", "close by logout", "close by both")

    @property
    def has_tables(self) -> bool:
        return bool(self.windows) or self.has_visits

    @property
    def has_group_by(self) -> bool:
        return self.has("group_by", "sorted group_by")

    def name_output(self, name: str) -> str:
        return f"orders.{name}" if self.has("outputs match") else name


def draw_design(rng: Random) -> Design:
    features = draw_features(rng, _CHOICES)
    zone, change = rng.choice(_CLOCK_CHANGES)
    change_ms = round(datetime.fromisoformat(change).timestamp()) * 1000
    has_pattern = any(each in _CHOICES[0] for each in features)
    names = ("first", "second")[: rng.choice((0, 1, 1, 2, 2) if has_pattern else (1, 2))]
    windows = [_draw_windows(rng, name, zone, change_ms) for name in names]
    if "sorted group_by" in features:
        windows = [each._replace(is_aggregate=False) for each in windows]
    topics = ("orders.eu", "orders.us")[: rng.choice((1, 2)) if has_pattern else 1]
    design = Design(
        features,
        partitions=rng.choice((1, 2, 2, 3)),
        workers=rng.choice((1, 2, 2, 2, 3)),
        settings=draw_settings(rng, features),
        windows=tuple(windows),
        first_topics=() if has_pattern and "no topic at first" in features else topics,
    )
    rounds = rng.choice((1, 2, 2)) if has_pattern else 1
    events = _draw_events(rng, design, change_ms, max(36, rounds * _EVENTS_PER_ROUND))
    inputs, size = [*design.first_topics], len(events) // rounds
    for number in range(rounds):
        own = events[number * size :][:size]
        design.rounds.append(_draw_round(rng, design, inputs, own))
    return design


def _draw_windows(rng: Random, name: str, zone: str, change_ms: int) -> Windows:
    size, is_aggregate = draw_one(rng, _SIZES), rng.random() < 0.4
    grace_s = rng.choice((0, 0, 1800, 7200))
    if isinstance(size, int):
        step_s, offset_s = {7200: 3600}.get(size), rng.choice((900, -900, 19_800, 1))
        return Windows(name, is_aggregate, size, step_s, None, offset_s, grace_s)
    own_zone = draw_one(rng, {zone: 8, None: 1, rng.choice(_CLOCK_CHANGES)[0]: 1})
    # The last offset puts a boundary into the skipped or repeated time, or at its edge.
    local = read_clock(zone, change_ms - 1000) + timedelta(seconds=1)
    local += timedelta(minutes=rng.choice((-30, -15, 0, 15, 30)))
    aimed = [(local - get_period_start(size, local, shift)).total_seconds() for shift in (0, 1)]
    offsets_s = (0, 0, 0, 6 * 3600, -1800, -86_400, *aimed, *aimed)
    offset_s = rng.choice([e for e in offsets_s if abs(e) < SHORTEST_DAYS[size] * 86_400])
    return Windows(name, is_aggregate, size, None, own_zone, round(offset_s), grace_s)


def _draw_events(rng: Random, design: Design, change_ms: int, count: int) -> list[Event]:
    """Draw events around a clock change, and around the bounds of the windows that it touches."""
    points = {change_ms}
    for windows in design.windows:
        for at_ms in (change_ms - 3_600_000, change_ms + 3_600_000):
            points.update(*windows.list_ranges(at_ms))
    times = sorted(rng.choice(sorted(points)) + rng.choice(_DISTANCES_MS) for _ in range(count))
    customers = [f"c{each}" for each in rng.sample(range(100), rng.choice((2, 3, 4)))]
    has_logouts, events = design.has("close by logout", "close by both"), []
    for number, at_ms in enumerate(times):
        is_delayed = design.has("disorder") and rng.random() < 0.25
        earlier_ms = times[rng.randint(max(0, number - 15), number)]
        action = draw_one(rng, _ACTIONS) if has_logouts else "click"
        failure_share = design.has("failures") * (0.5 if action == "click and logout" else 0.12)
        failure = rng.choice(_FAILURES) if rng.random() < failure_share else ""
        customer = rng.choice(customers)
        events.append(Event(number, customer, earlier_ms if is_delayed else at_ms, action, failure))
    return events


def _draw_round(rng: Random, design: Design, inputs: list[str], events: list[Event]) -> Round:
    """Draw a round, and update ``inputs``, the topics that the application must read."""
    faults = [_draw_fault(rng, rng.uniform(0.2, 1), None)]
    changes = _draw_changes(rng, design, inputs, faults[0]) if design.has_pattern else []
    for _ in range(rng.choice((0, 1, 1, 2))):
        after_s = rng.choice(changes).at_s if changes else rng.uniform(0, ROUND_S)
        faults.append(_draw_fault(rng, after_s, rng.choice(_POINTS)))
    # A topic gets no record in the round that deletes it, so it has been read to its end.
    inputs[:] = [e for e in inputs if ("delete", e) not in [each[1:3] for each in changes]]
    joining = {"create", "create misfit"}
    created = [each for each in changes if each.action in joining]
    earliest_s = 0 if inputs else created[0].at_s
    times_s = [earliest_s + rng.uniform(0, ROUND_S) for _ in events[len(created) :]]
    writes = []
    for at_s, event in zip(sorted(times_s + [e.at_s for e in created]), events, strict=True):
        if created and created[0].at_s == at_s:
            inputs.append(topic := created.pop(0).topic)
        else:
            topic = rng.choice(inputs)
        writes.append(Step(at_s, "write", topic, event))
    # Without faults, no error or rebalance makes the workers look at the topics.
    is_calm = design.has_pattern and rng.random() < 0.15
    steps = sorted(changes + writes, key=lambda each: each.at_s)
    return Round(tuple(steps), () if is_calm else tuple(faults))


def _draw_fault(rng: Random, at_s: float, point: str | None) -> Fault:
    kind = rng.choice([*_FAULTS_S, FaultKind.KILL])
    return Fault(kind, round(at_s, 3), rng.randrange(3), rng.choice(_FAULTS_S[kind]), point)


def _draw_changes(rng: Random, design: Design, inputs: list[str], fault: Fault) -> list[Step]:
    """Draw changes of topics in the order of their times. Most happen while ``fault`` lasts."""

    def draw_time_s() -> float:
        if rng.random() < 0.7:
            return round(fault.at_s + rng.uniform(0, min(fault.duration_s, ROUND_S)), 3)
        return round(rng.uniform(0, ROUND_S), 3)

    suffix, changes = "ab"[len(design.rounds)], []
    if design.rounds:
        deleted = rng.sample(inputs, min(len(inputs), rng.choice((1, 1, 2))))
        changes += [Step(draw_time_s(), "delete", each) for each in deleted]
        if rng.random() < 0.3:
            at_s = round(changes[0].at_s + rng.choice((0.01, 0.5, 2)), 3)
            changes.append(Step(at_s, "create", deleted[0]))
    if len(changes) >= len(inputs) or rng.random() < (0.4 if design.rounds else 0.95):
        names = ("new", "next")[: rng.choice((1, 1, 2))]
        changes += [Step(draw_time_s(), "create", f"orders.{each}{suffix}") for each in names]
    if rng.random() < 0.3:
        changes.append(Step(draw_time_s(), "create misfit", f"orders.wide{suffix}"))
    if rng.random() < 0.3 and not design.has("any topic"):
        name = rng.choice(("old-orders.", "orders.1", "orders-"))
        changes.append(Step(draw_time_s(), "create unrelated", name + suffix))
    return sorted(changes, key=lambda each: each.at_s)
