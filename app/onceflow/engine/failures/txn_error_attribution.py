"""Finds the input records that caused a broker to reject part of a transaction.

The search has three steps:

1. The first rejection only aborts the transaction. No record is blamed.
2. While the input is reprocessed, `rejected_sends` tracks which input record causes each send.
3. If sends are rejected again, their input records are retried in smaller groups.

Rows that a sink rejects are handled in the same way.

Some rejected writes, such as a changelog entry or an aggregate's result, cannot be traced to one
input record. All input records of the transaction are then suspected.

If the broker rejects a write because an ACL is missing, the worker stops.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from dataclasses import dataclass
from typing import TYPE_CHECKING

from onceflow.decisions.commit import state_machine_events as ev
from onceflow.decisions.error_policy import ProcessRecordsInOwnEpoch
from onceflow.engine.execution.commit_event_queue import CommitEventInbox, EpochEnded, EpochListener
from onceflow.engine.execution.stream_reader import FailureOffsetRange, SuspectedFailureRecords
from onceflow.errors import ConfigError, OnceflowError, ProcessingError, SerializationError
from onceflow.ids import CommitEpoch, Offset
from onceflow.kafka.blocking_call_thread import CallTimedOut
from onceflow.kafka.cluster_inspection import examine_topics
from onceflow.limits import COMMIT_S_MAX, REFUSED_BACKOFF_S
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.failures.failure_handler import FailureHandler
    from onceflow.engine.failures.rejected_sends import RejectedSend, RejectedSendTracker
    from onceflow.engine.output.sender import OutputRecordSender
    from onceflow.engine.topology.dataflow_graph import DataflowGraph

log = EventLogger(__name__)


@dataclass(eq=False)
class TransactionErrorHandler(EpochListener):
    """Finds out why Kafka rejected a send or a transaction, and which input caused it.

    Fields:
        is_fenced: whether the producer of the current transaction was fenced.
        changelogs: the changelog topics that the current transaction has written to.
    """

    context: WorkerContext
    graph: DataflowGraph
    clients: KafkaClients
    inbox: CommitEventInbox
    sender: OutputRecordSender
    failures: FailureHandler
    sends: RejectedSendTracker

    def __post_init__(self) -> None:
        self.is_fenced = False
        self.changelogs: Collection[str] = ()
        self._explained = CommitEpoch(0)
        self._topic_check: asyncio.Task[None] | None = None
        self._is_spared = False

    def on_commit(self, ended: EpochEnded) -> None:
        self.on_abort(ended)
        self.sends.on_commit()
        if self._topic_check is not None:
            self._topic_check.cancel()
        self._is_spared = False

    def on_abort(self, ended: EpochEnded) -> None:
        del ended
        self.changelogs = ()

    async def diagnose_failure(self, commit_epoch: CommitEpoch) -> None:
        """Find out why the current transaction failed, and post a ``SendFailed`` event.

        Further calls for the same transaction do nothing.
        """
        if self._explained != commit_epoch:
            self._explained = commit_epoch
            try:
                error = await self.clients.transaction_thread.run(
                    self.clients.transaction.diagnose_failure, timeout_s=COMMIT_S_MAX
                )
            except CallTimedOut as stuck:
                error = stuck
            self.inbox.post(await self.attribute_failure_to_records(commit_epoch, error))

    def report_fenced(self, commit_epoch: CommitEpoch, error: BaseException) -> None:
        """Set ``is_fenced``, and log that Kafka has fenced this worker's producer."""
        self.is_fenced = True
        log.warning(
            LogEvent.FENCED,
            commit_epoch=commit_epoch,
            error=str(error),
            meaning="another worker may own these partitions now, or the broker has expired this "
            "producer; the worker reads the committed offsets from Kafka before it continues",
        )

    async def attribute_failure_to_records(
        self, commit_epoch: CommitEpoch, error: OnceflowError
    ) -> ev.SendFailed:
        """Find the input records that may have caused a failed send, and return `SendFailed`.

        The caller posts the returned event to the commit state machine. The event says whether
        any records are blamed for the failure.

        Call this only after the transaction's delivery reports have arrived.
        """
        found = [*self.sends.found]
        self.sends.found.clear()
        errors = [error, *(each.error for each in found)]
        fatal = next((e for e in errors if isinstance(e, (ConfigError, ProcessingError))), None)
        if fatal is not None and self.context.transient_errors.is_transient(fatal):
            error, found = fatal, []  # No record is to blame.
            await asyncio.sleep(REFUSED_BACKOFF_S)
        elif fatal is not None:
            self.context.fail(
                await self.add_denied_topics_to_error(fatal)
                if isinstance(fatal, ConfigError)
                else fatal
            )
            return ev.SendFailed(commit_epoch, ev.SendFailureKind.ABORTABLE)
        log.warning(
            LogEvent.EPOCH_ABORTED,
            commit_epoch=commit_epoch,
            error=str(error),
            kind=ev.SendFailureKind.ABORTABLE.value,
        )
        suspects: list[SuspectedFailureRecords] = []
        if found or isinstance(error, SerializationError):
            if self.sends.epochs_left:
                suspects = self._find_suspects(found, error)
            else:
                # If a topic's limit was lowered, smaller batches may be enough.
                await self.sender.topic_creator.refresh_topic_limits(self.get_written_topics())
        self.sends.start_tracking()
        if not suspects:
            return ev.SendFailed(commit_epoch, ev.SendFailureKind.ABORTABLE)
        why = found[0].error if found else error
        stop_message = self.failures.bisect_suspect_records(suspects, why)
        return ev.SendFailed(commit_epoch, ev.SendFailureKind.BLAMED, stop_message)

    def _find_suspects(
        self, found: list[RejectedSend], error: OnceflowError
    ) -> list[SuspectedFailureRecords]:
        """Return the input records that may have caused a broker to reject the transaction.

        ``found`` lists sends that a broker rejected. The suspects are the input records that
        caused these sends. If ``found`` is empty, the suspects are chosen from all records that
        the transaction read.

        A broker may also have rejected a send that has no input record, such as a timer's. The
        transaction may succeed without that send, so no record is blamed and the result is [].
        The suspects from ``found`` escape blame in this way at most once between two commits.
        """
        is_entry = self.sender.check_for_rejected_pending_sends(is_alone=not found)
        if is_entry and not (found and self._is_spared):
            # Without the pending send the broker may accept the others. Spare them only once,
            # because more such sends may follow.
            self._is_spared = True
            return []
        if found:
            return [each.suspected for each in found if each.suspected is not None]
        # librdkafka writes "ProduceRequest for TOPIC [PARTITION] with ...", and in its own errors
        # "produce to TOPIC: ...". No other text names an agent.
        read, text = self._list_records_read(), str(error)
        writers = {
            agent
            for agent, topics in self.graph.map_agents_to_state_topics().items()
            if any(f" {topic} [" in text or f" {topic}: " in text for topic in topics)
        }
        return [each for each in read if each.agent in writers] or read

    def _list_records_read(self) -> list[SuspectedFailureRecords]:
        """Return the offset ranges read in this transaction, one per agent and partition."""
        gate, isolation = self.sender.gate, self.failures.isolation
        match isolation.plan:
            case ProcessRecordsInOwnEpoch(partition, 1) if partition in gate.targets:
                end = gate.targets[partition]
                alone = FailureOffsetRange(partition, end - 1, end, 1)
                return [
                    SuspectedFailureRecords(each.owner, gate.attempt_id, alone)
                    for each in isolation.cursors(partition)
                    if isolation.policy.get_failure_action(partition, Offset(end - 1), each.owner)
                    is None
                ]
            case _:
                pass
        committed = self.inbox.machine.committed_offsets
        return [
            SuspectedFailureRecords(
                cursor.owner,
                gate.attempt_id,
                FailureOffsetRange(partition, start, stop, max(2, stop - start)),
            )
            for cursor in gate.cursors
            for partition, start in committed.items()
            if start < (stop := cursor.get_reached_offset(partition))
        ]

    def get_written_topics(self) -> frozenset[str]:
        """Return the topics that the open transaction may have written to."""
        return frozenset({*self.sender.produced, *self.changelogs})

    def start_missing_topic_check(self) -> None:
        """After a failed commit, log an error for each of its topics that was deleted.

        librdkafka does not report that cause: the flush times out, or the commit fails with
        ``_INCONSISTENT``.
        """
        topics = self.get_written_topics()
        if topics and (self._topic_check is None or self._topic_check.done()):
            self._topic_check = self.inbox.spawn(self._report_missing_topics(topics))

    async def _report_missing_topics(self, topics: frozenset[str]) -> None:
        await asyncio.sleep(REFUSED_BACKOFF_S)  # A commit in the meantime cancels the check.
        try:
            found = await self.clients.admin.describe_topics(topics)
        except OnceflowError as error:
            self.context.transient_errors.record(error)
            return
        for name in sorted(topics.difference(found)):
            log.error(
                LogEvent.TOPIC_MISSING,
                topic=name,
                error="transactions that write to this topic cannot commit, and are retried",
                action="create the topic",
            )

    async def add_denied_topics_to_error(self, error: ConfigError) -> ConfigError:
        """Extend an authorization error with the topics that lack the WRITE ACL.

        Kafka's own error does not name these topics.
        """
        names = self.get_written_topics()
        try:
            topics = await examine_topics(self.clients.admin, names)
        except OnceflowError as unknown:
            log.warning(LogEvent.KAFKA_UNREACHABLE, error=str(unknown))
            return error
        lacking = sorted(
            name
            for name, topic in topics.items()
            if topic.is_denied or (topic.operations is not None and "WRITE" not in topic.operations)
        )
        if not lacking:
            return error
        return ConfigError(
            f"{error}. The WRITE ACL is missing for: {', '.join(lacking)}. Grant it to this "
            "worker's Kafka user. See 'onceflow docs reference/kafka'"
        )
