"""A simulated cluster with its virtual clock and event queue.

Time does not advance while an event runs. Events of the same millisecond run in random order, and
then each affected replica does its work. One seed determines everything.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable
from heapq import heappop, heappush
from typing import cast

from onceflow_consensus.quorum.majority import PeerId
from onceflow_consensus.raft.confchange import MembershipConfiguration, create_configuration
from onceflow_consensus.raft.messages import RaftSnapshot
from onceflow_consensus.raft.ready import PeerSendResult
from onceflow_consensus.replica import PeerMessage
from onceflow_consensus.testing.simulator.disks import SimulatedDisk, create_disk
from onceflow_consensus.testing.simulator.engine_invariants import EngineInvariantChecker
from onceflow_consensus.testing.simulator.environment import ProcessEnvironment, SimulatedNetwork
from onceflow_consensus.testing.simulator.fault_plan import SimulationPlan
from onceflow_consensus.testing.simulator.process import ProcessState
from onceflow_consensus.testing.simulator.replica import SimulatedReplica
from onceflow_consensus.testing.simulator.safety_checker import SafetyPropertyChecker
from onceflow_consensus.tracing.trace_line_builder import TraceWriter

_MS = 1000

_FIRST_INDEX = 1
"""The index of the cluster's initial snapshot, which lists its first members."""

_Event = tuple[int, float, int, "Callable[..., object]", object]


class SimulatedCluster:
    """A cluster with its network and virtual clock.

    Attributes:
        now_ms: the virtual time.
        counts: event counts by name.
        choice: the random generator, which each action reseeds.
        rules: checks the engines' internal state.
    """

    def __init__(
        self, plan: SimulationPlan, write_trace: Callable[[str], object] | None = None
    ) -> None:
        setup = self.setup = plan.setup
        self.now_ms = 0
        self.choice = random.Random(plan.seed)  # noqa: S311 - repeatable on purpose
        self.counts: Counter[str] = Counter()
        self.disks: dict[PeerId, SimulatedDisk] = {}
        self.ledger = SafetyPropertyChecker(_FIRST_INDEX)
        self.network = SimulatedNetwork(setup, self.choice, self.counts, self._schedule_delivery)
        self.replicas: dict[PeerId, SimulatedReplica] = {}
        self.request_count = 0
        self._events: list[_Event] = []
        self._sequence = 0
        trace = None if write_trace is None else TraceWriter(write_trace, lambda: self.now_ms / _MS)
        self.rules = EngineInvariantChecker(plan.engine, self.ledger, self.disks, trace)
        self._environment = ProcessEnvironment(
            setup=setup,
            choice=self.choice,
            counts=self.counts,
            ledger=self.ledger,
            rules=self.rules,
            network=self.network,
            schedule=self.schedule,
        )
        members = create_configuration(frozenset(range(1, setup.voters + 1)))
        begun = RaftSnapshot(_FIRST_INDEX, 1, members, bytes(4))
        self.ledger.record_applied_state(0, _FIRST_INDEX, 0, members)
        for peer_id in range(1, setup.voters + setup.spares + 1):
            self.add_replica(begun if peer_id <= setup.voters else None)

    def add_replica(self, begun: RaftSnapshot | None = None) -> PeerId:
        """Start a new process from a snapshot or an empty disk, and return its id."""
        peer_id = len(self.replicas) + 1
        self.disks[peer_id] = create_disk(self.setup.disk, begun)
        self.replicas[peer_id] = SimulatedReplica(peer_id, self.disks[peer_id], self._environment)
        return peer_id

    def schedule(self, delay_ms: int, callback: Callable[..., object], argument: object) -> None:
        """Schedule ``callback(argument)`` to run after ``delay_ms`` of virtual time.

        The callback must return the replica that it affected, or None. That replica's pending work
        is then processed.
        """
        self._sequence += 1
        event = (self.now_ms + delay_ms, self.choice.random(), self._sequence, callback, argument)
        heappush(self._events, event)

    def advance_time(self, duration_ms: int) -> None:
        """Advance the clock, and run all events that become due."""
        events = self._events
        count = 0
        end_ms = self.now_ms + duration_ms
        while events and events[0][0] <= end_ms:
            now_ms = self.now_ms = events[0][0]
            busy: dict[int, SimulatedReplica] = {}
            while events and events[0][0] == now_ms:
                event = heappop(events)
                count += 1
                touched = event[3](event[4])
                if touched is not None:
                    replica = cast("SimulatedReplica", touched)
                    busy[replica.peer_id] = replica
            for replica in busy.values():
                replica.run_pending_work()
        self.now_ms = end_ms
        self.counts["events"] += count

    def _schedule_delivery(self, message: PeerMessage, delay_ms: int) -> None:
        self.schedule(delay_ms, self._deliver_message, message)

    def _deliver_message(self, message: PeerMessage) -> SimulatedReplica | None:
        network = self.network
        if network.cuts or network.clogs:
            hindered_ms = network.get_link_delay((message.sender, message.to), self.now_ms)
            if hindered_ms:
                self.schedule(hindered_ms, self._deliver_message, message)
                return None
            if hindered_ms == 0:
                self.replicas[message.sender].schedule_snapshot_report(
                    message, PeerSendResult.SNAPSHOT_FAILED
                )
                return None
        replica = self.replicas[message.to]
        if replica.life in (ProcessState.RUNNING, ProcessState.PAUSED):
            replica.receive(message)
            self.replicas[message.sender].schedule_snapshot_report(
                message, PeerSendResult.SNAPSHOT_DELIVERED
            )
            return replica
        self.replicas[message.sender].schedule_snapshot_report(
            message, PeerSendResult.SNAPSHOT_FAILED
        )
        return None

    @property
    def running(self) -> list[SimulatedReplica]:
        """The replicas that are running and not paused."""
        return [item for item in self.replicas.values() if item.life is ProcessState.RUNNING]

    @property
    def members(self) -> MembershipConfiguration:
        """The newest cluster membership that any replica has applied."""
        return self.ledger.newest_configuration

    def get_all_leaders(self) -> list[SimulatedReplica]:
        """Return the running replicas that believe that they lead."""
        return [item for item in self.running if self.rules.is_leading(item.peer_id)]

    def get_leader(self) -> SimulatedReplica | None:
        """Return the running leader with the highest term, or None if there is no leader."""
        return max(self.get_all_leaders(), key=lambda item: item.node.status.term, default=None)

    def pick_replica(self, leading_share: float = 0.4) -> SimulatedReplica | None:
        """Pick the leader with probability ``leading_share``, otherwise any running replica."""
        if self.choice.random() < leading_share:
            found = self.get_leader()
            if found is not None:
                return found
        running = self.running
        return self.choice.choice(running) if running else None

    def pick_log_source_replica(self) -> SimulatedReplica | None:
        """Pick a running replica from which a Paxos proposer is fetching the log.

        If there is no such replica, pick a random running replica.
        """
        sources = self.rules.get_log_adoption_sources()
        found = [item for item in self.running if item.peer_id in sources]
        return self.choice.choice(found) if found else self.pick_replica()

    def get_lost_members(self) -> list[PeerId]:
        return [
            peer_id
            for peer_id in sorted(self.members.peer_ids)
            if self.replicas[peer_id].life is ProcessState.LOST
        ]
