"""Runs a plan in a simulation, and reports every difference from the oracle."""

from __future__ import annotations

import logging
import re
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import replace
from functools import partial

from onceflow.engine.failures.store_failures import REBUILDS_MAX
from onceflow.errors import StorageFailed, TaskCorrupted, Unreachable
from onceflow.observe.diagnostic_kinds import DiagnosticKind, Severity
from onceflow.observe.logs import StructuredLogMessage
from onceflow.simulation.faults import FaultKind, inject_faults
from onceflow.simulation.kafka import CommittedTransaction
from onceflow.simulation.simulation import GuaranteeViolation, Simulation
from onceflow.simulation.sinks import SimulatedDatabase
from onceflow.simulation.worker import SimulatedWorker, WorkerExit, WorkerUnavailable
from onceflow.sinks.outbox import BatchPolicy
from simulation.workers import inputs, oracle, oracle_state, oracle_ttl
from simulation.workers.actions import Operator, QueryClient, run_until_end
from simulation.workers.capacities import override_capacities
from simulation.workers.external_sends import ExternalSender, is_up
from simulation.workers.features import features_of
from simulation.workers.lake import SimulatedLake
from simulation.workers.ledger import Ledger
from simulation.workers.library import is_rejected_by_outbox
from simulation.workers.model import MODELLED_STEPS, Plan, Record, Restart, Sink, Source, Step
from simulation.workers.oracle_deduplication import check_deduplication
from simulation.workers.oracle_joins import check_joins, joined_records
from simulation.workers.oracle_outputs import OutputChecker
from simulation.workers.oracle_time import check_event_time
from simulation.workers.program import Program
from simulation.workers.protocol import ProtocolChecker, check_open_tasks
from simulation.workers.sink_loss import SinkLossOracle
from simulation.workers.sorted_order import Releases, observe_releases
from simulation.workers.store_invariants import StoreChecker
from simulation.workers.time_bound import (
    Terms,
    check_in_time,
    idle_lag_s,
    join_cleanup_s,
    plan_terms,
    total_bound_s,
)
from simulation.workers.upgrader import SESSION_S, Upgrader
from simulation.workers.versions import app_id, internal_topics

FIRST_ASSIGNMENT_S = 20
RECOVERY_S = 4
PROGRESS_S = 150
"""How long after the last fault a run waits, to tell lost results from those that only miss their
`time_bound`. It also limits the plans whose bound is longer."""
SILENCE_S = 80
"""After so long without input or a commit, wrong results are final: all sessions have expired,
and the workers have scanned the sinks for orphaned transactions."""
QUIET_S = 0.25
"""How long no transaction must have committed before the results are compared."""

_NO_RESULTS = ("transaction in doubt", "endless commits")
"""Problems that must end before the run does, but are not late: a commit may hold only checkpoints
or a cleanup. Any result that is missing meanwhile is a problem of its own."""


def run_plan(plan: Plan, simulation: Simulation) -> None:
    """Run a plan as the scenario of a simulation, to which it reports its problems."""
    with override_capacities(plan.capacities), observe_releases() as releases:
        _Run(plan, simulation, releases).run()


