"""One run: rounds in which everybody selected takes one turn, on the same broker and data.

Rounds are interleaved (A B C A B C), so that a machine that gets slower does so for all. A
contestant that cannot run is a line of the table with its reason, never left out.
"""

from __future__ import annotations

import functools
import os
import tempfile
import uuid
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from itertools import product
from pathlib import Path

from bench import calls, iceberg
from bench.baseline import Baseline
from bench.contestants import (
    CALLS,
    COMMIT_MS,
    CONTESTANTS,
    DISTANT,
    FAILOVER,
    FAILOVER_STREAMS,
    FOLLOWING,
    LARGE_STATE,
    LATENCY_OF,
    LATENCY_WITH,
    ON_REQUEST,
    RESTORING,
    SAVEPOINT,
    Job,
    Output,
)
from bench.distant import distant
from bench.failover import Deployment, OnceflowWorker, StreamsWorker
from bench.latency import Latency, phases_of
from bench.load import fill_events
from bench.nexmark import Nexmark, programs
from bench.orders import live, measurement, side_by_side
from bench.orders import turns as orders
from bench.orders.broker_cost import BrokerMeter
from bench.orders.driver import create_topics
from bench.pipeline import Pipeline
from bench.places import NotRun, RunFailed
from bench.process import ContestantProcess
from bench.restore import Restore
from bench.savepoint import SavepointRun
from bench.state import KINDS, State
from bench.topics import drop_topics, make_topics
from bench.verify import Truth
from bench.watch import CommittedOffsets, watch

DISTANT_LATENCY_SHARE = 0.25
"""Of the usual duration of a latency run, so that all distant contestants take three minutes."""


@dataclass(frozen=True)
class Size:
    """How much is done: events of the full input, records restored, seconds of latency, events of
    Nexmark and of the whole application, rows of a large table and of larger ones, their bytes
    and how many change; the round-trip time to a distant Kafka; the portions of the orders
    application, and another version of onceflow that runs it as well; the entries of the table
    that fails over or is saved; the snapshots of an Iceberg table; the phases of live traffic."""

    events: int
    restored: int
    latency_s: float
    nexmark: int = 1_000_000
    pipeline: int = 200_000
    rows: int = 1_000_000
    more_rows: tuple[int, ...] = ()
    row_bytes: int = 60
    changes: int = 500_000
    bound_s: float = 300.0
    round_trip_ms: int = 25
    orders_plan: orders.Plan = field(default_factory=orders.Plan)
    baseline: Baseline | None = None
    entries: int = 10_000_000
    snapshots: int = 5_000
    live_plan: live.LivePlan = field(default_factory=live.LivePlan)


