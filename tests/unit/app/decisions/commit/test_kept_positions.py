"""What is kept of positions for when Kafka has deleted them, and what that proves."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from onceflow.decisions.commit.events import Drained, Start
from onceflow.decisions.commit.marker import (
    CommittedOffset,
    Kept,
    KeptPosition,
    Marker,
    recall,
    unknown,
)
from onceflow.decisions.commit.offset_tracking import (
    Claimed,
    EpochKind,
    PendingTransaction,
    claims,
    drained_positions,
    release,
    to_send,
)
from onceflow.errors import InvariantViolation
from onceflow.ids import CommitEpoch, Incarnation, Offset, Partition

P, Q = Partition("in", 0), Partition("in", 1)
OWN = Incarnation("w")
MARKER = Marker(OWN, CommitEpoch(3))


def sent(positions, committed):
    return to_send(PendingTransaction(EpochKind.RECORDS, CommitEpoch(2), positions), OWN, committed)


@given(st.lists(st.tuples(st.integers(0, 2), st.integers(0, 2), st.booleans()), max_size=30))
def test_inv_kept_1_what_was_kept_as_the_last_position_is_the_committed_one(epochs):
    """Whatever moves, and whenever it is looked: by records alone, as a reader sees them."""
    committed, topic = {}, {}
    following = claims({each: Start(Offset(0)) for each in (P, Q)})
    for moves in [*epochs, None]:
        transaction = sent(following, committed)
        topic.update({each: at for each, at in transaction.items() if at.kept is not None})
        committed = following
        for partition, at in topic.items():
            assert not at.kept.is_last or at.offset == committed[partition].offset
        if moves is not None:
            offsets = {
                each: Offset(committed[each].offset + by)
                for each, by in zip((P, Q), moves, strict=False)
            }
            drained = Drained(CommitEpoch(1), offsets, has_effects=True, is_look_due=moves[2])
            following = drained_positions(committed, drained, set())
    released = sent(release(committed, {P, Q}), committed)
    assert all(at.kept == Kept(at.offset, is_last=True) for at in released.values())


def test_an_epoch_leaves_the_partitions_alone_that_had_no_records():
    committed = claims({each: Start(Offset(3), attempts=2) for each in (P, Q)})
    drained = Drained(CommitEpoch(1), {P: Offset(4), Q: Offset(3)}, has_effects=True)
    following = drained_positions(committed, drained, set())
    assert following[Q] is committed[Q]
    assert following[P].offset == 4
    assert following[P].attempts == 0


def test_inv_kept_1_a_partition_does_not_move_on_in_silence():
    moved = {P: Claimed(Offset(5), kept=Kept(Offset(4), is_last=True))}
    with pytest.raises(InvariantViolation, match="INV-KEPT-1"):
        sent(moved, moved)


def test_a_busy_partition_is_kept_at_looks_alone():
    committed = claims({P: Start(Offset(0))})
    written = []
    for offset, is_look_due in [(1, False), (2, False), (3, True), (4, False), (4, True)]:
        drained = Drained(CommitEpoch(1), {P: Offset(offset)}, False, is_look_due)
        following = drained_positions(committed, drained, set())
        written.append(sent(following, committed)[P].kept)
        committed = following
    moving = [Kept(Offset(each), is_last=False) for each in (1, 3, 4)]
    assert written == [moving[0], None, moving[1], None, moving[2]]


def test_deleted_offsets_are_recalled_as_they_were():
    kept = {
        P: KeptPosition("id", 5, MARKER.encode(), is_last=True),
        Q: KeptPosition("id", 7, MARKER.encode(), is_last=False),
        Partition("again", 0): KeptPosition("before", 9, MARKER.encode(), is_last=True),
    }
    found = recall(kept, {"in": "id", "again": "now"})
    assert found == {P: CommittedOffset(Offset(5), MARKER), Q: CommittedOffset(None, MARKER)}
    assert "committed offsets of in[1]," in unknown(found)
    assert unknown({P: found[P], Q: CommittedOffset(None, None)}) is None
