"""Reads and parses the dead letters of an application, and finds late ones.

A dead letter has the value, key and headers of the record that was given up. Headers of onceflow
follow them. They say where the record came from, and why it was given up. A record without these
headers was written by another program. It is shown, but cannot be sent back.

When a letter is sent back, the same transaction writes a note to the topic
``<app>-dead-letter-replayed``. The key of the note is the id of the dead-letter topic, the
partition and the offset of the letter. So if the dead-letter topic is deleted and created again,
old notes do not match new letters. The topic of the notes is compacted, which keeps them for ever.
Committed offsets could not replace the notes. They cannot name single letters, and Kafka deletes
those of a group without members after a week.

A letter is late if the windows that its record belongs to are closed by now. The committed offsets
contain the clocks of event time. Where nothing is read, these clocks run on, so that more letters
may be late when they arrive.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from functools import cached_property
from typing import Any, NamedTuple

import orjson

from onceflow.decisions.event_time.grace_period import closed_by
from onceflow.decisions.topic_identity import KnownTopic
from onceflow.engine.clients.context import dead_letter_topic
from onceflow.engine.clients.offset_backup import known_topics
from onceflow.engine.clients.upgrade_lineage import ObsoleteLetters, repair_id_in
from onceflow.engine.clients.upgrade_metadata import manifest_in, plan_in
from onceflow.engine.execution.timestamp_extraction import TopicTime, take_times
from onceflow.engine.failures import dead_letters as named
from onceflow.engine.runtime.runtime import Runtime, runtime_of
from onceflow.engine.runtime.topology_description import Edge, EdgeKind, reached, topology_of
from onceflow.engine.tables.aggregate import WindowedAggregate
from onceflow.engine.tables.timers import Timers
from onceflow.engine.tables.versioned_table import VersionedTable
from onceflow.errors import DataAtRisk
from onceflow.ids import Partition, is_same_topic
from onceflow.kafka.changelog_reader import LOG_START, read_to_end
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.offsets import Committed
from onceflow.kafka.records import Headers, Run
from onceflow.limits import ADMIN_S_MAX, OFFSETS_S_MAX
from onceflow.operate.lag import asking, read_decided, read_marker
from onceflow.operate.upgrade_lineage import Family, family_of


def notes_topic(dead_letters: str) -> str:
    """Return the name of the topic that records which dead letters were sent back."""
    return f"{dead_letters}-replayed"


class LetterId(NamedTuple):
    """Place of a letter in the dead-letter topic, shown as ``partition:offset``."""

    number: int
    offset: int

    def __str__(self) -> str:
        return f"{self.number}:{self.offset}"


class Origin(NamedTuple):
    """Place of the record that was given up, and its timestamp if the letter has it."""

    topic: str
    partition: int
    offset: int
    timestamp_ms: int | None


@dataclass(frozen=True, slots=True)
class Letter:
    """A dead letter.

    Attributes:
        origin: place of the record; None if another program wrote the letter.
        agent: agent that gave the record up; empty for rows that a sink refused.
        sink: sink that refused the rows; empty for records.
        error, stack: the error and its stack. For refused rows, the stack is the text of the rows.
        is_whole: False if the record was too large for a letter. The letter then has only its
            place.
        readers: header that returns the record to the agents that gave it up; None in old letters.
    """

    place: LetterId
    timestamp_ms: int
    origin: Origin | None
    agent: str
    sink: str
    error: str
    stack: str
    key: bytes | None
    value: bytes | None
    headers: Headers
    size_bytes: int
    is_whole: bool
    readers: str | None = None


def letters_of(run: Run) -> Iterator[Letter]:
    """Parse the letters in a run of records from the dead-letter topic."""
    every = run.headers or [None] * len(run)
    for index, (key, value) in enumerate(zip(run.keys, run.values, strict=True)):
        ours, original = split_headers(every[index] or [])
        yield Letter(
            LetterId(run.number, run.offsets[index]),
            run.kafka_timestamps[index],
            _origin(ours),
            ours.get(named.AGENT, ""),
            ours.get(named.SINK, ""),
            ours.get(named.ERROR, ""),
            ours.get(named.STACK, ours.get(named.ROWS, "")),
            key,
            value,
            original,
            len(key or b"") + len(value or b""),
            # Both kinds of letters lack these headers if the rest did not fit.
            named.STACK in ours or named.ROWS in ours,
            ours.get(named.READERS),
        )


def split_headers(headers: Headers) -> tuple[dict[str, str], Headers]:
    """Split headers into those of onceflow, by name, and those of the record.

    The record may have been a letter itself that somebody sent back with its headers. So only the
    last header of each name belongs to this letter.
    """
    ours: dict[str, str] = {}
    original: Headers = []
    for name, value in reversed(headers):
        if name in named.HEADERS and name not in ours:
            ours[name] = (value or b"").decode(errors="replace")
        else:
            original.append((name, value))
    original.reverse()
    return ours, original


def _origin(ours: dict[str, str]) -> Origin | None:
    number, offset = ours.get(named.PARTITION, ""), ours.get(named.OFFSET, "")
    stamp = ours.get(named.TIMESTAMP, "")
    if not ours.get(named.TOPIC) or not (_is_number(number) and _is_number(offset)):
        return None
    return Origin(
        ours[named.TOPIC],
        int(number),
        int(offset),
        int(stamp) if _is_number(stamp) else None,
    )


def _is_number(text: str) -> bool:
    return text.isascii() and text.isdigit()


def source_of(letter: Letter) -> Partition | None:
    """Return the partition that the letter's record came from."""
    origin = letter.origin
    return None if origin is None else Partition(origin.topic, origin.partition)


