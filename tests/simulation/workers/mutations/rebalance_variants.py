"""Broken variants of the stores that stay open through a rebalance."""

from __future__ import annotations

from simulation.workers.mutations.source import Edit, Mutation

MUTATIONS = (
    Mutation(
        "kept-store-trusted",
        "A store that has stayed open is trusted at any age, so deleted keys come back.",
        Edit(
            "state.task_store",
            "self._database, metadata, reasons)",
            "self._database, metadata, {})",
        ),
        scenario="kept_store_misses_tombstones",
    ),
    Mutation(
        "stores-kept-in-shared-directory",
        "A worker keeps the lock of a store that another worker in its directory needs.",
        Edit(
            "engine.tasks.suspended_tasks",
            " or self.manager.static_member_id.has_other_holders()",
            "",
        ),
        scenario="stores_close_for_a_second_worker",
    ),
    Mutation(
        "no-wait-for-kept-store",
        "A takeover fails because another worker in its directory has yet to close a store.",
        Edit(
            "engine.tasks.task_manager", "await self.suspended.wait_for_other_workers(opened)", ""
        ),
        scenario="takeover_waits_for_a_kept_store",
    ),
)
