"""The main job from beginning to verdict.

Theory of operation: a local Kafka is started, and the weather is published. The first version of
the application has all of it in a GlobalTable before the first flight, as a join with a table
needs. The weather is then deleted from its topic, so the second version can only get it by carrying
that table over. Flights are published, and the application is upgraded on the way (`changes`). From
then on it has two workers, and gets more partitions.

Meanwhile workers are killed by SIGKILL, and their supervisor starts them again: one of the new
version while it takes over, and one between the prepare of its rows in files and Kafka's decision,
and with it a member of the group of three that keeps a record of what is in doubt. When all is
committed the workers stop, and what Kafka, the table of statistics and the report files hold is
compared with the truth.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import tempfile
import time
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from pathlib import Path

from onceflow.demo.expected_results import Truth, compute_truth
from onceflow.demo.fault_injection import Breakage, write_stale_rows
from onceflow.demo.input_producer import (
    FlightRow,
    WeatherRow,
    data_directory,
    in_publication_order,
    make_topics,
    publish_flights,
    publish_weather,
    read_airlines,
    read_flights,
    read_planes,
    read_weather,
)
from onceflow.demo.kill_schedule import Course, off_loop
from onceflow.demo.names import (
    APP_ID,
    FLIGHTS,
    FORMER_ID,
    PARTITIONS,
    POSTGRES,
    REPORTS,
    WEATHER,
    WINDOWS,
    partitions_of,
)
from onceflow.demo.postgres_schema import PostgresPlace, find_place
from onceflow.demo.progress_display import Display, Watch
from onceflow.demo.upgrade_and_rescale import Changes
from onceflow.demo.verify import Findings, verify
from onceflow.demo.workers import Cast, Casting, cast_of, group_of_three
from onceflow.errors import ConfigError
from onceflow.kafka.admin import Admin
from onceflow.kafka.configuration import ClientConfig
from onceflow.localkafka import LocalKafka
from onceflow.settings import BROKER_VARIABLE

QUICK_FLIGHTS = 27_004
"""Those of January."""

_FORMER_PART = 16
"""One flight in so many is published before and while the version changes."""

_FORMER_FLIGHTS_MIN = 1_200
"""A short run publishes more than that part, so that the first version closes some windows."""


@dataclass(frozen=True, slots=True)
class Plan:
    """Options of a run.

    Fields: number of flights to take from the start of the file (None: all); number of kills on the
    way; worker processes; how to break the run, if at all; the seed of the disorder; partitions
    from the middle on.
    """

    flights: int | None = None
    kills: int = 4
    workers: int = 2
    breakage: Breakage | None = None
    seed: int = 2013
    partitions: int = 8

    def quick(self) -> Plan:
        """Return a plan that shows the same in a fraction of the time."""
        flights = min(self.flights or QUICK_FLIGHTS, QUICK_FLIGHTS)
        return replace(self, flights=flights, kills=min(self.kills, 2), partitions=PARTITIONS)


@dataclass(frozen=True, slots=True)
class RunResult:
    """How a run ended.

    Fields: the errors in the results, flights processed, number of kills, kills survived, commits,
    seconds from the first flight to the last commit, seconds of each recovery, names of the tables
    that the upgrade "carried" and "rebuilt".
    """

    findings: Findings
    flights: int
    kills: int
    survived: int
    commits: int
    processing_s: float
    recoveries_s: tuple[float, ...]
    tables: Mapping[str, list[str]] = field(default_factory=dict[str, list[str]])

    @property
    def verified(self) -> bool:
        """Whether every result is right and every kill was survived."""
        return self.findings.is_clean and self.survived == self.kills

    def verdict(self) -> str:
        """The last line of a run."""
        found = self.findings
        return (
            f"{'VERIFIED' if self.verified else 'FAILED'} lost={found.lost} "
            f"doubled={found.doubled} wrong={found.wrong} flights={self.flights} "
            f"results={found.rows} kills={self.kills}"
        )


def run_demo(plan: Plan) -> RunResult:
    """Run the main job; shows its progress on standard error.

    Raises:
        ConfigError: Java, Maven or the data is missing; the message names the command.
        Unreachable: Kafka or the workers stand still.
        WorkerEnded: a worker ended though nobody killed it.
    """
    directory = data_directory()
    found = find_place(os.environ.get(POSTGRES))
    flights = read_flights(directory, plan.flights)
    with Display(len(flights)) as display, ExitStack() as undo:
        display.tell(f"writing the hourly statistics to {found.why}")
        display.tell(f"computing the expected results for {len(flights):,} flights with DuckDB")
        truth = compute_truth(directory, len(flights))
        work = Path(tempfile.mkdtemp(prefix="onceflow-demo-"))
        kept = undo.enter_context(ExitStack())
        kept.callback(display.tell, f"the workers' logs and state are kept in {work}")
        outside = _Outside(work / "sinks", found.place)
        outside.make(undo, display)
        members, coordinator = group_of_three(work)
        display.tell(
            "starting a coordinator cluster of three nodes, which logs in-doubt transactions"
        )
        for member in members:
            undo.callback(member.kill)
            member.start()
        kafka = undo.enter_context(LocalKafka(progress=display.tell))
        environ = {
            **outside.environ(),
            BROKER_VARIABLE: kafka.bootstrap,
            "ONCEFLOW_COORDINATOR": coordinator,
        }
        wanted = Casting(plan.workers, plan.partitions, plan.breakage)
        cast = cast_of(wanted, members, work, environ)
        for process in cast.every:
            undo.callback(process.kill)
        job = _Job(plan, ClientConfig(kafka.bootstrap), display, cast, outside)
        ordered = in_publication_order(flights, plan.seed)
        outcome = asyncio.run(job.run(directory, ordered, truth))
        if outcome.verified:
            kept.pop_all()
            undo.callback(shutil.rmtree, work, ignore_errors=True)
        return outcome


@dataclass(frozen=True, slots=True)
class _Outside:
    """Places of the sinks: a directory, and a schema in PostgreSQL, if there is a server."""

    directory: Path
    place: PostgresPlace | None

    def environ(self) -> dict[str, str]:
        """Variables with which the workers find these places."""
        place = {} if self.place is None else self.place.environ()
        return {**place, "ONCEFLOW_DEMO_SINKS": str(self.directory)}

    def make(self, undo: ExitStack, display: Display) -> None:
        """Create both; ``undo`` removes what is not in the run's directory."""
        self.directory.mkdir()
        if self.place is not None:
            self.place.make()
            undo.callback(self.place.remove, display.tell)


