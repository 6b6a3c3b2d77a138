"""Decides how an application with state gets more partitions.

If their number grows by a whole factor, the keys of partition 3 of 8 go to 3, 11, 19 and 27 of 32,
and nowhere else. So the state of a partition splits, and never mixes.

Kafka moves no records, and producers learn of new partitions some minutes later. Until then a key
lies in its old partition and in its new one. So a topic first grows, and the application goes on
with the partitions that it had, while the new ones wait (`Stage.SETTLING`). When all that is unread
lies where its keys belong, the rows move, and the new partitions begin at their first record. So
all records of a key are processed in the order in which they were sent.

Event time stands still meanwhile: a window that closed would miss the records that wait.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from math import log
from typing import Final, NamedTuple

from onceflow.errors import ConfigError, invariant
from onceflow.ids import Partition, is_same_topic

ANEW: Final = (
    "repartition the input to any partition count with app.group_by(..., partitions=...) in a new "
    "version, and deploy that version as a blue/green upgrade ('onceflow worker MODULE:APP --after "
    "ID')"
)
"""The way where no rescale is possible."""


class Stage(StrEnum):
    """How far an application's change of partitions is."""

    SETTLING = "settling"
    """The input has more partitions, and workers read only those that it had."""
    MOVING = "moving"
    """Rows are on their way. No worker may start."""
    RETURNING = "returning"
    """Rows are on their way back. No worker may start."""
    DONE = "done"


@dataclass(frozen=True, slots=True)
class Grown:
    """A topic with more partitions than before."""

    topic_id: str
    before: int
    count: int
    first: int

    def describes(self, topic_id: str, partition_count: int) -> bool:
        """Return whether a topic is this one, with its new partitions."""
        return is_same_topic(self.topic_id, topic_id) and self.count == partition_count

    def belongs_to(self, number: int, chosen: int) -> int:
        """Return the partition of a record that lies in ``number``, and whose key chooses another.

        That is a stray one only if it lies where fewer partitions would have put it. Else whoever
        sent it chose the partition by itself.
        """
        is_stray = number < self.before and chosen % self.first == number % self.first
        return chosen if is_stray else number


class Copied(NamedTuple):
    """How far the records of a partition are in their new ones.

    Fields:
        position: the next offset to copy.
        end: where copying ends. What comes later was written by the move itself.
        is_cleaned: whether the rows that left are deleted in the old partition.
    """

    position: int
    end: int
    is_cleaned: bool = False


@dataclass(frozen=True, slots=True)
class Growth:
    """The last change of an application's partitions.

    Attributes:
        since_ms: when the input got its new partitions: the time of day of the machine that ran
            the command.
        topics: those that grow together.
        forms: by table, how to get the key of a record from that of its row: a name of
            ``operate.rescale.row_migration.FORMS`` or ``module:function``. Empty until rows move.
        copied: of the partitions that were begun.
        earlier: topics that grew before, and not this time.
        owners: the last workers before the rows moved, by their incarnations; only once they have.
    """

    stage: Stage
    since_ms: int
    topics: Mapping[str, Grown]
    forms: Mapping[str, str] = field(default_factory=dict[str, str])
    copied: Mapping[Partition, Copied] = field(default_factory=dict[Partition, Copied])
    earlier: Mapping[str, Grown] = field(default_factory=dict[str, Grown])
    owners: Sequence[str] = ()

    @property
    def counts(self) -> dict[str, int]:
        """The partition counts with which workers go on while topics settle."""
        is_settling = self.stage is Stage.SETTLING
        return {name: each.before for name, each in self.topics.items() if is_settling}

    @property
    def settled(self) -> dict[str, Grown]:
        """The topics that have their present count for good."""
        return {**self.earlier, **self.topics} if self.stage is Stage.DONE else {**self.earlier}

    def with_copied(self, partition: Partition, copied: Copied) -> Growth:
        """Return the same with another progress of a partition."""
        before = self.copied.get(partition)
        invariant(
            not copied.is_cleaned or (before is not None and before.position >= before.end),
            "INV-RESCALE-1: entries are deleted from their old partition only after all of them "
            "are in their new partitions",
            partition=partition,
            before=before,
        )
        return replace(self, copied={**self.copied, partition: copied})

    def with_returned(self, partition: Partition) -> Growth:
        """Return the same after all rows of a partition are in it again, and may be elsewhere."""
        at = self.copied[partition]._replace(position=_NOTHING, is_cleaned=False)
        return replace(self, copied={**self.copied, partition: at})

    def without(self, partition: Partition) -> Growth:
        """Return the same after nothing of a partition is elsewhere any more."""
        copied = {each: at for each, at in self.copied.items() if each != partition}
        return replace(self, copied=copied)

    def has_left(self, partition: Partition) -> bool:
        """Return whether rows of a partition may be in their new ones only."""
        at = self.copied[partition]
        return at.position >= at.end


