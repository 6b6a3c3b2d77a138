"""Decides whether a service or a record is at fault, where the error alone cannot tell.

A refused connection, a timeout or a 429 may mean an outage, or a record that can never succeed.
The agent's other calls are the evidence. They are weighed in the order in which they began, so that
neither slow successes from before an outage nor quick failures distort it.

A success says something about a failure only if it has passed all of the failure's *call sites*,
the places in the application at which the error arose. Other records may not use the service.

A failed retry is a *strike* if the first attempts just before and after it were such successes. If
a service fails at random, a record gets a strike before its success with a probability of at most
0.2, whatever the failure rate. So a record is *at fault* with `STRIKES_MAX` strikes. Strikes in
quick succession count only in part, so that together they span `WAIT_S_MIN`.

Time alone never adds to the evidence. While no other call succeeds, a record waits without limit.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from enum import IntEnum, auto
from typing import Any, Final, NamedTuple

STRIKES_MAX: Final = 8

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
"""How long a record must fail among the successes of other calls before it is at fault."""


class TransientFailure(NamedTuple):
    """A transient error, with the whole delay that the service has asked for.

    Fields:
        is_named: whether the program has named the error, so that no record is blamed for it.
        sites: the call sites of the error.
    """

    cause: FailureCause
    retry_after_s: float = 0.0
    is_named: bool = False
    sites: frozenset[Hashable] = frozenset()


type RecordId = Hashable
"""A partition and an offset, or the id of a callback's call or row."""


@dataclass(eq=False, slots=True)
class ObservedCall:
    """One attempt for ``record``, or for a list that begins with it.

    Fields:
        failure: None if the call has succeeded, or has ended in a way that is no evidence.
        passed: the call sites of failures that it has passed, if it is traced.
        task: the task that makes a traced call.
    """

    record: RecordId
    is_single: bool
    begun_s: float
    ended_s: float | None = None
    has_succeeded: bool = False
    failure: TransientFailure | None = None
    passed: set[Hashable] | None = None
    task: object = None


@dataclass(slots=True)
class _FailingRecord:
    """A record whose last attempt had a transient error.

    Fields:
        struck_s: the time of its last strike, or at first that of its first failure.
    """

    struck_s: float
    strikes: float = 0
    failures: int = 0
    is_at_fault: bool = False

    def add_strike(self, failed_s: float, wait_s: float) -> None:
        if failed_s > self.struck_s:  # Failures at different call sites are struck in any order.
            self.strikes += min(1, (failed_s - self.struck_s) / wait_s * STRIKES_MAX)
            self.struck_s = failed_s
            self.is_at_fault |= self.strikes >= STRIKES_MAX


@dataclass(slots=True)
class _Service:
    """What the calls through some call sites have shown lately.

    Fields:
        is_up: whether the latest first attempt has succeeded, and no retry since.
        suspects: the records that have failed since, with the time and the wait for their error.
    """

    is_up: bool = False
    suspects: dict[RecordId, tuple[float, float]] = field(
        default_factory=dict[RecordId, tuple[float, float]]
    )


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
        self._services: dict[frozenset[Hashable], _Service] = {}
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
            oldest.failure = oldest.passed = (
                None  # A call site is monitored while it is referenced.
            )

    def cancel_all(self, now_s: float) -> None:
        for call in [*self._unweighed]:
            self.end(call, now_s)

    def forget(self, is_finished: Callable[[Any], bool]) -> None:
        """Forget the failing records that get no further attempt."""
        for record in [*filter(is_finished, self._failing)]:
            self._remove(record)

    def _remove(self, record: RecordId) -> None:
        del self._failing[record]
        for service in self._services.values():
            service.suspects.pop(record, None)
        if not self._failing:
            self._services.clear()

    def _weigh_success(self, call: ObservedCall, ended_s: float) -> None:
        if is_retry := call.record in self._failing:
            self._remove(call.record)
        if call.passed is None or ended_s - call.begun_s < self._call_s_min:
            return
        for sites, service in self._services.items():
            if sites <= call.passed:
                for record, strike in () if is_retry else service.suspects.items():
                    self._failing[record].add_strike(*strike)
                service.suspects.clear()
                service.is_up = not is_retry

    def _weigh_failure(self, call: ObservedCall, failure: TransientFailure, ended_s: float) -> None:
        if ended_s > call.begun_s:
            self._call_s_min = min(self._call_s_min, (ended_s - call.begun_s) / 4)
        if call.record not in self._failing:
            self._failing[call.record] = _FailingRecord(ended_s)
            self._services = {sites: _Service() for sites in self._services}
        failing = self._failing[call.record]
        if failure.is_named:
            failing.struck_s, failing.strikes = ended_s, 0
        elif call.is_single and self._failures_max is not None:
            failing.failures += 1
            is_slow = failure.cause is FailureCause.UNKNOWN
            failing.is_at_fault |= is_slow or failing.failures >= self._failures_max
        elif call.is_single:
            service = self._services.setdefault(failure.sites, _Service())
            if service.is_up:
                service.suspects[call.record] = ended_s, _compute_wait_s(failure)


def _compute_wait_s(failure: TransientFailure) -> float:
    if failure.retry_after_s:
        return failure.retry_after_s + _RETRY_AFTER_WAIT_S
    return WAIT_S_MIN[failure.cause]
