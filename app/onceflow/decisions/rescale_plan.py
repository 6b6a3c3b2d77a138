"""Decides how a stateful application is rescaled to more partitions.

In a *split*, the new partition count is a multiple of the old one. For example, going from 8 to 32
partitions sends the keys of partition 3 only to partitions 3, 11, 19 and 27. So a partition's state
is split, and never merged with the state of another partition.

Kafka does not move records, and producers take a few minutes to notice new partitions. During that
time, a key's records arrive in both its old and its new partition. To preserve the order of each
key's records, a split has these steps:

1. Partitions are added to the topic. The application still reads only the old partitions
   (`RescaleStage.SETTLING`).
2. Once every unread record is in the right partition for its key, the table entries are moved.
3. The application reads the new partitions from their beginning.

Watermarks do not advance during the rescale. Otherwise a window could close without the records
that wait in the new partitions.

Any other rescale is a *shuffle*. From 6 to 8 partitions, keys also move between old partitions, so
those receive records for state that they do not have yet. Workers therefore read no input in step
1, and step 2 also moves the unread records, to a `Backlog`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from math import log
from typing import Final, NamedTuple

from onceflow.decisions.event_time.old_partition_times import OldPartitionTimes
from onceflow.errors import ConfigError, invariant
from onceflow.ids import BACKLOG_OFFSET_MAX, Partition, is_same_topic

REPARTITION_ADVICE: Final = (
    "repartition the input to any partition count with app.group_by(..., partitions=...) in a new "
    "version, and deploy that version as a blue/green upgrade ('onceflow worker MODULE:APP --after "
    "ID')"
)
"""Text for error messages: if a rescale is impossible, repartition with ``group_by``."""

REPARTITION_BACK_ADVICE: Final = (
    "keep the state where it is, and let the application read the grown topic through "
    "app.group_by(..., partitions=...) with the old partition count"
)
"""Replaces `REPARTITION_ADVICE` once a topic has grown, because the old version cannot run."""


SECOND_RUN_ADVICE: Final = (
    "restart the producers of the input, or wait for the settling time (--settle). Then stop the "
    "workers, and run 'onceflow rescale' again with --execute, and with --settled TOPIC for each "
    "input"
)
"""The fastest safe way out of `RescaleStage.SETTLING`."""


class RescaleStage(StrEnum):
    """The stage of a rescale."""

    SETTLING = "settling"
    """Partitions were added to the input topics, but workers still read only the old partitions."""
    MOVING = "moving"
    """Table entries are being moved to their new partitions. No worker may start."""
    RETURNING = "returning"
    """Table entries are being moved back to their old partitions. No worker may start."""
    DONE = "done"


@dataclass(frozen=True, slots=True)
class RescaledTopic:
    """A topic whose partition count was increased by a rescale.

    Attributes:
        topic_id: The topic's id in Kafka.
        before: The partition count before the rescale.
        count: The partition count after the rescale.
        first: The partition count before the topic's first rescale.
        is_shuffled: Whether any of the topic's rescales was a shuffle.
        omits_schema_id: Whether producers hash keys without their Schema Registry prefix.
        is_hashing_known: Whether a split has determined ``omits_schema_id``. A shuffle always does.
    """

    topic_id: str
    before: int
    count: int
    first: int
    is_shuffled: bool = False
    omits_schema_id: bool = False
    is_hashing_known: bool = False

    @property
    def counts(self) -> range:
        """The partition counts that producers may have used."""
        return range(self.first, self.count + 1, 1 if self.is_shuffled else self.first)

    def matches_topic(self, topic_id: str, partition_count: int) -> bool:
        """Return whether a topic in Kafka is still as the rescale left it.

        That is the case if ``topic_id`` is the same, and ``partition_count`` is the count after
        the rescale.
        """
        return is_same_topic(self.topic_id, topic_id) and self.count == partition_count

    def resolve_correct_partition(self, number: int, chosen: int) -> int:
        """Return the partition in which a record belongs after the rescale.

        A producer that still uses an old partition count can put a record in the wrong
        partition. If an old count explains where the record is, return the partition that its
        key hashes to now. Otherwise the producer picked the partition on purpose, and the record
        stays there.

        Args:
            number: The partition that the record is in.
            chosen: The partition that the record's key hashes to with the new partition count.
        """
        # Move the record only if a producer with an old partition count explains where it is.
        # Otherwise the producer picked the partition explicitly.
        is_misrouted = number < self.before and chosen % self.first == number % self.first
        return chosen if is_misrouted else number


class Backlog(NamedTuple):
    """The copies of unread records that precede an input partition; see `kafka.backlog`.

    Fields:
        topic: The backlog topic. The copies are in its partition with the same number.
        start, end: Their offsets in that topic.
        shift: What to subtract from those offsets to get the negative ones of the input partition.
        resume: The offset at which the input partition itself continues.
    """

    topic: str
    start: int
    end: int
    shift: int
    resume: int

    @classmethod
    def create(cls, topic: str, offsets: range, resume: int, earlier: Backlog | None) -> Backlog:
        """Choose offsets that are no placeholders, and that no ``earlier`` backlog has had."""
        highest = BACKLOG_OFFSET_MAX if earlier is None else earlier.start - earlier.shift - 1
        return cls(topic, offsets.start, offsets.stop, offsets.stop - highest, resume)

    def to_input_offset(self, position: int) -> int:
        return position - self.shift if position < self.end else self.resume

    def count_lag(self, committed: int, end: int) -> int:
        """Return the lag of an input partition whose committed offset is in this backlog."""
        return max(1, self.end - self.shift - committed) + max(0, end - self.resume)


class PartitionCopyProgress(NamedTuple):
    """How far a rescale has copied one old partition's records to the new partitions.

    Fields:
        position: The next offset to copy.
        end: The offset at which copying ends. Later records were written by the rescale itself.
        is_cleaned: Whether the copied entries have been deleted from the old partition.
    """

    position: int
    end: int
    is_cleaned: bool = False


@dataclass(frozen=True, slots=True)
class RescaleState:
    """The state of an application's most recent rescale (increase of the partition count).

    Attributes:
        since_ms: The time at which partitions were added to the input topics. It comes from the
            clock of the machine that ran the rescale command.
        topics: The topics that are rescaled together.
        forms: Maps each table to the rule that turns an entry's key into the record key, which
            determines the entry's partition. A rule is given as ``module:function``, or as one of
            the names in ``operate.rescale.row_migration.PLAIN_KEY_FORMS``. The dict is empty until
            table entries are moved.
        copied: For each old partition, how far its entries have been copied to the new partitions.
            A partition is listed once its copying has started.
        earlier: The topics that gained partitions in an earlier rescale, but not in this rescale.
        owners: The ids of the worker instances that last owned the partitions before the entries
            were moved. This field is set only after the move.
        backlogs: The latest backlog of each partition, from this rescale or an earlier one.
        old_times: The event times before each shuffle since the tables were last emptied.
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
    is_shuffle: bool = False
    backlogs: Mapping[Partition, Backlog] = field(default_factory=dict[Partition, Backlog])
    old_times: tuple[OldPartitionTimes, ...] = ()

    @property
    def old_partition_counts_in_use(self) -> dict[str, int]:
        """Maps each rescaled topic to its old partition count, if workers still use that count.

        That is the case only in the ``SETTLING`` stage, when the new partitions exist but workers
        do not read them yet. In all other stages, the dict is empty.
        """
        is_settling = self.stage is RescaleStage.SETTLING
        return {name: each.before for name, each in self.topics.items() if is_settling}

    @property
    def unread_input(self) -> str:
        """The input that waits in the ``SETTLING`` stage, for use in messages."""
        return "the input topics" if self.is_shuffle else "the new partitions"

    @property
    def completed_topics(self) -> dict[str, RescaledTopic]:
        """The topics whose rescale is complete."""
        return (
            {**self.earlier, **self.topics} if self.stage is RescaleStage.DONE else {**self.earlier}
        )

    def with_copy_progress(
        self, partition: Partition, copied: PartitionCopyProgress
    ) -> RescaleState:
        """Return a new state in which the copy progress of ``partition`` is ``copied``."""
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
        """Return a copy of this state in which ``partition`` is marked as restored.

        Undoing a rescale takes two steps. First, the table entries are copied from the new
        partitions back to the old ``partition``. Second, they are deleted from the new
        partitions. Call this method between the two steps, while the entries exist in both
        places.
        """
        at = self.copied[partition]._replace(position=_NOTHING_COPIED, is_cleaned=False)
        return replace(self, copied={**self.copied, partition: at})

    def without_copy_progress(self, partition: Partition) -> RescaleState:
        """Return a new state in which none of the entries of ``partition`` count as copied.

        A rescale copies table entries from each old partition to the new partitions. To undo that
        for one partition, first delete the copies, and then call this method.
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
"""A placeholder offset: the rescale has not copied any record of this partition.

