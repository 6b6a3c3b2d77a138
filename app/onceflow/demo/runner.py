"""Runs the whole demo, from starting Kafka to verifying the results.

The demo has these steps:

1. A local Kafka is started, and the weather data is published.
2. Version 1 of the application loads all weather data into a GlobalTable. A stream-table join needs
   this data before the first flight arrives.
3. The weather data is deleted from its topic. Version 2 can now get the data only by copying the
   table.
4. Flights are published. Meanwhile the application is upgraded to version 2, and then runs with two
   workers and gets more partitions (`upgrade_and_rescale`).
5. When everything is committed, the workers stop. The Kafka topics, the statistics table and the
   report files are compared with the expected results.

During step 4, workers are killed with SIGKILL and restarted. One kill hits version 2 during the
cutover. Another kill comes between a sink's prepare and the Kafka commit. That kill also hits one
of the three coordinator nodes, which log in-doubt transactions.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import tempfile
import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from pathlib import Path

from onceflow.demo.child_processes import (
    DemoProcesses,
    DemoProcessOptions,
    create_coordinator_nodes,
    create_demo_processes,
)
from onceflow.demo.expected_results import ExpectedResults, compute_expected_results
from onceflow.demo.fault_injection import InjectedFault, write_stale_rows
from onceflow.demo.input_producer import (
    FlightRow,
    WeatherRow,
    create_demo_topics,
    find_data_directory,
    publish_flights,
    publish_weather,
    read_airlines,
    read_flights,
    read_planes,
    read_weather,
    sort_for_publishing,
)
from onceflow.demo.postgres_schema import DemoPostgresSchema, choose_statistics_database
from onceflow.demo.progress_display import ProgressDisplay, ProgressMonitor
from onceflow.demo.result_verification import VerificationResult, verify_results
from onceflow.demo.topic_and_table_names import (
    APP_ID,
    FLIGHTS,
    OLD_APP_ID,
    PARTITIONS,
    POSTGRES_VARIABLE,
    REPORTS,
    WEATHER,
    WINDOWS,
    list_partitions,
)
from onceflow.demo.upgrade_and_rescale import UpgradeAndRescaleDriver
from onceflow.demo.worker_kill_controller import WorkerKillController, run_in_thread
from onceflow.errors import ConfigError
from onceflow.kafka.admin import KafkaAdmin
from onceflow.kafka.configuration import ClientConfig
from onceflow.localkafka import LocalKafka
from onceflow.settings import BROKER_VARIABLE

QUICK_FLIGHTS = 27_004
"""The number of flights in a quick run: all flights of January."""

_OLD_VERSION_DIVISOR = 32
"""The demo publishes 1/N of its flights before its upgrade is complete. This value is N."""

_OLD_VERSION_FLIGHTS_MIN = 1_200
"""The minimum number of flights that the demo publishes before its blue/green upgrade ends.

