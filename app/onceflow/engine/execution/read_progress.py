"""How far the partitions of this worker are read, and how many records are left.

The client's statistics say every second or two how many records the client has not handed over. The
records that arrived, and those that the agents got, are counted here.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from onceflow.engine.clients.context import Context, wall_ms
from onceflow.engine.execution.input_partition import Input, Inputs
from onceflow.engine.execution.uncommitted_records import moving_times
from onceflow.environment import env
from onceflow.ids import Partition
from onceflow.kafka.records import Run
from onceflow.kafka.statistics import ANSWER_AGE_S_MAX, Behind
from onceflow.kafka.statistics import parse as parse_statistics
from onceflow.observe import catalogue

if TYPE_CHECKING:
    from onceflow.engine.execution.epoch_inbox import Inbox
    from onceflow.kafka.poll_thread import PollThread


class ReadProgress:
    """How far each partition is read.

    Fields:
        inputs: of this worker.
        is_at_end: returns whether the client has nothing to fetch of a partition at this moment.
        has_ended_since: returns whether that was true at any time after a moment (monotonic, s).
    """

    def __init__(
        self,
        context: Context,
        inbox: Inbox,
        inputs: Inputs,
        poll_thread: Callable[[], PollThread | None],
    ) -> None:
        """``poll_thread`` returns the thread that reads, or None while there is none."""
        self.inputs = inputs
        self.is_at_end: Callable[[Partition], bool] = self._is_told_at_end
        self.has_ended_since: Callable[[Partition, float], bool] = self._is_told_since
        self._context = context
        self._inbox = inbox
        self._poll_thread = poll_thread

    def handed_out(self, at: Input, run: Run) -> None:
        """Record the times of a run that the agents of a partition get."""
        if self._context.has_event_time:
            at.event_times.handed_out(run)
        at.timestamp_ms = run.kafka_timestamps[-1]
        event_ms = moving_times(run)[-1]
        if event_ms >= 0:
            at.event_ms = event_ms

    def last_timestamp_s(self, partition: Partition) -> float | None:
        """Return the event time of the last record handed out, in Unix time; None before one."""
        at = self.inputs.get(partition)
        return None if at is None or at.event_ms is None else at.event_ms / 1000

    @property
    def delivering(self) -> frozenset[Partition]:
        """The partitions that deliver records at this moment."""
        poll = self._poll_thread()
        return frozenset() if poll is None else poll.started

    def is_caught_up(self, at: Input, position: int) -> bool:
        """Return whether a partition is processed up to its end, which is at ``position``.

        A partition that is held back or paused is not caught up. Nor is one whose broker does not
        answer, or that has an open transaction: the client's end offset is out of date then.
        """
        return self._is_read_to(at, position) and self.is_at_end(at.partition)

    def has_all_since(self, at: Input, position: int, since_s: float) -> bool:
        """Return whether all records are processed that existed at a moment (monotonic, s)."""
        return self._is_read_to(at, position) and self.has_ended_since(at.partition, since_s)

    def _is_read_to(self, at: Input, position: int) -> bool:
        return at.reached <= position and at.partition in self.delivering

    def _is_told_since(self, partition: Partition, since_s: float) -> bool:
        return since_s < self.inputs[partition].at_end_s

    def _is_told_at_end(self, partition: Partition) -> bool:
        return env.monotonic() - self.inputs[partition].at_end_s < ANSWER_AGE_S_MAX

    def on_statistics(self, document: str) -> None:
        """Take librdkafka's statistics; runs on the poll thread."""
        self._context.metrics.statistics.update("consumer", document)
        poll = self._poll_thread()
        if poll is not None:
            behind = parse_statistics(document)
            poll.post_behind(self._measured, (env.monotonic(), poll.held_back, behind))

    def _measured(self, told: tuple[float, frozenset[Partition], dict[Partition, Behind]]) -> None:
        """Record how far the client was behind, once all records that it had taken are here."""
        (told_s, held_back, behind), mine = told, self._inbox.machine.committed_offsets
        at_ms, update = wall_ms(), self._context.metrics.update
        for partition, measured in behind.items():
            # Statistics from before a partition was lost may come after that.
            if partition not in mine:
                continue
            lag = measured.offset_lag
            if lag < 0 and measured.has_fetched:  # and none was delivered since it was positioned
                lag = measured.last_stable_offset - mine[partition]
            if lag < 0:
                continue
            at = self.inputs[partition]
            at.end_offset, at.at_end_s = measured.last_stable_offset, float("-inf")
            if measured.is_at_end and partition not in held_back:
                at.at_end_s = min(told_s, measured.answered_s)
            behind_s = 0.0
            if lag > 0 and at.timestamp_ms is not None:
                behind_s = max(0.0, (at_ms - at.timestamp_ms) / 1000)
            at.lag = lag, behind_s
            shown = at.lag
            if lag or at.unfinished:
                shown = waiting(at, mine[partition]) or shown
            if shown != at.shown:
                at.shown = shown
                update(catalogue.OFFSET_LAG, shown[0], *partition)
                update(catalogue.TIME_LAG, shown[1], *partition)


def waiting(at: Input, committed: int | None) -> tuple[int, float] | None:
    """Return how many records of a partition wait, and the age of the first; None if unknown.

    These are the records that Kafka's client has not handed over, and those that agents have in
    hand or will get.
    """
    known, end = at.lag, at.end_offset
    if known is None or committed is None or end is None:
        return known
    lag, behind_s = known
    handed_over = end - lag
    in_hand, first_ms = at.unfinished.below(handed_over)
    lag = in_hand + max(0, end - max(handed_over, committed))
    if first_ms is not None:
        behind_s = max(0.0, (wall_ms() - first_ms) / 1000)
    return lag, behind_s if lag else 0.0
