"""Worker and node status snapshots are bounded, replaced atomically, and have a stable format."""

from __future__ import annotations

import dataclasses
import threading

import orjson

from harness.monitoring.page_documents import (
    add_ended_epochs,
    healthy_worker,
    leading_member,
    troubled_worker,
)
from onceflow.limits import PAGE_EPOCHS_KEPT, PAGE_ROWS_MAX, PAGE_TEXT_CHARS_MAX
from onceflow.observe.coordinator_monitoring import LeaderChange, NodeStatusReport
from onceflow.observe.health import WorkerHealth
from onceflow.observe.status_page_data import (
    DOCUMENT_FORMAT,
    FinishedEpochSummary,
    WorkerStatusTracker,
    WorkerStatusValues,
    redact_and_truncate,
    truncate_rows,
)

WORKER_FIELDS = {
    "kind": None,
    "format": None,
    "worker": "app worker_id incarnation host pid brokers version python librdkafka",
    "state": None,
    "is_live": None,
    "is_ready": None,
    "reasons": "what reason why do",
    "uptime_s": None,
    "facts_age_s": None,
    "last_commit_age_s": None,
    "commit_for_s": None,
    "commit_interval_s": None,
    "offset_lag": None,
    "time_lag_s": None,
    "unmeasured_partitions": None,
    "trend": "age_s records_per_s offset_lag unmeasured_partitions",
    "held_partitions": None,
    "dead_letters_total": None,
    "topology": "node_count nodes edges",
    "partitions": "topic partition task state why committed_offset end_offset offset_lag "
    "time_lag_s event_time_unix_s event_time_waits_for",
    "epochs": "number outcome ended_unix_s duration_s closed_s phases records",
    "in_doubt": "id worker is_own state age_s participants command",
    "restores": "task table remaining_records total_records for_s left_s",
    "dead_letters": "topic records last_partition last_offset last_error last_unix_s",
    "failing_agents": "agent records since_unix_s last_unix_s last_error do",
    "group": "cluster is_connected waiting lost term members",
    "crew": "state why workers without_worker",
    "role": None,
    "other_version": None,
    "diagnostics": None,
    "standby": None,
}
"""The interface of ``/status.json``: names are added, never taken away without a new format."""

MEMBER_FIELDS = (
    "id cluster engine version role term raft_leader commit_index applied_index first_index "
    "last_index is_joint sessions clients members in_doubt heuristic contradicted workers"
)


def as_json(document: object) -> dict:
    return orjson.loads(orjson.dumps(document))


def test_the_document_of_a_worker_has_these_fields():
    assert DOCUMENT_FORMAT == 1
    found = as_json(troubled_worker().build_document())
    assert list(found) == list(WORKER_FIELDS)
    assert (found["kind"], found["format"]) == ("worker", 1)
    for name, fields in WORKER_FIELDS.items():
        if fields is None:
            continue
        value = found[name]
        if isinstance(value, dict) and "rows" in value:
            assert value["count"] == len(value["rows"])
            value = value["rows"]
        value = value[0] if isinstance(value, list) else value
        assert list(value) == fields.split(), name
    assert list(found["topology"]["nodes"][0]) == ["id", "kind", "name", "detail", "label"]
    assert list(found["topology"]["edges"][0]) == ["source", "target"]


def test_the_document_of_a_member_has_these_fields():
    found = as_json(leading_member().build_document())
    assert " ".join(found) == (
        "kind format is_live is_ready reasons uptime_s facts_age_s member leader_changes"
    )
    assert " ".join(found["member"]) == MEMBER_FIELDS
    assert " ".join(found["member"]["members"][0]) == (
        "id role is_leader is_reachable address term applied_index why"
    )
    assert list(found["leader_changes"][0]) == ["at_unix_s", "term", "raft_leader"]


