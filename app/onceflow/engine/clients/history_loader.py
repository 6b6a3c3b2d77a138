"""Gives a process the stored facts of its application, and has a worker's claim store them.

The facts come from the first of these sources that has any; see `stored_facts`:

1. The application's offset backup topic.
2. That topic of the version that it replaces.
3. Its committed offsets, which show only whether it has run at all.

Every process reads the first two before it encodes anything. A worker then confirms the result
before it joins the consumer group, and never changes it afterwards.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from typing import TYPE_CHECKING

from onceflow.engine.clients.kafka_clients import log_pending_offsets
from onceflow.engine.clients.offset_backup import OffsetBackup
from onceflow.engine.clients.shared_lookups import SharedLookups
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.records import MetadataRecord
from onceflow.engine.metadata.store import NO_METADATA, MetadataRecords
from onceflow.engine.metadata.stored_facts import (
    APP_WITHOUT_BACKUP,
    NEW_APP,
    UNRECORDED_APP,
    AppHistory,
    build_history_records,
    find_history,
)
from onceflow.errors import ConfigError
from onceflow.ids import Partition
from onceflow.kafka.committed_offsets import OffsetReadConsistency, OffsetsPending
from onceflow.limits import OFFSETS_S_MAX

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.clients.topic_creation import TopicCreator
    from onceflow.engine.context.worker_context import WorkerContext


class AppHistoryLoader:
    """Keeps ``context.facts`` in line with the application's history in Kafka.

    Attributes:
        found: The history as it was before this process started.
        is_inherited: Whether that is the history of the version that the application replaces.
        quoted_topics: Whether the keys of a topic have quotes, for the topics that were sampled.
        loaded_metadata: The records in which `load` has looked for the history.
        inherited_metadata: The records of the application that a new one replaces or copies.
    """

    def __init__(
        self,
        context: WorkerContext,
        clients: KafkaClients,
        topic_creator: TopicCreator,
        offset_backup: OffsetBackup,
    ) -> None:
        self._context = context
        self._clients = clients
        self._topic_creator = topic_creator
        self._backup = offset_backup
        self._lookups = SharedLookups(clients)
        self._is_loaded = False
        self._is_confirmed = False
        self.found = NEW_APP
        self.is_inherited = False
        self.quoted_topics: dict[str, bool] = {}
        self.loaded_metadata = NO_METADATA
        self.inherited_metadata = NO_METADATA

    def _adopt(self, history: AppHistory) -> None:
        self.found = history
        self._context.facts = history.facts

    def _adopt_recorded(self, metadata: MetadataRecords) -> bool:
        """Adopt the history in ``metadata``, and return whether there is one."""
        if (history := find_history(metadata)) is None:
            return False
        self._adopt(history)
        self.is_inherited = metadata is self.inherited_metadata
        self.quoted_topics |= metadata.scan(kinds.QUOTED_TOPIC)
        return True

    async def load(self) -> None:
        """Read the application's history from Kafka, unless this process has already done so."""
        if not self._is_loaded:
            await self._lookups.run("history", self._load)

    async def load_for_command(self) -> None:
        """Read the history, and keep it even if the app then runs on in-memory topics."""
        await self.load()
        self._is_confirmed = True

    async def _load(self) -> None:
        backup = self._backup
        app_id = str(self._context.app.conf.id)
        own = backup.store.snapshot if backup.has_read_topic else await self.read_metadata(app_id)
        predecessor = self._context.settings.predecessor
        other = predecessor or self._context.original_app_id
        if other and find_history(own or NO_METADATA) is None:
            self.inherited_metadata = await self.read_metadata(other) or NO_METADATA
        if self._is_loaded:  # A send from another thread may finish after the worker started.
            return
        self._is_loaded = True
        self.loaded_metadata = own or NO_METADATA
        self._adopt(APP_WITHOUT_BACKUP if own is None else NEW_APP)
        if predecessor:  # A copy shares no state and no output topic with its original.
            self._adopt_recorded(self.inherited_metadata)
        self._adopt_recorded(self.loaded_metadata)

    async def read_metadata(self, app_id: str) -> MetadataRecords | None:
        """Read an application's offset backup topic; None if it is missing or access is denied."""
        backup = OffsetBackup(app_id, self._clients, self._topic_creator)
        with suppress(ConfigError):
            if await self._clients.admin.describe_topics([backup.topic]):
                return await backup.read_stable_metadata()
        return None

    async def predict(self, inputs: Collection[str]) -> None:
        """Adopt what a worker with a usable offset backup would find, and write nothing."""
        await self.load()
        if self.found is NEW_APP or self.found is APP_WITHOUT_BACKUP:
            self._adopt(UNRECORDED_APP if await self._has_commit_markers(inputs) else NEW_APP)

    async def _has_commit_markers(self, inputs: Collection[str]) -> bool:
        committed = await self._clients.offsets.fetch_committed(
            self._context.app.conf.id,
            await self._list_partitions(inputs),
            OffsetReadConsistency.LATEST,
            OFFSETS_S_MAX,
        )
        return any(at.metadata for at in committed.values() if at.offset is not None)

    async def _list_partitions(self, topics: Collection[str]) -> list[Partition]:
        found = await self._clients.admin.describe_topics(topics)
        return [Partition(name, n) for name, at in found.items() for n in range(at.partition_count)]

    def build_records(self) -> list[MetadataRecord]:
        """Return the records that store the facts, and then the present release."""
        topics = [kinds.QUOTED_TOPIC.encode(*each) for each in self.quoted_topics.items()]
        return [*topics, *build_history_records(AppHistory(self.found.facts))]

    async def confirm(self, inputs: Collection[str]) -> None:
        """Settle a worker's facts, once it has declared the offset backup topic."""
        if self._is_confirmed:
            return
        if self._backup.is_enabled:
            await self.predict(inputs)
            # The offsets may come from a worker that has just stored the facts with them.
            if self.found is UNRECORDED_APP:
                await self._read_to_end(inputs)
            self._adopt_recorded(self._backup.store.snapshot)
        elif self.found is NEW_APP:
            self._adopt(APP_WITHOUT_BACKUP)
        self._is_confirmed = True

    async def _read_to_end(self, inputs: Collection[str]) -> MetadataRecords:
        while True:
            try:
                return await self._backup.read_metadata()
            except OffsetsPending as error:
                log_pending_offsets(self._context, error)
            # The open transaction may be a killed command's. Its guard makes this read raise.
            partitions = await self._list_partitions(inputs)
            await self._clients.read_offsets(partitions, OffsetReadConsistency.LATEST)

    def store_in_first_claim(self) -> None:
        """Have the worker's first claim write the facts that the offset backup topic lacks."""
        stored = self._backup.store.snapshot
        # A rollback would otherwise give single agents rules that the application no longer has.
        obsolete = [MetadataRecord(key, None) for key, _ in stored.select(kinds.AGENT_BEHAVIOR)]
        known = {*stored}
        missing = [each for each in self.build_records() if each not in known]
        self._backup.store.set_claim_records([*missing, *obsolete])
