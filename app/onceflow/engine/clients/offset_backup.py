"""Keeps an application's positions in a topic, for when Kafka has deleted its committed offsets.

`decisions.commit.marker` says when a position is written and what it proves. The transaction that
commits offsets writes their positions, so that both always agree. The topic is read only where a
committed offset is missing (at an application's first start, for a new partition, and after Kafka
deleted offsets) and where tables follow a topic. If the topic cannot be created or written, a
warning is logged and the application works without it.

A position also says how late the data of its partition is, as a marker has no room for that.
Without it a worker that is started after an hour would take a live topic for a past one.

The topic also has notes. Some help workers to find rows: the addresses of each worker, written with
each of its claims, and the names of tables whose rows lie elsewhere than their keys would. Others
say which topics the application has used, see `decisions.topic_identity`, which agents are paused,
or how typed keys are written. A note has the form of a position in a topic that cannot exist, so
that earlier versions pass over it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import orjson

from onceflow.decisions.commit.marker import CommittedOffset, KeptPosition, recall
from onceflow.decisions.rescale import Growth
from onceflow.decisions.topic_identity import KnownTopic
from onceflow.engine.clients.context import positions_topic
from onceflow.engine.clients.rescale_state import GROWTH_PARTITION, read_growth
from onceflow.engine.clients.state_provenance import first_offset_note
from onceflow.engine.clients.topic_creation import Declarations, TopicPlan, loses_rows
from onceflow.environment import env
from onceflow.errors import ConfigError, Unreachable
from onceflow.ids import Partition, is_same_topic
from onceflow.kafka.changelog_reader import LOG_START
from onceflow.kafka.offsets import Pending
from onceflow.kafka.records import Run
from onceflow.limits import ADMIN_AGAIN_S, OFFSETS_S_MAX, RESTORE_POLL_RECORDS, RESTORE_POLL_S
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.decisions.commit.effects import PositionToCommit
    from onceflow.engine.clients.kafka_clients import Clients

log = EventLogger(__name__)

POSITIONS_LOOK_S = 30.0
"""How often idle partitions are detected, and the positions of the others written: a record for
each. If a worker is killed after two intervals without records, all its positions are known."""

OFFSETS_RENEWED_S = 3_600.0
"""After so long without a commit all offsets are committed again. With Kafka's consumer protocol
their age counts from the last commit, and old ones are deleted when their worker leaves."""

_OPEN_S = 1.0
"""A transaction that stays open for longer is mostly that of a worker that has died."""

_ASKED_MAX = 50
"""How often brokers are asked for a topic that they do not know: for some seconds."""

POSITIONS_PLAN = TopicPlan(
    1,
    None,
    {
        "cleanup.policy": "compact",
        "message.timestamp.type": "LogAppendTime",
        "segment.ms": "14400000",
    },
    is_internal=True,
)
"""One partition, so that all readers see the records of a partition in the same order. Segments of
four hours, so that outdated records are compacted away and the topic is read in a moment."""


class PositionRecord(NamedTuple):
    """A record of the topic."""

    key: bytes
    value: bytes


def record_of(partition: Partition, position: KeptPosition) -> PositionRecord:
    """Return the record that keeps a position."""
    value: dict[str, Any] = {
        "topic_id": position.topic_id,
        "offset": position.offset,
        "marker": position.metadata,
        "is_last": position.is_last,
    }
    if position.tables is not None:
        value["tables"] = position.tables
    if position.delay_ms is not None:
        value["delay_ms"] = position.delay_ms
    return PositionRecord(orjson.dumps([partition.topic, partition.number]), orjson.dumps(value))


def fold_positions(kept: dict[Partition, KeptPosition], run: Run) -> None:
    """Apply records of the topic to the known positions."""
    for key, value in zip(run.keys, run.values, strict=True):
        if key is None:
            continue
        partition = Partition(*orjson.loads(key))
        if partition.topic == run.partition.topic:
            continue  # Written by a reset of an earlier version that took a witness for an input.
        if value is None:
            kept.pop(partition, None)
            continue
        at = orjson.loads(value)
        tables = None if at.get("tables") is None else tuple(at["tables"])
        kept.pop(partition, None)  # The latest record comes last.
        kept[partition] = KeptPosition(
            at["topic_id"],
            at["offset"],
            at["marker"],
            at["is_last"],
            tables,
            at.get("delay_ms"),
        )


_WORKER = "worker "
_TABLE = "table "
_TOPIC = "topic "
_KEYS = "typed keys"
_PAUSED = "paused "
"""Beginnings of the names of notes. No topic has a blank in its name."""

_REVISION = 1
"""In a worker's note, in the place of an offset: the worker follows the note about typed keys.
Among the releases that write 0, only c43723ae lists its tables."""


class WorkerPlace(NamedTuple):
    """Where a worker is reached.

    Attributes:
        name: the name that its data directory keeps.
        incarnation: that its markers name.
        url: of its HTTP server; "" if it has none.
        web_url: of the web server for the views of the app.
        tables: the changelogs that it writes to; None for a worker of an earlier version.
    """

    name: str
    incarnation: str
    url: str
    web_url: str
    tables: tuple[str, ...] | None = None


def note_of_worker(place: WorkerPlace) -> PositionRecord:
    """Return the record with the addresses of a worker. It replaces that of its earlier starts."""
    addresses = f"{place.url} {place.web_url}"
    note = KeptPosition(place.incarnation, _REVISION, addresses, is_last=False, tables=place.tables)
    return record_of(Partition(_WORKER + place.name, 0), note)


class LastWorker(NamedTuple):
    """The worker that last claimed partitions, and whether its release always quotes typed keys."""

    name: str
    writes_quotes: bool


def last_worker(kept: Mapping[Partition, KeptPosition]) -> LastWorker | None:
    """Pick the latest note of a worker out of what the topic has."""
    found = None
    for (name, _), at in kept.items():
        if name.startswith(_WORKER):
            writes_quotes = at.tables is not None and at.offset < _REVISION
            found = LastWorker(name.removeprefix(_WORKER), writes_quotes)
    return found


class KeysNote(NamedTuple):
    """How an application writes and reads typed keys; see `key_forms`.

    Attributes:
        is_quoted: whether their text has JSON's quotes.
        is_inherited: whether the application has run on a release that wrote no such note.
    """

    is_quoted: bool
    is_inherited: bool


def note_of_keys(note: KeysNote) -> PositionRecord:
    """Return the record that keeps the form of an application's typed keys."""
    form = "quoted" if note.is_quoted else "plain"
    at = KeptPosition(form, int(note.is_inherited), "", is_last=False)
    return record_of(Partition(_KEYS, 0), at)


