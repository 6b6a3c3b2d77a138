"""Decides what follows a failure of an agent, for its epoch and for the record to blame.

A failed attempt is aborted and replayed if the failing record has left a part of its effects in the
epoch. A failing batch is halved on each replay until one record is left; ``plan`` then cuts the
epochs so that this record is the first and only one of its epoch. Once its attempts are used up,
the replay asks ``ending``, and the record is dead-lettered or skipped, or stops the worker, instead
of going to the agent. These attempts are counted in memory, per agent.

Per agent the records in a row are counted that used up all of their attempts for the same cause.
After ``EQUAL_FAILURES`` of them further ones are given up at their first failure. Now and then one
still gets all of its attempts, and a retry that succeeds resets the count.

A process that dies without a failed record leaves no blame, and the record may be thousands behind
the committed offset. After ``PROBATION_ATTEMPTS`` owners were lost at one offset, the record there
is tried alone, and the next ones are read carefully: in epochs of 1, 4, 16 ... records of one
partition at a time. If the process dies again, its commits have come closer to the record. Only for
such a record does the marker count each attempt *before* it begins (``epoch_events.NoteAttempt``),
because that count is held against all agents of the topic. An ordinary kill costs no attempt, even
during a retry.

Must never import anything that acts; waiting is the engine's.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from enum import Enum, StrEnum, auto
from typing import TYPE_CHECKING, Final

from msgspec import Struct, field
from msgspec.structs import replace

from onceflow.decisions.commit.marker import PROBATION_ATTEMPTS, noted_attempts
from onceflow.errors import invariant
from onceflow.ids import Offset, Partition
from onceflow.limits import CAREFUL_GROWTH, CAREFUL_RECORDS_MAX

if TYPE_CHECKING:
    from onceflow.decisions.commit.events import Start


EQUAL_FAILURES = 16
"""Records in a row that prove a cause to last: over 11 s of waits with the default settings, in
which a service would have recovered, or a table got its first rows."""

EQUAL_FAILURES_PROBED = 128
"""One in so many records that fail for a lasting cause gets all of its attempts: this takes less
than a hundredth of the time that it would take for all."""

_SPREAD: Final = 2_654_435_761
"""Knuth's multiplier, which spreads offsets evenly over 32 bits, whatever their distances."""


class LastingCauses:
    """The last cause of each agent's failures, and how many records in a row had it."""

    def __init__(self) -> None:
        self._counts: Final[dict[str, tuple[str, int]]] = {}
        """Cause and count per agent. Invariant: the count only grows until `healed`, or another
        cause."""

    def given_up(self, agent: str, cause: str) -> None:
        """Count a record that was given up; the cause is "" if it may pass by itself."""
        known, count = self._counts.get(agent, ("", 0))
        self._counts[agent] = cause, count + 1 if cause == known else 1

    def healed(self, agent: str) -> None:
        """Reset the count, because a record that had failed succeeded when it was tried again."""
        self._counts.pop(agent, None)

    def is_lasting(self, agent: str, cause: str, offset: int) -> bool:
        """Whether a record that an agent fails on for this cause is given up without a retry."""
        known, count = self._counts.get(agent, ("", 0))
        return bool(cause) and cause == known and count >= EQUAL_FAILURES and not is_probed(offset)


def is_probed(offset: int) -> bool:
    """Whether the record at an offset always gets all of its attempts.

    This depends on the offset alone, so that an abort does not move the choice to other records.
    """
    return offset * _SPREAD % 2**32 * EQUAL_FAILURES_PROBED < 2**32


class Ending(StrEnum):
    """What happens to a record whose attempts are used up."""

    DEAD_LETTER = "dead_letter"
    STOP = "stop"
    SKIP = "skip"


WITHOUT_END: Final = 2**63
"""``retries_max`` of an agent that waits until its service is back: ``on_error="wait"``."""


class FailureOptions(Struct, frozen=True):
    """An agent's ``on_error``. Without retries ``retries_max`` is 0."""

    ending: Ending = Ending.DEAD_LETTER
    retries_max: int = 3
    backoff_s: float = 0.1
    """Wait before the first retry; doubles with each further one."""
    backoff_s_max: float = 5.0


class FailureKind(StrEnum):
    """How a record failed."""

    DECODE = "decode"
    """Its bytes cannot be read; its processing has not begun, and no retry can help."""
    REFUSED = "refused"
    """Something made from it is refused for its value, and would be refused again."""
    RAISED = "raised"
    TOO_SLOW = "too_slow"


