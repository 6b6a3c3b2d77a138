"""A worker's reports to the group about its epochs, which never wait for the group.

Theory of operation: every method adds to a bounded backlog and returns. A task of the event loop
sends the backlog to the group in batches, and repeats each until the group has answered; after a
failure it connects anew. Offsets and the worker's lease are reported at intervals. Nothing here
raises into an epoch: failures are counted and logged. When there is no room left, changes are
dropped, the least important first.

No decision needs the register, so none waits for it; only ``flush`` waits, within a bound, before a
process ends.

Rules of this file: all methods are called on one event loop. Must never import the engine.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace

from onceflow import limits
from onceflow.coordinator.app_state import Step
from onceflow.coordinator.client import CoordinatorClient, RecordDeclines
from onceflow.coordinator.messages import (
    EVERY_EPOCH,
    Aborted,
    Begun,
    Change,
    ChangeResult,
    Committed,
    Ended,
    Finding,
    Heuristic,
    Leased,
    Left,
    NamedBranch,
    Prepared,
    Told,
    TopicPartitions,
    TxnStanding,
)
from onceflow.coordinator.report_backlog import Backlog
from onceflow.decisions.commit.marker import NO_COMMIT_EPOCH
from onceflow.errors import OnceflowError
from onceflow.ids import BranchId, CommitEpoch, Incarnation, Offset, Partition
from onceflow.observe import catalogue
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.observe.metrics import WorkerMetrics
from onceflow.safe_text import utf8
from onceflow_consensus.client import ClientOptions

log = EventLogger(__name__)

_RECORDED = frozenset({ChangeResult.APPLIED, ChangeResult.ALREADY, ChangeResult.FORGOTTEN})
"""Answers after which a change is done. A forgotten transaction has ended: neither a fenced owner
nor the worker that settles it can know that."""

_SHOWN = 300
"""Characters of a change in a line of the log."""


@dataclass(frozen=True, slots=True)
class Teller:
    """The sender of the reports: the application's scope and name, and the process."""

    scope: str
    app: str
    incarnation: Incarnation
    worker: str = ""


@dataclass(frozen=True, slots=True)
class LeftOpen:
    """The open transactions of one incarnation in the register.

    commit_epoch: the highest of them. participants: all that they name.
    """

    commit_epoch: CommitEpoch
    participants: frozenset[str]


