"""Reports a worker's transactions to the coordinator in the background.

Each report method adds its report to a bounded queue, and returns immediately. A background task
sends the queue in batches. The task retries each batch until the cluster responds, and reconnects
after a failure. Offsets and the worker's lease are reported periodically. A reporting failure is
counted and logged, but never fails a transaction. When the queue is full, the least important
reports are dropped.

Commits do not depend on the coordinator's transaction log, so they never wait for it. ``flush`` and
``stop`` wait, with a timeout, before a process exits.

All methods must be called on the same event loop. This module must never import the engine.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace

from onceflow import limits
from onceflow.coordinator.findings import Finding
from onceflow.coordinator.limits import COORDINATOR_TEXT_BYTES_MAX
from onceflow.coordinator.messages import (
    EVERY_EPOCH,
    Aborted,
    Begun,
    Committed,
    Ended,
    Heuristic,
    Leased,
    Left,
    NamedBranch,
    Prepared,
    TopicPartitions,
    TxnCategory,
    TxnLogChange,
    TxnLogChangeResult,
    TxnLogCommand,
)
from onceflow.coordinator.pending_report_queue import ReportBacklog
from onceflow.coordinator.transaction_log_client import CoordinatorClient, CoordinatorRejected
from onceflow.coordinator.transaction_log_state import TxnStep
from onceflow.decisions.commit.offset_metadata_codec import NO_COMMIT_EPOCH
from onceflow.errors import OnceflowError
from onceflow.ids import BranchId, CommitEpoch, Incarnation, Offset, Partition
from onceflow.observe import metric_definitions
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.observe.metrics import WorkerMetrics
from onceflow.text_sanitizing import encode_utf8
from onceflow_consensus.client import ClientOptions

log = EventLogger(__name__)

COORDINATOR_PAUSE_S = 0.1
"""Initial delay before retrying a report to the coordinator. It doubles each time."""

COORDINATOR_PAUSE_S_MAX = 5.0
"""Maximum delay before retrying a report, so that a recovered coordinator gets it soon."""

COORDINATOR_OFFSETS_S = 1.0
"""How often offsets are reported to the coordinator. They are for display only."""


_RECORDED = frozenset(
    {TxnLogChangeResult.APPLIED, TxnLogChangeResult.ALREADY, TxnLogChangeResult.FORGOTTEN}
)
"""The coordinator's response codes that count as success for a worker's report.

