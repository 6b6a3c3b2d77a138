"""Sends dead letters back to the partitions that their records came from, each letter once.

Letters are sent in batches. Each batch is one Kafka transaction with the records and one note per
letter. All replays of an application share a transactional id. A new replay takes it over, which
aborts the open transaction of an earlier one. After that, the committed notes are right: a letter
with a note was sent back, a letter without one was not. So a replay may be killed at any moment and
started again. If two run at once, the later one ends the earlier one, and nothing is sent twice.

A record keeps its key, value, headers, partition and, unless another one is asked for, its
time. It comes after the records that followed it in the meantime. It gets two more headers. One
names the letter. The other names the application and the agents that gave the record up, so that
other readers of the same topic do not get it again. A third one has its time, if that is another
one or so old that the topic would delete the record before it is read.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from enum import StrEnum
from itertools import accumulate
from typing import Any, NamedTuple

import orjson

from onceflow.decisions.upgrade.cutover import Stage
from onceflow.engine.adapter.faust_settings import replication_factor
from onceflow.engine.clients.kafka_clients import transactional_id
from onceflow.engine.clients.topic_creation import oldest_ms_of
from onceflow.engine.clients.upgrade_role import role_in
from onceflow.engine.execution.timestamp_propagation import HeaderTime, resent, without_time
from onceflow.engine.failures.dead_letters import READERS, addressed
from onceflow.errors import ConfigError, DataAtRisk, TopologyError
from onceflow.ids import Partition
from onceflow.kafka.admin import Admin
from onceflow.kafka.changelog_reader import read_to_end
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.producer import Outgoing, ToolWriter
from onceflow.limits import REPLAY_BYTES_MAX, REPLAY_LETTERS_MAX
from onceflow.operate.dlq.dead_letters import Letter, LetterBox, LetterId, Replayed, source_of
from onceflow.operate.lag import read_positions
from onceflow.operate.upgrade_lineage import Family

REPLAY_HEADER = "onceflow-replay-of"
"""Header of a record that was sent back. It names the letter: ``topic/partition/offset``."""


class Readiness(StrEnum):
    """Whether a selected letter can be sent back."""

    READY = "ready"
    REPLAYED = "replayed"
    """It was already sent back, and is left out."""
    NO_ORIGIN = "no_origin"
    """Another program wrote it, so its destination is unknown."""
    NO_PARTITION = "no_partition"
    """The topic or partition that its record came from no longer exists."""
    NO_READER = "no_reader"
    """The topic lies between parts of the application, whose names have changed since."""
    RECORD_GONE = "record_gone"
    """The record was too large for a letter, and its topic no longer has it."""
    REPROCESSED = "reprocessed"
    """A reset has made the application process the original record again."""
    SHADOW_MODE = "shadow_mode"
    """It failed in the shadow mode of a version that is now active, and has had its output."""


class Planned(NamedTuple):
    """A selected letter, and whether it can be sent back."""

    letter: Letter
    standing: Readiness


def plan_replay(
    letters: Iterable[Letter],
    notes: Mapping[LetterId, Replayed],
    partition_counts: Mapping[str, int],
    still_there: Callable[[Letter], bool],
    unread: Collection[str] = (),
    box: LetterBox | None = None,
) -> list[Planned]:
    """Decide which of the selected letters can be sent back.

    ``still_there`` returns whether the topic still has the record of a letter. It is called only
    for letters that are not whole. ``unread`` are topics that no part of the application reads.
    ``box`` knows what resets and other versions mean for the letters.
    """

    def standing_of(letter: Letter) -> Readiness:
        source = source_of(letter)
        if letter.place in notes:
            return Readiness.REPLAYED
        if source is None:
            return Readiness.NO_ORIGIN
        if source.number >= partition_counts.get(source.topic, 0):
            return Readiness.NO_PARTITION
        if (obstacle := _obstacle(box, letter, source.topic, unread)) is not None:
            return obstacle
        if not letter.is_whole and not still_there(letter):
            return Readiness.RECORD_GONE
        return Readiness.READY

    return [Planned(letter, standing_of(letter)) for letter in letters]


def _obstacle(
    box: LetterBox | None, letter: Letter, topic: str, unread: Collection[str]
) -> Readiness | None:
    """Return why a copy of a record would count twice, or not at all."""
    is_read = topic not in unread
    if box is not None and box.is_obsolete(letter):
        return Readiness.REPROCESSED
    if box is not None and (routing := box.shared) is not None:
        if routing.is_too_late(letter):
            return Readiness.SHADOW_MODE
        # ``unread`` is known only for the version whose code is at hand.
        is_at_hand = routing.recipient(letter) == box.app_id
        if not is_at_hand or routing.owner != box.app_id:
            is_read = routing.is_read(letter, topic) and (is_read or not is_at_hand)
    return None if is_read else Readiness.NO_READER


async def partition_counts(config: ClientConfig, letters: Iterable[Letter]) -> dict[str, int]:
    """Return the number of partitions of each topic that the letters' records came from."""
    topics = {source.topic for letter in letters if (source := source_of(letter)) is not None}
    with closing(Admin(config)) as admin:
        found = await admin.topics(topics)
    return {name: topic.partition_count for name, topic in found.items()}


