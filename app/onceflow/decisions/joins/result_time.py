"""The event time of the results of table-table joins.

An entry has the time of the record that last changed it. A pair has the later time of its two
entries. A tombstone has the time of the deletion, but is never older than the retracted pair.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from onceflow.decisions.joins.stream_join import JoinKind, JoinSide
from onceflow.decisions.joins.table_join import SubscriptionState

NO_TIME: Final = -1
"""Stands for an unknown event time, as in a Kafka record."""


class EntryTime(NamedTuple):
    """The event times of one side of a result.

    Fields:
        before_ms: the entry's time at the last commit; `NO_TIME` if it did not exist.
        change_ms: the time of its last change or deletion since then; None if there was none.
        row: its value now.
    """

    before_ms: int
    change_ms: int | None
    row: bytes | None

    @property
    def now_ms(self) -> int:
        return self.before_ms if self.change_ms is None else self.change_ms


def build_match_time(
    left: EntryTime,
    before_ms: int,
    response_ms: int | None,
    before: SubscriptionState | None,
    after: SubscriptionState | None,
) -> EntryTime:
    """Return the right side of a foreign-key join's result, as its left entry knows it.

    Args:
        left: the left side.
        before_ms: the time of the match at the last commit.
        response_ms: the time of the last response since then; None if there was none.
        before: the subscription state at the last commit.
        after: the subscription state now.
    """
    if after is None:  # The left entry has given up its match.
        return EntryTime(before_ms, left.change_ms, None)
    if left.now_ms == NO_TIME and before is not None and before.status.is_pending:
        response_ms = NO_TIME  # The left entry has caused this result, and its match may be old.
    return EntryTime(before_ms, response_ms, after.right)


def compute_result_time_ms(kind: JoinKind, left: EntryTime, right: EntryTime) -> int:
    """Return the time of a new result; `NO_TIME` unless a change of known time has caused it."""
    if left.change_ms in {None, NO_TIME} and right.change_ms in {None, NO_TIME}:
        return NO_TIME
    if left.row is None or right.row is None:
        # The result ended with the first deletion that it cannot survive, whatever has followed.
        deletions_ms = [
            side.change_ms
            for side, other in ((left, JoinSide.RIGHT), (right, JoinSide.LEFT))
            if side.row is None and side.change_ms is not None and not kind.emits_unmatched(other)
        ]
        if deletions_ms:
            return max(min(deletions_ms), left.before_ms, right.before_ms)
        if left.row is right.row:
            return max(left.now_ms, right.now_ms, left.before_ms, right.before_ms)
    return max(left.now_ms, right.now_ms)