The value is lower than every possible end offset.
"""


def list_new_partitions_for_split(number: int, before: int, count: int) -> range:
    """Return the new partitions that receive keys from the old partition ``number``.

    ``before`` is the old partition count, and ``count`` is the new count. For example, going from 8
    to 32 partitions, partition 3 gives keys to 11, 19 and 27.
    """
    return range(number + before, count, before)


def used_partition_counts(
    counts: Mapping[str, int], claimed: Collection[Partition], input_topics: Collection[str]
) -> dict[str, int]:
    """Return how many partitions of each topic the application uses.

    This may be fewer than the topic has. If someone adds partitions with Kafka's own tools,
    the application does not use them until it is rescaled.

    Args:
        counts: The partition count of each topic in Kafka.
        claimed: The partitions that have a committed offset.
        input_topics: The names of the input topics.
    """
    used = dict(counts)
    for name in input_topics:
        # Workers commit an offset for every partition that they read. They exit instead of reading
        # partitions that were added without a rescale.
        numbers = {each.number for each in claimed if each.topic == name}
        if numbers == {*range(len(numbers))} and numbers:
            used[name] = len(numbers)
    # Every other topic, such as a changelog, uses as many partitions as one of the input topics.
    known = {used[name] for name in input_topics}
    for name in counts.keys() - set(input_topics):
        if counts[name] not in known:
            fewer = [count for count in known if count < counts[name]]
            used[name] = max(fewer, default=counts[name])
    return used


def check_rescale_factor(topic: str, before: int, count: int, present: int) -> None:
    """Raise `ConfigError` if ``topic`` cannot be rescaled to ``count`` partitions.

    ``count`` must be larger than ``before``, the partition count that the
    application uses now. It must also be at least ``present``, the topic's partition count in
    Kafka, because Kafka cannot remove partitions.
    """
    if count > before and count >= present:
        return
    noun = "partition" if before == 1 else "partitions"
    added = f" in use ({present} in Kafka)" if present > before else ""
    raise ConfigError(
        f"{topic} has {before} {noun}{added}, and Kafka cannot remove partitions. Nothing was "
        f"changed. Choose {max(before + 1, present)} or more. See 'onceflow docs rescaling'."
    )


_CERTAINTY_LOG_ODDS: Final = log(1e6)
"""Determines how many table keys a rescale must check before it trusts the result.

