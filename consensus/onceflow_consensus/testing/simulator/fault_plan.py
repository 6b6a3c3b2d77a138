"""Generates a simulation plan from a seed: a cluster setup and a list of actions.

Each action has a kind, such as a crash or a write, and its own seed for all of its random choices.
Removing actions therefore leaves a valid plan, in which the other actions keep their seeds. That is
how a failing plan is shrunk.

Each seed omits some kinds of faults and favours other kinds (swarm testing). Faults that always
occur together would hide each other's effects. Some seeds use a predefined *scenario*, which
combines conditions that rarely coincide by chance.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass, replace
from enum import Enum

from onceflow_consensus.raft.options import StorageMode


class ActionKind(Enum):
    """The kinds of events that a simulation plan can contain, such as writes and crashes.

    ``label`` is the name in reports. ``weight`` is the relative frequency. A kind with weight 0
    occurs only in the predefined scenarios.
    """

    TIME = "time passes", 50
    WRITE = "write", 15
    READ = "read", 7
    CHANGE_MEMBERS = "membership change", 4
    COMPACT = "own snapshot, compaction", 4
    TRANSFER = "leadership transfer", 1
    FORGET = "leader forgotten", 0.7
    CAMPAIGN = "campaign", 1.5
    CRASH = "crash", 0.9
    CRASH_AT = "crash at the next write", 1.5
    PAUSE = "pause", 0.8
    CUT = "one-way cut", 1.2
    PARTITION = "partition", 1.2
    CLOG = "clogged link", 1
    STORM = "loss and delay", 0.6
    HEAL = "network heals", 1
    REPLAY = "replay", 3
    SLOW_DISK = "slow disk", 0.8
    FAIL_DISK = "failing disk", 0.4
    ROT = "bit rot", 0.3
    LOSE_DISK = "lost disk", 0.15
    REPLACE = "replacement of a lost replica", 1.5
    DRIFT = "clock drift", 0.7
    JUMP = "clock jump", 1
    REPORT = "report on a peer", 1
    SEND_SNAPSHOT = "unasked snapshot", 0
    CONTEST = "write right after a campaign", 0

    def __init__(self, label: str, weight: float) -> None:
        self.label = label
        self.weight = weight


ESSENTIAL = frozenset({ActionKind.TIME, ActionKind.WRITE})
"""The kinds of actions that every simulation run includes.

Without these actions, nothing would happen in a run.
"""

_EMPHASIS = (0.0, 0.5, 1.0, 1.0, 3.0)


class DiskKind(Enum):
    """The kind of simulated disk.

    PLAIN writes each batch either completely or not at all. SEGMENTED runs the real log code on a
    simulated disk with sectors.
    """

    PLAIN = "plain"
    SEGMENTED = "segmented"


@dataclass(frozen=True, slots=True)
class SimulationSetup:
    """The cluster and network parameters that are fixed for one simulation.

    Fields:
        voters: the number of initial members.
        spares: the number of running replicas that are not yet members.
        pre_vote, check_quorum, max_...: see ``RaftOptions``. An engine ignores options that it
            lacks.
        election_ticks: the minimum election timeout.
        loss, duplication: the normal fractions of lost and of duplicated messages. A fault can
            raise them temporarily.
        delays_ms: the values from which each message delay is drawn.
        write_ms: the values from which each disk write latency is drawn.
        below_share: the fraction of appends that are rewritten to start at an earlier log index.
            Other implementations may send such appends, so followers must handle them.
    """

    voters: int
    spares: int
    storage: StorageMode
    disk: DiskKind
    pre_vote: bool
    check_quorum: bool
    max_message_bytes: int
    max_inflight_messages: int
    max_applying_bytes: int
    election_ticks: int
    loss: float
    duplication: float
    delays_ms: tuple[int, ...]
    write_ms: tuple[int, ...]
    below_share: float = 0.0


@dataclass(frozen=True, slots=True)
class FaultScenario:
    """A predefined mix of faults and settings that rarely coincide by chance.

    A fixed share of the simulation seeds uses each scenario.

    Fields:
        weights: the frequencies of actions, which override the randomly drawn frequencies.
        arrange: a function that adjusts the randomly drawn setup.
    """

    weights: dict[ActionKind, float]
    arrange: Callable[[SimulationSetup], SimulationSetup]


def _adjust_setup_for_slow_disks(setup: SimulationSetup) -> SimulationSetup:
    """Adjust a setup so that network messages are faster than disk writes.

    The leader can then change while disks are still writing the previous leader's entries. The
    adjusted setup also limits each message to one log entry.
    """
    return replace(
        setup,
        storage=StorageMode.MESSAGES,
        max_message_bytes=0,
        max_inflight_messages=max(setup.max_inflight_messages, 3),
        election_ticks=3,
        delays_ms=(1, 1, 1, 2, 3),
        write_ms=(1, 2, 5, 30),
        check_quorum=False,
        pre_vote=False,
        below_share=0.5,
    )


_DEFAULT_SCENARIO = FaultScenario({}, lambda setup: setup)
_SCENARIO_PERIOD = 8
_SCENARIOS = {
    # A rolling upgrade, or another implementation's leader: it probes lower, and sends snapshots
    # sooner.
    5: FaultScenario(
        {
            ActionKind.SEND_SNAPSHOT: 8,
            ActionKind.WRITE: 25,
            ActionKind.CAMPAIGN: 3,
            ActionKind.PARTITION: 6,
            ActionKind.HEAL: 3,
        },
        lambda setup: replace(setup, below_share=0.4),
    ),
    # Leaders change while disks are still writing the previous leader's entries.
    6: FaultScenario(
        {
            ActionKind.CONTEST: 5,
            ActionKind.WRITE: 25,
            ActionKind.CAMPAIGN: 0.5,
            ActionKind.SLOW_DISK: 2,
        },
        _adjust_setup_for_slow_disks,
    ),
}
"""The predefined simulation scenarios. Each is a mix of faults and settings.

