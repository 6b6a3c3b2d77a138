"""A replica's Raft log: the durable entries, followed by the entries not yet on disk.

``RaftLog`` presents both parts as one sequence, and holds the commit index. The commit
index never decreases and never exceeds the last index. The module ``replication`` decides
when a leader may advance the commit index.

``StableLog`` is the engine's read-only interface to the durable part. To write, the engine
hands entries, hard state and snapshots to its caller. Reads must not block for long, so
recent entries should be kept in memory. There is an in-memory implementation for tests and
simulation, and an implementation with segment files.

``UnstableLog`` buffers new entries, and any snapshot from the leader, until the log writer
reports that they are durable. A new leader may replace entries while they are being
written. The writer's report then carries the term of the old entries, and is ignored.

``AppliedIndexTracker`` tracks which committed entries were handed to the state machine,
and which were applied. It limits the total size of the entries that were handed over but
not yet applied, so that a slow state machine is not flooded.

The functions implement the log checks of AppendEntries and RequestVote (Raft paper, 5.3
and 5.4.1). An append is accepted only if the log contains the entry just before the new
entries. Only conflicting entries are replaced, so that a delayed append does not delete
newer entries. Log positions are compared by term and then by index.

This module must not import anything that does I/O.
"""

from __future__ import annotations

from typing import Protocol

from onceflow_consensus.errors import invariant
from onceflow_consensus.raft.confchange import MembershipConfiguration
from onceflow_consensus.raft.messages import (
    Entry,
    EntryId,
    HardState,
    LogIndex,
    RaftSnapshot,
    Term,
    encoded_bytes,
    truncate_entries_to_size,
)


class StableLog(Protocol):
    """The durable part of a replica's log, contiguous from ``first_index`` to ``last_index``.

    Entries below ``first_index`` have been replaced by a snapshot. An empty log has
    ``last_index == first_index - 1``.

    The engine may read any entry above ``ReplicaStatus.applied_index``. So an implementation
    may drop an entry only after the engine has been notified that the entry was applied.
    """

    @property
    def first_index(self) -> LogIndex:
        """The index of the first entry that is not compacted."""
        ...

    @property
    def last_index(self) -> LogIndex:
        """The index of the last stored entry."""
        ...

    def initial_state(self) -> tuple[HardState, MembershipConfiguration]:
        """Return the stored state with which a replica restarts.

        The first value holds the term, vote and commit index. The second value is the cluster
        membership as of the snapshot.
        """
        ...

    def term_at(self, index: LogIndex) -> Term | None:
        """Return the term at ``index``, or None outside ``[first_index - 1, last_index]``."""
        ...

    def entries(self, low: LogIndex, high: LogIndex, max_bytes: int) -> tuple[Entry, ...]:
        """Return the entries from index ``low`` up to, but not including, ``high``.

        The result is limited to ``max_bytes``, but always has at least one entry. The engine
        requests only indices from ``first_index`` to ``last_index``.
        """
        ...

    def latest_snapshot(self) -> RaftSnapshot | None:
        """Return the newest snapshot, or None if none is available."""
        ...


