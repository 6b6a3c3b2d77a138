"""Decides how a stateful application is rescaled to more partitions.

If the count grows by a whole factor, the keys of partition 3 of 8 go to 3, 11, 19 and 27 of 32, and
nowhere else. So the state of a partition is split, and never merged with another's.

Kafka does not move records, and producers learn of new partitions only after some minutes. Until
then a key's records arrive in both its old and its new partition. So the topic is expanded first,
and the application continues to read only the old partitions (`RescaleStage.SETTLING`). Once every
unread record is in the right partition for its key, the table entries are moved, and the new
partitions are read from the start. This preserves the order of each key's records.

Watermarks do not advance meanwhile, because a window that closed would miss the waiting records.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from math import log
from typing import Final, NamedTuple

from onceflow.errors import ConfigError, invariant
from onceflow.ids import Partition, is_same_topic

REPARTITION_ADVICE: Final = (
    "repartition the input to any partition count with app.group_by(..., partitions=...) in a new "
    "version, and deploy that version as a blue/green upgrade ('onceflow worker MODULE:APP --after "
    "ID')"
)
"""The alternative that error messages suggest when a rescale is impossible."""


class RescaleStage(StrEnum):
    """The stage of a rescale."""

    SETTLING = "settling"
    """The input topics have been expanded, but workers read only the old partitions."""
    MOVING = "moving"
    """Table entries are being moved to their new partitions. No worker may start."""
    RETURNING = "returning"
    """Table entries are being moved back to their old partitions. No worker may start."""
    DONE = "done"


@dataclass(frozen=True, slots=True)
class RescaledTopic:
    """A topic whose partition count was increased."""

    topic_id: str
    before: int
    count: int
    first: int

    def matches_topic(self, topic_id: str, partition_count: int) -> bool:
        """Return whether a topic has this id and the new partition count."""
        return is_same_topic(self.topic_id, topic_id) and self.count == partition_count

    def resolve_correct_partition(self, number: int, chosen: int) -> int:
        """Return the partition in which a record belongs after the rescale.

        The record is in partition ``number``, and its key hashes to partition ``chosen``. If a
        producer with an earlier partition count would have put the record in ``number``, return
        ``chosen``. Otherwise the producer picked the partition explicitly, so return ``number``.
        """
        is_misrouted = number < self.before and chosen % self.first == number % self.first
        return chosen if is_misrouted else number


class PartitionCopyProgress(NamedTuple):
    """The progress of copying one partition's records to their new partitions.

    Fields:
        position: the next offset to copy.
        end: where copying ends. Later records were written by the move itself.
        is_cleaned: whether the moved entries have been deleted from the old partition.
    """

    position: int
    end: int
    is_cleaned: bool = False


@dataclass(frozen=True, slots=True)
class RescaleState:
    """The state of an application's most recent rescale.

    Attributes:
        since_ms: when the input was expanded, by the wall clock of the machine that ran the
            command.
        topics: the topics that are rescaled together.
        forms: per table, how to derive the record key from an entry's key: a name in
            ``operate.rescale.row_migration.PLAIN_KEY_FORMS`` or ``module:function``. Empty until
            entries move.
        copied: the progress of each partition whose copy has started.
        earlier: topics that only an earlier rescale expanded.
        owners: the incarnations of the last workers before the move; set only after the move.
    """

    stage: RescaleStage
    since_ms: int
    topics: Mapping[str, RescaledTopic]
    forms: Mapping[str, str] = field(default_factory=dict[str, str])
    copied: Mapping[Partition, PartitionCopyProgress] = field(
        default_factory=dict[Partition, PartitionCopyProgress]
    )
    earlier: Mapping[str, RescaledTopic] = field(default_factory=dict[str, RescaledTopic])
    owners: Sequence[str] = ()

    @property
    def old_partition_counts_in_use(self) -> dict[str, int]:
        """The old partition count of each topic, while workers still use that count.

        The result is empty unless the stage is ``SETTLING``.
        """
        is_settling = self.stage is RescaleStage.SETTLING
        return {name: each.before for name, each in self.topics.items() if is_settling}

    @property
    def completed_topics(self) -> dict[str, RescaledTopic]:
        """The topics whose rescale is complete."""
        return (
            {**self.earlier, **self.topics} if self.stage is RescaleStage.DONE else {**self.earlier}
        )

    def with_copy_progress(
        self, partition: Partition, copied: PartitionCopyProgress
    ) -> RescaleState:
        """Return a copy with a partition's progress updated."""
        before = self.copied.get(partition)
        invariant(
            not copied.is_cleaned or (before is not None and before.position >= before.end),
            "INV-RESCALE-1: entries are deleted from their old partition only after all of them "
            "are in their new partitions",
            partition=partition,
            before=before,
        )
        return replace(self, copied={**self.copied, partition: copied})

    def with_entries_moved_back(self, partition: Partition) -> RescaleState:
        """Return a new state in which one partition's entries are marked as moved back.

        Copies of the entries may still remain in the new partitions.
        """
        at = self.copied[partition]._replace(position=_NOTHING_COPIED, is_cleaned=False)
        return replace(self, copied={**self.copied, partition: at})

    def without_copy_progress(self, partition: Partition) -> RescaleState:
        """Return a copy without a partition's copy progress. Call this once the partition's entries
        exist in no other partition.
        """
        copied = {each: at for each, at in self.copied.items() if each != partition}
        return replace(self, copied=copied)

    def is_fully_copied(self, partition: Partition) -> bool:
        """Return whether all of a partition's entries were copied to their new partitions.

        If so, the entries that moved may be deleted from the old partition.
        """
        at = self.copied[partition]
        return at.position >= at.end


