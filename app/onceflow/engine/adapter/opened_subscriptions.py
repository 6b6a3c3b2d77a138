"""Hands the subscriptions that an agent's own code has opened over to its next instance.

An abort replaces every agent instance, and delivers the uncommitted records again at once. A new
``topic.stream()`` would come too late for those that the topic's other readers have received.
"""

from __future__ import annotations

import asyncio
from collections.abc import Container
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final

from onceflow.engine.execution.record_event import AgentContextMarker, get_current_ref
from onceflow.limits import SET_UP_S_MAX

if TYPE_CHECKING:
    from onceflow.engine.execution.topic_subscription import SubscribedTopic


class OpenedSubscriptions:
    """The subscriptions of one agent instance and its successors.

    Only topics that are opened before the first record count, because the next instance can be
    expected to open those again. If it does not, the subscription ends after `SET_UP_S_MAX`,
    unless its stream was created outside the agent.
    """

    def __init__(self, conductor: Any) -> None:
        self._conductor = conductor
        self._set_up_topics: set[str] = set()
        self._open: list[SubscribedTopic] = []
        self._kept: dict[SubscribedTopic, asyncio.TimerHandle] = {}
        self._from_outside: set[SubscribedTopic] = set()

    def add(self, channel: SubscribedTopic, *, has_existed: bool = False) -> None:
        """Note that the running instance has opened, or begun to read, a subscription."""
        if (timeout := self._kept.pop(channel, None)) is not None:
            timeout.cancel()
        if type(get_current_ref(None)) is AgentContextMarker:
            self._set_up_topics.update(channel.topics)
        if self._set_up_topics.issuperset(channel.topics) and channel not in self._open:
            self._open = [*filter(self._conductor.__contains__, self._open), channel]
            if has_existed:
                self._from_outside.add(channel)

    def keep_all(self, excluded: Container[SubscribedTopic]) -> None:
        for channel in [each for each in self._open if each not in excluded]:
            self.keep(channel)

    def keep(self, channel: SubscribedTopic) -> None:
        """Let a subscription outlive the loops that are reading it."""
        if channel in self._open and channel in self._conductor and channel not in self._kept:
            channel.handovers += 1
            self._kept[channel] = asyncio.get_running_loop().call_later(
                SET_UP_S_MAX, self._on_timeout, channel
            )

    def find_kept(self, topic: SubscribedTopic) -> SubscribedTopic | None:
        """Return a kept subscription to the same topics, in the order in which they were opened."""
        return next((e for e in self._open if e in self._kept and e.topics == topic.topics), None)

    def _on_timeout(self, channel: SubscribedTopic) -> None:
        if channel in self._from_outside:
            return
        del self._kept[channel]
        channel.handovers -= 1  # A task of the previous instance may still be reading it.
        if not channel.cursor.readers:
            self._conductor.remove_subscription(channel)


opened_subscriptions: Final[ContextVar[OpenedSubscriptions]] = ContextVar("opened_subscriptions")
"""Is set in the task of each agent instance, and so in the tasks that it starts."""
