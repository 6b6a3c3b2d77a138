"""Chooses the partition for which a worker commits the notes of strong reads (`kafka.offsets`).

Earlier versions take every offset of the group for an input position, except those of Kafka's
internal topics: ``lag`` counts it, and ``rescale`` may add partitions to its topic. So notes go to
``__consumer_offsets`` wherever the ACLs allow it. Otherwise they go to the positions topic, the
only one that needs no additional ACL.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from onceflow.errors import ConfigError, Unreachable
from onceflow.ids import Partition
from onceflow.kafka.offsets import INTERNAL_WITNESS, Witness
from onceflow.limits import OFFSETS_S_MAX

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import Clients
    from onceflow.engine.clients.offset_backup import Positions
    from onceflow.engine.commit.membership import Membership


class Witnesses:
    """The witnesses of one worker."""

    def __init__(self, clients: Clients, positions: Positions, membership: Membership) -> None:
        self._clients = clients
        self._positions = positions
        self._membership = membership
        self._is_internal_allowed: bool | None = None
        """None until the first strong read has asked the brokers."""

    async def choose(self) -> Witness:
        """Return the witness for the next proven read."""
        witness = self._in_positions()
        if witness is None:
            raise Unreachable(
                "This worker is currently not a member of the consumer group, so it cannot serve "
                "a strong read."
            )
        if self._is_internal_allowed is None:
            self._is_internal_allowed = await self._is_readable(INTERNAL_WITNESS.partition.topic)
        if self._is_internal_allowed:
            return INTERNAL_WITNESS._replace(commit_note=witness.commit_note)
        return witness

    async def repair(self) -> None:
        """Replace a note of c43723ae, on which earlier versions exit, to keep rollback possible."""
        clients, witness = self._clients, self._in_positions()
        if witness is not None and self._membership.assigned:  # Only a member may commit.
            await clients.offsets.replace_invalid_note(clients.config.group, witness, OFFSETS_S_MAX)

    def _in_positions(self) -> Witness | None:
        poll, positions = self._membership.inflow.poll, self._positions
        if poll is None or not positions.is_kept:
            return None
        return Witness(Partition(positions.topic, 0), positions.end, poll.commit_beside)

    async def _is_readable(self, topic: str) -> bool:
        with suppress(ConfigError):  # The ACLs do not even allow describing it.
            found = await self._clients.admin.topics([topic])
            return topic in found and found[topic].is_readable
        return False
