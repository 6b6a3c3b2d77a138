"""Reads an application's dead-letter queue.

A *dead letter* is a copy of a failed record. onceflow adds headers that say where the record came
from and why it failed. A dead letter without these headers was written by another program. Such a
dead letter is listed, but cannot be replayed.

To *replay* a dead letter is to send its record to the original topic again. The same transaction
writes a *receipt*, which marks the dead letter as replayed. Receipts are kept forever in the
compacted topic ``<app>-dead-letter-replayed``. `dead_letter_receipts` describes its keys.
Committed offsets could not replace receipts: they cannot mark individual records, and they expire
after a week in an empty group.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import Any, NamedTuple

import orjson

from onceflow.decisions.recreated_topic_detection import RecordedTopicIdentity
from onceflow.engine.context.worker_context import dead_letter_topic_name
from onceflow.engine.failures import dead_letters as named
from onceflow.engine.failures.dead_letter_receipts import (
    encode_receipt_key,
    parse_receipts,
    receipt_topic_name,
)
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.cross_version_dead_letters import (
    ObsoleteDeadLetters,
    get_shadow_replay_id,
)
from onceflow.engine.metadata.store import MetadataRecords
from onceflow.engine.metadata.upgrade_records import find_manifest, find_standby_plan
from onceflow.engine.runtime.runtime import EngineRuntime, get_runtime
from onceflow.errors import DataAtRisk
from onceflow.ids import Partition
from onceflow.kafka.changelog_reader import LOG_START, read_to_end
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.records import Headers, RecordRun
from onceflow.operate.topic_headers import readdress_header
from onceflow.operate.upgrade_version_history import AppVersionFamily, read_version_family


class DeadLetterId(NamedTuple):
    """The position of a record in the dead-letter topic, formatted as ``partition:offset``."""

    number: int
    offset: int

    def __str__(self) -> str:
        return f"{self.number}:{self.offset}"


class FailedRecordOrigin(NamedTuple):
    """The position of the failed record in its input topic, and its timestamp if known."""

    topic: str
    partition: int
    offset: int
    timestamp_ms: int | None


@dataclass(frozen=True, slots=True)
class DeadLetter:
    """A record of the dead-letter topic, with onceflow's headers parsed.

    It holds either an input record on which an agent failed, or rows that a sink rejected.

    Attributes:
        origin: where the failed record came from; None if another program wrote the dead letter.
        agent: the name of the agent that failed; empty if a sink rejected rows.
        sink: the name of the sink that rejected rows; empty if an agent failed.
        error, stack: the error and its stack trace. If a sink rejected rows, ``stack`` has those
            rows as text.
        is_whole: False if the failed record was too large to copy, so that only its origin is
            known.
        readers: a header value that names the agents that failed on the record. Only these agents
            receive the replayed record. It is None if the dead letter lacks that header.
    """

    place: DeadLetterId
    timestamp_ms: int
    origin: FailedRecordOrigin | None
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
    log_offset: int | None = None
    """The record's offset in Kafka, if ``origin`` has its position in a sorted topic."""

    @property
    def failed_readers(self) -> frozenset[str]:
        """The names of the agents that failed, or that of the sink."""
        agents = named.list_named_agents(self.origin.topic, self.readers) if self.origin else ()
        return frozenset(agents or [self.agent or self.sink])


def parse_dead_letters(run: RecordRun) -> Iterator[DeadLetter]:
    """Parse polled records of the dead-letter topic into `DeadLetter` objects."""
    all_headers = run.headers or [None] * len(run)
    for index, (key, value) in enumerate(zip(run.keys, run.values, strict=True)):
        own_headers, original = named.split_dead_letter_headers(all_headers[index] or [])
        yield DeadLetter(
            DeadLetterId(run.number, run.offsets[index]),
            run.kafka_timestamps[index],
            _parse_origin_headers(own_headers),
            own_headers.get(named.AGENT, ""),
            own_headers.get(named.SINK, ""),
            own_headers.get(named.ERROR, ""),
            own_headers.get(named.STACK, own_headers.get(named.ROWS, "")),
            key,
            value,
            original,
            len(key or b"") + len(value or b""),
            # Both kinds of dead letter lack these headers if the contents did not fit.
            named.STACK in own_headers or named.ROWS in own_headers,
            own_headers.get(named.READERS),
            int(text) if (text := own_headers.get(named.LOG_OFFSET, "")).isdecimal() else None,
        )


