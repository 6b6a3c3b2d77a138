"""Tells an outage of a service from records that fail on their own, like a circuit breaker.

A failed call *reserves* its slot during its backoff, or an outage would run through the backlog.
With a ``Retry-After``, it *pauses* all calls except retries. Both are only a precaution: meanwhile,
*probes* call for other records, one at a time. A failed probe does not count as an attempt of its
record, so probes add no dead letters. They become rarer while they fail.

If a call that began after a failure succeeds, the service is up. The failed records are then
*isolated*: they reserve nothing any more, however long they fail.

A service with a quota also lets some calls succeed. So after a ``Retry-After`` or a successful
retry, successes isolate only one call at first, and then twice as many each. While refused records
succeed later, a ``Retry-After`` does not count as an attempt, because other calls took the quota.
Nor does a record's first one count before the ``Retry-After`` of a given-up record with the same
key has passed, or one refusal would cost all records of that key in the meantime.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Final

from onceflow.ids import Partition
from onceflow.limits import RETRY_BACKOFF_S_MAX

_PROBE_DELAY_S: Final = 0.005
"""The delay after the first failed probe. It doubles, so ten probes take 2.5 s."""

_SUCCESSES_TO_RESUME: Final = 2
"""The successes in a row that end a pause. A used-up quota lets single calls through too."""

_SPARED_REFUSALS: Final = (2, 3)
"""After so many refusals of a record, probes stay rare, in case they have taken its quota."""

_EXCUSES_MAX: Final = 16
"""How often a record's refusal is put down to a quota. It may be refused for good all the same."""

_FAILING_KEYS_MAX: Final = 10_000
"""How many failing keys are remembered. The oldest ones are forgotten first."""


@dataclass(eq=False, slots=True)
class CallAttempt:
    """One call for some records of a partition.

    Fields:
        number: orders the attempts of an agent by their starts.
        is_probe: whether a failure does not count for the records.
    """

    partition: Partition
    offsets: Sequence[int]
    keys: Sequence[bytes | None]
    number: int
    is_probe: bool


@dataclass(slots=True)
class _FailedRecord:
    """An unfinished record for which a call has failed.

    Fields:
        since: the number of attempts before its first failure.
        is_retried: whether any of those calls was no probe.
        refusals: how many of them got a ``Retry-After``.
        has_failed_alone: whether its last call had no other records.
        successes: the number of the agent's successful calls at its last failure.
    """

    since: int
    is_retried: bool = False
    is_isolated: bool = False
    has_failed_alone: bool = False
    successes: int = -1
    refusals: int = 0
    excuses: int = 0


