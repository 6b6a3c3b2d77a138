"""Decides whether a service or a record is at fault, where the error alone cannot tell.

A refused connection, a timeout or a 429 may mean an outage, or a record that can never succeed.
The agent's other calls are the evidence. They are weighed in the order in which they began, so that
neither slow successes from before an outage nor quick failures distort it.

A record is *at fault* if either of two rules holds:

- **Others succeed.** A failure is a *strike* if the first attempts just before and after it
  succeeded. If a service fails at random, a record gets a strike before its success with a
  probability of at most 0.2, whatever the failure rate. `STRIKES_MAX` strikes are therefore proof.
- **Others have succeeded**, after the record's first failure, and it has waited long enough since.
  Failing records may block all partitions, so that the agent has no other call to make. Calls that
  fail together are an outage, so the wait grows fourfold with each further failing record that no
  later success has overtaken.

Without such evidence, a record waits without limit.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from enum import IntEnum, auto
from typing import Any, Final, NamedTuple

STRIKES_MAX: Final = 8

LONE_WAIT_S: Final = 180.0
"""How long an overtaken record waits while no call succeeds. Bounded runs tolerate five minutes."""

_WAIT_GROWTH: Final = 4

_OVERTAKING_CALLS: Final = 3
"""So many later successes show that an outage did not begin with a record's first failure."""

_CALL_S_MIN: Final = 0.001
"""A quicker success may not have reached the service: it may be a cache hit, or need no call."""

_RETRY_AFTER_WAIT_S: Final = 3600.0
"""How long a ``Retry-After`` is believed beyond its delay. A quota may concern one customer."""


class FailureCause(IntEnum):
    """What a transient error says about its cause. Later members point more to the record."""

    OUTAGE = auto()
    """The service is unavailable. Other records may use other hosts."""
    QUOTA = auto()
    """A rate limit, which some requests exceed on their own."""
    UNKNOWN = auto()


WAIT_S_MIN: Final = {
    FailureCause.OUTAGE: 90.0,  # Longer than most restarts and failovers.
    FailureCause.QUOTA: 90.0,  # Most quotas are per minute.
    FailureCause.UNKNOWN: 30.0,
}
"""How long a record must fail before the success of other calls counts against it."""


class TransientFailure(NamedTuple):
    """A transient error, with the whole delay that the service has asked for.

    Fields:
        is_named: whether the program has named the error, so that no record is blamed for it.
    """

    cause: FailureCause
    retry_after_s: float = 0.0
    is_named: bool = False


type RecordId = Hashable
"""A partition and an offset, or the id of a callback's row."""


@dataclass(eq=False, slots=True)
class ObservedCall:
    """One attempt for ``record``, or for a list that begins with it.

    Fields:
        failure: None if the call has succeeded, or has ended in a way that is no evidence.
    """

    record: RecordId
    is_single: bool
    begun_s: float
    ended_s: float | None = None
    has_succeeded: bool = False
    failure: TransientFailure | None = None


@dataclass(slots=True)
class _FailingRecord:
    """A record whose last attempt had a transient error.

    Fields:
        since_s: its first failure, or its last one with a named error.
        successes: the number of the agent's successes before its first attempt.
    """

    since_s: float
    successes: int
    strikes: int = 0
    failures: int = 0
    is_at_fault: bool = False