class Replayed(NamedTuple):
    """Note about a letter that was sent back: when, and by whom.

    ``offset`` is that of the copy; it is recorded only if the application has several versions.
    """

    unix_ms: int
    by: str
    offset: int | None = None


@dataclass(frozen=True)
class Routing:
    """Where the records in the dead-letter queue of version ``owner`` belong.

    `engine.clients.upgrade_lineage` has the rules. A record that failed in the active version goes
    to the version that is active now, and a record that failed in shadow mode only to its own
    standby.
    """

    family: Family
    owner: str

    @cached_property
    def obsolete(self) -> ObsoleteLetters:
        return ObsoleteLetters(self.family.bequest)

    @cached_property
    def is_shared(self) -> bool:
        """Whether other versions may read the replayed records."""
        family = self.family
        return len({self.owner, *family.former, *family.standbys()}) > 1

    def is_repair(self, letter: Letter) -> bool:
        """Return whether a record failed in shadow mode."""
        # Release c43723ae does not record the mode.
        return _says_shadow(letter) or not self.family.was_active(self.owner)

    def is_too_late(self, letter: Letter) -> bool:
        """Return whether a record failed in the shadow mode of a version that is now active."""
        return _says_shadow(letter) and self.owner == self.family.active

    def recipient(self, letter: Letter) -> str:
        """Return the id of the version that has to process the replayed record."""
        return self.owner if letter.sink or self.is_repair(letter) else self.family.active

    def address(self, letter: Letter) -> str:
        """Return the address in the header of the replayed record."""
        if _says_shadow(letter):
            return repair_id_in(self.owner, self.family.notes[self.owner])
        return self.recipient(letter)

    def is_read(self, letter: Letter, topic: str) -> bool:
        """Return whether the recipient of a record has read its topic."""
        return topic in self._topics[self.recipient(letter)]

    @cached_property
    def _topics(self) -> dict[str, dict[str, KnownTopic]]:
        return {name: known_topics(notes) for name, notes in self.family.notes.items()}

    def redirected(self, letter: Letter) -> Letter:
        """Return a letter from a repartition topic as if it came from the recipient's, if possible.

        Headers of onceflow name the topic that they are valid in, and cannot be moved.
        """
        origin = letter.origin
        topic = None if origin is None else self._counterparts.get(origin.topic)
        if origin is None or topic is None or self.recipient(letter) == self.owner:
            return letter
        ours = {name for name, _ in letter.headers if name.startswith("onceflow-")}
        if not letter.is_whole or letter.readers is None or ours - {"onceflow-replay-of"}:
            return letter
        readers = orjson.dumps([topic, *orjson.loads(letter.readers)[1:]]).decode()
        return replace(letter, origin=origin._replace(topic=topic), readers=readers)

    @cached_property
    def _counterparts(self) -> dict[str, str]:
        """The active version's repartition topics, by the owner's that they replace.

        There are none if the active version has computed a table: it has then repartitioned and
        processed the original itself, because dead letters do not name the upstream record.
        """
        active, notes = self.family.active, self.family.notes
        plan = plan_in(notes[active])
        if self.family.role(self.owner).other != active or plan is None or plan.computed:
            return {}
        old, new = self._repartition_topics(self.owner), self._repartition_topics(active)
        return {old[each]: new[each] for each in old.keys() & new.keys()}

    def _repartition_topics(self, version: str) -> dict[tuple[str, int], str]:
        """Return a version's repartition topics, by their name without its id and their size."""
        manifest, known = manifest_in(self.family.notes[version]), self._topics[version]
        return {
            (name.removeprefix(f"{version}-"), known[name].partition_count): name
            for name in (() if manifest is None else manifest.repartition_topics)
            if name in known
        }


