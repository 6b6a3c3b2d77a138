"""Playing plans from their first action to the healed end, and the tables that a person reads.

At the end everything is healed, and the group must make progress again, whole or not. Lost disks
stay lost. If they are too many for a quorum of the present members, nothing is owed.

A sweep plays many seeds on several processes. A plan that fails is shrunk to the smallest part that
still fails in the same way (delta debugging).
"""

from __future__ import annotations

import gc
import multiprocessing
import os
from collections import Counter
from collections.abc import Callable, Iterable
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field
from functools import partial

from onceflow_consensus.errors import ConsensusError, InvariantViolation
from onceflow_consensus.quorum.majority import PeerId
from onceflow_consensus.raft.messages import NO_PEER
from onceflow_consensus.testing.simulator.environment import TICK_MS
from onceflow_consensus.testing.simulator.faults import perform
from onceflow_consensus.testing.simulator.known_bugs import KNOWN_BUGS
from onceflow_consensus.testing.simulator.mutations import put_in
from onceflow_consensus.testing.simulator.plan import Plan, draw_plan
from onceflow_consensus.testing.simulator.process import Life
from onceflow_consensus.testing.simulator.replica import Replica
from onceflow_consensus.testing.simulator.safety_checker import (
    Property,
    Violation,
    has_change_under_way,
)
from onceflow_consensus.testing.simulator.world import World

_WITHOUT_ONE_SHARE = 0.3
_MAX_TICKS = 300
_SWITCH_OFF_TICKS = 150
_ASK_AGAIN_TICKS = 20


def heal_and_check(world: World) -> None:
    """Heal everything and wait for a write and a read to succeed and for all to agree.

    In a share of the runs a member that the group can do without goes away first, and the others
    have to get as far without it.
    """
    _heal(world)
    if world.choice.random() < _WITHOUT_ONE_SHARE:
        away = _dispensable(world)
        if away is not None:
            away.crash()
            world.counts["groups that went on without a member"] += 1
            _await_progress(world, b"without one", away.peer_id)
            _heal(world)
    _await_progress(world, b"all", NO_PEER)


def _dispensable(world: World) -> Replica | None:
    """Return a replica without which every quorum that may be needed is there."""
    away = world.needed()
    running = world.running
    if away is None or any(
        has_change_under_way(world.rules.state_of(item.peer_id)) for item in running
    ):
        return None
    rest = {item.peer_id: 1 for item in running if item is not away}
    return away if _has_quorums(world, rest) else None


def _await_progress(world: World, stage: bytes, absent: PeerId) -> None:
    marker, request = b"marker " + stage, b"last read " + stage
    world.ledger.read_floors[request] = world.ledger.highest_index
    confirmed_before = world.counts["reads confirmed"]
    asked_at: int | None = None
    for tick in range(_MAX_TICKS):
        world.pass_time(TICK_MS)
        if tick == _SWITCH_OFF_TICKS:
            _switch_off_removed(world)
        if asked_at is None or tick - asked_at > _ASK_AGAIN_TICKS:
            asked_at = tick if _ask(world, marker, request) else None
        elif world.counts["reads confirmed"] > confirmed_before and _agree(world, marker, absent):
            _check_acknowledged(world)
            return
    if not _has_quorums(world, {item.peer_id: 1 for item in world.running}):
        world.counts["groups lost with their disks"] += 1
        return
    raise Violation(Property.PROGRESS, f"no progress within {_MAX_TICKS} ticks: {_states(world)}")


def _heal(world: World) -> None:
    world.network.become_perfect()
    for replica in world.replicas.values():
        replica.tick_ms = TICK_MS
        replica.slow_ms = 0
        replica.armed = None
        replica.is_disk_failing = False
        if replica.life is Life.DOWN:
            replica.restart(replica.incarnation)
        elif replica.life is Life.PAUSED:
            replica.resume(replica.incarnation)
        replica.turn()


def _switch_off_removed(world: World) -> None:
    """Do what an operator must who has switched off all that protects from removed voters.

    One that does not know of its removal campaigns for ever (thesis, 4.2.3). What it had to tell
    the others it has told them by then.
    """
    if world.setup.pre_vote or world.setup.check_quorum:
        return
    for replica in world.running:
        is_voter = replica.peer_id in replica.node.status.configuration.voters.peer_ids
        if is_voter and replica.peer_id not in world.members.peer_ids:
            world.counts["removed replicas switched off"] += 1
            replica.crash()


def _ask(world: World, marker: bytes, request: bytes) -> bool:
    """Ask whoever leads to write the marker and to read; return whether it took both."""
    replica = world.leading()
    if replica is None:
        return False
    try:
        replica.node.propose(marker)
        replica.node.read_index(request)
    except ConsensusError:
        return False
    finally:
        replica.observe()
        replica.turn()
    return True


