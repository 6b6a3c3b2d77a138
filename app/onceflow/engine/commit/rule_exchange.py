"""Makes workers agree on a table's placement rule before a commit relies on it.

A worker that has narrowed a rule first writes that to the offset backup topic, outside its
transaction, and then reads the topic to its end. Of two workers that contradict each other, at
least one therefore sees the other before it commits. A rule can only shrink, so this happens a few
times in the life of a table.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import closing
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from onceflow.engine.metadata import kinds
from onceflow.errors import Fenced, OutcomeUnknown, TransactionAborted, Unreachable
from onceflow.ids import Partition
from onceflow.kafka import changelog_reader
from onceflow.kafka.errors import ProducerFull
from onceflow.limits import OFFSETS_S_MAX
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.clients.offset_backup import OffsetBackup
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.metadata.records import MetadataRecord
    from onceflow.engine.metadata.store import MetadataRecords
    from onceflow.engine.stores.placement_rules import PlacementRules
    from onceflow.engine.tables.state_registry import StatefulOperatorRegistry

log = EventLogger(__name__)

_TRANSIENT: Final = (Unreachable, OutcomeUnknown, Fenced, TransactionAborted, ProducerFull)


@dataclass(eq=False)
class RuleExchange:
    """Publishes this worker's narrowings of `PlacementRules`, and reads those of the others."""

    context: WorkerContext
    clients: KafkaClients
    backup: OffsetBackup
    state: StatefulOperatorRegistry
    rules: PlacementRules

    @property
    def has_news(self) -> bool:
        """Whether a rule has been narrowed for a table of which other workers have partitions."""
        news = self.rules.unconfirmed
        if not (news and self.backup.is_enabled and self.context.mode.has_peers):
            return False
        tables = {table for table, _ in news}
        return any(
            each.name in tables and len(each.parts) < each.partition_count
            for each in self.state.list_state_sources()
        )

    async def check_epoch(self, commit_epoch: int) -> bool:
        """Report contradicting rules. Return False if the exchange has failed."""
        if not self.has_news or self.context.diagnostics.build_error() is not None:
            return True
        try:
            async with asyncio.timeout(OFFSETS_S_MAX):
                await self._exchange()
        except (*_TRANSIENT, TimeoutError) as error:
            reason = f"the placement of table keys could not be compared: {error!r}"
            log.warning(LogEvent.EPOCH_ABORTED, commit_epoch=commit_epoch, error=reason)
            return False
        return True

    async def _exchange(self) -> None:
        news = dict(self.rules.unconfirmed)
        await self._publish(kinds.KEY_RULE.encode(*each) for each in news.items())
        known, start = self.backup.store.snapshot, self.backup.end_offset
        self.rules.merge(await asyncio.to_thread(self._read_to_end, known, start))
        for source in self.state.list_state_sources():
            if source.placement is not None:
                source.placement.load_rules()
        if self.context.diagnostics.build_error() is not None:
            # Nothing will rely on these, and they must not refuse the corrected program.
            await self._publish(kinds.KEY_RULE.encode(key, None) for key in news)

    async def _publish(self, records: Iterable[MetadataRecord]) -> None:
        topic = self.backup.topic
        producer = self.clients.get_plain_producer(topic)
        await asyncio.gather(*[producer.send(topic, each.value, each.key, 0) for each in records])

    def _read_to_end(self, known: MetadataRecords, start: int) -> MetadataRecords:
        """Read past open transactions, because that of a dead worker would hide a new rule."""
        positions = {Partition(self.backup.topic, 0): start or changelog_reader.LOG_START}
        reader = changelog_reader.ChangelogReader(
            self.clients.config, positions, isolation="read_uncommitted"
        )
        with closing(reader):
            for runs in changelog_reader.poll_until_end(reader):
                known = known.with_runs(runs)
        return known
