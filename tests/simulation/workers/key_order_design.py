"""Draws the programs, the input and the faults of `key_order`."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from random import Random
from typing import NamedTuple

from onceflow.kafka.partitioner import partition_for
from onceflow.limits import COMMIT_S_MAX
from onceflow.simulation.faults import Fault, FaultKind

FIRST, SECOND = "classify", "review"
"""The names of the agents. The first is always in key order, and only it yields or fails."""
RETRIES = 3
CALL_TIMEOUT_S = 0.6
"""The timeout in programs whose calls hang."""

_CHOICES = (
    {"plain second": 0.15, "awaiting second": 0.2, "ordered second": 0.25},
    {"other topic": 0.5},
    {"totals after": 0.25, "totals across": 0.15},
    {"two_phase": 0.2, "outbox": 0.12},
    {"topic sink": 0.25},
    {"rejected rows": 0.5},
    {"slow call": 0.3, "very slow call": 0.05, "timeouts": 0.12},
    {"failures": 0.3},
    {"wait": 0.15, "dead_letter": 0.15},
    {"window": 0.17, "closing window": 0.03},
    {"two workers": 0.06, "added worker": 0.12},
    *({name: 0.25} for name in ("hot key", "null keys", "deletes", "in place", "backlog")),
    *({name: 0.2} for name in ("prices", "small limits")),
)
"""The probabilities of the features. Those of one group exclude each other."""

_FAULTS = (
    *[(FaultKind.KILL, 0.05), (FaultKind.STOP, 0.05), (FaultKind.ABORTABLE_ERROR, 0)] * 6,
    *[(FaultKind.PAUSE, 0.3), (FaultKind.PAUSE, 3), (FaultKind.LOST_DISK, 0.05)] * 2,
    *[(FaultKind.UNKNOWN_COMMIT, each) for each in (0.5, COMMIT_S_MAX + 2)],
    *[(FaultKind.UNKNOWN_ABORT, each) for each in (0.5, 5)],
)
_POINTS = (None, None, "after_produce", "before_send_offsets", "before_commit", "after_commit")


class Ticket(NamedTuple):
    """An input record, which is written ``gap_s`` after the previous one."""

    number: int
    key: str | None
    partition: int
    topic: str = "tickets"
    gap_s: float = 0
    call_s: float = 0
    deletes: bool = False
    trouble: str = ""
    """One of: slow, rejected, fails, fails once, hangs, hangs once."""

    @property
    def entry(self) -> str:
        """Its key in the table ``history``."""
        return self.key or f"anonymous{self.number}"

    @property
    def label(self) -> str:
        """Its key in the table ``totals``."""
        return f"label{self.number % 2}"


@dataclass(frozen=True)
class Design:
    partitions: int
    concurrency: int
    features: tuple[str, ...]
    settings: dict = field(default_factory=dict)
    faults: tuple[Fault, ...] = ()
    tickets: tuple[Ticket, ...] = field(default=(), repr=False)
    scanning: int | None = None
    """The ticket for which the first agent scans a table, and so ceases to be concurrent."""

    def has(self, *features: str) -> bool:
        return any(each in self.features for each in features)

    def has_fault(self, *kinds: FaultKind) -> bool:
        return any(each.kind in kinds for each in self.faults)

    def is_ordered(self, agent: str) -> bool:
        return agent == FIRST or self.has("ordered second")

    @property
    def topics(self) -> dict[str, str]:
        """The topic of each agent."""
        if not self.has("plain second", "awaiting second", "ordered second"):
            return {FIRST: "tickets"}
        return {FIRST: "tickets", SECOND: "notes" if self.has("other topic") else "tickets"}

    @property
    def on_error(self) -> str:
        if self.has("dead_letter") and not self.has("timeouts"):  # A pause can cause a timeout.
            return "dead_letter"
        return "wait" if self.has("wait") else "retry"


def draw_design(rng: Random) -> Design:
    drawn = [rng.choices([*e, ""], [*e.values(), 1 - sum(e.values())])[0] for e in _CHOICES]
    design = Design(rng.choice((1, 1, 2, 3)), rng.choice((2, 3, 5, 12)), (*filter(None, drawn),))
    settings = {
        "record_timeout_s": 2,
        "commit_interval_ms": rng.choice((20, 100, 100, 300)),
        "group_protocol": rng.choice(("classic", "consumer")),
    }
    if design.has("small limits"):
        settings |= {
            "run_records": rng.choice((1, 3)),
            "commit_records": rng.choice((2, 5, 99)),
            "in_flight_records": rng.choice((3, 8, 20)),
        }
    kinds = [*_FAULTS, *[(FaultKind.SINK_OUTAGE, 1)] * 8 * design.has("two_phase", "outbox")]
    faults = tuple(
        Fault(kind, round(rng.uniform(0, 0.5), 3), rng.randrange(2), lasts_s, rng.choice(_POINTS))
        for kind, lasts_s in rng.choices(kinds, k=rng.choice((0, 0, 0, 1, 1, 1, 1, 2)))
    )
    design = replace(design, settings=settings, faults=faults, tickets=_draw_tickets(rng, design))
    # An ordinary agent delays commits, and is not isolated from other ordinary agents.
    unfit = "slow call", "very slow call", "timeouts", "plain second", "awaiting second"
    if rng.random() < 0.3 and not design.has(*unfit):
        return replace(design, scanning=rng.randrange(len(design.tickets)))
    return design


def _draw_tickets(rng: Random, design: Design) -> tuple[Ticket, ...]:
    keys = [f"k{n}" for n in range(rng.choice((2, 4, 6)))]
    keys += ["k0"] * 6 * design.has("hot key") + [None] * 3 * design.has("null keys")
    calls_s = rng.choice(((0,), (0, 0.001, 0.03), (0, 0.01, 0.1, 0.3), (0.05, 0.2), (0.1,)))
    gaps_s = rng.choice(((0.002,), (0.002, 0.002, 0.03, 0.15)))
    gaps_s += (0.4,) * design.has("window", "closing window")  # The input spans several windows.
    endings = {"retry": ("", " once"), "wait": (" once",), "dead_letter": ("",)}[design.on_error]
    verbs = ["fails"] * design.has("failures") + ["hangs"] * design.has("timeouts")
    troubles = [verb + ending for verb in verbs for ending in endings]
    if design.has("rejected rows") and design.has("two_phase", "outbox") and not design.has("wait"):
        troubles.append("rejected")
    tickets = []
    for number in range(rng.randint(6, 14)):
        key, count = rng.choice(keys), design.partitions
        partition = partition_for(key.encode(), count) if key else rng.randrange(count)
        topic = rng.choice([*design.topics.values()]) if number else "tickets"
        deletes = design.has("deletes") and rng.random() < 0.3
        trouble = rng.choice(troubles) if troubles and rng.random() < 0.18 else ""
        timing = rng.choice(gaps_s), rng.choice(calls_s)
        tickets.append(Ticket(number, key, partition, topic, *timing, deletes, trouble))
    if design.has("slow call", "very slow call"):
        slow = rng.choice([each for each in tickets[:4] if each.topic == "tickets"])
        tickets[slow.number] = slow._replace(trouble="slow")
    return tuple(tickets)
