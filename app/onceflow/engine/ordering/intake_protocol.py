"""The part of `record_intake.RecordIntake` that merges and sorts use."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.execution.commit_event_queue import CommitEventInbox
    from onceflow.engine.execution.cursor import SubscriptionCursor
    from onceflow.engine.execution.gate import RecordDeliveryGate
    from onceflow.engine.execution.input_partition import (
        DeliveryWaitReason,
        InputPartition,
        InputPartitions,
    )
    from onceflow.engine.failures.poison_pill_search import PoisonPillIsolator
    from onceflow.engine.ordering.progress_poller import ProgressPoller
    from onceflow.ids import Partition
    from onceflow.kafka.client_protocols import PollThreadProtocol
    from onceflow.kafka.records import RecordRun


class Merges(Protocol):
    """What sorts need of `MergedInputs`, which is built on them."""

    def on_progress(self, *partitions: Partition) -> None: ...


class TableWaits(Protocol):
    """What merges need of the `TableWaitTracker`, which is built on them."""

    def get_depth(self, topic: str) -> int: ...


class InputQueues(Protocol):
    """The queues of a worker's input partitions. `RecordIntake` documents the members."""

    context: WorkerContext
    gate: RecordDeliveryGate
    inbox: CommitEventInbox
    inputs: InputPartitions
    isolation: PoisonPillIsolator
    poll: PollThreadProtocol | None
    poller: ProgressPoller

    @property
    def merged(self) -> Merges: ...

    @property
    def waits(self) -> TableWaits: ...

    def get_cursors(self, partition: Partition) -> list[SubscriptionCursor]: ...

    def accept_run(self, run: RecordRun, poll: PollThreadProtocol) -> None: ...

    def deliver_queued(self, at: InputPartition) -> None: ...

    def deliver_waiting_records(self, *reasons: DeliveryWaitReason) -> None: ...

    def watch_positions(self) -> None: ...
