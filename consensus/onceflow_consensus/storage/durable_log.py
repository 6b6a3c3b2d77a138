"""The durable log of a replica: reads are served from memory, and writes go to disk.

The consensus engine changes the log through write requests. Each request is handled in
two steps:

1. ``persist()`` writes the request to disk. This step may run on the writer thread, so it
   touches no memory that the engine reads.
2. ``taken()`` applies the request to the in-memory log. This step runs on the engine's
   thread, before the engine learns that the write is complete.

All entries stay in memory until they are compacted.

Installing a snapshot writes the hard state, then the snapshot file, and then one batch
that drops the old log. After a crash in between, either the old log or the snapshot is
complete.

``LogFiles`` writes batches to segment files, with one sync per batch. After a failure it
rejects all writes, because the content of the disk is unknown. Each new segment repeats
the hard state and the log's start position, so that older segments can be deleted.

``LogWriter`` is the writer thread. It uses group commit: requests accumulate during a
sync, and the next sync covers them all.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterable, Sequence

import msgspec
from msgspec.structs import replace

from onceflow_consensus.errors import StorageCorrupt, StorageFailed
from onceflow_consensus.limits import MAX_BATCH_BYTES, SEGMENT_BYTES
from onceflow_consensus.raft.confchange import MembershipConfiguration
from onceflow_consensus.raft.log import InMemoryEntries
from onceflow_consensus.raft.messages import (
    EMPTY_HARD_STATE,
    Entry,
    EntryId,
    HardState,
    LogIndex,
    RaftSnapshot,
    payload_bytes,
)
from onceflow_consensus.storage.disk import Disk
from onceflow_consensus.storage.record_format import (
    BATCH_HEADER_BYTES,
    CleanCloseRecord,
    LogBase,
    LogBaseKind,
    Record,
    encode_batch,
    encode_record,
)
from onceflow_consensus.storage.segments import (
    REJOIN_ADVICE,
    SALT_BYTES,
    SEGMENT_HEADER_BYTES,
    ParsedSegment,
    SegmentHeader,
    SnapshotStore,
    encode_segment_header,
    format_segment_name,
    read_segments,
)


class ReplayedLog:
    """The entries and hard state that result from replaying a log's records in order."""

    def __init__(self) -> None:
        self.held = InMemoryEntries(EntryId())
        self.hard_state = EMPTY_HARD_STATE

    def replay(self, record: Record) -> None:
        if isinstance(record, Entry):
            if record.index > self.held.last_index + 1:
                raise StorageCorrupt(
                    f"entry {record.index} follows {self.held.last_index}: entries are missing. "
                    + REJOIN_ADVICE
                )
            self.held.put((record,))
        elif isinstance(record, HardState):
            self.hard_state = record
        elif isinstance(record, LogBase):
            self._replay_log_base_record(record)

    def _replay_log_base_record(self, base: LogBase) -> None:
        position = EntryId(base.term, base.index)
        if base.kind is LogBaseKind.RESET:
            self.held.reset_to(position)
        elif base.kind is LogBaseKind.DROPPED:
            # Its term may differ from the preceding floor record's: the entry at the floor was
            # replaced in this segment, and the segments with the old entry were deleted.
            self.held.compact_to(position)
        elif self.held.last_index == self.held.base.index < position.index:
            self.held.compact_to(position)