class InMemoryEntries:
    """Log entries that are held in memory, with the read methods of ``StableLog``.

    Attributes:
        base: the index and term of the entry just before the first stored entry. That entry itself
            has been dropped.
    """

    def __init__(self, base: EntryId) -> None:
        self._base = base
        self._entries: list[Entry] = []

    @property
    def base(self) -> EntryId:
        """The index and term of the last dropped entry. The stored entries start after it."""
        return self._base

    @property
    def first_index(self) -> LogIndex:
        return self._base.index + 1

    @property
    def last_index(self) -> LogIndex:
        return self._base.index + len(self._entries)

    def term_at(self, index: LogIndex) -> Term | None:
        if index == self._base.index:
            return self._base.term
        position = index - self._base.index - 1
        return self._entries[position].term if 0 <= position < len(self._entries) else None

    def entries(self, low: LogIndex, high: LogIndex, max_bytes: int) -> tuple[Entry, ...]:
        first = self.first_index
        invariant(
            first <= low <= high <= self.last_index + 1,
            "INV-RAFT-14: only entries that are there are read",
            low=low,
            high=high,
        )
        return truncate_entries_to_size(tuple(self._entries[low - first : high - first]), max_bytes)

    def put(self, entries: tuple[Entry, ...]) -> None:
        """Store entries at their indices, replacing all old entries from the first new index on.

        Entries that a snapshot already covers (up to ``self.base``) are skipped.
        """
        if entries and entries[0].index == self.last_index + 1:
            # Fast path: the entries continue the log.
            self._entries.extend(entries)
            return
        new = [entry for entry in entries if entry.index > self._base.index]
        if not new:
            return
        invariant(
            new[0].index <= self.last_index + 1,
            "INV-RAFT-12: the log has no holes",
            first=new[0].index,
            last_index=self.last_index,
        )
        del self._entries[new[0].index - self.first_index :]
        self._entries.extend(new)

    def compact_to(self, base: EntryId) -> None:
        """Drop the entries up to and including ``base``, unless they are already dropped."""
        if base.index >= self._base.index:
            del self._entries[: base.index - self._base.index]
            self._base = base

    def reset_to(self, base: EntryId) -> None:
        """Drop all entries, because a snapshot has replaced the log.

        ``base`` is the last entry that the snapshot covers. The log continues after it.
        """
        self._base = base
        self._entries = []


class UnstableLog:
    """A buffer for the log entries and the snapshot that are not yet durable.

    Attributes:
        offset: the index of the first buffered entry. Earlier entries are durable, or are covered
            by the snapshot.
        in_progress_offset: the index of the first entry that has not been passed to the log writer.
            Invariant: ``offset <= in_progress_offset <= offset + len(entries)``.
    """

    def __init__(self, offset: LogIndex) -> None:
        self.offset = offset
        self.in_progress_offset = offset
        self.entries: list[Entry] = []
        self.raft_snapshot: RaftSnapshot | None = None
        self.is_snapshot_in_progress = False

    def last_index(self) -> LogIndex | None:
        """Return the index of the last buffered entry, or of the buffered snapshot.

        Return None if the buffer is empty.
        """
        if self.entries:
            return self.offset + len(self.entries) - 1
        return self.raft_snapshot.index if self.raft_snapshot is not None else None

    @property
    def last_id(self) -> EntryId:
        """The term and index of the last buffered entry, or zeros if no entry is buffered."""
        if not self.entries:
            return EntryId()
        return EntryId(self.entries[-1].term, self.entries[-1].index)

    def term_at(self, index: LogIndex) -> Term | None:
        """Return the term of the buffered entry or snapshot at ``index``, or None if absent."""
        position = index - self.offset
        if 0 <= position < len(self.entries):
            return self.entries[position].term
        received = self.raft_snapshot
        if received is not None and position < 0 and received.index == index:
            return received.term
        return None

    def next_entries(self) -> tuple[Entry, ...]:
        """Return the entries that have not yet been passed to the log writer."""
        return tuple(self.entries[self.in_progress_offset - self.offset :])

    def next_snapshot_to_write(self) -> RaftSnapshot | None:
        """Return the buffered snapshot if it still needs to be passed to the log writer."""
        return None if self.is_snapshot_in_progress else self.raft_snapshot

    def mark_write_in_progress(self) -> None:
        """Mark all buffered entries, and any buffered snapshot, as passed to the log writer."""
        self.in_progress_offset = self.offset + len(self.entries)
        self.is_snapshot_in_progress = self.raft_snapshot is not None

    def stable_to(self, written: EntryId) -> None:
        """Drop the entries up to ``written`` from this buffer, because they are now durable."""
        # A new leader may have replaced the entry during the write.
        position = written.index - self.offset
        if not 0 <= position < len(self.entries):
            return
        if self.entries[position].term != written.term:
            return
        del self.entries[: position + 1]
        self.offset = written.index + 1
        self.in_progress_offset = max(self.in_progress_offset, self.offset)

    def mark_snapshot_durable(self, index: LogIndex) -> None:
        """Drop the snapshot from this buffer, because it is now durable.

        Do nothing unless the buffered snapshot has the given ``index``.
        """
        if self.raft_snapshot is not None and self.raft_snapshot.index == index:
            self.raft_snapshot = None
            self.is_snapshot_in_progress = False

    def restore(self, received: RaftSnapshot) -> None:
        """Discard all buffered entries, and buffer the snapshot ``received`` in their place."""
        self.offset = received.index + 1
        self.in_progress_offset = self.offset
        self.entries = []
        self.raft_snapshot = received
        self.is_snapshot_in_progress = False

    def truncate_and_append(self, entries: tuple[Entry, ...]) -> None:
        """Delete the entries from index ``entries[0].index`` on, then append ``entries``."""
        first = entries[0].index
        invariant(
            first <= self.offset + len(self.entries),
            "INV-RAFT-12: the log has no holes",
            first=first,
            end=self.offset + len(self.entries),
        )
        if first <= self.offset:
            # Everything held here is replaced, and perhaps entries that are durable already: they
            # are overwritten when these become durable.
            self.entries = list(entries)
            self.offset = first
            self.in_progress_offset = first
            return
        del self.entries[first - self.offset :]
        self.entries.extend(entries)
        self.in_progress_offset = min(self.in_progress_offset, first)

    def slice(self, low: LogIndex, high: LogIndex) -> tuple[Entry, ...]:
        """Return the entries in ``[low, high)``. All of them must be in this buffer."""
        return tuple(self.entries[low - self.offset : high - self.offset])


