"""Encodes the subscriptions, responses and subscriber lists of foreign-key joins.

Each encoding begins with JSON or plain words, so that people can read the stored rows and sent
records.
"""

from __future__ import annotations

from typing import NamedTuple

import orjson

from onceflow.decisions.joins.table_join import (
    ForeignKeySubscription,
    KeyRange,
    SubscriptionResponseStatus,
    SubscriptionState,
)


class ForeignKeySubscriber(NamedTuple):
    """An entry of the left table that refers to a key of the right table.

    In a foreign-key join, this entry is notified when the value of the right key changes. The
    fields are the right key, the left entry's partition and the left entry's key.
    """

    wanted: bytes
    number: int
    key: bytes


def _key_to_json(key: bytes) -> bytes:
    """Encode a key as JSON. Different bytes always give different JSON."""
    try:
        return orjson.dumps(key.decode())
    except UnicodeDecodeError:
        return orjson.dumps([key.hex()])


def _key_from_json(spelled: str | list[str]) -> bytes:
    return spelled.encode() if isinstance(spelled, str) else bytes.fromhex(spelled[0])


def pack_subscriber(subscriber: ForeignKeySubscriber) -> bytes:
    """Encode a subscriber as the key ``["asks", right key, partition, left key]``."""
    return b'["asks",%b,%d,%b]' % (
        _key_to_json(subscriber.wanted),
        subscriber.number,
        _key_to_json(subscriber.key),
    )


def unpack_subscriber(row_key: bytes) -> ForeignKeySubscriber:
    """Decode a store key that `pack_subscriber` has encoded into a `ForeignKeySubscriber`."""
    _, right_key, number, key = orjson.loads(row_key)
    return ForeignKeySubscriber(_key_from_json(right_key), number, _key_from_json(key))


def subscriber_key_range(right_key: bytes) -> KeyRange:
    """Return the range of store keys that holds the subscribers of one right-table key.

    A subscriber is an entry of the left table that refers to this key.
    """
    start = b'["asks",%b,' % _key_to_json(right_key)
    return start, start[:-1] + b"-"


SUBSCRIBER_RANGE: KeyRange = b'["asks",', b'["asks-'
"""The range of store keys that holds all subscribers of a foreign-key join."""

PENDING_RANGE: KeyRange = b'["left",', b'["left-'
"""The range of store keys that holds the rows that track unsent notifications.

Such a row exists while some left entries have not been notified of a change in the right table.
These keys sort after the keys of the subscribers.
"""


def pack_pending_notification_key(right_key: bytes) -> bytes:
    """Return the store key of the row that tracks unsent notifications for a right key."""
    return b'["left",%b]' % _key_to_json(right_key)


def unpack_pending_notification_key(row_key: bytes) -> bytes:
    """Extract the right-table key from the store key of a pending-notification row."""
    return _key_from_json(orjson.loads(row_key)[1])


def pack_key_ranges(key_ranges: tuple[KeyRange, ...]) -> bytes:
    """Encode ranges of keys."""
    return orjson.dumps([(start.decode(), stop.decode()) for start, stop in key_ranges])


def unpack_key_ranges(row: bytes) -> tuple[KeyRange, ...]:
    """Decode the key ranges that `pack_key_ranges` has encoded."""
    return tuple([(start.encode(), stop.encode()) for start, stop in orjson.loads(row)])


def pack_subscription_state(state: SubscriptionState) -> bytes:
    """Encode the state of a foreign-key subscription.

    The first line identifies the subscription. The second line has the status of the response. The
    value from the right table follows.
    """
    (key, number, version), status, right = state
    return b"%d %d %b\n%b\n%b" % (
        number,
        version,
        _key_to_json(key),
        _STATUS_WORDS[status],
        right or b"",
    )


def unpack_subscription_state(row: bytes) -> SubscriptionState:
    """Decode the output of `pack_subscription_state`."""
    subscription, word, right = row.split(b"\n", 2)
    number, version, key = subscription.split(b" ", 2)
    status = _STATUS_BY_WORD[word]
    return SubscriptionState(
        ForeignKeySubscription(_key_from_json(orjson.loads(key)), int(number), int(version)),
        status,
        right if status is SubscriptionResponseStatus.FOUND else None,
    )


def is_same_subscription(row: bytes, other: bytes) -> bool:
    """Return whether two encoded subscription states refer to the same subscription."""
    return other.startswith(row[: row.index(b"\n") + 1])


_STATUS_WORDS = {answer: answer.encode() for answer in SubscriptionResponseStatus}
_STATUS_BY_WORD = {word: answer for answer, word in _STATUS_WORDS.items()}
