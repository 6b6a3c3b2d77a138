"""Commits records that are sent outside agents while the worker has no partitions.

Timers, tasks and web views can send records at any time. A worker without partitions has no
offsets to commit, so it commits these records in separate transactions that bypass the commit
state machine. `epoch_driver` runs each such transaction between two events of the state machine,
so that no regular transaction can begin meanwhile.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from onceflow.engine.commit.blocking_transaction_calls import abort_transaction
from onceflow.environment import env
from onceflow.errors import ConfigError, OnceflowError, SerializationError
from onceflow.kafka.blocking_call_thread import CallTimedOut
from onceflow.kafka.client_protocols import TxnProducerProtocol
from onceflow.kafka.producer import TxnEndOutcome, TxnEndResult
from onceflow.limits import COMMIT_S_MAX, FLUSH_S_MAX, REFUSED_BACKOFF_S
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.execution.commit_event_queue import CommitEventInbox
    from onceflow.engine.failures.txn_error_attribution import TransactionErrorHandler
    from onceflow.engine.output.sender import OutputRecordSender

log = EventLogger(__name__)


class UnassignedSendCommitter:
    """Commits the records that a worker sends while it has no partitions.

    Such records come from code outside agents, such as timers and web views.
    """

    def __init__(
        self,
        context: WorkerContext,
        clients: KafkaClients,
        inbox: CommitEventInbox,
        sender: OutputRecordSender,
        txn_errors: TransactionErrorHandler,
    ) -> None:
        self.context = context
        self.clients = clients
        self.inbox = inbox
        self.sender = sender
        self.txn_errors = txn_errors
        self._not_before_s = 0.0

    @property
    def is_due(self) -> bool:
        """Whether sends are waiting to be committed, and no retry delay is still running."""
        return bool(self.sender.waiting) and env.monotonic() >= self._not_before_s

    async def commit_waiting_sends(self) -> None:
        """Commit all waiting sends in one transaction. After a failure, delay the next attempt."""
        self.context.diagnostics.raise_if_refused()
        clients, sender = self.clients, self.sender
        await clients.begin_transaction()
        transaction = clients.transaction
        sender.attach_transaction(transaction)
        sender.detach_transaction()
        timeout_s = (FLUSH_S_MAX + COMMIT_S_MAX) * 2
        try:
            result = await clients.transaction_thread.run(
                self._flush_and_commit, transaction, timeout_s=timeout_s
            )
        except CallTimedOut as stuck:
            result = TxnEndResult(TxnEndOutcome.UNKNOWN, True, timeout_s, stuck)
        if result is not None and result.outcome is TxnEndOutcome.COMMITTED:
            sender.on_commit()
            self.inbox.commits += 1
            self.context.transient_errors.has_committed = True
            if result.is_producer_unusable:
                await clients.replace_unusable_producer()
            return
        error = None if result is None else result.error
        if isinstance(error, ConfigError) and not self.context.transient_errors.is_transient(error):
            self.context.fail(await self.txn_errors.add_denied_topics_to_error(error))
            return
        if result is not None and result.outcome in {TxnEndOutcome.UNKNOWN, TxnEndOutcome.FENCED}:
            sender.fail_in_doubt_sends()
        else:
            await abort_transaction(clients)
            sender.on_abort()
        if isinstance(error, SerializationError):
            await self.sender.topic_creator.refresh_topic_limits(
                self.txn_errors.get_written_topics()
            )
        await clients.replace_unusable_producer()
        self._not_before_s = env.monotonic() + REFUSED_BACKOFF_S
        asyncio.get_running_loop().call_later(REFUSED_BACKOFF_S, self.inbox.awake.set)

    def _flush_and_commit(self, transaction: TxnProducerProtocol) -> TxnEndResult | None:
        """Flush the pending sends, commit the transaction, and return the commit's result.

        Return None without committing if the flush fails, or if the application has ended.
        """
        try:
            transaction.flush(FLUSH_S_MAX)
        except OnceflowError as error:
            log.warning(LogEvent.EPOCH_ABORTED, error=str(error))
            return None
        if self.context.ended is not None:
            return None
        return transaction.commit_transaction(COMMIT_S_MAX)