def test_a_leader_change_is_recorded_once_and_listed_newest_first():
    board = leading_member()
    seen = board.build_document().member
    assert seen is not None
    board.publish(NodeStatusReport({}, 2, 0, seen=seen), 5.0)
    changes = board.build_document().leader_changes
    assert [(each.term, each.raft_leader) for each in changes] == [(14, 2), (13, None), (12, 1)]
    seen = dataclasses.replace(seen, term=15, raft_leader=3)
    board.publish(NodeStatusReport({}, 3, 0, seen=seen), 6.0)
    assert board.build_document().leader_changes[0] == LeaderChange(6.0, 15, 3)


def test_lists_are_bounded_and_include_the_total_count():
    rows = truncate_rows(range(1_000))
    assert (rows.count, len(rows.rows)) == (1_000, PAGE_ROWS_MAX)
    board = healthy_worker()
    add_ended_epochs(board, 100)
    epochs = board.build_document().epochs
    assert len(epochs) == PAGE_EPOCHS_KEPT
    assert epochs[0].number > epochs[-1].number


def test_a_restore_shows_its_progress_until_nothing_is_left():
    now_s = [100.0]
    board = WorkerStatusTracker(WorkerHealth(), clock=lambda: now_s[0])
    board.update_restore_progress("8_3", "totals", 1_000)
    [row] = board.build_document().restores.rows
    assert (row.remaining_records, row.total_records, row.left_s) == (1_000, 1_000, None)
    now_s[0] += 6
    board.update_restore_progress("8_3", "totals", 400)
    [row] = board.build_document().restores.rows
    assert (row.remaining_records, row.total_records, row.for_s, row.left_s) == (400, 1_000, 6, 4)
    board.update_restore_progress("8_3", "totals", 0)
    assert board.build_document().restores.count == 0


def test_a_task_that_leaves_is_not_restored_any_more():
    board = WorkerStatusTracker(WorkerHealth())
    board.update_restore_progress("8_3", "totals", 10)
    board.update_restore_progress("8_4", "totals", 10)
    board.remove_task_restores("8_3")
    assert [row.task for row in board.build_document().restores.rows] == ["8_4"]


def test_dead_letters_are_counted_by_topic_with_the_last_one():
    board = WorkerStatusTracker(WorkerHealth())
    board.record_dead_letter("orders", 1, 7, "ship", "ValueError: first", 1.0)
    board.record_dead_letter("orders", 2, 9, "ship", "password=hunter2 " + "x" * 1_000, 2.0)
    document = board.build_document()
    [row] = document.dead_letters.rows
    assert (row.topic, row.records, row.last_partition, row.last_offset) == ("orders", 2, 2, 9)
    assert document.dead_letters_total == 2
    assert len(row.last_error) == PAGE_TEXT_CHARS_MAX
    assert "hunter2" not in row.last_error
    assert redact_and_truncate("short") == "short"


def test_the_age_of_the_snapshot_is_reported():
    now_s = [100.0]
    board = WorkerStatusTracker(WorkerHealth(clock=lambda: now_s[0]), clock=lambda: now_s[0])
    assert board.build_document().facts_age_s is None
    board.publish(WorkerStatusValues(offset_lag=3))
    now_s[0] += 2.5
    document = board.build_document()
    assert (document.facts_age_s, document.uptime_s, document.offset_lag) == (2.5, 2.5, 3)


def test_documents_are_consistent_while_the_main_loop_runs():
    board = healthy_worker()
    is_over = threading.Event()
    failures: list[BaseException] = []

    def ask() -> None:
        try:
            while not is_over.is_set():
                orjson.dumps(board.build_document())
        except BaseException as error:  # noqa: BLE001 - told to the test
            failures.append(error)

    asking = threading.Thread(target=ask)
    asking.start()
    for number in range(2_000):
        board.record_epoch(
            FinishedEpochSummary(number, "committed", 0.0, 0.1, 0.0, {"process": 0.1})
        )
        board.update_restore_progress(f"8_{number % 7}", "totals", number % 5)
        board.record_dead_letter(
            f"topic-{number % 9}", 0, number, f"agent-{number % 5}", "error", 0.0
        )
    is_over.set()
    asking.join()
    assert failures == []