class Failure(Struct, frozen=True):
    """One record, or the batch that an agent took as a whole, failed.

    Fields:
        offset, end_offset: the first offset, and the one after the last.
        count: the number of records, because offsets may have gaps.
        cause: equal for failures with the same cause; "" if the cause may well pass by itself.
    """

    partition: Partition
    offset: Offset
    end_offset: Offset
    count: int
    agent: str
    kind: FailureKind
    error: str
    cause: str = ""


class EndNow(Struct, frozen=True):
    """Apply the ending here, in this attempt: the open epoch has no effects of the record."""

    ending: Ending


class Replay(Struct, frozen=True):
    """Abort and replay (``epoch_events.RecordFailed``); its partition waits before the next try.

    ``stop_message``: leave the process after the abort instead.
    """

    after_s: float = 0.0
    stop_message: str | None = None


class ReadUpTo(Struct, frozen=True):
    """Read ``partition`` up to ``offset`` and no further, then end the epoch (``ISOLATION``).

    If the next record in hand is at ``offset`` or beyond (offsets have gaps), the readers have
    reached ``offset`` too. Other partitions are read freely, except those ``held``: their own
    suspects would abort the epoch, and the plan would be the same again.
    """

    partition: Partition
    offset: Offset
    held: frozenset[Partition]


class NoteFirst(Struct, frozen=True):
    """Send ``epoch_events.NoteAttempt`` and yield nothing before its epoch is committed."""

    partition: Partition


class TryAlone(Struct, frozen=True):
    """Give the next ``records`` records of ``partition`` to the agents, then end the epoch.

    Nothing else is yielded until then. If the attempt ``is_noted`` in the marker, it must not be
    postponed: a crash meanwhile would count against its record.
    """

    partition: Partition
    records: int
    is_noted: bool = False


class Hold(Struct, frozen=True):
    """Read freely, except from these partitions.

    Fields:
        partitions: whose records wait.
        awaited: those of them that had no record; once one has a record, plan again. Records of
            the others change nothing.
    """

    partitions: frozenset[Partition]
    awaited: frozenset[Partition]


Plan = ReadUpTo | NoteFirst | TryAlone | Hold
"""How to read while there are suspects."""


class _Noted(Enum):
    """Whether the coming single-record attempt is counted in the marker."""

    NO = auto()
    YES = auto()


class _Suspect(Struct):
    """A record, or a range that contains one, that must be isolated."""

    offset: Offset
    """First record. Advanced by commits inside the range."""
    end_offset: Offset
    """After the last record of the range."""
    records: int
    """How many to try together; halved by each failure, 1 once isolated."""
    attempts: dict[str, int] = field(default_factory=dict[str, int])
    """Failed single-record attempts by agent; ``_ANY_AGENT`` for those that killed the process."""
    noted: _Noted = _Noted.NO
    """Set when a commit shows the marker's count grown; cleared by each failure."""
    seen_attempts: int = 0
    """``Marker.attempts`` at the last commit; grows by one when an attempt is noted."""
    first: Offset | None = None
    """Where its first record was found: offsets have gaps."""

    def is_record(self, offset: Offset) -> bool:
        """Whether it is this record, or a range that is tried record by record and begins here."""
        return self.records == 1 and offset in {self.offset, self.first}


class _Careful(Struct):
    """A partition at which owners were lost in a row: its epochs begin small and grow."""

    offset: Offset
    """Committed offset at the last look. Invariant: only grows."""
    records: int = 1
    """How many to read in the next epoch; grows with each commit that moved the offset."""


_ANY_AGENT: Final = "\0any"
"""Stands for the agent that a killed process was running, which is not known."""