class Records:
    """The reports of one worker to the group.

    Attributes:
        is_connected: whether the group answered the last report.
        refused: changes that the group did not take, because a bound is reached or because the
            opposite decision stands recorded.
    """

    def __init__(
        self,
        options: ClientOptions,
        teller: Teller,
        *,
        metrics: WorkerMetrics,
        clock_ms: Callable[[], int],
    ) -> None:
        """Take reports from now on; ``start`` begins to send them.

        ``options.timeout_s`` bounds each try. ``clock_ms``: Unix time, shown to people.
        """
        self.is_connected = False
        self.refused = 0
        self._options = options
        self._teller = teller
        self._metrics = metrics
        self._clock_ms = clock_ms
        self._backlog = Backlog()
        self._wake = asyncio.Event()
        self._told = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self._is_leaving = False
        self._was_failing = False
        self._offsets_due_s = 0.0
        self._lease_due_s = 0.0
        self._replaced: Incarnation | None = None

    @property
    def waiting(self) -> int:
        """Changes that were not reported to the group yet."""
        return len(self._backlog)

    @property
    def dropped(self) -> int:
        """Changes that will never be reported to the group."""
        return self._backlog.dropped

    def start(self) -> None:
        """Begin to send reports to the group."""
        self._task = asyncio.create_task(self._run(), name="coordinator-records")

    def continue_as(self, incarnation: Incarnation) -> None:
        """Report that the worker's incarnation has left, and take a lease for its new one."""
        self._replaced = self._teller.incarnation
        self._teller = replace(self._teller, incarnation=incarnation)
        self._wake.set()

    async def stop(self, bound_s: float) -> None:
        """Report what still waits, and that this worker left, within ``bound_s``."""
        self._is_leaving = True
        self._wake.set()
        task, self._task = self._task, None
        if task is None:
            return
        with suppress(TimeoutError):
            async with asyncio.timeout(bound_s):
                await asyncio.shield(task)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)

    async def flush(self, bound_s: float) -> None:
        """Wait until all changes are reported, for ``bound_s`` at most.

        For changes that are added just before the process ends.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(bound_s):
                while self._backlog:
                    self._told.clear()
                    await self._told.wait()

    def begun(
        self, branch: BranchId, partitions: Iterable[Partition], participants: Iterable[str]
    ) -> None:
        """Note that an epoch is about to be prepared."""
        self._add(Begun(*branch, _by_topic(partitions), [*participants]))

    def prepared(
        self,
        branch: BranchId,
        partitions: Iterable[Partition],
        branches: Iterable[NamedBranch],
        marker: str,
    ) -> None:
        """Note that every participant has prepared."""
        self._add(Prepared(*branch, _by_topic(partitions), [*branches], marker))

    def committed(self, branch: BranchId, marker: str = "") -> None:
        """Note that Kafka committed an epoch, our own or one that was resolved."""
        self._add(Committed(*branch, marker, self._teller.incarnation))

    def aborted(self, branch: BranchId) -> None:
        """Note that an epoch is not committed and cannot be any more."""
        self._add(Aborted(*branch, self._teller.incarnation))

    def ended(self, branch: BranchId) -> None:
        """Note that no branch of an epoch is left, nor of an earlier one of its incarnation."""
        self._add(Ended(*branch))

    def settled(self, last: BranchId) -> None:
        """Note that an incarnation is fenced and has no branch left, of whatever epoch.

        ``last`` is its last epoch with participants that Kafka committed; 0 for none.
        """
        if last.commit_epoch:
            self.committed(last)
        self._add(Ended(last.incarnation, EVERY_EPOCH))

    def heuristic(self, branch: BranchId, participant: str, finding: Finding, detail: str) -> None:
        """Note a heuristic outcome; it is recorded for ever."""
        text = utf8(detail, slice(limits.COORDINATOR_TEXT_BYTES_MAX // 2)).decode()
        by = self._teller.incarnation
        self._add(Heuristic(*branch, participant, finding, text, by))

    def offsets(
        self, commit_epoch: CommitEpoch, marker: str, offsets: Mapping[Partition, Offset]
    ) -> None:
        """Note the offsets that an epoch committed; reported about once a second, for people."""
        self._backlog.move(self._teller.incarnation, commit_epoch, marker, offsets)

    async def left_open(self) -> dict[Incarnation, LeftOpen]:
        """Return the register's open transactions by incarnation, of those that have no lease.

        The worker that took over from one may have died before it reported that no branch is left.
        An expired lease is no proof of a death: the worker may only not reach the group.
        """
        async with CoordinatorClient(self._options) as client:
            rows = await client.transactions(self._teller.scope, TxnStanding.OPEN)
            living = await client.workers(self._teller.scope)
        holders = {row.lease.incarnation for row in living.rows} | {self._teller.incarnation}
        left: dict[Incarnation, LeftOpen] = {}
        for each in (row.transaction for row in rows):
            if each.incarnation not in holders:
                owner = Incarnation(each.incarnation)
                before = left.get(owner, LeftOpen(NO_COMMIT_EPOCH, frozenset()))
                left[owner] = LeftOpen(
                    max(before.commit_epoch, CommitEpoch(each.commit_epoch)),
                    before.participants.union(each.participants),
                )
        return left

    def _add(self, change: Step | Heuristic) -> None:
        _, dropped = self._backlog.add(change)
        if dropped is not None:
            self._metrics.update(catalogue.COORDINATOR_LOST, 1)
        self._wake.set()

    async def _run(self) -> None:
        """Connect again and again, until everything is reported and the worker leaves."""
        pause_s = limits.COORDINATOR_PAUSE_S
        while True:
            try:
                async with CoordinatorClient(self._options) as client:
                    await self._tell_all(client)
            except OnceflowError as error:
                pause_s = limits.COORDINATOR_PAUSE_S if self.is_connected else 2 * pause_s
                self._failed(error)
                await asyncio.sleep(min(pause_s, limits.COORDINATOR_PAUSE_S_MAX))
            else:
                return

    async def _tell_all(self, client: CoordinatorClient) -> None:
        loop = asyncio.get_running_loop()
        while True:
            self._wake.clear()
            now_s = loop.time()
            if now_s >= self._lease_due_s or self._replaced is not None:
                await self._tell_lease(client)
                self._lease_due_s = now_s + limits.COORDINATOR_LEASE_MS / 3000
            while changes := self._backlog.take():
                await self._tell_changes(client, changes)
            if self._backlog.has_offsets and (now_s >= self._offsets_due_s or self._is_leaving):
                self._offsets_due_s = now_s + limits.COORDINATOR_OFFSETS_S
                await self._tell_offsets(client)
            if self._is_leaving and not self._backlog:
                await self._tell(client, [Left(self._teller.incarnation)])
                return
            with suppress(TimeoutError):
                async with asyncio.timeout(self._rest_s(loop.time())):
                    await self._wake.wait()

    def _rest_s(self, now_s: float) -> float:
        """How long to sleep if no change is added meanwhile."""
        due_s = self._lease_due_s
        if self._backlog.has_offsets:
            due_s = min(due_s, self._offsets_due_s)
        return max(0.0, due_s - now_s)

    async def _tell(self, client: CoordinatorClient, changes: list[Change]) -> list[ChangeResult]:
        teller = self._teller
        told = Told(teller.scope, teller.app, self._clock_ms(), changes)
        outcomes = await client.tell(told)
        if not self.is_connected:
            self.is_connected = True
            log.info(LogEvent.COORDINATOR_CONNECTED, waiting=self.waiting, dropped=self.dropped)
        self._measure()
        return outcomes

    async def _tell_lease(self, client: CoordinatorClient) -> None:
        teller = self._teller
        lease = Leased(
            teller.incarnation,
            teller.worker,
            socket.gethostname(),
            os.getpid(),
            limits.COORDINATOR_LEASE_MS,
        )
        replaced, self._replaced = self._replaced, None  # If this fails, its lease expires.
        await self._tell(client, [lease] if replaced is None else [Left(replaced), lease])

    async def _tell_offsets(self, client: CoordinatorClient) -> None:
        for change in self._backlog.take_offsets():
            try:
                await self._tell(client, [change])
            except RecordDeclines as error:
                self._refuse(change, str(error))
        self._backlog.offsets_told()

    async def _tell_changes(
        self, client: CoordinatorClient, changes: dict[int, Step | Heuristic]
    ) -> None:
        """Report changes; if a batch is declined, each of its changes alone."""
        try:
            outcomes = await self._tell(client, [*changes.values()])
        except RecordDeclines as error:
            if len(changes) > 1:
                for number, change in changes.items():
                    await self._tell_changes(client, {number: change})
                return
            for number, change in changes.items():
                self._refuse(change, str(error))
                self._backlog.done(number)
            self._told.set()
            return
        for (number, change), outcome in zip(changes.items(), outcomes, strict=True):
            if outcome not in _RECORDED:
                self._refuse(change, outcome.name.lower())
            self._backlog.done(number)
        self._told.set()
        self._measure()

    def _refuse(self, change: Change, reason: str) -> None:
        self.refused += 1
        self._metrics.update(catalogue.COORDINATOR_LOST, 1)
        log.error(
            LogEvent.COORDINATOR_REFUSED,
            change=repr(change)[:_SHOWN],
            reason=reason,
            meaning="the coordinator's transaction log is missing this change, or holds the "
            "opposite decision, which needs manual investigation; the outcome in Kafka is "
            "authoritative. See app/docs/in-doubt.md.",
        )

    def _failed(self, error: OnceflowError) -> None:
        if self.is_connected or not self._was_failing:
            log.warning(
                LogEvent.COORDINATOR_UNREACHABLE,
                error=str(error),
                waiting=self.waiting,
                meaning="processing and commits continue without the coordinator; updates for its "
                "transaction log are buffered, up to a limit, and sent when it is available again",
            )
        self.is_connected, self._was_failing = False, True
        self._measure()

    def _measure(self) -> None:
        self._metrics.update(catalogue.COORDINATOR_CONNECTED, self.is_connected)
        self._metrics.update(catalogue.COORDINATOR_WAITING, self.waiting)


def _by_topic(partitions: Iterable[Partition]) -> list[TopicPartitions]:
    topics: dict[str, list[int]] = {}
    for topic, number in sorted(partitions):
        topics.setdefault(topic, []).append(number)
    return [*topics.items()]
