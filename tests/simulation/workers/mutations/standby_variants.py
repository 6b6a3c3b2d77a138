"""Broken variants of standby replicas."""

from __future__ import annotations

from simulation.workers.mutations.source import Edit, Mutation

MUTATIONS = (
    Mutation(
        "replica-skips-to-log-start",
        "A replica follows a changelog that has lost its first records, and then looks complete.",
        Edit(
            "engine.stores.changelog_guard",
            "if status.has_lost_head and ",
            "if status.has_lost_head and not tables[partition].store.is_standby and ",
        ),
        scenario="replica_of_truncated_changelog",
    ),
    Mutation(
        "stalled-replica-trusted",
        "A replica that has missed expired tombstones is marked as current, so keys come back.",
        Edit(
            "engine.tasks.standby_stores",
            "if follower.find_outdated(ends, trusted_for_ms):",
            "if False:",
        ),
        scenario="replica_misses_tombstones",
    ),
    Mutation(
        "only-joiner-warms-up",
        "Members ignore the workers that are about to join, and then gain tasks that are cold.",
        Edit(
            "engine.tasks.standby_hints",
            "if at_s > since_s}",
            "if at_s > since_s and (name in members) == (self.name in members)}",
        ),
        scenario="workers_added",
    ),
    Mutation(
        "known-name-skips-warm-up",
        "A member that restarts with an empty disk gets its tasks back at once.",
        Edit("decisions.standby_placement", " and has_stores)", ")"),
        scenario="known_name_with_empty_disk",
    ),
)
