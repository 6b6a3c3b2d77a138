"""The interface of outbox sinks whose target can lose rows although it keeps their progress.

Such a sink raises `build_loss_error` from its writes and from ``read_partition_progress``. So it
appends nothing behind the gap, and workers delete no message from the outbox, for which they need
a confirmed progress. The evidence is in the target, and stays there until `clear_loss`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import NamedTuple

from onceflow.decisions.outbox_progress import Progress
from onceflow.errors import DataAtRisk
from onceflow.sinks.outbox import OutboxSink, ProgressChanges


class TargetLoss(NamedTuple):
    """Rows that were committed to a target, and are gone.

    Attributes:
        kept: The progress that matches the remaining rows, if there is one and it is known.
    """

    problem: str
    kept: Mapping[int, Progress] | None = None


class LossDetectingSink(ABC):
    """A sink that stops when its target has lost rows."""

    @abstractmethod
    def find_loss(self) -> TargetLoss | None:
        """Return the loss that stops the delivery of the open sink, if any."""

    @abstractmethod
    def clear_loss(self, changes: ProgressChanges) -> None:
        """Let the delivery continue, and set the progress in the same transaction."""


def find_target_loss(sink: OutboxSink) -> TargetLoss | None:
    """Return the loss that stops the delivery of any open outbox sink."""
    return sink.find_loss() if isinstance(sink, LossDetectingSink) else None


def build_loss_error(sink: OutboxSink, loss: TargetLoss) -> DataAtRisk:
    return DataAtRisk(
        f"The sink {sink.name} has lost rows in {sink.where}: {loss.problem}. No more rows will be "
        "written, and the outbox keeps its copies. Stop the workers. To deliver the lost rows "
        "again, run 'onceflow outbox resume MODULE:APP --to lost --execute'. To continue without "
        "them, run 'onceflow outbox resume MODULE:APP --to current --execute'."
    )