def _says_shadow(letter: Letter) -> bool:
    return letter.origin is not None and named.is_shadow_failure(
        letter.origin.topic, letter.readers
    )


@dataclass(frozen=True, slots=True)
class LetterBox:
    """The dead letters of an application; ``app_id`` is the version whose code is at hand."""

    app_id: str
    config: ClientConfig
    topic: str
    topic_id: str | None
    partition_count: int
    replayed_topic: str
    has_notes: bool
    routing: Routing | None = None

    @property
    def shared(self) -> Routing | None:
        """The routing, if the application has several versions."""
        return self.routing if self.routing is not None and self.routing.is_shared else None

    def is_obsolete(self, letter: Letter) -> bool:
        """Return whether a reset has made the application process the original record again."""
        routing = self.routing
        if routing is None or not letter.agent:
            return False
        return routing.obsolete.has(routing.owner, self.topic_id or "", letter.place)

    def letters(self, start: LetterId | None, tell: Callable[[int, int], None]) -> Iterator[Letter]:
        """Yield letters, ordered by partition and offset. Blocks.

        With ``start``, the first letter, only its partition is read, and nothing if it is beyond
        the end. ``tell`` is called with the number of records read, and of offsets left.
        """
        read = 0
        for number in range(self.partition_count):
            if start is not None and number != start.number:
                continue
            first = LOG_START if start is None else start.offset
            try:
                for runs, reading in read_to_end(self.config, Partition(self.topic, number), first):
                    for run in runs:
                        yield from letters_of(run)
                    read += sum(map(len, runs))
                    tell(read, reading.left)
            except DataAtRisk:
                if start is None:
                    raise

    def notes(self) -> dict[LetterId, Replayed]:
        """Return the notes about letters that were sent back. Blocks."""
        found: dict[LetterId, Replayed] = {}
        if not self.has_notes:
            return found
        for runs, _ in read_to_end(self.config, Partition(self.replayed_topic, 0)):
            for run in runs:
                for key, value in zip(run.keys, run.values, strict=True):
                    topic_id, number, offset = orjson.loads(key or b"[null,0,0]")
                    if value is not None and is_same_topic(topic_id, self.topic_id or ""):
                        note = orjson.loads(value)
                        replay = Replayed(note["unix_ms"], note["by"], note.get("offset"))
                        found[LetterId(number, offset)] = replay
        return found

    def note_key(self, place: LetterId) -> bytes:
        return orjson.dumps([self.topic_id, place.number, place.offset])


