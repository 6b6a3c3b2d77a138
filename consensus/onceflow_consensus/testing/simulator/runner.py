"""Runs simulation plans, checks liveness, shrinks failing plans and formats reports.

At the end of a simulation, all faults are removed. The cluster must then make progress again, even
with one member down. Lost disks stay lost. If too few disks remain for a quorum, no progress is
required.

A *sweep* runs many seeds on several processes. A failing plan is shrunk to the fewest actions that
still fail in the same way (delta debugging).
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
from onceflow_consensus.testing.simulator.fault_plan import SimulationPlan, generate_plan
from onceflow_consensus.testing.simulator.faults import perform_action
from onceflow_consensus.testing.simulator.injected_bugs import KNOWN_BUGS
from onceflow_consensus.testing.simulator.mutation_testing import install_mutation
from onceflow_consensus.testing.simulator.process import ProcessState
from onceflow_consensus.testing.simulator.replica import SimulatedReplica
from onceflow_consensus.testing.simulator.safety_checker import (
    CheckedProperty,
    SafetyViolation,
    has_pending_conf_change,
)
from onceflow_consensus.testing.simulator.simulated_cluster import SimulatedCluster

_WITHOUT_ONE_SHARE = 0.3
_MAX_TICKS = 300
_SWITCH_OFF_TICKS = 150
_PROBE_RETRY_TICKS = 20


def heal_and_check_liveness(world: SimulatedCluster) -> None:
    """Remove all faults, and check that a write and a read succeed and the replicas agree."""
    _heal_all_faults(world)
    if world.choice.random() < _WITHOUT_ONE_SHARE:
        victim = _pick_dispensable_replica(world)
        if victim is not None:
            victim.crash()
            world.counts["groups that went on without a member"] += 1
            _await_progress(world, b"without one", victim.peer_id)
            _heal_all_faults(world)
    _await_progress(world, b"all", NO_PEER)


def _pick_dispensable_replica(world: SimulatedCluster) -> SimulatedReplica | None:
    """Return a replica that can crash without breaking any quorum, or None."""
    victim = world.pick_log_source_replica()
    running = world.running
    if victim is None or any(
        has_pending_conf_change(world.rules.get_state(item.peer_id)) for item in running
    ):
        return None
    rest = {item.peer_id: 1 for item in running if item is not victim}
    return victim if _is_quorum_in_all_configurations(world, rest) else None


def _await_progress(world: SimulatedCluster, stage: bytes, absent: PeerId) -> None:
    marker, request = b"marker " + stage, b"last read " + stage
    world.ledger.read_floors[request] = world.ledger.highest_index
    confirmed_before = world.counts["reads confirmed"]
    requested_at: int | None = None
    for tick in range(_MAX_TICKS):
        world.advance_time(TICK_MS)
        if tick == _SWITCH_OFF_TICKS:
            _stop_removed_voters(world)
        if requested_at is None or tick - requested_at > _PROBE_RETRY_TICKS:
            requested_at = tick if _submit_probe_write_and_read(world, marker, request) else None
        elif world.counts["reads confirmed"] > confirmed_before and _has_converged(
            world, marker, absent
        ):
            _check_acknowledged_writes_kept(world)
            return
    if not _is_quorum_in_all_configurations(world, {item.peer_id: 1 for item in world.running}):
        world.counts["groups lost with their disks"] += 1
        return
    raise SafetyViolation(
        CheckedProperty.PROGRESS,
        f"no progress within {_MAX_TICKS} ticks: {_format_replica_states(world)}",
    )


def _heal_all_faults(world: SimulatedCluster) -> None:
    world.network.disable_faults()
    for replica in world.replicas.values():
        replica.tick_ms = TICK_MS
        replica.slow_ms = 0
        replica.armed = None
        replica.is_disk_failing = False
        if replica.life is ProcessState.DOWN:
            replica.restart(replica.incarnation)
        elif replica.life is ProcessState.PAUSED:
            replica.resume(replica.incarnation)
        replica.run_pending_work()


def _stop_removed_voters(world: SimulatedCluster) -> None:
    """Stop the replicas that were removed from the cluster but still think they are voters.

    Call this only when the remaining members no longer need messages from the removed replicas.
    """
    # With neither option, such a replica starts elections forever (Raft thesis, 4.2.3).
    if world.setup.pre_vote or world.setup.check_quorum:
        return
    for replica in world.running:
        is_voter = replica.peer_id in replica.node.status.configuration.voters.peer_ids
        if is_voter and replica.peer_id not in world.members.peer_ids:
            world.counts["removed replicas switched off"] += 1
            replica.crash()


def _submit_probe_write_and_read(world: SimulatedCluster, marker: bytes, request: bytes) -> bool:
    """Send a test write and a test read to the leader, and return whether it accepted both.

    ``marker`` is the data to write. ``request`` is the id of the read.
    """
    replica = world.get_leader()
    if replica is None:
        return False
    try:
        replica.node.propose(marker)
        replica.node.read_index(request)
    except ConsensusError:
        return False
    finally:
        replica.check_invariants()
        replica.run_pending_work()
    return True


def _has_converged(world: SimulatedCluster, marker: bytes, absent: PeerId) -> bool:
    """Return whether a test write is committed and all members have applied the whole log.

    ``marker`` is the data of the test write. The member ``absent`` and members that lost their
    disks are not checked.
    """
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
        if world.replicas[peer_id].life is not ProcessState.LOST
    )


def _check_acknowledged_writes_kept(world: SimulatedCluster) -> None:
    committed = world.ledger.committed
    for payload, index in world.ledger.acknowledged.items():
        if committed[index].data != payload:
            raise SafetyViolation(
                CheckedProperty.ACKNOWLEDGED, f"{payload!r} was acknowledged at {index} and is gone"
            )


def _is_quorum_in_all_configurations(world: SimulatedCluster, alive: dict[PeerId, int]) -> bool:
    """Return whether the replicas in ``alive`` form a quorum in every replica's view.

    Replicas may disagree on who the members are. ``alive`` is used as a set of replica ids: all its
    values are 1.
    """
    # During a membership change, replicas may disagree on who the members are.
    configurations = {item.node.status.configuration for item in world.running}
    configurations.add(world.members)
    return all(each.voters.committed_index(alive) >= 1 for each in configurations if each.voters)


def _format_replica_states(world: SimulatedCluster) -> str:
    return "; ".join(
        f"{item.peer_id} {item.node.status.role.value} term {item.node.status.term} commits "
        f"{item.node.status.commit_index} applied {item.machine.index}"
        if item.life is ProcessState.RUNNING
        else f"{item.peer_id} {item.life.value}"
        for item in world.replicas.values()
    )


@dataclass(frozen=True, slots=True)
class SimulationRunResult:
    """The result of a simulation run: event counts, and the first violation, if any.

    ``steps`` is the number of actions that were performed before the run ended.
    """

    seed: int
    steps: int
    counts: Counter[str]
    violation: SafetyViolation | None


def run_plan(
    plan: SimulationPlan,
    on_action: Callable[[int, SimulatedCluster], None] | None = None,
    write_trace: Callable[[str], object] | None = None,
) -> SimulationRunResult:
    """Run one simulation from a plan. The same plan always has the same result.

    ``on_action`` is called after each action, with the action's number. ``write_trace`` receives
    the replicas' trace lines.
    """
    steps = 0
    world = SimulatedCluster(plan, write_trace)
    violation: SafetyViolation | None = None
    try:
        for number, action in plan.actions:
            perform_action(world, action)
            steps += 1
            if on_action is not None:
                on_action(number, world)
        heal_and_check_liveness(world)
    except SafetyViolation as found:
        violation = found
    except (InvariantViolation, ConsensusError) as found:
        violation = SafetyViolation(CheckedProperty.OWN_INVARIANT, str(found))
    counts = world.counts
    counts["elections won"] = world.ledger.elections
    counts["writes acknowledged"] = len(world.ledger.acknowledged)
    counts["entries committed"] = len(world.ledger.committed)
    return SimulationRunResult(plan.seed, steps, counts, violation)


MAX_PLAYS = 3000
"""The maximum number of simulation runs for shrinking one failing plan.

