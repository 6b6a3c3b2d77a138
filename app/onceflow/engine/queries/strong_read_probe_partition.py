"""Chooses the partition for the test commit (probe) of a strong read.

A strong read is a linearizable state query. It must prove that the offsets that it has
fetched are current. To do so, it commits a test offset and reads that offset back; see
`kafka.committed_offsets`.

The test offset must belong to some topic partition. There are two choices:

1. A partition of ``__consumer_offsets``, if the ACLs allow it.
2. Otherwise, a partition of the application's offset backup topic. This is the only topic
   that needs no additional ACL.

The first choice is preferred, because it leaves no committed offset on a topic of the application,
which other tools could take for an input.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from onceflow.errors import ConfigError, Unreachable
from onceflow.ids import Partition
from onceflow.kafka.committed_offsets import INTERNAL_WITNESS, CoordinatorProbePartition

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.clients.offset_backup import OffsetBackup
    from onceflow.engine.commit.group_membership import GroupMembership


class ProbePartitionSelector:
    """Chooses the partition for which a strong read commits its test offset (the *probe*).

    A strong read is an interactive query that must see all earlier commits. It needs the group's
    latest committed offsets, but a replaced group coordinator may serve stale offsets. The read
    therefore commits a probe first. If the fetched offsets include the probe, they are current.
    """

    def __init__(
        self, clients: KafkaClients, offset_backup: OffsetBackup, membership: GroupMembership
    ) -> None:
        self._clients = clients
        self._offset_backup = offset_backup
        self._membership = membership
        self._is_internal_allowed: bool | None = None
        """Whether the ACLs allow reading ``__consumer_offsets``; None until this is checked."""

    async def choose_probe_partition(self) -> CoordinatorProbePartition:
        """Return the partition for the test commit (probe) of the next strong read.

        This is a partition of ``__consumer_offsets`` if the ACLs allow it, and otherwise a
        partition of the offset backup topic.
        """
        witness = self._get_backup_probe_partition()
        if witness is None:
            raise Unreachable(
                "This worker is currently not a member of the consumer group, so it cannot serve "
                "a strong read."
            )
        if self._is_internal_allowed is None:
            self._is_internal_allowed = await self._is_topic_readable(
                INTERNAL_WITNESS.partition.topic
            )
        if self._is_internal_allowed:
            return INTERNAL_WITNESS._replace(commit_probe=witness.commit_probe)
        return witness

    def _get_backup_probe_partition(self) -> CoordinatorProbePartition | None:
        poll, backup = self._membership.intake.poll, self._offset_backup
        if poll is None or not backup.is_enabled:
            return None
        return CoordinatorProbePartition(
            Partition(backup.topic, 0), backup.end_offset, poll.commit_probe
        )

    async def _is_topic_readable(self, topic: str) -> bool:
        with suppress(ConfigError):  # The ACLs do not even allow describing it.
            found = await self._clients.admin.describe_topics([topic])
            return topic in found and found[topic].is_readable
        return False
