"""Finds the partition into which a dead letter is replayed.

A topic may have gained partitions since a record failed. The record then goes to the partition
that its key has now, because the key's state and its newer records are there. It stays in its
original partition if it has no key, or if no earlier partition count explains that partition: its
producer has then chosen it.

While a rescale is unfinished, the old count applies. If the state moves before a worker has read
the record, `engine.intake.misrouted_records` forwards it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from itertools import chain
from typing import Any, Final, NamedTuple

from onceflow.decisions.rescale_plan import RescaledTopic, RescaleStage, RescaleState
from onceflow.engine.clients.topic_creation import find_input_of_pending_topic
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.store import MetadataRecords
from onceflow.errors import ConfigError
from onceflow.ids import Partition, is_same_topic
from onceflow.kafka.admin import KafkaAdmin, TopicDescription
from onceflow.kafka.changelog_reader import ChangelogReader, poll_until_end
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.partitioner import PARTITIONERS
from onceflow.operate.dlq.dead_letters import DeadLetter, DeadLetterQueue
from onceflow.operate.lag import fetch_last_rescale
from onceflow.schemas.registered_schema import strip_schema_prefix

type Partitioner = Callable[[bytes, int], int]

_SAMPLE_OFFSETS: Final = 100
"""How many of each partition's last offsets are read to identify a topic's partitioner."""

_INFERENCE_KEYS_MIN: Final = 20
"""How many keys must fit an unrecorded count. Fewer could fit by chance."""


def _hash_without_schema_id(key: bytes, count: int) -> int:
    return PARTITIONERS["murmur2"](strip_schema_prefix(key), count)


class KeyPlacement(NamedTuple):
    """How the keys of a topic are placed, and how they were placed before.

    Fields:
        counts: The partition counts that keys have been hashed with. The last one is in use.
        partition_count: The count of the topic itself. A pending topic follows its input's
            ``counts``, but keeps its own count if another tool adds partitions to that input.
        is_guess: Whether an earlier count is only suspected, so that records stay where they were.
    """

    partitioner: Partitioner
    counts: Sequence[int]
    partition_count: int
    is_guess: bool = False

    def explains(self, key: bytes, number: int) -> bool:
        """Return whether one of the counts has put ``key`` into partition ``number``."""
        return any(self.partitioner(key, e) % self.partition_count == number for e in self.counts)

    def find_current_partition(self, key: bytes | None, number: int) -> int:
        if key is None or self.is_guess or not self.explains(key, number):
            return number
        return self.partitioner(key, self.counts[-1]) % self.partition_count


def find_destination(
    placements: Mapping[str, KeyPlacement], source: Partition, key: bytes | None
) -> Partition:
    """Return the partition for a record that has failed in the partition ``source``."""
    placement = placements.get(source.topic)
    if placement is None:
        return source
    return Partition(source.topic, placement.find_current_partition(key, source.number))


@dataclass(frozen=True, slots=True)
class _CountHistory:
    """What the versions of an application have stored about partition counts."""

    metadata: Mapping[str, MetadataRecords]
    rescales: Mapping[str, RescaleState | None]
    topics: Mapping[str, TopicDescription]

    def find_rescale(self, version: str, topic: str) -> RescaledTopic | None:
        last = self.rescales[version]
        at = None if last is None else last.completed_topics.get(topic)
        return at if at is not None and self._is_current(topic, at.topic_id) else None

    def list_counts(self, version: str, topic: str) -> set[int]:
        """Return the counts with which a version has read a topic, or is going to."""
        metadata, at = self.metadata[version], self.find_rescale(version, topic)
        counts = set[int]() if at is None else {*at.counts}
        if (known := metadata.get(kinds.TOPIC, topic)) and self._is_current(topic, known.topic_id):
            counts.add(known.partition_count)
        for (name, before), after in metadata.scan(kinds.GROWTH).items():
            if name == topic and self._is_current(topic, after.topic_id):
                counts |= {before, after.partition_count}
        return counts

    def find_count_in_use(self, version: str, topic: str) -> int:
        """Return the count with which a version reads a topic from now on; 0 if it is missing."""
        last = self.rescales[version]
        if last is not None and last.stage is not RescaleStage.DONE and topic in last.topics:
            return last.topics[topic].before
        present = self.topics[topic].partition_count if topic in self.topics else 0
        is_recorded = self.metadata[version].get(kinds.TOPIC, topic) is not None
        return max(self.list_counts(version, topic), default=0) if is_recorded else present

    def _is_current(self, topic: str, topic_id: str) -> bool:
        return topic in self.topics and is_same_topic(self.topics[topic].topic_id, topic_id)


async def find_key_placements(
    app: Any, dlq: DeadLetterQueue, dead_letters: Sequence[DeadLetter]
) -> dict[str, KeyPlacement]:
    """Return the placement of each topic of these dead letters whose keys have moved."""
    routing, by_topic = dlq.routing, dict[str, list[DeadLetter]]()
    for each in dead_letters:
        if each.origin is not None and not each.sink:  # An outbox is not partitioned by key.
            by_topic.setdefault(each.origin.topic, []).append(each)
    if routing is None or not by_topic:
        return {}
    hashed = {each: find_input_of_pending_topic(app, each) or each for each in by_topic}
    earlier_names = {new: old for old, new in routing.repartition_topic_map.items()}
    names = {*hashed, *hashed.values(), *earlier_names.values()}
    notes = routing.family.notes
    with closing(KafkaAdmin(dlq.config)) as admin:
        rescales = {
            version: await fetch_last_rescale(dlq.config, admin, version) if metadata else None
            for version, metadata in notes.items()
        }
        history = _CountHistory(notes, rescales, await admin.describe_topics(names))
        found: dict[str, KeyPlacement] = {}
        for topic, letters in by_topic.items():
            recipient, source = routing.get_recipient_version(letters[0]), hashed[topic]
            in_use, own = (history.find_count_in_use(recipient, each) for each in (source, topic))
            if not (in_use and own):
                continue
            known = [(v, name) for v in notes for name in (source, earlier_names.get(source, ""))]
            earlier = sorted({n for at in known for n in history.list_counts(*at) if n < in_use})
            usual = KeyPlacement(PARTITIONERS["murmur2"], [*earlier, in_use], own)
            failed = [
                (e.key, e.origin.partition) for e in letters if e.origin and e.key is not None
            ]
            if not earlier and all(usual.explains(*each) for each in failed):
                continue
            evidence = _Evidence(
                await _sample_keys(dlq.config, admin, source, in_use),
                failed,
                [each for at in known if (each := history.find_rescale(*at))],
                is_count_new=notes[recipient].get(kinds.TOPIC, source) is None,
            )
            if placement := evidence.identify_placement(usual) or evidence.guess_growth(usual):
                found[topic] = placement
    return found


class _Evidence(NamedTuple):
    """What shows how a topic's keys are placed.

    Fields:
        sample, failed: The keys and partitions of its last records, and of its dead letters.
        is_count_new: Whether no worker has run with its partition count yet, as after a reset.
    """

    sample: Collection[tuple[bytes, int]]
    failed: Collection[tuple[bytes, int]]
    rescaled: Collection[RescaledTopic]
    is_count_new: bool

    def identify_placement(self, usual: KeyPlacement) -> KeyPlacement | None:
        """Return the variant of ``usual`` that explains all records; None if they are to stay."""
        partitioners: list[Partitioner] = [usual.partitioner, _hash_without_schema_id]
        if shuffled := [each for each in self.rescaled if each.is_shuffled]:
            partitioners = [partitioners[shuffled[0].omits_schema_id]]
        elif not self.rescaled:
            partitioners += PARTITIONERS.values()
        known = [usual._replace(partitioner=each) for each in partitioners]
        candidates = chain(known, self._iter_unrecorded_growths(known))
        # A rescale has moved the state by murmur2, whatever some producer does.
        return next(filter(self._is_explained, candidates), known[0] if self.rescaled else None)

    def guess_growth(self, usual: KeyPlacement) -> KeyPlacement | None:
        """Return a placement with a smaller count that explains the dead letters, if one does."""
        if all(usual.explains(*each) for each in self.failed):
            return None
        counts = range(usual.counts[0] - 1, 0, -1)
        guesses = (usual._replace(counts=[count], is_guess=True) for count in counts)
        return next((e for e in guesses if all(e.explains(*each) for each in self.failed)), None)

    def _iter_unrecorded_growths(self, known: Sequence[KeyPlacement]) -> Iterator[KeyPlacement]:
        """Add an earlier count that a reset has forgotten. A count of 1 would explain too much."""
        if len({key for key, _ in (*self.sample, *self.failed)}) < _INFERENCE_KEYS_MIN:
            return
        for count in range(2, known[0].counts[0]):
            if self.is_count_new or any(number >= count for _, number in self.sample):
                yield from (each._replace(counts=[count, *each.counts]) for each in known)

    def _is_explained(self, placement: KeyPlacement) -> bool:
        of_input = placement._replace(partition_count=placement.counts[-1])
        return all(placement.explains(*each) for each in self.failed) and all(
            of_input.explains(*each) for each in self.sample
        )


async def _sample_keys(
    config: ClientConfig, admin: KafkaAdmin, topic: str, count: int
) -> list[tuple[bytes, int]]:
    """Return the keys and partitions of a topic's last records; none if the ACLs deny that."""

    def read_keys(starts: Mapping[Partition, int]) -> Iterator[tuple[bytes, int]]:
        with closing(ChangelogReader(config, starts, isolation="read_uncommitted")) as reader:
            reader.skips_deleted = True
            for run in chain.from_iterable(poll_until_end(reader)):
                yield from ((key, run.number) for key in run.keys if key is not None)

    with suppress(ConfigError):
        bounds = await admin.fetch_watermarks(Partition(topic, n) for n in range(count))
        starts = {each: max(at.low, at.high - _SAMPLE_OFFSETS) for each, at in bounds.items()}
        return await asyncio.to_thread(list, read_keys(starts))
    return []
