"""Releases the incomplete lists of ``take()`` that a bounded run would wait for in vain.

The records of such a list count as unread. Until the end of the input, lists fill as in any worker.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from onceflow.engine.execution.cursor import BufferedTakeRecords
from onceflow.engine.execution.gate import release_lists

if TYPE_CHECKING:
    from onceflow.engine.calls.async_call_manager import AsyncCallManager
    from onceflow.engine.execution.gate import RecordDeliveryGate
    from onceflow.engine.intake.record_intake import RecordIntake
    from onceflow.ids import Partition

_STILL_CHECKS: Final = 25
"""After so many checks without a change, 2.5 s or more, even a commit would have been seen."""


class FinalListReleaser:
    """Decides when the lists of a bounded run cannot fill any more."""

    def __init__(
        self, gate: RecordDeliveryGate, intake: RecordIntake, calls: AsyncCallManager
    ) -> None:
        self._gate = gate
        self._intake = intake
        self._calls = calls
        self._last_state: object = None
        self._still_checks = 0

    def release_at_end(self, ends: Mapping[Partition, int]) -> None:
        """Release the lists that have the last records before the offsets ``ends``."""

        def has_last_record(held: BufferedTakeRecords) -> bool:
            at, end = self._intake.inputs.get(held.partition), ends.get(held.partition)
            if at is None or end is None or held.offset >= end:
                return False
            batch, index = held.records[-1]
            return at.progress.skip_markers(batch.run.offsets[index] + 1) >= end

        release_lists(self._gate, has_last_record)

    def release_if_blocking(self, left: Mapping[str, int]) -> None:
        """Release all lists if the worker stands still, although the run has work ``left``.

        A list that is not at the end can block the run too: a sort, a merge or a window waits for
        its records, or another worker has seen a later end of its partition.
        """
        cursors = self._gate.cursors
        state = dict(left), [len(each.records) for cursor in cursors for each in cursor.collected]
        is_busy = self._calls.is_busy or any(each.in_progress for each in cursors)
        self._still_checks = 0 if is_busy or state != self._last_state else self._still_checks + 1
        self._last_state = state
        if self._still_checks >= _STILL_CHECKS:
            release_lists(self._gate)
