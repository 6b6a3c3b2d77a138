"""Selects the partitions whose offsets and commit markers a transaction writes (INV-EPOCH-5).

A *partial* commit writes the partitions that it changes, those that the previous commit changed,
and at least one. A change is one of the offset, attempt count, watermark, sort state or backup. All
other commits are *full*:

- every commit of a worker that has a two-phase sink, or no offset backup;
- a claim, a release, and any other commit that writes a final backup;
- the first commit after an abort, or with a new producer or group membership;
- the first commit after each periodic backup check, and one that the engine requests.

**A read returns what it would return if all commits were full, except for epoch numbers.** That is
the reason for repeating the previous changes. A worker alternates between two producers, so Kafka
may show a transaction before its predecessor. It cannot show it before any earlier one, because a
producer's transaction begins only when its last one is complete. So readers of offsets, owners,
watermarks and sort states need no rule of their own.

These mechanisms depend on more than the values:

- *Takeover.* A stable read does not wait for a transaction that omits the partition. But the claim
  has named the owner in its marker, so the next owner fences it, which ends that transaction. If
  the fenced worker replaces its producer, its next commit is full, and the group rejects it.
- *Unknown outcomes.* Only a written partition shows the outcome. A worker that has lost all of
  those takes over the others again, because a timer may have changed their state.
- *Two-phase recovery* takes the last sink transaction from any one marker, so it gets full commits.
- *Strong reads* cannot see from a marker that the store lags. They wait for the commit in progress
  instead (`decisions.query_routing`).
- *A savepoint's cut* needs every commit to change a marker, which the epoch number does.
- *Expiry.* Kafka may count the age of each offset separately. A worker's offsets differ in age by
  at most one backup interval, and the backup restores a missing one, or proves its loss. That
  interval also keeps a marker's epoch number, which wraps around, from matching a later one.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from onceflow.decisions.commit.offset_tracking import (
    OwnedPartitionPosition,
    PendingTransaction,
    TransactionPurpose,
    has_new_final_backup,
)
from onceflow.ids import CommitEpoch, Partition


class OffsetSelector:
    """Applies the rule to the consecutive transactions of one worker.

    Attributes:
        marker_epochs: The number of the last committed transaction that wrote each partition.
    """

    def __init__(self, *, has_two_phase_sinks: bool) -> None:
        self._is_always_full = self._is_full_due = has_two_phase_sinks
        self._changing = self._last_changed = frozenset[Partition]()
        self.marker_epochs: dict[Partition, CommitEpoch] = {}

    def request_full_commit(self) -> None:
        """Make the next transaction that is passed to `omit_unchanged` write all partitions."""
        self._is_full_due = True

    def omit_unchanged(
        self, pending: PendingTransaction, committed: Mapping[Partition, OwnedPartitionPosition]
    ) -> PendingTransaction:
        """Return ``pending`` with the partitions that it need not write."""
        is_full, self._is_full_due = self._is_full_due, self._is_always_full
        owned = frozenset(pending.positions)
        if pending.kind is not TransactionPurpose.RECORDS:
            self._changing = owned
            return pending
        # Every change replaces the position. Equality would ignore the watermark.
        changed = {p: at for p, at in pending.positions.items() if at is not committed[p]}
        self._changing = pending.new_sort_states.union(changed)
        if is_full or has_new_final_backup(changed, committed):
            return pending
        written = (self._changing | self._last_changed) & owned
        return replace(pending, omitted=owned - (written or {min(owned)}))

    def on_committed(self, pending: PendingTransaction) -> None:
        """Record that Kafka has committed the last result of `omit_unchanged`."""
        self._last_changed = self._changing
        self.marker_epochs |= dict.fromkeys(pending.written, pending.commit_epoch)
