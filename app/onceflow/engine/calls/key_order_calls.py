"""Runs the loop bodies of an agent in key order, and times them out.

A body runs in the task of an instance of the agent, and needs no task or timer of its own.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextvars import copy_context
from dataclasses import dataclass
from functools import cached_property, partial
from typing import TYPE_CHECKING, Protocol

from onceflow.decisions.call_throttling import CallAttempt
from onceflow.decisions.error_policy import FailureKind
from onceflow.decisions.outage_evidence import ObservedCall
from onceflow.engine.calls.pending_record import KeyOrderedAgent, PendingRecord
from onceflow.engine.execution.detached_event import DetachedEvent
from onceflow.engine.execution.record_event import RecordEvent, identify_failure_suspects
from onceflow.engine.execution.topic_subscription import explain_decode_error
from onceflow.engine.failures.call_observer import CallObserver
from onceflow.environment import env
from onceflow.observe import metric_definitions

if TYPE_CHECKING:
    from onceflow.engine.failures.failure_handler import FailureHandler

type CallListener = Callable[[BaseException | None, bool], None]
"""Takes the error of an instance, if any, and whether the instance had taken the record."""


class AgentInstance(Protocol):
    """A running call of the agent's function."""

    index: int
    task: asyncio.Task[None]
    has_ended: bool
    """Whether it takes no further records."""

    async def wait_until_reading(self) -> None:
        """Wait for the code before the agent's loop."""

    def process(self, event: DetachedEvent, may_run: asyncio.Event, on_end: CallListener) -> None:
        """Let the loop's body run. ``on_end`` is called once, unless `cancel` comes first."""

    def cancel(self) -> None:
        """End the instance."""


@dataclass(slots=True, eq=False)
class AgentCall:
    """One attempt to run the loop's body for a record. It lasts while its event is live.

    Fields:
        on_ended: Is called last, whatever the outcome.
        begun_s: The monotonic time of its start.
        is_made: Whether the instance was given the record, which must be decoded first.
    """

    record: PendingRecord
    event: DetachedEvent
    instance: AgentInstance
    attempt: CallAttempt
    on_ended: Callable[[PendingRecord], None]
    begun_s: float = 0
    is_made: bool = False
    observed: ObservedCall | None = None


class CallOwner(Protocol):
    """What the calls need of `key_order_runner.KeyOrderRunner`."""

    agent: KeyOrderedAgent
    concurrency: int
    timeout_s: float
    create_instance: Callable[[int], AgentInstance]
    is_halted: bool

    def on_success(self, call: AgentCall) -> None: ...

    def on_failure(
        self, call: AgentCall, error: BaseException, kind: FailureKind | None
    ) -> None: ...


class StepRunner:
    """Runs steps of the engine, and stops the worker if one raises.

    A scheduled step runs outside the context of any agent or record.
    """

    def __init__(self, failures: FailureHandler) -> None:
        self.failures = failures
        self._variables = copy_context()

    def run[*Args](self, step: Callable[[*Args], None], *arguments: *Args) -> None:
        try:
            with self.failures.stores.abandon_if_damaged():
                step(*arguments)
        except Exception as error:  # noqa: BLE001 - loop root: asyncio would only log it
            self.failures.context.fail(error)

    def call_soon[*Args](self, step: Callable[[*Args], None], *arguments: *Args) -> None:
        run = partial(self.run, step, *arguments)
        asyncio.get_running_loop().call_soon(run, context=self._variables.copy())

    def call_later[*Args](
        self, delay_s: float, step: Callable[[*Args], None], *arguments: *Args
    ) -> asyncio.TimerHandle:
        run = partial(self.run, step, *arguments)
        return asyncio.get_running_loop().call_later(delay_s, run, context=self._variables.copy())


