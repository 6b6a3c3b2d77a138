"""Broken variants of an upgrade. Each omits one rule that the carried state depends on."""

from __future__ import annotations

from simulation.workers.mutations.source import Edit, Mutation

BACKLOG = "operate.upgrade.cutover_readiness"

MUTATIONS = (
    Mutation(
        "cutover-before-copy",
        "A cutover does not wait until the carried tables are copied.",
        Edit(BACKLOG, "[*internal, *await self._find_table_copy_backlog(standby)]", "internal"),
        scenario="cutover_while_copy_is_held_back",
    ),
    Mutation(
        "skipped-offsets-stay",
        "A standby does not adopt the offsets of skipped input, and a cutover does not require it.",
        Edit(
            "engine.upgrade.epoch_listener",
            "if skipped := self._get_skip_offsets(offsets):",
            "if skipped := {}:",
        ),
        Edit("engine.upgrade.epoch_listener", " or self._get_skip_offsets(committed)", ""),
        Edit(
            BACKLOG,
            "        else:\n            work =",
            "        elif partition.topic not in skipped:\n            work =",
        ),
        needs_upgrade=True,
    ),
    Mutation(
        "ready-reads-on",
        "A worker that has not seen the cutover processes what an active one has repartitioned.",
        Edit(
            "engine.context.upgrade_role_enforcement",
            "return self.ready_limits.get(partition, 0)",
            "pass",
        ),
        scenario="worker_learns_of_cutover_late",
    ),
    Mutation(
        "copy-misses-tombstones",
        "A copy resumes although compaction has removed tombstones since its position.",
        Edit("engine.upgrade.table_copier", "return is_old and ", "return False and "),
        scenario="rollback_after_tombstones_expired",
    ),
    Mutation(
        "report-outlives-due-timers",
        "A commit that leaves due timers behind keeps the worker's report that it is ready.",
        Edit("engine.upgrade.epoch_listener", " or is_unfinished:", ":"),
        scenario="timers_fall_due_after_the_report",
    ),
    Mutation(
        "report-outlives-claim",
        "A worker's report that it is ready also counts for the tasks that it claims later.",
        Edit("engine.commit.blocking_transaction_calls", "if is_claim and (", "if False and ("),
        scenario="takeover_of_due_timers",
    ),
)
