"""Commits sends of timers, tasks and views while the worker has no partitions.

These transactions have no offsets and are not part of the commit protocol. `epoch_driver` runs them
between two events, so that no epoch can begin meanwhile.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from onceflow.engine.commit.transaction_jobs import abort_transaction
from onceflow.environment import env
from onceflow.errors import ConfigError, OnceflowError, SerializationError
from onceflow.kafka.producer import EndOutcome, EndResult, TransactionalProducer
from onceflow.kafka.threads import CallTimedOut
from onceflow.limits import COMMIT_S_MAX, FLUSH_S_MAX, REFUSED_BACKOFF_S
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.clients.context import Context
    from onceflow.engine.clients.kafka_clients import Clients
    from onceflow.engine.execution.epoch_inbox import Inbox
    from onceflow.engine.failures.txn_error_attribution import Refusals
    from onceflow.engine.output.sender import Sender

log = EventLogger(__name__)


class UnassignedSends:
    """Commits sends without a record in a worker without partitions."""

    def __init__(
        self, context: Context, clients: Clients, inbox: Inbox, sender: Sender, refusals: Refusals
    ) -> None:
        self.context = context
        self.clients = clients
        self.inbox = inbox
        self.sender = sender
        self.refusals = refusals
        self._not_before_s = 0.0

    @property
    def is_due(self) -> bool:
        """Whether sends wait and no back-off is running."""
        return bool(self.sender.waiting) and env.monotonic() >= self._not_before_s

    async def commit_waiting(self) -> None:
        """Commit the waiting sends in one transaction; a failure starts a back-off."""
        clients, sender = self.clients, self.sender
        await clients.begin_transaction()
        transaction = clients.transaction
        sender.begin(transaction)
        sender.close()
        bound_s = (FLUSH_S_MAX + COMMIT_S_MAX) * 2
        try:
            result = await clients.transaction_thread.run(
                self._flush_and_commit, transaction, timeout_s=bound_s
            )
        except CallTimedOut as stuck:
            result = EndResult(EndOutcome.UNKNOWN, True, bound_s, stuck)
        if result is not None and result.outcome is EndOutcome.COMMITTED:
            sender.committed()
            self.inbox.commits += 1
            self.context.trouble.has_committed = True
            if result.spent:
                await clients.replace_spent()
            return
        error = None if result is None else result.error
        if isinstance(error, ConfigError) and not self.context.trouble.is_transient(error):
            self.context.fail(await self.refusals.named(error))
            return
        if result is not None and result.outcome in {EndOutcome.UNKNOWN, EndOutcome.FENCED}:
            sender.unknown()
        else:
            await abort_transaction(clients)
            sender.aborted()
        if isinstance(error, SerializationError):
            await self.sender.declarations.reread_bounds(self.refusals.written_to())
        await clients.replace_spent()
        self._not_before_s = env.monotonic() + REFUSED_BACKOFF_S
        asyncio.get_running_loop().call_later(REFUSED_BACKOFF_S, self.inbox.awake.set)

    def _flush_and_commit(self, transaction: TransactionalProducer) -> EndResult | None:
        """Return the result of the commit; None if there was none."""
        try:
            transaction.flush(FLUSH_S_MAX)
        except OnceflowError as error:
            log.warning(LogEvent.EPOCH_ABORTED, error=str(error))
            return None
        if self.context.ended is not None:
            return None
        return transaction.commit_transaction(COMMIT_S_MAX)
