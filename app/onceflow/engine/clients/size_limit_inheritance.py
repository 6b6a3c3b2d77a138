"""Gives an application's topics the raised ``max.message.bytes`` of the version that it replaces.

Operators raise that limit on existing topics, so it is often missing from the code. Without it, the
standby of a blue/green upgrade or a run with ``--into`` would reject records that fitted before.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING, Final

from onceflow.errors import OnceflowError, Unreachable
from onceflow.kafka.admin import set_topic_configs
from onceflow.kafka.record_size import TOPIC_LIMIT_CONFIG
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.output_name_suffix import add_name_suffix, get_original_app_id

if TYPE_CHECKING:
    from faust.types import AppT

    from onceflow.engine.clients.kafka_clients import KafkaClients

log = EventLogger(__name__)

_BROKER_DEFAULT_BYTES: Final = 1_048_588
"""Kafka's default limit. It is not copied, so that a new topic follows the broker's setting."""


class SizeLimitInheritance:
    """Finds the other version's counterpart of a topic, and copies its limit.

    Fields:
        other: the application id of the other version of an upgrade; "" if there is none.
        counterparts: the other version's topics that do not follow from its id, such as the
            changelog of a renamed table. Each key is this version's topic, without the id in front.
    """

    def __init__(self, app: AppT, clients: KafkaClients) -> None:
        self.other = ""
        self.counterparts: dict[str, str] = {}
        self._app = app
        self._clients = clients

    def _find_counterpart(self, name: str) -> str:
        """Return the other version's name for a topic, which may be the same name."""
        app_id = str(self._app.conf.id)
        other, rest = self.other or get_original_app_id(app_id), name.removeprefix(f"{app_id}-")
        if rest in self.counterparts:
            return self.counterparts[rest]
        if other and rest != name:
            return f"{other}-{rest}"
        return name.removesuffix(add_name_suffix(""))

    async def fetch_config_of_new_topic(self, name: str, *, is_repartition: bool) -> dict[str, str]:
        """Return the config that a topic inherits when it is created."""
        counterpart = self._find_counterpart(name)
        if counterpart == name:
            return {}
        limits = await self._fetch_limits([counterpart])
        if not limits and is_repartition:  # Those of a first version do not begin with its id.
            limits = await self._fetch_limits([name.removeprefix(f"{self._app.conf.id}-")])
        limit_bytes = max(limits.values(), default=0)
        return {TOPIC_LIMIT_CONFIG: str(limit_bytes)} if limit_bytes > _BROKER_DEFAULT_BYTES else {}

    async def raise_limits(self, names: Collection[str]) -> dict[str, int]:
        """Raise the limits of existing topics to those of their counterparts, or log a warning.

        Return the resulting limit of each topic in ``names``, if it is known.
        """
        counterparts = {name: self._find_counterpart(name) for name in names}
        limits = await self._fetch_limits({*names, *counterparts.values()})
        own = {name: limits[name] for name in names if name in limits}
        wanted = {
            name: limits[counterparts[name]]
            for name, limit_bytes in own.items()
            if limits.get(counterparts[name], 0) > limit_bytes
        }
        if not wanted:
            return own
        reason = "topic_allow_declare is off"
        if self._app.conf.topic_allow_declare:
            configs = {name: {TOPIC_LIMIT_CONFIG: str(each)} for name, each in wanted.items()}
            try:
                await set_topic_configs(self._clients.admin, configs)
            except Unreachable:
                raise
            except OnceflowError as error:  # Managed services use many different error codes.
                reason = str(error)
            else:
                return own | wanted
        log.warning(LogEvent.SIZE_LIMIT_NOT_INHERITED, topics=wanted, error=reason)
        return own

    async def _fetch_limits(self, names: Collection[str]) -> dict[str, int]:
        """Return the limits of the topics that exist; nothing if the brokers deny the request."""
        if not names:
            return {}
        admin = self._clients.admin
        try:
            configs = await admin.fetch_topic_configs(await admin.describe_topics(names))
        except Unreachable:
            raise
        except OnceflowError as error:
            log.warning(LogEvent.SIZE_LIMIT_NOT_INHERITED, topics=sorted(names), error=str(error))
            return {}
        return {
            name: int(config[TOPIC_LIMIT_CONFIG])
            for name, config in configs.items()
            if TOPIC_LIMIT_CONFIG in config
        }
