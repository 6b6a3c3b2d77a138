"""Finds the dead letters that make a bounded run fail.

They are read from the dead-letter queue, so they include those of the run's other workers, and of
workers that were killed and restarted. A run without dead letters does not read the queue.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from onceflow.engine.failures.dead_letters import list_failed_agents
from onceflow.errors import ConfigError
from onceflow.ids import PENDING_AGENT_SUFFIX, Partition
from onceflow.kafka.changelog_reader import poll_until_end
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.settings import OnError

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.context.worker_context import WorkerContext

log = EventLogger(__name__)


@dataclass(frozen=True, slots=True)
class RunDeadLetters:
    """The dead letters since ``started_ms``, the Unix time at which a bounded run began."""

    context: WorkerContext
    clients: KafkaClients
    started_ms: int

    async def report_unaccepted(self) -> bool:
        """Log the dead letters that no ``on_error="dead_letter"`` accepts; return if any exist."""
        queue = self.context.dead_letter_topic
        starts = await self.clients.retry_transient_errors(self._find_starts)
        if not starts or not (count := await self._count_unaccepted(starts)):
            return False
        log.error(
            LogEvent.RUN_DEAD_LETTERED,
            records=count,
            queue=queue,
            meaning="all input is processed and committed, but the results lack these records. So "
            "the run leaves the last windows open, and exits with code 1",
            action="see 'onceflow dlq list MODULE:APP', fix the cause, replay the records, and run "
            "again. If newer input has closed their windows, recompute with 'onceflow reset' "
            "instead. To accept dead letters, set on_error='dead_letter'. "
            "See 'onceflow docs backfills'",
        )
        return True

    async def _find_starts(self) -> dict[Partition, int]:
        """Return the first offset of this run in each partition that has grown."""
        admin = self.clients.admin
        name = self.context.dead_letter_topic
        if (queue := (await admin.fetch_current_topics([name])).get(name)) is None:
            return {}
        partitions = [Partition(name, number) for number in range(queue.partition_count)]
        starts = await admin.offsets_for_times(dict.fromkeys(partitions, self.started_ms))
        return {each: at for each, at in starts.items() if at is not None}

    async def _count_unaccepted(self, starts: Mapping[Partition, int]) -> int | str:
        if all(map(self._is_accepted, ["", *self.context.app.agents])):
            return 0

        def count() -> int:
            return sum(not all(map(self._is_accepted, e)) for e in self._iter_agents(starts))

        try:
            return await self.clients.retry_transient_errors(lambda: asyncio.to_thread(count))
        except ConfigError as denial:
            return f"unknown ({denial})"

    def _iter_agents(self, starts: Mapping[Partition, int]) -> Iterator[list[str]]:
        """Yield the failed agents of each dead letter, or [""] if it has none. This call blocks."""
        with closing(self.clients.open_reader(starts)) as reader:
            for runs in poll_until_end(reader):
                for run in runs:
                    for headers in run.headers or ():
                        yield list_failed_agents(headers or []) or [""]

    def _is_accepted(self, name: str) -> bool:
        agent: Any = self.context.app.agents.get(name.removesuffix(PENDING_AGENT_SUFFIX))
        policy = None if agent is None else agent.policy
        return (policy or self.context.settings.on_error) is OnError.DEAD_LETTER
