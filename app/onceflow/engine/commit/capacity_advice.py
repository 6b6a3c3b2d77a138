"""Advice for a worker that has too many partitions, or falls behind because of its commits."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from onceflow.environment import env
from onceflow.limits import WORKER_PARTITIONS_MAX
from onceflow.observe.diagnostic_kinds import DiagnosticKind

if TYPE_CHECKING:
    from onceflow.engine.commit.open_epoch_effects import OpenEpoch
    from onceflow.engine.tables.state_registry import StatefulOperatorRegistry

_PATIENCE_S: Final = 60.0
"""How long a condition must last. The first worker to start has all partitions for a while."""


def list_changelog_sizes(state_registry: StatefulOperatorRegistry) -> list[int]:
    """Return the partition count of each changelog that the workers divide among them."""
    shared = {each.name for each in state_registry.list_tables() if each.is_global}
    sources = state_registry.list_state_sources()
    return [each.partition_count for each in sources if each.name not in shared]


def describe_partition_excess(partitions: int) -> str:
    return (
        f"{partitions:,} input and changelog partitions, but one worker can keep up with live "
        f"traffic on about {WORKER_PARTITIONS_MAX:,}"
    )


@dataclass(eq=False)
class CapacityAdvisor:
    """Watches a worker's commits. An idle worker has none, and needs no advice."""

    work: OpenEpoch
    has_two_phase_sinks: bool = False

    def __post_init__(self) -> None:
        self._diagnostics = self.work.context.diagnostics
        self._counted_s = env.monotonic()
        self._had_too_many = False
        self._total_s = 0.0
        self._interruptions_s: list[float] = []
        """The durations of the commits within ``_total_s`` for which records had to wait."""

    def on_commit(self, epoch_s: float, committing_s: float, *, left_records: bool) -> None:
        """Take note of an epoch.

        Args:
            epoch_s: its duration, including the commit.
            committing_s: the part in which neither agents nor callbacks ran.
            left_records: whether the commit interrupted an agent that had further records.
        """
        if env.monotonic() - self._counted_s >= _PATIENCE_S:
            self._check_partitions()
        self._total_s += epoch_s
        if left_records:
            self._interruptions_s.append(committing_s)
        if self._total_s >= _PATIENCE_S:
            # An outage of the brokers delays only one commit.
            if sum(sorted(self._interruptions_s)[:-1]) > self._total_s / 2:
                self._report_slow_commits()
            self._total_s, self._interruptions_s = 0.0, []

    def _check_partitions(self) -> None:
        sizes, tasks = list_changelog_sizes(self.work.state_registry), self.work.tasks.open
        partitions = len(self.work.membership.assigned)
        partitions += sum(sizes.count(each.partition_count) for each in tasks)
        has_too_many = partitions > WORKER_PARTITIONS_MAX
        if has_too_many and self._had_too_many:
            self._diagnostics.report(
                DiagnosticKind.TOO_MANY_PARTITIONS,
                partitions=partitions,
                meaning=f"the worker has {describe_partition_excess(partitions)}. Its commits "
                "get slow, and its results late",
            )
        self._counted_s, self._had_too_many = env.monotonic(), has_too_many

    def _report_slow_commits(self) -> None:
        committing_s = sum(self._interruptions_s)
        self._diagnostics.report(
            DiagnosticKind.COMMITS_SLOW,
            meaning=f"the worker is behind, and has spent {committing_s / self._total_s:.0%} "
            f"of the last {self._total_s:.0f} s on commits, which took "
            f"{committing_s / len(self._interruptions_s):.2f} s on average",
            action="run more workers or processes (--processes), use fewer partitions, or allow a "
            f"longer commit interval: {self._describe_longer_epochs()}. Also check the latency of "
            "the brokers and sinks",
        )

    def _describe_longer_epochs(self) -> str:
        """Name the settings that limit the length of this worker's epochs."""
        settings = self.work.context.settings
        if settings.commit_interval_max_ms >= settings.record_timeout_s * 1000:
            return "raise record_timeout_s and commit_interval_max_ms"
        if self.has_two_phase_sinks:  # Their fixed timeout limits the automatic growth.
            return "raise commit_interval_max_ms, commit_records and commit_bytes"
        if settings.is_explicit("commit_interval_max_ms"):
            return "raise or remove commit_interval_max_ms"
        return "raise record_timeout_s, commit_records and commit_bytes"
