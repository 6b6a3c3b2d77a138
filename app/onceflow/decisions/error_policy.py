"""Decides what happens to a record and its transaction when an agent fails.

**Exceptions.** If the failing record has already sent or written something, the transaction (epoch)
is aborted and reprocessed. A failing batch is halved on each failure, until one record is left.
That record is called the *suspect*. ``plan_isolation`` gives it a transaction to itself. When its
retries are exhausted, the record no longer goes to the agent. ``get_failure_action`` then says
whether to dead-letter the record, skip it, or stop the worker. These attempts are counted in
memory, per agent.

**Repeated failures.** If ``PERMANENT_AFTER_FAILURES`` records in a row exhaust their retries for
the same cause, the agent stops retrying such failures. A small sample of records still gets all
retries. A successful retry turns retries back on.

**Transient errors.** An error that is typical of an outage, or that ``transient=`` names, is
retried and uses up no retry, unless `outage_evidence` has found the record at fault.

**Crashes.** A record that crashes the process is a *poison pill*. A crash does not show
which record caused it, and the poison pill may be thousands of records past the committed
offset. The search begins once ``PROBATION_ATTEMPTS`` workers have died at the same
committed offset. The record at that offset is tried alone. The following records are read
in a *slow start*: in transactions of 1, 4, 16 ... records, one partition at a time. Each
of these commits brings the committed offset closer to the poison pill.

A crash would erase an attempt count in memory. So before each attempt on a possible
poison pill, the worker increases a count in the offset metadata and commits it
(``SingleRecordAttemptDue``). All agents of the topic share this count. Retries after an
exception do not use it, because they are counted per agent. Killing a worker during one
of those retries therefore uses up no attempt.

This module must never import anything with side effects. It only computes retry delays, and the
engine waits for them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from enum import Enum, StrEnum, auto
from hashlib import sha256
from typing import TYPE_CHECKING, Final

from msgspec import Struct, field
from msgspec.structs import replace

from onceflow.decisions.commit.offset_metadata_codec import (
    PROBATION_ATTEMPTS,
    count_single_record_attempts,
)
from onceflow.decisions.outage_evidence import OutageEvidence, TransientFailure
from onceflow.errors import invariant
from onceflow.ids import Offset, OnRetriesExhausted, Partition
from onceflow.limits import CAREFUL_GROWTH, CAREFUL_RECORDS_MAX

if TYPE_CHECKING:
    from onceflow.decisions.commit.state_machine_events import PartitionStartPosition


PERMANENT_AFTER_FAILURES = 16
"""The number of failed records after which an agent treats a failure as permanent.

The records must exhaust their retries one after another, all for the same cause. Other
records may succeed in between, as long as they need no retry. Once the count is reached,
the agent stops retrying failures with that cause.

With the default settings, reaching the count takes over 11 s. In that time, an external
service can recover, or an empty table can receive its first entries.
"""

PROBE_ONE_IN = 128
"""One in this many records is still retried when a failure seems permanent.

These records show whether retries have begun to succeed again. They cost under 1 % as much as
retrying every record.
"""

_HASH_MULTIPLIER: Final = 2_654_435_761
"""Knuth's multiplicative hash constant, used to pick a sample of failed records to retry.

The choice depends on a hash of the record's offset. Gaps between offsets therefore do not
bias the sample.
"""


class RepeatedFailureTracker:
    """Counts, per agent, the consecutive records that failed with the same cause."""

    def __init__(self) -> None:
        self._counts: Final[dict[str, tuple[str, int]]] = {}
        """Maps each agent's name to its last failure cause, and how often that cause repeated.

        The count starts over when the cause changes or `reset_count` is called.
        """

    def count_exhausted_record(self, agent: str, cause: str) -> None:
        """Count a record on which ``agent`` has used up all its retries.

        The agent's count starts over if ``cause`` differs from the cause of its previous failure.
        Pass an empty ``cause`` if the failure may be transient, so that it is never taken for
        permanent.
        """
        known, count = self._counts.get(agent, ("", 0))
        self._counts[agent] = cause, count + 1 if cause == known else 1

    def reset_count(self, agent: str) -> None:
        """Reset the agent's count of consecutive failed records, because a retry succeeded."""
        self._counts.pop(agent, None)

    def is_permanent(self, agent: str, cause: str, offset: int) -> bool:
        """Return whether to skip a record's retries, because its failure seems permanent.

        A failure seems permanent if the agent has exhausted its retries on
        ``PERMANENT_AFTER_FAILURES`` consecutive records, always with this ``cause``. An empty
        ``cause`` never counts as permanent.

        A few records are retried anyway, to find out whether retries have begun to succeed
        again. ``offset`` determines whether this record is one of them.
        """
        known, count = self._counts.get(agent, ("", 0))
        return (
            bool(cause)
            and cause == known
            and count >= PERMANENT_AFTER_FAILURES
            and not is_sampled_for_retries(offset)
        )


