"""Broken variants of session alarms."""

from __future__ import annotations

from simulation.workers.mutations.source import Edit, Mutation

MUTATIONS = (
    Mutation(
        "session-alarm-lost",
        "A commit passes the index entry of an extended session, but does not keep its alarm.",
        Edit(
            "engine.event_time.timer_table_partition",
            "self.alarms.on_commit()",
            "self.alarms.on_abort()",
        ),
    ),
)
