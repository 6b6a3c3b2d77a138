"""Simulates the application once: feeds the input, injects faults and collects the results.

The input is fed in groups of records, called steps. Each step is committed before the
next step begins. So the order of records can differ between simulated runs only within a
step.

Some runs test whether the results depend on the application's Python variables. These
runs reset the variables between steps, when no record is in flight.
"""

from __future__ import annotations

import asyncio
import traceback
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, cast

from onceflow.decisions.commit.crash_points import CrashPoint
from onceflow.decisions.event_time.end_of_input import WorkerExitCondition
from onceflow.engine.context.run_mode import SIMULATE_COMMAND, SIMULATE_COMMAND_ORDER
from onceflow.engine.runtime.runtime import EngineRuntime, get_runtime
from onceflow.engine.runtime.topology_description import describe_topology
from onceflow.errors import OnceflowError
from onceflow.observe.diagnostics import DiagnosticReporter
from onceflow.observe.logs import strip_library_frames
from onceflow.operate.simulation.app_variable_reset import (
    VariableChangeTracer,
    VariableSnapshot,
    get_agent_frames,
    snapshot_variables,
)
from onceflow.operate.simulation.duplicate_http_calls import HttpCallRecorder
from onceflow.operate.simulation.http_stub import HttpStub
from onceflow.operate.simulation.nondeterminism_probes import NondeterminismCallPatcher
from onceflow.operate.simulation.per_worker_app_import import (
    AppModuleIsolator,
    SimulatedAppFactory,
    allow_duplicate_metrics,
)
from onceflow.operate.simulation.report import build_diagnostic_finding
from onceflow.operate.simulation.result_collection import RunResultCollector, is_order_independent
from onceflow.operate.simulation.sandbox_messages import (
    InputRecord,
    NondeterminismCause,
    OperationOrigin,
    Run,
    RunSchedule,
    SandboxTaskOutcome,
)
from onceflow.operate.simulation.source_line_attribution import OperationOriginTracker
from onceflow.simulation.faults import Fault, FaultKind, inject_faults
from onceflow.simulation.scheduler import START_WALL_S
from onceflow.simulation.simulation import Simulation
from onceflow.simulation.worker import SimulatedWorker, WorkerExit, WorkerUnavailable

_SINGLE_STEPS: Final = 2
"""How many records at the start of the simulated input are fed and committed one by one.

Even a tiny input therefore takes several commits.
"""

_BULK_STEPS: Final = 5
_FAULTS_PER_RUN: Final = 3

_FAULT_KINDS: Final = (
    *[FaultKind.KILL] * 4,
    *[FaultKind.STOP] * 2,
    FaultKind.LOST_DISK,
    FaultKind.PAUSE,
    FaultKind.COMMIT_RESPONSE_LOST,
)
_FAULT_POINTS: Final = (
    CrashPoint.AFTER_PRODUCE,
    CrashPoint.BEFORE_COMMIT,
    CrashPoint.AFTER_COMMIT,
    CrashPoint.AFTER_APPLY,
)
_FAULT_DURATIONS_S: Final = (0.2, 0.2, 0.2, 1.0, 12.0)
"""The possible durations of a simulated fault.

The longest one exceeds the consumer's session timeout, and so causes a rebalance.
"""

_STALL_S: Final = 1.0
"""The simulation feeds more input if the application makes no progress for this long.

The application may need later input before it can finish the pending records.
"""

_STAGGER_S: Final = (0.0, 0.03, 0.25)
_START_S_MAX: Final = 120.0
_FINISH_S_MAX: Final = 3_600.0
_FINISH_ATTEMPTS: Final = 5


