"""Holds back a shared topic until all its agents have reached their loops.

Otherwise a commit would wait for the agent that is still in its set-up, time out, and restart that
set-up. But a set-up may itself wait for a record of another agent. So the hold ends early if the
set-up seems to wait for other code, and it always has a timeout. If a commit then times out, the
next hold is longer, so that every set-up finishes eventually.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Final

from onceflow.engine.topology.agent_inspection import get_topic_names
from onceflow.environment import env
from onceflow.limits import SET_UP_S_MAX
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.execution.cursor import SubscriptionCursor

log = EventLogger(__name__)

POLL_S: Final = 0.01

BLOCKED_POLLS_MAX: Final = 25
"""How often a set-up must be seen to wait for other code before the worker stops waiting for it."""

_HOLD_S: Final = 60.0
"""The timeout of a hold. Each commit that times out for the agent doubles it."""

_SLOW_S: Final = 1.0
"""A set-up that has held records for this long is also awaited when an abort repeats it."""


class SetUpHold:
    """Decides whether records wait for a set-up, and calls ``deliver`` when such a wait ends.

    Attributes:
        is_blocked: Returns whether the set-up of the named agent waits for other code.
    """

    def __init__(
        self, context: WorkerContext, is_blocked: Callable[[str], bool], deliver: Callable[[], None]
    ) -> None:
        self.is_blocked = is_blocked
        self._context, self._deliver = context, deliver
        self._waits: dict[SubscriptionCursor, asyncio.Future[None]] = {}
        self._slow_agents: set[str] = set()
        self._extended_s: dict[str, float] = {}

    def try_hold(self, cursors: Sequence[SubscriptionCursor]) -> bool:
        """Return whether the records of these subscriptions must wait, and start that wait."""
        app, is_held = self._context.app, False
        for each in cursors:
            if not each.is_starting or (len(cursors) == 1 and each.owner not in self._extended_s):
                continue
            if each.owner in app.agents and get_topic_names(app.agents[each.owner].channel):
                is_held = True
                if each not in self._waits:
                    self._waits[each] = asyncio.ensure_future(self._wait(each))
        return is_held

    def on_abort(self, cursors: Iterable[SubscriptionCursor]) -> None:
        """Wait again for the slow set-ups, because all agents are restarted."""
        for each in cursors:
            if each.has_delayed_commit:
                each.has_delayed_commit = False
                self._extended_s[each.owner] = 2 * self._extended_s.get(each.owner, _HOLD_S)
                self._slow_agents.add(each.owner)
            each.is_starting |= each.owner in self._slow_agents

    async def _wait(self, cursor: SubscriptionCursor) -> None:
        agent, began_s, blocked_polls = cursor.owner, env.monotonic(), 0
        timeout_s, waited_s = self._extended_s.get(agent, _HOLD_S), 0.0
        while cursor.is_starting and cursor in cursor.gate.cursors:
            await asyncio.sleep(POLL_S)
            if self._context.app.should_stop:
                return
            before_s, waited_s = waited_s, env.monotonic() - began_s
            if before_s < SET_UP_S_MAX <= waited_s:
                log.warning(
                    LogEvent.AGENT_STARTS_LATE,
                    agents=[agent],
                    meaning=f"the agent has not started to read within {SET_UP_S_MAX:.0f} s; the "
                    f"other agents of its topic wait for it for up to {timeout_s:.0f} s",
                    action="load models and data in App(lifespan=...). If the agent returns "
                    "without reading, do not declare it: its topic cannot advance",
                )
            blocked_polls += agent not in self._extended_s and self.is_blocked(agent)
            if blocked_polls >= BLOCKED_POLLS_MAX or waited_s > timeout_s:
                cursor.is_starting = False
        if waited_s > _SLOW_S:
            self._slow_agents.add(agent)
        del self._waits[cursor]
        self._deliver()
