"""Decides when a worker looks for hanging transactions and repairs them.

Kafka ends a transaction by writing a commit or abort marker into each of its partitions.
A Kafka bug can make it skip a partition. The transaction then *hangs*: its outcome is
decided, but it stays open in that partition. `kafka.hanging_transactions` describes the
repair itself.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable, Collection, Iterable
from itertools import count
from typing import TYPE_CHECKING, Final

from onceflow.environment import env
from onceflow.errors import ConfigError, OnceflowError, Unreachable
from onceflow.ids import Partition
from onceflow.kafka.blocking_admin_requests import CONSUMER_OFFSETS_TOPIC
from onceflow.kafka.committed_offsets import OffsetsPending
from onceflow.kafka.hanging_transactions import (
    BlockedPartitionsReport,
    HangingTxnRepair,
    HangingTxnRepairLimits,
)
from onceflow.limits import TAKEOVER_RETRY_S
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.clients.client_factories import AdminClientProvider
    from onceflow.engine.context.worker_context import TransientErrorTracker


log = EventLogger(__name__)

HANGING_TXN_CHECK_S = 5.0
"""How long a read may be blocked before the worker looks for a hanging Kafka transaction."""

HANGING_TXN_RECHECK_S = 30.0
"""Interval between checks for a hanging Kafka transaction, after the first check."""


_BUDGET: Final = HangingTxnRepairLimits(time_s=20.0, log_bytes=32 << 20)
"""The limits for one repair of hanging transactions.

They bound the duration of the repair, and how much of ``__transaction_state`` is read per
transactional id. The limits are small, because agents are paused during the repair. A
transaction's outcome is usually near the end of that log anyway.
"""

_ATTEMPTS: Final = 5
"""How many times a worker tries to find and end hanging transactions before it moves on.

