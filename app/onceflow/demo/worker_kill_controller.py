"""Tracks a demo run by its committed offsets, and kills workers along the way."""

from __future__ import annotations

import asyncio
import os
import signal
import time
from collections.abc import Callable

from onceflow.decisions.commit.crash_points import CrashPoint
from onceflow.demo.child_processes import DemoProcesses, DemoProcessExited
from onceflow.demo.progress_display import ProgressDisplay, ProgressMonitor
from onceflow.errors import Unreachable

POLL_INTERVAL_S = 0.25
"""The seconds between two polls of the committed offsets.

Recovery times are measured with this resolution.
"""

_STALL_TIMEOUT_S = 120.0
"""The demo is aborted if nothing is committed for this many seconds.

The value is about ten times the consumer session timeout.
"""

_CRASH_AT_PREPARE = 3
"""The number of sink transactions that worker 0 prepares before the demo crashes it.

The crash happens after the upgrade. It leaves the last transaction in doubt, while the
earlier ones are committed. This tests that the sink can distinguish the two cases.
"""


async def run_in_thread[T](work: Callable[[], T]) -> T:
    """Run a blocking function in the default executor."""
    return await asyncio.get_running_loop().run_in_executor(None, work)


class WorkerKillController:
    """Polls the progress of a demo run, kills workers, and waits for them to recover."""

    def __init__(
        self,
        processes: DemoProcesses,
        old_monitor: ProgressMonitor,
        monitor: ProgressMonitor,
        display: ProgressDisplay,
    ) -> None:
        self.processes = processes
        self.old_monitor = old_monitor
        self.monitor = monitor
        self.display = display
        self._expected_deaths = 0
        """The number of workers that the demo has killed, or has configured to crash on purpose."""
        self._last_progress = (-1, 0.0)
        self._polled_monitors = [old_monitor, monitor]

    @property
    def commits(self) -> int:
        """The number of commits of the old and the new application version, added together."""
        return self.old_monitor.commits + self.monitor.commits

    @property
    def kills(self) -> int:
        """The number of workers killed so far."""
        return len(self.monitor.kills)

    async def wait_until(self, reached: Callable[[], bool]) -> None:
        """Poll the committed offsets until ``reached`` returns True.

        Raises:
            Unreachable: Nothing was committed for too long.
            DemoProcessExited: A worker exited without being killed.
        """
        await self.poll_progress()
        while not reached():
            await asyncio.sleep(POLL_INTERVAL_S)
            await self.poll_progress()

    async def wait_until_drained(self, flights: int) -> None:
        """Wait until ``flights`` flights and all records in the repartition topic are processed.

        This method raises the same errors as `wait_until`.
        """
        # The exact check fetches the backlog, so it starts when little of the backlog is left.
        await self.wait_until(lambda: self.monitor.flights_done >= flights)
        while await run_in_thread(self.monitor.has_unprocessed_records):
            await asyncio.sleep(POLL_INTERVAL_S)
            await self.poll_progress()

    async def start_workers(self, kills: int, flights: int) -> None:
        """Start the workers, and stage the first failures unless ``kills`` is 0.

        Worker 0 is set up to crash between a sink's prepare and the Kafka commit. A coordinator
        node is killed too. The worker and the node are both restarted before the method returns.

        Args:
            kills: The total number of worker kills that the demo plans.
            flights: How many flights may be processed while waiting for the crash. In a short
                run, worker 0 may never reach its crash point. It is then killed with SIGKILL.
        """
        workers, member = self.processes.workers, self.processes.members[0]
        if not kills:
            workers.start()
            return
        self._expected_deaths += 1
        workers.start(ONCEFLOW_CRASH_POINT=f"{CrashPoint.AFTER_PREPARE.value}:{_CRASH_AT_PREPARE}")
        incarnation, at_s = "", time.monotonic()
        # In a short run, worker 0 may never reach the commit at which it is set to crash.
        while not workers.restarts and self.monitor.flights_done < flights:
            incarnation, at_s = incarnation or workers.find_incarnation(0), time.monotonic()
            await asyncio.sleep(POLL_INTERVAL_S)
            await self.poll_progress()
        member.kill()
        self.display.report(f"killed coordinator {member.name} with SIGKILL")
        if workers.restarts:
            self.monitor.record_kill(at_s, incarnation)
            await self._wait_for_recovery(
                "killed worker 0 with SIGKILL between the sink's prepare and the Kafka commit"
            )
        elif await self.kill_worker(0) == 0:
            self._expected_deaths -= 1  # The restarted worker has no crash point.
        member.start()

    async def stop_old_version(self) -> None:
        """Stop the old version's worker, and stop polling its topics, which will be deleted."""
        await run_in_thread(self.processes.former.stop)
        await self.old_monitor.poll_offsets()
        self._polled_monitors.remove(self.old_monitor)

    async def kill_new_version_worker(self) -> None:
        """Kill the new version's worker during the cutover, restart it, and wait for progress."""
        [incarnation] = self.monitor.owners
        at_s = time.monotonic()
        await run_in_thread(self.processes.heir.kill)
        await self.poll_progress()  # Recovery is measured from the killed worker's last offsets.
        self.monitor.record_kill(at_s, incarnation)
        self.processes.heir.start()
        await self._wait_for_recovery(
            "killed the new version's worker with SIGKILL during the cutover"
        )

    async def kill_worker(self, number: int) -> int:
        """Kill a worker with SIGKILL, and wait until all partitions make progress again.

        Worker ``number`` is killed if it owns partitions. Otherwise a worker that does own
        partitions is killed. Return the number of the killed worker.
        """
        workers = self.processes.workers

        def find_partition_owners() -> list[int]:
            return [
                n for n in workers.numbers if workers.find_incarnation(n) in self.monitor.owners
            ]

        await self.wait_until(lambda: bool(find_partition_owners()))
        found = find_partition_owners()
        number = number if number in found else found[0]
        self._expected_deaths += 1
        self.monitor.record_kill(time.monotonic(), workers.find_incarnation(number))
        os.kill(workers.find_pid(number), signal.SIGKILL)
        await self._wait_for_recovery(f"killed worker {number} with SIGKILL")
        return number

    async def _wait_for_recovery(self, message: str) -> None:
        self.display.report(message)
        await self.wait_until(lambda: not self.monitor.is_recovering())
        recovery_s = self.monitor.kills[-1].recovery_s or 0.0
        self.display.report(f"all partitions resumed after {recovery_s:.1f} s")

    async def poll_progress(self) -> None:
        """Read the committed offsets, update the display, and check that no process has died.

        Raises:
            Unreachable: Nothing was committed for too long.
            DemoProcessExited: A process exited without being killed.
        """
        processes, monitor = self.processes, self.monitor
        supervisors = processes.former, processes.heir, processes.workers
        for each in self._polled_monitors:
            await each.poll_offsets()
        for process in (*supervisors, *processes.members):
            process.check_alive()
        if sum(each.restarts for each in supervisors) > self._expected_deaths:
            tails = "\n".join(f"{each.log_path}:\n{each.read_log_tail()}" for each in supervisors)
            raise DemoProcessExited(
                "A worker exited unexpectedly and was restarted, so the demo was aborted. Last "
                f"lines of the worker logs:\n{tails}"
            )
        self.display.update_progress(
            monitor.flights_done, f"commits: {self.commits:,}, kills: {self.kills}"
        )
        now_s = time.monotonic()
        if self.commits != self._last_progress[0]:
            self._last_progress = (self.commits, now_s)
        elif now_s - self._last_progress[1] > _STALL_TIMEOUT_S:
            tails = "\n".join(each.read_log_tail() for each in supervisors)
            raise Unreachable(
                f"No transaction was committed for {_STALL_TIMEOUT_S:.0f} s, so the demo was "
                f"aborted. Last lines of the worker logs:\n{tails}"
            )
