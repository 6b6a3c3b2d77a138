"""Simulated client and operator requests: writes, reads, membership, snapshots and leadership.

A request may be nonsensical. The engine must accept, drop or reject it without harm.
"""

from __future__ import annotations

from collections.abc import Callable

from onceflow_consensus.errors import ConsensusError
from onceflow_consensus.raft.confchange import (
    ConfChange,
    ConfChangeTransition,
    MembershipChangeOp,
    SinglePeerChange,
)
from onceflow_consensus.raft.ready import PeerSendResult
from onceflow_consensus.testing.simulator.process import ProcessState
from onceflow_consensus.testing.simulator.replica import SimulatedReplica
from onceflow_consensus.testing.simulator.simulated_cluster import SimulatedCluster

_MAX_PROCESSES = 8
_PADDING_BYTES = (0, 0, 0, 10, 50)


def _try_request(replica: SimulatedReplica, request: Callable[[], None]) -> bool:
    """Run a request against a replica, and return whether it was accepted."""
    try:
        request()
    except ConsensusError:
        return False
    finally:
        replica.check_invariants()
    return True


def propose_writes(world: SimulatedCluster) -> None:
    replica = _pick_request_target(world)
    if replica is None:
        return
    count = world.choice.choice((1, 1, 1, 2, 4))
    padding = bytes(world.choice.choice(_PADDING_BYTES))
    payloads = [b"w%d." % (world.request_count + number) + padding for number in range(count)]
    world.request_count += count
    if _try_request(replica, lambda: replica.node.propose(*payloads)):
        for payload in payloads:
            world.ledger.pending_writes[payload] = replica.peer_id
    replica.run_pending_work()


def request_read(world: SimulatedCluster) -> None:
    """Request a linearizable read from a random replica."""
    request_read_from_replica(world, _pick_request_target(world))


def request_read_from_replica(world: SimulatedCluster, replica: SimulatedReplica | None) -> None:
    """Request a linearizable read from a replica, if it is running."""
    if replica is None or replica.life is not ProcessState.RUNNING:
        return
    world.request_count += 1
    context = b"r%d" % world.request_count
    world.ledger.read_floors[context] = world.ledger.highest_index
    _try_request(replica, lambda: replica.node.read_index(context))
    replica.run_pending_work()


def _pick_request_target(world: SimulatedCluster) -> SimulatedReplica | None:
    """Pick the replica to which a request is sent.

    The choice favours replicas that believe that they lead, including deposed leaders.
    """
    return world.choice.choice([*world.get_all_leaders(), world.pick_replica(0.7)])


def _propose_membership_change(world: SimulatedCluster, change: ConfChange) -> None:
    replica = _pick_request_target(world)
    if replica is None:
        return
    if _try_request(replica, lambda: replica.node.propose_conf_change(change)):
        world.counts["membership changes proposed"] += 1
    replica.run_pending_work()


def propose_random_member_change(world: SimulatedCluster) -> None:
    """Propose a random membership change, which may be invalid."""
    choice = world.choice
    candidates = [
        item.peer_id for item in world.replicas.values() if item.life is not ProcessState.LOST
    ]
    if world.members.is_joint and choice.random() < 0.5:  # noqa: PLR2004 - a share
        _propose_membership_change(world, ConfChange())
        return
    singles = tuple(
        SinglePeerChange(choice.choice(_OPERATIONS), choice.choice(candidates))
        for _ in range(choice.choice((1, 1, 1, 2, 3)))
    )
    transition = (
        choice.choice(list(ConfChangeTransition)) if len(singles) > 1 else ConfChangeTransition.AUTO
    )
    _propose_membership_change(world, ConfChange(singles, transition))


_OPERATIONS = (
    MembershipChangeOp.ADD_VOTER,
    MembershipChangeOp.ADD_VOTER,
    MembershipChangeOp.ADD_LEARNER,
    MembershipChangeOp.REMOVE,
    MembershipChangeOp.UPDATE,
)


def replace_lost_replica(world: SimulatedCluster) -> None:
    """Take the next step in replacing a replica that has lost its disk.

    The first step proposes to remove that replica and to add a non-voting one. The second step
    proposes to make the new replica a voter.
    """
    lost = world.get_lost_members()
    members = world.members
    if lost:
        spare = next(
            (item.peer_id for item in world.running if item.peer_id not in members.peer_ids), None
        )
        if spare is None and len(world.replicas) < _MAX_PROCESSES:
            spare = world.add_replica()
        singles = [SinglePeerChange(MembershipChangeOp.REMOVE, lost[0])]
        if spare is not None:
            singles.append(SinglePeerChange(MembershipChangeOp.ADD_LEARNER, spare))
        _propose_membership_change(world, ConfChange(tuple(singles)))
    elif members.learners and world.counts["disks lost"]:
        promoted = min(members.learners)
        _propose_membership_change(
            world, ConfChange((SinglePeerChange(MembershipChangeOp.ADD_VOTER, promoted),))
        )


def compact_log(world: SimulatedCluster) -> None:
    """Make a random replica take a snapshot and compact its log."""
    replica = world.pick_replica(0.5)
    if replica is not None:
        replica.compact(world.choice.choice((0, 0, 2, 5)))
        replica.run_pending_work()


def transfer_leadership(world: SimulatedCluster) -> None:
    """Request a leadership transfer to a random replica."""
    replica = world.pick_replica(0.7)
    if replica is not None:
        target = world.choice.choice(sorted(world.replicas))
        replica.node.transfer_leadership(target)
        world.counts["transfers asked for"] += 1
        replica.check_invariants()
        replica.run_pending_work()


def forget_leader(world: SimulatedCluster) -> None:
    """Make a random replica forget its leader."""
    replica = world.pick_replica(0.0)
    if replica is not None:
        world.rules.forget_leader(replica.peer_id)
        replica.run_pending_work()


def start_campaign(world: SimulatedCluster) -> None:
    """Make a random replica start an election."""
    replica = world.pick_replica(0.0)
    if replica is not None:
        replica.node.campaign()
        replica.check_invariants()
        replica.run_pending_work()


def race_writes_with_campaign(world: SimulatedCluster) -> None:
    """Make a replica start an election, and send writes to the current leader.

    The writes arrive before the leader learns of the election.
    """
    leading = world.get_leader()
    others = [item for item in world.running if item is not leading]
    if leading is None or not others:
        return
    world.counts["writes right after a campaign"] += 1
    rival = world.choice.choice(others)
    rival.node.campaign()
    rival.check_invariants()
    rival.run_pending_work()
    payloads = [
        b"c%d." % (world.request_count + number) for number in range(world.choice.randint(1, 3))
    ]
    world.request_count += len(payloads)
    if leading.life is ProcessState.RUNNING and _try_request(
        leading, lambda: leading.node.propose(*payloads)
    ):
        leading.run_pending_work()


def report_random_send_result(world: SimulatedCluster) -> None:
    """Give a replica a made-up report that its message to a peer was delivered or lost.

    The replica, the peer and the result are random, so the report may be false.
    """
    replica = world.pick_replica(0.8)
    if replica is not None:
        peer_id = world.choice.choice(sorted(world.replicas))
        replica.node.report(peer_id, world.choice.choice(list(PeerSendResult)))
        replica.check_invariants()
        replica.run_pending_work()
