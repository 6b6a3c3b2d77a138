"""Broken variants of the rules by which a commit skips the search for due entries."""

from __future__ import annotations

from simulation.workers.mutations.source import Edit, Mutation

_SEARCH_CONDITION = "if part.is_dirty or part.has_due_rows(watermark_ms):"

MUTATIONS = (
    Mutation(
        "written-task-not-searched",
        "A window that is due in the epoch that creates it never closes.",
        Edit(
            "engine.event_time.window_closing",
            _SEARCH_CONDITION,
            "if part.has_due_rows(watermark_ms):",
        ),
    ),
    Mutation(
        "empty-range-outlives-write",
        "An entry is written into a key range that was found empty, and never becomes due.",
        Edit("engine.stores.window_expiry", " and version == self.store.version", ""),
    ),
)
