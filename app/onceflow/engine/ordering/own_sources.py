"""What a worker knows about the progress of its own partitions without asking Kafka.

Kafka would return the worker's last commit, or that of a later owner. The former is therefore never
ahead of the truth, even if the worker has been fenced unnoticed: it can only prolong a wait.
"""

from __future__ import annotations

from collections.abc import Collection, Container, Iterable, Mapping
from typing import TYPE_CHECKING, Final

from onceflow.decisions.commit.offset_metadata_codec import CommittedOffset, parse_marker
from onceflow.decisions.commit.state_machine_effects import PositionToCommit
from onceflow.decisions.progress.source_progress import PartitionSnapshot
from onceflow.decisions.progress.tracker import Target
from onceflow.engine.execution.output_timestamp_policy import parse_time_headers
from onceflow.engine.execution.uncommitted_records import get_watermark_times
from onceflow.environment import env
from onceflow.ids import Partition
from onceflow.kafka.records import RecordRun

if TYPE_CHECKING:
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.execution.commit_event_queue import CommitEventInbox
    from onceflow.engine.execution.input_partition import InputPartitions

_LOOK_AHEAD_RECORDS_MAX: Final = 2_000
"""Sources with more lag have a backlog, in which their watermarks are good enough as bounds."""


class OwnSources:
    """Remembers the worker's commits, and looks at the records that follow them.

    Args:
        timed_by_value: The topics with ``time=``.
    """

    def __init__(
        self,
        context: WorkerContext,
        inbox: CommitEventInbox,
        inputs: InputPartitions,
        timed_by_value: Container[str],
    ) -> None:
        self._context = context
        self._inbox = inbox
        self._inputs = inputs
        self._timed_by_value = timed_by_value
        self._commits: dict[Partition, PositionToCommit | CommittedOffset] = {}
        """A commit is parsed when it is first needed."""
        self._lag: dict[Target, dict[Partition, PartitionSnapshot]] = {}
        """The own sources in which the last poll of a target has found a few records."""
        self._unread: set[Partition] = set()
        """Those of them whose records have yet to be fetched."""

    def add_commit(self, positions: Mapping[Partition, PositionToCommit]) -> set[str]:
        """Remember a commit that Kafka has confirmed. Return the topics whose offsets it moved."""
        known = self._commits
        moved = {p.topic for p, at in positions.items() if known.get(p, at).offset != at.offset}
        known.update(positions)
        return moved

    def forget(self, partitions: Iterable[Partition]) -> None:
        """Forget the commits of partitions, because Kafka may have later ones."""
        for each in partitions:
            self._commits.pop(each, None)

    def find_commits(self, partitions: Iterable[Partition]) -> dict[Partition, CommittedOffset]:
        """Return the last commits of those partitions for which they are known."""
        found: dict[Partition, CommittedOffset] = {}
        owned = self._inbox.machine.committed_offsets
        for each in partitions:
            if each not in owned or each not in self._commits:
                continue
            if isinstance(at := self._commits[each], PositionToCommit):
                at = self._commits[each] = CommittedOffset(at.offset, parse_marker(at.metadata))
            found[each] = at
        return found

    # -- the records after the last commit --

    def note_lag(
        self, targets: Iterable[Target], topics: Container[str], owned: Container[Partition]
    ) -> None:
        """Prepare `look_ahead` after a poll of ``targets``, for those among ``topics``."""
        for target in targets:
            self._lag.pop(target, None)
            if target.topic in topics and not target.is_processed:
                lagging = self._inputs.tracker.sources[target].find_lagging_inputs()
                lag = {each: at for each, at in lagging.items() if each in owned}
                if 0 < sum([at.end - at.offset for at in lag.values()]) <= _LOOK_AHEAD_RECORDS_MAX:
                    self._lag[target] = lag
        self._unread = {
            each
            for lag in self._lag.values()
            for each, at in lag.items()
            if each in self._inputs and not self._inputs[each].progress.has_records_from(at.offset)
        }

    def forget_lag(self) -> None:
        self._lag.clear()

    def try_complete_lag(self, partition: Partition) -> bool:
        """Note that a partition has new records. Return whether `look_ahead` needs no others."""
        if partition not in self._unread:
            return False
        self._unread.remove(partition)
        return not self._unread

    def look_ahead(self) -> Collection[Target]:
        """Raise bounds to the times of the sources' next records, and return the affected targets.

        The watermark of a quiet source is far behind its next record, which would otherwise hold
        back the records of all other sources until it is committed.
        """
        if self._unread:
            return ()
        found: dict[Target, dict[Partition, int]] = {}
        for target, lag in self._lag.items():
            for each, at in lag.items():
                if (at_ms := self._find_oldest_ms(each, at.offset, at.end)) is not None:
                    found.setdefault(target, {})[each] = at_ms
        self._lag.clear()
        if found:
            env.reach("sort_looked_ahead")
            self._inputs.tracker.add_oldest_times(found)
        return found

    def _find_oldest_ms(self, partition: Partition, committed: int, end: int) -> int | None:
        """Return a time before which no record between two offsets sorts, if all have been read."""
        at = self._inputs.get(partition)
        if at is None or self._inbox.machine.committed_offsets.get(partition) != committed:
            return None
        if not (runs := at.unfinished.get_record_runs()) or not all(map(self._has_times, runs)):
            return None
        read = runs[-1].offsets[-1] + 1
        if not at.progress.has_records_from(read):
            read = at.progress.skip_markers(read)
        times_ms = [at_ms for run in runs for at_ms in get_watermark_times(run)]
        # A record from the future does not sort by its own time.
        is_plausible = max(times_ms) <= min(self._context.get_order_limits_ms())
        return min(times_ms) if read >= end and is_plausible else None

    def _has_times(self, run: RecordRun) -> bool:
        """Return whether the run has the event times from which its sort keys are computed."""
        if run.sort_keys is not None:
            return False
        is_extracted = run.event_times is not run.kafka_timestamps
        return is_extracted or not (run.topic in self._timed_by_value or parse_time_headers(run))
