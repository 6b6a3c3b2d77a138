"""The rare paths that a sweep must reach, alone and in pairs.

A sweep that passes proves little if it never reached the code where faults hide. So a large sweep
also fails if a path that is listed here was never reached, or if two of the `PAIRED` paths never
occurred close together. A path is a name that was given to `Scheduler.count_path`.
"""

from __future__ import annotations

from collections import Counter
from itertools import combinations, product

from onceflow.decisions.commit.crash_points import CrashPoint
from onceflow.decisions.upgrade.cutover import UpgradeStage
from onceflow.settings import OnError
from onceflow.simulation.faults import FaultKind
from simulation.workers.features import AIMED_PATHS, FEATURES, feature_of
from simulation.workers.model import (
    AIMED_STAGES,
    MODELLED_STEPS,
    WRITES,
    Action,
    IdScope,
    Side,
    Sink,
    Source,
    Step,
    Style,
)

SEEDS_FOR_PATHS = 1000
SEEDS_FOR_PAIRS = 3000
"""The sizes from which a sweep must reach all paths, and all pairs."""

SEEDS_PER_FEATURE = 6
"""How many seeds of one feature must together have met all faults that are aimed at it."""

PAIR_WINDOW_S = 1.0
"""Two paths form a pair if they are reached within this much virtual time."""

PAIRED = (
    "fault.kill",
    "fault.pause",
    "kafka.pending_offsets_read",
    "kafka.response_lost",
    "kafka.transaction_aborted",
    "log.incarnation_fenced",
    "log.partitions_revoked",
    "log.record_dead_lettered",
    "log.record_retried",
    "point.after_prepare",
    "point.before_outbox_apply",
    "point.during_restore",
    "point.punctuation",
    "point.outbox_merge",
    "point.record_rollback",
)

REQUIRED = (
    *(f"fault.{kind}" for kind in FaultKind),
    *(f"point.{point}" for point in CrashPoint),
    *(f"program.step.{step}" for step in Step),
    *(f"program.style.{style}" for style in Style),
    *(f"program.source.{source}" for source in Source),
    *(f"program.sink.{sink}" for sink in Sink),
    *(f"program.on_error.{mode}" for mode in OnError),
    *(f"program.deduplicate.{scope}" for scope in IdScope),
    *(f"program.{feature}" for feature in FEATURES),
    "kafka.compaction",
    "kafka.producer_queue_full",
    "log.outbox_refused",
    "log.record_passed_on",
    "program.send_confirmed",
    "kafka.duplicate_batch",
    "kafka.late_duplicate",
    "kafka.producer_fenced",
    "kafka.session_expired",
    "kafka.stale_generation",
    "kafka.static_member_replaced",
    "kafka.transaction_aborted_by_fencing",
    "kafka.transaction_timed_out",
    "log.branches_resolved",
    "log.deduplication_late",
    "log.epoch_size_limited",
    "log.incarnation_replaced",
    "log.outcome_unknown",
    "log.participant_unavailable",
    "log.partitions_lost",
    "log.producer_spent",
    "log.record_skipped",
    "log.store_damaged",
    "point.duplicate_dropped",
    "point.expired_entry_overwritten",
    "point.expiry_postponed",
    "point.ttl_index_rebuilt",
    "point.ttl_started",
    "program.agent_pause",
    "program.awaited_set_up",
    "program.bounded_run",
    "program.due_windows_left",
    "program.failure.hang",
    "program.failure.oversized",
    "log.result_too_large",
    "program.failure.swallowed.TaskCorrupted",
    "program.failure.timeout",
    "program.failure.wrapped.TaskCorrupted",
    "program.foreign_key_join",
    "program.query_answered",
    "program.state_set",
    "program.table_join",
    "sink.loss_reported",
    "sink.request_late",
    "sink.response_lost",
    "sink.rows_lost.outbox",
    *("sink.lake_conflict", "sink.lake_commit.late", "sink.lake_commit.repeated"),
    "sink.rows_lost.two_phase",
    "sink.rows_refused",
    *(f"sink.timeout.{sink}" for sink in (Sink.TWO_PHASE, Sink.OUTBOX)),
    "store.read_failed",
)

UPGRADE_PATHS = (
    *(f"upgrade.{action}" for action in Action),
    *(f"upgrade.{action}_killed" for action in (Action.CUTOVER, Action.ROLLBACK, Action.FINISH)),
    *(f"upgrade.command_killed.{request}" for request in WRITES),
    *(f"upgrade.command_killed.{stage}" for stage in (UpgradeStage.DRAINING, UpgradeStage.READY)),
    *(f"upgrade.fault.{side}.{stage}" for side in Side for stage in AIMED_STAGES),
    *(f"program.step.{step}" for step in Step if step not in MODELLED_STEPS),
    *(f"program.source.{source}" for source in Source),
    *(f"program.sink.{sink}" for sink in Sink),
    "log.cutover_cancelled",
    "point.duplicate_dropped",
    "program.dead_letter",
    "program.dropped_table",
    "program.foreign_key_join",
    "program.new_table",
    "program.rebuild",
    "program.rebuild_all",
    "program.renamed_table",
    "program.third_version",
    *(f"program.ttl_{change}" for change in ("added", "changed", "kept", "removed")),
    "upgrade.cancelled_by_workers",
    "upgrade.inactive_version_restarted",
)
"""What a large sweep of only upgrades must reach, instead of all of the above."""

RARE_PATHS = frozenset(PAIRED)


class Coverage:
    """Counts the seeds that reached each path and each pair."""

    def __init__(self, *, has_only_upgrades: bool = False) -> None:
        self._has_only_upgrades = has_only_upgrades
        self.seeds = 0
        self.paths = Counter()
        self.pairs = Counter()
        self._features = Counter()
        self._met = set()

    def add(self, outcome) -> None:
        self.seeds += 1
        self.paths.update(outcome.paths.keys())
        self.pairs.update(map(tuple, outcome.pairs))
        if feature := feature_of(outcome.seed):
            self._features[feature] += 1
            self._met |= {(feature, path) for path in AIMED_PATHS if path in outcome.paths}

    def gaps(self) -> list[str]:
        """Return the paths and pairs that a sweep of this size should have reached, but did not."""
        paths = [*REQUIRED, *PAIRED] if self.seeds >= SEEDS_FOR_PATHS else []
        pairs = combinations(sorted(PAIRED), 2) if self.seeds >= SEEDS_FOR_PAIRS else []
        if self._has_only_upgrades:
            paths, pairs = UPGRADE_PATHS if paths else [], []
        if self.seeds == self._features.total():
            paths, pairs = [], []
        swept = [feature for feature, seeds in self._features.items() if seeds >= SEEDS_PER_FEATURE]
        missed = [pair for pair in product(swept, AIMED_PATHS) if pair not in self._met]
        missed += [pair for pair in pairs if not self.pairs[pair]]
        return [*(path for path in paths if not self.paths[path]), *map(" with ".join, missed)]

    def table(self) -> str:
        lines = [f"{seeds:>7}  {path}" for path, seeds in sorted(self.paths.items())]
        pairs = sorted((self.pairs[pair], pair) for pair in combinations(sorted(PAIRED), 2))
        lines += [f"{seeds:>7}  {' with '.join(pair)}" for seeds, pair in pairs[:5]]
        return "\n".join(["  seeds  path, and the five rarest pairs", *lines])
