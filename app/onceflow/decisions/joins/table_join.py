"""Computes the results of table-table joins, and decides when to emit them.

In a join on equal keys, the left and the right entry are on the same worker. In a foreign-key join,
the right entry may be on another worker. The left entry therefore *subscribes* to the key of the
right entry. The right table responds immediately, and again whenever the right entry changes. This
continues until the left entry subscribes to another key. Each response names its subscription, so
that responses to earlier subscriptions can be dropped.

In this module, an entry is its stored bytes, or None if the entry does not exist.
"""

from __future__ import annotations

from enum import StrEnum
from typing import NamedTuple

from onceflow.decisions.joins.stream_join import JoinKind, JoinSide


class JoinedPair(NamedTuple):
    """The left and right values of a join result. A side without a match is None."""

    left: bytes | None
    right: bytes | None


def join_values(kind: JoinKind, left: bytes | None, right: bytes | None) -> JoinedPair | None:
    """Join a left and a right table value. None stands for a missing value.

    Return None if this join type has no result, for example an inner join with a missing value.
    """
    if left is None:
        has_result = right is not None and kind.emits_unmatched(JoinSide.RIGHT)
    else:
        has_result = right is not None or kind.emits_unmatched(JoinSide.LEFT)
    return JoinedPair(left, right) if has_result else None


class TableValueChange(NamedTuple):
    """A table entry's value at the last commit, and at the end of the current transaction."""

    before: bytes | None
    now: bytes | None


class ForeignKeySubscription(NamedTuple):
    """A request to receive the value of one right-table key, in a foreign-key join.

    For example, an order in the left table subscribes to its customer in the right table. The
    order then receives the customer's latest value after the customer changes.

    Fields:
        key: The key in the right table.
        partition_number: The partition of the right table that holds ``key``.
        version: The offset of the record that caused the subscription.
    """

    key: bytes
    partition_number: int
    version: int


class SubscriptionResponseStatus(StrEnum):
    """In a foreign-key join, whether the right table has responded to a left entry, and how.

    An entry of the left table sends a request (a *subscription*) for the right-table key that
    it refers to. The response contains the matching entry, or says that there is none.
    """

    FIRST = "first"
    """In a foreign-key join, a left entry awaits its match and has no earlier result."""
    NEXT = "next"
    """In a foreign-key join, a left entry awaits its match and has an earlier result.

    The earlier result stays valid until the right table responds.
    """
    MISSING = "missing"
    """The response says that the right table has no entry for the key."""
    FOUND = "found"
    """The response contains the right table's entry for the key."""

    @property
    def is_pending(self) -> bool:
        """Whether the left entry is still waiting for the right table's response."""
        return self in {SubscriptionResponseStatus.FIRST, SubscriptionResponseStatus.NEXT}


class SubscriptionState(NamedTuple):
    """In a foreign-key join, what one left-table entry knows about its match.

    Fields:
        subscription: The entry's request for the right-table key that it refers to.
        status: Whether the right table has responded, and whether it has that key.
        right: The encoded value from the right table, or None if there is none.
    """

    subscription: ForeignKeySubscription
    status: SubscriptionResponseStatus
    right: bytes | None = None


class ForeignKeyJoinActions(NamedTuple):
    """The actions that a foreign-key join takes for one left entry in one transaction.

    A left entry *subscribes* to a key of the right table in order to receive that key's value.

    Fields:
        state: The subscription state to store, or None if the entry has no subscription.
        cancelled: The subscription to cancel, or None.
        is_new: Whether the subscription in ``state`` is new.
        is_sent: Whether ``pair`` must be emitted.
        pair: The join result. Emitting None retracts the previous result.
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
    """Decide which subscriptions and results a foreign-key join sends for one left entry.

    A left entry *subscribes* to the right entry that it refers to, and receives that entry's
    value in a *response*. Call this when the left entry has changed or has received a response.

    Args:
        kind: The join type, inner or left.
        row: The value of the left entry.
        subscription: The subscription that the entry needs now. None if the entry does not
            exist or has no foreign key.
        before: The entry's subscription state at the last commit.
        now: The entry's subscription state after the responses of the current transaction.
        last_result: The entry's join result at the last commit; see `last_emitted_result`.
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
"""Stands for an earlier result of a foreign-key join whose value is no longer known."""


def last_emitted_result(
    kind: JoinKind, row: bytes | None, state: SubscriptionState | None
) -> JoinedPair | None:
    """Return the result that a foreign-key join last emitted for an entry of the left table.

    The result is derived from ``row`` and ``state``, the entry's value and subscription state
    at the last commit.

    Return None if the entry had no result. Return `STALE` if the entry had a result whose
    value is no longer known, because the entry was waiting for a new response from the right
    table.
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
    """Return the key ranges of the subscribers to notify, in notification order.

    In a foreign-key join, left entries subscribe to a right entry. When the right entry
    changes, all its subscribers must be notified. If some still wait to be notified of the
    previous change, the new round starts with those subscribers and then wraps around.

    Args:
        pending: The key ranges of the subscribers that have not yet been notified of the
            previous change.
        all_subscribers: The key range that covers all subscribers of the right entry.
    """
    if not pending:
        return (all_subscribers,)
    # Start at the first subscriber that still waits, and wrap around. Starting at the lowest key
    # would let frequent changes starve the last subscribers.
    resume_key = pending[0][0]
    key_ranges = (resume_key, all_subscribers[1]), (all_subscribers[0], resume_key)
    return tuple([each for each in key_ranges if each[0] < each[1]])
