"""Who answers a question about a row: this worker at once, after a proof, or another one.

A *strong* answer has every commit that ended before the question came, as if there were one copy of
the row (linearizable, per key). It needs a proof, because a worker that stood still may have lost
its partition without knowing. The proof is the marker of the partition, read from Kafka after the
question came, and stable, that is at a moment when no transaction with that partition is open:

- Each commit replaces the marker, in the transaction of the commit. A commit that had ended before
  the question is therefore seen by the reading; one whose end is still being written into Kafka
  holds the reading back. A latest reading proves nothing: it may miss such a commit.
- If the marker names this worker and an epoch that its store has, the store has that commit, and
  all before it: it was restored from the earlier owners' changelogs, behind a fence.
- What the store gets until it is read are further commits of this worker. They ended after the
  question came, and may be seen or not.

A lease would save the reading, and be wrong on a machine whose clock stands still. An own commit
that began after the question proves the same, but when records are rare there is none.

One reading proves this for all questions that came before it began. The present transaction of a
worker is the only one that can be committed and not be in its store yet.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum, StrEnum, auto

from onceflow.decisions.commit.marker import Handover, Marker
from onceflow.ids import CommitEpoch, Incarnation


class Read(StrEnum):
    """What an answer promises."""

    STRONG = "strong"
    """It has every commit that ended before the question."""
    WEAK = "weak"
    """It is committed, and comes from the last known owner."""
    EVENTUAL = "eventual"
    """It was committed once; it may come from any copy, and has its age."""


class Way(Enum):
    """What a worker does with a question about a partition."""

    ANSWER = auto()
    PROVE = auto()
    """Answer once it is proven that the partition is still this worker's."""
    PASS_ON = auto()
    WAIT = auto()
    """Nobody is known to have the partition: it changes hands."""
    REFUSE = auto()
    """Another worker passed the question on, and this one does not have the partition."""


@dataclass(frozen=True, slots=True)
class Standing:
    """What a worker knows about a partition of a table.

    Attributes:
        is_here: whether its store is open and restored here.
        has_copy: whether there is another copy here, which may be behind.
        has_owner: whether another worker is known to have it.
        was_passed_on: whether another worker asks, in place of a client.
    """

    is_here: bool
    has_copy: bool = False
    has_owner: bool = False
    was_passed_on: bool = False


def way_of(read: Read, at: Standing) -> Way:
    """Return what to do with a question. It is passed on once, and so never goes in a circle."""
    if at.is_here:
        return Way.PROVE if read is Read.STRONG else Way.ANSWER
    if at.has_copy and read is Read.EVENTUAL:
        return Way.ANSWER
    if at.was_passed_on:
        return Way.REFUSE
    return Way.PASS_ON if at.has_owner else Way.WAIT


class Proof(Enum):
    """What a stable marker proves to the worker that has the partition open."""

    OURS = auto()
    """The store has every commit up to the reading."""
    UNAPPLIED = auto()
    """The last commit is this worker's, and on its way into the store."""
    OTHERS = auto()
    """Another worker has the partition."""
    NOBODYS = auto()
    """It was released, or never claimed."""


def judge(marker: Marker | None, own: Incarnation, present: CommitEpoch) -> Proof:
    """Return what the marker of a partition proves to a worker that has its store open.

    Args:
        marker: the one that a stable reading returned, which began after the question came.
        own: the incarnation of the worker.
        present: its latest transaction, the only one that may be committed and not in the store.
    """
    if marker is None or marker.released is not Handover.HELD:
        return Proof.NOBODYS
    if marker.incarnation != own:
        return Proof.OTHERS
    return Proof.UNAPPLIED if marker.is_of(own, present) else Proof.OURS


def left_to_ask(
    asked: int, partitions: Iterable[int], *, has_rows: bool, is_scattered: bool
) -> list[int]:
    """Return the partitions that may have further rows of a key.

    A row lies where the record lay that wrote it. Most tables have the keys of their records, so
    that the first partition has the row, and no other one.

    Args:
        asked: the partition that the key itself chooses; it has answered.
        partitions: all partitions of the table.
        has_rows: whether it had a row.
        is_scattered: whether a row of the table was seen in another partition than its key's.
    """
    if has_rows and not is_scattered:
        return []
    return [number for number in partitions if number != asked]
