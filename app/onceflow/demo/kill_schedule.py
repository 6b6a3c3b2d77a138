"""Follows a run by the offsets that its workers commit, and kills workers on the way."""

from __future__ import annotations

import asyncio
import os
import signal
import time
from collections.abc import Callable
from typing import TypeVar

from onceflow.decisions.commit.crash_points import CrashPoint
from onceflow.demo.progress_display import Display, Watch
from onceflow.demo.workers import Cast, WorkerEnded
from onceflow.errors import Unreachable

T = TypeVar("T")

LOOK_S = 0.25
"""Pause between two reads of the committed offsets; it is the resolution of recovery times."""

_STANDSTILL_S_MAX = 120.0
"""Seconds without any commit after which a run is given up: ten session timeouts."""

_PREPARES = 5
"""Number of the first worker's last prepare: both workers are processing by then."""


async def off_loop(work: Callable[[], T]) -> T:
    """Do something that blocks."""
    return await asyncio.get_running_loop().run_in_executor(None, work)


class Course:
    """What has happened so far.

    Fields: the processes; what is seen of both versions; where it is shown.
    """

    def __init__(self, cast: Cast, former: Watch, watch: Watch, display: Display) -> None:
        self.cast = cast
        self.former = former
        self.watch = watch
        self.display = display
        self._deaths = 0
        """How many workers were killed, or will kill themselves."""
        self._last_look = (-1, 0.0)

    @property
    def commits(self) -> int:
        """Commits seen, of both versions."""
        return self.former.commits + self.watch.commits

    @property
    def kills(self) -> int:
        """How many workers were killed."""
        return len(self.watch.kills)

    async def until(self, reached: Callable[[], bool]) -> None:
        """Read the offsets repeatedly until ``reached`` returns True.

        Raises:
            Unreachable: nothing was committed for too long.
            WorkerEnded: a worker ended though nobody killed it.
        """
        await self.look()
        while not reached():
            await asyncio.sleep(LOOK_S)
            await self.look()

    async def until_all_is_read(self) -> None:
        """Wait until no flight is left, nor anything that ``group_by`` wrote. See ``until``."""
        await self.look()
        while await off_loop(self.watch.has_rest):
            await asyncio.sleep(LOOK_S)
            await self.look()

    async def start(self, kills: int, flights: int) -> None:
        """Start the workers; the first one dies between prepare and decision of some flights.

        A member of the group is killed with it. Of few flights there may be nothing to prepare:
        once so many are processed, the worker is killed as any other.

        Args:
            kills: how many workers are to be killed in the run.
            flights: how many are processed if nothing happens.
        """
        workers, member = self.cast.workers, self.cast.members[0]
        if not kills:
            workers.start()
            return
        self._deaths += 1
        workers.start(ONCEFLOW_CRASH_POINT=f"{CrashPoint.AFTER_PREPARE.value}:{_PREPARES}")
        incarnation, at_s = "", time.monotonic()
        while not workers.restarts and self.watch.flights_done < flights:
            incarnation, at_s = incarnation or workers.incarnation(0), time.monotonic()
            await asyncio.sleep(LOOK_S)
            await self.look()
        member.kill()
        self.display.tell(f"killed coordinator {member.name} with SIGKILL")
        if workers.restarts:
            self.watch.note_kill(at_s, incarnation)
            await self._recovered(
                "killed worker 0 with SIGKILL between the sink's prepare and the Kafka commit"
            )
        else:
            self._deaths -= 1
            await self.kill(0)
        member.start()

    async def kill_heir(self) -> None:
        """Kill the worker that is to take over, start it again, and wait for its progress."""
        [incarnation] = self.watch.owners
        self.watch.note_kill(time.monotonic(), incarnation)
        await off_loop(self.cast.heir.kill)
        self.cast.heir.start()
        await self._recovered("killed the new version's worker with SIGKILL during the cutover")

    async def kill(self, number: int) -> None:
        """Kill a worker, and wait until all partitions make progress.

        While partitions are added, some workers may have none. Then another one is killed.
        """
        workers = self.cast.workers

        def owners() -> list[int]:
            return [n for n in workers.numbers if workers.incarnation(n) in self.watch.owners]

        await self.until(lambda: bool(owners()))
        found = owners()
        number = number if number in found else found[0]
        self._deaths += 1
        self.watch.note_kill(time.monotonic(), workers.incarnation(number))
        os.kill(workers.pid(number), signal.SIGKILL)
        await self._recovered(f"killed worker {number} with SIGKILL")

    async def _recovered(self, how: str) -> None:
        self.display.tell(how)
        await self.until(lambda: not self.watch.is_recovering())
        recovery_s = self.watch.kills[-1].recovery_s or 0.0
        self.display.tell(f"all partitions resumed after {recovery_s:.1f} s")

    async def look(self) -> None:
        """Read the offsets once. See ``until``."""
        cast, watch = self.cast, self.watch
        every = cast.former, cast.heir, cast.workers
        await self.former.look()
        await watch.look()
        for process in (*every, *cast.members):
            process.require_alive()
        if sum(each.restarts for each in every) > self._deaths:
            tails = "\n".join(f"{each.log_path}:\n{each.log_tail()}" for each in every)
            raise WorkerEnded(
                "A worker exited unexpectedly and was restarted, so the demo was aborted. Last "
                f"lines of the worker logs:\n{tails}"
            )
        self.display.show(watch.flights_done, f"commits: {self.commits:,}, kills: {self.kills}")
        now_s = time.monotonic()
        if self.commits != self._last_look[0]:
            self._last_look = (self.commits, now_s)
        elif now_s - self._last_look[1] > _STANDSTILL_S_MAX:
            tails = "\n".join(each.log_tail() for each in every)
            raise Unreachable(
                f"No transaction was committed for {_STANDSTILL_S_MAX:.0f} s, so the demo was "
                f"aborted. Last lines of the worker logs:\n{tails}"
            )
