"""Notices another program with the same id that writes into the same changelogs.

The group divides each topic among the workers that read it. If two programs read different topics,
both get partition 3, say, and with it partition 3 of the tables that both have. Each adds to what
it has itself, and the last one wins. So a worker compares the owners of a task, whatever they read.
A program that comes later leaves before it has written anything. If both start at once, both leave
after half a minute. Each has then written rows without the other's, and the application has to
begin anew with ``onceflow reset``.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING

from onceflow.engine.clients.context import Context
from onceflow.engine.clients.topic_creation import PAIRS_SUFFIX, REPARTITION_SUFFIX, ROWS_SUFFIX
from onceflow.engine.tables.global_table import changelogs_of
from onceflow.environment import env
from onceflow.errors import TopologyError
from onceflow.ids import LEADER_SUFFIX, Partition, TaskId
from onceflow.kafka.offsets import Stability

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import Clients
    from onceflow.engine.clients.offset_backup import Positions
    from onceflow.engine.commit.membership import Membership
    from onceflow.engine.tables.state_registry import StateRegistry

_AGAIN_S = 1.0

_OWN = (REPARTITION_SUFFIX, PAIRS_SUFFIX, ROWS_SUFFIX, LEADER_SUFFIX)

_MARGIN_S = 5.0
"""A killed worker is in the group until its session ends, and some time longer."""

_SESSIONS = 3
"""A worker that has had partitions gives way later than one that comes, after so many sessions."""


@dataclass(eq=False)
class OtherPrograms:
    """Compares the owners of this worker's tasks."""

    context: Context
    state_registry: StateRegistry
    clients: Clients
    positions: Positions
    membership: Membership

    def __post_init__(self) -> None:
        self._since_s: float | None = None
        """Since when another program is seen without interruption."""
        self._has_worked = False

    @property
    def _session_s(self) -> float:
        return self.context.settings.session_timeout_ms / 1000

    async def let_go(self) -> None:
        """Return when no other program has the tasks that this worker takes over."""
        patience_s = None if self._has_worked else self._session_s + _MARGIN_S
        while await self.look(patience_s):  # noqa: ASYNC110 - only Kafka knows its end
            await asyncio.sleep(_AGAIN_S)
        self._has_worked = True

    async def look(self, patience_s: float | None = None) -> bool:
        """Return whether another program has a task of this worker."""
        topics = await self._topics_of_others()
        if not topics:
            self._since_s = None
            return False
        now_s = env.monotonic()
        self._since_s = self._since_s or now_s
        bound_s = self._session_s * _SESSIONS if patience_s is None else patience_s
        if now_s - self._since_s < bound_s:
            return True
        app_id, names = self.context.app.conf.id, ", ".join(topics)
        raise TopologyError(
            f"Another application with the id {app_id}, or another version of this one, is "
            f"running: it reads {names}, which this one does not, and writes to the same "
            "changelogs. Both would lose state, so this worker is stopping. Give one of the "
            "applications a different id. If this is a new version, first stop all workers of the "
            "previous version. A killed worker stays in the group until its session times out. See "
            "app/docs/deploying-changes.md."
        )

    async def _topics_of_others(self) -> list[str]:
        """Return the topics of other programs whose partitions belong to tasks of this worker."""
        context, counts = self.context, self.context.partition_counts
        tables = changelogs_of(self.state_registry)
        read = {topic for topic in counts if not topic.endswith(LEADER_SUFFIX)}
        tasks = {TaskId(counts[each.topic], each.number) for each in self.membership.assigned}
        if not tables or not tasks:
            return []
        group = await self.clients.features.describe_group(context.app.conf.id)
        members = () if group is None else group.members
        # Workers of this very program may read more topics already, but these as well.
        foreign = {
            each
            for member in members
            if not any(each.topic in read for each in member.partitions)
            for each in member.partitions
            if each.topic not in counts and not each.topic.endswith(_OWN)
        }
        found = await self.clients.admin.topics({each.topic for each in foreign}) if foreign else {}
        shared = {
            each
            for each in foreign
            if each.topic in found
            and TaskId(found[each.topic].partition_count, each.number) in tasks
        }
        return sorted({each.topic for each in await self._written(shared, tables)})

    async def _written(self, partitions: set[Partition], tables: frozenset[str]) -> set[Partition]:
        """Return those whose last owners keep some of these tables.

        A rebalance takes all partitions from both programs, so that owners have just released them.
        A program that has never had its partitions is not among them: it is the one that leaves.
        """
        if not partitions:
            return set()
        markers = await self.clients.read_offsets(partitions, Stability.LATEST)
        workers = (await self.positions.directory()).workers
        writing: set[Partition] = set()
        for partition, at in markers.items():
            owner = None if at.marker is None else at.marker.incarnation
            if owner is None or owner == self.context.incarnation:
                continue
            kept = workers[owner].tables if owner in workers else None
            if kept is None or not tables.isdisjoint(kept):  # a worker of an earlier version
                writing.add(partition)
        return writing