class SimulationScenario:
    """Runs the application once, and records its observations in a `SandboxTaskOutcome`."""

    def __init__(
        self,
        app_path: str,
        run: Run,
        simulation: Simulation,
        origins: OperationOriginTracker,
        outcome: SandboxTaskOutcome,
    ) -> None:
        self._run = run
        self._simulation = simulation
        self._origins = origins
        self._outcome = outcome
        self._random = simulation.scheduler.get_random("scenario")
        self._calls = HttpCallRecorder(run.workload.responses, origins, run.seed)
        patches = HttpStub(self._calls.create_responder).get_module_patches()
        patches["prometheus_client.registry"] = allow_duplicate_metrics
        self._modules = AppModuleIsolator(origins.code, patches)
        self._app_factory = SimulatedAppFactory(app_path, simulation.scheduler, self._modules)
        self._results = RunResultCollector(simulation.kafka, origins.sources)
        self._variables: list[VariableSnapshot] = []
        self._changed: dict[str, None] = {}
        self._topics = set[str]()
        self._diagnostics: list[DiagnosticReporter] = []
        self._runtime: EngineRuntime
        simulation.scheduler.now = run.workload.start_s - START_WALL_S

    def run(self) -> None:
        """Simulate the application once, and store the observations in the outcome.

        Call this from the main thread of the simulation.
        """
        simulation, run = self._simulation, self._run
        probes = NondeterminismCallPatcher(run, self._origins)
        probes.install()
        simulation.kafka.on_commit.append(
            lambda _: self._outcome.commit_times.append(simulation.scheduler.now)
        )
        self._start_workers()
        tracer = self._watch_variables()
        steps = split_into_steps(run.workload.records)
        if run.schedule in (RunSchedule.LIVE, RunSchedule.BACKLOG):
            self._feed_live_or_as_backlog()
            steps = []
        faulty: Sequence[int] = ()
        if run.schedule is RunSchedule.FAULTS:
            faulty = self._random.sample(range(len(steps)), min(_FAULTS_PER_RUN, len(steps)))
            self._calls.on_first_call = self._kill_requesting_worker
        for number, records in enumerate(steps):
            self._origins.step = number
            self._process_input_step(records, [self._draw_fault()] if number in faulty else [])
        self._origins.step = len(steps)
        self._drain_remaining_input()
        changes = {
            name: [tracer.found.get(name, OperationOrigin(None))]
            for name in [*self._changed, *tracer.found]
        }
        self._outcome.suspects = {NondeterminismCause.VARIABLE: changes, **probes.reads}
        self._store_results_in_outcome()

    def _feed_live_or_as_backlog(self) -> None:
        is_live, [worker] = self._run.schedule is RunSchedule.LIVE, self._simulation.workers
        if not is_live:
            worker.pause()
        for record in self._run.workload.records:
            self._append_record(record)
            if is_live:
                self._wait_for_commits()
        worker.resume()
        self._wait_for_commits()

    def _start_workers(self) -> None:
        simulation, run = self._simulation, self._run
        compares_order = run.schedule in (RunSchedule.LIVE, RunSchedule.BACKLOG)
        mode = SIMULATE_COMMAND_ORDER if compares_order else SIMULATE_COMMAND
        for _ in range(run.workload.workers if run.schedule is RunSchedule.FAULTS else 1):
            worker = simulation.add_worker(self._create_app, mode=mode)
            worker.on_exit.append(self._abort_on_unexpected_exit)
            worker.start()
        if not simulation.wait_until(self._are_all_workers_running, _START_S_MAX):
            raise OnceflowError(
                f"The application did not start within {_START_S_MAX:.0f} s of simulated time. "
                "Check for startup code that waits for an external system."
            )
        simulation.sleep(_STALL_S / 2)

    def _create_app(self) -> Any:
        app = self._app_factory.create_app()
        self._runtime, kafka = get_runtime(app), self._simulation.kafka
        context = self._runtime.context
        self._diagnostics.append(context.diagnostics)
        self._runtime.failures.dead_letters.on_given_up = self._results.record_failure
        if not kafka.topics():
            topics = {each.name: each for each in describe_topology(self._runtime).topics}
            for name in dict.fromkeys(record.topic for record in self._run.workload.records):
                like = (
                    topics.get(name) or topics[context.topology.find_patterns(name)[0].placeholder]
                )
                kafka.create_topic(name, like.partitions, like.config)
        return app

    def _are_all_workers_running(self, workers: Sequence[SimulatedWorker] = ()) -> bool:
        """Return whether all workers are running, and every partition has an owner."""
        workers = workers or self._simulation.workers
        runtimes = [w.runtime for w in workers if w.runtime and w.runtime.inbox.is_running]
        claimed = {p for each in runtimes for p in each.inbox.machine.committed_offsets}
        self._topics.update(partition.topic for partition in claimed)
        for each in runtimes:
            self._results.exclude_own_topics(each)
        is_complete = len(runtimes) == len(workers) and bool(claimed)
        return is_complete and all(
            each.context.topology.subscribed_partitions <= claimed for each in runtimes
        )

    def _abort_on_unexpected_exit(self, ended: WorkerExit) -> None:
        """Abort the simulated run if a worker exited without being stopped or killed.

        No injected fault makes a worker exit by itself.
        """
        if ended.was_requested:
            return
        error = ended.error
        if not isinstance(error, OnceflowError):
            text = strip_library_frames("".join(traceback.format_exception(error)))
            error = OnceflowError(f"A worker exited with code {ended.code}:\n{text}")
        refusals = [e for each in self._diagnostics for e in each.found if each.is_error(e)]
        self._outcome.findings += map(build_diagnostic_finding, dict.fromkeys(refusals))
        self._simulation.scheduler.abort(error)

    def _watch_variables(self) -> VariableChangeTracer:
        """Return a tracer that finds where the application changes its variables.

        What else happens depends on the kind of run:

        - In every reference run (one worker, no faults), this method takes a snapshot of the
          application's variables.
        - Some reference runs test whether the results depend on variables. In those runs, this
          method also starts the tracer. In all other runs, the tracer does nothing.
        """
        run, worker, code = self._run, self._simulation.workers[0], self._origins.code
        # Only a reference run (one worker, no faults) takes a snapshot.
        if run.schedule is not RunSchedule.REFERENCE:
            return VariableChangeTracer([], self._origins)

        async def snapshot_and_trace_variables(app: Any) -> VariableChangeTracer:
            self._variables = snapshot_variables(
                app, self._modules.get_app_modules().values(), code
            )
            if run.cause is NondeterminismCause.VARIABLE:
                self._variables = [each for each in self._variables if each.name in run.suspects]
            tracer = VariableChangeTracer(self._variables, self._origins)
            if run.cause is NondeterminismCause.VARIABLE:
                tracer.start(
                    f for agent in app.agents.values() for f in get_agent_frames(agent, code)
                )
            return tracer

        return worker.call(snapshot_and_trace_variables, _START_S_MAX)

    def _draw_fault(self) -> Fault:
        draw = self._random.choice
        worker = self._random.randrange(len(self._simulation.workers))
        kind, point = draw(_FAULT_KINDS), draw(_FAULT_POINTS).value
        duration_s = 0.0 if kind is FaultKind.COMMIT_RESPONSE_LOST else draw(_FAULT_DURATIONS_S)
        return Fault(kind, 0.0, worker, duration_s, point)

    def _kill_requesting_worker(self) -> None:
        """Kill the worker that has just sent an HTTP request, to make it reprocess the record.

        The simulation can then check the repeated request.
        """
        scheduler = self._simulation.scheduler
        process = scheduler.current

        def kill_worker_process() -> None:
            scheduler.count_path(f"fault.{FaultKind.KILL}")
            process.kill()

        process.call_later(0.0, kill_worker_process)

    def _process_input_step(self, records: Sequence[InputRecord], faults: Sequence[Fault]) -> None:
        simulation = self._simulation
        by_topic: dict[str, list[InputRecord]] = defaultdict(list)
        if self._run.schedule is RunSchedule.STAGGERED:
            for record in records:
                by_topic[record.topic].append(record)
            self._append_records_with_pauses([*by_topic.values()])
        else:
            for record in records:
                self._append_record(record)
        if faults:
            inject_faults(simulation, faults)
            simulation.wait_until(self._are_all_workers_running, _START_S_MAX)
        self._wait_for_commits()
        self._results.collect(
            self._runtime, self._app_factory.databases.values(), self._origins.step
        )
        for variable in self._variables:
            if variable.name not in self._changed and variable.has_changed():
                self._changed[variable.name] = None
            if self._run.cause is NondeterminismCause.VARIABLE:
                variable.reset()

    def _append_records_with_pauses(self, topics: list[list[InputRecord]]) -> None:
        """Append the input records one topic at a time, with random pauses between records.

        The topics are shuffled, but the order within each topic is kept.
        """
        self._random.shuffle(topics)
        for records in topics:
            pauses = self._random.choices(range(len(records)), k=len(_STAGGER_S))
            for index, record in enumerate(records):
                self._append_record(record)
                if index in pauses:
                    self._simulation.sleep(self._random.choice(_STAGGER_S))

    def _append_record(self, record: InputRecord) -> None:
        partition, offset = self._simulation.kafka.append(
            record.topic,
            record.key,
            record.value,
            partition=0 if record.key is None else None,  # as `onceflow try` does
            timestamp_ms=record.timestamp_ms,
            headers=record.headers or None,
        )
        self._origins.sources[record.topic, partition, offset] = record.source

    def _wait_for_commits(self) -> None:
        """Wait until all records are committed, or the lag has stopped changing."""
        kafka = self._simulation.kafka
        self._topics.update(self._runtime.context.topology.partition_counts)
        lag = partial(kafka.lag, str(self._runtime.app.conf.id), self._topics)
        for _ in range(int(_START_S_MAX / _STALL_S)):
            before = lag()
            if self._simulation.wait_until(lambda: lag() == 0, _STALL_S) or lag() == before:
                return

    def _drain_remaining_input(self) -> None:
        """Let one worker process the remaining records and close all windows."""
        last, *others = self._simulation.workers
        self._calls.on_first_call = None
        for worker in others:
            worker.start()  # cancels a pending restart
            worker.restart_s = None
            worker.stop()
        # A worker waits only for the sink rows of its own partitions.
        self._simulation.wait_until(partial(self._are_all_workers_running, [last]), _START_S_MAX)
        for _ in range(_FINISH_ATTEMPTS):
            self._simulation.wait_until(lambda: last.app is not None, _START_S_MAX)
            with suppress(WorkerUnavailable):
                last.call(_run_app_to_end_of_input, _FINISH_S_MAX)
                self._runtime = cast("EngineRuntime", last.runtime)
                return
        raise OnceflowError("The application did not reach the end of its input.")

    def _store_results_in_outcome(self) -> None:
        outcome, results, runtime = self._outcome, self._results, self._runtime
        results.collect(runtime, self._app_factory.databases.values(), self._origins.step)
        results.collect_tables(runtime)
        outcome.results, outcome.dead_letters = dict(results.results), results.errors
        outcome.failed_topics = results.list_failed_topics(
            runtime, {each.topic for each in self._run.workload.records}
        )
        outcome.diagnostics = [*runtime.context.diagnostics.found]
        outcome.findings += self._calls.findings.values()
        outcome.unanswered = [*self._calls.unanswered.values()]
        outcome.is_order_independent = is_order_independent(runtime)
        outcome.declares_order = any(runtime.graph.order.agents.values())
        paths = self._simulation.scheduler.paths
        outcome.faults = {k.value: paths[f"fault.{k}"] for k in FaultKind if paths[f"fault.{k}"]}


def split_into_steps(records: Sequence[InputRecord]) -> list[Sequence[InputRecord]]:
    """Split a simulation's input into steps: groups of records that are fed together.

    The first `_SINGLE_STEPS` records each get their own step, so that even a tiny input takes
    several commits. The remaining records are spread over at most `_BULK_STEPS` steps.
    """
    rest = records[_SINGLE_STEPS:]
    size = max(1, -(-len(rest) // _BULK_STEPS))
    bulk = [rest[start : start + size] for start in range(0, len(rest), size)]
    return [*([each] for each in records[:_SINGLE_STEPS]), *bulk]


async def _run_app_to_end_of_input(app: Any) -> None:
    runtime = get_runtime(app)
    while not runtime.inbox.is_running:  # noqa: ASYNC110 - a restarted worker has no event for it
        await asyncio.sleep(0.1)
    runtime.bounded_run.until = WorkerExitCondition.CLOSED
    await runtime.bounded_run.run_to_end()
