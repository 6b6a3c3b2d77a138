"""Decides where standby replicas are kept, and when a starting worker joins its group.

confluent-kafka has no custom assignors, so Kafka cannot be told where the replicas are. Instead,
each worker predicts the range assignor, which sorts static members by name, and keeps replicas of
the tasks that it would be given. A wrong prediction costs a restore, and never correctness.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from functools import cached_property

from msgspec import Struct

from onceflow.ids import TaskId


class StandbyHint(Struct, frozen=True):
    """What a worker tells the others every second.

    Attributes:
        warm: The tasks that the worker runs, or could take over without a long restore.
        failed: The tasks that it cannot follow, so that nobody should wait for them.
    """

    domain: str
    is_joining: bool = False
    warm: frozenset[TaskId] = frozenset()
    failed: frozenset[TaskId] = frozenset()


@dataclass(frozen=True)
class StandbyPlacement:
    """One worker's view of its group.

    Attributes:
        counts: The partition counts of the tasks that have state.
        members: The static members of the consumer group.
        hints: The recent hints, by worker. Dead workers have none.
        domains: The last known failure domain of each worker.
    """

    counts: Collection[int]
    members: frozenset[str]
    hints: Mapping[str, StandbyHint]
    domains: Mapping[str, str]

    @cached_property
    def joiners(self) -> frozenset[str]:
        return frozenset(name for name, hint in self.hints.items() if hint.is_joining)

    def predict_tasks(self, worker: str, members: Collection[str]) -> set[TaskId]:
        """Return the tasks that the range assignor gives a worker."""
        rank, tasks = sum(each < worker for each in members), set[TaskId]()
        for count in self.counts if worker in members else ():
            share, extra = divmod(count, len(members))
            first = rank * share + min(rank, extra)
            tasks.update(TaskId(count, n) for n in range(first, first + share + (rank < extra)))
        return tasks

    def _list_domains(self, members: frozenset[str]) -> list[set[str]]:
        """Group workers by failure domain. If there is only one, each worker counts as its own."""
        found: dict[str, set[str]] = {}
        for name in members:
            found.setdefault(self.domains.get(name, name), set()).add(name)
        return [*found.values()] if len(found) > 1 else [{name} for name in members]

    def _predict_after_any_loss(self, worker: str, members: frozenset[str]) -> set[TaskId]:
        # For this worker, the loss of any single one equals that of the first or the last.
        single = [{pick(members, default="")} for pick in (min, max)]
        survivors = [members - lost for lost in (*self._list_domains(members), *single)]
        return set[TaskId]().union(*(self.predict_tasks(worker, e) for e in [members, *survivors]))

    def find_tasks_to_keep(self, worker: str) -> set[TaskId]:
        """Return what a worker has or gets if a worker or domain fails, with or without joiners."""
        now = self._predict_after_any_loss(worker, self.members)
        return now | self._predict_after_any_loss(worker, self.members | self.joiners)

    def can_skip_warm_up(self, worker: str, on_disk: Collection[TaskId]) -> bool:
        """Return whether waiting gains nothing: nobody processes, or the worker only restarts."""
        has_stores = self.predict_tasks(worker, self.members).issubset(on_disk)
        return not self.members - self.joiners or (worker in self.members and has_stores)

    def count_cold_stores(self) -> int:
        """Return how many stores must still catch up, on any worker, before the joiners join."""
        future = self.members | self.joiners
        return sum(
            len(self._predict_after_any_loss(name, future) - hint.warm - hint.failed)
            for name, hint in self.hints.items()
        )

    def find_unprotected_tasks(self, worker: str, tasks: Collection[TaskId]) -> set[TaskId]:
        """Return those of a worker's tasks that are not warm on a member in another domain."""
        others = [each for each in self._list_domains(self.members) if worker not in each]
        warm = (self.hints[name].warm for each in others for name in each & self.hints.keys())
        return {each for each in tasks if each.partition_count in self.counts}.difference(*warm)
