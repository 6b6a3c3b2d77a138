"""Defines commit markers and the offset backup. Both are written when offsets are committed.

**A commit marker** is the metadata of a committed Kafka offset. It identifies the worker instance
and the transaction (epoch) that committed the offset. `offset_selection` decides for which
partitions a transaction writes one. Kafka stores all these markers, so the format is compact and
limited in size.

The format is versioned, and parsing is strict. Unknown metadata comes from another program or a
newer onceflow, so resuming from its offset would be unsafe.

A marker also counts the failed attempts to process the record at its offset (``attempts``). The
count is stored there because counts in memory are lost when a process is killed.

**The offset backup** is a copy of the committed offsets in a compacted topic. Kafka deletes a
group's offsets a few days after its last worker has left. Without the backup, the application would
then assume that it had never run, and would duplicate or skip input.

A backup record is written in the same transaction that commits its offset. Not every transaction
writes one, because that would add milliseconds to each commit. So the backup may lag behind the
committed offset. A backup record that is marked as *final* does not lag: it equals the committed
offset (INV-KEPT-1).

A final record is written when a partition is taken over, handed over or idle. The next
transaction that advances the partition must replace the final record with a non-final one.

A worker that shuts down cleanly hands over its partitions, and so leaves final records. The
backup of a stopped application therefore lags only if a worker was killed while processing.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from enum import StrEnum
from typing import Final, NamedTuple

from onceflow.decisions.order.sort_state import SortState
from onceflow.errors import DataAtRisk, invariant
from onceflow.ids import CommitEpoch, Incarnation, Offset, Partition, is_same_topic
from onceflow.limits import MARKER_BYTES_MAX

_VERSION: Final = "of1"
"""The format version at the start of every commit marker (the metadata of a committed offset).

A worker refuses to start if it finds a format that it does not know.
"""

_SORTED_VERSION: Final = "of2"
"""The version of a marker that begins with a `SortState`, without which the offset is misread."""

PROBATION_ATTEMPTS: Final = 2
"""After this many crashes at the same offset, the worker processes that record alone.

One crash is ordinary, but two without progress suggest a poison pill.

Up to this number, an offset's attempt count holds crashes that any record in the
transaction may have caused. Each further attempt processes only the record at that
offset, and is counted before it starts. So the part of the count above this number is
exact, and concerns only that record.
"""


NO_COMMIT_EPOCH: Final = CommitEpoch(0)
"""The placeholder for "no transaction". Real transaction numbers (epochs) start at 1."""

WATERMARK_MS_MAX: Final = 8 * 10**12
"""The largest watermark that fits in the metadata of a committed offset (the commit marker).

This time is in the year 2223.
"""

_WATERMARK_BASE: Final = 10**12
_EPOCH_MODULUS: Final = 500_000
_PACKED_EPOCH_MIN: Final = _WATERMARK_BASE * 2 * _EPOCH_MODULUS
"""The threshold that distinguishes a plain transaction number (epoch) from a packed one.

One integer in the offset metadata holds either the transaction number alone, or that number packed
together with a watermark. Packed values have 19 digits and start at this threshold.
"""


class PartitionReleaseState(StrEnum):
    """Whether a partition's last owner has released it cleanly, or may still write to it."""

    HELD = "h"
    """The partition's owner has not released it, and may still write to it.

    The next owner must fence that worker first.
    """
    RELEASED = "r"
    """The owner released the partition cleanly, so the next owner need not fence that worker."""
    UNFINISHED = "u"
    """The owner released the partition before its last transaction was committed in the sinks.

    Only the offset metadata then shows that this commit is still outstanding. So a worker that
    lacks these sinks must not overwrite the metadata.
    """


