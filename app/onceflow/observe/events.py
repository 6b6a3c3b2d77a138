"""Names of the events that onceflow logs; renaming one breaks searches for it.

Each is a constant in snake_case and never a formatted sentence: what varies goes into keys.
Only changes of state are logged at INFO, so that a worker in steady state is silent.
"""

from __future__ import annotations

from enum import StrEnum


class LogEvent(StrEnum):
    """Every event's name."""

    LIBRARY_LOG = "library_log"
    """A line of Faust, librdkafka or another library; its sentence is in ``message``."""

    HTTP_LISTENING = "http_listening"
    HTTP_PORT_TAKEN = "http_port_taken"
    HTTP_STOPPED = "http_stopped"
    ROWS_IN_CLEAR = "rows_in_clear"
    WEB_PORT_TAKEN = "web_port_taken"

    WORKER_STARTED = "worker_started"
    WORKER_STOPPING = "worker_stopping"
    WORKER_STOPPED = "worker_stopped"
    WORKER_FAILED = "worker_failed"
    STANDS_STILL = "stands_still"
    RUN_GOES_ON = "run_goes_on"
    RUN_OVER = "run_over"
    INVARIANT_VIOLATED = "invariant_violated"

    PARTITIONS_ASSIGNED = "partitions_assigned"
    PARTITIONS_REVOKED = "partitions_revoked"
    PARTITIONS_LOST = "partitions_lost"
    PARTITIONS_SETTLING = "partitions_settling"
    ROLE_CHANGED = "role_changed"
    PAST_NOT_KEPT = "past_not_kept"
    TASK_TAKEN_OVER = "task_taken_over"
    TASK_RESTORING = "task_restoring"
    TASK_RESTORED = "task_restored"
    TASK_RUNNING = "task_running"
    TASK_CLOSED = "task_closed"
    STORE_REBUILT = "store_rebuilt"
    OPEN_FILES_FEW = "open_files_few"
    STATE_MEMORY_LOW = "state_memory_low"
    TABLE_BEGINS_LATE = "table_begins_late"
    LATE_AFTER_SILENCE = "late_after_silence"
    REPLICA_FOLLOWING = "replica_following"
    GLOBAL_TABLE_CONFLICT = "global_table_conflict"
    RECORD_KEY_ELSEWHERE = "record_key_elsewhere"
    RECORD_PASSED_ON = "record_passed_on"
    TABLE_KEY_SPLIT = "table_key_split"
    TABLE_KEY_ELSEWHERE = "table_key_elsewhere"
    TABLE_ROWS_ELSEWHERE = "table_rows_elsewhere"
    TABLE_WAIT_OVER = "table_wait_over"
    TABLE_KEYS_CHANGED = "table_keys_changed"
    CHANGELOG_CONFIG = "changelog_config"
    WINDOW_CLOSE_FAILED = "window_close_failed"

    EPOCH_ABORTED = "epoch_aborted"
    NOTHING_SUBSCRIBED = "nothing_subscribed"
    SETTING_WITHOUT_EFFECT = "setting_without_effect"
    TOPIC_CREATED = "topic_created"
    TOPIC_MISSING = "topic_missing"
    TOPIC_SETTINGS_UNKNOWN = "topic_settings_unknown"
    POSITIONS_NOT_KEPT = "positions_not_kept"
    POSITIONS_RECALLED = "positions_recalled"
    REPLIES_INTERRUPTED = "replies_interrupted"
    OFFSETS_PENDING = "offsets_pending"
    TRANSACTION_FORGOTTEN = "transaction_forgotten"
    KAFKA_UNREACHABLE = "kafka_unreachable"
    OUTCOME_UNKNOWN = "outcome_unknown"
    PRODUCER_SPENT = "producer_spent"
    INCARNATION_FENCED = "incarnation_fenced"
    FENCED = "fenced"

    PARTICIPANTS_OPENED = "participants_opened"
    PARTICIPANT_UNAVAILABLE = "participant_unavailable"
    PREPARE_FAILED = "prepare_failed"
    PARTITIONS_HELD_BACK = "partitions_held_back"
    BRANCH_IN_DOUBT = "branch_in_doubt"
    BRANCHES_RESOLVED = "branches_resolved"
    HEURISTIC_OUTCOME = "heuristic_outcome"

    OUTBOX_OPENED = "outbox_opened"
    OUTBOX_MOVED = "outbox_moved"
    OUTBOX_REFUSED = "outbox_refused"

    COORDINATOR_CONNECTED = "coordinator_connected"
    COORDINATOR_UNREACHABLE = "coordinator_unreachable"
    COORDINATOR_REFUSED = "coordinator_refused"

    RECORD_FAILED = "record_failed"
    RECORD_RETRIED = "record_retried"
    RECORD_DEAD_LETTERED = "record_dead_lettered"
    RECORD_SKIPPED = "record_skipped"
    RECORDS_GIVEN_UP = "records_given_up"
    RECORDS_LEFT_BEHIND = "records_left_behind"
