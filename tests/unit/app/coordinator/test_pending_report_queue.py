"""The coordinator report backlog is bounded and ordered, and drops the least important first."""

from __future__ import annotations

from onceflow.coordinator.findings import Finding
from onceflow.coordinator.messages import (
    Aborted,
    Committed,
    Ended,
    Heuristic,
    OffsetsMoved,
    Prepared,
)
from onceflow.coordinator.pending_report_queue import IMPORTANCE, ReportBacklog
from onceflow.coordinator.transaction_log_state import TRANSITIONS
from onceflow.ids import Partition
from onceflow.limits import COORDINATOR_REPORT_CHANGES_MAX

FOUND = Heuristic("w", 1, "pg", Finding.OTHER, "", "w")


def prepared(commit_epoch):
    return Prepared("w", commit_epoch, [], [], "")


def test_every_step_and_a_heuristic_outcome_has_an_importance():
    assert set(IMPORTANCE) == {*TRANSITIONS, Heuristic}


def test_changes_are_returned_in_order_until_they_are_acknowledged():
    backlog = ReportBacklog()
    numbers = [backlog.add(prepared(each))[0] for each in range(COORDINATOR_REPORT_CHANGES_MAX + 2)]
    taken = backlog.peek_batch()
    assert [*taken] == numbers[:COORDINATOR_REPORT_CHANGES_MAX]
    assert backlog.peek_batch() == taken
    for number in taken:
        backlog.acknowledge(number)
        backlog.acknowledge(number)
    assert [*backlog.peek_batch()] == numbers[COORDINATOR_REPORT_CHANGES_MAX:]
    assert len(backlog) == 2


def test_the_oldest_of_the_least_important_reports_is_dropped():
    backlog = ReportBacklog(room=4)
    for change in (FOUND, Committed("w", 1, "", "w"), prepared(2), prepared(3)):
        assert backlog.add(change)[1] is None
    assert [backlog.add(Ended("w", 1))[1], backlog.add(Aborted("w", 3, "w"))[1]] == [3, 4]
    assert [backlog.add(prepared(4))[1]] == [7]
    assert [*backlog.peek_batch().values()] == [
        FOUND,
        Committed("w", 1, "", "w"),
        Ended("w", 1),
        Aborted("w", 3, "w"),
    ]
    assert backlog.dropped == 3


def test_only_the_latest_offsets_are_reported_and_resent_after_a_failure():
    backlog = ReportBacklog()
    a, b, c = (Partition("t", number) for number in range(3))
    backlog.add_offsets("w", 1, "m1", {a: 1, b: 1})
    backlog.add_offsets("w", 2, "m2", {b: 2, c: 2})
    told = [
        OffsetsMoved("w", 1, "m1", [("t", 0, 1)]),
        OffsetsMoved("w", 2, "m2", [("t", 1, 2), ("t", 2, 2)]),
    ]
    assert backlog.take_offsets() == told
    assert backlog.has_offsets
    backlog.add_offsets("w", 3, "m3", {a: 3})
    assert backlog.take_offsets() == [
        OffsetsMoved("w", 3, "m3", [("t", 0, 3)]),
        OffsetsMoved("w", 2, "m2", [("t", 1, 2), ("t", 2, 2)]),
    ]
    backlog.acknowledge_offsets()
    assert not backlog.has_offsets
    assert backlog.take_offsets() == []
