"""Broken variants of outbox batches and of the commits to a lake."""

from __future__ import annotations

from simulation.workers.mutations.source import Edit, Mutation

MUTATIONS = (
    Mutation(
        "lake-retry-without-comparison",
        "A commit is retried on a newer snapshot without comparing offsets, as pyiceberg does.",
        Edit(
            "sinks.iceberg.protocol",
            "self._load_and_compare(changes)\n            if",
            "self._load_table()\n            if",
        ),
        scenario="batches_with_unknown_outcomes",
    ),
    Mutation(
        "timeout-covers-all-files",
        "A write counts as stuck although it keeps uploading files.",
        Edit("engine.delivery.outbox_delivery_state", "self._record_steps() | ", ""),
        scenario="batch_of_many_files_outlasts_timeout",
    ),
    Mutation(
        "held-messages-survive-abort",
        "Messages that wait to be merged are sent after their epoch was aborted.",
        Edit("engine.delivery.outbox_sinks", "merger.held.clear()", "pass"),
        scenario="merged_rows_outlast_failing_neighbours",
    ),
    Mutation(
        "held-messages-miss-commit",
        "An epoch commits without the messages that wait to be merged, against INV-OUTBOX-2.",
        Edit("engine.delivery.outbox_sinks", "merger.flush()", "pass"),
        scenario="merged_rows_outlast_failing_neighbours",
    ),
    Mutation(
        "held-message-is-no-effect",
        "A failed record is retried without an abort, although its row waits to be merged.",
        Edit(
            "engine.delivery.outbox_merging",
            "(sender.gate, record, SEND",
            "(sender.gate, None, SEND",
        ),
        scenario="merged_rows_outlast_failing_neighbours",
    ),
    Mutation(
        "interval-counts-from-poll",
        "Each new owner waits for a whole batch interval, so rebalances postpone the delivery.",
        Edit("decisions.outbox_buffer", "min(timestamp_ms, wall_ms)", "wall_ms"),
        scenario="batch_interval_outlasts_restarts",
    ),
    Mutation(
        "bounded-run-ignores-unowned-outbox",
        "A bounded run without partitions takes its outbox for delivered.",
        Edit("engine.delivery.outbox_applier", "return bool(foreign) and", "return False and"),
        scenario="bounded_run_inherits_outbox",
    ),
)
