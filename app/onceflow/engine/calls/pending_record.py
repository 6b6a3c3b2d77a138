"""What a worker knows about the records of a pending topic."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from onceflow.decisions.key_order import KeyedRecord, KeyOrderQueue
from onceflow.engine.calls.finished_marks import FinishedMarks
from onceflow.engine.execution.detached_event import BufferedEffects
from onceflow.engine.execution.stream_reader import InFlightBatch
from onceflow.ids import MIN_OFFSET, Partition
from onceflow.kafka.records import RecordRun

if TYPE_CHECKING:
    from onceflow.engine.execution.topic_subscription import SubscribedTopic


@dataclass(eq=False)
class KeyOrderedAgent:
    """An agent with ``in_order="key"``.

    Fields:
        channel: Its subscription to its pending topic.
        marks: Has the records that have taken effect, until the offset passes them.
        sinks: Its two-phase-commit and outbox sinks.
        on_change: Called when the stage of a record may let others start or be delivered.
    """

    name: str
    channel: SubscribedTopic
    marks: FinishedMarks
    sinks: Sequence[Any]
    on_change: Callable[[PendingRecord], None] = field(init=False)


@dataclass(eq=False)
class PendingPartition:
    """A partition of a pending topic. It outlives a rebalance that returns the partition.

    Fields:
        owned: Is set while this worker has the partition and its tables.
        head: The offset of the record that the committed offset last waited for.
        running: The number of records whose loop body is running.
        is_leaving: Whether the partition is being revoked.
    """

    agent: KeyOrderedAgent
    partition: Partition
    queue: KeyOrderQueue[RecordWork] = field(default_factory=KeyOrderQueue[Any])
    owned: asyncio.Event = field(default_factory=asyncio.Event)
    head: int = MIN_OFFSET
    running: int = 0
    is_leaving: bool = False


@dataclass(slots=True, eq=False)
class RecordWork:
    """The content of a pending record, and the outcome of its attempts.

    Fields:
        batch: What the events of its attempts refer to. It belongs to no transaction.
        effects: Those of its last finished run. They are kept until they are committed.
        sequence: Orders the runs of a worker by their ends.
        in_turn_until_s: Until this monotonic time, it takes effect only in offset order.
    """

    at: PendingPartition
    run: RecordRun
    index: int
    batch: InFlightBatch
    effects: BufferedEffects = field(init=False)
    sequence: int = 0
    failures: int = 0
    conflicts: int = 0
    aborts: int = 0
    in_turn_until_s: float = 0


type PendingRecord = KeyedRecord[RecordWork]
