"""Evidence that is committed with the offsets: markers, and positions that outlive the offsets.

**The marker** is offset metadata that proves which epoch of which incarnation committed an offset.
Every transaction writes one for every claimed partition. Its text is compact, versioned and of
limited size, because Kafka stores it once per partition and commit. Reading is strict: unknown
metadata is from another program or a newer onceflow, and a guess would resume from offsets whose
meaning is unknown. This module also has the rule for ``attempts``, the only count that survives a
killed process.

**Kept positions.** Kafka deletes the offsets of a group some days after its last worker left. An
application that took this for its first start would count its input again, or skip some of it. So
positions are kept in a compacted topic as well, as records of the very transactions that commit the
offsets. Writing them in each transaction would cost milliseconds. Instead a record says whether its
position is the last one, and *no transaction moves a partition on from a position that was kept as
the last one without a record that says so* (INV-KEPT-1). Such a record is written when a partition
is claimed, when it is handed over, and when it rests; the first movement after it revokes it. Only
if a worker was killed while records flowed, it is not known how far it went beyond the position.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Final, NamedTuple

from onceflow.errors import DataAtRisk, invariant
from onceflow.ids import CommitEpoch, Incarnation, Offset, Partition, is_same_topic
from onceflow.limits import MARKER_BYTES_MAX

_VERSION: Final = "of1"
"""Grows when a field changes its meaning; an older onceflow then refuses to start."""

PROBATION_ATTEMPTS: Final = 2
"""Owners lost in a row at one offset before its record is tried alone.

One lost owner is ordinary (a killed process); two without any progress in between point at the
records. From there on single-record attempts are noted in the marker before they begin, so that
counts above this number are exact and blame one record.
"""


NO_COMMIT_EPOCH: Final = CommitEpoch(0)
"""Commit epochs count from 1."""

CLOCK_MS_MAX: Final = 8 * 10**12
"""Largest clock that a marker holds, in the year 2223."""

_CLOCK_FROM: Final = 10**12
_COMMIT_EPOCHS: Final = 500_000
_TIMED_FROM: Final = _CLOCK_FROM * 2 * _COMMIT_EPOCHS
"""A number with as many digits as this one, 19, holds a clock beside the commit epoch."""


class Handover(StrEnum):
    """Whether the owner named by a marker may still write."""

    HELD = "h"
    """The owner did not release the partition: fence it before the partition is used."""
    RELEASED = "r"
    """The owner handed the partition over with this very transaction: no fence needed."""
    UNFINISHED = "u"
    """The same, but participants had yet to commit the owner's last branch. An app without them
    must not replace this marker, which proves that branch."""


class MarkerClock(NamedTuple):
    """The event time of a partition.

    Fields:
        clock_ms: milliseconds since 1970.
        has_due_left: whether windows or timers that are due by then were still to be handled.
    """

    clock_ms: int
    has_due_left: bool = False


@dataclass(frozen=True, slots=True)
class Marker:
    """Offset metadata of one claimed partition in one committed transaction."""

    incarnation: Incarnation
    """The incarnation that committed it."""
    commit_epoch: CommitEpoch
    """The attempt of that incarnation; the same number on all its claimed partitions."""
    with_participants: CommitEpoch = NO_COMMIT_EPOCH
    """k: the incarnation's last committed epoch that had participants; 0 for none."""
    released: Handover = Handover.HELD
    attempts: int = 0
    """How often processing from this very offset was begun without progress.

    Up to ``PROBATION_ATTEMPTS``: owners lost in a row at this offset. Above: the number of further
    single-record attempts, each noted before it began. Invariant: 0 after progress.
    """
    participants: tuple[str, ...] = ()
    """Names of the participants of ``with_participants``; each of them has to show that epoch.

    So one that was added since is not taken for a restored one, and a removed one is missed.
    """
    clock: MarkerClock | None = None
    """The event time of the partition; None if it is not known or not needed."""

    def is_of(self, incarnation: Incarnation, commit_epoch: CommitEpoch) -> bool:
        """Whether this transaction wrote the marker.

        A marker with a clock distinguishes only the last 500,000 commit epochs of an incarnation.
        Callers only ask about a transaction and the last committed one before it.
        """
        own = self.commit_epoch
        if self.clock is not None:
            own, commit_epoch = (CommitEpoch(n % _COMMIT_EPOCHS) for n in (own, commit_epoch))
        return self.incarnation == incarnation and own == commit_epoch

    @property
    def _number(self) -> int:
        """The commit epoch, combined with the clock if there is one.

        An older onceflow reads this number in another worker's marker without interpreting it. So
        workers of both versions can run together, and the marker does not grow.
        """
        clock = self.clock
        invariant(
            self.commit_epoch < _TIMED_FROM
            and (clock is None or 0 <= clock.clock_ms <= CLOCK_MS_MAX),
            "INV-MARKER: a commit marker must fit its size limit and decode to what was encoded",
            commit_epoch=self.commit_epoch,
            clock=clock,
        )
        if clock is None:
            return self.commit_epoch
        timed = (_CLOCK_FROM + clock.clock_ms) * 2 + clock.has_due_left
        return timed * _COMMIT_EPOCHS + self.commit_epoch % _COMMIT_EPOCHS

    def encode(self) -> str:
        """Return the offset metadata for Kafka: ASCII, at most 256 bytes."""
        fields = (
            f"{self.incarnation}:{self._number}:{self.with_participants}"
            f":{self.released.value}:{self.attempts}"
        )
        if self.participants:
            fields += ":" + ",".join(self.participants)
        text = f"{_VERSION}:{fields}"
        invariant(
            len(text.encode()) <= MARKER_BYTES_MAX and _FORM.fullmatch(fields) is not None,
            "INV-MARKER: a commit marker must fit its size limit and decode to what was encoded",
            marker=text,
        )
        return text


