"""Reads the dead-letter queues of all application versions during a blue/green upgrade.

The standby version skips the input records that an active version dead-lettered. The rules are in
`metadata.cross_version_dead_letters`.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Container, Iterable, Mapping
from contextlib import closing
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, NamedTuple

from onceflow.engine.context.upgrade_role_enforcement import UpgradeState
from onceflow.engine.context.worker_context import (
    WorkerContext,
    dead_letter_topic_name,
    offset_backup_topic_name,
)
from onceflow.engine.failures.dead_letter_receipts import receipt_topic_name
from onceflow.engine.failures.dead_letter_tally import DeadLetterTally, Place
from onceflow.engine.failures.dead_letters import iter_agent_dead_letters
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.cross_version_dead_letters import (
    AgentNames,
    ObsoleteDeadLetters,
    iter_retired_dead_letters,
)
from onceflow.engine.metadata.fates import select_records_kept_after_retirement
from onceflow.engine.metadata.store import NO_METADATA, MetadataRecords
from onceflow.engine.metadata.upgrade_records import find_manifest, find_version_info
from onceflow.engine.metadata.values import DeadLetterLocation
from onceflow.ids import Partition
from onceflow.kafka.changelog_reader import LOG_START, poll_until_end
from onceflow.kafka.records import RecordRun

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients

type MetadataReader = Callable[[str], Awaitable[MetadataRecords]]
"""An async function that returns the metadata records of the app version with a given id.

