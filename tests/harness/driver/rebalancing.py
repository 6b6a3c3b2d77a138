"""Incremental rebalances, as with KIP-848, for an app under the topology driver."""

from __future__ import annotations

from itertools import count

from onceflow.engine.runtime.runtime import get_runtime
from onceflow.kafka.group_membership import PartitionAssignment
from onceflow.settings import GroupProtocol


class RebalanceDriver:
    """Revokes and assigns the partitions of an app's worker; create it before the app starts."""

    def __init__(self, app):
        self._runtime = get_runtime(app)
        self._runtime.context.settings = self._runtime.context.settings.model_copy(
            update={"group_protocol": GroupProtocol.CONSUMER}
        )
        self._numbers = count(100)

    async def revoke(self, *partitions):
        """Revoke partitions, and return once the worker has released them."""
        await self._runtime.membership.on_revoked(frozenset(partitions))
        self._gone(partitions)

    async def lose(self, *partitions):
        """Remove partitions without a revocation, as after a session timeout."""
        await self._runtime.membership.on_lost(frozenset(partitions))
        self._gone(partitions)

    def _gone(self, partitions):
        poll = self._runtime.intake.poll
        poll.owned -= frozenset(partitions)
        poll.pause(partitions)

    def assign(self, *partitions):
        """Assign partitions in addition to those that the worker owns."""
        poll, added = self._runtime.intake.poll, frozenset(partitions)
        poll.owned |= added
        assignment = PartitionAssignment(next(self._numbers), poll.owned, added, "m", "m")
        self._runtime.membership.on_assigned(assignment)