def _parse_origin_headers(own_headers: dict[str, str]) -> FailedRecordOrigin | None:
    number, offset = own_headers.get(named.PARTITION, ""), own_headers.get(named.OFFSET, "")
    timestamp = own_headers.get(named.TIMESTAMP, "")
    if not own_headers.get(named.TOPIC) or not (_is_number(number) and _is_number(offset)):
        return None
    return FailedRecordOrigin(
        own_headers[named.TOPIC],
        int(number),
        int(offset),
        int(timestamp) if _is_number(timestamp) else None,
    )


def _is_number(text: str) -> bool:
    return text.isascii() and text.isdigit()


def get_source_partition(dead_letter: DeadLetter) -> Partition | None:
    """Return the partition that the failed record came from, or None if it is unknown."""
    origin = dead_letter.origin
    return None if origin is None else Partition(origin.topic, origin.partition)


class RedriveReceipt(NamedTuple):
    """A stored note of when a dead letter was replayed, and by whom.

    ``offset`` and ``partition`` locate the replayed copy of the record. They are stored only if the
    application has several versions, as in a blue/green upgrade. Releases up to 0.5.0 store no
    ``partition``, and use that of the original.
    """

    unix_ms: int
    by: str
    offset: int | None = None
    partition: int | None = None


@dataclass(frozen=True)
class RedriveVersionRouter:
    """Decides which version of a blue/green upgrade receives a replayed dead letter.

    ``owner`` is the version in which the record failed. A replayed record normally goes to the
    active version. It goes back to ``owner`` in two cases:

    - The record failed in shadow mode, where output is suppressed.
    - The dead letter comes from a sink.

    See `engine.metadata.cross_version_dead_letters`.
    """

    family: AppVersionFamily
    owner: str

    @cached_property
    def obsolete_dead_letters(self) -> ObsoleteDeadLetters:
        return ObsoleteDeadLetters(self.family.inherited_metadata)

    @cached_property
    def is_shared(self) -> bool:
        """Whether blue/green upgrades have given the application more than one version.

        Former versions count too. With several versions, a replayed record must be addressed to
        one of them. Otherwise the wrong version could process it.
        """
        family = self.family
        return len({self.owner, *family.former, *family.list_standbys()}) > 1

    def failed_in_shadow_mode(self, dead_letter: DeadLetter) -> bool:
        """Return whether a record failed in shadow mode, in which output is suppressed."""
        # Release 0.1.3 does not record the mode.
        return _is_marked_as_shadow_failure(dead_letter) or not self.family.was_active(self.owner)

    def is_stale_shadow_failure(self, dead_letter: DeadLetter) -> bool:
        """Return whether a record failed in shadow mode, in a version that is now active.

        Such a record needs no replay. In a blue/green upgrade, a version in shadow mode emits no
        output. The record's output came from the other version, which was active at the time.
        """
        return _is_marked_as_shadow_failure(dead_letter) and self.owner == self.family.active

    def get_recipient_version(self, dead_letter: DeadLetter) -> str:
        """Return the id of the application version that must process a replayed dead letter.

        This is normally the active version. If the record failed in a sink or in shadow mode, it
        goes back to ``owner``, the version in which it failed.
        """
        return (
            self.owner
            if dead_letter.sink or self.failed_in_shadow_mode(dead_letter)
            else self.family.active
        )

    def get_recipient_header_id(self, dead_letter: DeadLetter) -> str:
        """Return the id that addresses a replayed dead letter to one application version.

        The id goes into a header of the replayed record. It is normally the id of the version
        that must process the record. But if the dead letter's own headers say that it was
        written in shadow mode, the id comes from `get_shadow_replay_id`.
        """
        if _is_marked_as_shadow_failure(dead_letter):
            return get_shadow_replay_id(self.owner, self.family.notes[self.owner])
        return self.get_recipient_version(dead_letter)

    def is_topic_read_by_recipient(self, dead_letter: DeadLetter, topic: str) -> bool:
        """Return whether the version that would reprocess a dead letter has ever read ``topic``."""
        return topic in self._topics_by_version[self.get_recipient_version(dead_letter)]

    @cached_property
    def _topics_by_version(self) -> dict[str, dict[str, RecordedTopicIdentity]]:
        return {name: metadata.scan(kinds.TOPIC) for name, metadata in self.family.notes.items()}

    def redirect_to_recipient(self, dead_letter: DeadLetter) -> DeadLetter:
        """Return the dead letter with ``origin`` set to the topic to replay it into.

        In a blue/green upgrade, each version has its own repartition topics. A record may have
        failed in one version's repartition topic, but must now be processed by the active version.
        The result is then a copy whose ``origin`` is the active version's matching topic.

        The dead letter is returned unchanged if it needs no redirection, or cannot be redirected.
        """
        origin = dead_letter.origin
        topic = None if origin is None else self.repartition_topic_map.get(origin.topic)
        if origin is None or topic is None or self.get_recipient_version(dead_letter) == self.owner:
            return dead_letter
        if not dead_letter.is_whole or dead_letter.readers is None:
            return dead_letter
        move = partial(readdress_header, topic=origin.topic, target=topic)
        return replace(
            dead_letter,
            origin=origin._replace(topic=topic),
            headers=[(name, value and move(name, value)) for name, value in dead_letter.headers],
            readers=move(named.READERS, dead_letter.readers.encode()).decode(),
        )

    @cached_property
    def repartition_topic_map(self) -> dict[str, str]:
        """Maps the old version's repartition topics to those of the active version.

        A record may fail in the old version (``owner``), and be replayed after a blue/green
        upgrade has replaced that version. If the record came from a repartition topic, this map
        gives the topic in which to replay it.

        The map is empty unless the active version is the direct successor of ``owner``.
        """
        active, metadata = self.family.active, self.family.notes
        if self.family.get_role(self.owner).other != active:
            return {}
        return map_repartition_topics(self.owner, active, metadata)


