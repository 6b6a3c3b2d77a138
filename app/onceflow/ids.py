"""Value types that every room shares.

They are plain tuples or strings at run time, so that a hot loop pays nothing for them; the
type checker keeps them apart.
"""

from __future__ import annotations

import secrets
from base64 import urlsafe_b64encode
from collections.abc import Callable
from enum import StrEnum
from typing import NamedTuple, NewType

Incarnation = NewType("Incarnation", str)
"""One instance of a worker, which its process may replace: random, never used twice."""


def new_incarnation(token_bytes: Callable[[int], bytes] = secrets.token_bytes) -> Incarnation:
    """Return a random id for a worker process that is starting."""
    return Incarnation(urlsafe_b64encode(token_bytes(9)).decode())


CommitEpoch = NewType("CommitEpoch", int)
"""Number of a commit attempt of one incarnation; grows by one per attempt, never used twice."""

Offset = NewType("Offset", int)
"""A Kafka offset: always the *next* record to read, as in a committed offset."""

SCHEME = "onceflow"
"""The scheme of a broker's URL that enables the engine: ``onceflow://host:port``."""

LEADER_SUFFIX = "-__assignor-__leader"
"""Suffix of the topic whose only partition determines which worker leads. It has no records."""

POSITIONS_SUFFIX = "-onceflow-positions"
"""Suffix of the topic in which an application backs up its offsets. It is never an input."""

NO_TOPIC_ID = "AAAAAAAAAAAAAAAAAAAAAA"
"""What the client returns as the id of every topic if the brokers report no topic ids."""


def is_same_topic(topic_id: str, other_id: str) -> bool:
    """Return whether two ids may be those of one topic. Brokers may gain ids in an upgrade."""
    return topic_id == other_id or NO_TOPIC_ID in (topic_id, other_id)


class GroupProtocol(StrEnum):
    """Kafka's group protocol: the classic one, or that of KIP-848."""

    CLASSIC = "classic"
    CONSUMER = "consumer"


class LogFormat(StrEnum):
    """How log lines are rendered; ``auto`` is console on a terminal and JSON elsewhere."""

    AUTO = "auto"
    JSON = "json"
    CONSOLE = "console"


class Address(NamedTuple):
    """The host and port of a Kafka broker's listener."""

    host: str
    port: int


class BranchId(NamedTuple):
    """Identifies a prepared transaction in a two-phase sink.

    Args:
        incarnation: The id of the worker instance (one start of a worker process), a string.
        commit_epoch: The number of that instance's commit attempt, an increasing integer.
    """

    incarnation: Incarnation
    commit_epoch: CommitEpoch


class Partition(NamedTuple):
    """A topic partition, equal and ordered by (topic, number)."""

    topic: str
    number: int


class TaskId(NamedTuple):
    """A co-partitioned set of topics and tables, and one partition number of it.

    All source topics with ``partition_count`` partitions form one set, because only those can be
    assigned together; their tables have the same count.
    """

    partition_count: int
    number: int


class Stamp(NamedTuple):
    """The assignment, and the attempt within it, to which a batch, actor, write or send belongs.

    Work with another stamp than the present one belongs to an aborted attempt or a lost partition,
    and is refused.
    """

    assignment: int
    attempt: int