FORGOTTEN means that the reported transaction has ended, and that the coordinator has
dropped it from the log. Such a report is merely late, which is not an error.
"""

_LOG_AGAIN_S = 60.0
"""How often a worker logs that the transaction log has no room for its lease or its offsets."""

_LOGGED_CHARS_MAX = 300
"""If the coordinator rejects a report, the worker logs at most this many characters of it."""


@dataclass(frozen=True, slots=True)
class ReporterIdentity:
    """Identifies the application and the worker process that send reports."""

    scope: str
    app: str
    incarnation: Incarnation
    worker: str = ""


@dataclass(frozen=True, slots=True)
class OrphanedTransactions:
    """Summarizes the open transactions of a worker instance that appears to be dead.

    The instance appears dead because its lease with the coordinator has expired.

    Fields:
        commit_epoch: the highest transaction number (epoch) among these transactions.
        participants: the names of all sinks that take part in these transactions.
    """

    commit_epoch: CommitEpoch
    participants: frozenset[str]


class CoordinatorReporter:
    """Sends one worker's transaction reports to the coordinator in the background.

    Attributes:
        is_connected: whether the coordinator responded to the last report.
        rejected: the number of reports that the coordinator rejected. A report is rejected if it
            exceeds a limit, or contradicts a recorded commit or abort.
    """

    def __init__(
        self,
        options: ClientOptions,
        identity: ReporterIdentity,
        *,
        metrics: WorkerMetrics,
        clock_ms: Callable[[], int],
    ) -> None:
        """Create the reporter. It queues reports, but sends none until ``start`` is called.

        ``options.timeout_s`` is the timeout of each attempt to send. ``clock_ms`` returns the Unix
        time, which is sent with each batch.
        """
        self.is_connected = False
        self.rejected = 0
        self._options = options
        self._identity = identity
        self._metrics = metrics
        self._clock_ms = clock_ms
        self._backlog = ReportBacklog()
        self._wake = asyncio.Event()
        self._batch_sent = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self._is_leaving = False
        self._was_failing = False
        self._offsets_due_s = 0.0
        self._lease_due_s = 0.0
        self._log_again_s: dict[type[TxnLogChange], float] = {}
        self._replaced: Incarnation | None = None

    @property
    def waiting(self) -> int:
        """The number of queued reports that the coordinator has not acknowledged yet."""
        return len(self._backlog)

    @property
    def dropped(self) -> int:
        """The number of reports that were discarded because the send queue was full."""
        return self._backlog.dropped

    def start(self) -> None:
        """Start the background task that sends the reports."""
        self._task = asyncio.create_task(
            self._send_reports_with_reconnect(), name="coordinator-records"
        )

    def switch_incarnation(self, incarnation: Incarnation) -> None:
        """Send further reports under a new worker instance id (incarnation).

        The lease of the old id is released, and a lease for the new id is taken.
        """
        self._replaced = self._identity.incarnation
        self._identity = replace(self._identity, incarnation=incarnation)
        self._wake.set()

    async def stop(self, timeout_s: float) -> None:
        """Send the remaining reports and release the lease, waiting at most ``timeout_s``."""
        self._is_leaving = True
        self._wake.set()
        task, self._task = self._task, None
        if task is None:
            return
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await asyncio.shield(task)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)

    async def flush(self, timeout_s: float) -> None:
        """Wait until all queued reports are sent, or until the timeout expires.

        Call this method if reports were queued just before the process exits.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while self._backlog:
                    self._batch_sent.clear()
                    await self._batch_sent.wait()

    def report_begun(
        self, branch: BranchId, partitions: Iterable[Partition], participants: Iterable[str]
    ) -> None:
        """Report that a transaction is about to be prepared in the two-phase-commit sinks.

        ``branch`` is the transaction's id, and ``participants`` holds the names of the sinks.
        """
        self._enqueue(Begun(*branch, _group_by_topic(partitions), [*participants]))

    def report_prepared(
        self,
        branch: BranchId,
        partitions: Iterable[Partition],
        branches: Iterable[NamedBranch],
        marker: str,
    ) -> None:
        """Report that every two-phase-commit sink has prepared a transaction.

        Args:
            branch: the transaction's id.
            partitions: the input partitions of the transaction.
            branches: for each sink, its name and the id of the prepared transaction in that sink.
            marker: the metadata that the worker commits with the transaction's Kafka offsets.
        """
        self._enqueue(Prepared(*branch, _group_by_topic(partitions), [*branches], marker))

    def committed(self, branch: BranchId, marker: str = "") -> None:
        """Report to the coordinator that Kafka has committed a transaction.

        ``branch`` is the transaction's id, and ``marker`` is the metadata of its committed offsets.
        The transaction may belong to a failed worker whose partitions this worker took over.
        """
        self._enqueue(Committed(*branch, marker, self._identity.incarnation))

    def report_aborted(self, branch: BranchId) -> None:
        """Report that a transaction was aborted and can never commit."""
        self._enqueue(Aborted(*branch, self._identity.incarnation))

    def report_ended(self, branch: BranchId) -> None:
        """Report that the sinks have committed or rolled back a prepared transaction.

        The report also covers all earlier transactions of the same worker instance.
        """
        self._enqueue(Ended(*branch))

    def report_incarnation_resolved(self, last: BranchId) -> None:
        """Report that a fenced worker instance has no prepared sink transactions left.

        ``last`` identifies the last sink transaction that the fenced instance committed. If it
        committed none, ``last.commit_epoch`` is 0.
        """
        if last.commit_epoch:
            self.committed(last)
        self._enqueue(Ended(last.incarnation, EVERY_EPOCH))

    def report_heuristic(
        self, branch: BranchId, participant: str, finding: Finding, detail: str
    ) -> None:
        """Report that the sink ``participant`` and Kafka may disagree about a transaction.

        For example, Kafka has committed the transaction, but the sink has lost it. XA calls
        this a heuristic outcome. The coordinator keeps the report forever.
        """
        text = encode_utf8(detail, slice(COORDINATOR_TEXT_BYTES_MAX // 2)).decode()
        by = self._identity.incarnation
        self._enqueue(Heuristic(*branch, participant, finding, text, by))

    def report_offsets(
        self, commit_epoch: CommitEpoch, marker: str, offsets: Mapping[Partition, Offset]
    ) -> None:
        """Queue the offsets that a transaction committed, to report them to the coordinator.

        Offsets are sent about once a second. The coordinator uses them only for display. It accepts
        no negative offset, so a position in the backlog of a rescale is 0, as it is in Kafka.
        """
        shown = {partition: Offset(max(offset, 0)) for partition, offset in offsets.items()}
        self._backlog.add_offsets(self._identity.incarnation, commit_epoch, marker, shown)

    async def find_orphaned_txns(self) -> dict[Incarnation, OrphanedTransactions]:
        """Return the open transactions of other workers that appear to be dead.

        A worker appears dead if its lease with the coordinator has expired. The result is only a
        hint. A worker may have finished a transaction and died before reporting it. A worker may
        also be alive, but unable to reach the coordinator.
        """
        async with CoordinatorClient(self._options) as client:
            rows = await client.transactions(self._identity.scope, TxnCategory.OPEN)
            living = await client.workers(self._identity.scope)
        holders = {row.lease.incarnation for row in living.rows} | {self._identity.incarnation}
        left: dict[Incarnation, OrphanedTransactions] = {}
        for each in (row.transaction for row in rows):
            if each.incarnation not in holders:
                owner = Incarnation(each.incarnation)
                before = left.get(owner, OrphanedTransactions(NO_COMMIT_EPOCH, frozenset()))
                left[owner] = OrphanedTransactions(
                    max(before.commit_epoch, CommitEpoch(each.commit_epoch)),
                    before.participants.union(each.participants),
                )
        return left

    def _enqueue(self, change: TxnStep | Heuristic) -> None:
        _, dropped = self._backlog.add(change)
        if dropped is not None:
            self._metrics.update(metric_definitions.COORDINATOR_LOST, 1)
        self._wake.set()

    async def _send_reports_with_reconnect(self) -> None:
        """Keep sending reports to the coordinator, and reconnect after each error.

        Return when the worker is stopping and no report is left.
        """
        pause_s = COORDINATOR_PAUSE_S
        while True:
            try:
                async with CoordinatorClient(self._options) as client:
                    await self._send_reports_until_stopped(client)
            except OnceflowError as error:
                pause_s = COORDINATOR_PAUSE_S if self.is_connected else 2 * pause_s
                self._on_connection_error(error)
                await asyncio.sleep(min(pause_s, COORDINATOR_PAUSE_S_MAX))
            else:
                return

    async def _send_reports_until_stopped(self, client: CoordinatorClient) -> None:
        loop = asyncio.get_running_loop()
        while True:
            self._wake.clear()
            now_s = loop.time()
            if now_s >= self._lease_due_s or self._replaced is not None:
                await self._renew_lease(client)
                self._lease_due_s = now_s + limits.COORDINATOR_LEASE_MS / 3000
            while changes := self._backlog.peek_batch():
                await self._send_changes(client, changes)
            if self._backlog.has_offsets and (now_s >= self._offsets_due_s or self._is_leaving):
                self._offsets_due_s = now_s + COORDINATOR_OFFSETS_S
                await self._send_offsets(client)
            if self._is_leaving and not self._backlog:
                await self._submit_change_batch(client, [Left(self._identity.incarnation)])
                return
            with suppress(TimeoutError):
                async with asyncio.timeout(self._seconds_until_next_report(loop.time())):
                    await self._wake.wait()

    def _seconds_until_next_report(self, now_s: float) -> float:
        """Return the seconds until the next lease renewal or offset report is due."""
        due_s = self._lease_due_s
        if self._backlog.has_offsets:
            due_s = min(due_s, self._offsets_due_s)
        return max(0.0, due_s - now_s)

    async def _submit_change_batch(
        self, client: CoordinatorClient, changes: list[TxnLogChange]
    ) -> list[TxnLogChangeResult]:
        identity = self._identity
        batch = TxnLogCommand(identity.scope, identity.app, self._clock_ms(), changes)
        outcomes = await client.submit_changes(batch)
        if not self.is_connected:
            self.is_connected = True
            log.info(LogEvent.COORDINATOR_CONNECTED, waiting=self.waiting, dropped=self.dropped)
        self._update_metrics()
        return outcomes

    async def _renew_lease(self, client: CoordinatorClient) -> None:
        identity = self._identity
        lease = Leased(
            identity.incarnation,
            identity.worker,
            socket.gethostname(),
            os.getpid(),
            limits.COORDINATOR_LEASE_MS,
        )
        replaced, self._replaced = self._replaced, None  # If this fails, its lease expires.
        outcomes = await self._submit_change_batch(
            client, [lease] if replaced is None else [Left(replaced), lease]
        )
        self._check_periodic_report(lease, outcomes[-1])

    async def _send_offsets(self, client: CoordinatorClient) -> None:
        for change in self._backlog.take_offsets():
            try:
                [outcome] = await self._submit_change_batch(client, [change])
            except CoordinatorRejected as error:
                self._on_change_rejected(change, str(error))
            else:
                self._check_periodic_report(change, outcome)
        self._backlog.acknowledge_offsets()

    def _check_periodic_report(self, change: TxnLogChange, outcome: TxnLogChangeResult) -> None:
        """Count and log a lease or offsets that were not recorded, at most once a minute each."""
        now_s = asyncio.get_running_loop().time()
        if outcome not in _RECORDED and now_s >= self._log_again_s.get(type(change), now_s):
            self._log_again_s[type(change)] = now_s + _LOG_AGAIN_S
            self._on_change_rejected(change, outcome.name.lower())

    async def _send_changes(
        self, client: CoordinatorClient, changes: dict[int, TxnStep | Heuristic]
    ) -> None:
        """Send a batch of reports. If the batch is rejected, resend its reports one by one."""
        try:
            outcomes = await self._submit_change_batch(client, [*changes.values()])
        except CoordinatorRejected as error:
            if len(changes) > 1:
                for number, change in changes.items():
                    await self._send_changes(client, {number: change})
                return
            for number, change in changes.items():
                self._on_change_rejected(change, str(error))
                self._backlog.acknowledge(number)
            self._batch_sent.set()
            return
        for (number, change), outcome in zip(changes.items(), outcomes, strict=True):
            if outcome not in _RECORDED:
                self._on_change_rejected(change, outcome.name.lower())
            self._backlog.acknowledge(number)
        self._batch_sent.set()
        self._update_metrics()

    def _on_change_rejected(self, change: TxnLogChange, reason: str) -> None:
        self.rejected += 1
        self._metrics.update(metric_definitions.COORDINATOR_LOST, 1)
        log.error(
            LogEvent.COORDINATOR_REFUSED,
            change=repr(change)[:_LOGGED_CHARS_MAX],
            reason=reason,
            meaning="the coordinator's transaction log is missing this change, or holds the "
            "opposite decision, which needs manual investigation; the outcome in Kafka is "
            "authoritative. See 'onceflow docs in-doubt'.",
        )

    def _on_connection_error(self, error: OnceflowError) -> None:
        if self.is_connected or not self._was_failing:
            log.warning(
                LogEvent.COORDINATOR_UNREACHABLE,
                error=str(error),
                waiting=self.waiting,
                meaning="processing and commits continue without the coordinator; updates for its "
                "transaction log are buffered, up to a limit, and sent when it is available again",
            )
        self.is_connected, self._was_failing = False, True
        self._update_metrics()

    def _update_metrics(self) -> None:
        self._metrics.update(metric_definitions.COORDINATOR_CONNECTED, self.is_connected)
        self._metrics.update(metric_definitions.COORDINATOR_WAITING, self.waiting)


def _group_by_topic(partitions: Iterable[Partition]) -> list[TopicPartitions]:
    topics: dict[str, list[int]] = {}
    for topic, number in sorted(partitions):
        topics.setdefault(topic, []).append(number)
    return [*topics.items()]