class MarkerWatermark(NamedTuple):
    """A partition's watermark, as stored in the metadata of its committed offset.

    Fields:
        clock_ms: the watermark, in milliseconds since 1970.
        has_due_left: whether some windows or timers were due at this watermark, but had not fired
            yet, or were held back by the watermark of an earlier stage.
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

    The worker may have committed later epochs that did not change this partition.
    """
    with_participants: CommitEpoch = NO_COMMIT_EPOCH
    """The number of the worker's last committed transaction that wrote to two-phase sinks.

    It is 0 if this worker instance has committed no such transaction.
    """
    released: PartitionReleaseState = PartitionReleaseState.HELD
    attempts: int = 0
    """The number of unsuccessful attempts at this offset, used to detect poison pills.

    Each crash at this offset adds one, until the count reaches ``PROBATION_ATTEMPTS``. From
    then on, the record is processed alone, and each attempt is counted before it starts.

    Invariant: the count returns to 0 when the offset advances.
    """
    participants: tuple[str, ...] = ()
    """The names of the sinks that took part in the worker's last two-phase commit.

    The field ``with_participants`` holds the number of that transaction. Recovery may find
    that a sink lacks the transaction. If the sink is listed here, it has lost data. If not,
    the sink was simply added later. Recovery also uses the list to detect sinks that were
    removed from the application.
    """
    clock: MarkerWatermark | None = None
    """The partition's watermark; None if it is not known or not needed."""
    sort: SortState | None = None
    """The records that the offset stands for, while a sorted partition has unprocessed ones."""

    def is_written_by(self, incarnation: Incarnation, commit_epoch: CommitEpoch) -> bool:
        """Return whether the given worker instance and transaction committed this metadata.

        ``commit_epoch`` must be the number of a recent transaction.
        Metadata that includes a watermark stores this number only modulo 500,000, so an older
        number could match by accident.
        """
        own = self.commit_epoch
        if self.clock is not None:
            own, commit_epoch = (CommitEpoch(n % _EPOCH_MODULUS) for n in (own, commit_epoch))
        return self.incarnation == incarnation and own == commit_epoch

    @property
    def _packed_epoch(self) -> int:
        """The transaction number (epoch) and the optional watermark, packed into one integer.

        The stored format has no separate field for the watermark.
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
        """Return the offset metadata for Kafka: ASCII, at most 256 bytes besides ``sort``."""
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
        return text if self.sort is None else f"{_SORTED_VERSION}:{self.sort.encode()}:{fields}"


@dataclass(frozen=True, slots=True)
class CommittedOffset:
    """The consumer group's committed offset for one partition, with its parsed metadata."""

    offset: Offset | None
    """The committed offset, or None if the group never committed this partition."""
    marker: CommitMarker | None
    """The offset's parsed metadata; None if onceflow did not commit an offset for the partition."""

    @property
    def sort_state(self) -> SortState | None:
        """The state of a sorted partition, unless ``onceflow reset`` has moved the offset."""
        state = self.marker.sort if self.marker else None
        return state if state is not None and state.position == self.offset else None


_MARKER_PATTERN: Final = re.compile(
    r"(?P<incarnation>[A-Za-z0-9_-]{1,64}):(?P<commit_epoch>[0-9]{1,19})"
    r":(?P<with_participants>[0-9]{1,19}):(?P<released>[hru]):(?P<attempts>[0-9]{1,9})"
    r"(:(?P<participants>[a-z0-9_]{1,16}(,[a-z0-9_]{1,16})*))?"
)


def parse_marker(metadata: str | None) -> CommitMarker | None:
    """Parse the metadata of a committed Kafka offset into a `CommitMarker`.

    Returns:
        The marker, or None if the metadata is empty. Empty metadata means that another consumer,
        such as plain Faust, committed the offset. onceflow can resume from such an offset.
    """
    if not metadata:
        return None
    if guard := re.match(r"unfinished onceflow \w+", metadata):
        raise DataAtRisk(
            f"The committed offsets are locked by an {guard[0]}. No records were processed. Wait "
            "for that command to finish. If it was interrupted, run it again with the same "
            "arguments. See 'onceflow docs troubleshooting'."
        )
    version, _, rest = metadata.partition(":")
    sort = None
    if version == _SORTED_VERSION:
        encoded, _, fields = rest.partition(":")
        with suppress(ValueError):
            sort, version, rest = SortState.decode(encoded), _VERSION, fields
    if version != _VERSION:
        raise DataAtRisk(
            "the committed offset has metadata that this version of onceflow does not understand: "
            f"{metadata[:80]!r}. It was written by a newer version, or by another program that "
            "commits offsets for this consumer group, so resuming could lose or duplicate "
            "records. Run the newer version again, or stop the other program and start from "
            "scratch with empty tables: 'onceflow reset MODULE:APP --execute'. See "
            "'onceflow docs troubleshooting'."
        )
    found = _MARKER_PATTERN.fullmatch(rest)
    if found is None:
        raise DataAtRisk(
            f"the committed offset has a damaged commit marker: {metadata[:80]!r}. It is unknown "
            "which worker committed the offset, so resuming could lose or duplicate records. Find "
            "out what changed the group's offsets, then start from scratch with empty tables: "
            "'onceflow reset MODULE:APP --execute'. See 'onceflow docs troubleshooting'."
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
        sort=sort,
    )


