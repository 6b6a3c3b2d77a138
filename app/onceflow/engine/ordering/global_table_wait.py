"""Finds out whether this worker's copies of the global tables include the input at some time.

That takes two steps. The owners of the followed partitions commit the changes, which the progress
tracker observes. Then the local replicas read the changelogs to their ends.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from onceflow.decisions.progress.tracker import Target
from onceflow.engine.ordering.on_demand_poller import OnDemandPoller

if TYPE_CHECKING:
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.execution.commit_event_queue import CommitEventInbox
    from onceflow.engine.ordering.progress_poller import ProgressPoller


@dataclass(eq=False)
class GlobalTableProgress:
    """``catch_up`` waits until the replicas have all that is in the changelogs."""

    context: WorkerContext
    inbox: CommitEventInbox
    poller: ProgressPoller
    catch_up: Callable[[], Awaitable[None]]

    def __post_init__(self) -> None:
        self._complete_s: dict[str, float] = {}
        self._replicas = OnDemandPoller(self.context, self.inbox, self._catch_up, 0.02)

    def has_input_at(self, topic: str, since_s: float) -> bool:
        """Return whether the tables of ``topic`` are that far. If not, take the next step."""
        if self._complete_s.setdefault(topic, -math.inf) >= since_s:
            return True
        if self.poller.tracker.find_processed_s(topic) >= since_s:
            self._replicas.request()
        else:
            self.poller.request(Target(topic, is_processed=True))
        return False

    async def _catch_up(self) -> bool:
        processed_s = {e: self.poller.tracker.find_processed_s(e) for e in self._complete_s}
        await (self.catch_up() if self.context.mode.follows_global_tables else asyncio.sleep(0))
        self._complete_s |= {e: max(at_s, self._complete_s[e]) for e, at_s in processed_s.items()}
        self.poller.on_polled(())
        return True
