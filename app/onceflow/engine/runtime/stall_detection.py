"""Detects that a worker makes no progress although it has work, and ends it if that lasts.

Work is partitions with input, takeovers, sends without a record, and joining the group.
`decisions.stall_detection` decides.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import TYPE_CHECKING

from onceflow.decisions.error_policy import WITHOUT_END
from onceflow.decisions.stall_detection import (
    TRIES_MAX,
    Stands,
    Standstill,
    Waiting,
    WaitsFor,
    patience_s,
)
from onceflow.engine.execution.input_partition import HeldBy, Input
from onceflow.errors import OnceflowError, StandsStill, Unreachable
from onceflow.ids import Offset, Partition
from onceflow.kafka.backpressure import Flow
from onceflow.kafka.offsets import Pending
from onceflow.observe import catalogue
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.safe_text import text_of

if TYPE_CHECKING:
    from onceflow.engine.runtime.wiring import Parts

log = EventLogger(__name__)

_GROUP = "the worker has been waiting for a partition assignment from the consumer group"
_SENDS = "records sent from outside an agent have been waiting to be committed"


class StandstillWatch:
    """Watches the progress of one worker."""

    def __init__(self, runtime: Parts) -> None:
        self._runtime = runtime
        self._standstill: Standstill[Partition | str] = Standstill()
        self._is_told = False
        self._leaving: asyncio.Task[None] | None = None

    def check(self, now_s: float) -> None:
        """Update health and metric, and end a hopeless worker; called about once a second."""
        runtime = self._runtime
        settings = runtime.context.settings
        bound_s = patience_s(settings.record_bound_s, settings.retries_max)
        stands = self._standstill.look(now_s, self._waiting(), bound_s)
        why = "" if stands is None else self._why(stands)
        runtime.context.health.stands(why or runtime.inflow.schemas.why)
        runtime.context.metrics.update(
            catalogue.STANDSTILL, 0.0 if stands is None else stands.stood_s
        )
        if stands is not None and not self._is_told:
            log.error(
                LogEvent.STANDS_STILL,
                error=why,
                meaning="the worker is stalled and reports that it is not ready; no data is lost. "
                "It exits if the stall continues and a restart could help",
            )
        self._is_told = stands is not None
        if stands is not None and stands.is_hopeless and self._leaving is None:
            self._leaving = asyncio.ensure_future(self._leave(why))

    def _waiting(self) -> dict[Partition | str, Waiting]:
        """Return all waiting work with its progress and the reason for waiting."""
        runtime = self._runtime
        inflow = runtime.inflow
        if inflow.poll is None or runtime.context.is_stopping:
            return {}
        if failure := runtime.context.health.authentication_failure():
            runtime.context.trouble.note(Unreachable(failure))
        error = self._runtime.context.trouble.last()
        reason = (
            WaitsFor.PATIENCE if isinstance(error, (Unreachable, Pending)) else WaitsFor.UNKNOWN
        )
        waiting: dict[Partition | str, Waiting] = {}
        if not runtime.membership.is_member:
            waiting[_GROUP] = Waiting(None, reason)
        # A restore that advances counts as progress of all waiting work.
        restored = runtime.stores.restored
        if runtime.sender.in_epoch or runtime.sender.waiting:
            waiting[_SENDS] = Waiting((runtime.inbox.commits, restored), reason)
        committed = runtime.inbox.machine.committed_offsets
        self._look_at_lines(committed)
        for partition in runtime.membership.assigned:
            at = committed.get(partition)
            if at is None:
                waiting[partition] = Waiting((None, restored), reason)
            elif inflow.inputs[partition].held_by is HeldBy.PAUSED:
                continue
            elif self._has_input(known := inflow.inputs[partition], at):
                place = at, restored, known.moved
                waiting[partition] = Waiting(place, self._reason_of(known, at, reason))
        return waiting

    def _look_at_lines(self, committed: Mapping[Partition, Offset]) -> None:
        """Record which partitions wait for others; progress of the others counts for them as well.

        An agent reads batches in the order of arrival, and back-pressure stops all fetching.
        """
        inflow = self._runtime.inflow
        if inflow.poll is not None and inflow.poll.flow is not Flow.OPEN:
            moved = sum(committed.values())
            for partition, at in committed.items():
                if inflow.inputs[partition].reached <= at:
                    inflow.inputs[partition].moved = moved
        for held in inflow.held(HeldBy.TABLES):
            awaited = inflow.waits.awaited(held.partition)
            held.moved = sum(committed.get(each, 0) for each in awaited)
        for cursor in self._runtime.gate.cursors:
            moved = sum(committed.get(each, 0) for each in cursor.done)
            for partition, done in cursor.done.items():
                known, at = inflow.inputs[partition], committed.get(partition, 0)
                is_next = done <= at < known.reached
                is_tried_later = known.is_refused or known.retry is not None
                if is_next and not is_tried_later and cursor.position(partition) == done:
                    known.moved = moved
                # The beginning of a wait is no progress.
                known.moved = moved if known.moved is None else known.moved

    def _has_input(self, known: Input, committed: int) -> bool:
        is_behind = (known.lag or (0, 0.0))[0] > 0 or known.reached > committed
        return (
            is_behind
            and self._runtime.context.succession.may_go_on(known.partition, committed)
            and bool(self._runtime.inflow.cursors(known.partition))
        )

    def _reason_of(self, known: Input, at: int, reason: WaitsFor) -> WaitsFor:
        policy = self._runtime.failures.policy
        is_tried_often = self._runtime.context.settings.retries_max > TRIES_MAX or any(
            policy.options_of(agent).retries_max >= WITHOUT_END for _, agent in known.failed
        )
        if known.is_refused or (is_tried_often and known.retry is not None):
            return WaitsFor.PATIENCE
        if known.held_by is HeldBy.CALLS:
            return WaitsFor.AGENT
        for cursor in self._runtime.inflow.cursors(known.partition):
            if any(h.partition == known.partition and h.offset <= at for h in cursor.collected):
                return WaitsFor.AGENT
        return reason

    def _why(self, stands: Stands[Partition | str]) -> str:
        what = stands.what
        if isinstance(what, Partition):
            at = self._runtime.inbox.machine.committed_offsets.get(what)
            place = (
                "has been waiting for its takeover"
                if at is None
                else f"has unprocessed input and has been at offset {at}"
            )
            what = f"{what.topic}[{what.number}] {place}"
        error = self._runtime.context.trouble.last()
        said = error if isinstance(error, OnceflowError) else error and text_of(error).reason
        cause = "no error was reported" if error is None else f"last error: {said}"
        held = self._runtime.epochs.holding.partitions
        if isinstance(stands.what, Partition) and stands.what in held:
            cause = "a sink is not accepting its rows"
        return f"{what} for {stands.stood_s:.0f} s; {cause}"

    async def _leave(self, why: str) -> None:
        """End the worker, unless the brokers do not answer: a new worker would not help then."""
        runtime = self._runtime
        try:
            await runtime.clients.admin.end_offsets(
                runtime.membership.assigned or runtime.context.subscribed
            )
        except Unreachable as error:
            runtime.context.trouble.note(error)
            self._standstill.excuse()
            self._leaving = None
            return
        except OnceflowError as error:
            why = f"{why}; fetching the end offsets of the input failed: {error}"
        runtime.context.fail(
            StandsStill(
                f"{why}. The brokers are reachable, so a restart may help, and this worker is "
                "exiting. No data is lost. Restart the worker (a supervisor does so "
                "automatically). If it stalls again, keep the log and report the problem. See "
                "app/docs/troubleshooting.md."
            )
        )
