"""Simulated disks, which lose or damage data in a crash.

``AtomicWriteDisk`` is fast, and writes each request atomically. ``SectorLevelSimulatedDisk`` runs
the real log code on simulated sectors. It exposes that code to partial writes, lost syncs and
corruption. Both disks accept the write requests of ``DurableLog``, and provide the log that the
engine reads.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from random import Random

from onceflow_consensus.errors import StorageFailed
from onceflow_consensus.raft.confchange import MembershipConfiguration
from onceflow_consensus.raft.log import InMemoryEntries
from onceflow_consensus.raft.messages import (
    EMPTY_HARD_STATE,
    EntryId,
    HardState,
    LogIndex,
    RaftSnapshot,
)
from onceflow_consensus.storage.durable_log import DurableLog, WriteRequest
from onceflow_consensus.storage.record_format import BATCH_MAGIC, LogBase
from onceflow_consensus.storage.segments import list_segments
from onceflow_consensus.testing.memory_disk import MemoryDisk, PowerCutError
from onceflow_consensus.testing.simulator.fault_plan import DiskKind

SEGMENT_BYTES = 1536
"""The segment size. It is small, so that a run creates and deletes several segments."""

SECTOR_BYTES = 32
"""The size of a simulated disk sector, the unit that is written atomically.

It is smaller than most write batches, so that a crash can leave a batch partly written.
"""

_CUTS = (0, 1, 1, 1, 2, 3, 4, 5, 6, 7)
"""The choices for how many disk operations succeed before a simulated power cut.

One number is drawn at random. Small numbers dominate, because most log writes need only two
operations.
"""


class AtomicMemoryLog(InMemoryEntries):
    """An in-memory log that applies each write request atomically.

    It also stores the hard state and the newest snapshot.
    """

    def __init__(self) -> None:
        super().__init__(EntryId())
        self.hard_state = EMPTY_HARD_STATE
        self.newest_snapshot = RaftSnapshot()

    def initial_state(self) -> tuple[HardState, MembershipConfiguration]:
        return self.hard_state, self.newest_snapshot.configuration

    def latest_snapshot(self) -> RaftSnapshot | None:
        return self.newest_snapshot if self.newest_snapshot.index else None

    def compaction_to(self, index: LogIndex) -> WriteRequest:
        bound = min(self.newest_snapshot.index, self.last_index, index)
        term = self.term_at(bound)
        is_held = term is not None and bound >= self.first_index
        return WriteRequest(compacted=LogBase(bound, term or 0) if is_held else None)

    def apply_request(self, request: WriteRequest) -> None:
        received, own = request.raft_snapshot, request.own_snapshot
        if received is not None and received.index > self.newest_snapshot.index:
            self.newest_snapshot = received
            self.reset_to(EntryId(received.term, received.index))
        if own is not None and own.index > self.newest_snapshot.index:
            self.newest_snapshot = own
        self.hard_state = request.hard_state or self.hard_state
        self.put(request.entries)
        if request.compacted is not None:
            self.compact_to(EntryId(request.compacted.term, request.compacted.index))


class AtomicWriteDisk:
    """A simulated disk that stores each write request either completely or not at all."""

    torn_bytes = 0

    def __init__(self) -> None:
        self.log = AtomicMemoryLog()

    def persist(self, requests: Sequence[WriteRequest]) -> None:
        """Make requests durable."""
        for request in requests:
            self.log.apply_request(request)

    def crash(self, requests: Sequence[WriteRequest], rng: Random) -> None:
        """Simulate a power cut while the requests are being written.

        Only the first few requests are persisted. Their number is random.
        """
        self.persist(requests[: rng.randint(0, len(requests))])

    def fail(self, requests: Sequence[WriteRequest], rng: Random) -> None:
        """Simulate a failed write: persist a random prefix of the requests, then raise."""
        self.crash(requests, rng)
        raise StorageFailed("the disk fails; this disk keeps nothing of the request")

    def recover(self) -> None:
        """Do nothing: this disk needs no recovery."""


class SectorLevelSimulatedDisk:
    """A simulated node's storage: the real ``DurableLog``, on top of a ``MemoryDisk``.

    The disk is simulated sector by sector, so a crash can leave a write half finished.
    """

    def __init__(self, device: MemoryDisk) -> None:
        self.device = device
        self.log = DurableLog(self.device, SEGMENT_BYTES)

    @property
    def torn_bytes(self) -> int:
        """The size of the incomplete write that the last recovery removed from the log."""
        return self.log.torn_bytes

    def persist(self, requests: Sequence[WriteRequest]) -> None:
        """Make requests durable."""
        self.log.persist(requests)
        for request in requests:
            self.log.taken(request)

    def crash(self, requests: Sequence[WriteRequest], rng: Random) -> None:
        """Simulate a power cut while the requests are being written, then recover the log.

        The power fails after a random number of disk operations.
        """
        if requests:
            self.device.cut_power_after = rng.choice(_CUTS)
            with suppress(PowerCutError):
                self.log.persist(requests)
            self.device.cut_power_after = None
        self.device = self.device.crash(rng)
        self.recover()

    def fail(self, requests: Sequence[WriteRequest], rng: Random) -> None:
        """Try to persist the requests, with an error injected into the next sync or write."""
        self.device.fail_next = rng.choice(("sync", "sync", "write"))
        try:
            self.log.persist(requests)
        finally:
            self.device.fail_next = None
        for request in requests:
            self.log.taken(request)

    def recover(self) -> None:
        """Reopen the log from the disk's content."""
        self.log = DurableLog(self.device, SEGMENT_BYTES)

    def corrupt_random_byte(self, rng: Random) -> str:
        """Corrupt a random byte of acknowledged data, and return the byte's location.

        The byte is in a log segment or in the newest snapshot. It is never in or after a
        segment's last batch of writes, because damage there could be mistaken for an interrupted
        write.
        """
        device = self.device
        last_segment = list_segments(device)[-1]
        ends = {name: device.read(name).rfind(BATCH_MAGIC) for name in list_segments(device)}
        newest = self.log.newest_snapshot
        places = {name: end for name, end in ends.items() if name == last_segment or end > 0}
        if newest.index:
            name = f"snap-{newest.index:020d}-{newest.term:020d}.snap"
            places[name] = len(device.read(name))
        name = rng.choice(sorted(places))
        offset = rng.randrange(places[name])
        device.corrupt_byte(name, offset)
        return f"{name} at byte {offset}"


SimulatedDisk = AtomicWriteDisk | SectorLevelSimulatedDisk
"""Either kind of simulated disk."""


def create_disk(kind: DiskKind, initial: RaftSnapshot | None) -> SimulatedDisk:
    """Create a disk that is empty or contains the cluster's initial snapshot."""
    if kind is DiskKind.SEGMENTED:
        return SectorLevelSimulatedDisk(MemoryDisk(_create_initial_files(initial), SECTOR_BYTES))
    disk = AtomicWriteDisk()
    if initial is not None:
        disk.persist([WriteRequest(raft_snapshot=initial)])
    return disk


@cache
def _create_initial_files(initial: RaftSnapshot | None) -> dict[str, bytes]:
    """Return the files of a new log that holds only ``initial``, as ``{name: content}``.

    The result is cached, because many simulations start from the same snapshot.
    """
    disk = SectorLevelSimulatedDisk(MemoryDisk())
    if initial is not None:
        disk.persist([WriteRequest(raft_snapshot=initial)])
    return {name: disk.device.read(name) for name in disk.device.names()}