async def oldest_ages_ms(config: ClientConfig, letters: Iterable[Letter]) -> dict[str, int | None]:
    """Return `oldest_ms_of` each topic that the letters' records came from."""
    topics = {source.topic for letter in letters if (source := source_of(letter)) is not None}
    with closing(Admin(config)) as admin:
        try:
            found = await admin.topic_configs(topics)
        except ConfigError:  # Without the DescribeConfigs ACL, only the present time is safe.
            return dict.fromkeys(topics, 0)
    return {name: oldest_ms_of(settings) for name, settings in found.items()}


def original_of(config: ClientConfig, letter: Letter) -> Outgoing | None:
    """Return the record of a letter; None if it is gone, or its original place is unknown. Blocks.

    Only if the letter is not whole, it is read from its original topic.
    """
    origin = letter.origin
    if origin is None:
        return None
    if letter.is_whole:
        place, headers = (origin.topic, origin.partition), list(letter.headers)
        return Outgoing(*place, letter.key, letter.value, origin.timestamp_ms, headers)
    partition = Partition(origin.topic, origin.partition)
    try:
        readings = read_to_end(config, partition, origin.offset)
        run = next((run for runs, _ in readings for run in runs), None)
    except DataAtRisk:
        # The offset is beyond the end of the topic, so the topic was deleted and created again.
        return None
    if run is None or run.offsets[0] != origin.offset:
        return None
    headers = list((run.headers[0] if run.headers is not None else None) or [])
    return Outgoing(*partition, run.keys[0], run.values[0], run.kafka_timestamps[0], headers)


async def ensure_notes(app: Any, box: LetterBox) -> LetterBox:
    """Create the topic for the notes if it does not exist."""
    if box.has_notes:
        return box
    if not app.conf.topic_allow_declare:
        raise TopologyError(
            f"The topic {box.replayed_topic}, which tracks replayed dead-letter records, does not "
            "exist, and topic_allow_declare is off. Nothing was sent. Create it with one "
            "partition and cleanup.policy=compact."
        )
    with closing(Admin(box.config)) as admin:
        await admin.create_topic(
            box.replayed_topic,
            1,
            replication_factor=replication_factor(app),
            config={"cleanup.policy": "compact"},
        )
    return replace(box, has_notes=True)


def replay_letters(
    box: LetterBox,
    letters: Sequence[Letter],
    note: Replayed,
    tell: Callable[[int, int], None],
    time_ms: int | None = None,
    oldest_ms: Mapping[str, int | None] | None = None,
) -> int:
    """Send back letters that are ready, and return their number. Blocks.

    Letters that another replay has sent since the plan was made are left out. ``time_ms`` replaces
    the event times of the records, and ``oldest_ms`` is the result of `oldest_ages_ms`.

    Raises:
        OutcomeUnknown, Unreachable: run it again. Letters that were sent have notes.
        SerializationError: a record is too large to send.
        DataAtRisk: a cutover has begun since the plan was made.
    """
    left, sent = letters, 0
    owner = box.app_id if box.routing is None else box.routing.owner
    with ToolWriter(box.config, replay_id(owner)) as writer:
        while left:
            if not writer.holds_id:
                writer.take_over()
                # The previous replay with this id has left notes about the letters that it sent.
                notes = box.notes()
                left = [each for each in left if each.place not in notes]
                continue
            batch = batch_of(left)
            copies = dict(_copies_of(box, batch, time_ms, oldest_ms or {}))
            if box.shared is None:
                writer.write([*copies.values(), *(_note_of(box, each, note) for each in copies)])
            else:
                _write_between_cutovers(writer, box, box.shared.family, copies, note)
            sent += len(copies)
            left = left[len(batch) :]
            tell(sent, len(left))
    return sent


