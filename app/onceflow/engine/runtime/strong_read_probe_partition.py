"""Chooses the partition for which a strong read commits its probe offset.

Reading the probe offset back shows that the fetched offsets are current; see `kafka.offsets`.

Earlier releases treat every offset of the group as an input position, unless its topic is one of
Kafka's internal topics. Their ``lag`` command would count a probe, and their ``rescale`` command
might add partitions to the probe's topic. So probes go to ``__consumer_offsets`` wherever the ACLs
allow it. Otherwise they go to the offset backup topic, the only one that needs no additional ACL.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from onceflow.errors import ConfigError, Unreachable
from onceflow.ids import Partition
from onceflow.kafka.offsets import INTERNAL_WITNESS, CoordinatorProbePartition
from onceflow.limits import OFFSETS_S_MAX

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.clients.offset_backup import OffsetBackup
    from onceflow.engine.commit.group_membership import GroupMembership


class ProbePartitionSelector:
    """Chooses the partition for which a strong read commits a probe offset.

    Reading the probe back shows that the fetched offsets are current.
    """

    def __init__(
        self, clients: KafkaClients, offset_backup: OffsetBackup, membership: GroupMembership
    ) -> None:
        self._clients = clients
        self._offset_backup = offset_backup
        self._membership = membership
        self._is_internal_allowed: bool | None = None
        """Whether the ACLs allow ``__consumer_offsets``; None until the first strong read."""

    async def choose_probe_partition(self) -> CoordinatorProbePartition:
        """Return the partition for the probe offset of the next strong read."""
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

    async def repair_legacy_probe(self) -> None:
        """Replace the probe offset that release c43723ae committed. Earlier releases exit when they
        read that offset, which would prevent a rollback.
        """
        clients, witness = self._clients, self._get_backup_probe_partition()
        if witness is not None and self._membership.assigned:  # Only a member may commit.
            await clients.offsets.replace_invalid_probe(
                clients.config.group, witness, OFFSETS_S_MAX
            )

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
