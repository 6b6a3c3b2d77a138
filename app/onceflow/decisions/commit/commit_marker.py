"""Commit markers and the offset backup: the evidence that is committed with the offsets.

**The commit marker** is offset metadata that proves which epoch of which incarnation committed an
offset. Every transaction writes one for every claimed partition. Its text is compact, versioned and
of limited size, because Kafka stores it once per partition and commit. Parsing is strict: unknown
metadata comes from another program or a newer onceflow, and a guess would resume from offsets whose
meaning is unknown. This module also has the rule for ``attempts``, the only count that survives a
killed process.

**The offset backup.** Kafka deletes a group's offsets some days after its last worker left. An
application that mistook this for its first start would duplicate or skip input. So offsets are also
written to a compacted topic, in the transactions that commit them. Doing so in every transaction
would cost milliseconds. Instead a backup record says whether its offset is final, and *no
transaction advances a partition past a final offset without writing a record that says so*
(INV-KEPT-1). A final record is written when a partition is claimed, handed over or idle; the next
progress revokes it. The backup is therefore inexact only if a worker was killed while records were
flowing.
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
"""The marker format's version. An older onceflow fails to start on a newer format."""

PROBATION_ATTEMPTS: Final = 2
"""The number of crashes at one offset after which the record there is processed alone.

One crash is ordinary, for example when a process is killed. Two crashes without progress in between
suggest a poison pill. From then on, each attempt to process the record alone is counted in the
commit marker before it begins. A count above this number is therefore exact, and refers to one
record.
"""


NO_COMMIT_EPOCH: Final = CommitEpoch(0)
"""The placeholder for "no epoch". Commit epochs count from 1."""

WATERMARK_MS_MAX: Final = 8 * 10**12
"""The largest watermark that a marker can hold, in the year 2223."""

_WATERMARK_BASE: Final = 10**12
_EPOCH_MODULUS: Final = 500_000
_PACKED_EPOCH_MIN: Final = _WATERMARK_BASE * 2 * _EPOCH_MODULUS
"""An epoch field of at least this value (19 digits) also contains a watermark."""


class PartitionReleaseState(StrEnum):
    """Whether a partition's last owner has released it, or may still write to it."""

    HELD = "h"
    """The owner did not release the partition. The next owner must fence it first."""
    RELEASED = "r"
    """The owner released the partition in this transaction, so it need not be fenced."""
    UNFINISHED = "u"
    """The owner released the partition before the sinks had committed its last transaction.

    Only this marker shows that the sinks must commit. An app without these sinks must therefore not
    overwrite the marker.
    """


class MarkerWatermark(NamedTuple):
    """The watermark of a partition, as stored in its commit marker.

    Fields:
        clock_ms: milliseconds since 1970.
        has_due_left: whether some windows or timers were due at this watermark, but had not fired
            yet.
    """

    clock_ms: int
    has_due_left: bool = False


