"""The entries of ``surface.json`` that this version removes or changes on purpose.

Entries are patterns for `fnmatch`. Empty the collections when a release records its surface.
"""

from __future__ import annotations

_EVENTS = (
    "added_table_missing",
    "callback_rows_undelivered",
    "compatibility_assumed",
    "compatibility_differs",
    "compatibility_kept",
    "entry_overwritten",
    "entry_used_as_value",
    "field_removed",
    "global_lookup_stale",
    "expiry_undid_write",
    "iceberg_snapshot_lost",
    "idempotency_key_shared",
    "late_records_dropped",
    "grace_shortened",
    "key_order_ignored",
    "local_time_guessed",
    "lookup_saw_future",
    "lookup_without_wait",
    "outage_not_awaited",
    "producer_cluster_ignored",
    "records_reordered",
    "response_before_commit",
    "sink_time_suspicious",
    "sink_topic_truncated",
    "sqlite_on_network_mount",
    "table_begins_late",
    "tls_not_used",
    "update_lost",
    "web_server_exposed",
)

ANNOUNCED: dict[str, tuple[str, ...]] = {
    "onceflow succession": ("onceflow succession*",),
    "upgrade cutover": ("onceflow upgrade *(--accept=False)",),
    "dlq replay": ("onceflow dlq replay(--accept=False)",),
    "record_bound_s": ("*record_bound_s*",),
    "revoke_bound_s": ("*revoke_bound_s*",),
    "call_bound_s": ("onceflow.App.agent(call_bound_s=None)",),
    "wait=": ("onceflow.App.agent(wait=5)", "onceflow.Agent(wait=0)"),
    "keep_past": ("*keep_past*",),
    "verify_past": ("*verify_past*",),
    "silent_calls": (
        "*silent_calls*",
        "onceflow.settings.SilentCalls*",
        "variable ONCEFLOW_SILENT_CALLS",
    ),
    "is_silent": ("onceflow.App.is_silent",),
    "compatibility": ("setting compatibility *",),
    "time_zone": ("onceflow.App.topic(time_zone='UTC')",),
    "grace=0": ("*.sliding(grace=0)", "onceflow.App.join(grace=0)"),
    "typed_keys": ("*typed_keys*",),
    "read_change": ("onceflow.debezium.read_change(times='mixed')",),
    **{event: (f"event {event}",) for event in _EVENTS},
}
"""The entries by the name under which users find them in the changelog or the upgrade steps."""

INTERNAL: tuple[str, ...] = (
    "onceflow.*.drop()",
    "onceflow.*.settle()",
    "onceflow.*.has_indirect_value_type",
    "onceflow.*.is_faust_kind",
    "onceflow.*.lookup_timing",
    "onceflow.WindowWrapper.check_batch()",
    "onceflow.WindowWrapper.get_window_cells(*",
    "onceflow.WindowWrapper.last_reader",
    "onceflow.WindowWrapper.on_del_key()",
    "onceflow.Agent.may_ignore_key_order",
    "onceflow.Agent.settle_key_order_by_history()",
    "onceflow.RecordEvent.table_reads",
    "onceflow.settings.KeptBehavior*",
    "onceflow.testing.outbox_contract.E",
    "onceflow.settings.Settings.with_kept_defaults()",
    "onceflow.settings.resolve_aliases*",
    "onceflow.sinks.*.bind_compatibility()",
    "onceflow.sinks.Iceberg.advice",
    "onceflow.sinks.Kafka.advice",
    "onceflow.sinks.SQLite.advice",
)
"""Members of public classes and modules that only the engine used, and no guide showed."""