class _Run:
    def __init__(self, plan: Plan, simulation: Simulation, releases: Releases) -> None:
        self._plan = plan
        self._simulation = simulation
        rejects = {
            Sink.TWO_PHASE: lambda row: row["is_rejected"],
            Sink.OUTBOX: lambda row: is_rejected_by_outbox(plan, row["tag"]),
        }
        self._databases = {
            sink: SimulatedDatabase(simulation.scheduler, sink.value, rejects[sink])
            for sink in rejects
            if sink in plan.sinks
        }
        if plan.lake_batches and Sink.OUTBOX in plan.sinks:
            policy = BatchPolicy(*plan.lake_batches, timeout_s=10)
            self._databases[Sink.OUTBOX] = SimulatedLake(simulation.scheduler, policy)
        self._program = Program(plan, simulation.directory, self._databases)
        self._ledger = Ledger(plan, simulation, releases)
        self._queries = QueryClient(simulation, self._ledger)
        self._operator = Operator(simulation, self._ledger, self._program)
        self._upgrader = Upgrader(simulation, self._ledger, self._program, self._databases)
        self._processed = oracle.processed_records(self._ledger)
        self._losses = SinkLossOracle(simulation, self._ledger, self._databases.get(Sink.TWO_PHASE))
        self._outputs = OutputChecker(self._ledger)
        self._stores = StoreChecker(simulation)
        self._sender = ExternalSender(simulation)
        self._start_s = 0.0

    def run(self) -> None:
        plan, simulation = self._plan, self._simulation
        self._start()
        restart_s = plan.restart_s or float("inf")
        jobs = {
            "input": partial(self._feed, [e for e in plan.records if 0 < e.at_s < restart_s]),
            "queries": partial(self._queries.run, self._start_s),
            "sends": partial(self._sender.run, plan.external_sends_s),
        }
        if plan.operations:
            jobs = {"input": self._upgrader.feed, "upgrades": self._upgrader.run}
        if plan.pause:
            jobs["operator"] = partial(self._operator.pause_agent, plan.pause)
        threads = [simulation.spawn(job, name) for name, job in jobs.items()]
        for at_s in plan.cleanups_s:
            simulation.scheduler.call_later(at_s, simulation.kafka.clean_logs)
        if not plan.feature:
            inject_faults(simulation, plan.faults, list(self._databases.values()))
        for thread in threads:
            thread.join()
        if plan.restart_s:
            self._restart([each for each in plan.records if each.at_s >= restart_s])
        is_finished = plan.is_bounded and self._run_until_end()
        # A bounded run closes all windows, but leaves the entries of sliding and TTL tables.
        has_ttl = plan.ttl_tables or plan.deduplication
        is_finished = is_finished and Step.SLIDING not in plan.steps and not has_ttl
        if (plan.restart_s or plan.is_bounded or plan.operations) and not is_finished:
            self._end_input()
        self._await_results()
        if plan.external_sends_s and not (simulation.problems or self._losses.has_stopped):
            self._sender.check_all_workers()
        self._report(self._sender.check())
        for feature in features_of(plan, self._ledger, self._program.service):
            simulation.scheduler.count_path(f"program.{feature}")

    def _start(self) -> None:
        """Append the backlog and start the workers. The plan's times count from an assignment."""
        plan, simulation = self._plan, self._simulation
        for topic in (*plan.topics, "out", *["yielded"] * (Sink.TOPIC in plan.sinks)):
            simulation.kafka.create_topic(topic, plan.partitions)
        for record in plan.records:
            if record.at_s == 0:
                inputs.append(simulation.kafka, record)
        simulation.kafka.on_commit.append(self._check_commit)
        database = self._databases.get(Sink.TWO_PHASE)
        is_undisturbed = not (plan.faults or plan.pause or plan.operations)
        for each in plan.versions:
            ProtocolChecker(
                simulation, database, each.number, is_undisturbed=is_undisturbed
            ).start()
        simulation.on_log += [self._ledger.add_log, self._check_log]
        simulation.environment.limits.update(plan.limits)
        if plan.feature:
            simulation.kafka.network.session_s_max = SESSION_S
        if all(each.kind is not FaultKind.DAMAGED_STORE for each in plan.all_faults):
            simulation.environment.on_reach.append(self._stores.check_after_commit)
        simulation.is_expected_exit = self._is_expected_exit
        self._upgrader.start_workers(plan.versions[0])
        simulation.wait_until(
            lambda: any(map(_has_partitions, simulation.workers)), FIRST_ASSIGNMENT_S
        )
        self._start_s = simulation.scheduler.now

    def _restart(self, later: list[Record]) -> None:
        """Stop all workers for the plan's change, and then append the rest of the input."""
        simulation, restart = self._simulation, self._plan.restart
        if restart is Restart.RESCALE:
            simulation.wait_until(lambda: not self._lag(), PROGRESS_S)
        self._operator.restart(list(self._databases.values()))
        if restart is Restart.RESET:
            self._outputs = OutputChecker(self._ledger)
        for record in later:
            inputs.append(simulation.kafka, record)
        if self._plan.feature:
            inject_faults(simulation, [replace(e, at_s=e.at_s / 8) for e in self._plan.faults[:3]])
        if restart is Restart.RESCALE:  # The sentinels must not overtake forwarded records.
            simulation.wait_until(lambda: not self._lag(), PROGRESS_S)

    def _run_until_end(self) -> bool:
        # The worker may still be down after the last fault.
        self._simulation.wait_until(lambda: all(map(is_up, self._simulation.workers)), PROGRESS_S)
        begin_s = self._simulation.scheduler.now
        if is_finished := run_until_end(self._simulation, *self._simulation.workers):
            elapsed_s = self._ledger.last_commit_s - begin_s
            self._report(self._check_in_time(elapsed_s, "the last commit of the bounded run"))
        return is_finished

    def _feed(self, records: list[Record]) -> None:
        simulation = self._simulation
        start_s, faults = self._start_s, [*self._plan.faults] if self._plan.feature else []
        injected = []
        for record in records:
            if (delay_s := start_s + record.at_s - simulation.scheduler.now) > 0:
                simulation.sleep(delay_s)
            if faults and faults[0].at_s <= record.at_s and (delay_s > 0 or not injected):
                # The input waits for the workers to recover, so that the next fault meets records.
                simulation.wait_until(lambda: not self._lag(), RECOVERY_S)
                start_s = simulation.scheduler.now - record.at_s
                inject = partial(inject_faults, simulation, [replace(faults.pop(0), at_s=0)])
                injected.append(simulation.spawn(inject, "faults"))
            inputs.append(simulation.kafka, record)
        for thread in injected:
            thread.join()
        if self._plan.restart_s is None and not self._plan.is_bounded:
            self._end_input()

    def _end_input(self) -> None:
        kafka, plan = self._simulation.kafka, self._ledger.plan
        if self._plan.idle_after_s is None:
            inputs.append_sentinels(kafka, plan)
        elif self._plan.may_add_ttl:
            # An application that begins to use event time has no watermark before its next record.
            inputs.append_sentinels(kafka, plan, ahead_ms=0)

    def _is_expected_exit(self, ended: WorkerExit) -> bool:
        if self._losses.accept_exit(ended):
            return True
        stopping = [agent.name for agent in self._plan.agents if agent.on_error == "stop"]
        message = str(ended.error)
        if isinstance(ended.error, TaskCorrupted):
            return "/global-" in message and "simulated" in message
        if isinstance(ended.error, StorageFailed):
            return self._simulation.scheduler.paths["store.read_failed"] > REBUILDS_MAX
        if isinstance(ended.error, Unreachable) and ended.was_starting:
            is_sink = "simulated database" in message
            outage = FaultKind.SINK_OUTAGE if is_sink else FaultKind.LONG_BROKER_OUTAGE
            return any(fault.kind is outage for fault in self._plan.all_faults)
        return "choose another on_error" in message and any(name in message for name in stopping)

    def _check_log(self, record: logging.LogRecord) -> None:
        """Report a diagnostic, and an exception in a callback, which asyncio only logs."""
        event = getattr(record.msg, "event", None)
        if (
            isinstance(event, DiagnosticKind)
            and event.severity in (Severity.ERROR, Severity.SUSPICION)
            and not _is_on_purpose(record.msg)
        ):
            self._simulation.report_problem(f"false alarm {event}", str(record.msg))
        if record.name == "asyncio" and str(record.msg).startswith("Exception in callback"):
            self._simulation.report_problem(
                "exception in a callback", logging.Formatter().format(record)
            )

    def _check_commit(self, transaction: CommittedTransaction) -> None:
        if self._operator.is_rewriting:
            return
        self._operator.add_commit(transaction)
        has_changed = self._ledger.add(transaction) | self._upgrader.add_commit(transaction)
        if not has_changed or self._simulation.problems:
            return
        self._queries.add_commit()
        self._report(self._check_for_uncommitted_rows())
        self._processed = oracle.processed_records(self._ledger)
        self._report(oracle.check_commit(self._ledger, self._processed))
        self._report(oracle_ttl.check_ttl_commit(self._ledger, self._processed))
        self._report(self._outputs.check_commit(transaction, self._processed))
        self._report(check_deduplication(self._ledger))
        if (database := self._databases.get(Sink.TWO_PHASE)) and not database.has_lost_commits:
            rows = [*database.rows, *(row for rows in database.prepared.values() for row in rows)]
            durable = Counter(row["tag"] for row in rows)
            if missing := Counter(oracle.tags_for(Sink.TWO_PHASE, self._processed)) - durable:
                self._report(
                    [GuaranteeViolation("two_phase sink: commit without its rows", str(missing))]
                )

    def _check_for_uncommitted_rows(self) -> Iterator[GuaranteeViolation]:
        """Check the databases against the previous commit: a row must not precede its commit."""
        for sink, database in self._databases.items():
            tags = (row["tag"] for row in database.rows)
            found = Counter(tag for tag in tags if oracle.is_from(self._processed, tag))
            if surplus := found - Counter(oracle.tags_for(sink, self._processed)):
                yield GuaranteeViolation(
                    f"{sink} sink: duplicated or uncommitted row", str(surplus)
                )

    def _await_results(self) -> None:
        """Wait until the workers are idle and everything is right; report what is wrong or late."""
        simulation, ledger = self._simulation, self._ledger
        begin_s = fault_ended_s = simulation.scheduler.now
        deadline_s = begin_s + PROGRESS_S + idle_lag_s(self._plan) + join_cleanup_s(self._plan)
        problems: list[GuaranteeViolation] = []
        late: list[GuaranteeViolation] = []
        wait_s = QUIET_S
        while not simulation.problems and simulation.scheduler.now < deadline_s:
            commits, starts = ledger.commits, [each.starts for each in simulation.workers]
            simulation.sleep(wait_s)
            if starts != [each.starts for each in simulation.workers]:
                fault_ended_s = simulation.scheduler.now  # An exit lasts until the restart.
            if self._losses.has_stopped:
                self._losses.check_report()
                return
            is_quiet = ledger.commits == commits
            due_s = fault_ended_s + total_bound_s(self._list_terms())
            if lag := self._lag():
                problems = [GuaranteeViolation("stalled", f"{lag} records wait. {self._waiting()}")]
            elif is_quiet or self._plan.idle_after_s:
                problems = list(self._check_results())
                if not problems:
                    break
                if simulation.scheduler.now > max(begin_s, ledger.last_commit_s) + SILENCE_S:
                    break
            else:
                problems = [GuaranteeViolation("endless commits", self._waiting())]
                problems += self._check_results() if simulation.scheduler.now > due_s else ()
            if pending := [e for e in problems if not e.kind.endswith(_NO_RESULTS)]:
                elapsed_s = simulation.scheduler.now - fault_ended_s
                elapsed_s -= join_cleanup_s(self._plan) * all(map(_is_join_buffer_left, pending))
                late = [*self._check_in_time(elapsed_s, ": ".join(pending[0]))] or late
            wait_s = min(2.0, wait_s * 1.3) if is_quiet else QUIET_S
            wait_s = _limit_wait_s(wait_s, due_s - simulation.scheduler.now)
        if not simulation.problems:
            self._report(problems or late)

    def _check_in_time(self, elapsed_s: float, pending: str) -> Iterator[GuaranteeViolation]:
        return check_in_time(self._list_terms(), elapsed_s, pending)

    def _list_terms(self) -> Terms:
        return plan_terms(self._plan, self._simulation.kafka.network.session_s_max)

    def _lag(self) -> int:
        kafka, version = self._simulation.kafka, self._ledger.active.number
        return kafka.lag(app_id(version), [*self._plan.topics, *internal_topics(kafka, version)])

    def _waiting(self) -> str:
        """Describe what each worker waits for."""
        states = []
        for worker in self._simulation.workers:
            if runtime := worker.runtime:
                assigned = sorted(map(tuple, runtime.membership.assigned))
                states.append(
                    f"{worker} has {assigned} and waits for {runtime.gate.list_commit_blockers()}"
                )
            else:
                states.append(f"{worker} is down")
        return "; ".join(states)

    def _check_results(self) -> Iterator[GuaranteeViolation]:
        plan, ledger, simulation = self._plan, self._ledger, self._simulation
        workers = self._upgrader.workers[ledger.active.number]
        try:
            found = [worker.call(oracle_state.read_stores, 5) for worker in workers]
            for worker in workers:
                yield from worker.call(self._stores.check_idle_worker, 5)
        except (WorkerUnavailable, TaskCorrupted) as error:  # A later check may find it rebuilt.
            yield GuaranteeViolation("stalled", str(error))
            return
        stores, problems = oracle_state.merge_stores(plan, found)
        yield from problems
        yield from check_open_tasks(workers)
        processed = oracle.processed_records(ledger)
        for agent in plan.agents:
            if agent.source is Source.JOIN_AT_ONCE:
                processed[agent] = joined_records(ledger, agent)
        yield from oracle.check_commit(ledger, processed)
        yield from oracle.check_all_input_read(ledger)
        yield from check_joins(ledger, processed)
        yield from check_event_time(ledger, processed, stores)
        yield from oracle_ttl.check_ttl_results(ledger, processed, stores)
        yield from oracle_state.check_stores(ledger, processed, stores)
        yield from oracle_state.check_sinks(
            ledger, processed, self._databases, simulation.directory
        )

    def _report(self, problems: Iterable[GuaranteeViolation]) -> None:
        for problem in problems:
            self._simulation.report_problem(*problem)


def _limit_wait_s(wait_s: float, until_bound_s: float) -> float:
    """Return a wait that ends just after the time bound, unless that has passed."""
    return wait_s if until_bound_s < 0 else min(wait_s, max(QUIET_S, until_bound_s + 0.001))


def _is_join_buffer_left(problem: GuaranteeViolation) -> bool:
    return bool(re.match(r"store: expired state is left: joined(_g\d+)?: ", ": ".join(problem)))


def _has_partitions(worker: SimulatedWorker) -> bool:
    return worker.runtime is not None and bool(worker.runtime.membership.assigned)


def _is_on_purpose(diagnostic: StructuredLogMessage) -> bool:
    """Return whether a step does what is reported, in order to test the documented result."""
    steps = MODELLED_STEPS if diagnostic.event.startswith("table_") else ()
    return str(diagnostic.keys.get("table")).startswith(steps)