def replay_id(owner: str) -> str:
    """Return the transactional id of all replays from the dead-letter queue of one version."""
    return transactional_id(owner, "dead-letter-replay")


def _write_between_cutovers(
    writer: ToolWriter,
    box: LetterBox,
    family: Family,
    copies: Mapping[LetterId, Outgoing],
    note: Replayed,
) -> None:
    """Commit copies and their notes, unless the active version has changed or is draining.

    The role is checked when the copies are in their topics. A later cutover therefore sees them,
    and does not leave them behind in a repartition topic.
    """

    def notes() -> Iterator[Outgoing]:
        offsets = writer.deliver(copies.values())
        if role_in(read_positions(box.config, family.active)).stage is not Stage.SPEAKS:
            writer.take_over()  # This aborts the transaction, which would hold consumers back.
            raise cutover_in_progress(family.active)
        for place, offset in zip(copies, offsets, strict=True):
            yield _note_of(box, place, note._replace(offset=offset))

    writer.write(notes())


def cutover_in_progress(active: str) -> DataAtRisk:
    return DataAtRisk(
        f"{active} is handing over to another version, so it is not known which version would "
        "process the records. No further records were replayed. Run the command again after the "
        "cutover. See app/docs/blue-green.md."
    )


def _note_of(box: LetterBox, place: LetterId, note: Replayed) -> Outgoing:
    fields = {name: value for name, value in note._asdict().items() if value is not None}
    return Outgoing(box.replayed_topic, 0, box.note_key(place), orjson.dumps(fields))


def batch_of(letters: Sequence[Letter]) -> Sequence[Letter]:
    """Return the next letters that fit into one transaction, at least one."""
    sizes_bytes = list(accumulate(_sent_bytes(each) for each in letters[:REPLAY_LETTERS_MAX]))
    # The letter that reaches the bound still belongs to them.
    return letters[: bisect_left(sizes_bytes, REPLAY_BYTES_MAX) + 1][:REPLAY_LETTERS_MAX]


def _sent_bytes(letter: Letter) -> int:
    """Return the approximate size of a letter's record; one that the letter lacks is large."""
    return letter.size_bytes if letter.is_whole else REPLAY_BYTES_MAX


def _copies_of(
    box: LetterBox,
    batch: Iterable[Letter],
    time_ms: int | None,
    oldest_ms: Mapping[str, int | None],
) -> Iterator[tuple[LetterId, Outgoing]]:
    for letter in batch:
        original = original_of(box.config, letter)
        if original is None:
            # The record was deleted since the plan was made. The next run reports that.
            continue
        tag = f"{box.topic}/{letter.place.number}/{letter.place.offset}".encode()
        headers = [h for h in original.headers or [] if h[0] not in {REPLAY_HEADER, READERS}]
        topic, at_ms = original.topic, original.timestamp_ms
        if time_ms is not None:
            override = HeaderTime(time_ms, is_override=True).header(topic)
            at_ms, headers = time_ms, [*without_time(topic, headers), override]
        at_ms, headers = resent(topic, at_ms, headers, oldest_ms.get(topic))
        headers.append((REPLAY_HEADER, tag))
        if letter.readers is not None:
            headers.append((READERS, letter.readers.encode()))
        if (routing := box.shared) is None:
            headers = addressed(box.app_id, topic, headers)
        else:
            headers = addressed(routing.address(letter), topic, headers, routing.owner)
        yield letter.place, original._replace(headers=headers, timestamp_ms=at_ms)
