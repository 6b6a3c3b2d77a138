"""When a target's progress is consistent with the outbox log, and how rejected runs are split."""

from __future__ import annotations

import pytest

from onceflow.decisions.outbox_progress import (
    OutboxPartitionBounds,
    Progress,
    find_progress_mismatch,
    split_around_rejected_message,
)

LOG = OutboxPartitionBounds("t1", 10, 50)


@pytest.mark.parametrize(
    "progress", [Progress("t1", 10), Progress("t1", 30), Progress("t1", 50)], ids=str
)
def test_progress_within_the_log_is_resumed(progress):
    assert find_progress_mismatch(progress, LOG) is None


def test_a_target_without_progress_starts_only_on_an_untrimmed_log():
    assert find_progress_mismatch(None, OutboxPartitionBounds("t1", 0, 50)) is None


@pytest.mark.parametrize(
    ("progress", "what"),
    [
        (None, "starts at offset 10"),
        (Progress("t0", 30), "recreated"),
        (Progress("t1", 9), "restored to an earlier state"),
        (Progress("t1", 51), "Kafka lost records"),
    ],
)
def test_impossible_progress_is_reported(progress, what):
    assert what in find_progress_mismatch(progress, LOG)


@pytest.mark.parametrize(
    ("count", "culprit", "parts"),
    [
        (5, None, [(0, 2), (2, 5)]),
        (2, None, [(0, 1), (1, 2)]),
        (5, 0, [(0, 1), (1, 5)]),
        (5, 2, [(0, 2), (2, 3), (3, 5)]),
        (5, 4, [(0, 4), (4, 5)]),
    ],
)
def test_a_rejected_run_is_split_around_its_culprit_or_halved(count, culprit, parts):
    assert [(p.start, p.stop) for p in split_around_rejected_message(count, culprit)] == parts
