"""Lets workers compare what they have seen before a commit relies on it.

A worker first writes its news to the offset backup topic, outside its transaction, and then reads
the topic to its end. Of two workers that contradict each other, at least one therefore sees the
other before it commits. What is compared, and when, is up to each `ExchangeCheck`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Iterable
from contextlib import closing
from typing import TYPE_CHECKING, Final, Protocol

from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.store import NO_METADATA, MetadataRecords
from onceflow.errors import Fenced, OutcomeUnknown, TransactionAborted, Unreachable
from onceflow.ids import Partition
from onceflow.kafka import changelog_reader
from onceflow.kafka.errors import ProducerFull
from onceflow.limits import OFFSETS_S_MAX
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.public_names import repr_error

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.clients.offset_backup import OffsetBackup
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.metadata.records import MetadataRecord

log = EventLogger(__name__)

_TRANSIENT: Final = (Unreachable, OutcomeUnknown, Fenced, TransactionAborted, ProducerFull)

_EXCHANGED: Final = (kinds.KEY_RULE, kinds.SIGHTINGS)
"""The kinds that say what a worker has seen, whether or not its transaction commits."""


class ExchangeCheck(Protocol):
    """Reports a diagnostic if the transaction contradicts what another worker has published."""

    @property
    def is_due(self) -> bool: ...

    async def check(self, exchange: WorkerExchange) -> None: ...


class WorkerExchange:
    """Runs the checks that are due before a commit, and publishes and reads for them."""

    def __init__(
        self,
        context: WorkerContext,
        clients: KafkaClients,
        backup: OffsetBackup,
        checks: Iterable[ExchangeCheck],
    ) -> None:
        self._context = context
        self._clients = clients
        self._backup = backup
        self._checks = [*checks]
        self._read = NO_METADATA
        self._read_offset = 0

    @property
    def is_due(self) -> bool:
        return any(each.is_due for each in self._checks)

    @property
    def is_available(self) -> bool:
        """Whether `publish` and `read` may be called."""
        return self._backup.is_enabled and self._context.mode.has_peers

    @property
    def known(self) -> MetadataRecords:
        """The newest view of the published records that needs no request."""
        is_ahead = self._read_offset > self._backup.end_offset
        return self._read if is_ahead else self._backup.store.snapshot

    async def check_epoch(self, commit_epoch: int) -> bool:
        """Return False if an exchange has failed, so that the transaction must not commit."""
        try:
            for each in self._checks:
                if each.is_due:
                    async with asyncio.timeout(OFFSETS_S_MAX):
                        await each.check(self)
        except (*_TRANSIENT, TimeoutError) as error:
            reason = f"keys could not be compared with other workers: {repr_error(error)}"
            log.warning(LogEvent.EPOCH_ABORTED, commit_epoch=commit_epoch, error=reason)
            return False
        return True

    async def publish(self, records: Iterable[MetadataRecord]) -> None:
        topic = self._backup.topic
        producer = self._clients.get_plain_producer(topic)
        sent: list[Awaitable[object]] = []
        for each in records:
            try:
                sent.append(producer.send(topic, each.value, each.key, 0))
            except ProducerFull:
                await asyncio.gather(*sent)
                sent = [producer.send(topic, each.value, each.key, 0)]
        await asyncio.gather(*sent)

    async def read(self) -> MetadataRecords:
        """Return all that has been published, also behind the open transaction of a dead worker.

        The read sees aborted records too. So it returns only the exchanged kinds, always starts
        from the committed snapshot, and never changes that.
        """
        committed = self._backup.store.snapshot.select(*_EXCHANGED)
        reading = asyncio.to_thread(self._read_to_end, committed, self._backup.end_offset)
        self._read, self._read_offset = await reading
        return self._read

    def _read_to_end(self, known: MetadataRecords, start: int) -> tuple[MetadataRecords, int]:
        partition = Partition(self._backup.topic, 0)
        positions = {partition: start or changelog_reader.LOG_START}
        reader = changelog_reader.ChangelogReader(
            self._clients.config, positions, isolation="read_uncommitted"
        )
        with closing(reader):
            for runs in changelog_reader.poll_until_end(reader):
                known = known.with_runs(runs)
            return known.select(*_EXCHANGED), reader.position(partition)