def is_sampled_for_retries(offset: int) -> bool:
    """Return whether the record at ``offset`` belongs to the sample that is still retried.

    Once a failure seems permanent, an agent stops retrying the records that fail in this way.
    One in `PROBE_ONE_IN` records is retried anyway, to find out whether retries succeed again.
    The choice depends only on the offset, so it is the same after an abort.
    """
    return offset * _HASH_MULTIPLIER % 2**32 * PROBE_ONE_IN < 2**32


UNLIMITED_RETRIES: Final = 2**63
"""The ``retries_max`` of an agent with ``on_error="wait"``, which retries forever."""


_JITTER: Final = 0.2
"""By how much a delay may differ in either direction, as in Kafka's clients."""

_TEST_BACKOFF_S: Final = 0.01


class FailureOptions(Struct, frozen=True):
    """The error policy (``on_error``) of an agent. ``retries_max=0`` disables retries."""

    action: OnRetriesExhausted = OnRetriesExhausted.DEAD_LETTER
    retries_max: int = 3
    backoff_s: float = 0.1
    """The delay before the first retry. It doubles with each further retry."""
    backoff_s_max: float = 5.0
    classify_error: Callable[[BaseException], TransientFailure | None] | None = None
    """Recognizes the transient errors."""
    needs_evidence: bool = False
    """Whether a record may be the cause of some of them."""
    outage_failures_max: int | None = None
    """In a test, the number of quick attempts that replace the wait for evidence."""


class FailureKind(StrEnum):
    """The ways in which a record can fail."""

    DECODE = "decode"
    """The record cannot be decoded, so it was not processed and a retry cannot help."""
    REFUSED = "refused"
    """The record produced output with an invalid value, which was rejected.

    A retry cannot help, because the same value would be rejected again.
    """
    TOO_LARGE = "too_large"
    """The record's output or table entry is too large. Only raising the limit can help."""
    LATE = "late"
    """The record is late, and read a closed window. It is set aside under every policy."""
    RAISED = "raised"
    TOO_SLOW = "too_slow"


_NEVER_TRANSIENT: Final = FailureKind.REFUSED, FailureKind.LATE


class RecordFailure(Struct, frozen=True):
    """The failure of one record, or of a batch that an agent processed as a whole.

    Fields:
        offset: the offset of the first failed record.
        end_offset: the offset after the last failed record.
        count: the number of records. It is less than ``end_offset - offset`` if the offsets have
            gaps.
        cause: a string that identifies the cause, so that repeated failures can be recognized. It
            is empty if the failure may be transient.
        raised: the exception, if the record could be decoded.
        retry_after_s: the delay that a service has asked for.
    """

    partition: Partition
    offset: Offset
    end_offset: Offset
    count: int
    agent: str
    kind: FailureKind
    error: str
    cause: str = ""
    raised: BaseException | None = None
    retry_after_s: float = 0.0


class ApplyFailureActionNow(Struct, frozen=True):
    """The decision to dead-letter or skip a failed record without aborting the transaction.

    No abort is needed, because the record has not sent or written anything.
    """

    action: OnRetriesExhausted


class AbortAndRetry(Struct, frozen=True):
    """The decision to abort the transaction after a record failed, and to retry the record.

    The record's partition is paused for ``after_s`` seconds before the retry. If
    ``stop_message`` is set, there is no retry: the worker exits with that message after the
    abort.
    """

    after_s: float = 0.0
    stop_message: str | None = None


class ReadUntilSuspectRecord(Struct, frozen=True):
    """A plan to process a partition up to a suspect record, and to commit just before it.

    A *suspect* is a record that may have caused a failure. The records before the suspect are
    committed first, so that the suspect can then be retried in a transaction of its own.

    Fields:
        partition: The partition that holds the suspect.
        offset: The suspect's offset. If no record has this offset, the worker commits before
            the next existing record.
        held: The other partitions that have suspects. They stay paused, because their
            suspects would abort the transaction again. All remaining partitions are read
            normally.
    """

    partition: Partition
    offset: Offset
    held: frozenset[Partition]