@dataclass(frozen=True, slots=True)
class CommitMarker:
    """The metadata that onceflow commits with each Kafka offset.

    It records which worker instance committed the offset, and in which epoch.
    """

    incarnation: Incarnation
    """The worker instance that committed the offset."""
    commit_epoch: CommitEpoch
    """The number of the epoch (transaction) that committed the offset.

    A worker writes the same number for all of its partitions.
    """
    with_participants: CommitEpoch = NO_COMMIT_EPOCH
    """The incarnation's last committed epoch that wrote to two-phase sinks, or 0 if none."""
    released: PartitionReleaseState = PartitionReleaseState.HELD
    attempts: int = 0
    """How often processing began at this offset without making progress.

    Up to ``PROBATION_ATTEMPTS``, the number counts the workers that died in a row at this offset.
    Beyond that, it counts the attempts to process the record alone. Each of these attempts is
    counted before it begins. Invariant: the number is 0 after any progress.
    """
    participants: tuple[str, ...] = ()
    """The names of the two-phase sinks that must have committed epoch ``with_participants``.

    The list shows whether a sink that lacks the epoch was newly added or was restored from a
    backup. It also shows whether a sink was removed.
    """
    clock: MarkerWatermark | None = None
    """The partition's watermark; None if it is not known or not needed."""

    def is_written_by(self, incarnation: Incarnation, commit_epoch: CommitEpoch) -> bool:
        """Return whether the given worker instance wrote this marker in the given epoch.

        A marker with a watermark stores the epoch modulo 500,000. That is precise enough, because
        callers ask only about the current transaction and the last committed transaction.
        """
        own = self.commit_epoch
        if self.clock is not None:
            own, commit_epoch = (CommitEpoch(n % _EPOCH_MODULUS) for n in (own, commit_epoch))
        return self.incarnation == incarnation and own == commit_epoch

    @property
    def _packed_epoch(self) -> int:
        """The commit epoch, packed into one integer with the watermark if there is one.

        An older onceflow reads this number in another worker's marker without interpreting it. So
        workers of both versions can run together, and the marker does not grow.
        """
        watermark = self.clock
        invariant(
            self.commit_epoch < _PACKED_EPOCH_MIN
            and (watermark is None or 0 <= watermark.clock_ms <= WATERMARK_MS_MAX),
            "INV-MARKER: a commit marker must fit its size limit and decode to what was encoded",
            commit_epoch=self.commit_epoch,
            clock=watermark,
        )
        if watermark is None:
            return self.commit_epoch
        timed = (_WATERMARK_BASE + watermark.clock_ms) * 2 + watermark.has_due_left
        return timed * _EPOCH_MODULUS + self.commit_epoch % _EPOCH_MODULUS

    def encode(self) -> str:
        """Return the offset metadata for Kafka: ASCII, at most 256 bytes."""
        fields = (
            f"{self.incarnation}:{self._packed_epoch}:{self.with_participants}"
            f":{self.released.value}:{self.attempts}"
        )
        if self.participants:
            fields += ":" + ",".join(self.participants)
        text = f"{_VERSION}:{fields}"
        invariant(
            len(text.encode()) <= MARKER_BYTES_MAX
            and _MARKER_PATTERN.fullmatch(fields) is not None,
            "INV-MARKER: a commit marker must fit its size limit and decode to what was encoded",
            marker=text,
        )
        return text


@dataclass(frozen=True, slots=True)
class CommittedOffset:
    """The group's committed offset of one partition, with its commit marker."""

    offset: Offset | None
    """The committed offset, or None if the group never committed this partition."""
    marker: CommitMarker | None
    """The commit marker, or None if onceflow did not commit an offset for the partition."""


_MARKER_PATTERN: Final = re.compile(
    r"(?P<incarnation>[A-Za-z0-9_-]{1,64}):(?P<commit_epoch>[0-9]{1,19})"
    r":(?P<with_participants>[0-9]{1,19}):(?P<released>[hru]):(?P<attempts>[0-9]{1,9})"
    r"(:(?P<participants>[a-z0-9_]{1,16}(,[a-z0-9_]{1,16})*))?"
)


