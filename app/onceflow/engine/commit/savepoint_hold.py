"""Makes a worker wait between two epochs while ``onceflow savepoint create`` finds its cut.

The command announces a *hold* in a metadata record, early enough for the regular poll of that
topic, and deletes the record when it has a cut. Its result does not depend on the hold, so a worker
may end one at any time. To the rest of the engine, a hold is a transaction that is slow to begin:
the gate is closed, no record is in flight, and new input queues up, so no partition becomes idle.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from onceflow.decisions.commit import state_machine_events as ev
from onceflow.engine.context.worker_context import wall_ms
from onceflow.engine.metadata import kinds
from onceflow.engine.upgrade.role_watcher import ROLE_POLL_S
from onceflow.environment import env
from onceflow.errors import OnceflowError
from onceflow.limits import HOLD_S_MAX
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.clients.offset_backup import OffsetBackup
    from onceflow.engine.execution.commit_event_queue import CommitEventInbox
    from onceflow.engine.metadata.values import Hold

log = EventLogger(__name__)

HOLD_NOTICE_S: Final = ROLE_POLL_S + 0.5
"""How long before its start a hold is announced, so that all workers begin it together."""

_POLL_S: Final = 0.03

_INTERRUPTIONS: Final = (
    ev.PartitionsAssigned,
    ev.RevokeRequested,
    ev.PartitionsLost,
    ev.StopRequested,
)


class SavepointHold:
    """Obeys each hold once, for no longer than its length on the monotonic clock."""

    def __init__(self, backup: OffsetBackup, inbox: CommitEventInbox) -> None:
        self._backup, self._inbox = backup, inbox
        self._known: Hold | None = None
        self._has_checked = False
        self._until_s = float("-inf")

    def check(self) -> None:
        """Schedule the hold in the metadata that was last read, if it is a new one."""
        hold, is_first = self._backup.store.get(kinds.HOLD), not self._has_checked
        self._has_checked = True
        if hold is None or hold == self._known:
            return
        self._known, in_ms = hold, hold.start_ms - wall_ms()
        # A killed command leaves its hold. One that appears later is new, whatever the clocks say.
        if not is_first or in_ms + hold.length_ms > 0:
            self._backup.request_offset_recommit()  # It proves that the coordinator is current.
            self._inbox.spawn(self._obey(hold, min(max(0, in_ms / 1000), HOLD_NOTICE_S)))

    async def _obey(self, hold: Hold, after_s: float) -> None:
        await asyncio.sleep(after_s)
        until_s = self._until_s = env.monotonic() + min(hold.length_ms / 1000, HOLD_S_MAX)
        if self._inbox.is_open:
            self._inbox.post(ev.CommitDue(ev.CommitReason.INTERVAL))
        while env.monotonic() < self._until_s == until_s:
            if self._backup.store.get(kinds.HOLD) != hold:
                self._until_s = float("-inf")
                return
            await asyncio.sleep(_POLL_S)
            with suppress(OnceflowError):  # The regular poll reports it.
                await self._backup.refresh()

    async def wait(self) -> None:
        """Return when no hold applies. A rebalance or a stop ends a hold."""
        if self._until_s < 0 or (began_s := env.monotonic()) >= self._until_s:
            return
        while (left_s := self._until_s - env.monotonic()) > 0:
            if any(isinstance(each, _INTERRUPTIONS) for each in self._inbox.events):
                break
            await asyncio.sleep(min(left_s, _POLL_S))
        self._until_s = float("-inf")
        log.info(LogEvent.SAVEPOINT_HOLD_ENDED, paused_s=round(env.monotonic() - began_s, 3))
