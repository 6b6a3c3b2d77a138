"""Applies each kind of action to the simulation, and implements the faults.

The simulation's random generator is reseeded with the action's own seed before the action runs.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from onceflow_consensus.errors import StorageCorrupt
from onceflow_consensus.quorum.majority import PeerId
from onceflow_consensus.testing.simulator import requests
from onceflow_consensus.testing.simulator.disks import AtomicWriteDisk
from onceflow_consensus.testing.simulator.environment import TICK_MS, SimulatedNetwork
from onceflow_consensus.testing.simulator.fault_plan import Action, ActionKind
from onceflow_consensus.testing.simulator.process import CrashPoint, ProcessState, SimulatedProcess
from onceflow_consensus.testing.simulator.replica import SimulatedReplica, send_snapshot
from onceflow_consensus.testing.simulator.safety_checker import CheckedProperty, SafetyViolation
from onceflow_consensus.testing.simulator.simulated_cluster import SimulatedCluster

_PASSES_MS = (1, 2, 3, 4, 6, 9)
_TICKS_MS = (4, 6, 15, 25)
_MIN_VOTERS_TO_LOSE_ONE = 3
_POWER_CUT_SHARE = 0.15
_PAUSE_MS = (5, 20, 60, 150, 300)
_READ_SHARE = 0.5
_NEEDED_SHARE = 0.3


def perform_action(world: SimulatedCluster, action: Action) -> None:
    kind, number = action
    world.choice.seed(number)
    _EFFECTS[kind](world)


def _crash_replicas(world: SimulatedCluster) -> None:
    choice = world.choice
    if choice.random() < _POWER_CUT_SHARE:
        victims = [item for item in world.replicas.values() if item.life is not ProcessState.LOST]
        world.counts["power cuts"] += 1
    else:
        one = world.pick_replica()
        victims = [] if one is None else [one]
    for replica in victims:
        replica.crash()
        world.schedule(choice.randint(1, 80), replica.restart, replica.incarnation)


def _plan_crash_at_random_point(world: SimulatedCluster) -> None:
    replica = world.pick_replica()
    if replica is not None:
        replica.armed = world.choice.choice(list(CrashPoint))


def _pause_replica(world: SimulatedCluster) -> None:
    replica = world.pick_replica(0.6)
    if replica is not None:
        world.counts["pauses"] += 1
        duration_ms = world.choice.choice(_PAUSE_MS)
        _maybe_request_read(world, replica)
        if replica.life is ProcessState.RUNNING:
            replica.life = ProcessState.PAUSED
            world.schedule(
                duration_ms, partial(_resume_replica, world, replica), replica.incarnation
            )


def _resume_replica(
    world: SimulatedCluster, replica: SimulatedReplica, incarnation: int
) -> SimulatedProcess | None:
    resumed = replica.resume(incarnation)
    if resumed is not None:
        _maybe_request_read(world, replica)
    return resumed


def _maybe_request_read(world: SimulatedCluster, replica: SimulatedReplica) -> None:
    if world.choice.random() < _READ_SHARE:
        requests.request_read_from_replica(world, replica)


def _request_reads_around_network_fault(
    world: SimulatedCluster, replica: SimulatedReplica, delay_ms: int
) -> None:
    """Request reads from ``replica`` to check that a network fault causes no stale read.

    A replica that the fault cuts off falls behind, and must not answer with old data. One read
    is requested after ``delay_ms``. At random, another read is requested immediately.
    """
    _maybe_request_read(world, replica)
    world.schedule(delay_ms, partial(requests.request_read_from_replica, world), replica)


def _list_network_links(world: SimulatedCluster) -> list[tuple[PeerId, PeerId]]:
    peers = sorted(world.replicas)
    return [(one, other) for one in peers for other in peers if one != other]


def _draw_fault_duration_ms(world: SimulatedCluster) -> int:
    return world.choice.choice((20, 80, 150, 300))


def _cut_links_one_way(world: SimulatedCluster) -> None:
    """Make network links drop messages in one direction, for a random time.

    The fault affects a few random links, or all links to one replica, or all links from one
    replica.
    """
    choice = world.choice
    pairs = _list_network_links(world)
    target = world.pick_replica(0.6)
    shape = choice.randrange(3)
    if shape == 0 or target is None:
        chosen = choice.sample(pairs, choice.randint(1, min(4, len(pairs))))
    else:
        chosen = [pair for pair in pairs if pair[shape - 1] == target.peer_id]
    duration_ms = _draw_fault_duration_ms(world)
    if target is not None:
        _request_reads_around_network_fault(world, target, duration_ms)
    until_ms = world.now_ms + duration_ms
    world.counts["one-way cuts"] += 1
    world.network.cuts.update(dict.fromkeys(chosen, until_ms))


def _partition_network(world: SimulatedCluster) -> None:
    """Split the cluster into two sides that cannot reach each other."""
    choice = world.choice
    target = world.pick_replica(0.6)
    peers = sorted(world.replicas)
    if target is None or choice.random() < 0.4:  # noqa: PLR2004 - a share
        side = set(choice.sample(peers, choice.randint(1, len(peers) - 1)))
    else:
        side = {target.peer_id}
    duration_ms = _draw_fault_duration_ms(world)
    if target is not None:
        _request_reads_around_network_fault(world, target, duration_ms)
    until_ms = world.now_ms + duration_ms
    world.counts["partitions"] += 1
    for link in _list_network_links(world):
        if (link[0] in side) != (link[1] in side):
            world.network.cuts[link] = until_ms


def _delay_random_links(world: SimulatedCluster) -> None:
    choice = world.choice
    pairs = _list_network_links(world)
    for link in choice.sample(pairs, choice.randint(1, min(3, len(pairs)))):
        duration_ms = _draw_fault_duration_ms(world)
        _request_reads_around_network_fault(world, world.replicas[link[1]], duration_ms - 1)
        world.network.clogs[link] = world.now_ms + duration_ms
    world.counts["links clogged"] += 1


def _start_lossy_network_period(world: SimulatedCluster) -> None:
    choice = world.choice
    world.network.start_lossy_period(
        choice.choice((0.1, 0.3)), choice.choice((0, 0.3)), choice.choice((0, 10))
    )
    world.counts["storms"] += 1
    world.schedule(_draw_fault_duration_ms(world), SimulatedNetwork.end_lossy_period, world.network)


def _heal_faults(world: SimulatedCluster) -> None:
    world.network.heal()
    for replica in world.replicas.values():
        replica.tick_ms = TICK_MS
        replica.slow_ms = 0


def _slow_down_disk(world: SimulatedCluster) -> None:
    replica = world.pick_replica()
    if replica is not None:
        replica.slow_ms = world.choice.choice((3, 10, 40))
        world.counts["slow disks"] += 1


def _fail_disk(world: SimulatedCluster) -> None:
    replica = world.pick_replica()
    if replica is not None:
        replica.is_disk_failing = True


def _pick_expendable_replica(world: SimulatedCluster) -> SimulatedReplica | None:
    """Pick a running replica whose disk can be destroyed without losing committed data.

    Return None if there is no such replica.
    """
    members = world.members
    if world.get_lost_members() or members.is_joint:
        return None
    needed = world.pick_log_source_replica()
    replica = needed if world.choice.random() < _NEEDED_SHARE else world.pick_replica()
    voters = members.voters.incoming
    if replica is None or len(voters) < _MIN_VOTERS_TO_LOSE_ONE:
        return None
    return replica


def _corrupt_disk(world: SimulatedCluster) -> None:
    replica = _pick_expendable_replica(world)
    if replica is None or isinstance(replica.disk, AtomicWriteDisk):
        return
    replica.crash()
    place = replica.disk.corrupt_random_byte(world.choice)
    world.counts["damage done"] += 1
    try:
        replica.disk.recover()
    except StorageCorrupt:
        replica.life = ProcessState.LOST
        world.counts["disks lost"] += 1
        return
    raise SafetyViolation(
        CheckedProperty.DAMAGE_SEEN, f"{replica.peer_id} starts with damage in {place}"
    )


def _lose_disk(world: SimulatedCluster) -> None:
    replica = _pick_expendable_replica(world)
    if replica is not None:
        replica.crash()
        replica.life = ProcessState.LOST
        world.counts["disks lost"] += 1


def _drift_clock(world: SimulatedCluster) -> None:
    replica = world.pick_replica()
    if replica is not None:
        replica.tick_ms = world.choice.choice(_TICKS_MS)
        world.counts["clocks drifting"] += 1


def _jump_clock(world: SimulatedCluster) -> None:
    replica = world.pick_replica(0.2)
    if replica is not None:
        world.counts["clock jumps"] += 1
        for _ in range(world.choice.randint(2, 2 * world.setup.election_ticks)):
            replica.tick_engine_once()
        replica.run_pending_work()


def _send_unneeded_snapshot(world: SimulatedCluster) -> None:
    """Make a leader send a snapshot to a replica that may not need it.

    Other implementations may send such snapshots, so replicas must tolerate them.
    """
    choice = world.choice
    leaders = world.get_all_leaders()
    if not leaders:
        return
    replica = choice.choice(leaders)
    others = sorted(replica.node.status.configuration.peer_ids - {replica.peer_id})
    replica.compact(0)
    if others and replica.life is ProcessState.RUNNING:
        send_snapshot(world.rules.get_state(replica.peer_id), choice.choice(others))
        world.counts["snapshots sent unasked"] += 1
        replica.run_pending_work()


_EFFECTS: dict[ActionKind, Callable[[SimulatedCluster], None]] = {
    ActionKind.TIME: lambda world: world.advance_time(world.choice.choice(_PASSES_MS)),
    ActionKind.WRITE: requests.propose_writes,
    ActionKind.READ: requests.request_read,
    ActionKind.CHANGE_MEMBERS: requests.propose_random_member_change,
    ActionKind.COMPACT: requests.compact_log,
    ActionKind.TRANSFER: requests.transfer_leadership,
    ActionKind.FORGET: requests.forget_leader,
    ActionKind.CAMPAIGN: requests.start_campaign,
    ActionKind.CRASH: _crash_replicas,
    ActionKind.CRASH_AT: _plan_crash_at_random_point,
    ActionKind.PAUSE: _pause_replica,
    ActionKind.CUT: _cut_links_one_way,
    ActionKind.PARTITION: _partition_network,
    ActionKind.CLOG: _delay_random_links,
    ActionKind.STORM: _start_lossy_network_period,
    ActionKind.HEAL: _heal_faults,
    ActionKind.REPLAY: lambda world: world.network.replay(world.choice.randint(1, 4)),
    ActionKind.SLOW_DISK: _slow_down_disk,
    ActionKind.FAIL_DISK: _fail_disk,
    ActionKind.ROT: _corrupt_disk,
    ActionKind.LOSE_DISK: _lose_disk,
    ActionKind.REPLACE: requests.replace_lost_replica,
    ActionKind.DRIFT: _drift_clock,
    ActionKind.JUMP: _jump_clock,
    ActionKind.REPORT: requests.report_random_send_result,
    ActionKind.SEND_SNAPSHOT: _send_unneeded_snapshot,
    ActionKind.CONTEST: requests.race_writes_with_campaign,
}
