"""The offset backup, used after Kafka has deleted committed offsets, and what it proves."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from onceflow.decisions.commit.offset_metadata_codec import (
    CommitMarker,
    CommittedOffset,
    OffsetBackupRecord,
    OffsetBackupState,
    explain_lost_offsets,
    restore_offsets_from_backup,
)
from onceflow.decisions.commit.offset_tracking import (
    OwnedPartitionPosition,
    PendingTransaction,
    TransactionPurpose,
    advance_positions,
    build_commit_offsets,
    build_first_commit_positions,
    mark_positions_released,
)
from onceflow.decisions.commit.state_machine_events import PartitionStartPosition, RecordsDrained
from onceflow.errors import InvariantViolation
from onceflow.ids import CommitEpoch, Incarnation, Offset, Partition

P, Q = Partition("in", 0), Partition("in", 1)
OWN = Incarnation("w")
MARKER = CommitMarker(OWN, CommitEpoch(3))


def sent(positions, committed):
    return build_commit_offsets(
        PendingTransaction(TransactionPurpose.RECORDS, CommitEpoch(2), positions), OWN, committed
    )


@given(st.lists(st.tuples(st.integers(0, 2), st.integers(0, 2), st.booleans()), max_size=30))
def test_inv_kept_1_a_backup_marked_as_last_equals_the_committed_offset(epochs):
    """This holds for any progress and any backup times, judged only by the records that a reader
    sees.
    """
    committed, topic = {}, {}
    following = build_first_commit_positions(
        {each: PartitionStartPosition(Offset(0)) for each in (P, Q)}
    )
    for moves in [*epochs, None]:
        transaction = sent(following, committed)
        topic.update({each: at for each, at in transaction.items() if at.backup is not None})
        committed = following
        for partition, at in topic.items():
            assert not at.backup.is_last or at.offset == committed[partition].offset
        if moves is not None:
            offsets = {
                each: Offset(committed[each].offset + by)
                for each, by in zip((P, Q), moves, strict=False)
            }
            drained = RecordsDrained(
                CommitEpoch(1), offsets, has_effects=True, is_backup_due=moves[2]
            )
            following = advance_positions(committed, drained, set())
    released = sent(mark_positions_released(committed, {P, Q}), committed)
    assert all(at.backup == OffsetBackupState(at.offset, is_last=True) for at in released.values())


def test_an_epoch_writes_no_backup_for_partitions_without_records():
    committed = build_first_commit_positions(
        {each: PartitionStartPosition(Offset(3), attempts=2) for each in (P, Q)}
    )
    drained = RecordsDrained(CommitEpoch(1), {P: Offset(4), Q: Offset(3)}, has_effects=True)
    following = advance_positions(committed, drained, set())
    assert following[Q] is committed[Q]
    assert following[P].offset == 4
    assert following[P].attempts == 0


def test_inv_kept_1_a_partition_does_not_advance_without_updating_its_backup():
    moved = {
        P: OwnedPartitionPosition(Offset(5), backup=OffsetBackupState(Offset(4), is_last=True))
    }
    with pytest.raises(InvariantViolation, match="INV-KEPT-1"):
        sent(moved, moved)


def test_a_busy_partition_is_backed_up_only_at_periodic_checks():
    committed = build_first_commit_positions({P: PartitionStartPosition(Offset(0))})
    written = []
    for offset, is_look_due in [(1, False), (2, False), (3, True), (4, False), (4, True)]:
        drained = RecordsDrained(CommitEpoch(1), {P: Offset(offset)}, False, is_look_due)
        following = advance_positions(committed, drained, set())
        written.append(sent(following, committed)[P].backup)
        committed = following
    moving = [OffsetBackupState(Offset(each), is_last=False) for each in (1, 3, 4)]
    assert written == [moving[0], None, moving[1], None, moving[2]]


def test_deleted_offsets_are_restored_from_the_backup():
    kept = {
        P: OffsetBackupRecord("id", 5, MARKER.encode(), is_last=True),
        Q: OffsetBackupRecord("id", 7, MARKER.encode(), is_last=False),
        Partition("again", 0): OffsetBackupRecord("before", 9, MARKER.encode(), is_last=True),
    }
    found = restore_offsets_from_backup(kept, {"in": "id", "again": "now"})
    assert found == {P: CommittedOffset(Offset(5), MARKER), Q: CommittedOffset(None, MARKER)}
    assert "committed offsets of in[1]," in explain_lost_offsets(found)
    assert explain_lost_offsets({P: found[P], Q: CommittedOffset(None, None)}) is None
