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
        "buffered-counts-as-delivered",
        "The read position passes messages that are only buffered, so nothing flushes them.",
        Edit(
            "engine.delivery.outbox_applier",
            "if partition.number not in self._buffer.messages:",
            "if True:",
        ),
        scenario="bounded_run_inherits_outbox",
    ),
    Mutation(
        "bounded-run-ignores-unowned-outbox",
        "A bounded run without partitions takes its outbox for delivered.",
        Edit("engine.delivery.outbox_applier", "return bool(foreign) and", "return False and"),
        scenario="bounded_run_inherits_outbox",
    ),
)