async def open_letter_box(app: Any, version: str | None = None) -> LetterBox:
    """Find the dead letters of an application, or of another ``version`` of it."""
    runtime = runtime_of(app)
    family = await family_of(runtime, version or "")
    return await letter_box_of(runtime, family, version or app.conf.id)


async def letter_box_of(runtime: Runtime, family: Family, version: str) -> LetterBox:
    """Find the dead letters of one of the versions of an application."""
    topic = dead_letter_topic(version)
    replayed_topic = notes_topic(topic)
    found = await runtime.clients.admin.topics([topic, replayed_topic])
    letters = found.get(topic)
    return LetterBox(
        runtime.app.conf.id,
        runtime.clients.config,
        topic,
        None if letters is None else letters.topic_id,
        0 if letters is None else letters.partition_count,
        replayed_topic,
        replayed_topic in found,
        Routing(family, version),
    )


class Fate(StrEnum):
    """What happens to a late record."""

    LATE_TOPIC = "late_topic"
    """It goes to the table's late topic."""
    ONLY_COUNTED = "only_counted"
    """The table has no late topic: the record is counted in a metric, and changes nothing."""
    FIRES_AT_ONCE = "fires_at_once"
    """The record sets timers for a time that is over, so they fire at once."""


class LateFor(NamedTuple):
    """A table for which some letters are late."""

    table: str
    letters: int
    fate: Fate
    late_topic: str | None


class Late(NamedTuple):
    """The late letters, with the names of the tables, and the tables."""

    letters: Mapping[LetterId, tuple[str, ...]]
    tables: Sequence[LateFor]


async def find_late(app: Any, letters: Sequence[Letter], time_ms: int | None = None) -> Late:
    """Find out for which tables letters would be late if they were sent back now."""
    runtime = runtime_of(app)
    sources = {
        str(each.name): each
        for each in runtime.state_registry.sources()
        if each.follows_clock and not isinstance(each, VersionedTable)
    }
    if not sources or not letters:
        return Late({}, ())
    topology = topology_of(runtime)
    async with asking(runtime.clients.config) as (admin, offsets):
        known = await admin.partitions()
        read = [each for each in known if each.topic in topology.read_topics]
        committed, _ = await read_decided(offsets, app.conf.id, read, OFFSETS_S_MAX, ADMIN_S_MAX)
    # Records that an agent sends by itself have the present time.
    passing = {
        f"agent:{each.name}"
        for each in app.agents.values()
        if each.mentioned.has_derived_streams or each._sinks  # noqa: SLF001 - Faust has no other way
    }
    ways = [e for e in topology.edges if e.kind is not EdgeKind.SENDS or e.start in passing]
    partitions = Counter(each.topic for each in known)
    judge = _Judge(ways, sources, partitions, _clocks_of(committed))
    late = {
        each.place: judge.tables(
            each, _event_ms(each, runtime.topic_registry.times) if time_ms is None else time_ms
        )
        for each in letters
    }
    counts = Counter(name for names in late.values() for name in names)
    return Late(
        {place: names for place, names in late.items() if names},
        [_late_for(sources[name], count) for name, count in sorted(counts.items())],
    )


def _event_ms(letter: Letter, times: Mapping[str, TopicTime]) -> int | None:
    """Return the event time that a worker would give the record of a letter, if that is known."""
    origin = letter.origin
    if origin is None or origin.timestamp_ms is None:
        return None
    if origin.topic in times and not letter.is_whole:
        return None
    record = [origin.offset], [letter.key], [letter.value], [origin.timestamp_ms]
    run = Run(Partition(origin.topic, origin.partition), *record, [letter.headers], 0, 0)
    take_times(run, times)
    return None if run.untimed else run.event_times[0]