class RaftLog:
    """A replica's whole log, both durable and not yet durable, with its commit index.

    Attributes:
        commit_index: the highest index that is known to be committed. A leader advances it by
            counting acknowledgements. A follower takes it from the leader's messages or from a
            snapshot. Invariant: it never decreases, and never exceeds ``last_index``.
    """

    def __init__(self, stable: StableLog) -> None:
        self.stable = stable
        self.unstable = UnstableLog(stable.last_index + 1)
        self.commit_index: LogIndex = stable.first_index - 1

    @property
    def first_index(self) -> LogIndex:
        """The index of the first entry that is not compacted."""
        received = self.unstable.raft_snapshot
        return received.index + 1 if received is not None else self.stable.first_index

    @property
    def last_index(self) -> LogIndex:
        """The index of the last entry, whether it is durable or not."""
        unstable_last = self.unstable.last_index()
        return self.stable.last_index if unstable_last is None else unstable_last

    @property
    def last_id(self) -> EntryId:
        """The term and index of the last entry; both zero for a new log."""
        index = self.last_index
        term = self.term_at(index)
        invariant(term is not None, "INV-RAFT-12: the last entry's term is known", index=index)
        return EntryId(term or 0, index)

    def term_at(self, index: LogIndex) -> Term | None:
        """Return the term at ``index``, or None if it is compacted or beyond the log."""
        unstable = self.unstable
        term = unstable.term_at(index)
        # The stable part counts only below the tail, and not at all once a snapshot replaces it.
        if term is not None or index >= unstable.offset or unstable.raft_snapshot is not None:
            return term
        return self.stable.term_at(index)

    def matches(self, entry_id: EntryId) -> bool:
        """Return whether the log contains an entry with this term and index."""
        return self.term_at(entry_id.index) == entry_id.term

    def entries_from(self, index: LogIndex, max_bytes: int) -> tuple[Entry, ...]:
        """Return the entries from ``index`` on, limited to ``max_bytes`` in total.

        The first entry may exceed the limit; see `truncate_entries_to_size`.
        """
        unstable = self.unstable
        if index >= unstable.offset:
            return truncate_entries_to_size(
                tuple(unstable.entries[index - unstable.offset :]), max_bytes
            )
        return self.slice(index, self.last_index + 1, max_bytes)

    def slice(self, low: LogIndex, high: LogIndex, max_bytes: int) -> tuple[Entry, ...]:
        """Return the entries in ``[low, high)``, limited to ``max_bytes`` in total.

        The first entry may exceed the limit; see `truncate_entries_to_size`.
        """
        first_index, last_index = self.first_index, self.last_index
        invariant(
            first_index <= low <= high <= last_index + 1,
            "INV-RAFT-14: only entries that are there are read",
            low=low,
            high=high,
            first_index=first_index,
            last_index=last_index,
        )
        offset = self.unstable.offset
        if low >= offset:
            return truncate_entries_to_size(self.unstable.slice(low, high), max_bytes)
        cut = min(high, offset)
        durable = self.stable.entries(low, cut, max_bytes)
        if high <= offset or len(durable) < cut - low:
            return durable
        used_bytes = encoded_bytes(durable)
        if used_bytes >= max_bytes:
            return durable
        rest = truncate_entries_to_size(self.unstable.slice(offset, high), max_bytes - used_bytes)
        if len(rest) == 1 and used_bytes + encoded_bytes(rest) > max_bytes:
            return durable
        return durable + rest

    def append(self, entries: tuple[Entry, ...]) -> LogIndex:
        """Store entries at their indices, and return the log's new last index.

        If the first new entry has index 7, for example, all existing entries with index 7 or
        higher are deleted first.
        """
        if not entries:
            return self.last_index
        invariant(
            entries[0].index > self.commit_index,
            "INV-RAFT-3: a committed entry is never replaced",
            first=entries[0].index,
            commit_index=self.commit_index,
        )
        self.unstable.truncate_and_append(entries)
        return entries[-1].index

    def commit_to(self, index: LogIndex) -> bool:
        """Advance the commit index to ``index``, and return whether it advanced.

        The commit index never moves backward.
        """
        if index <= self.commit_index:
            return False
        invariant(
            index <= self.last_index,
            "INV-RAFT-2: what is committed is in the log; was it truncated, damaged or replaced?",
            index=index,
            last_index=self.last_index,
        )
        self.commit_index = index
        return True

    def latest_snapshot(self) -> RaftSnapshot | None:
        """Return the newest snapshot, durable or not, or None if none is available."""
        return self.unstable.raft_snapshot or self.stable.latest_snapshot()

    def restore(self, received: RaftSnapshot) -> None:
        """Replace the whole log with a snapshot."""
        invariant(
            received.index > self.commit_index,
            "INV-RAFT-2: the commit index never goes back",
            snapshot_index=received.index,
            commit_index=self.commit_index,
        )
        self.commit_index = received.index
        self.unstable.restore(received)