The minimum ensures that the old version closes some windows, even in a short run. However, the demo
never publishes more than half of all flights before the upgrade ends.
"""


@dataclass(frozen=True, slots=True)
class DemoRunOptions:
    """The options of a demo run.

    Fields:
        flights: The number of flights to take from the start of the file, or None for all flights.
        kills: The number of times that a worker is killed.
        workers: The number of worker processes.
        breakage: The fault to inject, or None.
        seed: The seed of the random delays that put the flights out of order.
        partitions: The partition count after the rescale.
    """

    flights: int | None = None
    kills: int = 4
    workers: int = 2
    breakage: InjectedFault | None = None
    seed: int = 2013
    partitions: int = 8

    def to_quick_plan(self) -> DemoRunOptions:
        """Return the options for a quick run: fewer flights and kills, and no rescale.

        The rescale is kept if the injected fault needs it.
        """
        flights = min(self.flights or QUICK_FLIGHTS, QUICK_FLIGHTS)
        partitions = self.partitions if self.breakage is InjectedFault.MISPLACE else PARTITIONS
        return replace(self, flights=flights, kills=min(self.kills, 2), partitions=partitions)


@dataclass(frozen=True, slots=True)
class DemoRunResult:
    """The outcome of a demo run.

    Fields:
        findings: The differences from the expected results.
        flights: The number of flights processed.
        kills: The number of times that a worker was killed.
        survived: The number of kills after which processing resumed.
        commits: The number of committed transactions.
        processing_s: The time from the first flight to the last commit.
        recoveries_s: The recovery time after each kill.
        tables: Maps "carried" to the tables that the upgrade copied, and "rebuilt" to the tables
            that it recomputed.
    """

    findings: VerificationResult
    flights: int
    kills: int
    survived: int
    commits: int
    processing_s: float
    recoveries_s: tuple[float, ...]
    tables: Mapping[str, list[str]] = field(default_factory=dict[str, list[str]])

    @property
    def verified(self) -> bool:
        """Whether all results are correct, and processing resumed after every worker kill."""
        return self.findings.is_clean and self.survived == self.kills

    def format_verdict(self) -> str:
        """Return the VERIFIED or FAILED line that is printed at the end of a run."""
        found = self.findings
        return (
            f"{'VERIFIED' if self.verified else 'FAILED'} lost={found.lost} "
            f"doubled={found.doubled} wrong={found.wrong} flights={self.flights} "
            f"results={found.rows} kills={self.kills}"
        )


def run_demo(plan: DemoRunOptions) -> DemoRunResult:
    """Run the demo, showing its progress on standard error.

    Raises:
        ConfigError: Java, Maven or the data is missing. The message says how to install it.
        Unreachable: Kafka or the workers are stalled.
        DemoProcessExited: A worker exited without being killed.
    """
    directory = find_data_directory()
    found = choose_statistics_database(os.environ.get(POSTGRES_VARIABLE))
    with ProgressDisplay() as display, ExitStack() as cleanup:
        display.report(f"writing the hourly statistics to {found.why}")
        display.report("reading the flights, and computing the expected results with DuckDB")
        background = cleanup.enter_context(ThreadPoolExecutor(1))  # while Kafka starts
        data = background.submit(_read_input_and_expected_results, directory, plan)
        work = Path(tempfile.mkdtemp(prefix="onceflow-demo-"))
        keep_logs = cleanup.enter_context(ExitStack())
        keep_logs.callback(display.report, f"the workers' logs and state are kept in {work}")
        sinks = _SinkTargets(work / "sinks", found.place)
        sinks.create(cleanup, display)
        members, coordinator = create_coordinator_nodes(work)
        display.report(
            "starting a coordinator cluster of three nodes, which logs in-doubt transactions"
        )
        for member in members:
            cleanup.callback(member.kill)
            member.start()
        kafka = cleanup.enter_context(LocalKafka(progress=display.report))
        environ = {
            **sinks.environ(),
            BROKER_VARIABLE: kafka.bootstrap,
            "ONCEFLOW_COORDINATOR": coordinator,
        }
        options = DemoProcessOptions(plan.workers, plan.partitions, plan.breakage)
        processes = create_demo_processes(options, members, work, environ)
        for process in processes.all_processes:
            cleanup.callback(process.close)
        processes.former.preload()
        flights, expected = data.result()
        display.flights = len(flights)
        job = _DemoRun(plan, ClientConfig(kafka.bootstrap), display, processes, sinks)
        outcome = asyncio.run(job.run(directory, flights, expected))
        if outcome.verified:
            keep_logs.pop_all()
            cleanup.callback(shutil.rmtree, work, ignore_errors=True)
        return outcome


def _read_input_and_expected_results(
    directory: Path, plan: DemoRunOptions
) -> tuple[list[FlightRow], ExpectedResults]:
    """Return the flights in the order of publishing, and the results expected for them.

    This call does blocking I/O.
    """
    flights = sort_for_publishing(read_flights(directory, plan.flights), plan.seed)
    return flights, compute_expected_results(directory, len(flights))


@dataclass(frozen=True, slots=True)
class _SinkTargets:
    """Where the demo's sinks write: a directory and, optionally, a PostgreSQL schema."""

    directory: Path
    place: DemoPostgresSchema | None

    def environ(self) -> dict[str, str]:
        """Return the environment variables that give workers the sinks' directory and schema."""
        place = {} if self.place is None else self.place.environ()
        return {**place, "ONCEFLOW_DEMO_SINKS": str(self.directory)}

    def create(self, cleanup: ExitStack, display: ProgressDisplay) -> None:
        """Create the sinks' output directory and, if the demo uses PostgreSQL, their schema.

        The schema is removed when ``cleanup`` is closed.
        """
        self.directory.mkdir()
        if self.place is not None:
            self.place.create()
            cleanup.callback(self.place.remove, display.report)