A random seed selects its scenario with the key ``seed % _SCENARIO_PERIOD``. If that key is missing,
the default scenario is used.
"""

Action = tuple[ActionKind, int]
"""One step of a simulation plan: its kind, and the seed for its random choices."""


@dataclass(frozen=True, slots=True)
class SimulationPlan:
    """The setup and the actions of one repeatable simulation run.

    The actions are numbered. When a failing plan is shrunk by removing actions, the remaining
    actions keep their numbers.
    """

    engine: str
    seed: int
    setup: SimulationSetup
    actions: tuple[tuple[int, Action], ...]

    def select_actions(self, kept: list[int]) -> SimulationPlan:
        """Return a copy of the plan that has only the actions with the given numbers."""
        wanted = set(kept)
        actions = tuple(item for item in self.actions if item[0] in wanted)
        return replace(self, actions=actions)

    @property
    def numbers(self) -> list[int]:
        return [number for number, _ in self.actions]


def generate_plan(engine: str, seed: int, steps: int) -> SimulationPlan:
    """Generate the simulation plan for a seed.

    For the same seed, a plan with fewer steps is a prefix of a plan with more steps.
    """
    rng = random.Random(seed)  # noqa: S311 - repeatable on purpose
    scenario = _SCENARIOS.get(seed % _SCENARIO_PERIOD, _DEFAULT_SCENARIO)
    setup = scenario.arrange(_generate_random_setup(rng))
    weights = {
        kind: kind.weight * (1 if kind in ESSENTIAL else rng.choice(_EMPHASIS))
        for kind in ActionKind
        if kind.weight
    } | scenario.weights
    drawn = random.Random(rng.getrandbits(64))  # noqa: S311 - repeatable on purpose
    numbers = random.Random(rng.getrandbits(64))  # noqa: S311 - repeatable on purpose
    kinds = drawn.choices(list(weights), list(weights.values()), k=steps)
    actions = [(kind, numbers.getrandbits(31)) for kind in kinds]
    return SimulationPlan(engine, seed, setup, tuple(enumerate(actions)))


def _generate_random_setup(rng: random.Random) -> SimulationSetup:
    voters, spares = rng.choice(((3, 1), (3, 1), (3, 1), (3, 2), (2, 1), (5, 0)))
    mean_ms = rng.choice((1.0, 2.0, 4.0))
    return SimulationSetup(
        voters=voters,
        spares=spares,
        storage=rng.choice((StorageMode.READY, StorageMode.MESSAGES)),
        disk=rng.choice((DiskKind.PLAIN, DiskKind.SEGMENTED)),
        pre_vote=rng.random() < 0.6,  # noqa: PLR2004 - a share
        check_quorum=rng.random() < 0.6,  # noqa: PLR2004 - a share
        max_message_bytes=rng.choice((0, 0, 40, 10**6)),
        max_inflight_messages=rng.choice((1, 3, 100)),
        max_applying_bytes=rng.choice((1, 40, 10**6, 10**6)),
        election_ticks=rng.choice((3, 3, 5)),
        loss=rng.choice((0.0, 0.02, 0.1)),
        duplication=rng.choice((0.0, 0.02, 0.1)),
        delays_ms=tuple(1 + int(rng.expovariate(1 / mean_ms)) for _ in range(32)),
        write_ms=rng.choice(((0,), (0, 0, 0, 2), (0, 1, 5), (2, 8, 20))),
    )