class CommitAttemptCountBeforeRetry(Struct, frozen=True):
    """Commit an increased attempt count before retrying a possible poison pill.

    The retry may crash the worker. The count is therefore committed first, in the offset
    metadata, where the next worker finds it. No record is delivered until that commit is
    done.
    """

    partition: Partition


class ProcessRecordsInOwnEpoch(Struct, frozen=True):
    """A plan to process a few records of one partition in a transaction of their own.

    If a record may crash the process, each attempt to process it is counted in advance. The
    count is stored in the metadata of the committed offset, so that it survives the crash.

    Fields:
        partition: The partition to read.
        records: The number of records to process before the commit.
        is_recorded: Whether this attempt has already been counted in advance. If so, the
            attempt must not be postponed, because any crash from now on is blamed on the
            record.
    """

    partition: Partition
    records: int
    is_recorded: bool = False


class PauseSuspectPartitions(Struct, frozen=True):
    """A plan to pause the partitions that have failing records, and to read all other partitions.

    Fields:
        partitions: the partitions to pause.
        awaited: the paused partitions whose next record the policy is waiting for. When such a
            record arrives, the transaction ends and a new plan is made.
    """

    partitions: frozenset[Partition]
    awaited: frozenset[Partition]


IsolationPlan = (
    ReadUntilSuspectRecord
    | CommitAttemptCountBeforeRetry
    | ProcessRecordsInOwnEpoch
    | PauseSuspectPartitions
)
"""A plan for what the next transaction may read, so that a failing record is tried alone."""


class _IsAttemptCountCommitted(Enum):
    """Whether a record's next attempt is already counted in the committed offset metadata.

    A poison pill may crash the process, and a crashed worker cannot count the failed attempt.
    So the worker first commits the increased count, and only then processes the record.
    """

    NO = auto()
    YES = auto()


class _FailingOffsetRange(Struct):
    """A range of offsets that is suspected to contain a failing record.

    The range is processed in separate transactions, with fewer records after each failure,
    until the failing record is alone. A range may consist of a single record.
    """

    offset: Offset
    """The first offset of the range. Commits inside the range advance it."""
    end_offset: Offset
    """The offset after the last record of the range."""
    records: int
    """The number of records from this range to process in one transaction.

    Each failure halves the number, until the failing record is alone.
    """
    attempts: dict[str, int] = field(default_factory=dict[str, int])
    """How often each agent has failed on the bad record in this range, by agent name.

    An attempt counts only after the range was narrowed down to that one record. Crashes of
    the process are counted under the key ``_ANY_AGENT``.
    """
    recorded: _IsAttemptCountCommitted = _IsAttemptCountCommitted.NO
    """YES if the next attempt on this record is already counted in Kafka's offset metadata.

    An attempt on a possible poison pill is counted in advance, because it may crash the process.
    Each failure resets the value to NO.
    """
    seen_attempts: int = 0
    """The poison-pill attempt count that was last committed in the partition's offset metadata.

    A commit with a higher count than this one has counted the next attempt in advance. After
    such a commit, the field ``recorded`` is set to YES.
    """
    first: Offset | None = None
    """The offset of the first record that exists in the range.

    It is higher than ``offset`` if the range begins with a gap in the offsets.
    """
    transient_failures: int = 0
    """The number of failures with a transient error, which ``attempts`` does not include."""

    def is_isolated_record(self, offset: Offset) -> bool:
        """Return whether this range is retried record by record, and ``offset`` is next."""
        return self.records == 1 and offset in {self.offset, self.first}


class _SlowStartAfterCrashes(Struct):
    """Limits how many records of a partition go into one transaction, after repeated crashes.

    The limit starts at one record, and grows with each commit that advances the offset.
    """

    offset: Offset
    """The partition's committed offset when ``records`` was last set. The offset only grows."""
    records: int = 1
    """The maximum number of records in the next transaction.

    The limit grows with each commit that advances the offset.
    """


_ANY_AGENT: Final = "\0any"
"""A placeholder agent name under which crashes of the process are counted.

A crash does not show which agent caused it.
"""