class _DemoRun:
    def __init__(
        self,
        plan: DemoRunOptions,
        config: ClientConfig,
        display: ProgressDisplay,
        processes: DemoProcesses,
        sinks: _SinkTargets,
    ) -> None:
        self._plan = plan
        self._config = config
        self._display = display
        self._processes = processes
        self._sinks = sinks
        self._admin = KafkaAdmin(config)
        self._monitor = ProgressMonitor(config, self._admin)
        self._old_monitor = ProgressMonitor(config, self._admin, OLD_APP_ID)
        self._controller = WorkerKillController(
            processes, self._old_monitor, self._monitor, display
        )

    async def run(
        self, directory: Path, flights: list[FlightRow], expected: ExpectedResults
    ) -> DemoRunResult:
        """Load the weather, process the flights, and verify the results."""
        try:
            last_hour = max(flight.hour for flight in flights)
            weather = [seen for seen in read_weather(directory) if seen.hour <= last_hour]
            await self._load_weather(weather)
            began_s = time.monotonic()
            tables = await self._process_flights(flights)
            seconds = time.monotonic() - began_s
            await run_in_thread(self._processes.workers.stop)
            await asyncio.gather(*(run_in_thread(each.stop) for each in self._processes.members))
            if self._plan.breakage is InjectedFault.STALE:
                await write_stale_rows(self._config)
            self._display.report(
                "comparing every report, window and total with the expected results"
            )
            sinks = self._sinks
            findings = await run_in_thread(
                lambda: verify_results(self._config, expected, sinks.directory, sinks.place)
            )
        finally:
            self._admin.close()
            for monitor in (self._old_monitor, self._monitor):
                await run_in_thread(monitor.close)
        kills = self._monitor.kills
        outcome = DemoRunResult(
            findings=findings,
            flights=len(flights),
            kills=len(kills),
            survived=self._monitor.survived,
            commits=self._controller.commits,
            processing_s=seconds,
            recoveries_s=tuple(kill.recovery_s or 0.0 for kill in kills),
            tables=tables,
        )
        self._report_outcome(outcome, expected, directory)
        return outcome

    async def _load_weather(self, weather: list[WeatherRow]) -> None:
        """Create the topics, start the first worker, and load the weather into its GlobalTable.

        The weather records are then deleted from their input topic, as retention would do
        eventually. The table keeps the weather.

        Raises:
            ConfigError: The topics already exist on a broker that the user supplied.
        """
        present = await self._admin.describe_topics([WEATHER, FLIGHTS, REPORTS, WINDOWS])
        if present:
            raise ConfigError(
                f"The demo's topics ({', '.join(present)}) already exist at "
                f"{self._config.bootstrap_servers}. Nothing was changed. The demo counts the "
                "records in these topics, so it has to create them itself. Unset "
                f"{BROKER_VARIABLE} to use a temporary broker, or, if you no longer need them, "
                f"delete these topics and the topics of the applications {OLD_APP_ID} and {APP_ID}."
            )
        await create_demo_topics(self._admin)
        self._display.report(
            f"loading {len(weather):,} hourly weather observations into a global table"
        )
        self._processes.former.start()
        await publish_weather(self._config, weather)
        self._processes.heir.preload()
        await self._controller.wait_until(lambda: self._old_monitor.is_done(WEATHER))
        await self._admin.delete_records(
            await self._admin.fetch_end_offsets(list_partitions(WEATHER))
        )
        self._display.report("deleted the weather from its topic, as retention would")

    async def _process_flights(self, flights: list[FlightRow]) -> dict[str, list[str]]:
        """Publish and process all flights, while upgrading, rescaling and killing workers.

        Return the names of the tables that the upgrade copied ("carried") and recomputed
        ("rebuilt").
        """
        plan, controller = self._plan, self._controller
        self._display.report(f"publishing flights; worker kills planned: {plan.kills}")
        changes = UpgradeAndRescaleDriver(self._config, controller, plan.kills)
        upgrade_flights = max(
            len(flights) // _OLD_VERSION_DIVISOR, min(len(flights) // 2, _OLD_VERSION_FLIGHTS_MIN)
        )
        tables = await changes.upgrade(flights[:upgrade_flights])
        is_rescaled = plan.partitions > PARTITIONS
        (self._processes.rescale if is_rescaled else self._processes.workers).preload()
        await changes.finish_upgrade()
        self._display.report(f"running onceflow worker --processes {plan.workers}")
        if is_rescaled:
            await changes.rescale(flights[upgrade_flights:], plan.partitions)
        else:
            publishing = publish_flights(self._config, flights[upgrade_flights:])
            await asyncio.gather(publishing, controller.start_workers(plan.kills, len(flights)))
        while controller.kills < plan.kills:
            await controller.kill_worker(controller.kills % plan.workers)
        await controller.wait_until_drained(len(flights))
        return tables

    def _report_outcome(
        self, outcome: DemoRunResult, expected: ExpectedResults, directory: Path
    ) -> None:
        for example in outcome.findings.examples:
            self._display.report(example)
        recoveries = ", ".join(f"{each:.1f} s" for each in outcome.recoveries_s)
        self._display.print_summary(
            {
                "flights": f"{outcome.flights:,} in {outcome.processing_s:.1f} s, "
                f"{outcome.flights / outcome.processing_s:,.0f} per second overall, up to "
                f"{self._monitor.most_per_s:,.0f} between kills",
                "commits": f"{outcome.commits:,} transactions",
                "kills survived": f"{outcome.survived} of {outcome.kills}",
                "recovery times": recoveries or "none",
                "about the rate": "each flight passes through four agents into tables, a database "
                "and files; the rates in the README are for one agent, per CPU-second",
                **{f"{kind} tables": ", ".join(names) for kind, names in outcome.tables.items()},
                "compared": f"{outcome.findings.rows:,} windows and totals, "
                f"{outcome.flights:,} reports",
                **(compute_flight_highlights(expected, directory) if outcome.verified else {}),
            }
        )


