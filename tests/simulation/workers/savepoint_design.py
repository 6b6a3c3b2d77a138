"""Draws the programs, the savepoints and the faults of `savepoints`."""

from __future__ import annotations

from random import Random
from typing import NamedTuple

from onceflow.engine.commit.savepoint_hold import HOLD_NOTICE_S
from onceflow.simulation.faults import Fault, FaultKind
from simulation.workers.rescale_design import (
    FIRST,
    GROUPED,
    POINTS,
    STYLES,
    Design,
    Event,
    draw_agent,
    draw_features,
    draw_one,
    draw_settings,
    draw_step,
)

TTL_MS = 805
KEYS = tuple(f"k{number}" for number in range(5))

_CHOICES = (
    {"prices": 0.2, "join": 0.15},
    {"two_phase": 0.2, "outbox": 0.2},
    {"sorted": 0.6},
    {"historical": 0.3, "idle end": 0.02},
    {"two workers": 0.15},
    {"late records": 0.5, "aggregate": 0.12, "null keys": 0.1},
    {"set": 0.12, "global": 0.1, "ttl": 0.12, "unique in key": 0.08, "unique in topic": 0.06},
    {"relay": 0.08},
    {"failures": 0.15},
    {"small limits": 0.2},
    {"compaction": 0.4},
)
"""The probabilities of the features. Those of one group exclude each other."""
_ROUND_CHOICES = (
    {"workers stopped": 0.15, "workers killed": 0.05, "hold ignored": 0.25, "busy": 0.12},
    {"lagging partition": 0.4, "lag partly read": 0.25},
    {"slow network": 0.15},
    {"create killed": 0.15},
    {"bad deployment": 0.2},
    {"crash before the restore": 0.15},
    {"sink down": 0.3},
    {"other id": 0.25},
    {"mirror": 0.3, "old input expires": 0.3},
    {"new disks": 0.3},
    {"workers after a kill": 0.6},
)
_FAULTS = (
    *(FaultKind.KILL, FaultKind.KILL, FaultKind.STOP, FaultKind.PAUSE, FaultKind.ABORTABLE_ERROR),
    *(FaultKind.UNKNOWN_COMMIT, FaultKind.UNKNOWN_ABORT, FaultKind.NETWORK_PARTITION),
    *(FaultKind.BROKER_OUTAGE, FaultKind.LOSSY_NETWORK, FaultKind.SINK_OUTAGE),
)


class Round(NamedTuple):
    """One savepoint and its restore."""

    features: tuple[str, ...]
    faults: tuple[Fault, ...]
    """Their times count from the start of ``create``."""
    kills: tuple[int, ...]
    """The numbers of writing requests after which successive runs of ``restore`` are killed."""

    def has(self, *features: str) -> bool:
        return any(each in self.features for each in features)


def get_id(event: Event) -> str:
    """Return the id by which an event is deduplicated."""
    return f"{event.key} {event.number % 5}" if event.is_regular else str(event.number)


def get_foreign_key(number: int) -> str:
    return KEYS[number % len(KEYS)]


def draw_design(rng: Random) -> Design:
    """Draw a program. Its only step, if any, is a rescale before the first savepoint."""
    features, timed = draw_features(rng, _CHOICES), ("windows", "sessions", "timers")
    style = draw_one(rng, STYLES | {"key order": 3})
    if "prices" in features:
        style = "plain"
        features += draw_features(rng, ({"table join": 0.25, "foreign-key join": 0.4},))
    elif "join" in features:
        features += draw_features(rng, ({"left join": 0.4},))
    agents = [draw_agent(rng, FIRST, style, timed if style in ("plain", "ahead") else ())]
    if rng.random() < 0.35:
        agents.append(draw_agent(rng, GROUPED, "plain", timed[: 2 + ("sorted" in features)]))
        if rng.random() < 0.15:
            agents[-1] = draw_agent(rng, GROUPED, "key order", ())
            features = tuple(each for each in features if each != "sorted")
    if "unique in key" in features:  # It needs a key in every record.
        features = tuple(each for each in features if each != "null keys")
    steps = ()
    if rng.random() < 0.05 and not any(e.endswith((" join", "global", "relay")) for e in features):
        steps = (draw_step(rng, 2, 3)._replace(kills=(), faults=()),)
    return Design(tuple(agents), features, draw_settings(rng, features), steps)


def draw_rounds(rng: Random) -> list[Round]:
    return [_draw_round(rng) for _ in range(1 + (rng.random() < 0.07))]


def _draw_round(rng: Random) -> Round:
    features = draw_features(rng, _ROUND_CHOICES)
    faults = [
        Fault(kind, round(at_s, 3), rng.randrange(2), span_s, rng.choice(POINTS))
        for kind in rng.choices(_FAULTS, k=rng.choice((0, 0, 1, 1, 2)))
        for at_s in [rng.uniform(0, 0.5) + rng.choice((0, HOLD_NOTICE_S))]
        for span_s in [rng.choice((0.1, 0.1, 0.1, 1, 3))]
    ]
    kills = [
        rng.randrange(rng.choice((12, 30, 60))) for _ in range(rng.choice((0, 0, 0, 0, 0, 1, 1, 2)))
    ]
    return Round(features, tuple(faults), tuple(kills))