def is_contiguous(previous: EntryId, entries: tuple[Entry, ...], term: Term) -> bool:
    """Return whether ``entries`` can validly follow the entry ``previous``.

    The indices must have no gaps. The terms must never decrease, and must not exceed ``term``.
    """
    index, last_term = previous.index, previous.term
    for entry in entries:
        if entry.index != index + 1 or entry.term < last_term:
            return False
        index, last_term = entry.index, entry.term
    return last_term <= term


def append_from_leader(
    log: RaftLog, previous: EntryId, entries: tuple[Entry, ...], commit_index: LogIndex
) -> LogIndex | None:
    """Append the entries that a leader sent, and advance the commit index.

    Returns:
        The index up to which the local log is now known to match the leader's log. The local log
        may have further entries, but those may differ from the leader's. None if the local log
        lacks the entry ``previous``.
    """
    if not log.matches(previous):
        return None
    proven_index = previous.index + len(entries)
    conflict = find_conflict(log, entries)
    if conflict:
        invariant(
            conflict > log.commit_index,
            "INV-RAFT-3: a leader's log holds every committed entry",
            conflict=conflict,
            commit_index=log.commit_index,
        )
        log.append(entries[conflict - previous.index - 1 :])
    log.commit_to(min(commit_index, proven_index))
    return proven_index


def find_conflict(log: RaftLog, entries: tuple[Entry, ...]) -> LogIndex:
    """Return the log index of the first of ``entries`` that ``log`` does not contain.

    The log contains an entry if it has the same term at the same index. Return 0 if the log
    contains all of the entries.
    """
    for entry in entries:
        if log.term_at(entry.index) != entry.term:
            return entry.index
    return 0


