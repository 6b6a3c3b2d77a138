"""Backs up an application's committed offsets in a topic, in case Kafka deletes them.

The backup of one partition's offset is called a *position*. A position is written in the same
transaction that commits the offset, so the two always agree.
`decisions.commit.offset_metadata_codec` says when a position is written and what it proves. If
the topic cannot be created or written, the worker logs a warning and runs without the backup.

A worker reads positions in two situations:

- A committed offset is missing. This happens at the application's first start, for a new
  partition, or after Kafka deleted offsets.
- The worker takes over a partition, and needs more than the committed offset. This applies
  to partitions with a watermark, to the inputs of materialized tables, and to partitions
  whose last commit came from another program.

A position also stores how far the partition's event time usually lags behind the wall
clock. The committed offset's metadata has no room for this value. Without the value, a
worker would count an hour of downtime as an hour of lag, and would mistake a live topic
for historical data.

The topic also holds *metadata records*; `engine.metadata.kinds` lists them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, NamedTuple, cast

from onceflow.decisions.commit.offset_metadata_codec import (
    CommitMarker,
    CommittedOffset,
    OffsetBackupRecord,
    parse_marker,
    restore_offsets_from_backup,
)
from onceflow.decisions.recreated_topic_detection import RecordedTopicIdentity
from onceflow.decisions.rescale_plan import RescaleState
from onceflow.engine.clients.rescale_state_storage import RESCALE_PARTITION, read_rescale_record
from onceflow.engine.clients.topic_correction import COMPACT_ONLY, try_set_topic_config
from onceflow.engine.clients.topic_creation import (
    TopicCreationPlan,
    TopicCreator,
    can_retention_delete_live_keys,
    format_alter_command,
)
from onceflow.engine.context.worker_context import offset_backup_topic_name
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.records import MetadataRecord
from onceflow.engine.metadata.store import MetadataRecords, MetadataStore
from onceflow.engine.metadata.values import PatternTopic, WorkerRecord
from onceflow.environment import env
from onceflow.errors import ConfigError, DataAtRisk, Unreachable
from onceflow.ids import Partition, is_same_topic
from onceflow.kafka.changelog_reader import LOG_START
from onceflow.kafka.committed_offsets import OffsetsPending
from onceflow.limits import ADMIN_RETRY_S, OFFSETS_S_MAX, RESTORE_POLL_RECORDS, RESTORE_POLL_S
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.decisions.commit.state_machine_effects import PositionToCommit
    from onceflow.engine.clients.kafka_clients import KafkaClients

log = EventLogger(__name__)

IDLE_CHECK_S = 30.0
"""The interval, in seconds, between a worker's periodic offset backups.

A partition counts as idle if its offset has not changed since its last backup. It then gets
one more backup, which is marked as final, and no others until its offset changes. So after
two intervals without input, all of the worker's offsets have a final backup.
"""

OFFSETS_RENEWED_S = 3_600.0
"""A worker commits all its offsets again if it has not done so for this many seconds.

This keeps the offsets from expiring. Under Kafka's ``consumer`` group protocol, an
offset's age counts from its last commit. Without renewal, the offsets of a long-idle
worker could exceed their retention, and be deleted once the worker leaves the group.
"""

_OPEN_TXN_WAIT_S = 1.0
"""How long `OffsetBackup.read_stable_metadata` waits for an open transaction.

A transaction that stays open for longer usually belongs to a dead worker.
"""

_LOOKUP_ATTEMPTS = 50
"""How many times to ask for a topic's id if the brokers do not know the topic yet.

All attempts together take a few seconds.
"""

OFFSET_BACKUP_PLAN = TopicCreationPlan(
    1,
    None,
    {
        "cleanup.policy": "compact",
        "message.timestamp.type": "LogAppendTime",
        "segment.ms": "14400000",
    },
    is_internal=True,
)
"""The settings with which the offset backup topic is created.