def keys_note(kept: Mapping[Partition, KeptPosition]) -> KeysNote | None:
    """Pick the note about typed keys out of what the topic has."""
    at = kept.get(Partition(_KEYS, 0))
    return None if at is None else KeysNote(at.topic_id == "quoted", bool(at.offset))


def note_of_table(name: str) -> PositionRecord:
    """Return the record that says that rows of a table lie elsewhere than their keys would."""
    return record_of(Partition(_TABLE + name, 0), KeptPosition("", 0, "", is_last=False))


def note_of_topic(name: str, topic: KnownTopic) -> PositionRecord:
    """Return the record that says which topic the application uses under a name."""
    note = KeptPosition(topic.topic_id, topic.partition_count, "", is_last=False)
    return record_of(Partition(_TOPIC + name, 0), note)


def note_of_pause(agent: str, by: str) -> PositionRecord:
    """Return the record that pauses an agent; without its value it lets the agent go on."""
    return record_of(Partition(_PAUSED + agent, 0), KeptPosition(by, 0, "", is_last=False))


def paused_in(kept: Mapping[Partition, KeptPosition]) -> frozenset[str]:
    """Return the names of the paused agents."""
    return frozenset(name.removeprefix(_PAUSED) for name, _ in kept if name.startswith(_PAUSED))


