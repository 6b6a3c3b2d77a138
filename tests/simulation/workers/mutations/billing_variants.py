"""Broken variants of calendar windows, of closing a session, and of topic patterns."""

from __future__ import annotations

from simulation.workers.mutations.source import Edit, Mutation

MUTATIONS = (
    Mutation(
        "boundary-in-the-second-occurrence",
        "A window whose start lies in a repeated hour begins at the second occurrence.",
        Edit("decisions.event_time.calendar_grid", "return by_old_s\n", "return by_new_s\n"),
        scenario="billing",
    ),
    Mutation(
        "closed-session-survives-an-abort",
        "The callback of a closed session runs although its record was rolled back.",
        Edit("engine.commit.open_epoch_effects", "self.gate.closed_sessions.clear()", "pass"),
        scenario="billing",
    ),
    Mutation(
        "patterns-scanned-only-on-demand",
        "A worker looks for new topics only after an error or a rebalance.",
        Edit(
            "engine.commit.pattern_watcher", "now_s - self._scanned_s >= SCAN_INTERVAL_S", "False"
        ),
        scenario="billing",
    ),
)