The topic has one partition, so that all readers see the records in the same order. Its segments
span four hours, so that compaction keeps the topic quick to read.
"""


_Read = tuple[int, MetadataRecords, bool]


class WorkerEndpoint(NamedTuple):
    """The addresses at which a worker can be reached.

    Attributes:
        name: The worker's name, as stored in its data directory.
        incarnation: The id of this start of the worker. The same id appears in the metadata of the
            offsets that it commits.
        url: The URL of the worker's HTTP server, or "" if it has no such server.
        web_url: The URL of the web server that serves the app's views.
        tables: The changelog topics that the worker writes to. None if its record lacks them.
    """

    name: str
    incarnation: str
    url: str
    web_url: str
    tables: tuple[str, ...] | None = None


class QueryRoutingDirectory(NamedTuple):
    """The information that is needed to send an interactive query to the right worker.

    Fields:
        workers: maps the id of each worker instance (incarnation) to its addresses.
        scattered: the names of the tables in which a key's partition cannot be computed from
            the key.
    """

    workers: Mapping[str, WorkerEndpoint]
    scattered: frozenset[str]

    @classmethod
    def from_metadata(cls, metadata: MetadataRecords) -> QueryRoutingDirectory:
        """Build the directory from the contents of the offset backup topic."""
        workers = {
            at.incarnation: WorkerEndpoint(name, at.incarnation, at.url, at.web_url, at.tables)
            for name, at in metadata.scan(kinds.WORKER).items()
        }
        return cls(workers, frozenset(metadata.scan(kinds.SCATTERED_TABLE)))


class OffsetBackup:
    """Writes and reads the topic in which an application backs up its committed offsets.

    The topic also holds metadata, such as the workers' addresses. Nothing is written unless
    ``is_enabled`` is true.
    """

    def __init__(self, app_id: str, clients: KafkaClients, topic_creator: TopicCreator) -> None:
        self.topic = offset_backup_topic_name(app_id)
        self._app_id = app_id
        self._clients = clients
        self._topic_creator = topic_creator
        self.is_enabled = self._is_denied = False
        self._topic_ids: dict[str, str] = {}
        self.store, self._read_offset = MetadataStore(), LOG_START
        self._recovered: set[Partition] = set()
        self.topics: Mapping[str, RecordedTopicIdentity] = {}
        """The current ids and partition counts of the topics that the application uses."""
        self.first_offsets: dict[Partition, int | None] = {}
        """The starting offset of each partition that the application is reading for the first time.

        The entry is None for a partition that some worker has owned before.
        """
        self.patterns: list[tuple[str, int]] = []
        self.pattern_topics: Mapping[str, PatternTopic | None] = {}
        """The changes that a claim makes to the stored list. None stands for a deleted topic."""
        self.settled_progress: Collection[str] = ()
        """The keys of the reports on deleted topics that a claim removes."""
        self.build_checkpoint_records: Callable[[set[int]], Iterable[MetadataRecord]]
        """Returns the changelog checkpoints that accompany backups of these partition numbers."""
        self.build_key_records: Callable[
            [Mapping[Partition, PositionToCommit]], Iterable[MetadataRecord]
        ]
        """Returns the facts of idempotency keys that accompany a commit of these offsets."""
        self.check_topic_id: Callable[[], Awaitable[None]] | None = None
        """Raises if the topic was recreated. It then looks truncated, but no state is lost."""
        self._idle_checked_s = self._renewed_s = env.monotonic()

    @property
    def has_read_topic(self) -> bool:
        return self._read_offset != LOG_START

    @property
    def known_topics(self) -> dict[str, RecordedTopicIdentity]:
        """Maps each topic that the application has used to its recorded id and partition count.

        The data comes from the last read of the offset backup topic.
        """
        return self.store.scan(kinds.TOPIC)

    @property
    def paused_agents(self) -> frozenset[str]:
        """The names of the paused agents, according to the last read of the backup topic."""
        return frozenset(self.store.scan(kinds.PAUSED_AGENT))

    @property
    def end_offset(self) -> int:
        """The end offset of the offset backup topic when this worker last read it."""
        return max(0, self._read_offset)

    async def declare_topic(self) -> None:
        """Create the offset backup topic if it is missing, and enable the backup.

        If the topic is unusable, disable the backup and log the reason.
        """
        problem = await self._find_topic_problem()
        was_denied = self._is_denied
        self.is_enabled, self._is_denied = problem is None, problem is not None
        if problem is not None and not was_denied:
            log.warning(
                LogEvent.POSITIONS_NOT_KEPT,
                topic=self.topic,
                error=problem,
                meaning="there is no offset backup: if Kafka expires the committed offsets, some "
                "days after the last worker stops, the application cannot recover its position",
                action="run 'onceflow topology MODULE:APP --resources' to see the topic and the "
                "ACLs that it requires",
            )

    async def _find_topic_problem(self) -> str | None:
        """Create the backup topic if it is missing, and check that it is usable.

        Return a description of the problem, or None if the topic is usable.
        """
        topic_creator, admin = self._topic_creator, self._clients.admin
        topic_creator.plans[self.topic] = OFFSET_BACKUP_PLAN
        try:
            await topic_creator.require_topics([self.topic])
            if not (await admin.describe_topics([self.topic]))[self.topic].is_writable:
                return "the WRITE ACL on the topic is missing"
        except ConfigError as error:
            return str(error)
        configs = await self._clients.features.fetch_topic_configs([self.topic])
        if can_retention_delete_live_keys(configs.get(self.topic, {})) and (
            error := await try_set_topic_config(self._clients, self.topic, COMPACT_ONLY)
        ):
            command = format_alter_command(
                self._clients.config.bootstrap_servers, self.topic, COMPACT_ONLY
            )
            return f"the topic deletes records by age or size ({error}). Run: {command}"
        return None

    async def read_rescale_state(self) -> RescaleState | None:
        """Return the application's most recent rescale; None if there was none."""
        found = (await self._clients.admin.describe_topics([self.topic])).get(self.topic)
        if found is None or found.partition_count <= RESCALE_PARTITION:
            return None
        return await asyncio.to_thread(read_rescale_record, self._clients.open_reader, self.topic)

    async def load_topic_ids(self, topics: Iterable[str]) -> None:
        self._topic_ids.update(await self.fetch_topic_ids(set(topics)))

    async def fetch_topic_ids(self, topics: set[str]) -> dict[str, str]:
        """Return the ids of these topics; raise `Unreachable` if any remains unknown."""
        matched = self._topic_creator.matched_ids  # They may have been deleted.
        known, topics = {e: matched[e] for e in topics & matched.keys()}, topics - matched.keys()
        for _ in range(_LOOKUP_ATTEMPTS):
            found = await self._clients.admin.describe_topics(topics)
            if found.keys() >= topics:
                return known | {name: each.topic_id for name, each in found.items()}
            # The broker has just started, or the topic was just created.
            await asyncio.sleep(ADMIN_RETRY_S)
        raise Unreachable(
            f"The brokers no longer report all of these topics: {', '.join(sorted(topics))}. No "
            "records were processed. Check whether the topics are being deleted"
        )

    def is_idle_check_due(self) -> bool:
        """Return whether it is time to back up the offsets of idle partitions.

        A True result restarts the interval, so the method returns True once per `IDLE_CHECK_S`.
        """
        is_due = self.is_enabled and env.monotonic() - self._idle_checked_s > IDLE_CHECK_S
        if is_due:
            self._idle_checked_s = env.monotonic()
        return is_due

    def request_offset_recommit(self) -> None:
        """Make the next epoch commit all its offsets, even if they are unchanged."""
        self._renewed_s = float("-inf")

    def mark_offsets_renewed(self) -> None:
        """Note that a transaction is committing the offsets of all owned partitions."""
        self._renewed_s = env.monotonic()

    def is_offset_recommit_due(self) -> bool:
        """Return whether to commit unchanged offsets again, so that Kafka does not expire them."""
        return env.monotonic() - self._renewed_s > OFFSETS_RENEWED_S

    def build_position_records(
        self,
        offsets: Mapping[Partition, PositionToCommit],
        tables_of: Callable[[Partition], tuple[str, ...]],
        delay_of: Callable[[Partition], int | None],
        held_of: Callable[[Partition, int], int | None],
        since_of: Callable[[Partition, int], int | None],
    ) -> Iterator[MetadataRecord]:
        """Yield the backup records to write in the transaction that commits ``offsets``.

        Args:
            offsets: The offsets to commit. Only the offsets that need a backup get a record.
            tables_of: A function that returns the names of the materialized tables that have
                received all of a partition's records so far.
            delay_of: A function that returns how far a partition's event times lag behind the wall
                clock.
            held_of: A function that returns a partition's highest event time, if it exceeds the
                given watermark.
            since_of: A function that returns since when a partition has been at an offset.
        """
        if not self.is_enabled:
            return
        yield from self.build_key_records(offsets)
        yield from self.build_checkpoint_records(
            {p.number for p, at in offsets.items() if at.backup}
        )
        for partition, at in offsets.items():
            if at.backup is not None:
                # A release repeats the last marker, although the watermark may have advanced since.
                marked = cast("CommitMarker", parse_marker(at.metadata)).clock
                position = OffsetBackupRecord(
                    self._topic_ids[partition.topic],
                    at.offset,
                    at.metadata,
                    at.backup.is_last,
                    tables_of(partition),
                    delay_of(partition),
                    held_of(partition, 0 if marked is None else marked.clock_ms),
                    since_of(partition, at.offset),
                    has_key_ranges=True,
                )
                yield kinds.POSITION.encode(partition, position)
                if self.first_offsets.get(partition) == at.offset:
                    yield kinds.FIRST_OFFSET.encode(partition, at.offset)

    def build_metadata_records(
        self, scattered: Iterable[str], endpoint: WorkerEndpoint | None
    ) -> Iterator[MetadataRecord]:
        """Yield the metadata records that the current transaction writes to the backup topic.

        When a worker takes over partitions, it claims them in a transaction. Such a claim
        publishes the worker's addresses, and any changes to the stored facts and the topic ids.

        Args:
            scattered: The names of the tables that are not partitioned by their keys.
            endpoint: The worker's addresses. Pass None unless the transaction is a claim.
        """
        if not self.is_enabled:
            return
        derived = [kinds.SCATTERED_TABLE.encode(name, value=True) for name in scattered]
        claimant = None
        if endpoint is not None:
            claimant = kinds.WORKER.encode(endpoint.name, WorkerRecord(*endpoint[1:]))
            changed = self.topics.items() - self.known_topics.items()
            derived += [kinds.TOPIC.encode(*each) for each in changed]
            derived += self._build_pattern_records()
            if self.store.get(kinds.STORED_TABLES) is not None:
                derived.append(kinds.STORED_TABLES.encode(None, None))
        yield from self.store.collect_writes(derived, claimant)

    def _build_pattern_records(self) -> Iterator[MetadataRecord]:
        if (self.store.get(kinds.PATTERNS) or []) != self.patterns:
            yield kinds.PATTERNS.encode(None, self.patterns or None)
        for key in self.settled_progress:
            yield kinds.PATTERN_PROGRESS.encode(key, None)
        for name, topic in self.pattern_topics.items():
            if topic != self.store.get(kinds.PATTERN_TOPIC, name):
                yield kinds.PATTERN_TOPIC.encode(name, topic)
                if topic is None and name not in self.topics:
                    yield kinds.TOPIC.encode(name, None)

    async def recover_offsets(
        self, missing: frozenset[Partition]
    ) -> dict[Partition, CommittedOffset]:
        """Return the backed-up offsets of partitions whose committed offsets Kafka has deleted.

        ``missing`` holds the partitions that have no committed offset. A partition without a
        backup is left out of the result. An example is a partition that no worker has ever owned.

        A partition's backup may be outdated, for example if the last worker was killed. The
        partition is then returned with ``offset=None``, and only its commit marker is recovered.
        The commit marker is the metadata that is stored with an offset; see
        `decisions.commit.offset_metadata_codec`.

        Raises:
            OffsetsPending: an open transaction blocks the read.
        """
        admin = self._clients.admin
        if self._is_denied:
            return {}  # The topic may be outdated, because this worker cannot write to it.
        try:
            exists = self.is_enabled or self.topic in await admin.describe_topics([self.topic])
        except ConfigError:
            exists = False  # This is a command with fewer ACLs than workers.
        if not exists:
            return {}
        positions = await self._read_positions(missing)
        found = restore_offsets_from_backup(
            positions, await self.fetch_topic_ids({each.topic for each in positions})
        )
        if found.keys() - self._recovered:
            self._recovered |= found.keys()
            log.warning(
                LogEvent.POSITIONS_RECALLED,
                partitions={f"{p.topic}-{p.number}": at.offset for p, at in found.items()},
                topic=self.topic,
                meaning="Kafka has deleted these committed offsets, so they were restored from "
                "the offset backup. null means that the backup has no exact offset for that "
                "partition. To start from scratch instead, use 'onceflow reset'",
            )
        return found

    async def read_last_positions(
        self, partitions: frozenset[Partition]
    ) -> dict[Partition, OffsetBackupRecord]:
        """Return the latest offset backup record of each partition in ``partitions``.

        Partitions without a backup are left out. So are backups from before a topic was recreated.
        """
        if not self.is_enabled:
            return {}
        return {
            partition: at
            for partition, at in (await self._read_positions(partitions)).items()
            if is_same_topic(at.topic_id, self._topic_ids[partition.topic])
        }

    async def read_metadata(self) -> MetadataRecords:
        """Read the offset backup topic to its end, and return its contents.

        The topic must exist.
        """
        await self._read_positions(frozenset())
        return self.store.snapshot

    async def refresh(self) -> MetadataRecords:
        """Return the backup topic's contents, after reading any new stable records."""
        partition = Partition(self.topic, 0)
        if self.is_enabled:
            ends = await self._clients.admin.fetch_end_offsets([partition])
            if ends[partition] > self.end_offset:
                return await self.read_stable_metadata()
        return self.store.snapshot

    async def read_stable_metadata(self) -> MetadataRecords:
        """Read the backup topic up to its last stable offset, and return its contents.

        Unlike `read_metadata`, this does not wait for a transaction that a dead worker has left
        open.
        """
        partition = Partition(self.topic, 0)
        while True:
            position, contents, is_complete = await self._finish_read(
                asyncio.to_thread(self._read_to_end, None, self._read_offset, self.store.snapshot)
            )
            if is_complete:
                return contents
            # A slow broker also delivers nothing. Missing records would change the version's role.
            stable = await self._clients.admin.last_stable_offsets([partition])
            if position >= stable[partition]:
                return contents

    async def read_worker_directory(self) -> QueryRoutingDirectory:
        """Read the workers' addresses, and other data for routing interactive queries.

        The data is stored in the offset backup topic. Raise `OffsetsPending` if an open
        transaction blocks the read of that topic.
        """
        return QueryRoutingDirectory.from_metadata(
            await self.read_metadata() if self.is_enabled else self.store.snapshot
        )

    async def _read_positions(
        self, partitions: frozenset[Partition]
    ) -> dict[Partition, OffsetBackupRecord]:
        """Read the backup topic to its end, and return the backed-up offsets of ``partitions``."""
        reading = asyncio.to_thread(
            self._read_to_end, partitions, self._read_offset, self.store.snapshot
        )
        if self._app_id == self._clients.config.group:
            reading = self._clients.hanging_txns.read_and_repair_if_blocked(
                reading, Partition(self.topic, 0)
            )
        _, contents, _ = await self._finish_read(reading)
        return {each: at for each in partitions if (at := contents.get(kinds.POSITION, each))}

    async def _finish_read(self, reading: Awaitable[_Read]) -> _Read:
        """Await a call of `_read_to_end`, and keep what it has read."""
        try:
            read = await reading
        except DataAtRisk:
            if self.check_topic_id is not None:
                await self.check_topic_id()
            raise
        if read[0] >= self._read_offset:  # Otherwise a concurrent read has come further.
            self._read_offset, self.store.snapshot, _ = read
        return read

    def _read_to_end(
        self,
        missing: frozenset[Partition] | None,
        position: int,
        known: MetadataRecords,
    ) -> _Read:
        """Read the backup topic from offset ``position`` to its end. Run this in a thread.

        ``known`` holds the topic's contents before ``position``.

        An open transaction can block the read. ``missing`` decides what happens then. If it is
        None, the method returns what it has read after a short wait. Otherwise it is the set of
        partitions whose backups the caller needs, and the method raises after a timeout.

        Returns:
            The next offset to read, the topic's contents, and whether the end was reached.

        Raises:
            OffsetsPending: The read stayed blocked, and ``missing`` is not None.
        """
        partition, contents = Partition(self.topic, 0), known
        reader = self._clients.open_reader({partition: position})
        try:
            progress_s = env.monotonic()
            while left := reader.count_remaining():
                if runs := reader.poll(RESTORE_POLL_RECORDS, RESTORE_POLL_S):
                    contents = contents.with_runs(runs)
                if reader.count_remaining() < left:
                    progress_s = env.monotonic()
                elif missing is None and env.monotonic() - progress_s > _OPEN_TXN_WAIT_S:
                    break
                elif env.monotonic() - progress_s > OFFSETS_S_MAX:
                    raise OffsetsPending(self._app_id, missing or frozenset(), OFFSETS_S_MAX)
            return reader.position(partition), contents, not reader.count_remaining()
        finally:
            reader.close()