That many runs take about two minutes.
"""


class _PlanShrinker:
    def __init__(self, plan: SimulationPlan, outcome: SimulationRunResult) -> None:
        self._plan = plan
        self._broken = outcome.violation.broken if outcome.violation is not None else None
        self._plays = 0

    def still_fails(self, kept: list[int]) -> bool:
        if self._plays >= MAX_PLAYS:
            return False
        self._plays += 1
        violation = run_plan(self._plan.select_actions(kept)).violation
        return violation is not None and violation.broken is self._broken

    def find_minimal_failing_actions(self, kept: list[int]) -> list[int]:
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


def shrink_plan(plan: SimulationPlan, outcome: SimulationRunResult) -> SimulationPlan:
    """Remove as many actions from a failing plan as possible, and return the result.

    The smaller plan violates the same property as the original run in ``outcome``.
    """
    numbers = plan.numbers[: outcome.steps + 1]
    return plan.select_actions(_PlanShrinker(plan, outcome).find_minimal_failing_actions(numbers))


_SEEDS_AT_A_TIME = 25
MAX_FAILURES = 5
"""The number of failing seeds after which no further seeds are run."""


@dataclass(slots=True)
class SeedSweepResult:
    """The combined results of many seeds.

    Fields:
        totals: the total count of each event.
        seeds_with: the number of seeds in which each event occurred.
        failures: the failing seeds, each with its violation.
    """

    seeds: int = 0
    steps: int = 0
    totals: Counter[str] = field(default_factory=Counter[str])
    seeds_with: Counter[str] = field(default_factory=Counter[str])
    failures: list[tuple[int, str]] = field(default_factory=list[tuple[int, str]])

    def add(self, other: SeedSweepResult) -> None:
        """Add the results of further seeds to these results."""
        self.seeds += other.seeds
        self.steps += other.steps
        self.totals.update(other.totals)
        self.seeds_with.update(other.seeds_with)
        self.failures.extend(other.failures)


def run_seeds_in_this_process(engine: str, steps: int, seeds: Iterable[int]) -> SeedSweepResult:
    """Run one simulation per seed in this process, until ``MAX_FAILURES`` seeds have failed.

    ``steps`` is the number of actions per simulation.
    """
    result = SeedSweepResult()
    gc.collect()
    for seed in seeds:
        outcome = run_plan(generate_plan(engine, seed, steps))
        result.seeds += 1
        result.steps += outcome.steps
        result.totals.update(outcome.counts)
        result.seeds_with.update(name for name, count in outcome.counts.items() if count)
        if outcome.violation is not None:
            result.failures.append((seed, str(outcome.violation)))
            if len(result.failures) >= MAX_FAILURES:
                break
    return result


def run_seeds_in_parallel(
    engine: str,
    steps: int,
    seeds: range,
    *,
    mutation: str | None = None,
    on_progress: Callable[[SeedSweepResult], None] | None = None,
) -> SeedSweepResult:
    """Run one simulation per seed on all processors, until ``MAX_FAILURES`` seeds have failed.

    ``steps`` is the number of actions per simulation. ``mutation`` names a known bug to inject.
    """
    result = SeedSweepResult()
    pieces = [seeds[start : start + _SEEDS_AT_A_TIME] for start in range(0, len(seeds), 25)]
    with _create_process_pool(os.cpu_count() or 1, mutation) as pool:
        for done in pool.map(partial(run_seeds_in_this_process, engine, steps), pieces):
            result.add(done)
            if on_progress is not None:
                on_progress(result)
            if len(result.failures) >= MAX_FAILURES:
                pool.shutdown(wait=True, cancel_futures=True)
                break
    return result


def _init_pool_process(mutation: str | None) -> None:
    # A simulation creates few reference cycles, so automatic collection is not worth its cost.
    gc.disable()
    if mutation is not None:
        install_mutation(KNOWN_BUGS[mutation])


def find_seed_that_detects_bug(
    mutation: str, engine: str, steps: int, seeds: range
) -> tuple[int, str] | None:
    """Inject the known bug ``mutation``, and run simulations until one fails.

    Return the failing seed and a description of the violation, or None if no seed fails.
    """
    with _create_process_pool(1, mutation) as pool:
        return pool.submit(_find_first_failing_seed, engine, steps, seeds).result()


def _create_process_pool(processes: int, mutation: str | None) -> ProcessPoolExecutor:
    """Create a process pool for running simulations.

    If ``mutation`` is given, it names a bug in `KNOWN_BUGS` to inject into each process. The
    pool does not use ``fork``, which is unsafe with threads.
    """
    context = multiprocessing.get_context("forkserver")
    return ProcessPoolExecutor(processes, context, _init_pool_process, (mutation,))


def _find_first_failing_seed(engine: str, steps: int, seeds: range) -> tuple[int, str] | None:
    for seed in seeds:
        violation = run_plan(generate_plan(engine, seed, steps)).violation
        if violation is not None:
            return seed, str(violation)
    return None


PROGRAM = "python -m onceflow_consensus.testing.simulator"


def format_sweep_table(engine: str, sweep: SeedSweepResult, seconds: float) -> str:
    """Format the results of many simulation seeds as a table, with a line per kind of event."""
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


def format_number_ranges(numbers: list[int]) -> str:
    parts: list[str] = []
    start = 0
    for position, number in enumerate(numbers):
        if position + 1 == len(numbers) or numbers[position + 1] != number + 1:
            first = numbers[start]
            parts.append(str(first) if first == number else f"{first}-{number}")
            start = position + 1
    return ",".join(parts)


def parse_number_ranges(text: str) -> list[int]:
    """Parse a list of numbers and ranges. For example, ``3,5-7`` gives ``[3, 5, 6, 7]``."""
    numbers: list[int] = []
    for part in text.split(","):
        first, _, last = part.partition("-")
        numbers.extend(range(int(first), int(last or first) + 1))
    return numbers


def format_repro_command(plan: SimulationPlan, steps: int, mutation: str | None) -> str:
    """Return the command line that runs a simulation plan again.

    ``steps`` is the plan's original number of actions, before any were removed to shrink it.
    """
    parts = [PROGRAM, f"--engine {plan.engine} --seed {plan.seed} --steps {steps}"]
    if len(plan.actions) < steps:
        parts.append(f"--only {format_number_ranges(plan.numbers)}")
    if mutation is not None:
        parts.append(f"--mutation {mutation}")
    return " ".join(parts)


def format_timeline(plan: SimulationPlan) -> str:
    """Run a simulation plan, and return a timeline with one line per action.

    Each line shows the replicas whose state changed.
    """
    lines = [str(plan.setup)]
    kinds = {number: action[0] for number, action in plan.actions}
    last: dict[int, str] = {}

    def record_action(number: int, world: SimulatedCluster) -> None:
        present = {item.peer_id: _format_replica_state(item) for item in world.replicas.values()}
        changed = [text for peer_id, text in present.items() if last.get(peer_id) != text]
        last.update(present)
        lines.append(
            f"{world.now_ms:>6} ms  #{number:<4} {kinds[number].label:<32} {'; '.join(changed)}"
        )

    outcome = run_plan(plan, on_action=record_action)
    lines.append(str(outcome.violation or "nothing is violated"))
    return "\n".join(lines)


def _format_replica_state(replica: SimulatedReplica) -> str:
    if replica.life in (ProcessState.DOWN, ProcessState.LOST):
        return f"{replica.peer_id} {replica.life.value}"
    status = replica.node.status
    life = "" if replica.life is ProcessState.RUNNING else f" {replica.life.value}"
    role = status.role.value.removeprefix("State")
    return (
        f"{replica.peer_id}{life} {role} t{status.term} "
        f"{replica.machine.index}/{status.commit_index}/{status.last_index}"
    )
