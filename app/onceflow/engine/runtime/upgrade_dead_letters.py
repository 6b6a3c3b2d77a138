"""Reads the dead letters of all versions of an application; `clients.upgrade_lineage` has the
rules.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import closing
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

from onceflow.decisions.commit.marker import KeptPosition
from onceflow.engine.clients.context import Context, dead_letter_topic, positions_topic
from onceflow.engine.clients.offset_backup import fold_positions
from onceflow.engine.clients.upgrade_lineage import (
    AgentNames,
    Failure,
    ObsoleteLetters,
    bequest_in,
    failures_in,
    former_versions_in,
)
from onceflow.engine.clients.upgrade_metadata import Notes, manifest_in
from onceflow.engine.clients.upgrade_role import Succession, begun_in
from onceflow.engine.failures.dead_letters import failures_of
from onceflow.ids import Partition
from onceflow.kafka.changelog_reader import LOG_START, poll_on
from onceflow.kafka.records import Run

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import Clients

NotesReader: TypeAlias = Callable[[str], Awaitable[Notes]]
"""Returns the offset backup topic of a version; empty if it does not exist."""


class Relative(NamedTuple):
    """A version of the lineage; its ``notes`` are empty if its topics were deleted."""

    agents: AgentNames
    notes: Notes


async def _notes_of(clients: Clients, version: str) -> Notes:
    topic, notes = positions_topic(version), dict[Partition, KeptPosition]()
    if topic in await clients.admin.topics([topic]):
        start = {Partition(topic, 0): LOG_START}
        await asyncio.to_thread(_read, clients, start, lambda run: fold_positions(notes, run))
    return notes


def _read(
    clients: Clients, starts: Mapping[Partition, int], take: Callable[[Run], None]
) -> dict[Partition, int]:
    """Read partitions to their ends, and return the positions there. Blocks."""
    with closing(clients.open_reader(starts)) as reader:
        for run in chain.from_iterable(poll_on(reader)):
            take(run)
        return {each: reader.position(each) for each in starts}


def former_versions_of(notes: Notes) -> dict[str, AgentNames]:
    """Return the versions that were active before the one with these notes, as far as it knows."""
    begun, former = begun_in(notes), former_versions_in(notes)
    if begun.after:  # Release c43723ae records only the direct predecessor.
        former.setdefault(begun.after, {old: new for new, old in begun.renamed.items()})
    return former


def recall_lineage(context: Context, notes: Notes) -> None:
    """Take in the application's own offset backup topic, before a role from it takes effect."""
    app, lineage = context.app, context.succession.lineage
    lineage.identify(str(app.conf.id), app.agents, notes)
    lineage.learn(former_versions_of(notes) | lineage.former)


async def lineage_of(
    read: NotesReader, version: str, notes: Notes, renamed: AgentNames
) -> dict[str, Relative]:
    """Return a version and all that were active before it, the most recent ones first.

    ``renamed`` has the names to report for those of its agents that the caller names otherwise.
    """
    found = {version: Relative(_with_all_agents(renamed, notes), notes)}
    waiting = [version]
    while waiting:
        later = found[waiting.pop(0)]
        begun, former = begun_in(later.notes), former_versions_of(later.notes)
        for name in [each for each in former if each not in found]:
            agents = {old: later.agents.get(new, new) for old, new in former[name].items()}
            if not agents.keys() - begun.renamed.values():  # Its other agents are unknown.
                agents = {old: new for old, new in later.agents.items() if old != new} | agents
            found[name] = Relative(agents, await read(name))
            waiting.append(name)
    return found


def _with_all_agents(renamed: AgentNames, notes: Notes) -> AgentNames:
    manifest = manifest_in(notes)
    agents = () if manifest is None else manifest.agents
    return {**{name: name for name in agents}, **renamed}


class DeadLetterReader:
    """Reads the dead-letter queue of one version; each call continues where the last one ended."""

    def __init__(self, clients: Clients, version: str) -> None:
        self.version = version
        self._clients = clients
        self._queue_id = ""
        self._positions: Mapping[Partition, int] = {}

    async def read_on(self) -> list[Failure]:
        """Return the new dead letters of agents; none if the queue does not exist."""
        admin, name = self._clients.admin, dead_letter_topic(self.version)
        topic = (await admin.topics([name])).get(name)
        if topic is None:
            return []
        known = self._positions if topic.topic_id == self._queue_id else {}
        partitions = [Partition(name, number) for number in range(topic.partition_count)]
        starts = {each: known.get(each, LOG_START) for each in partitions}
        found: list[Failure] = []

        def take(run: Run) -> None:
            found.extend(failures_of(self.version, topic.topic_id, run))

        if await admin.end_offsets(starts) != starts:
            self._positions = await asyncio.to_thread(_read, self._clients, starts, take)
            self._queue_id = topic.topic_id
        return sorted(found, key=lambda each: each.place)


class LeftOutRecords:
    """Keeps `Succession.left_out` of a standby current."""

    def __init__(self, clients: Clients, succession: Succession) -> None:
        self._clients = clients
        self._succession = succession
        self._active: DeadLetterReader | None = None
        self._loaded: object = None
        """What the active version had published of its lineage when that was read."""
        self._failures: list[Failure] = []
        self._inherited: Notes = {}
        """The lasting notes of the versions that are not active; these do not change."""
        self._lasting: Notes | None = None
        """The lasting notes of all versions, as `Succession.left_out` reflects them."""

    async def refresh(self, other: str, other_notes: Notes) -> None:
        """Read the new dead letters of the active version, and at first those of its lineage.

        Call it after reading that version's offsets, and after setting `Succession.names`.

        Raises:
            Unreachable: Kafka does not answer; the next call repeats the work.
        """
        agents = _with_all_agents(self._succession.names, other_notes)
        loaded = other, agents, former_versions_of(other_notes)
        if self._active is None or loaded != self._loaded:
            self._active, self._loaded = await self._load(other, other_notes), loaded
        new = await self._active.read_on()
        self._failures += new
        lasting = {**self._inherited, **bequest_in(other_notes)}
        if lasting != self._lasting:
            self._lasting, self._succession.left_out = lasting, {}
            new = [*self._failures, *failures_in(lasting)]
        if new:
            self._leave_out(new, ObsoleteLetters(lasting))

    async def _load(self, other: str, other_notes: Notes) -> DeadLetterReader:
        """Read what the versions that are no longer active have left."""
        clients, succession = self._clients, self._succession
        read = partial(_notes_of, clients)
        relatives = await lineage_of(read, other, other_notes, succession.names)
        failures: list[Failure] = []
        inherited: dict[Partition, KeptPosition] = {}
        for name in [each for each in relatives if each != other]:
            failures += await DeadLetterReader(clients, name).read_on()
            inherited |= bequest_in(relatives[name].notes)
        if len(relatives) > 1:  # One of them may have been retired since the notes were read.
            inherited |= bequest_in(await read(other))
        succession.lineage.learn({name: each.agents for name, each in relatives.items()})
        self._failures, self._inherited, self._lasting = failures, inherited, None
        return DeadLetterReader(clients, other)

    def _leave_out(self, failures: Iterable[Failure], obsolete: ObsoleteLetters) -> None:
        left_out, lineage = self._succession.left_out, self._succession.lineage
        for each in failures:
            if not each.is_shadow and each not in obsolete:
                agents = left_out.setdefault(each.source, {}).setdefault(each.offset, set())
                agents |= lineage.heirs(each.version, each.agents)
