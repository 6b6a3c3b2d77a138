"""Encodes the keys and values that a foreign-key join stores and sends.

In such a join, each left-table entry subscribes to the right-table key that it refers to. This
module encodes these subscriptions, the responses, and the subscribers of each right-table key.

Each encoding begins with JSON or plain words, so that people can read the data.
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
    """A left-table entry that refers to a right-table key in a foreign-key join.

    The entry is notified when the value of that right-table key changes.

    Attributes:
        wanted: The right-table key.
        number: The partition of the left-table entry.
        key: The key of the left-table entry.
    """

    wanted: bytes
    number: int
    key: bytes


def _key_to_json(key: bytes) -> bytes:
    """Encode a key as JSON, so that different keys never have the same encoding.

    Valid UTF-8 becomes a string. Other bytes become a list with one hexadecimal string.
    """
    try:
        return orjson.dumps(key.decode())
    except UnicodeDecodeError:
        return orjson.dumps([key.hex()])


def _key_from_json(spelled: str | list[str]) -> bytes:
    return spelled.encode() if isinstance(spelled, str) else bytes.fromhex(spelled[0])


def pack_subscriber(subscriber: ForeignKeySubscriber) -> bytes:
    """Encode a subscriber of a foreign-key join as a key for the state store.

    A subscriber is a left-table entry that refers to a right-table key. The result is the JSON list
    ``["asks", right key, left partition, left key]``.
    """
    return b'["asks",%b,%d,%b]' % (
        _key_to_json(subscriber.wanted),
        subscriber.number,
        _key_to_json(subscriber.key),
    )


def unpack_subscriber(row_key: bytes) -> ForeignKeySubscriber:
    """Decode a subscriber from its store key. This is the inverse of `pack_subscriber`."""
    _, right_key, number, key = orjson.loads(row_key)
    return ForeignKeySubscriber(_key_from_json(right_key), number, _key_from_json(key))


def subscriber_key_range(right_key: bytes) -> KeyRange:
    """Return the range of store keys that holds the subscribers of one right-table key.

    A subscriber is an entry of the left table that refers to this key.
    """
    start = b'["asks",%b,' % _key_to_json(right_key)
    return start, start[:-1] + b"-"


SUBSCRIBER_RANGE: KeyRange = b'["asks",', b'["asks-'
"""The range of store keys that holds all subscribers of a foreign-key join.

A subscriber is a left-table entry that refers to a right-table key.
"""

PENDING_RANGE: KeyRange = b'["left",', b'["left-'
"""The range of store keys that tracks a foreign-key join's pending notifications.

When a right-table key changes, the join must notify every left-table entry that refers to
the key. Until that is done, the key has an entry in this range. The range sorts after
`SUBSCRIBER_RANGE`.
"""


def pack_pending_notification_key(right_key: bytes) -> bytes:
    """Return the store key that marks ``right_key`` as having unsent notifications.

    When a right-table value changes, a foreign-key join must notify the matching left-table
    entries.
    """
    return b'["left",%b]' % _key_to_json(right_key)


def unpack_pending_notification_key(row_key: bytes) -> bytes:
    """Extract the right-table key from a store key built by `pack_pending_notification_key`."""
    return _key_from_json(orjson.loads(row_key)[1])


def pack_key_ranges(key_ranges: tuple[KeyRange, ...]) -> bytes:
    """Encode ranges of store keys as a JSON list of ``[start, stop]`` pairs."""
    return orjson.dumps([(start.decode(), stop.decode()) for start, stop in key_ranges])


def unpack_key_ranges(row: bytes) -> tuple[KeyRange, ...]:
    """Decode the key ranges that `pack_key_ranges` has encoded."""
    return tuple([(start.encode(), stop.encode()) for start, stop in orjson.loads(row)])


def pack_subscription_state(state: SubscriptionState) -> bytes:
    """Encode the state of one left-table entry in a foreign-key join.

    The entry subscribes to a right-table key, and the right table responds with that key's
    value. The encoding has three parts, separated by newlines:

    1. the subscription: the right-table partition number, the version, and the key as JSON;
    2. the status of the response;
    3. the right-table value, or nothing if there is no value.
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
    """Return whether two encoded subscription states belong to the same subscription.

    In a foreign-key join, a left-table entry subscribes to a right-table key, and the right
    table responds with that key's value. `pack_subscription_state` encodes the subscription
    together with its response. This function ignores the response.
    """
    return other.startswith(row[: row.index(b"\n") + 1])


_STATUS_WORDS = {answer: answer.encode() for answer in SubscriptionResponseStatus}
_STATUS_BY_WORD = {word: answer for answer, word in _STATUS_WORDS.items()}
