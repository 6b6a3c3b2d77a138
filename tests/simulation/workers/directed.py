"""Scripted scenarios for interleavings of the commit protocol that drawn faults almost never reach.

Each runs one small program on real workers. The seed varies only the timing.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

import onceflow
from onceflow.decisions.commit import prepared_txn_recovery
from onceflow.decisions.commit.crash_points import CrashPoint
from onceflow.engine.delivery.prepared_txn_resolution import resolve_orphaned_sink_txns
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.environment import env
from onceflow.errors import ParticipantUnavailable, Unreachable
from onceflow.ids import BranchId, CommitEpoch, Incarnation, Partition
from onceflow.limits import COMMIT_S_MAX, HOLD_S, TOPICS_CHECK_INTERVAL_S
from onceflow.operate.agent_pause import PauseAction, pause_or_resume_agent
from onceflow.simulation.kafka import Fate, Network
from onceflow.simulation.simulation import Simulation
from onceflow.simulation.sinks import SimulatedDatabase, SimulatedTwoPhaseSink
from onceflow.simulation.worker import SimulatedWorker, WorkerUnavailable
from simulation.workers.capacities import SHORT_TURNS, override_capacities
from simulation.workers.directed_upgrades import (
    chained_windows_and_a_command_without_rounds,
    chained_windows_and_workers_without_rounds,
    chained_windows_close_in_the_cutover,
    cutover_while_copy_is_held_back,
    cutover_with_incomplete_lists,
    outer_join_renamed_and_rebuilt,
    rebuild_past_a_failed_call,
    rollback_after_tombstones_expired,
    takeover_cancelled_while_reading_the_role,
    takeover_of_due_timers,
    timers_fall_due_after_the_report,
    worker_learns_of_cutover_late,
)
from simulation.workers.model import APP_ID
from simulation.workers.oracle import compare
from simulation.workers.protocol import ProtocolChecker, check_open_tasks

SESSION_S = 6
EXPIRY_S = SESSION_S + 4
"""The time after which other workers have the partitions of one that is cut off."""
PATIENCE_S = 100
OUTAGE_S = 100
STOP_S = 10

_RECOVERY_POINTS = (CrashPoint.AFTER_FENCE, CrashPoint.AFTER_RAISE, CrashPoint.BEFORE_CLAIM)


class Script:
    """A program that copies numbers to a table, a topic and a sink, and steps to disturb it."""

    def __init__(
        self, simulation: Simulation, partitions: int = 1, *, has_sink: bool = True
    ) -> None:
        self.simulation = simulation
        self.network: Network = simulation.kafka.network
        self.database = SimulatedDatabase(simulation.scheduler)
        self.group_protocol = "classic"
        self._partitions = partitions
        self._numbers: list[int] = []
        self._sinks: list[SimulatedTwoPhaseSink] = []
        for topic in ("a", "out"):
            simulation.kafka.create_topic(topic, partitions)
        ProtocolChecker(simulation, self.database if has_sink else None).start()

    def _make_app(self) -> Any:
        app = onceflow.App(
            APP_ID,
            topic_partitions=self._partitions,
            session_timeout_ms=SESSION_S * 1000,
            group_protocol=self.group_protocol,
        )
        out = app.topic("out", value_serializer="json")
        counts = app.Table("counts", default=int, per_partition=True)
        self._sinks.append(self.database.sink("two_phase"))

        @app.agent(app.topic("a", value_serializer="json"), sink=self._sinks[-1:])
        async def copy(stream):
            async for number in stream:
                counts[str(number)] += 1
                await out.send(value=[number, counts[str(number)]])
                await asyncio.sleep(0.05)  # The transaction stays open for a while.
                if number > 0:
                    yield {"number": number}

        return app

    def start_worker(self) -> SimulatedWorker:
        worker = self.simulation.add_worker(self._make_app)
        worker.start()
        return worker

    def start_group(self, size: int) -> list[SimulatedWorker]:
        """Start workers, and return them when each partition has had a row committed."""
        workers = [self.start_worker() for _ in range(size)]
        self.simulation.sleep(2)
        self.append()
        self.wait(self.is_done)
        return workers

    def append(self, sign: int = 1) -> None:
        """Append a number to each partition. Negative numbers have no row."""
        for partition in range(self._partitions):
            self._numbers.append(number := sign * (len(self._numbers) + 1))
            self.simulation.kafka.append("a", None, b"%d" % number, partition=partition)

    def wait(self, condition: Callable[[], object]) -> None:
        if not self.simulation.wait_until(condition, PATIENCE_S):
            self.simulation.report_problem("stalled", f"{condition.__qualname__} never became true")

    def once(
        self, point: CrashPoint, action: Callable[[SimulatedWorker], object]
    ) -> list[SimulatedWorker]:
        """Run an action on the next thread that reaches a point; the list then gets its worker."""
        simulation, reached = self.simulation, []

        def on_reach(name: str) -> None:
            if name == point and not reached:
                current = simulation.scheduler.current
                reached.extend(each for each in simulation.workers if each.process is current)
                action(reached[0])

        simulation.environment.on_reach.append(on_reach)
        return reached

    def prepare_late(self, incarnation: Incarnation) -> Callable[[], None]:
        """Let the PREPARE of an aborted epoch arrive now; return a function that removes it."""
        sink, branch = self._sinks[0], BranchId(incarnation, CommitEpoch(1))
        sink.prepare(branch, [sink.encode({"number": 0})])
        return partial(sink.roll_back, branch)

    def lose_prepared(self) -> None:
        """Roll back all prepared transactions, as a failover of the database might."""
        for branch in self.database.prepared:
            self._sinks[0].roll_back(branch)

    def finish(self) -> None:
        """Append more numbers, and check that each number has its effects exactly once."""
        self.append()
        self.wait(self.is_done)
        sent = [tuple(json.loads(each.value)) for each in self.simulation.kafka.records("out")]
        rows = [row["number"] for row in self.database.rows]
        for problem in (
            *compare("send and count", sent, [(each, 1) for each in self._numbers]),
            *compare("two_phase sink", rows, [each for each in self._numbers if each > 0]),
        ):
            self.simulation.report_problem(*problem)

    def has_read_all(self) -> bool:
        return not self.simulation.kafka.lag(APP_ID, ["a"])

    def is_done(self) -> bool:
        return bool(self.simulation.problems) or (
            self.has_read_all() and not self.database.prepared
        )


def late_duplicate_commit(simulation: Simulation) -> None:
    """A duplicate of EndTxn arrives while a later transaction has its output, but no offsets."""
    script = Script(simulation)
    [worker] = script.start_group(1)
    script.network.disturb_next(worker.process, "EndTxn", Fate.REQUEST_LATE)
    script.network.lateness_s = (1.5,)
    for _ in range(2):  # The worker has two producers, and uses them in turn.
        script.append()
        script.wait(script.has_read_all)
        simulation.sleep(0.3)
    # The output leaves the producer's buffer only while the offsets are being sent.
    disturb = partial(script.network.disturb_all, worker.process, "TxnOffsetCommit")
    disturb(Fate.REQUEST_LOST)
    simulation.scheduler.call_later(2, disturb, None)
    script.finish()


def kill_at_each_step(simulation: Simulation) -> None:
    """A worker is killed at each step of a commit, and its successor at a step of the recovery."""
    script = Script(simulation)
    script.start_group(1)
    points, random = [*CrashPoint], simulation.scheduler.get_random("script")
    for point in points[: points.index(CrashPoint.AFTER_FINISH) + 1]:
        killed = script.once(point, SimulatedWorker.kill)
        script.append()
        script.wait(killed.__len__)
        if random.random() < 0.3:
            script.once(random.choice(_RECOVERY_POINTS), SimulatedWorker.kill)
        script.wait(script.is_done)
    script.finish()


def unknown_outcome(simulation: Simulation) -> None:
    """A commit times out. Its EndTxn arrives just before the worker fences itself, or too late."""
    script = Script(simulation)
    [worker] = script.start_group(1)
    script.network.lateness_s = (COMMIT_S_MAX + 0.4, 2 * COMMIT_S_MAX)
    for fate in (Fate.REQUEST_LATE, *[Fate.REQUEST_LOST] * 160):  # all retries within the timeout
        script.network.disturb_next(worker.process, "EndTxn", fate)
    for _ in range(12):
        script.network.disturb_next(worker.process, "InitProducerId", Fate.REQUEST_LOST)
    script.append()
    simulation.sleep(COMMIT_S_MAX + 1)
    script.finish()


def zombie_sends_claim(simulation: Simulation) -> None:
    """A worker that no marker names loses its partition, rejoins, and then sends its claim."""
    script = Script(simulation)

    def stall(zombie: SimulatedWorker) -> None:
        script.network.isolate(zombie.process)
        script.start_worker()
        script.append()
        script.wait(script.has_read_all)
        script.network.heal(zombie.process)
        simulation.sleep(4)  # Time to rejoin, but not for the stalled call to be abandoned.

    script.once(CrashPoint.BEFORE_SEND_OFFSETS, stall)
    script.start_worker()
    simulation.sleep(3 * EXPIRY_S)
    script.finish()


def zombie_commits_claim(simulation: Simulation) -> None:
    """A worker that no marker names commits its claim while the next owner is taking over."""
    script = Script(simulation)
    paused = script.once(CrashPoint.BEFORE_COMMIT, SimulatedWorker.pause)
    zombie = script.start_worker()
    script.wait(lambda: paused)
    committed = simulation.scheduler.create_event()
    simulation.kafka.on_commit.append(lambda _: committed.set())
    script.once(CrashPoint.BEFORE_CLAIM, lambda _: (zombie.resume(), committed.wait(1)))
    script.start_worker()
    simulation.sleep(EXPIRY_S)
    zombie.resume()
    script.finish()


def claim_fails_and_partition_leaves(simulation: Simulation) -> None:
    """A worker restores a partition, cannot commit its claim, and loses it to another worker."""
    script = Script(simulation, partitions=2)

    def lose_commits(worker: SimulatedWorker) -> None:
        disturb = partial(script.network.disturb_all, worker.process, "EndTxn")
        disturb(Fate.REQUEST_LOST)
        simulation.scheduler.call_later(COMMIT_S_MAX + 1, disturb, None)
        script.start_worker()

    script.once(CrashPoint.BEFORE_CLAIM, lose_commits)
    script.start_worker()
    simulation.sleep(2 * EXPIRY_S)
    for problem in check_open_tasks(simulation.workers):
        simulation.report_problem(*problem)
    script.finish()


def zombie_reads_newer_backup(simulation: Simulation) -> None:
    """A worker finds no offsets, is cut off, and then reads the offset backup of its successor."""
    script = Script(simulation)
    script.group_protocol = "consumer"  # Its members learn of an expired session from the broker.

    def stall(record: logging.LogRecord) -> None:
        if str(record.msg).startswith("task_taken_over") and len(simulation.workers) == 1:
            script.network.isolate(process := simulation.scheduler.current)
            simulation.scheduler.call_later(EXPIRY_S + 3, script.network.heal, process)
            script.start_worker()
            script.append(-1)

    simulation.on_log.append(stall)
    script.start_worker()
    simulation.sleep(3 * EXPIRY_S)
    script.finish()


def partition_lost(simulation: Simulation) -> None:
    """A worker that has written to the sink is cut off until another has its partition."""
    script = Script(simulation, partitions=2)
    worker, _ = script.start_group(2)
    script.network.isolate(process := worker.process)
    simulation.sleep(EXPIRY_S)
    script.network.heal(process)
    simulation.sleep(EXPIRY_S)
    script.finish()


def outage_at_each_step(simulation: Simulation) -> None:
    """The broker is down for longer than all timeouts, from some step of a commit or a takeover on.

    The worker stays live, is not ready, and resumes in the same process.
    """
    script = Script(simulation)
    [worker] = script.start_group(1)
    health, random = worker.runtime.context.health, simulation.scheduler.get_random("script")
    points = [*CrashPoint]
    in_commit = random.choice(points[: points.index(CrashPoint.AFTER_FINISH) + 1])
    for point in (in_commit, random.choice(_RECOVERY_POINTS)):
        reached = script.once(point, lambda _: script.network.stop_broker())
        script.network.start_broker()
        script.append()
        script.wait(reached.__len__)
        simulation.sleep(OUTAGE_S)
        if health.check_readiness().ok or not health.check_liveness().ok:
            simulation.report_problem(
                "wrong health in an outage", str(health.check_readiness().document)
            )
    script.network.start_broker()
    script.finish()
    script.wait(lambda: health.check_readiness().ok)


def stop_during_outage(simulation: Simulation) -> None:
    """SIGTERM ends a worker in order while the broker is down, within Kubernetes' grace period."""
    script = Script(simulation)
    [worker] = script.start_group(1)
    random = simulation.scheduler.get_random("script")
    point = random.choice((CrashPoint.BEFORE_SEND_OFFSETS, CrashPoint.BEFORE_COMMIT))
    script.once(point, lambda _: script.network.stop_broker())
    script.append()
    simulation.sleep(random.choice((0.5, 5, 20, 50)))
    worker.stop()
    if not simulation.wait_until(worker.exits.__len__, STOP_S):
        simulation.report_problem("stalled", "the worker does not stop")
    script.network.start_broker()
    script.finish()