class AgentCalls:
    """The instances of one agent, and the calls that they are running.

    Fields:
        running: The calls in the order of their starts, and thus of their timeouts. One timer for
            the oldest is therefore enough.
    """

    def __init__(
        self, owner: CallOwner, steps: StepRunner, track_task: Callable[[asyncio.Task[None]], None]
    ) -> None:
        self.running: dict[PendingRecord, AgentCall] = {}
        self.idle: list[AgentInstance] = []
        self._owner = owner
        self._steps = steps
        self._track_task = track_task
        self._failures = steps.failures
        self._decode, self._values_of = owner.agent.channel.reading()
        self._free_indexes = [*reversed(range(owner.concurrency))]
        self._has_set_up = False
        self._timer: asyncio.TimerHandle | None = None

    @cached_property
    def _observer(self) -> CallObserver | None:
        return CallObserver.create(self._failures.policy, self._owner.agent.name, is_loop=False)

    # -- instances --

    async def take_instance(self, event: DetachedEvent) -> AgentInstance | None:
        """Return None if the set-up has failed, although it succeeded for an earlier instance."""
        if self.idle:
            return self.idle.pop()
        instance = self._owner.create_instance(self._free_indexes.pop())
        self._track_task(instance.task)
        try:
            await instance.wait_until_reading()
        except asyncio.CancelledError:
            instance.cancel()
            self.return_instance(instance)
            raise
        except Exception as error:
            if not (self._has_set_up or self._owner.is_halted):
                raise
            self.return_instance(instance)
            self._report_instance_failure(event, error)
            return None
        self._has_set_up = True
        return instance

    def return_instance(self, instance: AgentInstance) -> None:
        if instance.task.cancelling() and not instance.has_ended:
            instance.cancel()  # A cancellation that the body has caught could hit the next record.
        if instance.has_ended:
            self._free_indexes.append(instance.index)
        else:
            self.idle.append(instance)

    def _report_instance_failure(self, event: DetachedEvent, error: BaseException) -> None:
        if not self._owner.is_halted:
            self._failures.dead_letters.report_failure(identify_failure_suspects(event), error)

    def stop(self) -> None:
        """End the instances. No call is running, and none will follow."""
        for instance in self.idle:
            instance.cancel()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    # -- calls --

    def begin(self, call: AgentCall) -> None:
        """Let the loop's body run. The call ends in a later iteration of the event loop."""
        record = call.record
        at = record.work.at
        at.running += 1
        call.begun_s = env.monotonic()
        self.running[record] = call
        if self._timer is None:
            self._set_timer(call, self._owner.timeout_s)
        try:
            self.decode_value(call.event)
        except Exception as undecodable:  # noqa: BLE001 - loop root: on_error decides
            call.attempt.is_probe = False  # The service has not seen it.
            self._steps.call_soon(self._fail, call, undecodable, FailureKind.REFUSED)
            return
        call.is_made = True
        if (observer := self._observer) is not None:
            call.observed = observer.begin((at.partition, record.offset), task=call.instance.task)
        call.instance.process(call.event, at.owned, partial(self._on_body_ended, call))

    def decode_value(self, event: RecordEvent) -> None:
        run, index = event.batch.run, event.index
        try:
            event.value = self._decode(self._values_of(run)[index])
        except Exception as error:
            if (
                explained := explain_decode_error(event.channel, run.values[index], error)
            ) is error:
                raise
            raise explained from error

    def _on_body_ended(self, call: AgentCall, error: BaseException | None, has_begun: bool) -> None:  # noqa: FBT001
        if not has_begun:
            self._steps.call_soon(self.withdraw, call, error)
        elif error is None:  # At once, or another agent could change what the record has read.
            self._steps.run(self._succeed, call)
        else:
            self._steps.call_soon(self._fail, call, error, None)

    def _succeed(self, call: AgentCall) -> None:
        self._conclude(call, None)
        try:
            self._owner.on_success(call)
        finally:
            self._release(call)

    def _fail(self, call: AgentCall, error: BaseException, kind: FailureKind | None) -> None:
        if not call.event.live:
            return
        if call.is_made:
            call.instance.cancel()
        self._conclude(call, error)
        try:
            self._owner.on_failure(call, error, kind)
        finally:
            self._release(call)

    def withdraw(self, call: AgentCall, error: BaseException | None = None) -> None:
        """End a call without an outcome. An ``error`` is its instance's, and not its record's."""
        if not call.event.live:
            return
        call.event.live = False
        call.instance.cancel()
        if self._observer is not None and call.observed is not None:
            self._observer.end(call.observed)
        if error is not None:
            self._report_instance_failure(call.event, error)
        self._release(call)

    def _conclude(self, call: AgentCall, error: BaseException | None) -> None:
        call.event.live = False
        if self._observer is not None and call.observed is not None:
            self._observer.conclude(call.observed, error)
        if call.is_made:
            took_s = env.monotonic() - call.begun_s
            metrics = self._failures.context.metrics
            metrics.update(metric_definitions.CALL_DURATION, took_s, self._owner.agent.name)

    def _release(self, call: AgentCall) -> None:
        call.record.work.at.running -= 1
        del self.running[call.record]
        self.return_instance(call.instance)
        call.on_ended(call.record)

    # -- timeouts --

    def _set_timer(self, oldest: AgentCall, delay_s: float) -> None:
        self._timer = self._steps.call_later(delay_s, self._time_out_calls, oldest.begun_s)

    def _time_out_calls(self, begun_s: float) -> None:
        """End the calls that began by ``begun_s``, and any others that are overdue."""
        self._timer = None
        timeout_s = self._owner.timeout_s
        begun_s = max(begun_s, env.monotonic() - timeout_s)
        for call in [*self.running.values()]:
            if call.begun_s > begun_s:
                self._set_timer(call, call.begun_s - begun_s)
                return
            error = TimeoutError(f"the record took longer than call_timeout_s={timeout_s}")
            self._steps.call_soon(self._fail, call, error, FailureKind.TOO_SLOW)