class FailurePolicy:
    """Failures of the records of one worker.

    Args:
        options: of each agent by name.
        default: of every other agent, and of records that killed the process.

    The worker sets both fields again when it starts, because settings may change until then.
    """

    def __init__(self, options: Mapping[str, FailureOptions], default: FailureOptions) -> None:
        self.options: Final = dict(options)
        self.default = default
        self._suspects: Final[dict[Partition, list[_Suspect]]] = {}
        """Suspects of each partition by offset; shrunk by commits beyond them. Invariant: ranges
        do not overlap, no list is empty."""
        self._careful: Final[dict[Partition, _Careful]] = {}
        """Partitions at which owners were lost in a row, until their epochs have grown large."""
        self._given_up: Final[dict[Partition, dict[Offset, set[str]]]] = {}
        """Records that agents gave up in an aborted attempt; cleared by commits beyond them."""
        self._causes: Final = LastingCauses()

    @property
    def writes_letters(self) -> bool:
        """Whether any agent's records may end in the dead-letter topic."""
        return any(each.ending is Ending.DEAD_LETTER for each in self.options.values())

    @property
    def quiet(self) -> bool:
        """Whether every record that failed is committed by now."""
        return not (self._suspects or self._careful or self._given_up)

    @property
    def suspected(self) -> frozenset[Partition]:
        """The partitions that have suspects, or are read carefully."""
        return frozenset(self._suspects.keys() | self._careful.keys())

    def claimed(self, starts: Mapping[Partition, Start]) -> None:
        """Take on from the markers of claimed partitions how many owners were lost there."""
        self.forget(starts)
        for partition, start in starts.items():
            if start.attempts < PROBATION_ATTEMPTS:
                continue
            self._careful[partition] = _Careful(start.offset)
            suspect = _Suspect(start.offset, Offset(start.offset + 1), 1)
            suspect.seen_attempts = start.attempts
            suspect.attempts[_ANY_AGENT] = noted_attempts(start.attempts)
            self._suspects[partition] = [suspect]

    def forget(self, partitions: Iterable[Partition]) -> None:
        """Forget partitions that this worker lost."""
        for partition in partitions:
            self._suspects.pop(partition, None)
            self._careful.pop(partition, None)
            self._given_up.pop(partition, None)

    def committed(
        self, offsets: Mapping[Partition, Offset], attempts: Mapping[Partition, int]
    ) -> None:
        """Update suspects after a commit: drop those behind it, and see which attempts it noted."""
        self._keep_only(offsets)
        for partition, given_up in list(self._given_up.items()):
            for offset in [each for each in given_up if each < offsets[partition]]:
                del given_up[offset]
            if not given_up:
                del self._given_up[partition]
        for partition in list(self._suspects):
            self._note_healed(self._suspects[partition], offsets[partition])
            left = [
                self._advance(suspect, offsets[partition], attempts[partition])
                for suspect in self._suspects[partition]
                if suspect.end_offset > offsets[partition]
            ]
            if left:
                self._suspects[partition] = left
            else:
                del self._suspects[partition]
        for partition, careful in list(self._careful.items()):
            if offsets[partition] > careful.offset:
                careful.offset = offsets[partition]
                careful.records *= CAREFUL_GROWTH
            if careful.records > CAREFUL_RECORDS_MAX:
                del self._careful[partition]

    def _keep_only(self, committed: Mapping[Partition, Offset]) -> None:
        """Forget partitions whose claim failed: the next claim brings their markers again."""
        known = self._suspects.keys() | self._careful.keys() | self._given_up.keys()
        self.forget(known - committed.keys())

    def _note_healed(self, suspects: Iterable[_Suspect], committed: Offset) -> None:
        for suspect in suspects:
            if suspect.records == 1 and suspect.offset < committed:
                for agent, attempts in suspect.attempts.items():
                    if attempts <= self.options_of(agent).retries_max:
                        self._causes.healed(agent)

    @staticmethod
    def _advance(suspect: _Suspect, committed: Offset, attempts: int) -> _Suspect:
        if committed > suspect.offset:
            return _Suspect(committed, suspect.end_offset, suspect.records)
        if committed == suspect.offset:
            if attempts > suspect.seen_attempts:
                suspect.noted = _Noted.YES
            suspect.seen_attempts = attempts
        return suspect

    def record_failed(self, failure: Failure) -> EndNow | Replay:
        """Return what follows a failure, and remember it for the replay."""
        invariant(
            failure.count >= 1 and failure.end_offset > failure.offset,
            "INV-FAIL-1: a failure must identify the records that caused it",
            failure=failure,
        )
        options = self.options_of(failure.agent)
        if failure.kind is FailureKind.DECODE and options.ending is not Ending.STOP:
            return EndNow(options.ending)
        if failure.count == 1 and self.ending_at_once(failure) is not None:
            self._give_up(failure)
            return Replay()
        if failure.count > 1:
            # The count may include gaps between offsets, but the next try must be smaller.
            known = self._suspects.get(failure.partition, ())
            tried = [each.records for each in known if each.offset == failure.offset]
            records = max(1, min([failure.count, *tried]) // 2)
            half = _Suspect(failure.offset, failure.end_offset, records)
            self._put(failure.partition, half)
            return Replay()
        return self._single_failed(failure, options)

    def doubted(self, failure: Failure) -> None:
        """Let a record be tried alone, whose failure another one may have caused."""
        self._single(failure)

    def untouched_failed(self, failure: Failure, tried: int) -> EndNow | Replay:
        """Return what follows if a record failed that has had no effects.

        Its agent failed before it sent or wrote anything, or a call that ran ahead of the agent
        (``ahead=``). So no epoch is aborted for it. `EndNow`: the record ends when its agent comes
        to it.
        """
        options = self.options_of(failure.agent)
        if self.ending_at_once(failure) is None and tried <= options.retries_max:
            return Replay(after_s=_backoff_s(options, tried))
        if options.ending is Ending.STOP:
            return Replay(stop_message=_stop_message(failure))
        self._give_up(failure)
        return EndNow(options.ending)

    def call_healed(self, agent: str) -> None:
        """Record that a call succeeded which had failed before."""
        self._causes.healed(agent)

    def _give_up(self, failure: Failure) -> None:
        self._causes.given_up(failure.agent, failure.cause)
        given_up = self._given_up.setdefault(failure.partition, {})
        given_up.setdefault(failure.offset, set()).add(failure.agent)

    def ending_at_once(self, failure: Failure) -> Ending | None:
        """Return how a record ends without a retry; None if it is retried or stops the worker.

        It ends in the open epoch (`ended`) if that has no effects of it, else in the replay.
        """
        options = self.options_of(failure.agent)
        is_lasting = (
            failure.kind is FailureKind.REFUSED
            or options.retries_max == 0
            or (
                options.retries_max < WITHOUT_END
                and self._causes.is_lasting(failure.agent, failure.cause, failure.offset)
            )
        )
        return options.ending if is_lasting and options.ending is not Ending.STOP else None

    def ended(self, failure: Failure) -> None:
        """Count a record that ended in the open epoch, as `ending_at_once` said."""
        self._causes.given_up(failure.agent, failure.cause)

    def given_up(self, partition: Partition) -> Mapping[Offset, set[str]]:
        """Return the records that agents gave up in an aborted attempt, with these agents.

        They end when the agents come to them, in whatever epoch that is, without a further attempt.
        """
        return self._given_up.get(partition, {})

    def _single_failed(self, failure: Failure, options: FailureOptions) -> Replay:
        suspect = self._single(failure)
        suspect.noted = _Noted.NO
        # Attempts that killed the process were noted and are in the marker's count. An attempt that
        # failed here is in that count too, and must not count twice.
        before = suspect.attempts.get(failure.agent, suspect.attempts.get(_ANY_AGENT, 0))
        suspect.attempts[failure.agent] = before + 1
        used_up = suspect.attempts[failure.agent] > options.retries_max
        decode = failure.kind is FailureKind.DECODE
        if options.ending is Ending.STOP and (used_up or decode):
            return Replay(stop_message=_stop_message(failure))
        if used_up:
            self._causes.given_up(failure.agent, failure.cause)
            return Replay()
        return Replay(after_s=_backoff_s(options, suspect.attempts[failure.agent]))

    def ending(self, partition: Partition, offset: Offset, agent: str) -> Ending | None:
        """Return what happens to a record that ``agent`` must not get again; None if it may get it.

        Called for each record while there are suspects, before it is yielded. STOP only for records
        that killed the process: leave with the message of ``stop_message``.
        """
        options = self.options_of(agent)
        if agent in self.given_up(partition).get(offset, ()):
            return options.ending
        for suspect in self._suspects.get(partition, ()):
            if suspect.is_record(offset):
                known = suspect.attempts.get(agent, suspect.attempts.get(_ANY_AGENT, 0))
                return options.ending if known > options.retries_max else None
        return None

    def end_of_try(self, partition: Partition) -> Offset | None:
        """Return the offset at which `TryAlone` ends at the latest; None if there is no limit.

        A record behind the range may always fail, and the range would then fail each time.
        """
        suspects = self._suspects.get(partition)
        return suspects[0].end_offset if suspects else None

    def tried(self, partition: Partition, offset: Offset) -> int | None:
        """Return how often a record failed alone, at most with one agent; None if not suspect."""
        for suspect in self._suspects.get(partition, ()):
            if suspect.offset <= offset < suspect.end_offset:
                return max(suspect.attempts.values(), default=0)
        return None

    def plan(
        self,
        committed: Mapping[Partition, Offset],
        in_hand: Mapping[Partition, Offset],
        waiting: frozenset[Partition] = frozenset(),
    ) -> Plan | None:
        """Return how to read the next epoch; None to read freely.

        Called when the gate opens. Suspects are tried one by one, the least tried first, so that a
        process killed by one of them blames only that one. Careful reading follows.

        Args:
            committed: ``CommitEpochs.committed_offsets``.
            in_hand: offset of the first unread record of each partition that has one; nothing waits
                for a partition without one, because its next record may never come.
            waiting: partitions whose suspect is not to be tried yet (``Replay.after_s``); the
                others are read meanwhile.
        """
        self._keep_only(committed)
        held = self.suspected
        later: ReadUpTo | None = None
        for partition, suspect in self._by_turn():
            if committed[partition] < suspect.offset:
                read = ReadUpTo(partition, suspect.offset, held - {partition})
                if partition in in_hand:
                    return read
                # A sink that is away may hold it back for long: try others first.
                later = later or read
                continue
            if partition in waiting:
                continue
            if partition in in_hand:
                suspect.first = in_hand[partition]
                suspect.end_offset = max(suspect.end_offset, Offset(suspect.first + 1))
                suspect.records = min(suspect.records, suspect.end_offset - suspect.first)
                may_kill = _ANY_AGENT in suspect.attempts and not self._ended(suspect)
                if may_kill and suspect.noted is _Noted.NO:
                    return NoteFirst(partition)
                return TryAlone(partition, suspect.records, may_kill)
            if suspect.noted is _Noted.YES:
                # Its marker counts an attempt: a death by another record would be blamed on it.
                return Hold(held, frozenset({partition}))
        for partition, careful in sorted(self._careful.items(), key=lambda each: each[0]):
            if partition in in_hand and partition not in self._suspects:
                return TryAlone(partition, careful.records)
        return later or (Hold(held, held) if held else None)

    def _by_turn(self) -> list[tuple[Partition, _Suspect]]:
        """Return the first suspect of each partition: a noted one first, then the least tried."""
        firsts = [(partition, suspects[0]) for partition, suspects in self._suspects.items()]
        return sorted(
            firsts,
            key=lambda first: (
                first[1].noted is _Noted.NO,
                sum(first[1].attempts.values()),
                first[0],
            ),
        )

    def _ended(self, suspect: _Suspect) -> bool:
        """Whether, as far as is known, no agent gets the record any more."""
        return any(
            attempts > self.options_of(agent).retries_max
            for agent, attempts in suspect.attempts.items()
        )

    def options_of(self, agent: str) -> FailureOptions:
        return self.options.get(agent, self.default)

    def _single(self, failure: Failure) -> _Suspect:
        for suspect in self._suspects.get(failure.partition, ()):
            if suspect.is_record(failure.offset):
                return suspect
        single = _Suspect(failure.offset, failure.end_offset, 1)
        around = [
            suspect
            for suspect in self._suspects.get(failure.partition, ())
            if suspect.offset < single.offset and single.end_offset < suspect.end_offset
        ]
        self._put(failure.partition, single)
        for suspect in around:
            # Another agent failed on the range: the records before and after stay suspect.
            self._put(failure.partition, replace(suspect, end_offset=single.offset))
            after = _Suspect(single.end_offset, suspect.end_offset, suspect.records)
            self._put(failure.partition, after)
        return single

    def _put(self, partition: Partition, suspect: _Suspect) -> None:
        """Add a suspect, in place of any that it overlaps."""
        others = [
            other
            for other in self._suspects.get(partition, [])
            if other.end_offset <= suspect.offset or other.offset >= suspect.end_offset
        ]
        self._suspects[partition] = sorted([*others, suspect], key=lambda each: each.offset)


def without_retries(options: FailureOptions) -> FailureOptions:
    """Return the options of ``on_error`` other than "retry": the first failure ends the record."""
    return replace(options, retries_max=0)


def _backoff_s(options: FailureOptions, tried: int) -> float:
    return min(options.backoff_s * 2 ** min(tried - 1, 32), options.backoff_s_max)


def _stop_message(failure: Failure) -> str:
    return (
        f"{failure.agent} failed on {failure.partition.topic}[{failure.partition.number}] offset "
        f"{failure.offset}: {failure.error}. Nothing was committed for this record, and it is "
        "processed first after a restart. Fix the agent or the record, or choose another on_error. "
        "See app/docs/error-handling.md."
    )
