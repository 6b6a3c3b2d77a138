"""The functions that create Kafka clients, and access to a worker's admin client."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from typing import TYPE_CHECKING, NamedTuple, TypeVar

from onceflow.environment import env
from onceflow.errors import OnceflowError
from onceflow.ids import Partition
from onceflow.kafka.admin import Admin, Group, describe_group, prefetch
from onceflow.kafka.blocking_requests import SharedClient
from onceflow.kafka.changelog_reader import ReaderPool, next_timestamps
from onceflow.kafka.configuration import ClientConfig, Hooks
from onceflow.kafka.hanging_transactions import Survey, find_blocked
from onceflow.kafka.idempotent_producer import PlainProducer
from onceflow.kafka.offsets import CommittedOffsets
from onceflow.kafka.producer import TransactionalProducer
from onceflow.limits import TAKEOVER_RETRY_S
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.clients.context import Trouble

T = TypeVar("T")

log = EventLogger(__name__)


class Makers(NamedTuple):
    """The functions that create clients; the topology driver replaces them by a log in memory.

    ``next_timestamps`` makes one for a moment; see `kafka.changelog`. ``describe_group`` uses one.
    """

    admin: Callable[[ClientConfig], Admin]
    plain: Callable[[ClientConfig], PlainProducer]
    transactional: Callable[[ClientConfig, str, int, Hooks], TransactionalProducer]
    offsets: Callable[[ClientConfig], CommittedOffsets]
    readers: Callable[[ClientConfig, SharedClient], ReaderPool]
    next_timestamps: Callable[
        [ClientConfig, Mapping[Partition, int], float], dict[Partition, int | None]
    ] = next_timestamps
    describe_group: Callable[[Admin, str], Awaitable[Group]] = describe_group
    find_blocked: Callable[
        [Admin, str, Collection[str], dict[Partition, int]], Awaitable[Survey]
    ] = find_blocked
    prefetch: Callable[[Admin, Iterable[str]], Awaitable[None]] = prefetch


KAFKA = Makers(Admin, PlainProducer, TransactionalProducer, CommittedOffsets, ReaderPool)


class AdminAccess:
    """The admin client and the retry of its requests: the part of `Clients` that its helpers use.

    Attributes:
        config: The addresses and options of Kafka.
        makers: The functions that create clients.
    """

    def __init__(self, config: ClientConfig, trouble: Trouble) -> None:
        self.config = config
        self.makers = KAFKA
        self._trouble = trouble
        self._admin: Admin | None = None

    @property
    def admin(self) -> Admin:
        if self._admin is None:
            self._admin = self.makers.admin(self.config)
        return self._admin

    def renew_admin(self) -> None:
        """Let the next request create another admin client, for a command that has closed it."""
        self._admin = None

    async def answered(self, ask: Callable[[], Awaitable[T]], until_s: float = math.inf) -> T:
        """Repeat a request until Kafka answers; nothing is at risk meanwhile."""
        while True:
            try:
                return await ask()
            except OnceflowError as error:
                if env.monotonic() > until_s or not self._trouble.is_transient(error):
                    raise
                self._trouble.note(error)
                log.warning(LogEvent.KAFKA_UNREACHABLE, error=str(error))
                await asyncio.sleep(TAKEOVER_RETRY_S)
