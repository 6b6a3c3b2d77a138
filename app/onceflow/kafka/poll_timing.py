"""Decides when the poll thread takes records from the consumer, and how long it waits for them.

Normally records are taken as soon as they arrive. During a `Gathering`, the thread does not poll,
while librdkafka goes on fetching, so that the next poll returns longer runs. To everything else,
gathered records are simply not fetched yet. Every gathering ends by itself.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import NamedTuple

from confluent_kafka import Consumer, Message

from onceflow.environment import env
from onceflow.kafka.backpressure import PollLimits

READ_PROOF_EXPECTED_S = 1.0
"""How long the consumer polls frequently after a strongly consistent query.

For such a query, the consumer commits a test offset to detect a stale group coordinator. A long
poll would delay that commit, and more queries are likely to follow.
"""

READ_PROOF_IDLE_POLL_S = 0.002
"""The consumer's poll timeout while strongly consistent queries are expected."""

_QUIET_S = 2.0
_QUIET_POLLS = 5
"""After that long without a message, the thread does its other checks once in this many polls."""


class Gathering(NamedTuple):
    """A request to leave arriving records in the consumer's queue for a while."""

    until_s: float
    pause_s: float = 0.0
    """If records were gathered, the time for processing them before the next poll."""
    on_ended: Callable[[bool], object] | None = None
    """Called on the event loop after the gathered records, with whether there were any.

    A full poll means a backlog, and counts as none.
    """


class PollTiming:
    """Any thread may set the public attributes. Only the poll thread calls the methods.

    ``is_needed`` returns whether the thread has other work, such as a command.
    """

    def __init__(self, bounds: PollLimits, is_needed: Callable[[], bool]) -> None:
        self.gathering = self._ended = Gathering(-inf)
        self.last_message_s = self.last_probe_s = self.room_requested_s = -inf
        self._limits, self._is_needed = bounds, is_needed
        self._ended_s = self._paused_until_s = -inf

    def get_wait_s(self, gathering: Gathering, now_s: float) -> float:
        """Return how long the next poll is postponed. It is due if that is not positive."""
        if self._expects_probes(now_s):
            return 0.0
        if gathering is not self._ended:
            return gathering.until_s - now_s
        return self._paused_until_s - now_s if self.room_requested_s < self._ended_s else 0.0

    def try_end(self, gathering: Gathering) -> bool:
        """Return whether the next poll is the first after a gathering."""
        if gathering is self._ended:
            return False
        self._ended, self._ended_s, self._paused_until_s = gathering, env.monotonic(), -inf
        return True

    def pause_after(self, gathering: Gathering) -> None:
        self._paused_until_s = self._ended_s + gathering.pause_s

    def await_messages(self, consumer: Consumer, size: int, *, is_started: bool) -> list[Message]:
        """Wait briefly for a first message, and return it with those that follow closely."""
        # A command waits for a poll to end, and while nothing is started no record can come.
        idle_s = self._limits.poll_idle_s if is_started else self._limits.poll_idle_s / 5
        now_s = env.monotonic()
        if self._expects_probes(now_s):
            idle_s = min(idle_s, READ_PROOF_IDLE_POLL_S)
        is_quiet = is_started and now_s - self.last_message_s > _QUIET_S
        for _ in range(_QUIET_POLLS if is_quiet else 1):
            if first := consumer.consume(1, idle_s):
                linger_s = self._limits.poll_linger_s
                return first + consumer.consume(size - 1, linger_s) if size > 1 else first
            if self._is_needed():
                break
        return []

    def _expects_probes(self, now_s: float) -> bool:
        return now_s - self.last_probe_s < READ_PROOF_EXPECTED_S