def known_topics(kept: Mapping[Partition, KeptPosition]) -> dict[str, KnownTopic]:
    """Pick the notes about topics out of what the topic has."""
    return {
        name.removeprefix(_TOPIC): KnownTopic(at.topic_id, at.offset)
        for (name, _), at in kept.items()
        if name.startswith(_TOPIC)
    }


def no_note_of_topic(name: str) -> tuple[bytes, None]:
    """Return the record that removes such a note, so that the next claim writes it anew."""
    return note_of_topic(name, KnownTopic("", 0)).key, None


class Directory(NamedTuple):
    """What helps to find rows."""

    workers: Mapping[str, WorkerPlace]
    scattered: frozenset[str]

    @classmethod
    def of(cls, kept: Mapping[Partition, KeptPosition]) -> Directory:
        """Pick the notes out of what the topic has."""
        places = [
            WorkerPlace(
                name.removeprefix(_WORKER), at.topic_id, *at.metadata.split(" "), tables=at.tables
            )
            for (name, _), at in kept.items()
            if name.startswith(_WORKER)
        ]
        tables = (name for name, _ in kept if name.startswith(_TABLE))
        return cls(
            {each.incarnation: each for each in places},
            frozenset(name.removeprefix(_TABLE) for name in tables),
        )


class Positions:
    """Keeps the positions of one application (if ``is_kept``), and recalls them."""

    def __init__(self, app_id: str, clients: Clients, declarations: Declarations) -> None:
        self.topic = positions_topic(app_id)
        self._app_id = app_id
        self._clients = clients
        self._declarations = declarations
        self.is_kept = self._is_refused = False
        self._topic_ids: dict[str, str] = {}
        self._read: tuple[int, dict[Partition, KeptPosition]] = (LOG_START, {})
        self._recalled: set[Partition] = set()
        self.topics: Mapping[str, KnownTopic] = {}
        """Those that the application uses, as they are."""
        self.keys_note: KeysNote | None = None
        """The form of typed keys, to be noted with a claim."""
        self.first_offsets: dict[Partition, int | None] = {}
        """Where partitions begin that this worker is the first to claim; None for the others."""
        self.report: PositionRecord | None = None
        """How far this worker is, to be noted with the present transaction."""
        self._told = self._telling = frozenset[PositionRecord]()
        """Notes that the topic has already, and those of the present transaction."""
        self._looked_s = self._renewed_s = env.monotonic()

    @property
    def has_read(self) -> bool:
        return self._read[0] != LOG_START

    @property
    def seen(self) -> Mapping[Partition, KeptPosition]:
        """What the topic has, as far as this process has read it."""
        return self._read[1]

    @property
    def known_topics(self) -> dict[str, KnownTopic]:
        """The topics that the application used, as this process has read it."""
        return known_topics(self._read[1])

    @property
    def paused(self) -> frozenset[str]:
        """The agents that somebody has paused, as this process has read it."""
        return paused_in(self._read[1])

    @property
    def end(self) -> int:
        """Where the topic ended when it was last read."""
        return max(0, self._read[0])

    async def declare(self) -> None:
        """Create the topic, or log why positions are not kept."""
        problem = await self._problem()
        was_refused = self._is_refused
        self.is_kept, self._is_refused = problem is None, problem is not None
        if problem is not None and not was_refused:
            log.warning(
                LogEvent.POSITIONS_NOT_KEPT,
                topic=self.topic,
                error=problem,
                meaning="there is no offset backup: if Kafka expires the committed offsets, some "
                "days after the last worker stops, the application cannot recover its position",
                action="run 'onceflow topology MODULE:APP --resources' to see the topic and the "
                "ACLs that it requires",
            )

    async def _problem(self) -> str | None:
        """Return why positions cannot be kept, or None."""
        declarations, admin = self._declarations, self._clients.admin
        declarations.plans[self.topic] = POSITIONS_PLAN
        try:
            await declarations.require([self.topic])
            if not (await admin.topics([self.topic]))[self.topic].is_writable:
                return "the WRITE ACL on the topic is missing"
        except ConfigError as error:
            return str(error)
        configs = await self._clients.features.topic_configs([self.topic])
        if loses_rows(configs.get(self.topic, {})):
            return "the topic deletes records by age or size: set its cleanup.policy to compact"
        return None

    async def growth(self) -> Growth | None:
        """Return how the application's partitions grew last; None if they never did."""
        found = (await self._clients.admin.topics([self.topic])).get(self.topic)
        if found is None or found.partition_count <= GROWTH_PARTITION:
            return None
        return await asyncio.to_thread(read_growth, self._clients.open_reader, self.topic)

    async def subscribed(self, topics: Iterable[str]) -> None:
        self._topic_ids.update(await self._ids_of(set(topics)))

    async def _ids_of(self, topics: set[str]) -> dict[str, str]:
        """Return the ids of existing topics; raise Unreachable if the brokers do not know one."""
        for _ in range(_ASKED_MAX):
            found = await self._clients.admin.topics(topics)
            if found.keys() >= topics:
                return {name: each.topic_id for name, each in found.items()}
            # The broker has just started, or the topic was just created.
            await asyncio.sleep(ADMIN_AGAIN_S)
        raise Unreachable(
            f"The brokers no longer report all of these topics: {', '.join(sorted(topics))}. No "
            "records were processed. Check whether the topics are being deleted"
        )

    def is_look_due(self) -> bool:
        """Return whether idle partitions are to be detected now; true once per interval."""
        is_due = self.is_kept and env.monotonic() - self._looked_s > POSITIONS_LOOK_S
        if is_due:
            self._looked_s = env.monotonic()
        return is_due

    def is_renewal_due(self) -> bool:
        """Return whether offsets must be committed again, before Kafka deletes them."""
        return env.monotonic() - self._renewed_s > OFFSETS_RENEWED_S

    def records(
        self,
        offsets: Mapping[Partition, PositionToCommit],
        tables_of: Callable[[Partition], tuple[str, ...]],
        delay_of: Callable[[Partition], int | None],
    ) -> Iterator[PositionRecord]:
        """Yield the records that a transaction with these offsets writes into the topic."""
        self._renewed_s = env.monotonic()
        if not self.is_kept:
            return
        for partition, at in offsets.items():
            if at.kept is not None:
                position = KeptPosition(
                    self._topic_ids[partition.topic],
                    at.offset,
                    at.metadata,
                    at.kept.is_last,
                    tables_of(partition),
                    delay_of(partition),
                )
                yield record_of(partition, position)
                if self.first_offsets.get(partition) == at.offset:
                    yield record_of(*first_offset_note(partition, at.offset))

    def notes(
        self, scattered: Iterable[str], place: WorkerPlace | None
    ) -> Iterator[PositionRecord]:
        """Yield the notes that a transaction writes."""
        if not self.is_kept:
            return
        due = {*map(note_of_table, scattered)}
        if self.report is not None:
            yield self.report
        if place is not None:
            yield note_of_worker(place)
            if self.keys_note not in {None, keys_note(self._read[1])}:
                due.add(note_of_keys(cast("KeysNote", self.keys_note)))
            known = self.known_topics
            due |= {note_of_topic(*each) for each in self.topics.items() - known.items()}
        self._telling = frozenset(due - self._told)
        yield from sorted(self._telling)

    def committed(self) -> None:
        """Remember that the notes of the last transaction are committed."""
        self._told |= self._telling

    async def recall(self, missing: frozenset[Partition]) -> dict[Partition, CommittedOffset]:
        """Return the committed offsets that Kafka has deleted, of partitions for which it has none.

        Partitions that were never claimed are left out. `decisions.commit.marker` says which data
        of the others may be missing.

        Raises:
            Pending: an open transaction holds the records back.
        """
        admin = self._clients.admin
        if self._is_refused:
            return {}  # Without the right to write to the topic, it may be outdated.
        try:
            exists = self.is_kept or self.topic in await admin.topics([self.topic])
        except ConfigError:
            exists = False  # This is a command with fewer rights than workers.
        if not exists:
            return {}
        kept = await self._kept(missing)
        found = recall(kept, await self._ids_of({each.topic for each in kept}))
        if found.keys() - self._recalled:
            self._recalled |= found.keys()
            log.warning(
                LogEvent.POSITIONS_RECALLED,
                partitions={f"{p.topic}-{p.number}": at.offset for p, at in found.items()},
                topic=self.topic,
                meaning="Kafka has deleted these committed offsets, so they were restored from "
                "the offset backup. null means that the backup has no exact offset for that "
                "partition. To start from scratch instead, use 'onceflow reset'",
            )
        return found

    async def last(self, partitions: frozenset[Partition]) -> dict[Partition, KeptPosition]:
        """Return the last kept positions of these partitions, as far as there are any."""
        if not self.is_kept:
            return {}
        return {
            partition: at
            for partition, at in (await self._kept(partitions)).items()
            if is_same_topic(at.topic_id, self._topic_ids[partition.topic])
        }

    async def read_notes(self) -> Mapping[Partition, KeptPosition]:
        """Return all that the topic has at this moment; it has to exist. Raises as `last`."""
        await self._kept(frozenset())
        return self._read[1]

    async def read_ended_notes(self) -> Mapping[Partition, KeptPosition]:
        """Return the same, without what lies behind the transaction of a worker that has died."""
        partition = Partition(self.topic, 0)
        while True:
            position, kept, is_complete = await asyncio.to_thread(self._read_on, None, *self._read)
            self._read = position, kept
            if is_complete:
                return kept
            # A slow broker is silent too. Notes that are missing would change the version's role.
            stable = await self._clients.admin.last_stable_offsets([partition])
            if position >= stable[partition]:
                return kept

    async def directory(self) -> Directory:
        """Return the notes that the topic has at this moment; raises as `last`."""
        return Directory.of(await self.read_notes() if self.is_kept else self._read[1])

    async def _kept(self, partitions: frozenset[Partition]) -> dict[Partition, KeptPosition]:
        """Read the topic to its end; return what it has of these partitions."""
        reading = asyncio.to_thread(self._read_on, partitions, *self._read)
        if self._app_id == self._clients.config.group:
            reading = self._clients.forgotten.unblocking(reading, Partition(self.topic, 0))
        position, kept, _ = await reading
        self._read = position, kept
        return {each: kept[each] for each in partitions & kept.keys()}

    def _read_on(
        self,
        missing: frozenset[Partition] | None,
        position: int,
        known: dict[Partition, KeptPosition],
    ) -> tuple[int, dict[Partition, KeptPosition], bool]:
        """Read the topic from ``position`` to its present end. Blocks: use a thread.

        With ``missing`` None, it stops early if nothing arrives. Returns the new position, the
        notes, and whether the end was reached.
        """
        partition, kept = Partition(self.topic, 0), dict(known)
        reader = self._clients.open_reader({partition: position})
        try:
            heard_s = env.monotonic()
            while left := reader.remaining():
                for run in reader.poll(RESTORE_POLL_RECORDS, RESTORE_POLL_S):
                    fold_positions(kept, run)
                if reader.remaining() < left:
                    heard_s = env.monotonic()
                elif missing is None and env.monotonic() - heard_s > _OPEN_S:
                    break
                elif env.monotonic() - heard_s > OFFSETS_S_MAX:
                    raise Pending(self._app_id, missing or frozenset(), OFFSETS_S_MAX)
            return reader.position(partition), kept, not reader.remaining()
        finally:
            reader.close()