def parse_marker(metadata: str | None) -> CommitMarker | None:
    """Parse a commit marker from offset metadata.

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
    found = _MARKER_PATTERN.fullmatch(rest)
    if found is None:
        raise DataAtRisk(
            f"the committed offset has a damaged commit marker: {metadata[:80]!r}. It is unknown "
            "which worker committed the offset, so resuming could lose or duplicate records. Find "
            "out what changed the group's offsets, then reset the application. See "
            "app/docs/troubleshooting.md."
        )
    names = found["participants"]
    number, watermark = int(found["commit_epoch"]), None
    if number >= _PACKED_EPOCH_MIN:
        timed, number = divmod(number, _EPOCH_MODULUS)
        watermark = MarkerWatermark(timed // 2 - _WATERMARK_BASE, has_due_left=timed % 2 == 1)
    return CommitMarker(
        incarnation=Incarnation(found["incarnation"]),
        commit_epoch=CommitEpoch(number),
        with_participants=CommitEpoch(int(found["with_participants"])),
        released=PartitionReleaseState(found["released"]),
        attempts=int(found["attempts"]),
        participants=tuple(names.split(",")) if names else (),
        clock=watermark,
    )


def compute_attempt_count_on_takeover(
    previous: CommitMarker | None, own: Collection[Incarnation]
) -> int:
    """Return the attempt count for this worker's first commit marker on a partition.

    The count grows by one if the previous owner died without progress, up to
    ``PROBATION_ATTEMPTS``. It does not grow if that owner released the partition or committed
    records.

    It also does not grow for the ``own`` incarnations of this process. The group only took the
    partition away for a while, so the last recorded attempt did not crash the process.
    """
    if previous is None:
        return 0
    if previous.released is not PartitionReleaseState.HELD:
        return previous.attempts
    if previous.incarnation in own:
        return previous.attempts - (previous.attempts > PROBATION_ATTEMPTS)
    return max(previous.attempts, min(previous.attempts + 1, PROBATION_ATTEMPTS))


def compute_attempt_count_on_commit(present: int, *, moved: bool, is_isolating: bool) -> int:
    """Return the value of ``CommitMarker.attempts`` to commit for a partition.

    Args:
        present: the count in the last committed marker.
        moved: whether the epoch commits a higher offset than the last one.
        is_isolating: whether a single-record attempt at the committed offset is about to begin.
    """
    count = 0 if moved else present
    return max(count, PROBATION_ATTEMPTS) + 1 if is_isolating else count


def count_single_record_attempts(attempts: int) -> int:
    """Return how many of a commit marker's ``attempts`` processed one record alone.

    None of these attempts finished.
    """
    return max(0, attempts - PROBATION_ATTEMPTS)


@dataclass(frozen=True, slots=True)
class OffsetBackupState:
    """The last offset backup record that this worker wrote for one of its partitions."""

    offset: Offset
    is_last: bool
    """Whether the offset is final: no later offset is committed without a new backup record."""


NO_BACKUP: Final = OffsetBackupState(Offset(-1), is_last=False)


def compute_next_backup_state(
    last: OffsetBackupState, offset: Offset, *, is_backup_due: bool
) -> OffsetBackupState:
    """Return the offset backup state of a partition once ``offset`` is committed.

    Returns ``last`` itself if no backup record is needed.

    Args:
        last: the current state.
        offset: the offset being committed; it never decreases.
        is_backup_due: whether the periodic backup is due. That backup marks the offset of an idle
            partition as final, and updates the offset of a busy partition. The backup is then
            nearly current if the worker is killed.
    """
    if offset == last.offset and (last.is_last or is_backup_due):
        return last if last.is_last else OffsetBackupState(offset, is_last=True)
    return OffsetBackupState(offset, is_last=False) if last.is_last or is_backup_due else last


@dataclass(frozen=True, slots=True)
class OffsetBackupRecord:
    """A record of the offset backup topic.

    Attributes:
        topic_id: the id of the offset's topic. A topic that was deleted and recreated has another
            id.
        offset: the offset that was committed together with this record.
        metadata: the encoded commit marker of that offset.
        is_last: whether the offset is final; see ``OffsetBackupState``.
        tables: the tables that are materialized from the partition and have received all of its
            records so far, or None if unknown. An application without one of the tables omits its
            name, so that the table receives the missed records once it is declared again.
        delay_ms: the delay of the partition's data (see `decisions.event_time.watermarks`), or None
            if unknown.
    """

    topic_id: str
    offset: int
    metadata: str
    is_last: bool
    tables: tuple[str, ...] | None = None
    delay_ms: int | None = None


def restore_offsets_from_backup(
    backups: Mapping[Partition, OffsetBackupRecord], topic_ids: Mapping[str, str]
) -> dict[Partition, CommittedOffset]:
    """Recover the committed offsets that Kafka has deleted, from the offset backup.

    A partition may have advanced after its last backup. Its result then has a commit marker, but
    the offset is None.

    Args:
        backups: the backup records of the partitions without a committed offset.
        topic_ids: the current id of each topic. Backups with another id are ignored.
    """
    return {
        partition: CommittedOffset(
            Offset(at.offset) if at.is_last else None, parse_marker(at.metadata)
        )
        for partition, at in sorted(backups.items())
        if partition.topic in topic_ids and is_same_topic(topic_ids[partition.topic], at.topic_id)
    }


def explain_lost_offsets(committed: Mapping[Partition, CommittedOffset]) -> str | None:
    """Return an error message if the committed offset of any partition is lost.

    An offset is lost if the partition has a commit marker but no offset.
    """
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


def offsets_expired_error(app: str, changelogs: list[str]) -> DataAtRisk:
    """Return the error for an application that has state but no committed input offset."""
    return DataAtRisk(
        f"{app} has run before: there are records in {', '.join(changelogs)}. But Kafka has no "
        "committed offset for any of its input partitions. Kafka deletes offsets some days after "
        "the last worker stops (offsets.retention.minutes), and a copy of a cluster may lack them. "
        "No records were processed, because input would be skipped, or applied to the tables a "
        "second time. Start from scratch with empty tables: 'onceflow reset MODULE:APP --execute'. "
        "Or keep the tables and resume at the time when the last worker stopped: 'onceflow reset "
        "MODULE:APP --keep-tables --to TIME --execute'. See app/docs/troubleshooting.md."
    )