def _late_for(source: Any, letters: int) -> LateFor:
    if isinstance(source, Timers):
        return LateFor(source.name, letters, Fate.FIRES_AT_ONCE, None)
    fate = Fate.ONLY_COUNTED if source.late is None else Fate.LATE_TOPIC
    return LateFor(source.name, letters, fate, source.late)


def _clocks_of(committed: Mapping[Partition, Committed]) -> dict[Partition, int]:
    """Return the event time of each partition that has one, as the committed offsets have it."""
    found: dict[Partition, int] = {}
    for partition, at in committed.items():
        marker, _ = read_marker(at.metadata)
        if marker is not None and marker.clock is not None:
            found[partition] = marker.clock.clock_ms
    return found


@dataclass(frozen=True, slots=True)
class _Judge:
    """Finds the tables that a letter's record reaches, and the event time there."""

    ways: Sequence[Edge]
    sources: Mapping[str, Any]
    counts: Mapping[str, int]
    clocks: Mapping[Partition, int]

    def tables(self, letter: Letter, at_ms: int | None) -> tuple[str, ...]:
        """Return the names of the tables for which a letter with this event time is late."""
        origin = letter.origin
        if origin is None or at_ms is None:
            return ()
        agents = self._agents(letter)
        tables = {f"table:{name}": name for name in self.sources}
        found = reached(agents, self.ways)
        return tuple(
            name
            for node, name in sorted(tables.items())
            if node in found
            and at_ms < self._late_before_ms(name, self._number(node, agents, origin.partition))
        )

    def _agents(self, letter: Letter) -> list[str]:
        """Return the agents that get the record, as `take_readers` decides."""
        topic = "" if letter.origin is None else letter.origin.topic
        readers = {
            edge.end
            for edge in self.ways
            if edge.kind is EdgeKind.READS and edge.start == f"topic:{topic}"
        }
        named = orjson.loads(letter.readers or "[null]")[1:]
        return sorted(readers.intersection([f"agent:{name}" for name in named]) or readers)

    def _number(self, table: str, agents: Collection[str], number: int) -> int | None:
        """Return the record's partition in a table; None if its key determines the partition."""
        ways = [each for each in self.ways if each.start in agents]
        users = {each.start for each in ways if each.end == table and each.kind is EdgeKind.USES}
        regroups = any(e.kind is EdgeKind.REPARTITIONS and e.start in users for e in ways)
        return number if users and not regroups else None

    def _late_before_ms(self, name: str, number: int | None) -> float:
        """Return the time before which records are late for a table."""
        source = self.sources[name]
        count = self.counts.get(source.changelog_topic_name, 0)
        users = {e.start for e in self.ways if e.kind is EdgeKind.USES and e.end == f"table:{name}"}
        feeding = {e.start for e in self.ways if e.kind is EdgeKind.READS and e.end in users}
        slowest_ms: dict[int, int] = {}
        for partition, clock_ms in self.clocks.items():
            topic, at = partition
            if f"topic:{topic}" in feeding and self.counts[topic] == count:
                slowest_ms[at] = min(clock_ms, slowest_ms.get(at, clock_ms))
        clocks_ms = [at_ms for at, at_ms in slowest_ms.items() if number in {None, at}]
        return late_before_ms(source, max(clocks_ms)) if clocks_ms else float("-inf")


def late_before_ms(source: Any, clock_ms: int) -> float:
    """Return the time before which a record is late, for at least one of its windows."""
    if isinstance(source, Timers):
        return clock_ms
    if isinstance(source, WindowedAggregate):
        spec, closed_ms = source.spec, clock_ms - (source.spec.grace_ms or 0)
        if spec.gap_ms is not None:
            return closed_ms - spec.gap_ms
        return closed_by(closed_ms, spec.size_ms, spec.step_ms).until_ms
    return source.kind.window_type.late_before_ms(source.grace, clock_ms)
