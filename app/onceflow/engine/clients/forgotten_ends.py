"""When a worker ends the transactions that Kafka has forgotten to end; see `kafka.forgotten`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import TypeVar

from onceflow.environment import env
from onceflow.errors import OnceflowError
from onceflow.ids import Partition
from onceflow.kafka.offsets import Pending
from onceflow.limits import FORGOTTEN_AGAIN_S, FORGOTTEN_S
from onceflow.observe.events import LogEvent
from onceflow.observe.logs import EventLogger

T = TypeVar("T")

log = EventLogger(__name__)

_END_IT = (
    "run 'onceflow txn end-forgotten MODULE:APP' as a principal with the Read ACL on "
    "__transaction_state"
)


def log_ended(ended: Mapping[Partition, bool]) -> None:
    """Log the partitions in which transactions were ended, if there are any."""
    if ended:
        log.warning(
            LogEvent.TRANSACTION_FORGOTTEN,
            committed=[f"{p.topic}-{p.number}" for p in sorted(ended) if ended[p]],
            aborted=[f"{p.topic}-{p.number}" for p in sorted(ended) if not ended[p]],
            meaning="Kafka had committed or aborted these hanging transactions but left them open "
            "in these partitions; the worker has ended them",
        )


def log_unchecked(error: OnceflowError) -> None:
    """Log that forgotten transactions could not be looked for."""
    log.warning(LogEvent.TRANSACTION_FORGOTTEN, error=str(error), action=_END_IT)


class ForgottenEnds:
    """Ends the forgotten transactions of an application, once they have blocked a reading for long.

    Unlike open transactions they never time out.
    """

    def __init__(self, end: Callable[[Partition | None], Awaitable[dict[Partition, bool]]]) -> None:
        """``end`` is `Clients.end_forgotten`."""
        self._end = end
        self._due_s: dict[Partition | frozenset[Partition], float] = {}

    async def unblocking(self, reading: Awaitable[T], read: Partition | frozenset[Partition]) -> T:
        """Await a reading of one partition's records, or of the offsets of a set of partitions.

        Raises:
            Pending: as the reading, which the caller repeats.
        """
        try:
            found = await reading
        except Pending:
            now_s = env.monotonic()
            if now_s >= self._due_s.setdefault(read, now_s + FORGOTTEN_S):
                self._due_s[read] = now_s + FORGOTTEN_AGAIN_S
                try:
                    log_ended(await self._end(read if isinstance(read, Partition) else None))
                except OnceflowError as error:
                    log_unchecked(error)
            raise
        self._due_s.pop(read, None)
        return found
