"""Joins of two tables: the result of a row and its partner, and when it is sent again.

With equal keys both rows are at hand. With a foreign key the partner may be on another worker. So
the left row asks for it, and gets an answer at once and at each change, until it asks for another
row. An answer names its question, so that answers to earlier questions are dropped.

Rows are bytes as they are stored, None for a missing row.
"""

from __future__ import annotations

from enum import StrEnum
from typing import NamedTuple

from onceflow.decisions.joins.stream_join import JoinKind, Side


class Pair(NamedTuple):
    """Two rows that belong together; None stands for a missing partner."""

    left: bytes | None
    right: bytes | None


def pair_of(kind: JoinKind, left: bytes | None, right: bytes | None) -> Pair | None:
    """Return the result of two rows; None if they have none."""
    if left is None:
        is_shown = right is not None and kind.keeps(Side.RIGHT)
    else:
        is_shown = right is not None or kind.keeps(Side.LEFT)
    return Pair(left, right) if is_shown else None


class Change(NamedTuple):
    """A row at the last commit, and at the end of the epoch."""

    before: bytes | None
    now: bytes | None


class Question(NamedTuple):
    """The right row that a left row asks for.

    Fields:
        key: of the right row.
        number: the partition that has it.
        version: the offset of the record that made the left row ask for it.
    """

    key: bytes
    number: int
    version: int


class Answer(StrEnum):
    """The state of a question."""

    FIRST = "first"
    """Not answered yet, and no result was sent for the left row."""
    NEXT = "next"
    """Not answered yet; the result of an earlier question stands until then."""
    MISSING = "missing"
    """The right row does not exist."""
    FOUND = "found"
    """The right row exists."""

    @property
    def is_awaited(self) -> bool:
        """Whether the answer is still to come."""
        return self in {Answer.FIRST, Answer.NEXT}


class Asked(NamedTuple):
    """The question of a left row, and its answer."""

    question: Question
    answer: Answer
    right: bytes | None = None


class Step(NamedTuple):
    """The effects of an epoch on a left row.

    Fields:
        asked: the question to store; None if the row asks for nothing.
        left: the question that the row no longer asks.
        is_new: whether the question is new.
        is_sent: whether the result is sent.
        pair: the result; None withdraws the last one.
    """

    asked: Asked | None
    left: Question | None = None
    is_new: bool = False
    is_sent: bool = False
    pair: Pair | None = None


def step(
    kind: JoinKind,
    row: bytes | None,
    question: Question | None,
    before: Asked | None,
    now: Asked | None,
    stood: Pair | None,
) -> Step:
    """Return the effects on a left row that has changed, or got an answer.

    Args:
        kind: inner or left.
        row: the left row.
        question: the one that it has to ask; None without a row or a foreign key.
        before: its question at the last commit.
        now: the same, with the answers of this epoch.
        stood: the last result, see `last_sent`; None if there is none.
    """
    if question is None:
        asked = None
    elif now is not None and now.question.key == question.key:
        asked = now
    else:
        asked = Asked(question, Answer.FIRST if stood is None else Answer.NEXT)
        return Step(asked, None if before is None else before.question, is_new=True)
    left = before.question if before is not None and asked is None else None
    if asked is not None and asked.answer.is_awaited:
        return Step(asked, left)
    pair = pair_of(kind, row, None if asked is None else asked.right)
    return Step(asked, left, is_sent=pair != stood, pair=pair)


STALE = Pair(None, None)
"""Stands for a result that exists, but is not known."""


def last_sent(kind: JoinKind, row: bytes | None, asked: Asked | None) -> Pair | None:
    """Return the result of a left row at the last commit, by its question at that time."""
    if asked is None:
        return pair_of(kind, row, None)
    if asked.answer is Answer.FIRST:
        return None
    if asked.answer is Answer.NEXT:
        return STALE
    return pair_of(kind, row, asked.right)


Stretch = tuple[bytes, bytes]
"""A range of keys: the first one, and the first one behind the range."""


def told_again(left: tuple[Stretch, ...], everyone: Stretch) -> tuple[Stretch, ...]:
    """Return the left rows that still have to get a change, if some have not got the last one yet.

    The order goes on from there, and comes round. Otherwise, if a row changes all the time, the
    rows at the end would never get an answer.
    """
    if not left:
        return (everyone,)
    place = left[0][0]
    stretches = (place, everyone[1]), (everyone[0], place)
    return tuple([each for each in stretches if each[0] < each[1]])