def kill_with_unfinished_rows(simulation: Simulation) -> None:
    """A worker commits an epoch without rows while the sink is down, and is then killed."""
    script = Script(simulation)
    [worker] = script.start_group(1)
    script.once(CrashPoint.BEFORE_FINISH, lambda _: setattr(script.database, "is_available", False))
    for sign in (1, -1):
        script.append(sign)
        simulation.sleep(0.5)
    worker.kill()
    script.database.is_available = True
    script.finish()


def prepare_response_lost(simulation: Simulation) -> None:
    """The sink prepares an epoch, but the connection breaks before it responds."""
    script = Script(simulation)
    script.start_group(1)

    def disconnect(_: SimulatedWorker) -> None:
        raise ParticipantUnavailable("the connection broke")

    script.once(CrashPoint.DURING_PREPARE, disconnect)
    script.finish()


def sink_loses_rows(simulation: Simulation) -> None:
    """The database loses a prepared transaction. Its worker and the next one must both exit."""
    script = Script(simulation)
    [worker] = script.start_group(1)
    simulation.is_expected_exit = lambda ended: ended.code == 4
    script.once(CrashPoint.BEFORE_FINISH, lambda _: script.lose_prepared())
    script.append()
    if not simulation.wait_until(lambda: len(worker.exits) > 1, 2 * EXPIRY_S):
        simulation.report_problem("two_phase sink: rows lost silently", str(worker.exits))


