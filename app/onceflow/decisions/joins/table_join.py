"""Computes the results of table-table joins, and decides when to emit them.

With equal keys, both entries are local. With a foreign key, the match may be on another worker. The
left entry then subscribes to it, and gets a response immediately and on every change, until it
subscribes to another key. A response identifies its subscription, so that responses to earlier
subscriptions are dropped.

Entries are the stored bytes, or None if missing.
"""

from __future__ import annotations

from enum import StrEnum
from typing import NamedTuple

from onceflow.decisions.joins.stream_join import JoinKind, JoinSide


class JoinedPair(NamedTuple):
    """The left and right values of a join result; None if that side has no match."""

    left: bytes | None
    right: bytes | None


def join_values(kind: JoinKind, left: bytes | None, right: bytes | None) -> JoinedPair | None:
    """Return the join result for two values, or None if the join type yields none."""
    if left is None:
        has_result = right is not None and kind.emits_unmatched(JoinSide.RIGHT)
    else:
        has_result = right is not None or kind.emits_unmatched(JoinSide.LEFT)
    return JoinedPair(left, right) if has_result else None


class TableValueChange(NamedTuple):
    """An entry's value at the last commit and at the end of the current epoch."""

    before: bytes | None
    now: bytes | None


class ForeignKeySubscription(NamedTuple):
    """A left table entry's request for updates of one key of the right table.

    Fields:
        key: the key in the right table.
        partition_number: the partition that holds that key.
        version: the offset of the record that caused the subscription.
    """

    key: bytes
    partition_number: int
    version: int


class SubscriptionResponseStatus(StrEnum):
    """Whether and how the right table has responded to a foreign-key subscription."""

    FIRST = "first"
    """No response yet, and no result has been emitted for the left entry."""
    NEXT = "next"
    """No response has arrived yet. The previously emitted join result is still valid."""
    MISSING = "missing"
    """The response says that the right table has no entry for the key."""
    FOUND = "found"
    """The response contains the right table's entry for the key."""

    @property
    def is_pending(self) -> bool:
        """Whether the response has yet to arrive."""
        return self in {SubscriptionResponseStatus.FIRST, SubscriptionResponseStatus.NEXT}


class SubscriptionState(NamedTuple):
    """The stored foreign-key subscription of a left table entry.

    It includes the status of the response and the value from the right table.
    """

    subscription: ForeignKeySubscription
    status: SubscriptionResponseStatus
    right: bytes | None = None


class ForeignKeyJoinActions(NamedTuple):
    """The actions that a foreign-key join takes for one left entry in an epoch.

    Fields:
        state: the subscription state to store; None if the entry has no subscription.
        cancelled: the subscription to cancel, if any.
        is_new: whether the subscription is new.
        is_sent: whether the result must be emitted.
        pair: the result; None retracts the previous result.
    """

    state: SubscriptionState | None
    cancelled: ForeignKeySubscription | None = None
    is_new: bool = False
    is_sent: bool = False
    pair: JoinedPair | None = None


def plan_foreign_key_join_actions(
    kind: JoinKind,
    row: bytes | None,
    subscription: ForeignKeySubscription | None,
    before: SubscriptionState | None,
    now: SubscriptionState | None,
    last_result: JoinedPair | None,
) -> ForeignKeyJoinActions:
    """Decide what a foreign-key join does for one entry of the left table.

    The entry has either changed, or received a response from the right table.

    Args:
        kind: inner or left.
        row: the left entry.
        subscription: the subscription that it needs; None without an entry or a foreign key.
        before: its subscription state at the last commit.
        now: that state after this epoch's responses.
        last_result: see `last_emitted_result`; None if there is none.
    """
    if subscription is None:
        state = None
    elif now is not None and now.subscription.key == subscription.key:
        state = now
    else:
        state = SubscriptionState(
            subscription,
            SubscriptionResponseStatus.FIRST
            if last_result is None
            else SubscriptionResponseStatus.NEXT,
        )
        return ForeignKeyJoinActions(
            state, None if before is None else before.subscription, is_new=True
        )
    cancelled = before.subscription if before is not None and state is None else None
    if state is not None and state.status.is_pending:
        return ForeignKeyJoinActions(state, cancelled)
    pair = join_values(kind, row, None if state is None else state.right)
    return ForeignKeyJoinActions(state, cancelled, is_sent=pair != last_result, pair=pair)


STALE = JoinedPair(None, None)
"""A placeholder for a previously emitted result whose value is unknown."""


def last_emitted_result(
    kind: JoinKind, row: bytes | None, state: SubscriptionState | None
) -> JoinedPair | None:
    """Return the join result that a left table entry had at the last commit.

    ``state`` is the entry's subscription state at that commit.
    """
    if state is None:
        return join_values(kind, row, None)
    if state.status is SubscriptionResponseStatus.FIRST:
        return None
    if state.status is SubscriptionResponseStatus.NEXT:
        return STALE
    return join_values(kind, row, state.right)


KeyRange = tuple[bytes, bytes]
"""A key range as (inclusive start, exclusive end)."""


def plan_subscriber_ranges_to_notify(
    pending: tuple[KeyRange, ...], all_subscribers: KeyRange
) -> tuple[KeyRange, ...]:
    """Return the key ranges of the subscribers to notify after a right entry changed.

    Notification resumes at the first pending key and wraps around. Otherwise the last subscribers
    of a constantly changing entry would never get a response.
    """
    if not pending:
        return (all_subscribers,)
    resume_key = pending[0][0]
    key_ranges = (resume_key, all_subscribers[1]), (all_subscribers[0], resume_key)
    return tuple([each for each in key_ranges if each[0] < each[1]])
