"""Upgrades and rescales the demo application while flights are being published.

Version 1 runs with one worker. Version 2 starts after version 1 has processed its first flights.
Version 2 copies three tables from version 1, and rebuilds two tables from the input. It then
becomes active while more flights are published.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from functools import partial

import orjson

from onceflow.demo.child_processes import DemoProcess, DemoProcessExited
from onceflow.demo.input_producer import FlightRow, publish_flights
from onceflow.demo.topic_and_table_names import APP_ID, OLD_APP_ID, PARTITIONS
from onceflow.demo.worker_kill_controller import (
    POLL_INTERVAL_S,
    WorkerKillController,
    run_in_thread,
)
from onceflow.kafka.configuration import ClientConfig

_DRAINING_LOG_TEXT = '"role":"finishes"'
"""Text that appears in the old version's log once the cutover of an upgrade has begun."""

_CUTOVER_CANCELLED = re.compile("is still active|is active again")
"""Matches the message that ``onceflow upgrade cutover`` prints if it cancels the cutover.

The command cancels the cutover if the workers are too slow. It may then be run again.
"""

_CHECKS_PER_POLL = 10
"""How many times per poll interval the demo checks a process's log.

The demo kills the process when a certain text appears in the log. Frequent checks keep the
kill close to that moment.
"""

_CUTOVER_LOAD_S = 6
"""The number of seconds for which flights are published during the cutover."""

_MOVING = "moving the rows of"
"""Text that ``onceflow rescale`` prints when it starts to move a table's state."""

_STILL_MEMBERS = "members are in the group"
"""Text in the error that ``onceflow rescale`` prints if the consumer group is not empty.

A killed worker stays in the group until its session expires.
"""

_START_WORKERS = re.compile("start (the workers|a worker)")
"""Matches the message in which ``onceflow rescale`` asks for workers to be started."""

_PHASE_BOUNDARIES_PERCENT = 4, 6, 98
"""The points at which the demo's rescale enters its next phase, in percent of the flights.

The demo publishes flights in four phases while it adds partitions. See
`UpgradeAndRescaleDriver.rescale`.
"""

_EXIT_NOT_READY = 4
"""The exit code with which ``onceflow rescale`` reports that a precondition is not met yet."""

_COMMAND_KILLS = 1
"""The number of times that ``onceflow rescale`` is killed while it runs."""

_ATTEMPTS_MAX = 6
"""How many times the demo tries the cutover command or the rescale command before failing.

A cutover is repeated if it was cancelled. A rescale is repeated if its preconditions were not met.
"""


