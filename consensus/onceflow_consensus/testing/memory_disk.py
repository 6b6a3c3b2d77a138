"""An in-memory disk that simulates crashes, and an in-memory log, for tests.

``MemoryDisk`` can inject three kinds of faults:

- ``crash`` loses unsynced data. It keeps a random subset of the sectors of each unsynced write, and
  a random prefix of the unsynced directory changes. The caller supplies the random generator.
- ``fail_next`` makes an operation fail. After a failed sync, the unsynced data can still be read,
  but no later sync makes it durable. Real kernels can behave that way.
- ``cut_power_after`` simulates a power cut after a given number of further operations.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random

from onceflow_consensus.errors import StorageFailed, invariant
from onceflow_consensus.raft.confchange import MembershipConfiguration
from onceflow_consensus.raft.log import InMemoryEntries
from onceflow_consensus.raft.messages import (
    EMPTY_HARD_STATE,
    EntryId,
    HardState,
    LogIndex,
    RaftSnapshot,
)

NO_SNAPSHOT = RaftSnapshot()
"""The initial snapshot of an empty log."""


class MemoryLog(InMemoryEntries):
    """An in-memory ``StableLog`` for tests, with entries, hard state and a snapshot.

    ``newest_snapshot`` is a function that returns the snapshot to send to followers. By default it
    returns the initial snapshot. A test can replace the function.
    """

    def __init__(self, begun_with: RaftSnapshot = NO_SNAPSHOT) -> None:
        super().__init__(EntryId(begun_with.term, begun_with.index))
        self.hard_state = EMPTY_HARD_STATE
        self.newest_snapshot: Callable[[], RaftSnapshot | None] = lambda: self._begun_with
        self._begun_with = begun_with

    def initial_state(self) -> tuple[HardState, MembershipConfiguration]:
        return self.hard_state, self._begun_with.configuration

    def latest_snapshot(self) -> RaftSnapshot | None:
        return self.newest_snapshot()

    def install_snapshot(self, received: RaftSnapshot) -> None:
        """Replace the log with a snapshot, if that snapshot is newer than the current one."""
        if received.index > self._begun_with.index:
            self._begun_with = received
            self.reset_to(EntryId(received.term, received.index))

    def compact(self, index: LogIndex) -> None:
        """Drop the entries up to ``index``. The log must contain an entry at that index."""
        term = self.term_at(index)
        invariant(
            term is not None and index >= self.first_index,
            "INV-RAFT-14: only entries that are there are compacted",
            index=index,
            first_index=self.first_index,
            last_index=self.last_index,
        )
        self.compact_to(EntryId(term or 0, index))


SECTOR_BYTES = 512
_KEPT_SHARE = 0.5


class PowerCutError(Exception):
    """A simulated power cut during a disk operation. Call ``crash`` next, then restart."""


@dataclass(slots=True)
class _MemoryFile:
    """A file in memory that tracks which of its writes have been synced.

    It holds the content that reads see, the content that is durable, and the unsynced writes.
    """

    content: bytearray
    durable: bytearray
    unsynced: list[tuple[int, bytes]] = field(default_factory=list[tuple[int, bytes]])


class MemoryDisk:
    """An in-memory ``Disk`` with simulated crashes and I/O errors."""

    def __init__(
        self, files: dict[str, bytes] | None = None, sector_bytes: int = SECTOR_BYTES
    ) -> None:
        self._files = {
            name: _MemoryFile(bytearray(content), bytearray(content))
            for name, content in (files or {}).items()
        }
        self._durable_names = dict(self._files)
        # The directory after each change of a name that is not durable.
        self._later_names: list[dict[str, _MemoryFile]] = []
        self._sector_bytes = sector_bytes
        self.sync_count = 0
        self.fail_next: str | None = None
        self.cut_power_after: int | None = None

    def names(self) -> list[str]:
        return sorted(self._files)

    def read(self, name: str) -> bytes:
        self._inject_fault("read")
        return bytes(self._files[name].content)

    def create(self, name: str, allocated_bytes: int) -> None:
        self._inject_fault("create")
        self._files[name] = _MemoryFile(bytearray(allocated_bytes), bytearray(allocated_bytes))
        self._later_names.append(dict(self._files))

    def write(self, name: str, offset: int, data: bytes) -> None:
        self._inject_fault("write")
        file = self._files[name]
        _write_bytes_at_offset(file.content, offset, data)
        file.unsynced.append((offset, data))

    def sync(self, name: str) -> None:
        file = self._files[name]
        if self.fail_next == "sync":
            file.unsynced = []
        self._inject_fault("sync")
        self.sync_count += 1
        for offset, data in file.unsynced:
            _write_bytes_at_offset(file.durable, offset, data)
        file.unsynced = []

    def rename(self, old: str, new: str) -> None:
        self._inject_fault("rename")
        self._files[new] = self._files.pop(old)
        self._later_names.append(dict(self._files))

    def remove(self, name: str) -> None:
        self._inject_fault("remove")
        self._files.pop(name, None)
        self._later_names.append(dict(self._files))

    def sync_directory(self) -> None:
        self._inject_fault("sync_directory")
        self._durable_names = dict(self._files)
        self._later_names = []

    def close(self) -> None:
        """Do nothing: there are no resources to release."""

    def corrupt_byte(self, name: str, offset: int) -> None:
        """Flip the bits of a byte on the disk."""
        file = self._files[name]
        file.content[offset] ^= 0xFF
        file.durable = bytearray(file.content)

    def crash(self, rng: Random) -> MemoryDisk:
        """Return a new disk with the content that survives a crash."""
        kept = rng.randint(0, len(self._later_names))
        names = self._later_names[kept - 1] if kept else self._durable_names
        size = self._sector_bytes
        kept_files = {
            name: _draw_content_after_crash(file, size, rng) for name, file in names.items()
        }
        return MemoryDisk(kept_files, size)

    def _inject_fault(self, operation: str) -> None:
        if self.cut_power_after is not None:
            if self.cut_power_after == 0:
                raise PowerCutError(f"the power is cut before {operation}")
            self.cut_power_after -= 1
        if self.fail_next == operation:
            raise StorageFailed(f"the test lets {operation} fail")


def _write_bytes_at_offset(content: bytearray, offset: int, data: bytes) -> None:
    content.extend(bytes(max(0, offset - len(content))))
    content[offset : offset + len(data)] = data


def _draw_content_after_crash(file: _MemoryFile, sector_bytes: int, rng: Random) -> bytes:
    survived = bytearray(file.durable)
    for offset, data in file.unsynced:
        start, end = offset, offset + len(data)
        while start < end:
            stop = min(end, (start // sector_bytes + 1) * sector_bytes)
            if rng.random() < _KEPT_SHARE:
                _write_bytes_at_offset(survived, start, data[start - offset : stop - offset])
            start = stop
    return bytes(survived)
