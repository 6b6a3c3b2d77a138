"""Shows which members of the group scope their idempotency keys, also before any claim.

While a partition has shared keys, each worker stores its member id. Every process gets a new one
from Kafka, whereas a static member keeps its instance id and the client id of its first process.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING

from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.key_ranges import has_any_sharing_owner
from onceflow.engine.metadata.store import NO_METADATA
from onceflow.environment import env
from onceflow.ids import Partition
from onceflow.limits import ADMIN_ATTEMPT_S

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.clients.offset_backup import OffsetBackup
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.intake.record_intake import RecordIntake


@dataclass(eq=False)
class ScopingMembers:
    """Stores this worker's member id, and compares the group with the stored ones."""

    context: WorkerContext
    clients: KafkaClients
    backup: OffsetBackup
    intake: RecordIntake

    def __post_init__(self) -> None:
        self._resend_s = float("-inf")
        self._unneeded_in = NO_METADATA

    @property
    def _member_id(self) -> str:
        poll = self.intake.poll
        return poll.assignment.member_id if poll and poll.assignment else ""

    async def announce(self) -> None:
        """Store the member id, if a switch needs it. Without partitions, there is no claim."""
        member_id = self._member_id
        metadata = self.backup.store.snapshot
        if not member_id or metadata is self._unneeded_in or env.monotonic() < self._resend_s:
            return
        ranges = metadata.scan(kinds.KEY_RANGES).values()
        if not (has_any_sharing_owner(metadata) or any(each.is_open for each in ranges)):
            self._unneeded_in = metadata
            return
        name = self.context.settings.worker_id or self.context.incarnation
        if metadata.get(kinds.KEY_MEMBER, name) == member_id:
            return
        self._resend_s = env.monotonic() + ADMIN_ATTEMPT_S  # A failed send raises nothing.
        await asyncio.to_thread(
            self.clients.factories.send_record,
            self.clients.config,
            Partition(self.backup.topic, 0),
            kinds.KEY_MEMBER.encode(name, member_id),
            ADMIN_ATTEMPT_S,
        )

    async def list_others(self) -> list[str]:
        """Return the names of the members that have not shown that they scope their keys."""
        group = await self.clients.features.describe_group(self.context.app.conf.id)
        known = {self._member_id, *self.backup.store.scan(kinds.KEY_MEMBER).values()}
        members = group.members if group else ()
        return sorted(e.instance_id or e.member_id for e in members if e.member_id not in known)
