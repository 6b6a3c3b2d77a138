"""Checks that one partitioner has placed all records that use a table."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import repeat
from typing import Final

from onceflow.engine.clients.topic_creation import DEDUPLICATED_SUFFIX, REPARTITION_SUFFIX
from onceflow.engine.context.worker_context import WorkerContext
from onceflow.engine.stores.placement_rules import (
    PARTITIONER,
    PROOF_KEYS,
    PlacementRules,
    TopicEvidence,
)
from onceflow.errors import DeserializationError
from onceflow.ids import PATTERN_REPARTITION_SUFFIX, Partition
from onceflow.kafka.partitioner import PARTITIONERS, partition_for, partitions_for
from onceflow.kafka.records import RecordRun
from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.schemas.registered_schema import strip_schema_prefix

type Partitioner = Callable[[bytes, int], int]

_BARE: Final = " without schema id"


def _skip_schema_id(partitioner: Partitioner) -> Partitioner:
    return lambda key, count: partitioner(strip_schema_prefix(key), count)


CANDIDATES: Final[Mapping[str, Partitioner]] = {
    **PARTITIONERS,
    **{name + _BARE: _skip_schema_id(each) for name, each in PARTITIONERS.items()},
}
"""Some producers hash a key with its Schema Registry prefix, and others without it."""

ANY_PARTITIONER: Final = frozenset(CANDIDATES)

MURMUR2: Final = frozenset({"murmur2", "murmur2" + _BARE})

_KINDS: Final = (
    DiagnosticKind.RECORD_KEY_ELSEWHERE,
    DiagnosticKind.PARTITIONERS_DIFFER,
    DiagnosticKind.PARTITIONER_CHANGED,
)


def find_partitioners(key: bytes, number: int, count: int) -> frozenset[str]:
    """Return the partitioners that put ``key`` into partition ``number`` of ``count``."""
    bare = strip_schema_prefix(key)
    found: list[str] = []
    for name, place in PARTITIONERS.items():
        if place(key, count) == number:
            found.append(name)
        if place(bare, count) == number:
            found.append(name + _BARE)
    return frozenset(found)


def iter_misplaced_records(run: RecordRun, count: int) -> Iterator[tuple[int, int]]:
    """Yield the polled records that are not in the partition that their key hashes to.

    ``count`` is the topic's partition count.

    Yields:
        the record's index in ``run``, and the partition that its key hashes to.
    """
    keyed = [(index, key) for index, key in enumerate(run.keys) if key is not None]
    chosen = partitions_for([key for _, key in keyed], count)
    for (index, key), number in zip(keyed, chosen, strict=True):
        # Some producers hash a key with its Schema Registry prefix, and others without it.
        if number != run.number and partition_for(strip_schema_prefix(key), count) != run.number:
            yield index, number


@dataclass(eq=False)
class PartitionCheck:
    """Compares the partitions of records with the partitioners that a table's rule has left."""

    table: str
    count: int
    context: WorkerContext
    rules: PlacementRules

    @property
    def remaining(self) -> frozenset[str]:
        return self.rules.get_rule(self.table).get(PARTITIONER, ANY_PARTITIONER)

    def get_evidence(self, topic: str) -> TopicEvidence:
        return self.rules.get_evidence(self.table, self.name_source(topic))

    def name_source(self, topic: str) -> str:
        """Return the name under which evidence is kept. The topics of a pattern share theirs."""
        if topic.endswith(PATTERN_REPARTITION_SUFFIX):
            return topic.removesuffix(REPARTITION_SUFFIX)
        patterns = self.context.topology.find_patterns(topic)
        return patterns[0].placeholder if patterns else topic

    def find_settled_partitioner(self, topic: str) -> Partitioner | None:
        """Return the table's partitioner, if further right keys of ``topic`` can teach nothing."""
        evidence = self.get_evidence(topic)
        names = self.remaining
        is_decided = len({each.removesuffix(_BARE) for each in names}) == 1
        if evidence.stored < PROOF_KEYS or evidence.strays or not is_decided:
            return None
        return CANDIDATES[min(names)]

    def may_skip_schema_id(self, key: bytes, number: int) -> bool:
        fitting = self.remaining & find_partitioners(key, number, self.count)
        return any(each.endswith(_BARE) for each in fitting)

    def is_exempt(self, topic: str) -> bool:
        """Return whether the program states that it chooses the partitions of ``topic``."""
        is_silenced = self.context.diagnostics.is_silenced
        return any(is_silenced(kind, topic) for kind in _KINDS)

    def is_grouped(self, topic: str) -> bool:
        """Return whether ``group_by`` has placed the records of ``topic`` by their keys."""
        is_named = topic.endswith(REPARTITION_SUFFIX) and not topic.endswith(
            (DEDUPLICATED_SUFFIX, PATTERN_REPARTITION_SUFFIX)
        )
        return is_named and topic in self.context.topology.repartition_topics

    def find_choices(
        self, key: bytes, source: Partition, neighbors: Sequence[bytes | None]
    ) -> frozenset[str]:
        """Return the partitioners that can have placed a record; one of them remains for the table.

        ``neighbors`` are the keys that were polled together with ``key``.

        Raises:
            DeserializationError: the record is misplaced, unlike the topic's other records.
            ConfigError: the topic does not have the partitioner of the table.
        """
        topic, number = source
        if self.is_exempt(topic):
            self._forget_partitioner(topic)
            return ANY_PARTITIONER
        is_own = self.is_grouped(topic)
        fitting = MURMUR2 if is_own else find_partitioners(key, number, self.count)
        if self._precedes_rescale(key, source):
            fitting = MURMUR2
        elif not is_own and fitting & self.remaining not in (frozenset(), self.remaining):
            self._follow_neighbors(fitting, source, neighbors)
        if fitting.isdisjoint(self.remaining):
            self._reject(key, source, () if is_own else neighbors, is_known=bool(fitting))
        return fitting

    def _forget_partitioner(self, topic: str) -> None:
        """Undo what an exempt topic has taught, which may have come from a misplaced record."""
        learned = self.rules.get_topic_partitioners(self.table, self.name_source(topic))
        if learned not in (None, ANY_PARTITIONER):
            self.rules.forget_partitioner(self.table)

    def _follow_neighbors(
        self, fitting: frozenset[str], source: Partition, neighbors: Iterable[bytes | None]
    ) -> None:
        """Choose the partitioner of the other keys if they outvote a key that fits ``fitting``.

        A misplaced key can be where another partitioner would put it, and must not choose that one.
        """
        topic, number = source
        keys = [each for each in dict.fromkeys(neighbors) if each is not None]
        keys = [each for each in keys[:PROOF_KEYS] if not self._precedes_rescale(each, source)]
        fits = {each: find_partitioners(each, number, self.count) for each in keys}
        votes = Counter(name for names in fits.values() for name in names & self.remaining)
        most = max(votes.values(), default=0)
        winners = frozenset(name for name, count in votes.items() if count == most)
        if most >= len(keys) - 1 and most > 1 and winners.isdisjoint(fitting):
            witness = next(each for each in keys if fits[each] & winners)
            self.rules.add_right_key(self.table, self.name_source(topic), witness, winners)

    def _precedes_rescale(self, key: bytes, source: Partition) -> bool:
        """Return whether a record was placed for an earlier count, and so is where its state is."""
        rescale = self.context.rescale
        topics = {} if rescale is None else {**rescale.earlier, **rescale.topics}
        found = topics.get(source.topic)
        return found is not None and any(
            MURMUR2 & find_partitioners(key, source.number, count) for count in found.counts
        )

    def _reject(
        self, key: bytes, source: Partition, neighbors: Iterable[bytes | None], *, is_known: bool
    ) -> None:
        topic, number = source
        if self.get_evidence(topic).stored:
            self.rules.rule_out_growth()
        keys = {each for each in neighbors if each is not None} | {key}
        remaining = self.remaining
        fits = {each: find_partitioners(each, number, self.count) for each in keys}
        right = {each for each in keys if fits[each] & remaining}
        evidence = self.get_evidence(topic)
        expected = " or ".join(sorted({each.removesuffix(_BARE) for each in remaining}))
        cause = (
            f"a record of {topic} is in partition {number}, where {expected or 'no partitioner'} "
            f"does not put its key, so it would miss its entries of the table {self.table}"
        )
        if self.is_grouped(topic) and (others := self._list_inputs_without_murmur2()):
            cause = (
                f"the producers of {', '.join(others)} partition keys with {expected}, but "
                f"group_by() uses murmur2, so the records of {topic} would miss their entries of "
                f"the table {self.table}"
            )
        common = ANY_PARTITIONER.intersection(*fits.values()) if is_known else frozenset[str]()
        earlier = self.rules.get_topic_partitioners(self.table, self.name_source(topic))
        has_other_partitioner = common if earlier is None else common & earlier
        if not has_other_partitioner and evidence.is_exception(keys - right, right):
            raise DeserializationError(
                f"The key {key!r:.80} is misplaced: {cause}. The table was not used. Send the "
                "record again, and let the producer's partitioner choose its partition."
            )
        kind = DiagnosticKind.RECORD_KEY_ELSEWHERE
        if common:
            is_changed = evidence.stored >= PROOF_KEYS
            kind = DiagnosticKind.PARTITIONERS_DIFFER
            kind = DiagnosticKind.PARTITIONER_CHANGED if is_changed else kind
        if kind is DiagnosticKind.PARTITIONERS_DIFFER and not self.rules.is_proven(self.table):
            cause += (
                ". The table has had few keys. If one of those was misplaced instead, silence this "
                "error for one run, which keeps the state and forgets the partitioner, and correct "
                "that entry with 'onceflow state'"
            )
        self.context.diagnostics.refuse(
            kind, topic=topic, key=key.decode(errors="backslashreplace"), meaning=cause
        )

    def _list_inputs_without_murmur2(self) -> list[str]:
        find = self.rules.get_topic_partitioners
        topics = sorted(self.context.topology.partition_counts)
        return [e for e in topics if MURMUR2.isdisjoint(find(self.table, e) or MURMUR2)]

    def check_all(
        self,
        keys: Sequence[bytes | None],
        source: Partition,
        blame: Callable[[int, str, str], Exception],
    ) -> None:
        """Check the keys of a batch. ``blame`` builds the error for the record at an index."""
        topic, number = source
        left = dict.fromkeys(keys)
        left.pop(None, None)
        distinct: list[bytes] = [*left]  # pyright: ignore[reportAssignmentType] - without None
        self.rules.load()
        if self.is_exempt(topic):
            self._forget_partitioner(topic)
            return
        is_bulk_tried = False
        for key in distinct:
            if not is_bulk_tried and (place := self.find_settled_partitioner(topic)):
                is_bulk_tried = True
                if {*map(place, distinct, repeat(self.count))} == {number}:
                    return
            try:
                fitting = self.find_choices(key, source, keys)
            except DeserializationError as error:
                raise blame(keys.index(key), "key", str(error).removesuffix(".")) from None
            self.rules.add_right_key(self.table, self.name_source(topic), key, fitting)
