"""Identifiers and other small value types that all packages share.

They are plain tuples or strings at run time, so they add no overhead in hot loops. The type checker
still treats them as distinct types.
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
"""The sequence number of a transaction within one worker instance.

The number increases by one for each commit attempt, and is never reused.
"""

Offset = NewType("Offset", int)
"""A Kafka offset: always the *next* record to read, as in a committed offset."""

BACKLOG_OFFSET_MAX = Offset(-10)
"""The backlog of a rescale has negative offsets, up to this one. Higher ones are placeholders."""

MIN_OFFSET: int = -(2**62)
"""Lower than any offset, which neither 0 nor -1 is."""

SCHEME = "onceflow"
"""The broker URL scheme that selects onceflow's engine, as in ``onceflow://host:port``."""

PENDING_AGENT_SUFFIX = "-pending"
"""Ends the name of the agent that fills the pending topic of an agent in key order."""

PATTERN_SUFFIX = "-onceflow-pattern"
"""The name suffix of the empty *placeholder topic* of a pattern; see `commit.pattern_watcher`."""

PATTERN_REPARTITION_SUFFIX = f"{PATTERN_SUFFIX}-repartition"
"""The suffix of the topic through which a pattern reads topics with other partition counts."""

LEADER_SUFFIX = "-__assignor-__leader"
"""The name suffix of the empty topic that is used to elect a leader among the workers.

The topic has one partition. The worker to which Kafka assigns that partition is the leader.
"""

EMPTY_TOPIC_SUFFIXES = (LEADER_SUFFIX, PATTERN_SUFFIX)
"""The name suffixes of the topics that workers subscribe to, but that never have records."""

LATE_SUFFIX = "-late"
"""Follows the application's id in the name of its default late topic."""

POSITIONS_SUFFIX = "-onceflow-positions"
"""The name suffix of the topic in which an application backs up its committed offsets.

Agents never consume this topic as input.
"""

NO_TOPIC_ID = "AAAAAAAAAAAAAAAAAAAAAA"
"""The placeholder id that the client returns if the brokers do not report topic ids."""


def is_explicit_offset(offset: int) -> bool:
    """Return whether an offset is a position in a log or in a backlog, and no placeholder."""
    return offset >= 0 or MIN_OFFSET < offset <= BACKLOG_OFFSET_MAX


def is_same_topic(topic_id: str, other_id: str) -> bool:
    """Return whether two topic ids may denote the same topic.

    A missing id matches any id, because brokers may start reporting ids after an upgrade.
    """
    return topic_id == other_id or NO_TOPIC_ID in (topic_id, other_id)


class GroupProtocol(StrEnum):
    """Kafka's consumer group protocols: ``classic``, and ``consumer`` from KIP-848."""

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
    """Identifies a transaction that was prepared in a two-phase-commit sink.

    Args:
        incarnation: The id of the worker instance that prepared the transaction. A worker gets a
            new id each time it starts.
        commit_epoch: The sequence number of the transaction within that worker instance.
    """

    incarnation: Incarnation
    commit_epoch: CommitEpoch


class Partition(NamedTuple):
    """A Kafka topic partition: a topic name and a partition number.

    Partitions compare and sort like ``(topic, number)`` tuples.
    """

    topic: str
    number: int


class TaskId(NamedTuple):
    """Identifies a task: one partition number across all co-partitioned topics and tables.

    ``TaskId(8, 3)`` covers partition 3 of every input topic and table with 8 partitions. Only
    topics with equal partition counts can be assigned together.
    """

    partition_count: int
    number: int


class AttemptId(NamedTuple):
    """Identifies a worker's current attempt to process its uncommitted records.

    The id changes when a transaction is aborted, or when the partition assignment changes. Work
    that carries an outdated id belongs to an aborted attempt or a lost partition, and is rejected.
    """

    assignment: int
    attempt: int
