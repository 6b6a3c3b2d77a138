"""Manages a worker's outbox sinks, and sends the rows that agents yield to them.

Yielded rows are first sent to an outbox topic, in the current Kafka transaction. The rows of a
record from input partition N go to outbox partition N. So the rows commit or abort together with
their input record, and they stay in input order. After the commit, each sink's `OutboxSinkWriter`
writes the rows to the target database.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from itertools import chain
from typing import TYPE_CHECKING, NamedTuple

from onceflow.decisions.topic_patterns import for_each_topic
from onceflow.engine.clients.topic_creation import (
    OUTBOX_CONFIG,
    TopicCreationPlan,
    outbox_topic_name,
)
from onceflow.engine.context.worker_context import WorkerContext
from onceflow.engine.delivery.callback_routes import CallbackRouteStore
from onceflow.engine.delivery.outbox_checkpoints import OutboxCheckpointStore, encode_removals
from onceflow.engine.delivery.outbox_merging import OutboxMessageMerger
from onceflow.engine.delivery.target_creation import open_or_create_target
from onceflow.engine.delivery.two_phase_participants import (
    ColumnKnowledge,
    collect_sinks,
    encode_for_sink,
    require_in_flight_record,
)
from onceflow.engine.execution.commit_event_queue import EpochEnded, EpochListener
from onceflow.engine.execution.stream_reader import DeliveredRecords, StreamReader
from onceflow.errors import ConfigError, invariant
from onceflow.ids import Partition
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.sinks.gid import Scope
from onceflow.sinks.merging import MergingSink
from onceflow.sinks.outbox import OnRefused, OutboxSink
from onceflow.text_sanitizing import read_span_ms

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.clients.offset_backup import OffsetBackup
    from onceflow.engine.delivery.outbox_applier import OutboxSinkWriter
    from onceflow.engine.execution.commit_event_queue import CommitEventInbox
    from onceflow.engine.output.sender import OutputRecordSender

log = EventLogger(__name__)

OUTBOX_STOP_S = 3.0
"""How long a stopping worker keeps applying committed outbox messages to the database.