The result is empty if the version's offset backup topic does not exist.
"""


class AppVersionHistoryEntry(NamedTuple):
    """An application version that is active now, or was active before a blue/green upgrade.

    ``agents`` maps the agent names in that version to their names in the caller's version.
    ``metadata`` holds that version's metadata records. It is empty if the version's topics
    were deleted.
    """

    agents: AgentNames
    metadata: MetadataRecords


async def _read_version_metadata(clients: KafkaClients, version: str) -> MetadataRecords:
    topic, metadata = offset_backup_topic_name(version), NO_METADATA

    def apply(run: RecordRun) -> None:
        nonlocal metadata
        metadata = metadata.with_runs([run])

    if topic in await clients.admin.describe_topics([topic]):
        await asyncio.to_thread(_read_to_end, clients, {Partition(topic, 0): LOG_START}, apply)
    return metadata


def _read_to_end(
    clients: KafkaClients, starts: Mapping[Partition, int], take: Callable[[RecordRun], None]
) -> dict[Partition, int]:
    """Read partitions from ``starts`` to their ends, and call ``take`` with each batch.

    Return the final read positions. This function blocks.
    """
    with closing(clients.open_reader(starts)) as reader:
        for run in chain.from_iterable(poll_until_end(reader)):
            take(run)
        return {each: reader.position(each) for each in starts}


def get_previously_active_versions(metadata: MetadataRecords) -> dict[str, AgentNames]:
    """Return the application versions that were active earlier, according to ``metadata``.

    Agents may have been renamed since then, so each version comes with a map of its agents'
    names: ``{version id: {name in that version: current name}}``.
    """
    info, former = find_version_info(metadata), metadata.scan(kinds.FORMER_VERSION)
    if info.after:  # Release 0.1.3 records only the direct predecessor.
        former.setdefault(info.after, {old: new for new, old in info.renamed.items()})
    return former


def load_version_history(context: WorkerContext, metadata: MetadataRecords) -> None:
    """Load the list of previously active application versions into ``context.upgrade``.

    A record that one of those versions dead-lettered may be replayed later. The list shows
    which agents of this version must then process the record.

    ``metadata`` holds this version's metadata records. Call this function before applying
    the upgrade role found in those records.
    """
    app, lineage = context.app, context.upgrade.lineage
    lineage.set_identity(str(app.conf.id), app.agents, metadata)
    lineage.add_former_versions(get_previously_active_versions(metadata) | lineage.former)


async def read_version_history(
    read: MetadataReader, version: str, metadata: MetadataRecords, renamed: AgentNames
) -> dict[str, AppVersionHistoryEntry]:
    """Return ``version`` and all versions that were active before it, most recent first.

    The result is keyed by application id. An upgrade may rename agents, so one agent can have
    different names in different versions. Each entry maps the agent names of its version to
    the *current names*, which are the names that the caller uses.

    Args:
        read: Fetches the metadata records of an earlier version.
        version: The application id to start from.
        metadata: The metadata records of ``version``.
        renamed: Maps agent names in ``version`` to their current names.
    """
    found = {version: AppVersionHistoryEntry(_add_unrenamed_agents(renamed, metadata), metadata)}
    waiting = [version]
    while waiting:
        later = found[waiting.pop(0)]
        info, former = (
            find_version_info(later.metadata),
            get_previously_active_versions(later.metadata),
        )
        for name in [each for each in former if each not in found]:
            agents = {old: later.agents.get(new, new) for old, new in former[name].items()}
            if not agents.keys() - info.renamed.values():  # Its other agents are unknown.
                agents = {old: new for old, new in later.agents.items() if old != new} | agents
            found[name] = AppVersionHistoryEntry(agents, await read(name))
            waiting.append(name)
    return found


def _add_unrenamed_agents(renamed: AgentNames, metadata: MetadataRecords) -> AgentNames:
    manifest = find_manifest(metadata)
    agents = () if manifest is None else manifest.agents
    return {**{name: name for name in agents}, **renamed}


class DeadLetterReader:
    """Reads the dead-letter queue of one application version.

    Each read continues where the previous read ended.
    """

    def __init__(self, clients: KafkaClients, version: str) -> None:
        self.version = version
        self._clients = clients
        self._queue_id = ""
        self._positions: Mapping[Partition, int] = {}

    async def read_new_dead_letters(self) -> list[DeadLetterLocation]:
        """Return the dead-letter records that agents have written since the last call.

        The list is empty if the dead-letter topic does not exist.
        """
        admin, name = self._clients.admin, dead_letter_topic_name(self.version)
        topic = (await admin.describe_topics([name])).get(name)
        if topic is None:
            return []
        known = self._positions if topic.topic_id == self._queue_id else {}
        partitions = [Partition(name, number) for number in range(topic.partition_count)]
        starts = {each: known.get(each, LOG_START) for each in partitions}
        found: list[DeadLetterLocation] = []

        def collect_dead_letters(run: RecordRun) -> None:
            found.extend(iter_agent_dead_letters(self.version, topic.topic_id, run))

        if await admin.fetch_end_offsets(starts) != starts:
            self._positions = await asyncio.to_thread(
                _read_to_end, self._clients, starts, collect_dead_letters
            )
            self._queue_id = topic.topic_id
        return sorted(found, key=lambda each: each.place)


async def count_waiting_dead_letters(
    clients: KafkaClients,
    version: str,
    metadata: MetadataRecords,
    among: Container[Place] | None = None,
) -> Counter[str]:
    """Count, by input topic, the dead letters of a version's agents that still need a replay.

    These failed while it was active, and are neither replayed, discarded nor obsolete. ``among``
    restricts the count to some places in the queue.
    """
    admin = clients.admin
    name = dead_letter_topic_name(version)
    if (queue := (await admin.describe_topics([name])).get(name)) is None:
        return Counter()
    starts = {Partition(name, number): LOG_START for number in range(queue.partition_count)}
    if not any((await admin.fetch_end_offsets(starts)).values()):
        return Counter()
    tally = DeadLetterTally(version, queue.topic_id)
    if await admin.describe_topics([topic := receipt_topic_name(name)]):
        receipts = {Partition(topic, 0): LOG_START}
        await asyncio.to_thread(_read_to_end, clients, receipts, tally.add_receipts)
    add = partial(tally.add_dead_letters, obsolete=ObsoleteDeadLetters(metadata))
    await asyncio.to_thread(_read_to_end, clients, starts, add)
    letters = (e for place, e in tally.waiting.items() if among is None or place in among)
    return Counter(e.topic for e in letters if e.topic and not e.is_shadow)


class ShadowSkippedRecordTracker:
    """Tracks the input records that the standby version of a blue/green upgrade must skip.

    A record that the active version dead-lettered had no effect in that version. The
    standby skips the record too, so that replaying it from the dead-letter queue does not
    count it twice. The same goes for the dead letters of formerly active versions.

    The offsets to skip are stored in `UpgradeState.left_out`.
    """

    def __init__(self, clients: KafkaClients, upgrade: UpgradeState) -> None:
        self._clients = clients
        self._upgrade = upgrade
        self._active: DeadLetterReader | None = None
        self._loaded: object = None
        """A description of the active version of a blue/green upgrade, as of the last `refresh`.

        The tuple holds that version's id, its agents, and the versions that were active before it.
        If any of these change, all dead-letter queues are read again.
        """
        self._failures: list[DeadLetterLocation] = []
        self._inherited = NO_METADATA
        """A cache of the permanent metadata records of inactive application versions.

        Permanent records never change, and are kept even after their version is deleted.
        """
        self._permanent_records: MetadataRecords | None = None
        """The permanent metadata records from which `UpgradeState.left_out` was computed.

        ``left_out`` lists the input records to skip. It is computed again when these metadata
        records change. A permanent record is kept even after its version is deleted.
        """

    async def refresh(self, other: str, other_metadata: MetadataRecords) -> None:
        """Find the input records that the active version has dead-lettered since the last call.

        In a blue/green upgrade, the standby version must skip these records. ``other`` is the
        active version's id. The first call also reads the dead-letter queues of the versions that
        were active earlier.

        Call this method after reading the active version's offsets, and after setting
        `UpgradeState.names`.

        Raises:
            Unreachable: Kafka does not respond. The next call repeats the work.
        """
        agents = _add_unrenamed_agents(self._upgrade.names, other_metadata)
        loaded = other, agents, get_previously_active_versions(other_metadata)
        if self._active is None or loaded != self._loaded:
            self._active, self._loaded = (
                await self._read_inactive_version_dead_letters(other, other_metadata),
                loaded,
            )
        new = await self._active.read_new_dead_letters()
        self._failures += new
        permanent = self._inherited | select_records_kept_after_retirement(other_metadata)
        if permanent != self._permanent_records:
            self._permanent_records, self._upgrade.left_out = permanent, {}
            new = [*self._failures, *iter_retired_dead_letters(permanent)]
        if new:
            self._mark_records_to_skip(new, ObsoleteDeadLetters(permanent))

    async def _read_inactive_version_dead_letters(
        self, other: str, other_metadata: MetadataRecords
    ) -> DeadLetterReader:
        """Load the dead letters of all application versions that were active in the past.

        They replace the dead letters that were loaded before.

        ``other`` is the id of the version that is active now.

        Returns:
            A new reader for the dead-letter queue of ``other``. The reader has read nothing
            yet, and the caller must keep polling it.
        """
        clients, upgrade = self._clients, self._upgrade
        read = partial(_read_version_metadata, clients)
        relatives = await read_version_history(read, other, other_metadata, upgrade.names)
        failures: list[DeadLetterLocation] = []
        inherited = NO_METADATA
        for name in [each for each in relatives if each != other]:
            failures += await DeadLetterReader(clients, name).read_new_dead_letters()
            inherited |= select_records_kept_after_retirement(relatives[name].metadata)
        if len(relatives) > 1:  # One of them may have been retired since its metadata was read.
            inherited |= select_records_kept_after_retirement(await read(other))
        upgrade.lineage.add_former_versions({name: each.agents for name, each in relatives.items()})
        self._failures, self._inherited, self._permanent_records = failures, inherited, None
        return DeadLetterReader(clients, other)

    def _mark_records_to_skip(
        self, failures: Iterable[DeadLetterLocation], obsolete: ObsoleteDeadLetters
    ) -> None:
        left_out, lineage = self._upgrade.left_out, self._upgrade.lineage
        for each in failures:
            if not each.is_shadow and each not in obsolete:
                agents = lineage.find_successor_agents(each.version, each.agents)
                skipping = left_out.setdefault(each.source, {}).setdefault(each.offset, set())
                skipping.update((agent, each.original) for agent in agents)