If a transaction is known for certain to be hanging, the worker keeps waiting instead.
"""


class HangingTxnRepairer:
    """Finds an application's hanging transactions, and commits or aborts them.

    A failed repair never stops the worker.

    Attributes:
        written_topics: A function that returns the topics that this worker may have written to.
    """

    def __init__(
        self,
        clients: AdminClientProvider,
        transient_errors: TransientErrorTracker,
        id_prefix: str,
        written_topics: Callable[[], Collection[str]],
    ) -> None:
        self.written_topics = written_topics
        self._clients = clients
        self._transient_errors = transient_errors
        self._worker_ids = re.compile(re.escape(id_prefix) + r"[^.]+\.[01]")
        self._cleared: dict[Partition, int] = {}
        self._due_s: dict[Partition | frozenset[Partition], float] = {}

    async def repair_own_transactions(self, transactional_ids: Iterable[str]) -> None:
        """End any hanging transactions before this worker reuses its transactional ids.

        A transaction hangs if the transaction coordinator has committed or aborted it, but a
        partition still treats it as open. The producer's next commit or abort would then also
        apply to the records of that old transaction.

        This worker may be unable to end a transaction that is known to hang. The call then waits
        until the transaction has been repaired, for example by an operator.
        """
        ids = re.compile("|".join(map(re.escape, transactional_ids)))
        for attempt in count(1):
            try:
                # This costs one metadata request and one offset request, unless a partition may
                # have been without a leader since the last call.
                survey = await self._clients.retry_transient_errors(
                    self._find_blocked_output_partitions
                )
            except OnceflowError as error:
                _log_failures([error])
                return
            repair = await self._run_repair(survey, ids, _BUDGET)
            _log_repaired(repair)
            if not repair.failures:
                self._cleared |= {p: each.leader_epoch for p, each in survey.blocked.items()}
                return
            is_denied = all(isinstance(error, ConfigError) for error in repair.failures)
            if attempt < _ATTEMPTS and not is_denied:
                await asyncio.sleep(TAKEOVER_RETRY_S)
                continue
            self._transient_errors.record(repair.failures[0])
            if repair.hanging - repair.ended.keys():
                _log_failures(repair.failures)
                await asyncio.sleep(HANGING_TXN_RECHECK_S)
                continue
            # After the failover of a replicated partition, another producer is the likely cause.
            if any(each.in_sync_replicas <= 1 for each in survey.blocked.values()):
                _log_failures(repair.failures)
            return

    async def _find_blocked_output_partitions(self) -> BlockedPartitionsReport:
        survey = await self._find_blocked_partitions(
            {*self.written_topics(), CONSUMER_OFFSETS_TOPIC}, self._cleared
        )
        if survey.leaderless:
            raise Unreachable(
                "These partitions have no leader: "
                f"{', '.join(_format_partitions(survey.leaderless))}. No data is lost, but "
                "processing waits for them. Check that all brokers are running"
            )
        return survey

    async def repair_all_transactions(
        self, budget: HangingTxnRepairLimits
    ) -> tuple[BlockedPartitionsReport, HangingTxnRepair]:
        """End the hanging transactions of all of the application's workers.

        Every topic that this client is allowed to see is searched.
        """
        topics = {each.topic for each in await self._clients.admin.list_partitions()}
        survey = await self._find_blocked_partitions({*topics, CONSUMER_OFFSETS_TOPIC}, {})
        return survey, await self._run_repair(survey, self._worker_ids, budget)

    async def read_and_repair_if_blocked[T](
        self, reading: Awaitable[T], read: Partition | frozenset[Partition]
    ) -> T:
        """Await a read from Kafka, and repair hanging transactions if they keep blocking it.

        Args:
            reading: The read to await.
            read: What is being read, so that retries of the same read can be recognized. Pass one
                partition when reading records, or a set of partitions when reading committed
                offsets.

        Raises:
            OffsetsPending: An open transaction blocks the read. The caller must retry the read.
        """
        try:
            found = await reading
        except OffsetsPending:
            now_s = env.monotonic()
            if now_s >= self._due_s.setdefault(read, now_s + HANGING_TXN_CHECK_S):
                self._due_s[read] = now_s + HANGING_TXN_RECHECK_S
                try:
                    await self._unblock_topic(
                        read.topic if isinstance(read, Partition) else CONSUMER_OFFSETS_TOPIC
                    )
                except OnceflowError as error:
                    _log_failures([error])
            raise
        self._due_s.pop(read, None)
        return found

    async def _unblock_topic(self, topic: str) -> None:
        survey = await self._find_blocked_partitions({topic}, {})
        if survey.denied:
            raise ConfigError(f"Looking for hanging transactions needs the Read ACL on {topic}.")
        if survey.blocked:
            _, repair = await self.repair_all_transactions(_BUDGET)
            _log_repaired(repair)
            _log_failures(repair.failures)

    async def _find_blocked_partitions(
        self, topics: Collection[str], cleared: dict[Partition, int]
    ) -> BlockedPartitionsReport:
        clients = self._clients
        return await clients.factories.find_blocked(
            clients.admin, clients.config.group, topics, cleared
        )

    async def _run_repair(
        self, survey: BlockedPartitionsReport, ids: re.Pattern[str], budget: HangingTxnRepairLimits
    ) -> HangingTxnRepair:
        repair = HangingTxnRepair(self._clients.admin, self._clients.config, ids, budget)
        await repair.run(survey.blocked)
        return repair


def _format_partitions(partitions: Iterable[Partition]) -> list[str]:
    return [f"{each.topic}-{each.number}" for each in sorted(partitions)]


def _log_repaired(repair: HangingTxnRepair) -> None:
    if ended := repair.ended:
        log.warning(
            LogEvent.TRANSACTION_FORGOTTEN,
            committed=_format_partitions(each for each in ended if ended[each]),
            aborted=_format_partitions(each for each in ended if not ended[each]),
            meaning="Kafka had committed or aborted these hanging transactions but left them open "
            "in these partitions; the worker has ended them",
        )


def _log_failures(failures: Iterable[OnceflowError]) -> None:
    for error in sorted(set(map(str, failures))):
        log.warning(
            LogEvent.TRANSACTION_FORGOTTEN,
            error=error,
            action="run 'onceflow txn end-forgotten MODULE:APP' with the ACLs that its help names",
        )