class LogFiles:
    """The segment files of one log, open for appending."""

    def __init__(self, disk: Disk, segment_bytes: int = SEGMENT_BYTES) -> None:
        """Read the existing segments, and prepare to append to the last segment.

        If a crash left an incomplete write at the end of the log, that write is erased.
        """
        self._disk = disk
        self._segment_bytes = segment_bytes
        self._failure: StorageFailed | None = None
        self._content = ReplayedLog()
        self.torn_bytes = 0
        # The last entry index of each segment. A segment is deleted once that is compacted.
        self._last_indices: dict[str, int] = {}
        segments = read_segments(disk)
        for segment in segments:
            self._last_indices[segment.name] = 0
            for record in segment.records:
                self._content.replay(record)
                if isinstance(record, Entry):
                    last = max(self._last_indices[segment.name], record.index)
                    self._last_indices[segment.name] = last
        self._hard_state = self._content.hard_state
        held = self._content.held
        self._base = LogBase(held.base.index, held.base.term)
        # The end of the log, which a new segment records as its floor.
        self._floor = LogBase(held.last_index, held.term_at(held.last_index) or 0)
        if segments:
            self._reopen_segment_for_append(segments[-1])
        else:
            header = SegmentHeader(1, 1, os.urandom(SALT_BYTES))
            self._start_new_segment(header)

    def take_replayed_log(self) -> ReplayedLog:
        """Return the entries and hard state that were read when the log was opened.

        Call this only once, because this object drops its reference to them.
        """
        content, self._content = self._content, ReplayedLog()
        return content

    def write(self, records: Sequence[Record]) -> None:
        """Write records durably and atomically: recovery sees all of them or none."""
        self._run_unless_failed(lambda: self._write(records))

    def drop_segments(self, base: LogBase) -> None:
        """Delete the segment files that hold only compacted entries.

        ``base`` is the log record that gives the index of the last compacted entry. The caller must
        first write this record durably.
        """
        self._run_unless_failed(lambda: self._drop_segments(base))

    def close(self) -> None:
        """Write a log record that marks a clean shutdown.

        The record shows recovery that no write was interrupted. If recovery then finds damaged data
        at the end of the log, it reports corruption instead of assuming an interrupted write.
        """
        self.write((CleanCloseRecord(),))

    def _run_unless_failed(self, action: Callable[[], None]) -> None:
        if self._failure is not None:
            raise self._failure
        try:
            action()
        except StorageFailed as failure:
            self._failure = failure
            raise

    def _write(self, records: Sequence[Record]) -> None:
        payload = b"".join(map(encode_record, records))
        needed = BATCH_HEADER_BYTES + len(payload)
        if self._offset + needed > self._segment_bytes and self._offset > self._head_end:
            next_number = self._header.number + 1
            self._start_new_segment(SegmentHeader(next_number, self._sequence, self._header.salt))
        self._write_batch(payload)
        self._track_written_records(records)

    def _write_batch(self, payload: bytes) -> None:
        batch = encode_batch(self._header.salt, self._sequence, payload)
        self._disk.write(self._name, self._offset, batch)
        self._disk.sync(self._name)
        self._offset += len(batch)
        self._sequence += 1

    def _track_written_records(self, records: Sequence[Record]) -> None:
        highest_index = self._last_indices[self._name]
        floor: Entry | LogBase | None = None
        for record in records:
            if isinstance(record, Entry):
                highest_index = max(highest_index, record.index)
                floor = record
            elif isinstance(record, HardState):
                self._hard_state = record
            elif isinstance(record, LogBase):
                self._base = record
                if record.kind is LogBaseKind.RESET:
                    floor = record
        self._last_indices[self._name] = highest_index
        if floor is not None:
            self._floor = LogBase(floor.index, floor.term)

    def _reopen_segment_for_append(self, segment: ParsedSegment) -> None:
        self._header = segment.header
        self._name = segment.name
        self._offset = segment.end_offset
        self._head_end = SEGMENT_HEADER_BYTES
        self._sequence = segment.next_sequence
        self.torn_bytes = segment.torn_bytes
        if segment.torn_bytes:
            # Zero the torn batch, so that it cannot be mistaken for a valid one after a crash.
            self._disk.write(self._name, self._offset, bytes(segment.torn_bytes))
            self._disk.sync(self._name)
        if segment.end_offset == SEGMENT_HEADER_BYTES:
            self._write_head()

    def _start_new_segment(self, header: SegmentHeader) -> None:
        self._header = header
        self._name = format_segment_name(header.number)
        self._last_indices[self._name] = 0
        self._sequence = header.first_sequence
        self._disk.create(self._name, self._segment_bytes)
        self._disk.write(self._name, 0, encode_segment_header(header))
        self._disk.sync(self._name)
        self._disk.sync_directory()
        self._offset = SEGMENT_HEADER_BYTES
        self._write_head()

    def _write_head(self) -> None:
        """Begin a new segment file with the log's start and end positions and the hard state.

        The hard state is the term, vote and commit index. Recovery needs all these values after the
        older segments have been deleted.
        """
        head = (
            LogBase(self._base.index, self._base.term),
            LogBase(self._floor.index, self._floor.term, LogBaseKind.FLOOR),
            self._hard_state,
        )
        self._write_batch(b"".join(map(encode_record, head)))
        self._head_end = self._offset

    def _drop_segments(self, base: LogBase) -> None:
        names = sorted(self._last_indices)
        removable = [name for name in names[:-1] if self._last_indices[name] <= base.index]
        # Delete the oldest first and sync each removal. The remaining segments must be consecutive,
        # and a crash may preserve any subset of unsynced removals.
        count = next((i for i, name in enumerate(names) if name not in removable), 0)
        for name in names[:count]:
            self._disk.remove(name)
            self._disk.sync_directory()
            del self._last_indices[name]


