"""Encodes the subscriptions, responses and subscriber lists of foreign-key joins.

Each begins with JSON or plain words, so that people can read the stored rows and sent records.
"""

from __future__ import annotations

from typing import NamedTuple

import orjson

from onceflow.decisions.joins.table_join import (
    KeyRange,
    Subscription,
    SubscriptionResponseStatus,
    SubscriptionState,
)


class ForeignKeySubscriber(NamedTuple):
    """A left entry that subscribes to a right key: (right key, left partition, left key)."""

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
    """Decode the output of `pack_subscriber`."""
    _, right_key, number, key = orjson.loads(row_key)
    return ForeignKeySubscriber(_key_from_json(right_key), number, _key_from_json(key))


def subscriber_key_range(right_key: bytes) -> KeyRange:
    """Return the store key range of all subscribers of a right key."""
    start = b'["asks",%b,' % _key_to_json(right_key)
    return start, start[:-1] + b"-"


SUBSCRIBER_RANGE: KeyRange = b'["asks",', b'["asks-'
"""The store key range of all subscribers."""

PENDING_RANGE: KeyRange = b'["left",', b'["left-'
"""The store key range of the pending-notification rows, which sort after the subscribers."""


def pack_pending_key(right_key: bytes) -> bytes:
    """Return the store key of the row that tracks unsent notifications for a right key."""
    return b'["left",%b]' % _key_to_json(right_key)


def unpack_pending_key(row_key: bytes) -> bytes:
    """Return the right key that was passed to `pack_pending_key`."""
    return _key_from_json(orjson.loads(row_key)[1])


def pack_key_ranges(key_ranges: tuple[KeyRange, ...]) -> bytes:
    """Encode ranges of keys."""
    return orjson.dumps([(start.decode(), stop.decode()) for start, stop in key_ranges])


def unpack_key_ranges(row: bytes) -> tuple[KeyRange, ...]:
    """Decode the output of `pack_key_ranges`."""
    return tuple([(start.encode(), stop.encode()) for start, stop in orjson.loads(row)])


def pack_subscription_state(state: SubscriptionState) -> bytes:
    """Encode a subscription state: a subscription line, a status line and the right value."""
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
        Subscription(_key_from_json(orjson.loads(key)), int(number), int(version)),
        status,
        right if status is SubscriptionResponseStatus.FOUND else None,
    )


def is_same_subscription(row: bytes, other: bytes) -> bool:
    """Return whether two encoded subscription states refer to the same subscription."""
    return other.startswith(row[: row.index(b"\n") + 1])


_STATUS_WORDS = {answer: answer.encode() for answer in SubscriptionResponseStatus}
_STATUS_BY_WORD = {word: answer for answer, word in _STATUS_WORDS.items()}
