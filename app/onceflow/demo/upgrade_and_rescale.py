"""Changes the application while flights come: its version, and the number of its partitions.

The first version has one worker, and has processed flights when the second one starts. The second
version copies three tables and rebuilds two, and becomes active while more flights are published.
"""

from __future__ import annotations

import asyncio
import re

import orjson

from onceflow.demo.input_producer import FlightRow, publish_flights
from onceflow.demo.kill_schedule import LOOK_S, Course, off_loop
from onceflow.demo.names import APP_ID, FORMER_ID, PARTITIONS
from onceflow.demo.workers import DemoProcess, WorkerEnded
from onceflow.kafka.configuration import ClientConfig

_FINISHES = '"role":"finishes"'
"""What the old version logs when the switch has begun."""

_TAKEN_BACK = re.compile("is still active|is active again")
"""What ``onceflow upgrade cutover`` says if workers were too slow. It may be run again."""

_CUTOVER_LOAD_S = 6
"""Seconds over which flights are published from the start of the cutover command."""

_MOVING = "moving the rows of"
"""What ``onceflow rescale`` says of each table."""

_STILL_MEMBERS = "members are in the group"
"""What it says until the session of a killed worker has ended."""

_START_WORKERS = re.compile("start (the workers|a worker)")
"""Its advice if workers have something left to do: to read the old partitions, to hand them over,
or to report the end of a sink transaction that the coordinator missed during an election."""

_TENTHS = 1, 2, 9
"""How many flights come while all producers know the old partitions only, until the rows have
moved, and until the last ones, of a producer that still knows the old partitions. There are few
before the rows move, because Kafka gives all old partitions to the first workers until then."""

_NOT_YET = 4
"""Exit code of ``onceflow rescale`` while something speaks against it."""

_COMMAND_KILLS = 1
"""How often ``onceflow rescale`` is killed on its way."""


class Changes:
    """Changes an application under load.

    Args:
        config: connection to Kafka.
        course: of the run.
        kills: how many workers are to be killed.
    """

    def __init__(self, config: ClientConfig, course: Course, kills: int) -> None:
        self._config = config
        self._course = course
        self._kills = kills

    async def version(self, flights: list[FlightRow]) -> dict[str, list[str]]:
        """Publish flights, and upgrade to the new version on the way.

        Returns:
            The names of the tables that were "carried" and "rebuilt", as onceflow reports them.

        Raises:
            WorkerEnded: a command failed.
        """
        course, cast, tell = self._course, self._course.cast, self._course.display.tell
        half = len(flights) // 2
        await publish_flights(self._config, flights[:half])
        await course.until(lambda: course.former.flights_done >= half)
        tell(f"blue/green upgrade to {APP_ID}, which has different windows and a new aircraft key")
        cast.heir.start()
        await course.until(lambda: bool(course.watch.owners))
        tables = await self._treatments()
        for treatment, names in tables.items():
            tell(f"{treatment} tables: {', '.join(names)}")
        rate = 1 + half // _CUTOVER_LOAD_S
        await asyncio.gather(publish_flights(self._config, flights[half:], rate), self._cut_over())
        await off_loop(cast.former.stop)
        await self._finish()
        await off_loop(cast.heir.stop)
        return tables

    async def _treatments(self) -> dict[str, list[str]]:
        """Return the table names by treatment, as soon as the new version has planned them."""
        command = self._course.cast.upgrade["status"]
        tables: dict[str, list[str]] = {}
        while not tables:
            command.log_path.unlink(missing_ok=True)
            if code := await self._run(command):
                raise _failure(command, code)
            printed = command.log()  # Messages may precede the document.
            for table in orjson.loads(printed[printed.index("{") :])["tables"]:
                tables.setdefault(table["treatment"], []).append(table["name"])
        return {treatment: sorted(tables[treatment]) for treatment in sorted(tables)}

    async def _cut_over(self) -> None:
        course, cast = self._course, self._course.cast
        command = cast.upgrade["cutover"]
        course.display.tell("running onceflow upgrade cutover --execute")
        command.start()
        while (code := await off_loop(lambda: command.wait(LOOK_S / 10))) != 0:
            if self._kills > 1 > course.kills and _FINISHES in cast.former.log():
                await course.kill_heir()
            await course.look()
            if code and _TAKEN_BACK.search(command.log_tail()):
                command.start()
            elif code:
                raise _failure(command, code)
        course.display.tell(re.findall(f"{APP_ID} is now active.*", command.log())[-1])

    async def _finish(self) -> None:
        command = self._course.cast.upgrade["finish"]
        self._course.display.tell(f"running onceflow upgrade finish, which deletes {FORMER_ID}")
        if code := await self._run(command):
            raise _failure(command, code)

    async def _run(self, command: DemoProcess) -> int:
        """Run a command while watching the workers; return its exit code."""
        command.start()
        while (code := await off_loop(lambda: command.wait(LOOK_S))) is None:
            await self._course.look()
        return code

    async def partitions(self, flights: list[FlightRow], count: int) -> None:
        """Give the application more partitions while flights are published.

        One producer knows of them at once, another only after the rows have moved.
        """
        course, config = self._course, self._config
        early, moving, late = (len(flights) * tenths // 10 for tenths in _TENTHS)
        workers, watch, tell = course.cast.workers, course.watch, course.display.tell
        tell(f"rescaling from {PARTITIONS} to {count} partitions while flights are being published")
        await self._grow(kills=0)

        async def publish() -> None:
            await publish_flights(config, flights[:early], known=PARTITIONS)
            await publish_flights(config, flights[early:moving])

        await asyncio.gather(publish(), course.start(self._kills, watch.flights_done + early))
        while True:
            await course.until(watch.has_read_old_partitions)
            await off_loop(workers.stop)
            if await self._grow(kills=min(self._kills, _COMMAND_KILLS)):
                break
            workers.start()
        tell("state is redistributed; one producer still uses the old partition count")
        workers.start()
        await publish_flights(config, flights[moving:late])
        await publish_flights(config, flights[late:], known=PARTITIONS)

    async def _grow(self, kills: int) -> bool:
        """Run the command, killed so many times on its way; return whether it did its work.

        Raises:
            WorkerEnded: it failed by itself.
        """
        command, kill = self._course.cast.rescale, 1
        while True:
            moved = command.log().count(_MOVING)
            command.start()
            code = None
            # Later each time, so that it dies in different steps.
            while code is None and (kill > kills or command.log().count(_MOVING) < moved + kill):
                code = await off_loop(lambda: command.wait(LOOK_S / 10))
            if code is None:
                command.kill()
                self._course.display.tell(
                    "killed onceflow rescale with SIGKILL while it was moving state"
                )
                kill += 1
            elif code == 0:
                return True
            else:
                said = command.log_tail().rpartition("onceflow: ")[2].lower()
                if code == _NOT_YET and _STILL_MEMBERS in said:
                    await asyncio.sleep(LOOK_S)
                elif code == _NOT_YET and _START_WORKERS.search(said):
                    return False
                else:
                    raise _failure(command, code)


def _failure(command: DemoProcess, code: int) -> WorkerEnded:
    return WorkerEnded(f"The command {command.kind} exited with code {code}:\n{command.log_tail()}")