_UNBOUNDED = 2**63


class WriteRequest(msgspec.Struct, frozen=True, gc=False):
    """A set of log changes that are written to disk together.

    Fields:
        entries: the log entries to store.
        hard_state: the new term, vote and commit index.
        raft_snapshot: a snapshot from a peer, which replaces the log.
        own_snapshot: a snapshot of the local state machine. It does not replace the log.
        compacted: the position up to which entries may be dropped.
    """

    entries: tuple[Entry, ...] = ()
    hard_state: HardState | None = None
    raft_snapshot: RaftSnapshot | None = None
    own_snapshot: RaftSnapshot | None = None
    compacted: LogBase | None = None


class DurableLog(InMemoryEntries):
    """A replica's log, stored on disk and cached in memory. It implements ``StableLog``."""

    def __init__(self, disk: Disk, segment_bytes: int = SEGMENT_BYTES) -> None:
        """Recover the log from disk. An empty directory gives an empty log."""
        self._snapshots = SnapshotStore(disk)
        has_log = any(name.startswith("log-") for name in disk.names())
        self._files = LogFiles(disk, segment_bytes)
        content = self._files.take_replayed_log()
        held = content.held
        super().__init__(held.base)
        self.put(held.entries(held.first_index, held.last_index + 1, _UNBOUNDED))
        self.newest_snapshot = self._load_newest_snapshot(has_log=has_log)
        self.hard_state = content.hard_state
        self._durable_commit_index = content.hard_state.commit_index
        self._finish_snapshot_install()
        self._check_integrity()

    @property
    def torn_bytes(self) -> int:
        """The size of the incomplete write that recovery removed from the end of the log.

        Such a write was interrupted by a crash, and was never acknowledged.
        """
        return self._files.torn_bytes

    def initial_state(self) -> tuple[HardState, MembershipConfiguration]:
        """Return the stored hard state, and the cluster membership from the newest snapshot."""
        return self.hard_state, self.newest_snapshot.configuration

    def latest_snapshot(self) -> RaftSnapshot | None:
        return self.newest_snapshot if self.newest_snapshot.index else None

    def compaction_to(self, index: LogIndex) -> WriteRequest:
        """Build the write request that deletes the log entries up to ``index``.

        Entries after the newest snapshot are never deleted, because a restart needs them.
        """
        index = min(index, self.newest_snapshot.index, self.last_index)
        term = self.term_at(index)
        if term is None or index < self.first_index:
            return WriteRequest()
        return WriteRequest(compacted=LogBase(index, term))

    def persist(self, requests: Sequence[WriteRequest]) -> None:
        """Make requests durable, in order, with as few syncs as possible."""
        together: list[WriteRequest] = []
        for request in requests:
            if request.raft_snapshot is not None:
                self._write(together)
                together = []
                self._install(request, request.raft_snapshot)
            else:
                together.append(request)
        self._write(together)

    def taken(self, request: WriteRequest) -> None:
        """Update the in-memory log with a write request that is now durable.

        Pass the requests in the order in which they were persisted.
        """
        received = request.raft_snapshot
        if received is not None and received.index > self.newest_snapshot.index:
            self.newest_snapshot = received
            self.reset_to(EntryId(received.term, received.index))
        self.put(request.entries)
        self.hard_state = request.hard_state or self.hard_state
        own = request.own_snapshot
        if own is not None and own.index > self.newest_snapshot.index:
            self.newest_snapshot = own
        if request.compacted is not None:
            self.compact_to(EntryId(request.compacted.term, request.compacted.index))

    def close(self) -> None:
        """Mark the log as closed cleanly. No write may be in progress."""
        self._files.close()

    def _write(self, requests: Iterable[WriteRequest]) -> None:
        records: list[Record] = []
        hard_state: HardState | None = None
        dropped: LogBase | None = None
        for request in requests:
            if request.own_snapshot is not None:
                self._snapshots.save(request.own_snapshot)
            records.extend(request.entries)
            hard_state = request.hard_state or hard_state
            dropped = request.compacted or dropped
        if hard_state is not None:
            records.append(hard_state)
            self._durable_commit_index = hard_state.commit_index
        if dropped is not None:
            records.append(dropped)
        if records:
            self._files.write(records)
        if dropped is not None:
            self._files.drop_segments(dropped)

    def _install(self, request: WriteRequest, received: RaftSnapshot) -> None:
        hard_state = request.hard_state
        if hard_state is not None:
            # Write term and vote first, but keep the old commit index. The snapshot's index lies
            # beyond this log, or in an uncommitted part that the snapshot replaces.
            commit_index = self._durable_commit_index
            self._files.write((replace(hard_state, commit_index=commit_index),))
        self._snapshots.save(received)
        base = LogBase(received.index, received.term, LogBaseKind.RESET)
        state = () if hard_state is None else (hard_state,)
        self._files.write((base, *request.entries, *state))
        self._durable_commit_index = received.index
        self._files.drop_segments(base)

    def _load_newest_snapshot(self, *, has_log: bool) -> RaftSnapshot:
        positions = self._snapshots.list_snapshot_positions()
        if not positions:
            return RaftSnapshot()
        if not has_log:
            raise StorageCorrupt(f"the directory contains snapshots but no log. {REJOIN_ADVICE}")
        return self._snapshots.load(*positions[0])

    def _finish_snapshot_install(self) -> None:
        """Finish installing a snapshot after a crash interrupted the installation.

        The remaining step is to drop the old log.
        """
        newest = self.newest_snapshot
        if newest.index <= self.base.index or self.term_at(newest.index) == newest.term:
            return
        base = LogBase(newest.index, newest.term, LogBaseKind.RESET)
        state = replace(self.hard_state, commit_index=newest.index)
        self._files.write((base, state))
        self._durable_commit_index = newest.index
        self.reset_to(EntryId(newest.term, newest.index))
        self.hard_state = state

    def _check_integrity(self) -> None:
        if self.newest_snapshot.index < self.base.index:
            raise StorageCorrupt(
                f"the log begins after index {self.base.index}, but the newest snapshot is at "
                f"index {self.newest_snapshot.index}: the entries in between are missing. "
                f"{REJOIN_ADVICE}"
            )
        if self.hard_state != EMPTY_HARD_STATE and self.hard_state.commit_index > self.last_index:
            raise StorageCorrupt(
                f"entries up to {self.hard_state.commit_index} were committed, but the log ends "
                f"at {self.last_index}. {REJOIN_ADVICE}"
            )


