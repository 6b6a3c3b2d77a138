"""Records which offsets after an outbox's progress hold no committed message.

A progress row points at the transaction marker after the last delivered message. Once Kafka has
deleted that marker, it looks like a message that the target has lost. Only the reader can tell the
difference, and only while the offsets exist.

What it has seen stays true whoever owns the partition. So the records need no transaction, and can
follow the last delivery of a shutdown.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from onceflow.decisions.outbox_progress import MarkerRange
from onceflow.engine.delivery.outbox_checkpoints import CHECKPOINT_INTERVAL_S
from onceflow.engine.metadata import kinds
from onceflow.environment import env
from onceflow.errors import OnceflowError
from onceflow.ids import Partition
from onceflow.limits import OUTAGE_AT_STOP_S

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.clients.offset_backup import OffsetBackup

_WRITE_S_MAX: Final = 2.0
"""How long a write may delay a shutdown, or the measurement of the lag."""


class OutboxMarkerRecorder:
    """Writes the `MarkerRange` of each outbox partition to the offset backup topic."""

    def __init__(self, clients: KafkaClients, backup: OffsetBackup) -> None:
        self._clients = clients
        self._backup = backup
        self._seen: dict[Partition, MarkerRange] = {}
        self._written: dict[Partition, MarkerRange] = {}
        self._written_s = env.monotonic()

    def note(self, partition: Partition, topic_id: str, progress: int, read_to: int) -> None:
        """Note that the reader has found no message from ``progress`` up to ``read_to``."""
        if progress < read_to:
            self._seen[partition] = MarkerRange(topic_id, progress, read_to)

    async def write_if_due(self) -> None:
        if env.monotonic() - self._written_s >= CHECKPOINT_INTERVAL_S:
            await self.write()

    async def write(self) -> None:
        """Write the changed ranges. After a failure, the next call tries again."""
        changed = {p: each for p, each in self._seen.items() if each != self._written.get(p)}
        is_outage = self._clients.admin.unresponsive_s > OUTAGE_AT_STOP_S
        if not changed or is_outage or not self._backup.is_enabled:
            return
        self._written_s, topic = env.monotonic(), self._backup.topic
        records = [kinds.OUTBOX_MARKERS.encode(*each) for each in changed.items()]
        with suppress(OnceflowError, TimeoutError):
            async with asyncio.timeout(_WRITE_S_MAX):
                producer = self._clients.get_plain_producer(topic)
                await asyncio.gather(*(producer.send(topic, v, k, 0) for k, v in records))
            self._written |= changed