class FailurePolicy:
    """Tracks the failed records of one worker, and decides how they are retried or isolated.

    To isolate a record means to process it in a transaction of its own.

    The application's settings can still change after this object is created. So the worker
    updates the attributes ``options`` and ``default`` when it starts.

    Args:
        options: maps each agent's name to its error policy.
        default: the policy for other agents, and for records that crashed the process.
    """

    def __init__(self, options: Mapping[str, FailureOptions], default: FailureOptions) -> None:
        self.options: Final = dict(options)
        self.default = default
        self._suspects: Final[dict[Partition, list[_FailingOffsetRange]]] = {}
        """Maps each partition to its uncommitted offset ranges that contain a failing record.

        Invariant: the ranges are sorted and do not overlap, and no list is empty.
        """
        self._slow_starts: Final[dict[Partition, _SlowStartAfterCrashes]] = {}
        """The partitions that are read in small transactions because workers crashed repeatedly."""
        self._exhausted: Final[dict[Partition, dict[Offset, set[str]]]] = {}
        """The records that have used up their retries, but are not committed yet.

        The structure is ``{partition: {offset: names of the agents that failed}}``.
        """
        self._transient_failures: Final[dict[tuple[Partition, Offset, str], int]] = {}
        """The number of transient errors per record and agent, in retries that need no abort."""
        self._evidence: Final[dict[tuple[str, bool], OutageEvidence]] = {}
        self._causes: Final = RepeatedFailureTracker()

    @property
    def writes_dead_letters(self) -> bool:
        """Whether any agent's error policy writes to the dead-letter topic."""
        return any(each.action is OnRetriesExhausted.DEAD_LETTER for each in self.options.values())

    @property
    def has_no_pending_failures(self) -> bool:
        """Whether error handling has nothing left to do.

        This requires two things:

        - The offsets of all failed records are committed.
        - No partition is still being read in small transactions, as happens after repeated
          worker crashes.
        """
        return not (self._suspects or self._slow_starts or self._exhausted)

    @property
    def partitions_with_failing_records(self) -> frozenset[Partition]:
        """The partitions whose records need special handling because of failures.

        Such a partition either has a failing record, or is being read in small transactions
        because workers crashed repeatedly.
        """
        return frozenset(self._suspects.keys() | self._slow_starts.keys())

    def on_partitions_taken_over(self, starts: Mapping[Partition, PartitionStartPosition]) -> None:
        """Check newly assigned partitions for possible poison pills.

        If a partition's previous owners crashed repeatedly at its committed offset, the record at
        that offset will be processed alone.
        """
        self.forget_partitions(starts)
        for partition, start in starts.items():
            if start.attempts < PROBATION_ATTEMPTS:
                continue
            self._slow_starts[partition] = _SlowStartAfterCrashes(start.offset)
            suspect = _FailingOffsetRange(start.offset, Offset(start.offset + 1), 1)
            suspect.seen_attempts = start.attempts
            suspect.attempts[_ANY_AGENT] = count_single_record_attempts(start.attempts)
            self._suspects[partition] = [suspect]

    def forget_partitions(self, partitions: Iterable[Partition]) -> None:
        """Forget partitions that this worker lost."""
        for partition in partitions:
            self._suspects.pop(partition, None)
            self._slow_starts.pop(partition, None)
            self._exhausted.pop(partition, None)

    def on_commit(
        self, offsets: Mapping[Partition, Offset], attempts: Mapping[Partition, int]
    ) -> None:
        """Update the failure tracking after a commit.

        Failed records below the committed offsets are forgotten. A partition in slow start gets a
        higher record limit if its offset has advanced.

        Args:
            offsets: The committed offset of each partition that this worker owns.
            attempts: The poison-pill attempt count in each partition's committed offset metadata.
        """
        self._forget_unowned_partitions(offsets)
        for partition, exhausted in list(self._exhausted.items()):
            for offset in [each for each in exhausted if each < offsets[partition]]:
                del exhausted[offset]
            if not exhausted:
                del self._exhausted[partition]
        for partition in list(self._suspects):
            self._reset_failure_counts(self._suspects[partition], offsets[partition])
            left = [
                self._trim_failing_range_after_commit(
                    suspect, offsets[partition], attempts[partition]
                )
                for suspect in self._suspects[partition]
                if suspect.end_offset > offsets[partition]
            ]
            if left:
                self._suspects[partition] = left
            else:
                del self._suspects[partition]
        for partition, slow_start in list(self._slow_starts.items()):
            if offsets[partition] > slow_start.offset:
                slow_start.offset = offsets[partition]
                slow_start.records *= CAREFUL_GROWTH
            if slow_start.records > CAREFUL_RECORDS_MAX:
                del self._slow_starts[partition]

    def _forget_unowned_partitions(self, committed: Mapping[Partition, Offset]) -> None:
        """Discard the failure state of the partitions that this worker does not own.

        ``committed`` lists the owned partitions. Failure state can exist for another partition if
        the worker began to take it over, and the takeover failed. Nothing is lost: the next
        takeover reads the partition's attempt counts from Kafka again.
        """
        known = self._suspects.keys() | self._slow_starts.keys() | self._exhausted.keys()
        self.forget_partitions(known - committed.keys())

    def _reset_failure_counts(
        self, suspects: Iterable[_FailingOffsetRange], committed: Offset
    ) -> None:
        for suspect in suspects:
            if suspect.records == 1 and suspect.offset < committed:
                for agent, attempts in suspect.attempts.items():
                    if attempts <= self.get_options(agent).retries_max:
                        self._causes.reset_count(agent)

    @staticmethod
    def _trim_failing_range_after_commit(
        suspect: _FailingOffsetRange, committed: Offset, attempts: int
    ) -> _FailingOffsetRange:
        if committed > suspect.offset:
            return _FailingOffsetRange(committed, suspect.end_offset, suspect.records)
        if committed == suspect.offset:
            if attempts > suspect.seen_attempts:
                suspect.recorded = _IsAttemptCountCommitted.YES
            suspect.seen_attempts = attempts
        return suspect

    def handle_failure(self, failure: RecordFailure) -> ApplyFailureActionNow | AbortAndRetry:
        """Decide whether a failed record or batch requires aborting the transaction.

        If no abort is needed, the record is dead-lettered or skipped immediately. Otherwise the
        policy remembers the failed offsets, so that it can handle them during reprocessing.
        """
        invariant(
            failure.count >= 1 and failure.end_offset > failure.offset,
            "INV-FAIL-1: a failure must identify the records that caused it",
            failure=failure,
        )
        options = self.get_options(failure.agent)
        if failure.kind is FailureKind.DECODE and options.action is not OnRetriesExhausted.STOP:
            return ApplyFailureActionNow(options.action)
        if failure.count == 1 and self.get_action_if_not_retried(failure) is not None:
            self._mark_retries_exhausted(failure)
            return AbortAndRetry()
        if failure.count > 1:
            # The count may include gaps between offsets, but the next try must be smaller.
            known = self._suspects.get(failure.partition, ())
            tried = [each.records for each in known if each.offset == failure.offset]
            records = max(1, min([failure.count, *tried]) // 2)
            half = _FailingOffsetRange(failure.offset, failure.end_offset, records)
            self._add_failing_range(failure.partition, half)
            return AbortAndRetry(after_s=failure.retry_after_s)
        return self._handle_single_failure(failure, options)

    def isolate_possibly_failing_record(self, failure: RecordFailure) -> None:
        """Arrange for a suspected record to be retried alone, without using up a retry.

        Use this when another record may be the real cause of the failure, for example when a
        sink rejects a row.
        """
        self._isolate_record(failure)

    def handle_failure_without_side_effects(
        self, failure: RecordFailure, tried: int
    ) -> ApplyFailureActionNow | AbortAndRetry:
        """Decide what to do with a record that failed before its agent sent or wrote anything.

        ``tried`` is the number of times that the record has failed.

        Returns:
            `ApplyFailureActionNow` to dead-letter or skip the record when the agent reaches it.
            `AbortAndRetry` to retry the record or stop the worker. Despite the name, the retry
            needs no abort, because there is nothing to undo.
        """
        record = failure.partition, failure.offset, failure.agent
        excused = min(self._transient_failures.get(record, 0), tried - 1)
        if self.is_transient(failure):
            self._transient_failures[record] = excused + 1
        else:
            tried -= excused
        verdict = self.choose_retry_or_action(failure, tried)
        if isinstance(verdict, ApplyFailureActionNow):
            self._mark_retries_exhausted(failure)
        return verdict

    def choose_retry_or_action(
        self, failure: RecordFailure, tried: int
    ) -> ApplyFailureActionNow | AbortAndRetry:
        """Decide what follows the failure number ``tried``, without remembering the record."""
        if failure.kind is FailureKind.LATE:
            return ApplyFailureActionNow(OnRetriesExhausted.SKIP)
        options = self.get_options(failure.agent)
        has_retries = tried <= options.retries_max or self.is_transient(failure)
        if has_retries and self.get_action_if_not_retried(failure) is None:
            return self.plan_retry(failure, tried)
        if options.action is OnRetriesExhausted.STOP:
            return AbortAndRetry(stop_message=_format_stop_message(failure))
        return ApplyFailureActionNow(options.action)

    def is_transient(self, failure: RecordFailure) -> bool:
        """Return whether the record waits for a service, instead of using up its retries."""
        classify = self.get_options(failure.agent).classify_error
        if classify is None or failure.raised is None or failure.kind in _NEVER_TRANSIENT:
            return False
        if (found := classify(failure.raised)) is None:
            return False
        return found.is_named or not any(
            evidence.is_at_fault((failure.partition, failure.offset))
            for (agent, _), evidence in self._evidence.items()
            if agent == failure.agent
        )

    def get_evidence(self, agent: str, *, is_loop: bool) -> OutageEvidence | None:
        """Return the evidence of an agent's loop or of its async calls, if it needs any.

        The two are separate because they usually call different services.
        """
        options, key = self.get_options(agent), (agent, is_loop)
        if options.needs_evidence and key not in self._evidence:
            self._evidence[key] = OutageEvidence(options.outage_failures_max)
        return self._evidence.get(key)

    def cancel_loop_calls(self, now_s: float) -> None:
        """Stop awaiting the outcomes of the agents' loops, because the epoch has ended."""
        for (_, is_loop), evidence in self._evidence.items():
            if is_loop:
                evidence.cancel_all(now_s)

    def is_waiting_for_service(self, partition: Partition) -> bool:
        """Return whether an uncommitted record of the partition has met a transient error."""
        return any(each[0] == partition for each in self._transient_failures) or any(
            each.transient_failures for each in self._suspects.get(partition, ())
        )

    def plan_retry(self, failure: RecordFailure, tried: int) -> AbortAndRetry:
        """Return the decision to retry, with the delay after the failure number ``tried``."""
        options = self.get_options(failure.agent)
        is_waiting = self.is_transient(failure)
        if options.outage_failures_max and is_waiting:
            return AbortAndRetry(after_s=_TEST_BACKOFF_S)
        call = (failure.partition, failure.offset) if is_waiting else None
        backoff_s = compute_backoff_s(options, tried, call)
        return AbortAndRetry(after_s=max(backoff_s, failure.retry_after_s))

    def forget_transient_failures(self, committed: Mapping[Partition, Offset]) -> None:
        """Forget the transient errors of records that are committed, or no longer owned."""

        def is_finished(record: tuple[Partition, int]) -> bool:
            partition, offset = record
            return partition not in committed or offset < committed[partition]

        for partition, offset, agent in list(self._transient_failures):
            if is_finished((partition, offset)):
                del self._transient_failures[partition, offset, agent]
        for evidence in self._evidence.values():
            evidence.forget(is_finished)

    def on_retry_succeeded(self, agent: str) -> None:
        """Reset the agent's count of repeated failures after a successful retry."""
        self._causes.reset_count(agent)

    def _mark_retries_exhausted(self, failure: RecordFailure) -> None:
        self._causes.count_exhausted_record(failure.agent, failure.cause)
        exhausted = self._exhausted.setdefault(failure.partition, {})
        exhausted.setdefault(failure.offset, set()).add(failure.agent)

    def get_action_if_not_retried(self, failure: RecordFailure) -> OnRetriesExhausted | None:
        """Return the action (dead-letter or skip) to apply to a failed record without a retry.

        A record gets no retry if retries are disabled, or if the failure is considered permanent.
        Return None if the record should be retried, or if the policy is to stop the worker.

        A caller that applies the action immediately must also call `on_action_applied`.
        """
        if failure.kind is FailureKind.LATE:
            return OnRetriesExhausted.SKIP
        if self.is_transient(failure):
            return None
        options = self.get_options(failure.agent)
        is_permanent = (
            failure.kind is FailureKind.REFUSED
            or options.retries_max == 0
            or (
                options.retries_max < UNLIMITED_RETRIES
                and (
                    failure.kind is FailureKind.TOO_LARGE
                    or self._causes.is_permanent(failure.agent, failure.cause, failure.offset)
                )
            )
        )
        return (
            options.action
            if is_permanent and options.action is not OnRetriesExhausted.STOP
            else None
        )

    def on_action_applied(self, failure: RecordFailure) -> None:
        """Count a failed record that was dead-lettered or skipped without a retry.

        The count is used to detect failures that repeat for the same cause.
        """
        self._causes.count_exhausted_record(failure.agent, failure.cause)

    def forget_exhausted_record(self, partition: Partition, offset: Offset) -> None:
        """Leave it to the caller to dead-letter or skip a record."""
        self._exhausted.get(partition, {}).pop(offset, None)

    def get_exhausted_records(self, partition: Partition) -> Mapping[Offset, set[str]]:
        """Return the partition's uncommitted records that have used up their retries.

        The result maps each offset to the names of the agents that failed on it. During
        reprocessing, these agents do not receive the record. Their ``on_error`` action is applied
        instead.
        """
        return self._exhausted.get(partition, {})

    def _handle_single_failure(
        self, failure: RecordFailure, options: FailureOptions
    ) -> AbortAndRetry:
        suspect = self._isolate_record(failure)
        if self.is_transient(failure):
            suspect.transient_failures += 1
            return self.plan_retry(failure, suspect.transient_failures)
        suspect.recorded = _IsAttemptCountCommitted.NO
        # Attempts that killed the process were recorded and are in the marker's count. An attempt
        # that failed here is in that count too, and must not count twice.
        before = suspect.attempts.get(failure.agent, suspect.attempts.get(_ANY_AGENT, 0))
        suspect.attempts[failure.agent] = before + 1
        used_up = suspect.attempts[failure.agent] > options.retries_max
        decode = failure.kind is FailureKind.DECODE
        if options.action is OnRetriesExhausted.STOP and (used_up or decode):
            return AbortAndRetry(stop_message=_format_stop_message(failure))
        if used_up:
            self._causes.count_exhausted_record(failure.agent, failure.cause)
            return AbortAndRetry()
        return self.plan_retry(failure, suspect.attempts[failure.agent])

    def get_failure_action(
        self, partition: Partition, offset: Offset, agent: str
    ) -> OnRetriesExhausted | None:
        """Return the action to take if ``agent`` has no retries left for a record, else None.

        The action comes from the agent's error policy (``on_error``). None means that the
        record may be delivered to the agent.

        This method returns STOP only for a record that crashed the process. When an agent
        raises an exception, STOP is applied as soon as the last attempt fails, before this
        method is called.
        """
        options = self.get_options(agent)
        if agent in self.get_exhausted_records(partition).get(offset, ()):
            return options.action
        for suspect in self._suspects.get(partition, ()):
            if suspect.is_isolated_record(offset):
                known = suspect.attempts.get(agent, suspect.attempts.get(_ANY_AGENT, 0))
                return options.action if known > options.retries_max else None
        return None

    def get_isolation_end_offset(self, partition: Partition) -> Offset | None:
        """Return the offset at which the retry of a failed batch must stop, or None.

        After a batch fails, its range of offsets is retried to find the failing record. The
        retry must not read past the range, or the failure of a later record would be blamed on
        the range.

        The result is the end of the partition's first such range. It is None if there is none.
        """
        suspects = self._suspects.get(partition)
        return suspects[0].end_offset if suspects else None

    def count_failed_attempts(self, partition: Partition, offset: Offset) -> int | None:
        """Return how often a record has failed in attempts that processed only this record.

        When a batch fails, its offsets become a suspect range. The range is narrowed down until
        one record is left, and that record is then retried alone. These attempts are counted per
        agent, and the result is the highest count. It is 0 for the later records of the range.

        Return None if ``offset`` is not in a suspect range.
        """
        for suspect in self._suspects.get(partition, ()):
            if suspect.offset <= offset < suspect.end_offset:
                if not suspect.is_isolated_record(offset):
                    return 0
                return max(suspect.attempts.values(), default=0) + suspect.transient_failures
        return None

    def plan_isolation(
        self,
        committed: Mapping[Partition, Offset],
        next_offsets: Mapping[Partition, Offset],
        waiting: frozenset[Partition] = frozenset(),
    ) -> IsolationPlan | None:
        """Decide what the next transaction may read, so that a failing record is retried alone.

        If a record is alone in its transaction, another failure or a crash shows that this record
        is the cause. Call this method when record delivery resumes.

        Args:
            committed: the committed offset of each partition.
            next_offsets: the offset of each partition's first unread record, if it has one.
            waiting: the partitions that are still in their retry delay.

        Returns:
            The plan, or None if all partitions may be read normally.
        """
        self._forget_unowned_partitions(committed)
        held = self.partitions_with_failing_records
        later: ReadUntilSuspectRecord | None = None
        # Try one record at a time, so that a crash shows which record caused it.
        for partition, suspect in self._sort_failing_ranges_for_retry():
            if committed[partition] < suspect.offset:
                read = ReadUntilSuspectRecord(partition, suspect.offset, held - {partition})
                if partition in next_offsets:
                    return read
                # An unavailable sink may hold it back for long: try others first.
                later = later or read
                continue
            if partition in waiting:
                continue
            if partition in next_offsets:
                suspect.first = next_offsets[partition]
                suspect.end_offset = max(suspect.end_offset, Offset(suspect.first + 1))
                suspect.records = min(suspect.records, suspect.end_offset - suspect.first)
                may_kill = _ANY_AGENT in suspect.attempts and not self._are_retries_exhausted(
                    suspect
                )
                if may_kill and suspect.recorded is _IsAttemptCountCommitted.NO:
                    return CommitAttemptCountBeforeRetry(partition)
                return ProcessRecordsInOwnEpoch(partition, suspect.records, may_kill)
            # The partition has no unread record, and none may ever come, so normally do not wait.
            if suspect.recorded is _IsAttemptCountCommitted.YES:
                # Its marker counts an attempt: a crash caused by another record would count for it.
                return PauseSuspectPartitions(held, frozenset({partition}))
        for partition, slow_start in sorted(self._slow_starts.items(), key=lambda each: each[0]):
            if partition in next_offsets and partition not in self._suspects:
                return ProcessRecordsInOwnEpoch(partition, slow_start.records)
        return later or (PauseSuspectPartitions(held, held) if held else None)

    def _sort_failing_ranges_for_retry(self) -> list[tuple[Partition, _FailingOffsetRange]]:
        """Return the first failing offset range of each partition, in the order to retry them.

        Before the worker retries a record that may crash the process, it commits an increased
        attempt count in Kafka's offset metadata. From then on, any crash is blamed on that record,
        even if another record caused it. So the ranges with such a committed count come first,
        unless they wait for a service: their retries never end, and would starve all others.

        Apart from that, ranges with fewer failed attempts come first.
        """
        firsts = [(partition, suspects[0]) for partition, suspects in self._suspects.items()]
        return sorted(
            firsts,
            key=lambda first: (
                first[1].recorded is _IsAttemptCountCommitted.NO or first[1].transient_failures > 0,
                sum(first[1].attempts.values()) + first[1].transient_failures,
                first[0],
            ),
        )

    def _are_retries_exhausted(self, suspect: _FailingOffsetRange) -> bool:
        """Return whether any agent has used up its retries for a failing offset range."""
        return any(
            attempts > self.get_options(agent).retries_max
            for agent, attempts in suspect.attempts.items()
        )

    def get_options(self, agent: str) -> FailureOptions:
        return self.options.get(agent, self.default)

    def _isolate_record(self, failure: RecordFailure) -> _FailingOffsetRange:
        for suspect in self._suspects.get(failure.partition, ()):
            if suspect.is_isolated_record(failure.offset):
                return suspect
        single = _FailingOffsetRange(failure.offset, failure.end_offset, 1)
        around = [
            suspect
            for suspect in self._suspects.get(failure.partition, ())
            if suspect.offset < single.offset and single.end_offset < suspect.end_offset
        ]
        self._add_failing_range(failure.partition, single)
        for suspect in around:
            # Another agent failed on the range: the records before and after stay suspect.
            self._add_failing_range(failure.partition, replace(suspect, end_offset=single.offset))
            after = _FailingOffsetRange(single.end_offset, suspect.end_offset, suspect.records)
            self._add_failing_range(failure.partition, after)
        return single

    def _add_failing_range(self, partition: Partition, suspect: _FailingOffsetRange) -> None:
        """Add a failing offset range, and remove the existing ranges that overlap it."""
        others = [
            other
            for other in self._suspects.get(partition, [])
            if other.end_offset <= suspect.offset or other.offset >= suspect.end_offset
        ]
        self._suspects[partition] = sorted([*others, suspect], key=lambda each: each.offset)


def without_retries(options: FailureOptions) -> FailureOptions:
    """Return a copy of an error policy with retries disabled.

    The first failure of a record then triggers the failure action.
    """
    return replace(options, retries_max=0)


def compute_backoff_s(options: FailureOptions, tried: int, waiting_call: object = None) -> float:
    """Return the delay after the failure number ``tried``.

    The longest delay has jitter for a call that waits for a service. In a fixed order, a bad
    record could take the quota just before a healthy one in every round, and so get it blamed.
    """
    backoff_s = options.backoff_s * 2 ** min(tried - 1, 32)
    if backoff_s < options.backoff_s_max or waiting_call is None:
        return min(backoff_s, options.backoff_s_max)
    share = sha256(repr((waiting_call, tried)).encode()).digest()[0] / 255
    return options.backoff_s_max * (1 + _JITTER * (2 * share - 1))


STOP_ADVICE = (
    "The transaction was not committed, so a restart processes this record again, and possibly "
    "earlier ones. A reset past this offset would lose those. Fix the agent, make it skip this "
    "record, or choose another on_error. See 'onceflow docs error-handling#skip-one-record'."
)


def _format_stop_message(failure: RecordFailure) -> str:
    return (
        f"{failure.agent} failed on {failure.partition.topic}[{failure.partition.number}] offset "
        f"{failure.offset}: {failure.error.removesuffix('.')}. {STOP_ADVICE}"
    )
