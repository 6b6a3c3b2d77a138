"""Decides when a worker looks for hanging transactions; `kafka.hanging_transactions` describes the
repair.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable, Collection, Iterable
from itertools import count
from typing import TYPE_CHECKING, Final, TypeVar

from onceflow.environment import env
from onceflow.errors import ConfigError, OnceflowError, Unreachable
from onceflow.ids import Partition
from onceflow.kafka.blocking_requests import OFFSETS
from onceflow.kafka.hanging_transactions import Budget, Repair, Survey
from onceflow.kafka.offsets import Pending
from onceflow.limits import FORGOTTEN_AGAIN_S, FORGOTTEN_S, TAKEOVER_RETRY_S
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.clients.client_factories import AdminAccess
    from onceflow.engine.clients.context import Trouble

T = TypeVar("T")

log = EventLogger(__name__)

_BUDGET: Final = Budget(time_s=20.0, log_bytes=32 << 20)
"""The limits of a worker's repair. Its agents wait, and the decision is usually a recent one."""

_ATTEMPTS: Final = 5
"""How often a search is tried before a replaced producer is used without a result."""


class ForgottenEnds:
    """Completes the hanging transactions of an application. A failure never ends the worker.

    Attributes:
        written_topics: Returns the topics that this worker may have written to.
    """

    def __init__(self, clients: AdminAccess, trouble: Trouble, id_prefix: str) -> None:
        self.written_topics: Callable[[], Collection[str]] = frozenset[str]
        self._clients = clients
        self._trouble = trouble
        self._worker_ids = re.compile(re.escape(id_prefix) + r"[^.]+\.[01]")
        self._cleared: dict[Partition, int] = {}
        self._due_s: dict[Partition | frozenset[Partition], float] = {}

    async def end_own(self, transactional_ids: Iterable[str]) -> None:
        """Complete the hanging transactions of this worker's producers before they write again.

        Otherwise their next transaction would impose its outcome on the hanging records. Unless a
        leader has changed since the last call, this costs one metadata and one offset request. If a
        transaction is proved to hang and cannot be repaired, this waits until someone else does.
        """
        ids = re.compile("|".join(map(re.escape, transactional_ids)))
        for attempt in count(1):
            try:
                survey = await self._clients.answered(self._survey_written)
            except OnceflowError as error:
                _log_failures([error])
                return
            repair = await self._repair(survey, ids, _BUDGET)
            _log_ended(repair)
            if not repair.failures:
                self._cleared |= {p: each.leader_epoch for p, each in survey.blocked.items()}
                return
            is_denied = all(isinstance(error, ConfigError) for error in repair.failures)
            if attempt < _ATTEMPTS and not is_denied:
                await asyncio.sleep(TAKEOVER_RETRY_S)
                continue
            self._trouble.note(repair.failures[0])
            if repair.hanging - repair.ended.keys():
                _log_failures(repair.failures)
                await asyncio.sleep(FORGOTTEN_AGAIN_S)
                continue
            # After the failover of a replicated partition, another producer is the likely cause.
            if any(each.in_sync_replicas <= 1 for each in survey.blocked.values()):
                _log_failures(repair.failures)
            return

    async def _survey_written(self) -> Survey:
        survey = await self._survey({*self.written_topics(), OFFSETS}, self._cleared)
        if survey.leaderless:
            raise Unreachable(
                f"These partitions have no leader: {', '.join(_names(survey.leaderless))}. No "
                "data is lost, but processing waits for them. Check that all brokers are running"
            )
        return survey

    async def end_all(self, budget: Budget) -> tuple[Survey, Repair]:
        """Complete the hanging transactions of all workers, in every topic that is visible."""
        topics = {each.topic for each in await self._clients.admin.partitions()}
        survey = await self._survey({*topics, OFFSETS}, {})
        return survey, await self._repair(survey, self._worker_ids, budget)

    async def unblocking(self, reading: Awaitable[T], read: Partition | frozenset[Partition]) -> T:
        """Await a read of one partition's records, or of the offsets of a set of partitions.

        If the read stays blocked, look for a hanging transaction, which never times out.

        Raises:
            Pending: The read is blocked; the caller repeats it.
        """
        try:
            found = await reading
        except Pending:
            now_s = env.monotonic()
            if now_s >= self._due_s.setdefault(read, now_s + FORGOTTEN_S):
                self._due_s[read] = now_s + FORGOTTEN_AGAIN_S
                try:
                    await self._unblock(read.topic if isinstance(read, Partition) else OFFSETS)
                except OnceflowError as error:
                    _log_failures([error])
            raise
        self._due_s.pop(read, None)
        return found

    async def _unblock(self, topic: str) -> None:
        survey = await self._survey({topic}, {})
        if survey.denied:
            raise ConfigError(f"Looking for hanging transactions needs the Read ACL on {topic}.")
        if survey.blocked:
            _, repair = await self.end_all(_BUDGET)
            _log_ended(repair)
            _log_failures(repair.failures)

    async def _survey(self, topics: Collection[str], cleared: dict[Partition, int]) -> Survey:
        clients = self._clients
        return await clients.makers.find_blocked(
            clients.admin, clients.config.group, topics, cleared
        )

    async def _repair(self, survey: Survey, ids: re.Pattern[str], budget: Budget) -> Repair:
        repair = Repair(self._clients.admin, self._clients.config, ids, budget)
        await repair.run(survey.blocked)
        return repair


def _names(partitions: Iterable[Partition]) -> list[str]:
    return [f"{each.topic}-{each.number}" for each in sorted(partitions)]


def _log_ended(repair: Repair) -> None:
    if ended := repair.ended:
        log.warning(
            LogEvent.TRANSACTION_FORGOTTEN,
            committed=_names(each for each in ended if ended[each]),
            aborted=_names(each for each in ended if not ended[each]),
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