def find_conflict_by_term(log: RaftLog, index: LogIndex, term: Term) -> EntryId:
    """Return the last entry at or before ``index`` whose term is at most ``term``.

    After a rejected append, two replicas must find the point at which their logs still match.
    This search skips all entries with a later term at once, instead of needing one round trip
    per entry.

    The result is the entry's term and index. If the backward search reaches an index that is
    not in the log, the result is that index with term 0.
    """
    while index > 0:
        own_term = log.term_at(index)
        if own_term is None:
            return EntryId(0, index)
        if own_term <= term:
            return EntryId(own_term, index)
        index -= 1
    return EntryId(0, 0)


def is_up_to_date(log: RaftLog, candidate: EntryId) -> bool:
    """Return whether a candidate's log is at least as up to date as ``log``.

    ``candidate`` has the term and index of the candidate's last entry. See the Raft paper, 5.4.1.
    """
    own = log.last_id
    return (candidate.term, candidate.index) >= (own.term, own.index)


class AppliedIndexTracker:
    """Tracks how far the state machine has applied the log.

    Attributes:
        applied_index: the last entry that has been applied. It advances when the driver reports
            applied entries or a snapshot.
        applying_index: the last entry that has been passed to the state machine. Invariant:
            ``applied_index <= applying_index <= log.commit_index``.
    """

    def __init__(self, log: RaftLog, max_bytes: int) -> None:
        self._log = log
        self._max_bytes = max_bytes
        self._applying_bytes = 0
        self._is_paused = False
        self.applied_index: LogIndex = log.commit_index
        self.applying_index: LogIndex = log.commit_index

    def has_next(self, *, allow_unstable: bool) -> bool:
        """Return whether there are committed entries that may be applied now.

        With ``allow_unstable``, entries count even if they are not on the local disk yet.
        """
        if self._is_paused or self._log.unstable.raft_snapshot is not None:
            return False
        return self.applying_index < self._get_last_appliable_index(allow_unstable=allow_unstable)

    def next_entries(self, *, allow_unstable: bool) -> tuple[Entry, ...]:
        if not self.has_next(allow_unstable=allow_unstable):
            return ()
        end = self._get_last_appliable_index(allow_unstable=allow_unstable) + 1
        left_bytes = self._max_bytes - self._applying_bytes
        return self._log.slice(self.applying_index + 1, end, left_bytes)

    def mark_applying(self, index: LogIndex, entry_bytes: int, *, allow_unstable: bool) -> None:
        """Record that the entries up to ``index`` were passed to the state machine.

        ``entry_bytes`` is their size. The tracker limits how many bytes are passed on but not yet
        applied. ``allow_unstable`` lets entries be applied before they are on the local disk.
        """
        invariant(
            self.applying_index <= index <= self._log.commit_index,
            "INV-RAFT-4: only committed entries are applied, in order",
            index=index,
            applying_index=self.applying_index,
            commit_index=self._log.commit_index,
        )
        self.applying_index = index
        self._applying_bytes += entry_bytes
        appliable = self._get_last_appliable_index(allow_unstable=allow_unstable)
        self._is_paused = self._applying_bytes >= self._max_bytes or index < appliable

    def applied_to(self, index: LogIndex, entry_bytes: int) -> None:
        """Record that the state machine has applied the entries up to ``index``.

        ``entry_bytes`` is their size, which no longer counts toward the limit on unapplied bytes.
        """
        invariant(
            self.applied_index <= index <= self._log.commit_index,
            "INV-RAFT-4: what is applied is committed, and never taken back",
            index=index,
            applied_index=self.applied_index,
            commit_index=self._log.commit_index,
        )
        self.applied_index = index
        self.applying_index = max(self.applying_index, index)
        self._applying_bytes = max(0, self._applying_bytes - entry_bytes)
        self._is_paused = self._applying_bytes >= self._max_bytes

    def _get_last_appliable_index(self, *, allow_unstable: bool) -> LogIndex:
        if allow_unstable:
            return self._log.commit_index
        return min(self._log.commit_index, self._log.unstable.offset - 1)
