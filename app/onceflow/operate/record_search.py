"""Searches offset ranges for the records that decide whether a change of offsets does harm.

Offsets alone cannot say, because transaction markers have offsets too. All calls do blocking I/O.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import closing
from dataclasses import dataclass
from typing import Literal

from onceflow.decisions.order.sort_state import SORT_HEADER, get_key_source, get_source_id
from onceflow.decisions.rescale_plan import RescaledTopic
from onceflow.engine.failures.dead_letters import is_for_other_app
from onceflow.engine.intake.misrouted_records import compute_correct_partition
from onceflow.ids import Partition
from onceflow.kafka.changelog_reader import read_to_end
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.records import RecordRun


@dataclass(frozen=True, slots=True)
class RecordSearch:
    """Answers questions on offsets that a partition still has, unless a method says otherwise."""

    config: ClientConfig

    def has_records(self, partition: Partition, offsets: range) -> bool:
        return any(len(run) for run in self._iter_runs(partition, offsets))

    def has_gaps(self, partition: Partition, offsets: range) -> bool:
        """Return whether an offset has no record, so that compaction may have removed one."""
        expected = offsets.start
        for run in self._iter_runs(partition, offsets):
            expected += len(run)
            if len(run) and run.offsets[-1] >= expected:
                return True
        return expected < offsets.stop

    def has_misrouted_records(
        self, partition: Partition, offsets: range, rescaled: RescaledTopic
    ) -> bool:
        """Return whether a worker would forward one of the records to another partition."""
        return any(
            compute_correct_partition(key, run.number, rescaled) != run.number
            and not is_for_other_app((), run, index)
            for run in self._iter_runs(partition, offsets)
            for index, key in enumerate(run.keys)
        )

    def has_only_results(
        self, partition: Partition, offsets: range, sources: Collection[Partition]
    ) -> bool:
        """Return whether the sort key of each record says that it is a result of ``sources``.

        Records in open transactions count, because they may yet be committed.
        """
        ids = {get_source_id(each) for each in sources}
        return all(
            get_key_source(dict(headers or ()).get(SORT_HEADER) or b"")[0] in ids
            for run in self._iter_runs(partition, offsets, "read_uncommitted")
            for headers in run.headers or [None] * len(run)
        )

    def _iter_runs(
        self,
        partition: Partition,
        offsets: range,
        isolation: Literal["read_committed", "read_uncommitted"] = "read_committed",
    ) -> Iterator[RecordRun]:
        if offsets:
            reading = read_to_end(self.config, partition, offsets.start, isolation, offsets.stop)
            with closing(reading):
                for runs, _ in reading:
                    yield from runs