class _Job:
    def __init__(
        self, plan: Plan, config: ClientConfig, display: Display, cast: Cast, outside: _Outside
    ) -> None:
        self._plan = plan
        self._config = config
        self._display = display
        self._cast = cast
        self._outside = outside
        self._admin = Admin(config)
        self._watch = Watch(config, self._admin)
        self._former = Watch(config, self._admin, FORMER_ID)
        self._course = Course(cast, self._former, self._watch, display)

    async def run(self, directory: Path, flights: list[FlightRow], truth: Truth) -> RunResult:
        """Do everything between the start of Kafka and the result."""
        try:
            last_hour = max(flight.hour for flight in flights)
            weather = [seen for seen in read_weather(directory) if seen.hour <= last_hour]
            await self._prepare(weather)
            began_s = time.monotonic()
            tables = await self._process(flights)
            seconds = time.monotonic() - began_s
            for process in (self._cast.workers, *self._cast.members):
                await off_loop(process.stop)
            if self._plan.breakage is Breakage.STALE:
                await write_stale_rows(self._config)
            self._display.tell("comparing every report, window and total with the expected results")
            outside = self._outside
            findings = await off_loop(
                lambda: verify(self._config, truth, outside.directory, outside.place)
            )
        finally:
            self._admin.close()
            for watch in (self._former, self._watch):
                await off_loop(watch.close)
        kills = self._watch.kills
        outcome = RunResult(
            findings=findings,
            flights=len(flights),
            kills=len(kills),
            survived=self._watch.survived,
            commits=self._course.commits,
            processing_s=seconds,
            recoveries_s=tuple(kill.recovery_s or 0.0 for kill in kills),
            tables=tables,
        )
        self._tell_outcome(outcome, truth, directory)
        return outcome

    async def _prepare(self, weather: list[WeatherRow]) -> None:
        """Make the topics, and move the weather into the GlobalTable before the first flight.

        Raises:
            ConfigError: the topics exist, on a Kafka that is not ours.
        """
        present = await self._admin.topics([WEATHER, FLIGHTS, REPORTS, WINDOWS])
        if present:
            raise ConfigError(
                f"The demo's topics ({', '.join(present)}) already exist at "
                f"{self._config.bootstrap_servers}. Nothing was changed. The demo counts the "
                "records in these topics, so it has to create them itself. Unset "
                f"{BROKER_VARIABLE} to use a temporary broker, or, if you no longer need them, "
                f"delete these topics and the topics of the applications {FORMER_ID} and {APP_ID}."
            )
        await make_topics(self._admin)
        self._display.tell(
            f"loading {len(weather):,} hourly weather observations into a global table"
        )
        self._cast.former.start()
        await publish_weather(self._config, weather)
        await self._course.until(lambda: self._former.is_done(WEATHER))
        await self._admin.delete_records(await self._admin.end_offsets(partitions_of(WEATHER)))
        self._display.tell("deleted the weather from its topic, as retention would")

    async def _process(self, flights: list[FlightRow]) -> dict[str, list[str]]:
        """Publish and process all flights, with kills; returns the result of `Changes.version`."""
        plan, course = self._plan, self._course
        self._display.tell(f"publishing flights; worker kills planned: {plan.kills}")
        changes = Changes(self._config, course, plan.kills)
        part = max(len(flights) // _FORMER_PART, min(len(flights) // 2, _FORMER_FLIGHTS_MIN))
        tables = await changes.version(flights[:part])
        self._display.tell(f"running onceflow worker --processes {plan.workers}")
        if plan.partitions > PARTITIONS:
            await changes.partitions(flights[part:], plan.partitions)
        else:
            publishing = publish_flights(self._config, flights[part:])
            await asyncio.gather(publishing, course.start(plan.kills, len(flights)))
        while course.kills < plan.kills:
            await course.kill(course.kills % plan.workers)
        await course.until_all_is_read()
        return tables

    def _tell_outcome(self, outcome: RunResult, truth: Truth, directory: Path) -> None:
        for example in outcome.findings.examples:
            self._display.tell(example)
        recoveries = ", ".join(f"{each:.1f} s" for each in outcome.recoveries_s)
        self._display.figures(
            {
                "flights": f"{outcome.flights:,} in {outcome.processing_s:.1f} s, "
                f"{outcome.flights / outcome.processing_s:,.0f} per second overall, up to "
                f"{self._watch.most_per_s:,.0f} between kills",
                "commits": f"{outcome.commits:,} transactions",
                "kills survived": f"{outcome.survived} of {outcome.kills}",
                "recovery times": recoveries or "none",
                "about the rate": "each flight passes through four agents into tables, a database "
                "and files; the rates in the README are for one agent, per CPU-second",
                **{f"{kind} tables": ", ".join(names) for kind, names in outcome.tables.items()},
                "compared": f"{outcome.findings.rows:,} windows and totals, "
                f"{outcome.flights:,} reports",
                **(highlights(truth, directory) if outcome.verified else {}),
            }
        )


def highlights(truth: Truth, directory: Path) -> dict[str, str]:
    """Return some facts about the year, once the results are verified."""
    minutes: dict[str, list[int]] = {}
    for weather, delay in truth.reports.values():
        if delay is not None:
            minutes.setdefault(weather, []).append(delay)
    sky = max(minutes, key=lambda weather: sum(minutes[weather]) / len(minutes[weather]))
    carriers: dict[str, list[int]] = {}
    for (route, _), (departures, delay, _longest) in truth.hourly.items():
        total = carriers.setdefault(route.partition("-")[2], [0, 0])
        total[0] += departures
        total[1] += delay
    late = max(carriers, key=lambda carrier: carriers[carrier][1] / carriers[carrier][0])
    furthest = max(truth.aircraft, key=lambda each: truth.aircraft[each][1])
    tail = furthest.partition(" ")[2]
    plane = read_planes(directory).get(tail)
    model = f" ({plane.manufacturer} {plane.model})" if plane else ""
    airline = read_airlines(directory)[late]
    return {
        "worst weather": f"{sky}, {sum(minutes[sky]) / len(minutes[sky]):.1f} min mean delay",
        "worst airline": f"{airline}, {carriers[late][1] / carriers[late][0]:.1f} min mean delay",
        "furthest flown": f"{tail}{model}, {truth.aircraft[furthest][1]:,} miles",
    }