class UpgradeAndRescaleDriver:
    """Upgrades and rescales the demo application while flights are being published.

    Args:
        config: The Kafka client configuration.
        controller: The object that monitors the demo's progress and kills its workers.
        kills: The total number of worker kills that the demo plans.
    """

    def __init__(self, config: ClientConfig, controller: WorkerKillController, kills: int) -> None:
        self._config = config
        self._controller = controller
        self._kills = kills

    async def upgrade(self, flights: list[FlightRow]) -> dict[str, list[str]]:
        """Publish ``flights``, and meanwhile upgrade the application to its new version.

        Returns:
            The names of the tables that were copied ("carried") and recomputed ("rebuilt"), as
            onceflow reports them.

        Raises:
            DemoProcessExited: A command failed.
        """
        controller, processes, report = (
            self._controller,
            self._controller.processes,
            self._controller.display.report,
        )
        half = len(flights) // 2
        await publish_flights(self._config, flights[:half])
        await controller.wait_until(lambda: controller.old_monitor.flights_done >= half)
        report(
            f"blue/green upgrade to {APP_ID}, which has different windows and a new aircraft key"
        )
        processes.heir.start()
        processes.upgrade["status"].preload()
        await controller.wait_until(lambda: bool(controller.monitor.owners))
        processes.upgrade["cutover"].preload()
        tables = await self._read_table_plan()
        for treatment, names in tables.items():
            report(f"{treatment} tables: {', '.join(names)}")
        rate = 1 + half // _CUTOVER_LOAD_S
        await asyncio.gather(publish_flights(self._config, flights[half:], rate), self._cut_over())
        return tables

    async def finish_upgrade(self) -> None:
        """Stop and delete the old version, and stop the new version's only worker.

        Raises:
            DemoProcessExited: ``onceflow upgrade finish``, which deletes the old version, failed.
        """
        controller = self._controller
        await controller.stop_old_version()
        command = controller.processes.upgrade["finish"]
        controller.display.report(f"running onceflow upgrade finish, which deletes {OLD_APP_ID}")
        if code := await self._run_command(command):
            raise _command_failed_error(command, code)
        await run_in_thread(controller.processes.heir.stop)

    async def _read_table_plan(self) -> dict[str, list[str]]:
        """Return the new version's table names, grouped by how the upgrade fills each table.

        For example, ``"carried"`` maps to the tables that are copied from the old version, and
        ``"rebuilt"`` to those that are recomputed. The method polls ``onceflow upgrade status``
        until the new version has made this plan.
        """
        command = self._controller.processes.upgrade["status"]
        tables: dict[str, list[str]] = {}
        while not tables:
            if code := await self._run_command(command):
                raise _command_failed_error(command, code)
            printed = command.read_latest_log()  # Messages may precede the document.
            for table in orjson.loads(printed[printed.index("{") :])["tables"]:
                tables.setdefault(table["treatment"], []).append(table["name"])
        return {treatment: sorted(tables[treatment]) for treatment in sorted(tables)}

    async def _cut_over(self) -> None:
        controller, processes = self._controller, self._controller.processes
        command = processes.upgrade["cutover"]
        controller.display.report("running onceflow upgrade cutover --execute")
        command.start()
        processes.upgrade["finish"].preload()
        attempts = 1

        def is_kill_due() -> bool:
            return (
                self._kills > 1 > controller.kills
                and _DRAINING_LOG_TEXT in processes.former.read_log()
            )

        while (code := await run_in_thread(lambda: _wait_for_exit(command, is_kill_due))) != 0:
            if is_kill_due():
                await controller.kill_new_version_worker()
            await controller.poll_progress()
            if (
                code
                and attempts < _ATTEMPTS_MAX
                and _CUTOVER_CANCELLED.search(command.read_log_tail())
            ):
                attempts += 1
                command.start()
            elif code:
                raise _command_failed_error(command, code)
        controller.display.report(re.findall(f"{APP_ID} is now active.*", command.read_log())[-1])

    async def _run_command(self, command: DemoProcess) -> int:
        """Run a command while watching the workers; return its exit code."""
        command.start()
        while (code := await run_in_thread(lambda: command.wait(POLL_INTERVAL_S))) is None:
            await self._controller.poll_progress()
        return code

    async def rescale(self, flights: list[FlightRow], count: int) -> None:
        """Publish ``flights``, and meanwhile increase the partition count to ``count``."""
        controller, config = self._controller, self._config
        early, moving, late = (len(flights) * each // 100 for each in _PHASE_BOUNDARIES_PERCENT)
        workers, monitor, report = (
            controller.processes.workers,
            controller.monitor,
            controller.display.report,
        )
        report(
            f"rescaling from {PARTITIONS} to {count} partitions while flights are being published"
        )
        workers.preload()
        await self._run_rescale_command(kills=0)
        controller.processes.rescale.preload()

        async def publish_flights_before_move() -> None:
            await publish_flights(config, flights[:early], stale_partition_count=PARTITIONS)
            await publish_flights(config, flights[early:moving])

        # Phases 1 and 2: publish with the old partition count, then with the new count. Both are
        # short, because only the first workers, which own the old partitions, have work.
        await asyncio.gather(
            publish_flights_before_move(),
            controller.start_workers(self._kills, monitor.flights_done + early),
        )
        await self._move_state()
        report("state is redistributed; one producer still uses the old partition count")
        workers.start()
        # Phase 3: the table entries have moved to the new partitions.
        await publish_flights(config, flights[moving:late])
        # Phase 4: a producer still uses the old count. This phase is short, because the workers
        # forward its records to the right partitions one by one.
        await publish_flights(config, flights[late:], stale_partition_count=PARTITIONS)

    async def _move_state(self) -> None:
        """Stop the workers, and run ``onceflow rescale`` to move state to the new partitions.

        If the command needs the workers to run first, start them and try again.

        Raises:
            DemoProcessExited: The command failed, or all attempts are used up.
        """
        controller = self._controller
        workers, monitor = controller.processes.workers, controller.monitor
        stopped = frozenset[str]()
        for _ in range(_ATTEMPTS_MAX):
            await controller.wait_until(partial(monitor.has_read_old_partitions, stopped))
            await run_in_thread(workers.stop)
            workers.preload()
            if await self._run_rescale_command(kills=min(self._kills, _COMMAND_KILLS)):
                return
            controller.display.report("onceflow rescale requires the workers to run again")
            await controller.poll_progress()
            stopped = monitor.owners
            workers.start()
        raise _command_failed_error(controller.processes.rescale, _EXIT_NOT_READY)

    async def _run_rescale_command(self, kills: int) -> bool:
        """Run ``onceflow rescale``, killing and restarting the command up to ``kills`` times.

        Return True if the rescale completed. Return False if the command refused to proceed until
        the workers have run again, for example because the old partitions have unread records.

        Raises:
            DemoProcessExited: The command failed without being killed.
        """
        command, kill = self._controller.processes.rescale, 1
        while True:
            moved = command.read_log().count(_MOVING)
            command.start()
            if kill <= kills:
                command.preload()
            code = None
            # Kill it later each time, so that different steps are interrupted.
            while code is None and (
                kill > kills or command.read_log().count(_MOVING) < moved + kill
            ):
                code = await run_in_thread(lambda: command.wait(POLL_INTERVAL_S / _CHECKS_PER_POLL))
            if code is None:
                command.kill()
                self._controller.display.report(
                    "killed onceflow rescale with SIGKILL while it was moving state"
                )
                kill += 1
            elif code == 0:
                return True
            else:
                message = command.read_log_tail().rpartition("onceflow: ")[2].lower()
                if code == _EXIT_NOT_READY and _STILL_MEMBERS in message:
                    await asyncio.sleep(POLL_INTERVAL_S)
                    await self._controller.poll_progress()
                elif code == _EXIT_NOT_READY and _START_WORKERS.search(message):
                    # Workers must run if the old partitions have unread records or were not
                    # released. They must also run if a coordinator election left a sink
                    # transaction's outcome unrecorded.
                    return False
                else:
                    raise _command_failed_error(command, code)


def _wait_for_exit(command: DemoProcess, is_interrupted: Callable[[], bool]) -> int | None:
    """Wait up to one poll interval for a command's exit code. Blocks.

    Return None if the command is still running, or as soon as ``is_interrupted`` returns True.
    """
    for _ in range(_CHECKS_PER_POLL):
        code = command.wait(POLL_INTERVAL_S / _CHECKS_PER_POLL)
        if code is not None or is_interrupted():
            return code
    return None


def _command_failed_error(command: DemoProcess, code: int) -> DemoProcessExited:
    return DemoProcessExited(
        f"The command {command.kind} exited with code {code}:\n{command.read_log_tail()}"
    )
