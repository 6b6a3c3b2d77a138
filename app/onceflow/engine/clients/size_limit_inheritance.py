"""Gives an application's topics a ``max.message.bytes`` that fits the records that they will get.

A topic that carries input records takes what the inputs and the producer take. Any topic also takes
what its counterpart in the replaced version takes. Operators raise the limit on existing topics, so
it is often missing from the code.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, Final

from onceflow.engine.context.worker_context import dead_letter_topic_name
from onceflow.errors import ConfigError, OnceflowError, Unreachable
from onceflow.kafka.admin import set_topic_configs
from onceflow.kafka.record_size import TOPIC_LIMIT_CONFIG, RecordSizeLimit
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.output_name_suffix import add_name_suffix, get_original_app_id

if TYPE_CHECKING:
    from faust.types import AppT

    from onceflow.engine.clients.kafka_clients import KafkaClients

log = EventLogger(__name__)

BROKER_DEFAULT_BYTES: Final = 1_048_588
"""Kafka's default limit. It is not copied, so that a new topic follows the broker's setting."""

_BATCH_OVERHEAD_BYTES: Final = 100
"""The room for the header of a batch, which a topic's limit counts and a producer's does not."""

RECORD_BYTES_MAX: Final = 64 * 1024 * 1024
"""The highest limit that follows from the producer's, which is often set to "unlimited".

By default, brokers and consumers close the connection on a request or response of 100 MB.
"""

_DEAD_LETTER_ROOM_BYTES: Final = 16_384
"""What a dead-letter topic accepts beyond its inputs, for the headers that a letter adds."""


def compute_limit_for_producer(options: Mapping[str, object]) -> int:
    """Return the topic limit that fits every record of a producer with these librdkafka options."""
    producer_bytes = RecordSizeLimit("", options).producer_bytes
    return min(producer_bytes + _BATCH_OVERHEAD_BYTES, RECORD_BYTES_MAX)


class SizeLimitInheritance:
    """Chooses the limits of new topics, and copies those of the other version's topics.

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
        self._new: set[str] = set()
        """The topics that this process creates, whose limits need no request."""

    def _find_counterpart(self, name: str) -> str:
        """Return the other version's name for a topic, which may be the same name."""
        app_id = str(self._app.conf.id)
        other = self.other or get_original_app_id(app_id, str(self._app.conf.name))
        rest = name.removeprefix(f"{app_id}-")
        if rest in self.counterparts:
            return self.counterparts[rest]
        if other and rest != name:
            return f"{other}-{rest}"
        return name.removesuffix(add_name_suffix(""))

    async def list_limits_of_new_topic(
        self, name: str, sources: Mapping[str, Mapping[str, str]] | None, *, is_repartition: bool
    ) -> list[int]:
        """Return the limits that a new topic should reach, highest first; a service may cap them.

        ``sources`` has the declared configs of the topics whose records it may get. It is None
        if the engine copies no records to the topic.
        """
        self._new.add(name)
        limits: list[int] = []
        if (counterpart := self._find_counterpart(name)) != name:
            found = await self._fetch_limits([counterpart])
            if not found and is_repartition:  # Those of a first version do not begin with its id.
                found = await self._fetch_limits([name.removeprefix(f"{self._app.conf.id}-")])
            limits += found.values()
        if sources is not None:
            limits.append(compute_limit_for_producer(self._clients.config.options))
            configs = {**sources, **await self._fetch_source_configs(sources.keys() - self._new)}
            limits += [int(each.get(TOPIC_LIMIT_CONFIG, 0)) for each in configs.values()]
            if name == dead_letter_topic_name(self._app.conf.id):
                known = (each for each in configs.values() if TOPIC_LIMIT_CONFIG in each)
                limits += [int(e[TOPIC_LIMIT_CONFIG]) + _DEAD_LETTER_ROOM_BYTES for e in known]
        return sorted({each for each in limits if each > BROKER_DEFAULT_BYTES}, reverse=True)

    async def _fetch_source_configs(self, names: Collection[str]) -> dict[str, dict[str, str]]:
        try:
            existing = await self._clients.admin.describe_topics(names) if names else {}
            return await self._clients.features.fetch_topic_configs(existing)
        except ConfigError:  # Whatever needs a topic reports that it is denied or misnamed.
            return {}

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