def _agree(world: World, marker: bytes, absent: PeerId) -> bool:
    """Whether every other member applied the marker and all else, and nothing is half changed."""
    highest = world.ledger.highest_index
    if world.members.auto_leave:
        return False
    members = world.members.peer_ids - {absent}
    marked = any(
        world.ledger.committed[index].data == marker
        for index in range(highest, max(highest - 10, world.ledger.first_index), -1)
    )
    return marked and all(
        world.replicas[peer_id].machine.index == highest
        for peer_id in members
        if world.replicas[peer_id].life is not Life.LOST
    )


def _check_acknowledged(world: World) -> None:
    committed = world.ledger.committed
    for payload, index in world.ledger.acknowledged.items():
        if committed[index].data != payload:
            raise Violation(
                Property.ACKNOWLEDGED, f"{payload!r} was acknowledged at {index} and is gone"
            )


def _has_quorums(world: World, alive: dict[PeerId, int]) -> bool:
    """Whether enough are alive for the members in force anywhere."""
    configurations = {item.node.status.configuration for item in world.running}
    configurations.add(world.members)
    return all(each.voters.committed_index(alive) >= 1 for each in configurations if each.voters)


def _states(world: World) -> str:
    return "; ".join(
        f"{item.peer_id} {item.node.status.role.value} term {item.node.status.term} commits "
        f"{item.node.status.commit_index} applied {item.machine.index}"
        if item.life is Life.RUNNING
        else f"{item.peer_id} {item.life.value}"
        for item in world.replicas.values()
    )


@dataclass(frozen=True, slots=True)
class RunResult:
    """What became of a run: how often what happened, and the first violation, if any.

    steps: actions performed before it ended.
    """

    seed: int
    steps: int
    counts: Counter[str]
    violation: Violation | None


def play(
    plan: Plan,
    tell: Callable[[int, World], None] | None = None,
    write_trace: Callable[[str], object] | None = None,
) -> RunResult:
    """Play a plan; the same plan always has the same outcome."""
    steps = 0
    world = World(plan, write_trace)
    violation: Violation | None = None
    try:
        for number, action in plan.actions:
            perform(world, action)
            steps += 1
            if tell is not None:
                tell(number, world)
        heal_and_check(world)
    except Violation as found:
        violation = found
    except (InvariantViolation, ConsensusError) as found:
        violation = Violation(Property.OWN_INVARIANT, str(found))
    counts = world.counts
    counts["elections won"] = world.ledger.elections
    counts["writes acknowledged"] = len(world.ledger.acknowledged)
    counts["entries committed"] = len(world.ledger.committed)
    return RunResult(plan.seed, steps, counts, violation)


MAX_PLAYS = 3000
"""Plays that shrinking takes at most: about two minutes."""