def compute_attempt_count_on_takeover(
    previous: CommitMarker | None, own: Collection[Incarnation]
) -> int:
    """Return how many attempts have failed at the committed offset of a partition.

    A worker calls this function when it takes over the partition. The count reveals poison
    pills: records that crash every worker that processes them.

    The count is stored in the offset metadata, and grows in two ways:

    - The first ``PROBATION_ATTEMPTS`` attempts are counted after they fail. This function adds
      one if the previous owner crashed.
    - Each further attempt is counted before it starts. The stored count then already includes
      the crash, so this function adds nothing.

    Args:
        previous: the offset metadata that the previous owner committed.
        own: the current and earlier instance ids of this process. A previous owner with one of
            these ids did not crash.
    """
    if previous is None:
        return 0
    if previous.released is not PartitionReleaseState.HELD:
        return previous.attempts
    if previous.incarnation in own:
        # This process only lost the partition and did not crash, so its last attempt does not
        # count.
        return previous.attempts - (previous.attempts > PROBATION_ATTEMPTS)
    return max(previous.attempts, min(previous.attempts + 1, PROBATION_ATTEMPTS))


def compute_attempt_count_on_commit(present: int, *, moved: bool, is_isolating: bool) -> int:
    """Return the attempt count to store with a partition's offset in the next commit.

    The count (``CommitMarker.attempts``) is the number of unsuccessful attempts to process the
    record at that offset. A high count suggests that the record is a poison pill.

    Args:
        present: the count that was stored in the last commit.
        moved: whether the next commit advances the offset. That resets the count.
        is_isolating: whether the record is about to be processed alone. That attempt may
            crash the worker, so it is counted before it starts.
    """
    count = 0 if moved else present
    return max(count, PROBATION_ATTEMPTS) + 1 if is_isolating else count


def count_single_record_attempts(attempts: int) -> int:
    """Return how many times a suspected poison pill was processed alone.

    ``attempts`` is the total number of attempts. The first ``PROBATION_ATTEMPTS`` attempts
    process the record along with other records. Each further attempt processes it alone.
    """
    return max(0, attempts - PROBATION_ATTEMPTS)


@dataclass(frozen=True, slots=True)
class OffsetBackupState:
    """The offset that this worker last wrote to the offset backup topic for one partition."""

    offset: Offset
    is_last: bool
    """Whether the backed-up offset is known to equal the committed offset (a "final" backup).

    A final backup would be wrong as soon as the committed offset advances. So the transaction
    that advances the offset must also write a new backup record.
    """


NO_BACKUP: Final = OffsetBackupState(Offset(-1), is_last=False)


def compute_next_backup_state(
    last: OffsetBackupState, offset: Offset, *, is_backup_due: bool
) -> OffsetBackupState:
    """Return the state to write to the offset backup topic, or ``last`` for no write.

    A backup is *final* (the field ``is_last``) if it is known to equal the committed offset.
    Most commits write no backup. There are two exceptions:

    - The previous backup is final, but the offset has advanced since. A non-final backup must
      replace it.
    - The previous backup is not final, and the periodic backup is due. If the offset has not
      changed, the partition is idle, so the new backup is final.

    Args:
        last: the state of the partition's previous backup.
        offset: the offset that is being committed. It never decreases.
        is_backup_due: whether the periodic backup is due.
    """
    if offset == last.offset and (last.is_last or is_backup_due):
        # The partition is idle, so its backup can be marked as exact.
        return last if last.is_last else OffsetBackupState(offset, is_last=True)
    # Periodic writes keep a busy partition's backup recent, in case the worker is killed.
    return OffsetBackupState(offset, is_last=False) if last.is_last or is_backup_due else last