_NOTHING: Final = -1
"""Below every end of a log, so that nothing counts as copied."""


def new_partitions(number: int, before: int, count: int) -> range:
    """Return the partitions to which the keys of a partition go, besides itself."""
    return range(number + before, count, before)


def used_counts(
    counts: Mapping[str, int], begun: Collection[Partition], read: Collection[str]
) -> dict[str, int]:
    """Return how many partitions an application uses of each of its topics.

    Kafka's own tools can add some beside it. Workers leave then, so that the new ones stay unread.

    Args:
        counts: how many partitions the topics have.
        begun: partitions with a committed offset: workers claim all that they read.
        read: the topics that it reads. The others, as changelogs, have as many partitions as one of
            these.
    """
    used = dict(counts)
    for name in read:
        numbers = {each.number for each in begun if each.topic == name}
        if numbers == {*range(len(numbers))} and numbers:
            used[name] = len(numbers)
    known = {used[name] for name in read}
    for name in counts.keys() - set(read):
        if counts[name] not in known:
            fewer = [count for count in known if count < counts[name]]
            used[name] = max(fewer, default=counts[name])
    return used


def check_factor(topic: str, before: int, count: int, present: int) -> None:
    """Refuse a number of partitions with which state would mix."""
    if count > before and count % before == 0 and count >= present:
        return
    least = max(2, -(-present // before))
    ways = ", ".join(str(before * factor) for factor in range(least, least + 3))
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
        f"{topic} has {before} {noun}{added}, and {problem}. Nothing was changed. Choose {ways} or "
        f"another multiple. Alternatively, {ANEW}. See app/docs/rescaling.md."
    )


_ODDS: Final = log(1e6)
"""Rows count as placed by their keys if chance would place them so once in a million tables."""


class Placing:
    """Whether the rows of a table lie where the keys of their records put them.

    A row has the record's key as JSON, or as the text that the JSON stands for. Which of these
    ``forms`` a table has is not known at first. One that is wrong puts some row into another
    partition than the one where it lies, and is given up then.

    Fields:
        rows: how many were looked at, with several records of a key perhaps.
        elsewhere: a row that lies elsewhere, as (partition, key), for each form that was given up.
    """

    def __init__(self, forms: Sequence[str], before: int) -> None:
        self.rows = 0
        self.elsewhere: dict[str, tuple[int, bytes]] = {}
        self._forms = forms
        self._before = before
        self._seen: set[bytes] = set()

    @property
    def forms(self) -> list[str]:
        """The forms in which all rows so far lie where they belong."""
        return [each for each in self._forms if each not in self.elsewhere]

    def look(self, form: str, number: int, keys: Sequence[bytes], chosen: Sequence[int]) -> None:
        """Compare the partition of rows with the ones that their keys choose."""
        if len(self._seen) < _KEYS_COUNTED:
            self._seen.update(keys[:_KEYS_COUNTED])
        if chosen.count(number) == len(chosen):
            return
        at = next(index for index, each in enumerate(chosen) if each != number)
        self.elsewhere[form] = number, keys[at]

    @property
    def is_certain(self) -> bool:
        """Whether there are enough keys to exclude chance."""
        return not self._seen or len(self._seen) * log(self._before) >= _ODDS


_KEYS_COUNTED: Final = 64
"""Different keys that are counted: with two partitions 20 are enough."""


def steps(growth: Growth, partitions: Sequence[Partition]) -> Iterator[tuple[Partition, bool]]:
    """Yield the partitions that are left, and whether each is copied and only has to be cleaned."""
    for partition in partitions:
        copied = growth.copied.get(partition)
        if copied is None or not copied.is_cleaned:
            yield partition, copied is not None and copied.position >= copied.end