class _Shrinker:
    def __init__(self, plan: Plan, outcome: RunResult) -> None:
        self._plan = plan
        self._broken = outcome.violation.broken if outcome.violation is not None else None
        self._plays = 0

    def still_fails(self, kept: list[int]) -> bool:
        if self._plays >= MAX_PLAYS:
            return False
        self._plays += 1
        violation = play(self._plan.only(kept)).violation
        return violation is not None and violation.broken is self._broken

    def shrunk(self, kept: list[int]) -> list[int]:
        pieces = 2
        while len(kept) > 1:
            size = -(-len(kept) // pieces)
            for start in range(0, len(kept), size):
                rest = kept[:start] + kept[start + size :]
                if rest and self.still_fails(rest):
                    kept, pieces = rest, max(pieces - 1, 2)
                    break
            else:
                if size == 1:
                    return kept
                pieces = min(len(kept), pieces * 2)
        return kept


def shrink(plan: Plan, outcome: RunResult) -> Plan:
    """Return the smallest plan found that breaks the same property as ``outcome`` did."""
    numbers = plan.numbers[: outcome.steps + 1]
    return plan.only(_Shrinker(plan, outcome).shrunk(numbers))


_SEEDS_AT_A_TIME = 25
MAX_FAILURES = 5
"""A sweep ends after so many failing seeds: more of them say nothing new."""


@dataclass(slots=True)
class Sweep:
    """What a number of seeds amount to.

    totals: how often what happened. seeds_with: in how many seeds it happened at all.
    failures: failing seeds, each with what was violated.
    """

    seeds: int = 0
    steps: int = 0
    totals: Counter[str] = field(default_factory=Counter[str])
    seeds_with: Counter[str] = field(default_factory=Counter[str])
    failures: list[tuple[int, str]] = field(default_factory=list[tuple[int, str]])

    def add(self, other: Sweep) -> None:
        """Take the seeds of another sweep into account."""
        self.seeds += other.seeds
        self.steps += other.steps
        self.totals.update(other.totals)
        self.seeds_with.update(other.seeds_with)
        self.failures.extend(other.failures)


def sweep_here(engine: str, steps: int, seeds: Iterable[int]) -> Sweep:
    """Play seeds in this process, until too many of them fail."""
    result = Sweep()
    gc.collect()
    for seed in seeds:
        outcome = play(draw_plan(engine, seed, steps))
        result.seeds += 1
        result.steps += outcome.steps
        result.totals.update(outcome.counts)
        result.seeds_with.update(name for name, count in outcome.counts.items() if count)
        if outcome.violation is not None:
            result.failures.append((seed, str(outcome.violation)))
            if len(result.failures) >= MAX_FAILURES:
                break
    return result


def sweep(
    engine: str,
    steps: int,
    seeds: range,
    *,
    mutation: str | None = None,
    tell: Callable[[Sweep], None] | None = None,
) -> Sweep:
    """Play seeds on all processors, until some fail."""
    result = Sweep()
    pieces = [seeds[start : start + _SEEDS_AT_A_TIME] for start in range(0, len(seeds), 25)]
    with _pool(os.cpu_count() or 1, mutation) as pool:
        for done in pool.map(partial(sweep_here, engine, steps), pieces):
            result.add(done)
            if tell is not None:
                tell(result)
            if len(result.failures) >= MAX_FAILURES:
                pool.shutdown(wait=True, cancel_futures=True)
                break
    return result


def _prepare(mutation: str | None) -> None:
    # Worlds hold cycles, but few: looking for them all the time costs more than it gives back.
    gc.disable()
    if mutation is not None:
        put_in(KNOWN_BUGS[mutation])


def seed_that_kills(mutation: str, engine: str, steps: int, seeds: range) -> tuple[int, str] | None:
    """Return the first seed that a known bug fails, and how; None if it survives them all.

    Runs in a process of its own, into which the bug is put.
    """
    with _pool(1, mutation) as pool:
        return pool.submit(_first_failure, engine, steps, seeds).result()


def _pool(processes: int, mutation: str | None) -> ProcessPoolExecutor:
    """Processes with the bug put in; not forked from this one, whose threads they would lack."""
    context = multiprocessing.get_context("forkserver")
    return ProcessPoolExecutor(processes, context, _prepare, (mutation,))


def _first_failure(engine: str, steps: int, seeds: range) -> tuple[int, str] | None:
    for seed in seeds:
        violation = play(draw_plan(engine, seed, steps)).violation
        if violation is not None:
            return seed, str(violation)
    return None


PROGRAM = "python -m onceflow_consensus.testing.simulator"


def table(engine: str, sweep: Sweep, seconds: float) -> str:
    """Return what a sweep amounts to, one line for each thing that happened."""
    rate = sweep.seeds / seconds if seconds else 0.0
    head = (
        f"{engine}: {sweep.seeds} seeds, {sweep.steps} steps, {sweep.totals['events']} events, "
        f"{seconds:.0f} s, {rate:.1f} seeds/s, {len(sweep.failures)} failing"
    )
    lines = [
        head,
        f"  {'what happened':<66} {'in total':>10} {'in seeds':>9}",
    ]
    lines.extend(
        f"  {name:<66} {count:>10} {sweep.seeds_with[name] / sweep.seeds:>9.1%}"
        for name, count in sorted(sweep.totals.items())
    )
    return "\n".join(lines)


def ranges(numbers: list[int]) -> str:
    parts: list[str] = []
    start = 0
    for position, number in enumerate(numbers):
        if position + 1 == len(numbers) or numbers[position + 1] != number + 1:
            first = numbers[start]
            parts.append(str(first) if first == number else f"{first}-{number}")
            start = position + 1
    return ",".join(parts)


def numbers_of(text: str) -> list[int]:
    """Return the numbers that ``ranges`` wrote."""
    numbers: list[int] = []
    for part in text.split(","):
        first, _, last = part.partition("-")
        numbers.extend(range(int(first), int(last or first) + 1))
    return numbers


def command(plan: Plan, steps: int, mutation: str | None) -> str:
    """Return the command that plays a plan again."""
    parts = [PROGRAM, f"--engine {plan.engine} --seed {plan.seed} --steps {steps}"]
    if len(plan.actions) < steps:
        parts.append(f"--only {ranges(plan.numbers)}")
    if mutation is not None:
        parts.append(f"--mutation {mutation}")
    return " ".join(parts)


def story(plan: Plan) -> str:
    """Return what happens in a plan: each action, and the replicas that it changed."""
    lines = [str(plan.setup)]
    kinds = {number: action[0] for number, action in plan.actions}
    last: dict[int, str] = {}

    def tell(number: int, world: World) -> None:
        present = {item.peer_id: _state(item) for item in world.replicas.values()}
        changed = [text for peer_id, text in present.items() if last.get(peer_id) != text]
        last.update(present)
        lines.append(
            f"{world.now_ms:>6} ms  #{number:<4} {kinds[number].label:<32} {'; '.join(changed)}"
        )

    outcome = play(plan, tell=tell)
    lines.append(str(outcome.violation or "nothing is violated"))
    return "\n".join(lines)


def _state(replica: Replica) -> str:
    if replica.life in (Life.DOWN, Life.LOST):
        return f"{replica.peer_id} {replica.life.value}"
    status = replica.node.status
    life = "" if replica.life is Life.RUNNING else f" {replica.life.value}"
    role = status.role.value.removeprefix("State")
    return (
        f"{replica.peer_id}{life} {role} t{status.term} "
        f"{replica.machine.index}/{status.commit_index}/{status.last_index}"
    )