def scan_finds_orphan(simulation: Simulation) -> None:
    """The PREPARE of a worker instance that no marker names arrives after all takeovers."""
    script = Script(simulation)
    script.start_group(1)
    script.prepare_late(Incarnation("departed0000"))
    script.finish()


def scan_during_commit(simulation: Simulation) -> None:
    """A worker scans the sink while another has prepared an epoch, but not yet committed it."""
    script = Script(simulation, partitions=2)
    workers = script.start_group(2)

    def scan(owner: SimulatedWorker) -> None:
        [other] = [each for each in workers if each is not owner]
        other.call(lambda app: resolve_orphaned_sink_txns(get_runtime(app).branches), PATIENCE_S)

    script.once(CrashPoint.AFTER_PREPARE, scan)
    script.finish()


def scan_during_claim(simulation: Simulation) -> None:
    """A scan fences a worker without partitions, which then claims one and prepares an epoch."""
    script = Script(simulation)
    owner, claimer, scanner = sorted(
        script.start_group(3), key=lambda each: not each.runtime.membership.assigned
    )
    remove_late_branch = script.prepare_late(claimer.runtime.context.incarnation)
    fenced, scanned = simulation.scheduler.create_event(), simulation.scheduler.create_event()
    prepared = script.once(CrashPoint.AFTER_PREPARE, lambda _: scanned.wait(3))

    async def scan(app: Any) -> None:
        runtime = get_runtime(app)
        steps = prepared_txn_recovery.resolve_orphaned_sink_txns(runtime.context.incarnation)
        effect = next(steps)
        while not isinstance(effect, prepared_txn_recovery.OrphanedSinkTxnScanFinished):
            answer = await runtime.branches.perform(effect)
            if isinstance(effect, prepared_txn_recovery.FenceIncarnations):
                fenced.set()
                while not prepared:  # noqa: ASYNC110 - another process sets it
                    await asyncio.sleep(0.05)
            effect = steps.send(answer)

    def run_scan() -> None:
        with suppress(WorkerUnavailable):
            scanner.call(scan, PATIENCE_S)
        scanned.set()

    simulation.spawn(run_scan, "scan")
    script.wait(fenced.is_set)
    remove_late_branch()
    owner.restart_s = None
    owner.stop()
    simulation.sleep(0.5)
    script.finish()


