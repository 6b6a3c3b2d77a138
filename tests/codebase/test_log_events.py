"""Log lines keep what people search and alert by: their levels, and the ids that they have."""

from __future__ import annotations

import ast
import re
from typing import TYPE_CHECKING, NamedTuple

from codebase.sources import Module, dotted, expect_none, nodes, parse, production
from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.observe.log_events import LogEvent

if TYPE_CHECKING:
    from collections.abc import Iterator

LEVELS = {"debug", "info", "warning", "error", "critical", "exception"}

LEVELS_KEPT = {
    "critical": "worker_failed invariant_violated heuristic_outcome",
    "error": """
        store_damaged
        record_failed record_dead_lettered records_given_up outbox_refused run_dead_lettered
        window_close_failed partitions_held_back branch_in_doubt coordinator_refused
        result_too_large dead_letter_too_large late_record_too_large
        stands_still sends_undelivered
    """,
    "warning, error": "participant_unavailable offsets_pending topic_missing",
    "warning": """
        topic_not_corrected
        epoch_aborted outcome_unknown replies_interrupted prepare_failed fenced sink_table_changed
        outbox_redelivering outbox_abandoned progress_topic_config iceberg_snapshots_many
        sensor_failed fetch_stalled agent_starts_late
        kafka_unreachable producer_spent incarnation_replaced record_skipped record_passed_on
        dead_letters_not_counted data_file_damaged
        window_bounds_kept retry_overtaken
        retry_blocks_table partition_waiting partitions_lost partitions_settling
        store_rebuilt open_files_few changelog_truncated
        broker_feature_missing authentication_failed token_refresh_failed
        rows_in_clear changelog_config
        positions_recalled positions_not_kept watermark_behind markers_not_passed rules_changed
        producer_cluster_unknown memory_budget_shrinks_fetches memory_limit_unknown past_not_kept
        memory_budget_low state_memory_low timestamp_near_retention timestamp_replaced
        topic_settings_unknown coordinator_unreachable http_port_taken web_port_taken
        django_connection_lost size_limit_not_inherited warm_up_timed_out standby_unavailable
        standby_misplaced join_postponed pattern_topic_deleted calls_not_blocked cutover_cancelled
        key_switch_postponed
        callback_rows_deferred callback_rows_rerouted
    """,
    "info, warning": "transaction_forgotten",
    "info, debug": """
        partitions_added pattern_topic_joined pattern_topic_excluded
        epoch_size_limited task_deferred warming_up store_deleted
        calls_draining
        topic_released iceberg_table_created iceberg_columns_added
        topic_created
        topic_corrected
        worker_started worker_stopping worker_stopped partitions_assigned
        partitions_revoked task_taken_over task_restoring task_restored task_running
        task_closed record_retried run_goes_on run_over run_left_open nothing_subscribed
        setting_without_effect incarnation_fenced branches_resolved replica_following
        http_listening http_stopped participants_opened outbox_opened outbox_moved
        coordinator_connected role_changed savepoint_hold_ended
    """,
    "any": "library_log",
}
"""The events by their levels, which people filter and alert by."""

IDS = {
    "EPOCH_ABORTED": {"commit_epoch", "agent", "offset"},
    "OUTCOME_UNKNOWN": {"commit_epoch"},
    "FENCED": {"commit_epoch"},
    "PREPARE_FAILED": {"commit_epoch"},
    "BRANCH_IN_DOUBT": {"commit_epoch"},
    "RECORD_FAILED": {"offset", "agent", "commit_epoch"},
    "RECORD_RETRIED": {"offset"},
    "RECORD_DEAD_LETTERED": {"offset"},
    "RECORD_SKIPPED": {"offset"},
    "OUTBOX_REFUSED": {"offset"},
    "TASK_TAKEN_OVER": {"task"},
    "TASK_RESTORING": {"tasks"},
    "TASK_RESTORED": {"tasks"},
    "TASK_RUNNING": {"task"},
    "TASK_CLOSED": {"task"},
    "STORE_REBUILT": {"task", "partition"},
    "PARTITIONS_ASSIGNED": {"partitions"},
    "PARTITIONS_REVOKED": {"partitions"},
    "PARTITIONS_LOST": {"partitions"},
    "PARTITIONS_HELD_BACK": {"partitions"},
    "PARTICIPANT_UNAVAILABLE": {"participant", "operation", "sink"},
    "INCARNATION_FENCED": {"incarnation"},
}
"""Events that concern something with an id: one of these keys says which."""

WITHOUT = {
    "onceflow.engine.commit.sends_without_assignment": "sends of no partition: there is no epoch",
}
"""Modules whose lines concern nothing with an id."""


class Line(NamedTuple):
    """One call that logs: ``keys`` has None where more are given by ``**``."""

    where: str
    level: str
    event: str
    keys: set[str | None]


def lines(module: Module) -> Iterator[Line]:
    for node in nodes(module):
        if not isinstance(node, ast.Call) or not isinstance(node.func, ast.Attribute):
            continue
        event = dotted(node.args[0]) if node.args else ""
        if node.func.attr in LEVELS and event.startswith("LogEvent."):
            keys = {keyword.arg for keyword in node.keywords}
            where = f"{module.path}:{node.lineno}"
            level = "error" if node.func.attr == "exception" else node.func.attr
            yield Line(where, level, event.removeprefix("LogEvent."), keys)


def every_line() -> list[Line]:
    return [line for module in production() for line in lines(module)]


def test_events_keep_their_levels():
    kept = {event: level for level, events in LEVELS_KEPT.items() for event in events.split()}
    found = every_line()
    assert kept.keys() == {event.value for event in LogEvent}
    assert len(found) > len(kept) // 2
    expect_none(
        f"{line.where}: {line.event} at {line.level}, and was at {kept[line.event.lower()]}"
        for line in found
        if line.level not in kept[line.event.lower()]
    )


def test_diagnostics_are_reported_instead_of_logged():
    assert set(LogEvent).isdisjoint(DiagnosticKind)
    expect_none(m.path for m in production() if re.search(r"log\.\w+\(\s*DiagnosticKind", m.text))


def test_warnings_say_the_cause_what_it_means_or_what_to_do():
    explained = {None, "error", "meaning", "action", "advice"}
    expect_none(
        f"{line.where}: {line.event}"
        for line in every_line()
        if line.level in {"warning", "error", "critical"} and not line.keys & explained
    )


def test_what_concerns_something_with_an_id_says_which():
    expect_none(
        f"{line.where}: {line.event} says none of {sorted(IDS[line.event])}"
        for module in production()
        if module.name not in WITHOUT
        for line in lines(module)
        if line.event in IDS and None not in line.keys and not line.keys & IDS[line.event]
    )


def test_the_events_that_are_promised_an_id_are_logged():
    expect_none(set(IDS) - {line.event for line in every_line()})


def test_a_line_is_recognised():
    sample = parse("log.exception(\n    LogEvent.RECORD_FAILED, agent=1, **where\n)\nlog.info(x)\n")
    assert list(lines(sample)) == [
        Line("sample.py:1", "error", "RECORD_FAILED", {"agent", None}),
    ]
