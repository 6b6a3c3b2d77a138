"""Rebalances for an app under the topology driver, piece by piece as with KIP-848."""

from __future__ import annotations

from itertools import count

from onceflow.engine.runtime.runtime import runtime_of
from onceflow.kafka.membership import Assignment
from onceflow.settings import GroupProtocol


class Rebalancing:
    """Takes partitions from the worker of an app and gives them back; make it before the start."""

    def __init__(self, app):
        self._runtime = runtime_of(app)
        self._runtime.context.settings = self._runtime.context.settings.model_copy(
            update={"group_protocol": GroupProtocol.CONSUMER}
        )
        self._numbers = count(100)

    async def revoke(self, *partitions):
        """Return when the worker has let them go."""
        await self._runtime.membership.on_revoked(frozenset(partitions))
        self._gone(partitions)

    async def lose(self, *partitions):
        """Take them away without asking, as from a worker that was silent for too long."""
        await self._runtime.membership.on_lost(frozenset(partitions))
        self._gone(partitions)

    def _gone(self, partitions):
        poll = self._runtime.inflow.poll
        poll.owned -= frozenset(partitions)
        poll.pause(partitions)

    def assign(self, *partitions):
        """Assign them beside those that the worker has."""
        poll, added = self._runtime.inflow.poll, frozenset(partitions)
        poll.owned |= added
        assignment = Assignment(next(self._numbers), poll.owned, added, "m", "m")
        self._runtime.membership.on_assigned(assignment)