The partition's next owner applies the remaining messages.
"""

BATCH_STOP_S = 20.0
"""The same for a sink with a batch policy. Kubernetes kills a pod after 30 s by default."""


class _OutboxAssignmentTopic(NamedTuple):
    """The input topic that determines which worker handles each outbox partition.

    The worker that owns partition N of this topic writes outbox partition N to the sink.
    """

    topic: str
    partition_count: int


class OutboxSinks(EpochListener):
    """Manages this worker's outbox sinks, with one `OutboxSinkWriter` for each sink."""

    def __init__(
        self,
        context: WorkerContext,
        clients: KafkaClients,
        inbox: CommitEventInbox,
        sender: OutputRecordSender,
        offset_backup: OffsetBackup,
    ) -> None:
        self.offset_backup = offset_backup
        self.context = context
        self.clients = clients
        self.inbox = inbox
        self.sender = sender
        self.appliers: dict[str, OutboxSinkWriter] = {}
        self.callback_routes = CallbackRouteStore(context, offset_backup)
        self._mergers: dict[str, OutboxMessageMerger] = {}
        self._topics: dict[str, set[str]] = {}
        self._final_ends: dict[str, Mapping[Partition, int]] = {}

    async def open(self) -> None:
        """Open the outbox sinks of all agents."""
        found, self._topics = collect_sinks(self.context.app, lambda agent: agent.outbox_sinks)
        if not found:
            return
        for agent in self.context.app.agents.values():
            for sink in agent.outbox_sinks:
                for_each_topic(agent.channel.topics, self._topics[sink.name].add)
        from onceflow.engine.delivery.outbox_applier import OutboxSinkWriter  # noqa: PLC0415 - only apps with such a sink load it

        app_id = self.context.app.conf.id
        scope = Scope.of(await self.clients.admin.fetch_cluster_id(), app_id)
        retention_ms = read_span_ms(self.context.settings.outbox_retention) or 0
        for name, sink in found.items():
            topic = outbox_topic_name(app_id, name)
            checkpoints = OutboxCheckpointStore(self.offset_backup, topic, retention_ms)
            self.appliers[name] = OutboxSinkWriter(
                self.context, self.clients, self.inbox, self.sender, sink, topic, checkpoints
            )
        opening = [open_or_create_target(each, scope) for each in self.appliers.values()]
        for error in await asyncio.gather(*opening, return_exceptions=True):
            if error is not None:
                raise error
        for applier in self.appliers.values():
            if isinstance(applier.sink, MergingSink):
                self._mergers[applier.sink.name] = OutboxMessageMerger(
                    self.clients, self.sender, applier.sink, applier.topic, applier.identity
                )
            log.info(
                LogEvent.OUTBOX_OPENED,
                sink=applier.sink.name,
                where=applier.sink.where,
                topic=applier.topic,
            )

    async def create_topics(self) -> list[str]:
        """Create missing outbox topics, and return the names of all outbox topics."""
        topic_creator = self.sender.topic_creator
        for applier in self.appliers.values():
            source = self._choose_source_topic(applier.sink.name)
            inputs = self._topics[applier.sink.name]
            if inputs & topic_creator.earlier_counts.keys():  # The outbox does not grow with them.
                for found in (await self.clients.admin.describe_topics([applier.topic])).values():
                    topic_creator.mark_topic_existing(applier.topic, found)
            count = topic_creator.find_kept_count(applier.topic, inputs) or source.partition_count
            plan = TopicCreationPlan(count, None, OUTBOX_CONFIG, is_internal=True)
            topic_creator.plans[applier.topic] = plan
            await topic_creator.declare_internal_topic(applier.topic)
        self.choose_source_topics()
        names = [applier.topic for applier in self.appliers.values()]
        if names:
            configs = await self.clients.features.fetch_topic_configs(names)
            topic_creator.cache_topic_limits(configs)
        return names

    def choose_source_topics(self) -> None:
        """Tell each writer which input decides the outbox partitions that it applies."""
        for name, applier in self.appliers.items():
            source = self._choose_source_topic(name)
            count = self.sender.topic_creator.partition_counts[applier.topic]
            applier.set_source_topic(source.topic, min(count, source.partition_count))

    def _choose_source_topic(self, name: str) -> _OutboxAssignmentTopic:
        """Choose the input topic whose assignment decides which worker delivers to a sink.

        The worker that owns partition N of that topic delivers partition N of the sink's
        outbox. The candidates are the topics read by the agents that write to the sink
        ``name``. The topic with the most partitions is chosen; a pattern counts as its placeholder.
        """
        counts = self.context.topology.partition_counts
        known = [
            _OutboxAssignmentTopic(topic, counts[topic])
            for topic in self._topics[name]
            if topic in counts and topic not in self.context.topology.matched_ids
        ]
        if not known:
            raise ConfigError(
                f"The sink {name} has no input topic. No records were processed. Have its agent "
                "read a named topic."
            )
        return min(known, key=lambda source: (-source.partition_count, source.topic))

    @property
    def writes_dead_letters(self) -> bool:
        """Whether any sink sends rejected rows to the dead-letter topic."""
        sinks = [each.sink for each in self.appliers.values()]
        return any(each.on_error is OnRefused.DEAD_LETTER for each in sinks)

    async def start(self) -> None:
        """Check each sink's progress, and start delivering in the background. Idempotent."""
        for applier in self.appliers.values():
            await applier.check_before_start(self.appliers.keys())
            applier.start()

    async def list_undelivered(self) -> list[str]:
        """Return the names of the sinks that a bounded run still has to wait for.

        All partitions count, because the run may have found its input committed before it got any
        of them. What other workers commit after the first call is not waited for.
        """
        found: list[str] = []
        for name, applier in self.appliers.items():
            if applier.topic_id and name not in self._final_ends:
                partitions = [Partition(applier.topic, n) for n in range(applier.partition_count)]
                # Committed rows may lie beyond the last stable offset, behind an open transaction.
                self._final_ends[name] = await self.clients.admin.fetch_end_offsets(partitions)
            numbers = applier.partition_numbers
            if (
                name not in self._final_ends
                or not await applier.is_drained()
                or await applier.has_foreign_backlog(self._final_ends[name])
                or numbers != applier.partition_numbers
            ):
                found.append(name)
        return found

    def list_writers_of(self, topic: str) -> list[OutboxSinkWriter]:
        """Return the writers of the sinks to which the agents of an input topic yield rows."""
        return [each for name, each in self.appliers.items() if topic in self._topics[name]]

    def is_checkpoint_due(self) -> bool:
        """Return whether the worker should commit for a checkpoint, even if it is idle."""
        return any(each.checkpoints.is_commit_due() for each in self.appliers.values())

    def seal(self) -> None:
        """Produce the messages that were held back for merging, or raise `StaleAttempt`."""
        for merger in self._mergers.values():
            merger.flush()

    def build_metadata_records(
        self, offsets: Iterable[Partition], *, is_claim: bool, is_release: bool
    ) -> list[tuple[bytes, bytes | None]]:
        """Return the keys and values that the committing transaction adds to the offset backup."""
        invariant(
            not any(each.held for each in self._mergers.values()),
            "INV-OUTBOX-2: no outbox message is held back when its transaction commits",
        )
        records: list[tuple[bytes, bytes | None]] = []
        for applier in self.appliers.values():
            copies = applier.dead_letters.list_copies_in_transaction()
            records += applier.checkpoints.build_records(copies, is_release=is_release)
        owned = chain(offsets, self.inbox.machine.committed_offsets)
        records += self.callback_routes.build_records(owned)
        if is_claim:
            declared = {each.topic: each.topic_id for each in self.appliers.values()}
            records += encode_removals(self.offset_backup.store.snapshot, declared)
        return records if self.offset_backup.is_enabled else []

    def on_commit(self, ended: EpochEnded) -> None:
        del ended
        self.callback_routes.mark_committed()
        for applier in self.appliers.values():
            applier.checkpoints.mark_committed()
            applier.refresh_assignment()  # The worker may stop before the applier's next poll.

    def on_abort(self, ended: EpochEnded) -> None:
        del ended
        self.callback_routes.discard_uncommitted()
        for applier in self.appliers.values():
            applier.checkpoints.discard_uncommitted()
            applier.dead_letters.withdraw_aborted_copies()  # before the sender queues them again
        for merger in self._mergers.values():
            merger.held.clear()

    async def drain(self) -> None:
        """Write the committed rows to the sinks, unless that takes too long."""
        await asyncio.gather(*[each.drain(BATCH_STOP_S) for each in self.appliers.values()])

    async def stop(self) -> None:
        """Write the committed messages to the sinks until a timeout, then close the sinks.

        The next owner of the partitions writes any remaining messages.
        """
        stopping = [
            applier.stop(BATCH_STOP_S if applier.policy else OUTBOX_STOP_S)
            for applier in self.appliers.values()
        ]
        await asyncio.gather(*stopping)

    def send_rows(
        self, sink: OutboxSink, value: object, reader: StreamReader, columns: ColumnKnowledge
    ) -> DeliveredRecords:
        """Send an agent's yielded rows to the sink's outbox topic, in the current transaction.

        Return the records that the rows belong to.

        Raises:
            SerializationError: the value cannot be encoded.
            OutsideRecord: the agent has already finished its input record.
            StaleAttempt: the input record's transaction was aborted. The rows are dropped.
        """
        applier = self.appliers.get(sink.name)
        if applier is None or applier.sink is not sink:
            raise ConfigError(
                f"The sink {sink.name} was added while the worker was running, but sinks must be "
                "opened before processing starts. The current transaction will not be committed. "
                "Pass the sink to the agent as sink=[...], and start again."
            )
        in_flight = require_in_flight_record(reader, sink.name, self.sender.gate)
        number = in_flight.batch.partition.number % applier.partition_count
        merger = self._mergers.get(sink.name)
        for message in encode_for_sink(sink, value, columns).payload:
            if merger is None:
                self.sender.send(applier.topic, applier.identity, message, number)
            else:
                merger.send(number, message)
        return in_flight
