"""Reads commit markers (the metadata of committed offsets) for interactive queries.

One request to Kafka serves many queries.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

from onceflow.environment import env
from onceflow.errors import OnceflowError
from onceflow.gil_switch_interval import short_switch_interval
from onceflow.ids import Partition
from onceflow.kafka.committed_offsets import OffsetReadConsistency

if TYPE_CHECKING:
    from onceflow.decisions.commit.offset_metadata_codec import CommittedOffset
    from onceflow.engine.clients.kafka_clients import KafkaClients

STATE_MARKERS_EVERY_S = 0.01
"""How often a worker reads committed offsets to answer strongly consistent queries.

Each read costs as much as several queries.
"""


MarkerReading = asyncio.Future["Mapping[Partition, CommittedOffset]"]


class CommitMarkerReader:
    """Fetches committed offsets and their metadata (commit markers) for interactive queries.

    Concurrent queries share one request to Kafka.
    """

    def __init__(self, clients: KafkaClients, stability: OffsetReadConsistency) -> None:
        self._clients = clients
        self._stability = stability
        self._requested: set[Partition] = set()
        self._next: MarkerReading | None = None
        self._reading: asyncio.Task[None] | None = None

    async def read(self, partitions: Iterable[Partition]) -> Mapping[Partition, CommittedOffset]:
        """Return the committed offsets of these partitions, with their metadata.

        The request to Kafka starts after this call, so the result is never older than the call. The
        result may include other partitions too.
        """
        return await asyncio.shield(self.schedule_read(partitions))

    def schedule_read(self, partitions: Iterable[Partition]) -> MarkerReading:
        """Add partitions to the next request for committed offsets, and return its future.

        All callers that join the same request get the same future.
        """
        self._requested.update(partitions)
        if self._next is None:
            self._next = asyncio.get_running_loop().create_future()
        waiting = self._next
        if self._reading is None or self._reading.done():
            self._reading = asyncio.create_task(self._run_reads())
        return waiting

    async def _run_reads(self) -> None:
        while self._next is not None:
            next_s = env.monotonic() + STATE_MARKERS_EVERY_S
            waiting, requested = self._next, self._requested
            self._next, self._requested = None, set()
            try:
                with short_switch_interval:
                    found = await self._clients.read_offsets(requested, self._stability)
            except OnceflowError as error:
                waiting.set_exception(error)
                waiting.exception()  # The callers may have been cancelled.
            else:
                waiting.set_result(found)
            await asyncio.sleep(next_s - env.monotonic())
