"""The durable log of a replica: what the engine reads, from memory; what it writes, to disk.

Two halves that two threads use. ``persist`` makes requests durable and touches no memory that the
engine reads: it runs in the writer's thread. ``taken`` puts requests that are durable into that
memory: it runs where the engine runs, before the engine is told. Entries are kept in memory from
the first to the last; compaction bounds them.

Order of writes when a snapshot is installed: hard state, snapshot file, then one batch that drops
the log. After a crash in between, either the old log or the snapshot is complete.

``LogFiles`` writes batches into segments, one sync each. After a failure it refuses everything:
what is on the disk is not known any more, and only reading it again tells. Whatever a batch must
not lose when older segments are removed (hard state, the position below the first entry) is
repeated at the head of each new segment.

``LogWriter`` is the writer's thread. While a sync runs, requests gather; the next sync covers them
all. That is group commit: the more a replica has to do, the more each sync carries.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterable, Sequence

import msgspec
from msgspec.structs import replace

from onceflow_consensus.errors import StorageCorrupt, StorageFailed
from onceflow_consensus.limits import MAX_BATCH_BYTES, SEGMENT_BYTES
from onceflow_consensus.raft.confchange import Configuration
from onceflow_consensus.raft.log import HeldEntries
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
from onceflow_consensus.storage.records import (
    BATCH_HEADER_BYTES,
    Base,
    BaseKind,
    Closed,
    Record,
    encode_batch,
    encode_record,
)
from onceflow_consensus.storage.segments import (
    REJOIN,
    SALT_BYTES,
    SEGMENT_HEADER_BYTES,
    ReadSegment,
    SegmentHeader,
    SnapshotStore,
    encode_header,
    read_segments,
    segment_name,
)


class LogContent:
    """What the records of a log amount to, in the order in which they were written."""

    def __init__(self) -> None:
        self.held = HeldEntries(EntryId())
        self.hard_state = EMPTY_HARD_STATE

    def replay(self, record: Record) -> None:
        if isinstance(record, Entry):
            if record.index > self.held.last_index + 1:
                raise StorageCorrupt(
                    f"entry {record.index} follows {self.held.last_index}: entries are missing. "
                    + REJOIN
                )
            self.held.put((record,))
        elif isinstance(record, HardState):
            self.hard_state = record
        elif isinstance(record, Base):
            self._replay_base(record)

    def _replay_base(self, base: Base) -> None:
        position = EntryId(base.term, base.index)
        if base.kind is BaseKind.RESET:
            self.held.begin_at(position)
        elif base.kind is BaseKind.DROPPED:
            # May tell another term than the floor before it: the entry at the floor was replaced
            # in this segment, and the segments that held what it replaced are gone.
            self.held.drop_to(position)
        elif self.held.last_index == self.held.base.index < position.index:
            self.held.drop_to(position)


class LogFiles:
    """The segments of one log, open for writing at their end."""

    def __init__(self, disk: Disk, segment_bytes: int = SEGMENT_BYTES) -> None:
        """Read what is there, cut a torn tail off, and go on at the end."""
        self._disk = disk
        self._segment_bytes = segment_bytes
        self._failure: StorageFailed | None = None
        self._content = LogContent()
        self.torn_bytes = 0
        # Last index of the entries in each segment: it can go once they are all dropped.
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
        self._base = Base(held.base.index, held.base.term)
        # Where the log stands: what a segment that is begun here follows.
        self._floor = Base(held.last_index, held.term_at(held.last_index) or 0)
        if segments:
            self._continue(segments[-1])
        else:
            header = SegmentHeader(1, 1, os.urandom(SALT_BYTES))
            self._begin_segment(header)

    def take_content(self) -> LogContent:
        """Return what the log held when it was opened; once, so that it is not kept twice."""
        content, self._content = self._content, LogContent()
        return content

    def write(self, records: Sequence[Record]) -> None:
        """Write records and make them durable, all or none as far as a reader can tell."""
        self._guarded(lambda: self._write(records))

    def drop_segments(self, base: Base) -> None:
        """Remove the segments whose entries are all dropped, after ``base`` was written."""
        self._guarded(lambda: self._drop_segments(base))

    def close(self) -> None:
        """Mark the end, so that damage to anything before it is known to be damage."""
        self.write((Closed(),))

    def _guarded(self, action: Callable[[], None]) -> None:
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
            self._begin_segment(SegmentHeader(next_number, self._sequence, self._header.salt))
        self._write_batch(payload)
        self._note(records)

    def _write_batch(self, payload: bytes) -> None:
        batch = encode_batch(self._header.salt, self._sequence, payload)
        self._disk.write(self._name, self._offset, batch)
        self._disk.sync(self._name)
        self._offset += len(batch)
        self._sequence += 1

    def _note(self, records: Sequence[Record]) -> None:
        highest_index = self._last_indices[self._name]
        floor: Entry | Base | None = None
        for record in records:
            if isinstance(record, Entry):
                highest_index = max(highest_index, record.index)
                floor = record
            elif isinstance(record, HardState):
                self._hard_state = record
            elif isinstance(record, Base):
                self._base = record
                if record.kind is BaseKind.RESET:
                    floor = record
        self._last_indices[self._name] = highest_index
        if floor is not None:
            self._floor = Base(floor.index, floor.term)

    def _continue(self, segment: ReadSegment) -> None:
        self._header = segment.header
        self._name = segment.name
        self._offset = segment.end_offset
        self._head_end = SEGMENT_HEADER_BYTES
        self._sequence = segment.next_sequence
        self.torn_bytes = segment.torn_bytes
        if segment.torn_bytes:
            # Zeros, so that nothing of the torn batch can be taken for one after the next crash.
            self._disk.write(self._name, self._offset, bytes(segment.torn_bytes))
            self._disk.sync(self._name)
        if segment.end_offset == SEGMENT_HEADER_BYTES:
            self._write_head()

    def _begin_segment(self, header: SegmentHeader) -> None:
        self._header = header
        self._name = segment_name(header.number)
        self._last_indices[self._name] = 0
        self._sequence = header.first_sequence
        self._disk.create(self._name, self._segment_bytes)
        self._disk.write(self._name, 0, encode_header(header))
        self._disk.sync(self._name)
        self._disk.sync_directory()
        self._offset = SEGMENT_HEADER_BYTES
        self._write_head()

    def _write_head(self) -> None:
        """Repeat what may be lost with the segments before."""
        head = (
            Base(self._base.index, self._base.term),
            Base(self._floor.index, self._floor.term, BaseKind.FLOOR),
            self._hard_state,
        )
        self._write_batch(b"".join(map(encode_record, head)))
        self._head_end = self._offset

    def _drop_segments(self, base: Base) -> None:
        names = sorted(self._last_indices)
        removable = [name for name in names[:-1] if self._last_indices[name] <= base.index]
        # From the front and one after the other: the segments that stay must follow one another,
        # and a crash may keep any of the removals that are not synced.
        count = next((i for i, name in enumerate(names) if name not in removable), 0)
        for name in names[:count]:
            self._disk.remove(name)
            self._disk.sync_directory()
            del self._last_indices[name]


_UNBOUNDED = 2**63


class WriteRequest(msgspec.Struct, frozen=True, gc=False):
    """What is to become durable, together.

    entries, hard_state, raft_snapshot: of a ``Ready`` or a storage message. own_snapshot: of this
    replica's state machine; it replaces nothing. compacted: entries up to it may be dropped.
    """

    entries: tuple[Entry, ...] = ()
    hard_state: HardState | None = None
    raft_snapshot: RaftSnapshot | None = None
    own_snapshot: RaftSnapshot | None = None
    compacted: Base | None = None


class DurableLog(HeldEntries):
    """A ``StableLog`` on disk."""

    def __init__(self, disk: Disk, segment_bytes: int = SEGMENT_BYTES) -> None:
        """Recover what the disk holds; an empty disk gives an empty log."""
        self._snapshots = SnapshotStore(disk)
        has_log = any(name.startswith("log-") for name in disk.names())
        self._files = LogFiles(disk, segment_bytes)
        content = self._files.take_content()
        held = content.held
        super().__init__(held.base)
        self.put(held.entries(held.first_index, held.last_index + 1, _UNBOUNDED))
        self.newest_snapshot = self._newest_snapshot(has_log=has_log)
        self.hard_state = content.hard_state
        self._durable_commit_index = content.hard_state.commit_index
        self._finish_install()
        self._check_whole()

    @property
    def torn_bytes(self) -> int:
        """Return how many bytes of an unacknowledged tail were cut off at the start."""
        return self._files.torn_bytes

    def initial_state(self) -> tuple[HardState, Configuration]:
        """See ``StableLog``; the members are those of the newest snapshot."""
        return self.hard_state, self.newest_snapshot.configuration

    def latest_snapshot(self) -> RaftSnapshot | None:
        return self.newest_snapshot if self.newest_snapshot.index else None

    def compaction_to(self, index: LogIndex) -> WriteRequest:
        """Return the request that drops the entries up to ``index``.

        Nothing above the newest snapshot is dropped: a restart needs what follows it.
        """
        index = min(index, self.newest_snapshot.index, self.last_index)
        term = self.term_at(index)
        if term is None or index < self.first_index:
            return WriteRequest()
        return WriteRequest(compacted=Base(index, term))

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
        """Put a request that is durable into memory, in the order in which they were persisted."""
        received = request.raft_snapshot
        if received is not None and received.index > self.newest_snapshot.index:
            self.newest_snapshot = received
            self.begin_at(EntryId(received.term, received.index))
        self.put(request.entries)
        self.hard_state = request.hard_state or self.hard_state
        own = request.own_snapshot
        if own is not None and own.index > self.newest_snapshot.index:
            self.newest_snapshot = own
        if request.compacted is not None:
            self.drop_to(EntryId(request.compacted.term, request.compacted.index))

    def close(self) -> None:
        """Mark the log as closed in order. Call it when nothing is being written."""
        self._files.close()

    def _write(self, requests: Iterable[WriteRequest]) -> None:
        records: list[Record] = []
        hard_state: HardState | None = None
        dropped: Base | None = None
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
            # Term and vote first; the commit index as it was. That of the snapshot lies beyond this
            # log, or in a part of it that was never committed and that the snapshot replaces.
            commit_index = self._durable_commit_index
            self._files.write((replace(hard_state, commit_index=commit_index),))
        self._snapshots.save(received)
        base = Base(received.index, received.term, BaseKind.RESET)
        state = () if hard_state is None else (hard_state,)
        self._files.write((base, *request.entries, *state))
        self._durable_commit_index = received.index
        self._files.drop_segments(base)

    def _newest_snapshot(self, *, has_log: bool) -> RaftSnapshot:
        positions = self._snapshots.positions()
        if not positions:
            return RaftSnapshot()
        if not has_log:
            raise StorageCorrupt(f"the directory contains snapshots but no log. {REJOIN}")
        return self._snapshots.load(*positions[0])

    def _finish_install(self) -> None:
        """Drop a log that a crash kept although a snapshot was to replace it."""
        newest = self.newest_snapshot
        if newest.index <= self.base.index or self.term_at(newest.index) == newest.term:
            return
        base = Base(newest.index, newest.term, BaseKind.RESET)
        state = replace(self.hard_state, commit_index=newest.index)
        self._files.write((base, state))
        self._durable_commit_index = newest.index
        self.begin_at(EntryId(newest.term, newest.index))
        self.hard_state = state

    def _check_whole(self) -> None:
        if self.newest_snapshot.index < self.base.index:
            raise StorageCorrupt(
                f"the log begins after index {self.base.index}, but the newest snapshot is at "
                f"index {self.newest_snapshot.index}: the entries in between are missing. {REJOIN}"
            )
        if self.hard_state != EMPTY_HARD_STATE and self.hard_state.commit_index > self.last_index:
            raise StorageCorrupt(
                f"entries up to {self.hard_state.commit_index} were committed, but the log ends "
                f"at {self.last_index}. {REJOIN}"
            )


_JOIN_S = 30.0
"""Longest wait for the last sync when closing: a disk that takes longer is broken."""


class LogWriter:
    """Persists requests in the order in which they were submitted.

    ``on_written`` gets the requests that one sync made durable, in order; ``on_failed`` the error,
    once. Both are called in the writer's thread and hand over to the engine's.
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
        self._thread = threading.Thread(target=self._run, name="log-writer", daemon=True)
        self._thread.start()

    def submit(self, request: WriteRequest) -> None:
        """Queue a request. Returns at once."""
        with self._wake:
            if self._failure is not None:
                raise self._failure
            if self._is_closing:
                raise StorageFailed("the log's writer is closed; nothing more is written")
            self._waiting.append(request)
            self._wake.notify()

    def close(self) -> None:
        """Write what waits, mark the log as closed in order, and end the thread. Idempotent."""
        with self._wake:
            self._is_closing = True
            self._wake.notify()
        self._thread.join(_JOIN_S)
        if self._thread.is_alive():
            raise StorageFailed(
                f"the disk did not finish a write within {_JOIN_S} s; unacknowledged writes may "
                "be lost. Check the disk before starting the node again."
            )

    def _run(self) -> None:
        try:
            while batch := self._next_batch():
                self._log.persist(batch)
                self._on_written(batch)
            self._log.close()
        except StorageFailed as failure:
            with self._wake:
                self._failure = failure
            self._on_failed(failure)

    def _next_batch(self) -> list[WriteRequest]:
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
