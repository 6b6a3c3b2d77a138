"""Reports the calls of an agent that waits for outages to its `OutageEvidence`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

from onceflow.decisions.error_policy import FailurePolicy
from onceflow.decisions.outage_evidence import (
    ObservedCall,
    OutageEvidence,
    RecordId,
    TransientFailure,
)
from onceflow.engine.execution.stream_reader import FailureOffsetRange
from onceflow.engine.failures.call_sites import monitor_failure_sites, trace_call
from onceflow.engine.failures.service_errors import add_note_once
from onceflow.environment import env
from onceflow.ids import Partition

_AT_FAULT: Final = (
    "onceflow no longer waits for this error: the record kept failing, and the agent's other calls "
    "showed no outage. See 'onceflow docs error-handling#outage-or-bad-record'."
)

Conclusion = Callable[[BaseException | None], None]
"""Takes a call's error, or None after a success."""


class CallObserver:
    """Observes an agent's loop, the calls that run outside its transactions, or a callback."""

    def __init__(
        self,
        classify: Callable[[BaseException], TransientFailure | None] | None,
        evidence: OutageEvidence,
    ) -> None:
        self._classify = classify
        self.evidence = evidence

    @classmethod
    def create(cls, policy: FailurePolicy, agent: str, *, is_loop: bool) -> CallObserver | None:
        """Return None if the agent needs no evidence."""
        evidence = policy.get_evidence(agent, is_loop=is_loop)
        return evidence and cls(policy.get_options(agent).classify_error, evidence)

    @property
    def has_failures(self) -> bool:
        return self.evidence.has_failures

    def begin(
        self, record: RecordId, *, is_single: bool = True, task: asyncio.Task[Any] | None = None
    ) -> ObservedCall:
        """Note that ``task``, by default the current one, begins a call."""
        call = self.evidence.begin(record, env.monotonic(), is_single=is_single)
        if self.evidence.has_failures:
            trace_call(call, task)
        return call

    def end(self, call: ObservedCall, *, has_succeeded: bool = False) -> None:
        """Note a success or a cancellation. Nothing happens if the call has failed."""
        self.evidence.end(call, env.monotonic(), has_succeeded=has_succeeded)

    def fail(self, call: ObservedCall, error: BaseException, now_s: float | None = None) -> None:
        now_s = env.monotonic() if now_s is None else now_s
        failure = self._classify and self._classify(error)
        if failure and not failure.is_named:
            failure = failure._replace(sites=monitor_failure_sites(call, error))
        self.evidence.end(call, now_s, failure)
        if failure and not failure.is_named and self.evidence.is_at_fault(call.record):
            add_note_once(error, _AT_FAULT)

    def conclude(self, call: ObservedCall, error: BaseException | None) -> None:
        if error is None:
            self.end(call, has_succeeded=True)
        else:
            self.fail(call, error)

    def fail_records(self, culprits: FailureOffsetRange, error: BaseException) -> None:
        """Note a failure in the agent's loop."""
        record = culprits.partition, culprits.offset
        self.fail_record(record, error, is_single=culprits.records == 1)

    def fail_record(self, record: RecordId, error: BaseException, *, is_single: bool) -> None:
        """Note a failure of a call that may have ended already, or was not observed."""
        evidence, now_s = self.evidence, env.monotonic()
        call = evidence.find_running(record) or evidence.begin(record, now_s, is_single=is_single)
        self.fail(call, error, now_s)


@contextmanager
def observe_async_call(
    policy: FailurePolicy,
    agent: str,
    partition: Partition,
    offsets: Sequence[int],
    task: asyncio.Task[Any] | None = None,
) -> Generator[Conclusion]:
    """Observe a call outside of transactions. It is no evidence unless it is concluded."""
    if (observer := CallObserver.create(policy, agent, is_loop=False)) is None:
        yield lambda _: None
        return
    call = observer.begin((partition, offsets[0]), is_single=len(offsets) == 1, task=task)
    try:
        yield partial(observer.conclude, call)
    finally:
        observer.end(call)
