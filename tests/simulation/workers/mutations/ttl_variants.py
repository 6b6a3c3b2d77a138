"""Broken variants of tables with a TTL, and of ``deduplicate``."""

from __future__ import annotations

from simulation.workers.mutations.source import Edit, Mutation

TTL_PARTITION = "engine.event_time.ttl_partition"

MUTATIONS = (
    Mutation(
        "expired-entry-readable",
        "An expired entry is readable until it is deleted.",
        Edit(
            TTL_PARTITION,
            "return is_row_expired(row, self.ttl_ms, self.get_reader_time_ms())",
            "return False",
        ),
    ),
    Mutation(
        "overwritten-entry-unreported",
        "A write replaces an expired entry, and on_expire is never called for the old value.",
        Edit(TTL_PARTITION, "self.overwritten.append(self.pop_entry(cell))", "self.delete(cell)"),
    ),
    Mutation(
        "id-expires-without-grace",
        "deduplicate() forgets an id after within=, so a duplicate that lags behind passes.",
        Edit(
            "engine.tables.deduplication_table",
            "at_ms, at_ms + kept_ms",
            "at_ms, at_ms + interval.within_ms",
        ),
    ),
)
