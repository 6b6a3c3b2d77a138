"""Detects another program that uses the same app id and writes to the same changelogs.

Programs with the same app id share one consumer group. Suppose that one reads ``orders``,
the other reads ``payments``, and both have a table ``totals``. Kafka assigns partition 3
of ``orders`` to the first program, and partition 3 of ``payments`` to the second. Both
then write partition 3 of ``totals``, and overwrite each other's changes. To detect this,
a worker also checks who owns the partitions of topics that it does not read itself.

If one program is already running, the second exits before it has written anything. If the
two start together, both exit after half a minute. Their state is then inconsistent, and
the application must be reset with ``onceflow reset``.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from onceflow.engine.clients.topic_creation import PAIRS_SUFFIX, REPARTITION_SUFFIX, ROWS_SUFFIX
from onceflow.engine.context.worker_context import WorkerContext
from onceflow.engine.tables.global_table import list_non_global_changelogs
from onceflow.environment import env
from onceflow.errors import TopologyError
from onceflow.ids import LEADER_SUFFIX, Partition, TaskId
from onceflow.kafka.admin import GroupMember
from onceflow.kafka.committed_offsets import OffsetReadConsistency

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.clients.offset_backup import OffsetBackup
    from onceflow.engine.commit.group_membership import GroupMembership
    from onceflow.engine.tables.state_registry import StatefulOperatorRegistry

_RECHECK_S = 1.0

_INTERNAL_SUFFIXES = (REPARTITION_SUFFIX, PAIRS_SUFFIX, ROWS_SUFFIX, LEADER_SUFFIX)

_MARGIN_S = 5.0
"""Extra seconds that a starting worker waits for another program with its app id to leave.

They are added to the session timeout, because a killed worker can stay in the consumer group
slightly longer than that timeout.
"""

_SESSIONS_TO_WAIT = 3
"""How long a running worker tolerates an app id conflict, in session timeouts.

If another program uses the same app id for longer, the worker stops. The delay lets the newly
started program exit first.
"""


@dataclass(eq=False)
class AppIdConflictDetector:
    """Detects another program that uses the same app id and writes to the same tables.

    If workers of both programs own the same task, they overwrite each other's changelog
    records.
    """

    context: WorkerContext
    state_registry: StatefulOperatorRegistry
    clients: KafkaClients
    offset_backup: OffsetBackup
    membership: GroupMembership

    def __post_init__(self) -> None:
        self._since_s: float | None = None
        """The monotonic time since which another program has been seen using this app id."""
        self._has_worked = False

    @property
    def _session_s(self) -> float:
        return self.context.settings.session_timeout_ms / 1000

    async def wait_until_no_conflict(self) -> None:
        """Wait until no other program with the same app id owns any of this worker's tasks.

        Two owners of one task would overwrite each other's changes in the changelogs.
        """
        timeout_s = None if self._has_worked else self._session_s + _MARGIN_S
        while await self.check_conflict(timeout_s):  # noqa: ASYNC110 - only Kafka knows its end
            await asyncio.sleep(_RECHECK_S)
        self._has_worked = True

    async def check_conflict(self, timeout_s: float | None = None) -> bool:
        """Return whether another program with the same app id owns one of this worker's tasks.

        Raise `TopologyError` once the conflict has lasted ``timeout_s``, by default three session
        timeouts.
        """
        members = await self._list_members()
        topics = await self._find_conflicting_topics(members)
        if not topics:
            self._since_s = None
            return False
        now_s = env.monotonic()
        self._since_s = self._since_s or now_s
        limit_s = self._session_s * _SESSIONS_TO_WAIT if timeout_s is None else timeout_s
        if now_s - self._since_s < limit_s:
            return True
        app_id, names = self.context.app.conf.id, ", ".join(topics)
        raise TopologyError(
            f"Another application with the id {app_id}, or another version of this one, is "
            f"running: it reads {names}, which this one does not, and writes to the same "
            "changelogs. Both would lose state, so this worker is stopping. Give one of the "
            "applications a different id. If this is a new version, first stop all workers of the "
            "previous version. A killed worker stays in the group until its session times out. See "
            "'onceflow docs deploying-changes'."
        )

    async def _list_members(self) -> Sequence[GroupMember]:
        """Return the members of the group, if any of them could interfere with this worker."""
        if not (self.membership.assigned and list_non_global_changelogs(self.state_registry)):
            return ()
        group = await self.clients.features.describe_group(self.context.app.conf.id)
        return () if group is None else group.members

    async def _find_conflicting_topics(self, members: Sequence[GroupMember]) -> list[str]:
        """Return the input topics of any other program that conflicts with this worker.

        A program conflicts if it has the same app id and writes to the same table partitions.
        """
        counts = self.context.topology.partition_counts
        tables = list_non_global_changelogs(self.state_registry)
        read = {topic for topic in counts if not topic.endswith(LEADER_SUFFIX)}
        tasks = {TaskId(counts[each.topic], each.number) for each in self.membership.assigned}
        if not tables or not tasks:
            return []
        # Workers of this program may already read more topics, but they also read ours.
        foreign = {
            each
            for member in members
            if not any(each.topic in read for each in member.partitions)
            for each in member.partitions
            if each.topic not in counts and not each.topic.endswith(_INTERNAL_SUFFIXES)
            if not self.context.topology.find_patterns(each.topic)
        }
        found = (
            await self.clients.admin.describe_topics({each.topic for each in foreign})
            if foreign
            else {}
        )
        shared = {
            each
            for each in foreign
            if each.topic in found
            and TaskId(found[each.topic].partition_count, each.number) in tasks
        }
        return sorted(
            {each.topic for each in await self._find_partitions_of_other_writers(shared, tables)}
        )

    async def _find_partitions_of_other_writers(
        self, partitions: set[Partition], tables: frozenset[str]
    ) -> set[Partition]:
        """Return the ``partitions`` whose last owner is another worker that writes to ``tables``.

        The last owner is the worker named in the partition's commit marker. One table in common
        is enough for a match. An owner whose tables are unknown also matches.

        Suppose that a second program with the same app id has just started. No commit marker
        names its workers yet, so this method does not report their partitions. That is
        intended: the new program must exit, and this worker must keep running.
        """
        if not partitions:
            return set()
        markers = await self.clients.read_offsets(partitions, OffsetReadConsistency.LATEST)
        workers = (await self.offset_backup.read_worker_directory()).workers
        writing: set[Partition] = set()
        for partition, at in markers.items():
            # The last owner counts even if it has released the partition, because a rebalance
            # revokes all partitions from every group member.
            owner = None if at.marker is None else at.marker.incarnation
            if owner is None or owner == self.context.incarnation:
                continue
            owner_tables = workers[owner].tables if owner in workers else None
            if owner_tables is None or not tables.isdisjoint(owner_tables):
                writing.add(partition)
        return writing