class CallThrottle:
    """Decides how far the failed calls of one agent hold back its other calls."""

    def __init__(self, slots: int) -> None:
        self._slots = slots
        self._attempts = self._successes = 0
        self._reserving: dict[CallAttempt, int] = {}
        """The calls that reserve a slot, each with the `_FailedRecord.since` of its records."""
        self._pausing: dict[CallAttempt, int] = {}
        self._records: dict[tuple[Partition, int], _FailedRecord] = {}
        self._partition_failures = Counter[Partition]()
        """The failures since each partition's last success."""
        self._failing_keys: dict[bytes, int] = {}
        """The number of attempts before each key began to fail."""
        self._refused_keys: dict[tuple[Partition, bytes | None], tuple[CallAttempt, int]] = {}
        """For the key of a given-up record, the refused call and the number of attempts by then."""
        self._isolations = slots
        """How many calls the next success may isolate."""
        self._successes_in_a_row = 0
        self._has_quota = False
        """Whether a record that has failed alone has succeeded lately."""
        self._refusals_max = 0
        """The most ``Retry-After`` answers that one record has got lately."""
        self._last_resumed = 0
        """The number of the last attempt that has shown the service to be up."""
        self._probe_delay_s = _PROBE_DELAY_S
        self._failed_probe: CallAttempt | None = None
        """The probe whose delay has not passed yet."""

    @property
    def reserved(self) -> int:
        """The number of slots that failed calls reserve."""
        return len(self._reserving)

    @property
    def is_paused(self) -> bool:
        """Whether only retries and probes may start."""
        return bool(self._pausing)

    def is_isolated(self, partition: Partition, offset: int) -> bool:
        """Return whether a record is known to fail on its own."""
        return (record := self._records.get((partition, offset))) is not None and record.is_isolated

    def _is_retry(self, partition: Partition, offset: int) -> bool:
        return (record := self._records.get((partition, offset))) is not None and record.is_retried

    def find_probe(
        self,
        partitions: Iterable[Partition],
        list_ready: Callable[[Partition, bool], Iterable[int]],
        get_key: Callable[[Partition, int], bytes | None],
    ) -> tuple[Partition, int] | None:
        """Return the record that is least like the failing ones, or None if no probe is due.

        A partition without a failure need not wait. In the others, probes alternate between the
        oldest and the newest records, and prefer a key that has not failed. ``list_ready`` yields
        the offsets whose calls may start, and is told whether to begin with the newest.
        """
        for partition in sorted(partitions, key=self._partition_failures.__getitem__):
            failures = self._partition_failures[partition]
            if failures and self._failed_probe is not None:
                break
            ready = list_ready(partition, failures % 2 == 1)
            untried = (each for each in ready if (partition, each) not in self._records)
            if (first := next(untried, None)) is not None:
                offsets, failing = chain([first], untried), self._failing_keys
                others = (each for each in offsets if get_key(partition, each) not in failing)
                return partition, next(others, first)
        return None

    def begin_attempt(
        self,
        partition: Partition,
        offsets: Sequence[int],
        keys: Sequence[bytes | None],
        *,
        is_probe: bool,
    ) -> CallAttempt:
        """Number a call. One that got its slot just before a pause counts as a probe too."""
        self._attempts += 1
        is_probe = is_probe or (self.is_paused and not self._is_retry(partition, offsets[0]))
        return CallAttempt(partition, offsets, keys, self._attempts, is_probe)

    def on_success(self, attempt: CallAttempt) -> None:
        self._successes += 1
        failed = self._records.get((attempt.partition, attempt.offsets[0]))
        self.forget_records(attempt.partition, attempt.offsets)
        self._partition_failures.pop(attempt.partition, None)
        for key in filter(None, attempt.keys) if self._failing_keys else ():
            self._failing_keys.pop(key, None)
        if failed is not None and failed.has_failed_alone:
            self._has_quota, self._successes_in_a_row = True, 0
        if failed is not None and failed.is_retried:
            self._isolations = 1
        elif min(self._pausing.values(), default=0) < attempt.number:
            self._resume(attempt)

    def _resume(self, success: CallAttempt) -> None:
        """Release the slots and end the pauses of the calls that failed before a success began."""
        self._successes_in_a_row += 1
        self._failed_probe = None
        if not (self._has_quota or self._refusals_max in _SPARED_REFUSALS):
            self._probe_delay_s = _PROBE_DELAY_S
        if self._successes_in_a_row > self._slots:
            self._has_quota, self._refusals_max = False, 0
        if self._pausing and self._successes_in_a_row < _SUCCESSES_TO_RESUME:
            return
        for failed in _list_failed_before(self._pausing, success):
            del self._pausing[failed]
        self._last_resumed = max(self._last_resumed, success.number)
        self._probe_delay_s = _PROBE_DELAY_S
        earlier = _list_failed_before(self._reserving, success)
        for failed in earlier[: self._isolations]:
            del self._reserving[failed]
            for offset in failed.offsets:
                if record := self._records.get((failed.partition, offset)):
                    record.is_isolated = True
        if earlier or not self._reserving:
            self._isolations = min(2 * self._isolations, self._slots)

    def try_excuse_refusal(self, attempt: CallAttempt) -> bool:
        """Return whether a ``Retry-After`` may be due to a quota, or to a call that came early."""
        refusal = self._refused_keys.get((attempt.partition, attempt.keys[0]))
        is_early = refusal is not None and refusal[1] < attempt.number
        if not (is_early or self._has_quota):
            return False
        record = self._get_record(attempt.partition, attempt.offsets[0])
        is_quota = self._has_quota and record.successes != self._successes
        if not is_quota and (record.excuses or not is_early):
            return False
        record.excuses += 1
        return record.excuses <= _EXCUSES_MAX

    def on_failure(self, attempt: CallAttempt, *, has_retry_after: bool) -> None:
        """Note a failure that counts. `end_backoff` must follow, also if there is no retry."""
        records = self._note_failure(attempt)
        is_isolated = all(each.is_isolated for each in records)
        if not (is_isolated or self._has_quota):
            is_isolated = self._have_others_succeeded(attempt, records, by_key=has_retry_after)
        for record in records:
            record.refusals += has_retry_after
            record.is_retried, record.is_isolated = True, is_isolated
        if is_isolated:
            return
        since = self._reserving[attempt] = max(each.since for each in records)
        if has_retry_after:
            self._pausing[attempt] = since
            self._isolations, self._successes_in_a_row = 1, 0
            self._refusals_max = max(self._refusals_max, records[0].refusals)

    def on_give_up(self, attempt: CallAttempt, *, has_retry_after: bool) -> None:
        """Note that the record of a failed call gets no retry."""
        self.forget_records(attempt.partition, attempt.offsets)
        if has_retry_after:
            self._refused_keys[attempt.partition, attempt.keys[0]] = attempt, self._attempts

    def _have_others_succeeded(
        self, attempt: CallAttempt, records: list[_FailedRecord], *, by_key: bool
    ) -> bool:
        """Return whether the service was up while these records, or their keys, were failing."""
        last = self._last_resumed
        return all(each.since < last for each in records) or (
            by_key and all(self._failing_keys.get(key or b"", last) < last for key in attempt.keys)
        )

    def on_probe_failure(self, attempt: CallAttempt) -> float:
        """Note a failed probe, and return the seconds after which `end_backoff` must follow."""
        self._note_failure(attempt)
        self._failed_probe, self._successes_in_a_row = attempt, 0
        delay_s = self._probe_delay_s
        self._probe_delay_s = min(2 * delay_s, RETRY_BACKOFF_S_MAX)
        return delay_s

    def _note_failure(self, attempt: CallAttempt) -> list[_FailedRecord]:
        self._partition_failures[attempt.partition] += 1
        for key in filter(None, attempt.keys):
            self._failing_keys.setdefault(key, self._attempts)
            if len(self._failing_keys) > _FAILING_KEYS_MAX:
                del self._failing_keys[next(iter(self._failing_keys))]
        records = [self._get_record(attempt.partition, each) for each in attempt.offsets]
        for record in records:
            record.has_failed_alone, record.successes = len(records) == 1, self._successes
        return records

    def _get_record(self, partition: Partition, offset: int) -> _FailedRecord:
        return self._records.setdefault((partition, offset), _FailedRecord(self._attempts))

    def end_backoff(self, attempt: CallAttempt) -> None:
        """Stop holding back other calls because of a failed one."""
        self._reserving.pop(attempt, None)
        self._pausing.pop(attempt, None)
        key = attempt.partition, attempt.keys[0]
        if key in self._refused_keys and self._refused_keys[key][0] is attempt:
            del self._refused_keys[key]
        if self._failed_probe is attempt:
            self._failed_probe = None

    def forget_records(self, partition: Partition, offsets: Iterable[int]) -> None:
        """Forget records that need no further call."""
        for offset in offsets if self._records else ():
            self._records.pop((partition, offset), None)

    def forget_partitions(self, partitions: Collection[Partition]) -> None:
        """Forget the records of partitions. A pause lasts, because it concerns the service."""
        self._records = {e: known for e, known in self._records.items() if e[0] not in partitions}
        self._reserving = {
            each: before
            for each, before in self._reserving.items()
            if each.partition not in partitions
        }
        for partition in partitions:
            self._partition_failures.pop(partition, None)


def _list_failed_before(failed: dict[CallAttempt, int], later: CallAttempt) -> list[CallAttempt]:
    return [each for each, before in failed.items() if before < later.number] if failed else []
