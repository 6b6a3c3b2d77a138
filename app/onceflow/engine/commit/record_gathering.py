"""Gathers live input until shortly before the next commit, so that it is processed in long runs.

Most of the engine's work is done once per run, and records that are processed as they arrive have
runs of two or three. Their output becomes visible only at a commit, so nothing is gained by haste:

    |-- commit --|-- gather ------------|-- lead --|-- commit --|

The *lead* is the time that gathered records have lately needed. Gathering ends that long before
the earliest possible commit, which then waits for them briefly. A record that arrives alone is not
delayed, because a commit is possible at once.

A worker does not gather if it has a backlog, if its records take most of an interval, or if
something other than a commit may be waiting for them: a sort that polls its sources only after
their arrival, or a send outside the transaction.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from math import inf
from typing import TYPE_CHECKING, Final

from onceflow.environment import env
from onceflow.kafka.poll_timing import Gathering

if TYPE_CHECKING:
    from onceflow.engine.intake.record_intake import RecordIntake
    from onceflow.engine.output.sender import OutputRecordSender
    from onceflow.kafka.client_protocols import PollThreadProtocol

_RECORDS_MAX: Final = 2_000
_BYTES_MAX: Final = 1 << 20
"""An epoch with more input has long runs anyway, and gathering could fill the consumer's queue."""

_LEAD_SHARE_MAX: Final = 0.6
"""The longest lead at which a worker still gathers, as a fraction of the *period*.

That is the longest gathering, or the duration of the last commit if it took longer.
"""

_DELAY_SHARE: Final = 0.3
"""How long gathered records may delay a commit or later records, as the same fraction."""

_PERIOD_S_MAX: Final = 0.5
"""The limit for gathering during a slow commit. Rebalances are noticed only in a poll."""

_SMOOTHING: Final = 0.2
"""The weight of the latest duration in the lead."""


@dataclass(eq=False)
class RecordGatherer:
    """Tells the poll thread when to gather. ``wait_for_progress`` takes a timeout."""

    intake: RecordIntake
    sender: OutputRecordSender
    wait_for_progress: Callable[[float], Awaitable[None]]

    def __post_init__(self) -> None:
        settings = self.intake.context.settings
        self._longest_s = min(settings.gather_ms, settings.commit_interval_ms) / 1000
        self._period_s, self._lead_s = self._longest_s, 0.0

    def try_begin(self) -> bool:
        """Begin to gather as an epoch ends, if that is worthwhile. `finish` must then follow."""
        intake, poll = self.intake, self.intake.poll
        if (
            poll is None
            or not 1 < intake.records < _RECORDS_MAX - poll.flight.records
            or intake.size_bytes > _BYTES_MAX
            or (intake.sorted.sorters and intake.poller.is_in_demand)
            or self.sender.unacknowledged.was_used
        ):
            return False
        if self._lead_s >= self._period_s * _LEAD_SHARE_MAX:
            if not poll.flight.records:
                self._adjust_lead(0.0)
            return False
        poll.gather(Gathering(env.monotonic() + self._period_s))
        return True

    async def finish(self, began_s: float, commit_s: float) -> None:
        """Deliver the records in time for a commit at ``commit_s``, and wait for their agents."""
        self._period_s = max(self._longest_s, min(env.monotonic() - began_s, _PERIOD_S_MAX))
        while (poll := self.intake.poll) is not None:
            last_s = commit_s - self._lead_s
            began_s = max(env.monotonic(), min(last_s, began_s + self._longest_s))
            if not await self._deliver_at(poll, began_s) or env.monotonic() >= last_s:
                return

    async def _deliver_at(self, poll: PollThreadProtocol, at_s: float) -> bool:
        """Return whether there were records, and they were finished in time."""
        delay_s = self._period_s * _DELAY_SHARE
        deadline_s = at_s + self._lead_s + delay_s
        ended: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        poll.gather(Gathering(at_s, delay_s, ended.set_result))
        await asyncio.wait([ended], timeout=deadline_s - env.monotonic())
        if not (ended.done() and ended.result()):
            return False
        left_s = inf
        while poll.flight.records and (left_s := deadline_s - env.monotonic()) > 0:
            await self.wait_for_progress(left_s)
        self._adjust_lead(max(0.0, min(env.monotonic(), deadline_s) - at_s))
        return left_s > 0

    def _adjust_lead(self, took_s: float) -> None:
        self._lead_s += (took_s - self._lead_s) * _SMOOTHING