def pause_while_idle(simulation: Simulation) -> None:
    """An idle worker notices a pause as quickly as a busy one."""
    script = Script(simulation)
    [worker] = script.start_group(1)
    for pause in (PauseAction.PAUSE, PauseAction.RESUME):

        async def command(pause: PauseAction = pause) -> None:
            pause_or_resume_agent(script._make_app(), "copy", pause, "operator")

        simulation.run_command(command)
        is_wanted = pause is PauseAction.PAUSE
        if not simulation.wait_until(
            lambda is_wanted=is_wanted: bool(worker.runtime.intake.paused) == is_wanted,
            TOPICS_CHECK_INTERVAL_S + 0.5,
        ):
            simulation.report_problem("pause noticed late", pause.name)
    script.finish()


def stop_for_calls_ahead(simulation: Simulation) -> None:
    """Two calls ahead of an agent fail under ``on_error="stop"`` until the service is repaired."""
    failing = {2, 3}

    def make_app() -> Any:
        app = onceflow.App(APP_ID, topic_partitions=1, session_timeout_ms=SESSION_S * 1000)
        out = app.topic("out", value_serializer="json")

        async def call(number: int) -> None:
            await asyncio.sleep(0.3 if number == 1 else number / 100)
            if number in failing:
                raise ValueError(number)

        @app.agent(app.topic("a", value_serializer="json"), ahead=call, on_error="stop")
        async def copy(stream):
            async for number, _ in stream:
                await out.send(value=number)

        return app

    simulation.kafka.create_topic("a", 1)
    for number in (1, 2, 3):
        simulation.kafka.append("a", None, b"%d" % number)
    # Depending on timing, these exits count as crashes, and the last one then names that cause.
    simulation.is_expected_exit = lambda ended: "a[0] offset 1" in str(ended.error)
    worker = simulation.add_worker(make_app)
    worker.start()
    if not simulation.wait_until(lambda: len(worker.exits) == 8, PATIENCE_S):
        simulation.report_problem("stalled", "the worker does not stop")
    failing.clear()
    simulation.wait_until(lambda: not simulation.kafka.lag(APP_ID, ["a"]), PATIENCE_S)
    sent = [json.loads(each.value) for each in simulation.kafka.records("out")]
    for problem in compare("send", sent, [1, 2, 3]):
        simulation.report_problem(*problem)