class OutageEvidence:
    """Weighs the calls of one agent. Every `begin` needs an `end`, or a later `cancel_all`.

    Args:
        failures_max: for tests, which cannot wait for evidence. A record is at fault after so many
            failures, or at once if their cause is unknown, because timeouts are slow.
    """

    def __init__(self, failures_max: int | None = None) -> None:
        self._failures_max = failures_max
        self._unweighed = deque[ObservedCall]()
        self._running: dict[RecordId, ObservedCall] = {}
        self._failing: dict[RecordId, _FailingRecord] = {}
        self._successes = 0
        self._last_success_s = -math.inf
        self._was_first_attempt = False
        """Whether the last success was its record's first attempt."""
        self._failed_since: dict[RecordId, bool] = {}
        """The records that failed alone since that success, and whether they first did so then."""
        self._first_failures = 0
        """The number of records and lists that have begun to fail since that success."""
        self._call_s_min = _CALL_S_MIN

    @property
    def has_failures(self) -> bool:
        """Whether a record is failing, so that the outcomes of other calls matter."""
        return bool(self._failing)

    def is_at_fault(self, record: RecordId) -> bool:
        return (failing := self._failing.get(record)) is not None and failing.is_at_fault

    def begin(self, record: RecordId, now_s: float, *, is_single: bool = True) -> ObservedCall:
        call = self._running[record] = ObservedCall(record, is_single, now_s)
        self._unweighed.append(call)
        return call

    def find_running(self, record: RecordId) -> ObservedCall | None:
        return self._running.get(record)

    def end(
        self,
        call: ObservedCall,
        now_s: float,
        failure: TransientFailure | None = None,
        *,
        has_succeeded: bool = False,
    ) -> None:
        """Note the outcome of a call, unless it has one."""
        if call.ended_s is not None:
            return
        call.ended_s, call.failure, call.has_succeeded = now_s, failure, has_succeeded
        if self._running.get(call.record) is call:
            del self._running[call.record]
        while self._unweighed and (ended_s := self._unweighed[0].ended_s) is not None:
            oldest = self._unweighed.popleft()
            if oldest.failure is not None:
                self._weigh_failure(oldest, oldest.failure, ended_s)
            elif oldest.has_succeeded:
                self._weigh_success(oldest, ended_s)

    def cancel_all(self, now_s: float) -> None:
        for call in [*self._unweighed]:
            self.end(call, now_s)

    def forget(self, is_finished: Callable[[Any], bool]) -> None:
        """Forget the failing records that get no further attempt."""
        for record in [*filter(is_finished, self._failing)]:
            del self._failing[record]
            self._failed_since.pop(record, None)

    def _weigh_success(self, call: ObservedCall, ended_s: float) -> None:
        recovered = self._failing.pop(call.record, None)
        if ended_s - call.begun_s < self._call_s_min:
            return
        if recovered is None:
            self._successes += 1
            self._count_strikes()
        self._failed_since.clear()
        self._last_success_s, self._was_first_attempt = ended_s, recovered is None
        self._first_failures = 0

    def _count_strikes(self) -> None:
        for record in self._failed_since:
            if self._is_failing_alone(record) and (failing := self._failing.get(record)):
                failing.strikes += 1

    def _is_failing_alone(self, record: RecordId) -> bool:
        """Return whether the latest first attempt of any other record has succeeded."""
        return self._was_first_attempt and self._first_failures == self._failed_since[record]

    def _weigh_failure(self, call: ObservedCall, failure: TransientFailure, ended_s: float) -> None:
        if ended_s > call.begun_s:
            self._call_s_min = min(self._call_s_min, (ended_s - call.begun_s) / 4)
        is_first = call.record not in self._failing
        failing = self._failing.setdefault(call.record, _FailingRecord(ended_s, self._successes))
        self._first_failures += is_first
        if failure.is_named:
            failing.since_s, failing.strikes, failing.successes = ended_s, 0, self._successes
        elif call.is_single and not failing.is_at_fault:
            self._failed_since.setdefault(call.record, is_first)
            failing.failures += 1
            failing.is_at_fault = self._judge(call, failing, failure)

    def _judge(
        self, call: ObservedCall, failing: _FailingRecord, failure: TransientFailure
    ) -> bool:
        if self._failures_max is not None:
            return failure.cause is FailureCause.UNKNOWN or failing.failures >= self._failures_max
        wait_s = WAIT_S_MIN[failure.cause]
        if failure.retry_after_s:
            wait_s = failure.retry_after_s + _RETRY_AFTER_WAIT_S
        failed_s = call.begun_s - failing.since_s
        quiet_s = min(failed_s, call.begun_s - self._last_success_s)
        has_strikes = failing.strikes >= STRIKES_MAX and failed_s >= wait_s
        if self._is_failing_alone(call.record) and (
            has_strikes or (self._is_overtaken(failing) and quiet_s >= wait_s)
        ):
            return True
        return (
            failure.cause is not FailureCause.QUOTA
            and self._is_overtaken(failing)
            and quiet_s >= max(self._get_outage_wait_s(), failure.retry_after_s)
        )

    def _is_overtaken(self, failing: _FailingRecord) -> bool:
        return self._successes - failing.successes >= _OVERTAKING_CALLS

    def _get_outage_wait_s(self) -> float:
        """Return how long to wait because of the records that fail together."""
        failing = filter(None, map(self._failing.get, self._failed_since))
        unsuspected = sum(not (each.strikes or self._is_overtaken(each)) for each in failing)
        together = max(self._first_failures, unsuspected)
        return LONE_WAIT_S * _WAIT_GROWTH ** min(max(together - 1, 0), 32)