def map_repartition_topics(
    old: str, new: str, metadata: Mapping[str, MetadataRecords]
) -> dict[str, str]:
    """Return the topics in which version ``new`` takes over the dead letters of version ``old``.

    A version that has rebuilt a table takes over none. It has already processed the failed records,
    because these dead letters do not identify the original input record.
    """
    plan = find_standby_plan(metadata[new])
    if plan is None or plan.computed:
        return {}
    before, now = (_index_repartition_topics(each, metadata[each]) for each in (old, new))
    return {before[each]: now[each] for each in before.keys() & now.keys()}


def _index_repartition_topics(
    version: str, metadata: MetadataRecords
) -> dict[tuple[str, int], str]:
    """Return a version's repartition topics, by their unprefixed names and partition counts."""
    manifest, known = find_manifest(metadata), metadata.scan(kinds.TOPIC)
    return {
        (name.removeprefix(f"{version}-"), known[name].partition_count): name
        for name in (() if manifest is None else manifest.repartition_topics)
        if name in known
    }


def _is_marked_as_shadow_failure(dead_letter: DeadLetter) -> bool:
    return dead_letter.origin is not None and named.is_shadow_dead_letter(
        dead_letter.origin.topic, dead_letter.readers
    )


@dataclass(frozen=True, slots=True)
class DeadLetterQueue:
    """Reads an application's dead-letter topic, and the receipts of replayed records.

    A receipt is a record in a second topic that marks a dead letter as replayed.

    ``app_id`` is the id of the application whose code this process has imported. The queue need
    not belong to that application: with blue/green upgrades, each version has its own queue,
    and a command can open any of them.
    """

    app_id: str
    config: ClientConfig
    topic: str
    topic_id: str | None
    partition_count: int
    replayed_topic: str
    has_notes: bool
    routing: RedriveVersionRouter | None = None

    @property
    def shared_routing(self) -> RedriveVersionRouter | None:
        """The router that decides which application version receives a replayed dead letter.

        It is None if the application has only one version, so that no routing is needed.
        """
        return self.routing if self.routing is not None and self.routing.is_shared else None

    def is_reprocessed_by_reset(self, dead_letter: DeadLetter) -> bool:
        """Return whether ``onceflow reset`` has rewound the input to before the failed record.

        The application then processes the original record again, so replaying the dead letter
        would duplicate it.
        """
        routing = self.routing
        if routing is None or not dead_letter.agent:
            return False
        return routing.obsolete_dead_letters.is_obsolete(
            routing.owner, self.topic_id or "", dead_letter.place
        )

    def read_dead_letters(
        self, start: DeadLetterId | None, on_progress: Callable[[int, int], None]
    ) -> Iterator[DeadLetter]:
        """Yield the dead letters, ordered by partition and offset, with blocking I/O.

        ``start`` limits the read to one partition, from one offset on. ``on_progress`` receives the
        number of records read and the number of offsets left.
        """
        read = 0
        for number in range(self.partition_count):
            if start is not None and number != start.number:
                continue
            first = LOG_START if start is None else start.offset
            try:
                for runs, reading in read_to_end(self.config, Partition(self.topic, number), first):
                    for run in runs:
                        yield from parse_dead_letters(run)
                    read += sum(map(len, runs))
                    on_progress(read, reading.left)
            except DataAtRisk:
                # A start offset beyond the partition's end yields nothing.
                if start is None:
                    raise

    def read_receipts(self) -> dict[DeadLetterId, RedriveReceipt]:
        """Return a receipt for each dead letter that has been replayed from the DLQ.

        A receipt says when the dead letter was replayed, and by whom. This call does blocking
        I/O.
        """
        return self.read_receipts_and_discards()[0]

    def read_receipts_and_discards(
        self,
    ) -> tuple[dict[DeadLetterId, RedriveReceipt], dict[DeadLetterId, RedriveReceipt]]:
        """Return `read_receipts`, and the same for the dead letters that were discarded."""
        receipts, discards = (
            dict[DeadLetterId, RedriveReceipt](),
            dict[DeadLetterId, RedriveReceipt](),
        )
        polls = (
            read_to_end(self.config, Partition(self.replayed_topic, 0)) if self.has_notes else ()
        )
        for run in (run for runs, _ in polls for run in runs):
            for place, is_discard, value in parse_receipts(self.topic_id or "", run):
                found = discards if is_discard else receipts
                if value is None:  # A restore has undone the replay.
                    found.pop(DeadLetterId(*place), None)
                else:
                    fields = orjson.loads(value)
                    found[DeadLetterId(*place)] = RedriveReceipt(
                        fields["unix_ms"],
                        fields["by"],
                        fields.get("offset"),
                        fields.get("partition"),
                    )
        return receipts, discards

    def build_receipt_key(self, dead_letter_id: DeadLetterId, *, is_discard: bool = False) -> bytes:
        return encode_receipt_key(self.topic_id, dead_letter_id, is_discard=is_discard)


async def open_dead_letter_queue(app: Any, version: str | None = None) -> DeadLetterQueue:
    """Return an application's dead-letter queue.

    ``version`` selects the queue of another version in a blue/green upgrade.
    """
    runtime = get_runtime(app)
    family = await read_version_family(runtime, version or "")
    return await open_dlq_of_version(runtime, family, version or app.conf.id)


async def open_dlq_of_version(
    runtime: EngineRuntime, family: AppVersionFamily, version: str
) -> DeadLetterQueue:
    """Look up the dead-letter queue of one version of an application."""
    topic = dead_letter_topic_name(version)
    replayed_topic = receipt_topic_name(topic)
    found = await runtime.clients.admin.describe_topics([topic, replayed_topic])
    description = found.get(topic)
    return DeadLetterQueue(
        runtime.app.conf.id,
        runtime.clients.config,
        topic,
        None if description is None else description.topic_id,
        0 if description is None else description.partition_count,
        replayed_topic,
        replayed_topic in found,
        RedriveVersionRouter(family, version),
    )
