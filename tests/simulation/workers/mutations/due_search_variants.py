"""Broken variants of the rules by which a commit skips the search for due entries."""

from __future__ import annotations

from simulation.workers.mutations.source import Edit, Mutation

_SEARCH_CONDITION = "if has_work or part.has_due_rows(watermark_ms):"

MUTATIONS = (
    Mutation(
        "written-task-not-searched",
        "A window that is due in the epoch that creates it never closes.",
        Edit(
            "engine.punctuation.window_closing",
            _SEARCH_CONDITION,
            "if part.has_due_rows(watermark_ms):",
        ),
    ),
    Mutation(
        "empty-range-outlives-write",
        "An entry is written into a key range that was found empty, and never becomes due.",
        Edit("engine.stores.window_expiry", " and version == self.store.version", ""),
    ),
    Mutation(
        "quiet-task-never-swept",
        "No sweep visits a task without news, so its last windows never close.",
        Edit(
            "engine.watermarks.commit_scope",
            "is_due = now_s >= self._sweep_s or flow is not self._flow or not busy",
            "is_due = flow is not self._flow",
        ),
    ),
)