@dataclass(frozen=True, slots=True)
class OffsetBackupRecord:
    """A backup copy of one partition's committed offset, stored in a compacted topic.

    Attributes:
        topic_id: the id of the input topic. A topic gets a new id if it is deleted and
            recreated.
        offset: the offset that was committed together with this backup.
        metadata: the metadata (commit marker) of that offset.
        is_last: whether ``offset`` is known to be the latest committed offset. If False, later
            offsets may have been committed without a backup. See ``OffsetBackupState``.
        tables: the materialized tables that have received all records of the partition so far,
            or None if unknown. If the application stops declaring a table, the table is
            removed from this list. If the table is later declared again, it receives the
            records that it missed.
        delay_ms: how far the partition's event times usually lag behind the wall clock, or
            None if unknown. See `decisions.event_time.watermarks`.
        held_ms: the highest event time so far, if the watermark is lower because it waits for the
            application's own senders, or for the topics that a pattern has yet to find.
        since_ms: the wall-clock time of the first backup of this offset, or None if unknown. It
            tells a restarted worker for how long the partition has had no record.
        has_key_ranges: whether the writer maintains the ranges of shared idempotency keys; see
            `engine.metadata.key_ranges`.
    """

    topic_id: str
    offset: int
    metadata: str
    is_last: bool
    tables: tuple[str, ...] | None = None
    delay_ms: int | None = None
    held_ms: int | None = None
    since_ms: int | None = None
    has_key_ranges: bool = False

    def is_rewound_to(self, offset: int) -> bool:
        """Whether an offset that was committed without a marker precedes processed records."""
        # Other tools cannot see a position in the backlog of a rescale.
        return bool(self.metadata) and (offset < self.offset or self.offset < 0)


def restore_offsets_from_backup(
    backups: Mapping[Partition, OffsetBackupRecord], topic_ids: Mapping[str, str]
) -> dict[Partition, CommittedOffset]:
    """Use the offset backup to recover committed offsets that Kafka has deleted.

    If a partition's backup may be outdated, the result for that partition has ``offset=None``. Its
    metadata (commit marker) is still returned.

    Args:
        backups: the backup record of each partition that has no committed offset.
        topic_ids: the current id of each topic. A backup with a different topic id is ignored.
    """
    return {
        partition: CommittedOffset(
            Offset(at.offset) if at.is_last else None, parse_marker(at.metadata)
        )
        for partition, at in sorted(backups.items())
        if partition.topic in topic_ids and is_same_topic(topic_ids[partition.topic], at.topic_id)
    }


def explain_lost_offsets(committed: Mapping[Partition, CommittedOffset]) -> str | None:
    """Return an error message if any partition's committed offset is lost, otherwise None.

    Kafka deletes a group's offsets some days after the group's last worker has stopped. The
    offset backup can normally restore them. But the backup is not exact if the last worker
    was killed while it was processing records. The offsets are then lost.
    """
    # An inexact backup restores the metadata, but not the offset.
    lost = [p for p, at in sorted(committed.items()) if at.offset is None and at.marker is not None]
    if not lost:
        return None
    names = ", ".join(f"{partition.topic}[{partition.number}]" for partition in lost)
    return (
        f"Kafka has deleted the committed offsets of {names}, as it does some days after the last "
        "worker stops (offsets.retention.minutes). That worker was killed while processing "
        "records, so the offset backup is not exact. No records were processed, because records "
        "would be lost or duplicated. If the topics still have all input, start from scratch with "
        "empty tables: 'onceflow reset MODULE:APP --execute'. "
        "Or keep the tables and resume at the last offsets in the backup, "
        "in which case up to the last minute of input before the kill takes effect again: "
        "'onceflow reset MODULE:APP --keep-tables --to kept --execute --accept repeated_input'. "
        "See 'onceflow docs troubleshooting'."
    )


def offsets_expired_error(app: str, changelogs: list[str]) -> DataAtRisk:
    """Return the error for an application that has state but no committed input offsets.

    This happens if Kafka has expired the offsets while the application was stopped.
    ``changelogs`` names the changelog topics that still hold records.
    """
    return DataAtRisk(
        f"{app} has run before: there are records in {', '.join(changelogs)}. But Kafka has no "
        "committed offset for any of its input partitions. Kafka deletes offsets some days after "
        "the last worker stops (offsets.retention.minutes), and a copy of a cluster may lack them. "
        "No records were processed, because input would be skipped, or applied to the tables a "
        "second time. Start from scratch with empty tables: 'onceflow reset MODULE:APP --execute'. "
        "Or keep the tables and resume at the time when the last worker stopped: 'onceflow reset "
        "MODULE:APP --keep-tables --to TIME --execute'. See 'onceflow docs troubleshooting'."
    )