class Bench:
    """What outlives a turn: input topics, what must come of them, what is installed.

    ``root`` is an empty directory for logs and local state; ``say`` is told of what takes long.
    ``broker_pid`` is None if the broker is external.
    """

    def __init__(self, bootstrap, root, size, say, broker_pid=None):
        self._broker_pid = broker_pid
        self._bootstrap = bootstrap
        self._root = root
        self._size = size
        self._say = say
        self._truth = Truth(bootstrap)
        self._inputs = {}
        self._prepared = {}
        self._restore = None
        self._states = {}
        plan = size.orders_plan
        self._entrants = orders.comparison(plan, size.baseline) + orders.growth(plan)
        self._live_entrants = live.list_entrants(size.live_plan, size.baseline)
        self._nexmark = Nexmark(bootstrap, root, size, say)
        self._pipeline = Pipeline(bootstrap, root, size)

    def turns(self):
        """Every name with its title and the function that takes its turn."""
        contestants = (*CONTESTANTS, *ON_REQUEST)
        found = [(each.name, each.title, self._orders, (each,)) for each in self._entrants]
        found += [(e.name, e.title, self._live_alone, (e.name,)) for e in self._live_entrants]
        found += [(each.name, each.title, self._throughput, (each,)) for each in contestants]
        for kind, (commit_ms, rate, environ) in LATENCY_WITH.items():
            for name, each in _latency_contestants(self._size.baseline).items():
                title = f"{each.title}, {rate:,} events/s, commit every {commit_ms} ms"
                arguments = (each, commit_ms, rate, environ)
                found.append((f"latency-{name}-{kind}", title, self._latency, arguments))
        for each in DISTANT:
            title = f"{each.title}, {self._size.round_trip_ms} ms from Kafka"
            found.append((each.name, title, self._distant, (each,)))
        title = f"ours, {self._size.restored:,} records of 60 bytes"
        found.append((RESTORING.name, title, self._restored, ()))
        for each, worker_type in ((FAILOVER, OnceflowWorker), (FAILOVER_STREAMS, StreamsWorker)):
            found.append((each.name, each.title, self._failover, (each, worker_type)))
        found.append((FOLLOWING.name, FOLLOWING.title, self._following, ()))
        found.append((SAVEPOINT.name, SAVEPOINT.title, self._savepoint, ()))
        found.append((CALLS.name, CALLS.title, self._answers, ()))
        for hangs, topic in calls.HANGING.items():
            title = f"ours, a counter beside an agent that hangs on {topic}"
            found.append((f"calls-hang-{hangs}", title, self._hanging, (hangs,)))
        sizes = self._size.rows, *self._size.more_rows
        for (kind, choose), rows, each in product(KINDS.items(), sizes, LARGE_STATE):
            title = f"{each.title}: {rows:,} rows, {kind} keys"
            name = each.name.replace("rows", kind) + ("" if rows == sizes[0] else f"-{rows}")
            found.append((name, title, self._large_state, (each, rows, choose)))
        found.append(
            ("pipeline", "ours, a whole application with its sinks", self._pipeline.measure, ())
        )
        found += [(each.name, each.title, self._queried, (each,)) for each in programs()]
        for name, title, measure, arguments in iceberg.list_turns(self._size):
            found.append((name, title, self._iceberg, (name, measure, arguments)))
        return [
            (name, title, functools.partial(measure, *arguments))
            for name, title, measure, arguments in found
        ]

    def run(self, name, number, measure):
        """Take one turn; returns its line, which says so if the contestant did not run."""
        line = {"name": name, "round": number, "load1": round(os.getloadavg()[0], 1)}
        try:
            return line | measure()
        except (NotRun, RunFailed, TimeoutError) as error:
            return line | _describe_failure(error)

    def run_side_by_side(self, names, rounds):
        """Run contestants of the orders benchmarks at the same time, and return their lines."""
        load = {"load1": round(os.getloadavg()[0], 1)}
        lines, running = [], {}
        with ExitStack() as stack:
            for entrant in (each for each in self._entrants if each.name in names):
                try:
                    prepared = self._prepare(entrant)
                    job = stack.enter_context(self._job(entrant.name, None, COMMIT_MS))
                    running[entrant.name] = stack.enter_context(
                        measurement.start(entrant, prepared, job, **side_by_side.SETTINGS)
                    )
                except (NotRun, RunFailed, TimeoutError) as error:
                    lines.append({"name": entrant.name} | _describe_failure(error))
            lines += side_by_side.SideBySide(running).measure(rounds)
        return [line | load for line in lines]

    def run_live(self, names, rounds):
        """Run engines on the same live input, together and then solo, and return their lines."""
        load, plan = {"load1": round(os.getloadavg()[0], 1)}, self._size.live_plan
        entrants = [each for each in self._live_entrants if each.name in names]
        traffic = plan.get_traffic(names[0])
        lines = self._run_live_together(entrants, traffic, rounds)
        verified = {line["name"] for line in lines if line["verified"]}
        if plan.solo_round_s and verified:
            load_cores = self._measure_load_cores(traffic) if self._broker_pid else None
            for entrant in (each for each in entrants if each.name in verified):
                self._say(f"solo: {entrant.name}")
                solo = self._run_live_solo(entrant, traffic, rounds, load_cores)
                own_lines = (line for line in lines if line["name"] == entrant.name)
                for line, figures in zip(own_lines, solo, strict=True):
                    line.update(figures)
        return [line | load | {"traffic": traffic.title} for line in lines]

    def _run_live_together(self, entrants, traffic, rounds):
        lines, started = [], []
        with self._live_run(traffic) as (stack, source, run):
            for entrant in entrants:
                try:
                    self._start_live(stack, source, run, entrant, traffic)
                    started.append(entrant.name)
                except (NotRun, RunFailed, TimeoutError) as error:
                    lines.append({"name": entrant.name} | _describe_failure(error))
            try:
                lines += run.measure(rounds) if started else []
            except RunFailed as error:
                lines += [{"name": name} | _describe_failure(error) for name in started]
        return lines

    def _measure_load_cores(self, traffic):
        """Return the broker's share of a core while orders are sent and no engine runs."""
        with self._live_run(traffic) as (_, _, run):
            meter = functools.partial(BrokerMeter, self._broker_pid, None)
            return run.measure_broker(run.send_history(), 1, meter)[0].cores

    def _run_live_solo(self, entrant, traffic, rounds, load_cores):
        """Return what a new process of one engine costs the broker, in each round."""
        try:
            with self._live_run(traffic) as (stack, source, run):
                orders = run.send_history()
                proxy = self._start_live(stack, source, run, entrant, traffic, is_counted=True)
                meter = functools.partial(BrokerMeter, self._broker_pid, proxy)
                usages = run.measure_broker(orders, rounds, meter)
                verdict = run.verify(orders)[entrant.name]
        except (RunFailed, TimeoutError) as error:
            return [_describe_failure(error)] * rounds
        checked = {"solo_wrong": verdict["wrong"], "verified": verdict["verified"]}
        return [each.describe(load_cores) | checked for each in usages]

    @contextmanager
    def _live_run(self, traffic):
        with self._job("live", None, 0) as source, ExitStack() as stack:
            create_topics(source, (), traffic.partitions)
            yield stack, source, live.LiveRun(stack, source, traffic, self._size.live_plan)

    def _start_live(self, stack, source, run, entrant, traffic, *, is_counted=False):
        """Add an engine to a run. Return its proxy, or None if it needs none."""
        prepared, proxy = self._prepare(entrant), None
        job = routed = stack.enter_context(
            self._job(entrant.name, source.source, traffic.commit_ms)
        )
        settings = {"ONCEFLOW_COMMIT_INTERVAL_MS": str(traffic.commit_ms)}
        if is_counted or traffic.round_trip_ms:
            proxy = stack.enter_context(distant(self._bootstrap, traffic.round_trip_ms))
            routed = replace(job, bootstrap=proxy.address)
            settings["ONCEFLOW_BROKER"] = proxy.address
        process = stack.enter_context(entrant.start(prepared, routed, **settings))
        run.add_engine(entrant.name, job, process)
        return proxy

    def _live_alone(self, name):
        return self.run_live([name], 1)[0]

    def _orders(self, entrant):
        prepared = self._prepare(entrant)
        with self._job(entrant.name, None, COMMIT_MS) as job:
            return measurement.measure_alone(entrant, prepared, job)

    def _throughput(self, contestant, address=None):
        prepared = self._prepare(contestant)
        source = self._input(contestant.source)
        with self._job(contestant.name, source, COMMIT_MS) as job:
            make_topics(self._bootstrap, [job.output], contestant.source.partitions)
            offsets = CommittedOffsets(self._bootstrap, job.group, source)
            with _process(contestant, prepared, job, {}, address) as process:
                usage = watch(offsets, process, self._size.bound_s)
                log = process.log_tail()
            offsets.close()
            if not usage.complete:
                raise RunFailed(f"{usage.counted} of {usage.events} events; its log: {log}")
            return usage.figures() | self._verify(contestant, job)

    def _verify(self, contestant, job):
        compare = {
            Output.RESULTS: self._truth.compare_results,
            Output.COPIES: self._truth.compare_copies,
            Output.COUNTS: self._truth.compare_counts,
        }[contestant.output]
        return compare(job.source, contestant.checked_topic(job))

    def _latency(self, contestant, commit_ms, rate, environ, address=None):
        prepared, partitions = self._prepare(contestant), contestant.source.partitions
        seconds = self._size.latency_s * (1 if address is None else DISTANT_LATENCY_SHARE)
        with self._job(f"latency-{contestant.name}", None, commit_ms) as job:
            make_topics(self._bootstrap, [job.source, job.output], partitions)
            latency, phases = Latency(job, seconds, rate, partitions), job.directory / "phases"
            environ = {**environ, "BENCH_PHASES": str(phases)}
            with _process(contestant, prepared, job, environ, address) as process:
                try:
                    measured = latency.measure()
                except RunFailed as error:
                    raise RunFailed(f"{error}; its log: {process.log_tail()}") from error
            if phases.exists():
                measured["phases_ms"] = phases_of(phases, latency.warm_s)
            return {**measured, "verified": measured["unseen"] == 0}

    def _distant(self, contestant):
        """Measure throughput with a backlog, then latency and pauses under a steady load."""
        round_trip_ms = self._size.round_trip_ms
        commit_ms, rate, _ = LATENCY_WITH["100"]
        with distant(self._bootstrap, round_trip_ms) as proxy:
            address = proxy.address
            backlog = self._throughput(contestant, address)
            steady = self._latency(contestant, commit_ms, rate, {"BENCH_PAUSES": "1"}, address)
        pause_ms, _ = steady.get("phases_ms", {}).get("closed", (None, None))
        return (steady | backlog) | {
            "round_trip_ms": round_trip_ms,
            "pause_round_trips": pause_ms and round(pause_ms / round_trip_ms, 1),
            "verified": backlog["verified"] and steady["verified"],
        }

    def _answers(self):
        with self._job(CALLS.name, None, COMMIT_MS) as job:
            return calls.measure_answers(job, functools.partial(_process, CALLS, None), self._size)

    def _hanging(self, hangs):
        source, start = self._input(CALLS.source), functools.partial(_process, CALLS, None)
        with (
            self._job("calls-alone", source, COMMIT_MS) as alone,
            self._job("calls-hang", source, COMMIT_MS) as beside,
        ):
            return calls.measure_hanging((alone, beside), start, self._size, hangs)

    def _iceberg(self, name, measure, arguments):
        with self._job(name, None, COMMIT_MS) as job:
            return measure(job, *arguments)

    def _queried(self, program):
        return self._nexmark.measure(program, self._prepare(program))

    def _restored(self):
        if self._restore is None:
            job = self._new_job(RESTORING.name, None, COMMIT_MS)
            start = functools.partial(_process, RESTORING, None)
            restore = Restore(job, start, self._size.restored)
            self._say(f"writing a changelog of {self._size.restored:,} records")
            restore.prepare()
            self._restore = restore
        return self._restore.measure()

    def _failover(self, contestant, worker_type):
        with self._deploy(contestant, worker_type, self._size.entries) as deployment:
            return deployment.measure_pauses()

    def _savepoint(self):
        start = functools.partial(_process, SAVEPOINT, None)
        with self._job(SAVEPOINT.name, None, COMMIT_MS) as job:
            return SavepointRun(job, start, self._size.entries).measure()

    def _following(self):
        entries = self._size.entries // FAILOVER.source.partitions
        with self._deploy(FOLLOWING, OnceflowWorker, entries) as deployment:
            return deployment.measure_following(self._size.latency_s)

    @contextmanager
    def _deploy(self, contestant, worker_type, entries):
        start = functools.partial(_process, contestant, self._prepare(contestant))
        with self._job(contestant.name, None, COMMIT_MS) as job:
            yield Deployment(job, start, worker_type, contestant.source.partitions, entries)

    def _large_state(self, contestant, rows, choose):
        if (contestant, rows) not in self._states:
            prepared = self._prepare(contestant)
            job = self._new_job(contestant.name, None, COMMIT_MS)
            start = functools.partial(_process, contestant, prepared)
            state = State(job, start, replace(self._size, rows=rows), contestant.read)
            self._say(f"making {rows:,} rows")
            state.prepare()
            self._states[contestant, rows] = state
        return self._states[contestant, rows].measure(choose)

    def _prepare(self, contestant):
        """Install or build, once; a contestant that is missing is missing in every round."""
        if contestant.prepare not in self._prepared:
            try:
                self._prepared[contestant.prepare] = contestant.prepare()
            except NotRun as error:
                # A stored traceback would keep the Kafka clients of the callers open.
                self._prepared[contestant.prepare] = NotRun(str(error))
        found = self._prepared[contestant.prepare]
        if isinstance(found, NotRun):
            raise NotRun(str(found))
        return found

    def _input(self, source):
        if source not in self._inputs:
            topic = f"bench-events-{source.name}-{uuid.uuid4().hex[:8]}"
            events = source.events(self._size.events)
            self._say(f"writing {events:,} events of {source.keys:,} keys")
            fill_events(self._bootstrap, topic, events, source.keys, source.partitions)
            self._inputs[source] = topic
        return self._inputs[source]

    @contextmanager
    def _job(self, name, source, commit_ms):
        """A job of its own; its topics are removed afterwards, whatever happened."""
        job = self._new_job(name, source, commit_ms)
        try:
            yield job
        finally:
            drop_topics(self._bootstrap, job.group)

    def _new_job(self, name, source, commit_ms):
        group = f"bench-{name}-{uuid.uuid4().hex[:8]}"
        directory = Path(tempfile.mkdtemp(prefix=f"{name}-", dir=self._root))
        names = (source or f"{group}-in", f"{group}-out")
        return Job(self._bootstrap, *names, group, directory, commit_ms)


def _describe_failure(error):
    return {"verified": False, "not_run" if isinstance(error, NotRun) else "failed": str(error)}


def _latency_contestants(baseline):
    if baseline is None:
        return LATENCY_OF
    ours = LATENCY_OF["batch"]
    title, command = f"{ours.title}, {baseline.title}", baseline.adapt(ours.command)
    return LATENCY_OF | {"baseline": replace(ours, name="baseline", title=title, command=command)}


def _process(contestant, prepared, job, environ, address=None):
    """The contestant's process; it alone reaches Kafka at ``address``, if there is one."""
    if address is not None:
        job, environ = replace(job, bootstrap=address), {**environ, "ONCEFLOW_BROKER": address}
    command = contestant.command(prepared, job)
    return ContestantProcess(command, {**contestant.environ(job), **environ}, job.directory)