def new_topic_during_outage(simulation: Simulation) -> None:
    """A record names a new topic while the broker is down; that is no failure of the record."""
    network, is_first = simulation.kafka.network, [True]

    def make_app() -> Any:
        app = onceflow.App(APP_ID, topic_partitions=1, retries_max=0, on_error="stop")

        @app.agent(app.topic("a", value_serializer="json"))
        async def route(stream):
            async for name in stream:
                if is_first and is_first.pop():
                    network.stop_broker()
                    simulation.scheduler.call_later(OUTAGE_S, network.start_broker)
                await app.topic(name).send(value=b"1")

        return app

    simulation.kafka.create_topic("a", 1)
    simulation.kafka.append("a", None, b'"named"')
    simulation.add_worker(make_app).start()
    simulation.wait_until(lambda: not simulation.kafka.lag(APP_ID, ["a"]), OUTAGE_S + PATIENCE_S)
    for problem in compare("send", [len(simulation.kafka.records("named"))], [1]):
        simulation.report_problem(*problem)


def abort_under_backpressure(simulation: Simulation) -> None:
    """After an abort, records that fill the in-flight limit wait for a table that was paused."""
    kafka, limit, is_first = simulation.kafka, 20, [True]
    earlier_ms = int(env.time() * 1000) - 60_000

    def make_app() -> Any:
        app = onceflow.App(APP_ID, topic_partitions=1, in_flight_records=limit, run_records=limit)
        out = app.topic("out", value_serializer="json")
        right = app.topic("right", key_type=str, value_serializer="json")
        prices = app.Table("prices").follow(right)

        @app.agent(app.topic("a", value_serializer="json"), after=[prices], wait=float("inf"))
        async def copy(stream):
            async for number in stream:
                await out.send(value=number)
                if is_first and is_first.pop():
                    for _ in range(2 * limit):
                        kafka.append("right", b'"key"', b"1", timestamp_ms=earlier_ms)
                    await asyncio.sleep(HOLD_S + 1)
                    # The partition is not paused as a suspect, so all its records are queued again.
                    raise Unreachable("a service is down")

        return app

    for topic in ("a", "right", "out"):
        kafka.create_topic(topic, 1)
    for number in range(limit):
        kafka.append("a", None, b"%d" % number)
    simulation.add_worker(make_app).start()
    if not simulation.wait_until(lambda: not kafka.lag(APP_ID, ["a", "right"]), PATIENCE_S):
        simulation.report_problem("stalled", "the records still wait for the table")
    sent = [json.loads(each.value) for each in kafka.records("out")]
    for problem in compare("send", sent, [*range(limit)]):
        simulation.report_problem(*problem)


