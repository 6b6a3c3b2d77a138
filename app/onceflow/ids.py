"""Value types that all packages share.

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
"""The random, unique id of a worker instance.

A process gets an id when it starts, and may later continue under a new id.
"""


def new_worker_instance_id(
    token_bytes: Callable[[int], bytes] = secrets.token_bytes,
) -> Incarnation:
    """Return a random id for a worker process that is starting."""
    return Incarnation(urlsafe_b64encode(token_bytes(9)).decode())


CommitEpoch = NewType("CommitEpoch", int)
"""The sequence number of a commit attempt within one worker instance.

The number increases by one for each attempt, and is never reused.
"""

Offset = NewType("Offset", int)
"""A Kafka offset: always the *next* record to read, as in a committed offset."""

SCHEME = "onceflow"
"""The scheme of a broker's URL that enables the engine: ``onceflow://host:port``."""

LEADER_SUFFIX = "-__assignor-__leader"
"""The name suffix of the empty topic that elects the leader among the workers.

The worker that is assigned the topic's only partition is the leader.
"""

POSITIONS_SUFFIX = "-onceflow-positions"
"""Suffix of the topic in which an application backs up its offsets. It is never an input."""

NO_TOPIC_ID = "AAAAAAAAAAAAAAAAAAAAAA"
"""The placeholder id that the client returns if the brokers do not report topic ids."""


def is_same_topic(topic_id: str, other_id: str) -> bool:
    """Return whether two topic ids may denote the same topic.

    A missing id matches any id, because brokers may start reporting ids after an upgrade.
    """
    return topic_id == other_id or NO_TOPIC_ID in (topic_id, other_id)


class GroupProtocol(StrEnum):
    """Kafka's group protocol: the classic one, or that of KIP-848."""

    CLASSIC = "classic"
    CONSUMER = "consumer"


class OnRetriesExhausted(StrEnum):
    """The error policy for a record that has failed all of its retries."""

    DEAD_LETTER = "dead_letter"
    STOP = "stop"
    SKIP = "skip"


class LogFormat(StrEnum):
    """The format of log lines. ``auto`` means console on a terminal and JSON otherwise."""

    AUTO = "auto"
    JSON = "json"
    CONSOLE = "console"


class ListenerAddress(NamedTuple):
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
    """Identifies a task: one partition number across all co-partitioned topics and tables.

    All source topics with ``partition_count`` partitions form one co-partitioned set. Only topics
    with equal partition counts can be assigned together. The tables of these topics have the same
    partition count.
    """

    partition_count: int
    number: int


class AttemptId(NamedTuple):
    """Identifies one attempt to process records under one partition assignment.

    Work with an outdated attempt id belongs to an aborted attempt or a lost partition, and is
    rejected.
    """

    assignment: int
    attempt: int
