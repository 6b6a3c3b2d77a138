"""Lets a worker continue without the optional features that its brokers lack or deny.

A worker learns that a feature is missing when it first needs the feature, so its start has no
requests that only probe.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Final, TypeVar

from onceflow.environment import env
from onceflow.errors import OnceflowError, Unreachable
from onceflow.ids import Partition
from onceflow.kafka.features import Feature
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.clients.client_factories import AdminAccess
    from onceflow.kafka.admin import Group

log = EventLogger(__name__)

T = TypeVar("T")

REFUSAL_S: Final = 600.0
"""How long a refused request is not sent again. An operator may grant a missing ACL meanwhile."""


class Features:
    """The optional requests of one worker. They raise only `Unreachable`."""

    def __init__(self, clients: AdminAccess) -> None:
        self._clients = clients
        self._refused_until_s: dict[tuple[Feature, frozenset[str]], float] = {}
        self._reported: set[Feature] = set()

    async def topic_configs(self, names: Iterable[str]) -> dict[str, dict[str, str]]:
        """Return the settings of existing topics; none if the brokers do not show them all."""
        topics, admin = frozenset(names), self._clients.admin
        if not topics:
            return {}
        found = await self._ask(
            Feature.DESCRIBE_CONFIGS, topics, lambda: admin.topic_configs(topics)
        )
        return found or {}

    async def delete_records(self, before: Mapping[Partition, int]) -> None:
        """Delete the records below these offsets, if the brokers allow it."""
        topics, admin = frozenset(each.topic for each in before), self._clients.admin
        if topics:
            await self._ask(Feature.DELETE_RECORDS, topics, lambda: admin.delete_records(before))

    async def describe_group(self, name: str) -> Group | None:
        """Describe a consumer group; None if the brokers refuse."""
        describe, admin = self._clients.makers.describe_group, self._clients.admin
        return await self._ask(Feature.DESCRIBE_GROUPS, frozenset(), lambda: describe(admin, name))

    async def _ask(
        self, feature: Feature, topics: frozenset[str], request: Callable[[], Awaitable[T]]
    ) -> T | None:
        if env.monotonic() < self._refused_until_s.get((feature, topics), float("-inf")):
            return None
        try:
            return await request()
        except Unreachable:
            raise
        except OnceflowError as error:  # Services refuse with many different error codes.
            self._refused_until_s[feature, topics] = env.monotonic() + REFUSAL_S
            self.report_missing(feature, topics, str(error))
            return None

    def report_missing(self, feature: Feature, topics: Iterable[str], error: str) -> None:
        """Log the consequence of a missing feature, once."""
        if feature in self._reported:
            return
        self._reported.add(feature)
        details = {
            "feature": feature.name.lower(),
            "topics": sorted(topics),
            "error": error,
            "meaning": feature.consequence,
            "action": feature.action,
        }
        if feature is Feature.DESCRIBE_CONFIGS:
            log.warning(LogEvent.TOPIC_SETTINGS_UNKNOWN, **details)
        else:
            log.warning(LogEvent.BROKER_FEATURE_MISSING, **details)