def compute_flight_highlights(expected: ExpectedResults, directory: Path) -> dict[str, str]:
    """Return three facts for the demo's final summary, as a dict from label to text.

    - The weather condition with the longest mean delay.
    - The airline with the longest mean delay.
    - The aircraft that flew the most miles.
    """
    minutes: dict[str, list[int]] = {}
    for weather, delay in expected.reports.values():
        if delay is not None:
            minutes.setdefault(weather, []).append(delay)
    sky = max(minutes, key=lambda weather: sum(minutes[weather]) / len(minutes[weather]))
    carriers: dict[str, list[int]] = {}
    for (route, _), (departures, delay, _longest) in expected.hourly.items():
        total = carriers.setdefault(route.partition("-")[2], [0, 0])
        total[0] += departures
        total[1] += delay
    late = max(carriers, key=lambda carrier: carriers[carrier][1] / carriers[carrier][0])
    furthest = max(expected.aircraft, key=lambda each: expected.aircraft[each][1])
    tail = furthest.partition(" ")[2]
    plane = read_planes(directory).get(tail)
    model = f" ({plane.manufacturer} {plane.model})" if plane else ""
    airline = read_airlines(directory)[late]
    return {
        "worst weather": f"{sky}, {sum(minutes[sky]) / len(minutes[sky]):.1f} min mean delay",
        "worst airline": f"{airline}, {carriers[late][1] / carriers[late][0]:.1f} min mean delay",
        "furthest flown": f"{tail}{model}, {expected.aircraft[furthest][1]:,} miles",
    }