_NOTHING_COPIED: Final = -1
"""A copy position below every end offset, so that no record counts as copied."""


def list_new_partitions_for_split(number: int, before: int, count: int) -> range:
    """Return the new partitions that receive keys from an old partition."""
    return range(number + before, count, before)


def used_partition_counts(
    counts: Mapping[str, int], claimed: Collection[Partition], input_topics: Collection[str]
) -> dict[str, int]:
    """Return the number of partitions that an application uses in each of its topics.

    Kafka's own tools can add partitions without a rescale. Workers then exit, so the new partitions
    stay unread.

    Args:
        counts: the partition count of each topic in Kafka.
        claimed: the partitions with a committed offset. Workers claim every partition that they
            read.
        input_topics: the input topics. Every other topic, such as a changelog, has the partition
            count of one of them.
    """
    used = dict(counts)
    for name in input_topics:
        numbers = {each.number for each in claimed if each.topic == name}
        if numbers == {*range(len(numbers))} and numbers:
            used[name] = len(numbers)
    known = {used[name] for name in input_topics}
    for name in counts.keys() - set(input_topics):
        if counts[name] not in known:
            fewer = [count for count in known if count < counts[name]]
            used[name] = max(fewer, default=counts[name])
    return used


def check_rescale_factor(topic: str, before: int, count: int, present: int) -> None:
    """Raise `ConfigError` if a topic cannot be rescaled to ``count`` partitions.

    The new count must be a larger multiple of the old count. It must also be at least the number of
    partitions that exist in Kafka.
    """
    if count > before and count % before == 0 and count >= present:
        return
    least = max(2, -(-present // before))
    suggestions = ", ".join(str(before * factor) for factor in range(least, least + 3))
    if count < present:
        problem = "Kafka cannot remove partitions"
    else:
        problem = (
            f"{count} is not a larger multiple of {before}, so the keys of different partitions "
            "would be mixed"
        )
    noun = "partition" if before == 1 else "partitions"
    added = f" in use ({present} in Kafka)" if present > before else ""
    raise ConfigError(
        f"{topic} has {before} {noun}{added}, and {problem}. Nothing was changed. Choose "
        f"{suggestions} or another multiple. Alternatively, {REPARTITION_ADVICE}. See "
        "app/docs/rescaling.md."
    )


_CERTAINTY_LOG_ODDS: Final = log(1e6)
"""How much evidence is needed to conclude that a table is partitioned by key.

The value is in log odds. The chance that all checked keys are in the right partition by coincidence
must be at most one in a million.
"""


class KeyPartitioningChecker:
    """Checks that each table entry is stored in the partition that its key hashes to.

    The record key is either the entry's JSON key or the string that it decodes to. Which of these
    ``forms`` a table uses is unknown at first. A form is eliminated as soon as it maps an entry to
    a partition other than the entry's own.

    Fields:
        rows: the number of records checked, possibly several per key.
        counterexamples: for each eliminated form, a misplaced entry as (partition, key).
    """

    def __init__(self, forms: Sequence[str], before: int) -> None:
        self.rows = 0
        self.counterexamples: dict[str, tuple[int, bytes]] = {}
        self._forms = forms
        self._before = before
        self._seen: set[bytes] = set()

    @property
    def forms(self) -> list[str]:
        """The record key encodings that fit all table entries checked so far."""
        return [each for each in self._forms if each not in self.counterexamples]

    def check_key_partitions(
        self, form: str, number: int, keys: Sequence[bytes], chosen: Sequence[int]
    ) -> None:
        """Check that these keys hash to partition ``number``, where they are stored. If a key does
        not, rule out the key encoding ``form``.
        """
        if len(self._seen) < _KEYS_COUNTED:
            self._seen.update(keys[:_KEYS_COUNTED])
        if chosen.count(number) == len(chosen):
            return
        at = next(index for index, each in enumerate(chosen) if each != number)
        self.counterexamples[form] = number, keys[at]

    @property
    def has_checked_enough_keys(self) -> bool:
        """Whether enough keys were checked to rule out a coincidence."""
        return not self._seen or len(self._seen) * log(self._before) >= _CERTAINTY_LOG_ODDS


_KEYS_COUNTED: Final = 64
"""The number of distinct keys after which `KeyPartitioningChecker` stops counting. Even with two
partitions, 20 keys rule out a coincidence.
"""


def iter_unfinished_partitions(
    rescale: RescaleState, partitions: Sequence[Partition]
) -> Iterator[tuple[Partition, bool]]:
    """Yield ``(partition, is_copied)`` for each partition whose move is unfinished.

    If ``is_copied`` is true, only the deletion of the moved entries remains.
    """
    for partition in partitions:
        copied = rescale.copied.get(partition)
        if copied is None or not copied.is_cleaned:
            yield partition, copied is not None and copied.position >= copied.end