def turn_of_a_blocked_partition(simulation: Simulation) -> None:
    """A backlog gives way to a partition that has lag, but never delivers a record."""
    kafka, count = simulation.kafka, 40

    def make_app() -> Any:
        app = onceflow.App(APP_ID, memory_budget_bytes="64MiB")
        out = app.topic("out", value_serializer="json")

        @app.agent(app.topic("a", "blocked", value_serializer="json"))
        async def forward(stream):
            async for number in stream:
                await out.send(value=number)

        return app

    for topic, records in {"a": count, "blocked": 1, "out": 0}.items():
        kafka.create_topic(topic, 1)
        for number in range(records):
            kafka.append(topic, None, b"%d" % number)
    kafka.network.stalled_partitions.add(Partition("blocked", 0))
    with override_capacities([*SHORT_TURNS, ("kafka.backpressure._RECORD_BYTES_MIN", 1 << 30)]):
        simulation.add_worker(make_app).start()
        if not simulation.wait_until(lambda: not kafka.lag(APP_ID, ["a"]), PATIENCE_S):
            simulation.report_problem("stalled", "the backlog still gives way")
    forwarded = [json.loads(each.value) for each in kafka.records("out")]
    for problem in compare("send", forwarded, [*range(count)]):
        simulation.report_problem(*problem)


def _make_app_with_unequal_readers() -> Any:
    app = onceflow.App(APP_ID, topic_partitions=1, record_timeout_s=2, retries_max=1000)
    source, out = app.topic("a"), app.topic("out")

    @app.agent(app.topic("b"), on_error="retry")
    async def fail(stream):
        async for _ in stream:
            await out.send(value=1)
            raise OSError("unavailable")

    @app.agent(source)
    async def fast(stream):
        async for _ in stream:
            await out.send(value=2)

    @app.agent(source)
    async def slow(stream):
        async for _ in stream:
            await asyncio.sleep(0.2)

    return app