@dataclass(frozen=True, slots=True)
class CommittedOffset:
    """What Kafka has for one partition of the group: a position and its writer."""

    offset: Offset | None
    """None if the group never committed this partition."""
    marker: Marker | None
    """None if onceflow did not write it (nothing committed, or by another application)."""


_FORM: Final = re.compile(
    r"(?P<incarnation>[A-Za-z0-9_-]{1,64}):(?P<commit_epoch>[0-9]{1,19})"
    r":(?P<with_participants>[0-9]{1,19}):(?P<released>[hru]):(?P<attempts>[0-9]{1,9})"
    r"(:(?P<participants>[a-z0-9_]{1,16}(,[a-z0-9_]{1,16})*))?"
)


def parse(metadata: str | None) -> Marker | None:
    """Read offset metadata.

    Returns:
        The marker, or None for empty metadata: offsets that onceflow never wrote, such as those of
        a stock Faust group. Processing continues from them.
    """
    if not metadata:
        return None
    version, _, rest = metadata.partition(":")
    if version != _VERSION:
        raise DataAtRisk(
            "the committed offset has metadata that this version of onceflow does not understand: "
            f"{metadata[:80]!r}. It was written by a newer version, or by another program that "
            "commits offsets for this consumer group, so resuming could lose or duplicate records. "
            "Run the newer version again, or stop the other program and reset the application. See "
            "app/docs/troubleshooting.md."
        )
    found = _FORM.fullmatch(rest)
    if found is None:
        raise DataAtRisk(
            f"the committed offset has a damaged commit marker: {metadata[:80]!r}. It is unknown "
            "which worker committed the offset, so resuming could lose or duplicate records. Find "
            "out what changed the group's offsets, then reset the application. See "
            "app/docs/troubleshooting.md."
        )
    names = found["participants"]
    number, clock = int(found["commit_epoch"]), None
    if number >= _TIMED_FROM:
        timed, number = divmod(number, _COMMIT_EPOCHS)
        clock = MarkerClock(timed // 2 - _CLOCK_FROM, has_due_left=timed % 2 == 1)
    return Marker(
        incarnation=Incarnation(found["incarnation"]),
        commit_epoch=CommitEpoch(number),
        with_participants=CommitEpoch(int(found["with_participants"])),
        released=Handover(found["released"]),
        attempts=int(found["attempts"]),
        participants=tuple(names.split(",")) if names else (),
        clock=clock,
    )


def claim_attempts(previous: Marker | None, own: Collection[Incarnation]) -> int:
    """Return the ``attempts`` with which a partition is claimed.

    An owner lost without progress counts, up to ``PROBATION_ATTEMPTS``. An owner that released the
    partition does not count, nor does one whose records were committed since. Nor do the ``own``
    incarnations of this process: if the group took the partition away for a while, the attempt that
    we noted last killed nobody.
    """
    if previous is None:
        return 0
    if previous.released is not Handover.HELD:
        return previous.attempts
    if previous.incarnation in own:
        return previous.attempts - (previous.attempts > PROBATION_ATTEMPTS)
    return max(previous.attempts, min(previous.attempts + 1, PROBATION_ATTEMPTS))


def commit_attempts(present: int, *, moved: bool, noted: bool) -> int:
    """Return the ``attempts`` of a partition for an epoch's marker.

    Args:
        present: the count in the last committed marker.
        moved: whether the epoch commits a higher offset than the last one.
        noted: whether a single-record attempt at the committed offset is about to begin.
    """
    kept = 0 if moved else present
    return max(kept, PROBATION_ATTEMPTS) + 1 if noted else kept


def noted_attempts(attempts: int) -> int:
    """Return how many single-record attempts at this very offset were begun and not finished."""
    return max(0, attempts - PROBATION_ATTEMPTS)


@dataclass(frozen=True, slots=True)
class Kept:
    """The last record that a worker wrote about the position of one of its partitions."""

    offset: Offset
    is_last: bool
    """Whether the partition stands there until another record says otherwise."""


NOTHING_KEPT: Final = Kept(Offset(-1), is_last=False)


def kept_after(last: Kept, offset: Offset, *, is_look_due: bool) -> Kept:
    """Return what has to be kept of a partition once ``offset`` is committed.

    It is ``last`` itself if no record is needed.

    Args:
        last: what is kept at present.
        offset: the one being committed; it never goes back.
        is_look_due: whether it is time to check which partitions rest, and to keep the positions
            of the others, so that little is unknown after a kill.
    """
    if offset == last.offset and (last.is_last or is_look_due):
        return last if last.is_last else Kept(offset, is_last=True)
    return Kept(offset, is_last=False) if last.is_last or is_look_due else last


@dataclass(frozen=True, slots=True)
class KeptPosition:
    """A record of the topic of positions.

    Attributes:
        topic_id: of the topic that the offset belongs to. If that was deleted and made again, the
            topic of this name has another id.
        offset: the one committed with this record.
        metadata: of that offset: the marker.
        is_last: as in ``Kept``.
        tables: names of the tables that follow the partition and have had all of it so far; None
            if that is not known. A program without one of the tables leaves its name out, so that
            the table gets the missed records once it is back.
        delay_ms: how late the data of the partition is, see `decisions.event_time.watermarks`; None
            if that is not known.
    """

    topic_id: str
    offset: int
    metadata: str
    is_last: bool
    tables: tuple[str, ...] | None = None
    delay_ms: int | None = None


def recall(
    kept: Mapping[Partition, KeptPosition], topic_ids: Mapping[str, str]
) -> dict[Partition, CommittedOffset]:
    """Return committed offsets that Kafka has deleted, with their markers.

    If a partition moved on from its kept position, it has a marker and no offset.

    Args:
        kept: of partitions without a committed offset.
        topic_ids: of the topics that exist now. Positions of a topic with another id are ignored.
    """
    return {
        partition: CommittedOffset(Offset(at.offset) if at.is_last else None, parse(at.metadata))
        for partition, at in sorted(kept.items())
        if partition.topic in topic_ids and is_same_topic(topic_ids[partition.topic], at.topic_id)
    }


def unknown(committed: Mapping[Partition, CommittedOffset]) -> str | None:
    """Return why nobody may go on with these partitions: some have a marker, but no offset."""
    lost = [p for p, at in sorted(committed.items()) if at.offset is None and at.marker is not None]
    if not lost:
        return None
    names = ", ".join(f"{partition.topic}[{partition.number}]" for partition in lost)
    return (
        f"Kafka has deleted the committed offsets of {names}, as it does some days after the last "
        "worker stops (offsets.retention.minutes). That worker was killed while processing "
        "records, so the offset backup is not exact. No records were processed, because records "
        "would be lost or duplicated. Start from scratch with empty tables: 'onceflow reset "
        "MODULE:APP --execute'. Or keep the tables and resume at the last offsets in the backup, "
        "in which case up to the last minute of input before the kill takes effect twice: "
        "'onceflow reset MODULE:APP --keep-tables --to kept --execute'. See "
        "app/docs/troubleshooting.md."
    )


def forgotten(app: str, changelogs: list[str]) -> DataAtRisk:
    """Return the error for an application that has state, and no position in any of its input."""
    return DataAtRisk(
        f"{app} has run before: there are records in {', '.join(changelogs)}. But Kafka has no "
        "committed offset for any of its input partitions. Kafka deletes offsets some days after "
        "the last worker stops (offsets.retention.minutes), and a copy of a cluster may lack them. "
        "No records were processed, because input would be skipped, or applied to the tables a "
        "second time. Start from scratch with empty tables: 'onceflow reset MODULE:APP --execute'. "
        "Or keep the tables and resume at the time when the last worker stopped: 'onceflow reset "
        "MODULE:APP --keep-tables --to TIME --execute'. See app/docs/troubleshooting.md."
    )
