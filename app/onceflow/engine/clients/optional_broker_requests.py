"""Lets a worker continue when its brokers do not support or allow an optional request.

Examples are describing topic configs and deleting records. The worker does not probe for
support at startup. It learns that a request is unavailable when the request first fails.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Final

from onceflow.environment import env
from onceflow.errors import OnceflowError, Unreachable
from onceflow.ids import Partition
from onceflow.kafka.broker_features import BrokerFeature
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.clients.client_factories import AdminClientProvider
    from onceflow.kafka.admin import ConsumerGroupInfo

log = EventLogger(__name__)


DENIED_BACKOFF_S: Final = 600.0
"""The seconds to wait before retrying an optional request that the brokers denied.

In the meantime, an operator may have added the missing ACL.
"""


class OptionalBrokerFeatures:
    """Sends optional broker requests, and tolerates brokers that deny them.

    The methods raise no error other than `Unreachable`.
    """

    def __init__(self, clients: AdminClientProvider) -> None:
        self._clients = clients
        self._denied_until_s: dict[tuple[BrokerFeature, frozenset[str]], float] = {}
        self._reported: set[BrokerFeature] = set()

    async def fetch_topic_configs(self, names: Iterable[str]) -> dict[str, dict[str, str]]:
        """Return the configs of these topics, or an empty dict if the brokers deny the request.

        Topics that do not exist are left out.
        """
        topics, admin = frozenset(names), self._clients.admin
        if not topics:
            return {}
        found = await self._try_request(
            BrokerFeature.DESCRIBE_CONFIGS, topics, lambda: admin.fetch_topic_configs(topics)
        )
        return found or {}

    async def delete_records(self, before: Mapping[Partition, int]) -> None:
        """Delete the records below these offsets, if the brokers allow it."""
        topics, admin = frozenset(each.topic for each in before), self._clients.admin
        if topics:
            await self._try_request(
                BrokerFeature.DELETE_RECORDS, topics, lambda: admin.delete_records(before)
            )

    async def describe_group(self, name: str) -> ConsumerGroupInfo | None:
        """Describe a consumer group; return None if the brokers deny the request."""
        describe, admin = self._clients.factories.describe_group, self._clients.admin
        return await self._try_request(
            BrokerFeature.DESCRIBE_GROUPS, frozenset(), lambda: describe(admin, name)
        )

    async def _try_request[T](
        self, feature: BrokerFeature, topics: frozenset[str], request: Callable[[], Awaitable[T]]
    ) -> T | None:
        if env.monotonic() < self._denied_until_s.get((feature, topics), float("-inf")):
            return None
        try:
            return await request()
        except Unreachable:
            raise
        except OnceflowError as error:  # Managed services use many different error codes.
            self._denied_until_s[feature, topics] = env.monotonic() + DENIED_BACKOFF_S
            self.report_missing(feature, topics, str(error))
            return None

    def report_missing(self, feature: BrokerFeature, topics: Iterable[str], error: str) -> None:
        """Log a warning that explains the consequence of a missing broker feature.

        The warning is logged only once per feature.
        """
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
        if feature is BrokerFeature.DESCRIBE_CONFIGS:
            log.warning(LogEvent.TOPIC_SETTINGS_UNKNOWN, **details)
        else:
            log.warning(LogEvent.BROKER_FEATURE_MISSING, **details)