def slow_reader_next_to_a_failing_record(simulation: Simulation) -> None:
    """A slow agent shares a backlog with a fast one while another topic's record is retried."""
    kafka = simulation.kafka
    for topic in ("a", "b"):
        kafka.create_topic(topic, 1)
    kafka.append("b", None, b"1")
    for _ in range(40):
        kafka.append("a", None, b"1")
    simulation.add_worker(_make_app_with_unequal_readers).start()
    if not simulation.wait_until(lambda: not kafka.lag(APP_ID, ["a"]), PATIENCE_S):
        simulation.report_problem("stalled", f"{kafka.lag(APP_ID, ['a'])} records wait")


def _history_app(begin_s: int) -> Any:
    app = onceflow.App(APP_ID, topic_partitions=1, session_timeout_ms=SESSION_S * 1000)
    checked, out, results = (app.topic(name) for name in ("checked", "out", "results"))

    async def report(key, count):
        await results.send(value=[key[1][0] - begin_s, count])

    minute = app.Table("minute", default=int, on_window_close=report, late="late")
    minute = minute.tumbling(60, grace=0)

    @app.agent(app.topic("a", time="at"), sink=[out])
    async def check(stream):
        async for event in stream.events():
            await event.forward(checked)
            yield event.value

    @app.agent(checked)
    async def count(stream):
        async for _ in stream:
            minute["all"] += 1

    return app


def history_under_default_retention(simulation: Simulation) -> None:
    """Events of last year pass own topics, late topics and outputs while retention is applied."""
    kafka = simulation.kafka

    for topic in ("a", "checked", "out", "results", "late"):
        kafka.create_topic(topic, 1)
    begin_s = (int(env.time()) - 365 * 86_400) // 60 * 60
    simulation.add_worker(partial(_history_app, begin_s)).start()
    for second in (times_s := (0, 30, 70, 200, 10, 400)):
        kafka.append("a", None, b'{"at": %d}' % (begin_s + second))
        for _ in range(100):
            simulation.sleep(0.05)
            kafka.clean_logs()
    simulation.wait_until(lambda: not kafka.lag(APP_ID, ["a", "checked"]), PATIENCE_S)
    if simulation.scheduler.paths["kafka.retention"]:
        simulation.report_problem("lost", "retention deleted records that were written seconds ago")
    wanted = {
        "out": [{"at": begin_s + second} for second in times_s],
        "late": [{"at": begin_s + 10}],
        "results": [[0, 2], [60, 1], [180, 1]],
    }
    for topic, values in wanted.items():
        found = [json.loads(each.value) for each in kafka.records(topic)]
        if found != values:
            simulation.report_problem("lost", f"{topic} has {found} instead of {values}")


SCENARIOS = {
    each.__name__: each
    for each in (
        *(late_duplicate_commit, unknown_outcome, zombie_sends_claim, zombie_commits_claim),
        *(kill_at_each_step, pause_while_idle, claim_fails_and_partition_leaves),
        *(stop_for_calls_ahead, zombie_reads_newer_backup, history_under_default_retention),
        *(partition_lost, kill_with_unfinished_rows, prepare_response_lost, sink_loses_rows),
        *(scan_finds_orphan, scan_during_commit, scan_during_claim),
        *(outage_at_each_step, stop_during_outage, new_topic_during_outage),
        *(rollback_after_tombstones_expired, worker_learns_of_cutover_late),
        *(takeover_of_due_timers, timers_fall_due_after_the_report),
        *(cutover_while_copy_is_held_back, outer_join_renamed_and_rebuilt),
        *(cutover_with_incomplete_lists, chained_windows_close_in_the_cutover),
        *(chained_windows_and_a_command_without_rounds, chained_windows_and_workers_without_rounds),
        *(rebuild_past_a_failed_call, abort_under_backpressure, turn_of_a_blocked_partition),
        *(takeover_cancelled_while_reading_the_role, slow_reader_next_to_a_failing_record),
    )
}
