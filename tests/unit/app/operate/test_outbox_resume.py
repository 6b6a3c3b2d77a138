"""Which offsets ``onceflow outbox resume`` chooses."""

import pytest

from onceflow.decisions.outbox_progress import OutboxPartitionBounds, Progress
from onceflow.operate.outbox import OutboxPartitionStatus, OutboxStatus, plan_resume
from onceflow.sinks.gid import Scope


@pytest.mark.parametrize(
    ("row", "to", "planned"),
    [
        (Progress("t1", 30), "earliest", {}),
        (Progress("t1", 30), "latest", {}),
        (Progress("t1", 5), "earliest", {0: 10}),
        (Progress("t1", 60), "earliest", {0: 50}),
        (Progress("t0", 30), "earliest", {0: 10}),
        (None, "latest", {0: 50}),
    ],
)
def test_a_resume_neither_repeats_nor_skips_what_a_progress_row_proves(row, to, planned):
    partitions = {0: OutboxPartitionStatus(OutboxPartitionBounds("t1", 10, 50), row, None)}
    status = OutboxStatus(None, "o", Scope("s"), "db", partitions, True)
    assert plan_resume(status, to, {}, is_all=False) == planned