A rescale checks that each table key is in the partition that it hashes to. A few keys could
pass by coincidence. So there must be enough keys to make the chance of a coincidence at most
one in a million. The value is the logarithm of these odds.
"""


class KeyPartitioningChecker:
    """Checks that each table entry is stored in the partition that its key hashes to.

    The hash depends on how the key is encoded in a record, for example with or without JSON
    quotes. The checker therefore starts with all candidate encodings (``forms``). It rules
    out an encoding as soon as that encoding hashes a key to the wrong partition.

    Fields:
        rows: The number of changelog records checked. A key may have several records.
        counterexamples: Maps each ruled-out encoding to the (partition, key) that ruled it
            out.
    """

    def __init__(self, forms: Sequence[str], before: int) -> None:
        self.rows = 0
        self.counterexamples: dict[str, tuple[int, bytes]] = {}
        self._forms = forms
        self._before = before
        self._seen: set[bytes] = set()

    @property
    def forms(self) -> list[str]:
        """The key encodings that have not been ruled out.

        With each of these encodings, every key checked so far hashes to the partition in which it
        is stored.
        """
        return [each for each in self._forms if each not in self.counterexamples]

    def check_key_partitions(
        self, form: str, number: int, keys: Sequence[bytes], chosen: Sequence[int]
    ) -> None:
        """Rule out the key encoding ``form`` if it hashes any of ``keys`` to the wrong partition.

        Args:
            form: The key encoding to test.
            number: The partition in which all of ``keys`` are stored.
            keys: The keys to test.
            chosen: For each key, the partition that it hashes to when encoded with ``form``.
        """
        if len(self._seen) < _KEYS_COUNTED:
            self._seen.update(keys[:_KEYS_COUNTED])
        if chosen.count(number) == len(chosen):
            return
        at = next(index for index, each in enumerate(chosen) if each != number)
        self.counterexamples[form] = number, keys[at]

    @property
    def has_checked_enough_keys(self) -> bool:
        """Whether enough keys were checked to detect a wrong key encoding.

        With a wrong encoding, a key may still hash to the right partition by chance, so a few
        keys prove nothing. The result is also true if there were no keys to check.
        """
        return not self._seen or len(self._seen) * log(self._before) >= _CERTAINTY_LOG_ODDS


_KEYS_COUNTED: Final = 64
"""`KeyPartitioningChecker` stops counting distinct keys when it has seen this many.

The checker tests whether each key is in the partition that it hashes to. A few keys could all pass
by chance, so the checker counts them. Even with only two partitions, 20 keys are enough to rule
out chance.
"""


def iter_unfinished_partitions(
    rescale: RescaleState, partitions: Sequence[Partition]
) -> Iterator[tuple[Partition, bool]]:
    """Yield ``(partition, is_copied)`` for each partition that a rescale has not finished.

    ``is_copied`` is True if the partition's table entries were copied to the new partitions, but
    the originals are not deleted yet.
    """
    for partition in partitions:
        copied = rescale.copied.get(partition)
        if copied is None or not copied.is_cleaned:
            yield partition, copied is not None and copied.position >= copied.end
