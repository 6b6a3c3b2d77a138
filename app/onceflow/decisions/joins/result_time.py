"""The event time of the results of table-table joins.

An entry has the time of the record that last changed it. A pair has the later time of its two
entries. A deletion counts as a change for the result that it causes, and is then forgotten.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from onceflow.decisions.joins.stream_join import JoinKind, JoinSide
from onceflow.decisions.joins.table_join import ForeignKeyJoinActions, SubscriptionState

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
    after: ForeignKeyJoinActions,
) -> EntryTime:
    """Return the right side of a foreign-key join's result, as its left entry knows it.

    Args:
        left: the left side.
        before_ms: the time of the match at the last commit.
        response_ms: the time of the last response since then; None if there was none.
        before: the subscription state at the last commit.
        after: what the join does now.
    """
    if after.state is None:  # The former match counts only for a tombstone.
        return EntryTime(before_ms if after.pair is None else NO_TIME, None, None)
    if before is not None and before.status.is_pending:  # The left entry has caused this result.
        if left.now_ms == NO_TIME:
            response_ms = NO_TIME  # Its match may be old.
        elif response_ms is not None and after.state.right is None:
            # The response has the subscription's time, and the entry may have changed since.
            response_ms = left.now_ms
    return EntryTime(before_ms, response_ms, after.state.right)


def compute_result_time_ms(kind: JoinKind, left: EntryTime, right: EntryTime) -> int:
    """Return the time of a new result; `NO_TIME` unless a change of known time has caused it."""
    if left.change_ms in {None, NO_TIME} and right.change_ms in {None, NO_TIME}:
        return NO_TIME
    if left.row is None or right.row is None:
        # The result ended with the first deletion that it cannot survive, whatever has followed.
        deletions_ms = [
            max(side.change_ms, other.before_ms)
            for side, other, kept in ((left, right, JoinSide.RIGHT), (right, left, JoinSide.LEFT))
            if side.row is None and side.change_ms is not None and not kind.emits_unmatched(kept)
        ]
        if deletions_ms:
            return min(deletions_ms)
    return max(left.now_ms, right.now_ms)