_JOIN_S = 30.0
"""How long to wait for the writer thread's final sync on close.

If the sync takes longer, the disk counts as failed.
"""


class LogWriter:
    """A thread that writes log requests to disk in the order of their submission.

    After each sync, ``on_written`` is called with the requests that are now durable, in order. If
    the disk fails, ``on_failed`` is called once with the error. Both callbacks run in the writer
    thread, and must pass their result on to the engine's thread.
    """

    def __init__(
        self,
        log: DurableLog,
        on_written: Callable[[list[WriteRequest]], None],
        on_failed: Callable[[StorageFailed], None],
    ) -> None:
        self._log = log
        self._on_written = on_written
        self._on_failed = on_failed
        self._waiting: list[WriteRequest] = []
        self._wake = threading.Condition()
        self._is_closing = False
        self._failure: StorageFailed | None = None
        self._thread = threading.Thread(target=self._run_write_loop, name="log-writer", daemon=True)
        self._thread.start()

    def submit(self, request: WriteRequest) -> None:
        """Queue a request without waiting for it to be written."""
        with self._wake:
            if self._failure is not None:
                raise self._failure
            if self._is_closing:
                raise StorageFailed("the log's writer is closed; nothing more is written")
            self._waiting.append(request)
            self._wake.notify()

    def close(self) -> None:
        """Finish the queued writes, close the log cleanly and stop the thread. Idempotent."""
        with self._wake:
            self._is_closing = True
            self._wake.notify()
        self._thread.join(_JOIN_S)
        if self._thread.is_alive():
            raise StorageFailed(
                f"the disk did not finish a write within {_JOIN_S} s; unacknowledged writes may "
                "be lost. Check the disk before starting the node again."
            )

    def _run_write_loop(self) -> None:
        try:
            while batch := self._wait_for_write_requests():
                self._log.persist(batch)
                self._on_written(batch)
            self._log.close()
        except StorageFailed as failure:
            with self._wake:
                self._failure = failure
            self._on_failed(failure)

    def _wait_for_write_requests(self) -> list[WriteRequest]:
        with self._wake:
            while not self._waiting and not self._is_closing:
                self._wake.wait()
            count, size = 0, 0
            for request in self._waiting:
                size += payload_bytes(request.entries)
                if count and size > MAX_BATCH_BYTES:
                    break
                count += 1
            batch, self._waiting = self._waiting[:count], self._waiting[count:]
            return batch
