"""Scripted upgrades, for situations that generated plans rarely or never reach."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import pytest
from confluent_kafka import Producer

import onceflow
from onceflow.engine.clients.upgrade_role_writer import write_roles
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.upgrade.epoch_listener import ShadowEpochListener
from onceflow.errors import OnceflowError
from onceflow.ids import Partition
from onceflow.operate.upgrade import cutover
from onceflow.operate.upgrade.cutover import CutoverOptions, cut_over, roll_back
from onceflow.simulation.kafka import CommittedTransaction, Fate
from onceflow.simulation.scheduler import START_WALL_S
from onceflow.simulation.simulation import Simulation
from onceflow.simulation.worker import SimulatedWorker
from simulation.workers.capacities import override_capacities
from simulation.workers.model import (
    ALWAYS,
    APP_ID,
    Action,
    Agent,
    Error,
    Failure,
    Operation,
    Plan,
    Record,
    Source,
    Step,
    StreamJoin,
    Style,
    Version,
)
from simulation.workers.oracle import compare
from simulation.workers.plan import HISTORICAL_AGE_S
from simulation.workers.scenario import run_plan
from simulation.workers.versions import app_id, internal_topics

PATIENCE_S = 100
OPEN_S = 8
STALL_S = 0.5
TIMER_KEYS = "klmnopqrstuv"
TOMBSTONES_S = 10
"""The ``delete.retention.ms`` of a changelog whose tombstones expire during a run."""


def _store_app(version: int) -> Any:
    """Return an application that sets and deletes keys, and emits the value that each one had."""
    flags = {"upgrade_from": APP_ID} if version > 1 else {}
    app = onceflow.App(APP_ID, version=version, topic_partitions=1, **flags)
    out, values = app.topic("out", key_type=str), app.Table("values")

    @app.agent(app.topic("a", key_type=str))
    async def store(stream):
        async for key, value in stream.items():
            await out.send(key=key, value=[values.pop(key, None)])
            if value:
                values[key] = value

    return app


class _Store:
    """Two versions of `_store_app` with one worker each. Version 2 has copied three keys."""

    def __init__(self, simulation: Simulation) -> None:
        self._simulation = simulation
        for topic in ("a", "out"):
            simulation.kafka.create_topic(topic, 1)
        self.old, new = (simulation.add_worker(partial(_store_app, each)) for each in (1, 2))
        self.old.start()
        self.process(1, kept=1, deleted=2, changed=3)
        new.start()
        self.process(2)

    def process(self, version: int, **values: int) -> None:
        """Append records, and wait until a version has committed all input."""
        kafka = self._simulation.kafka
        for key, value in values.items():
            kafka.append("a", key.encode(), b"%d" % value)
        self._simulation.wait_until(lambda: not kafka.lag(app_id(version), ["a"]), PATIENCE_S)

    def check(self, version: int, **expected: int | None) -> None:
        """Check the values that the active version has for some keys."""
        self.process(version, **dict.fromkeys(expected, 0))
        outputs = self._simulation.kafka.records("out")[-len(expected) :]
        found = [(each.key.decode(), *json.loads(each.value)) for each in outputs]
        for problem in compare("value", found, expected.items()):
            self._simulation.report_problem(*problem)


def _switch(simulation: Simulation, command: Any, make_app: Any = _store_app) -> None:
    async def run() -> None:
        await command(get_runtime(make_app(2)), CutoverOptions(wait_s=PATIENCE_S), lambda _: None)

    simulation.run_command(run)


def takeover_cancelled_while_reading_the_role(simulation: Simulation) -> None:
    """A rebalance cancels a standby's takeover. Its other partitions must go on."""

    async def begin_and_cancel(app: Any) -> None:
        check = asyncio.create_task(get_runtime(app).upgrade_watcher.prepare_partition_takeover())
        await asyncio.sleep(0)
        check.cancel()

    store = _Store(simulation)
    simulation.workers[1].call(begin_and_cancel, 1)
    _switch(simulation, cut_over)
    store.check(2, kept=1)


def rollback_after_tombstones_expired(simulation: Simulation) -> None:
    """The inactive version is down while a key is deleted and compaction removes the tombstone."""
    config = {"cleanup.policy": "compact", "delete.retention.ms": str(TOMBSTONES_S * 1000)}
    simulation.kafka.create_topic(f"{app_id(2)}-values-changelog", 1, config)
    store = _Store(simulation)
    _switch(simulation, cut_over)
    simulation.sleep(1)
    store.old.shut_down()
    simulation.wait_until(lambda: store.old.process is None, PATIENCE_S)
    store.process(2, deleted=0, changed=4)
    for _ in range(2):
        simulation.sleep(TOMBSTONES_S + 1)
        simulation.kafka.clean_logs()
    store.old.start()
    _switch(simulation, roll_back)
    store.check(1, kept=1, deleted=None, changed=4)


def cutover_while_copy_is_held_back(simulation: Simulation) -> None:
    """An open transaction in the changelog hides later changes from the copy until it times out."""
    store = _Store(simulation)
    settings = {"transactional.id": "killed", "transaction.timeout.ms": OPEN_S * 1000}
    producer = simulation.kafka.client(Producer, settings)
    producer.init_transactions(PATIENCE_S)
    producer.begin_transaction()
    producer.produce(f"{APP_ID}-values-changelog", b"5", b'"kept"', partition=0)
    producer.flush(PATIENCE_S)
    store.process(1, changed=4)
    _switch(simulation, cut_over)
    store.check(2, kept=1, changed=4)


def _listing_app(version: int) -> Any:
    flags = {"upgrade_from": APP_ID, "rebuild": ["totals"]} if version > 1 else {}
    app = onceflow.App(APP_ID, version=version, topic_partitions=1, **flags)
    out, totals = app.topic("out"), app.Table("totals", default=int)

    @app.agent(app.topic("a"))
    async def add(stream):
        async for values in stream.group_by(lambda _: "all", name="all").take(10, within=None):
            totals["all"] += len(values)
            await out.send(value=totals["all"])

    return app


def cutover_with_incomplete_lists(simulation: Simulation) -> None:
    """Both versions hold records of their repartition topics in lists that will never fill."""
    kafka = simulation.kafka
    for topic in ("a", "out"):
        kafka.create_topic(topic, 1)
    for _ in range(13):
        kafka.append("a", b"key", b"1")
    for version in (1, 2):
        simulation.add_worker(partial(_listing_app, version)).start()
        simulation.wait_until(partial(kafka.records, "out"), PATIENCE_S)
    _switch(simulation, cut_over, _listing_app)
    for _ in range(10):
        kafka.append("a", b"key", b"1")
    simulation.wait_until(lambda: len(kafka.records("out")) > 2, PATIENCE_S)
    totals = [each.value for each in kafka.records("out")]
    for problem in compare("total", totals, [b"10", b"13", b"23"]):
        simulation.report_problem(*problem)


def _repartitioning_app(version: int) -> Any:
    flags = {"upgrade_from": APP_ID} if version > 1 else {}
    app = onceflow.App(APP_ID, version=version, topic_partitions=2, **flags)
    out = app.topic("out")

    @app.agent(app.topic("a"))
    async def forward(stream):
        async for number in stream.group_by(str, name="number"):
            await out.send(value=number)

    return app


def worker_learns_of_cutover_late(simulation: Simulation) -> None:
    """A worker that is still ready gets repartitioned records from one that is already active."""
    kafka, numbers = simulation.kafka, range(8)
    for topic in ("a", "out"):
        kafka.create_topic(topic, 2)
    simulation.add_worker(partial(_repartitioning_app, 1)).start()
    simulation.wait_until(lambda: kafka.committed(APP_ID), PATIENCE_S)
    workers = [simulation.add_worker(partial(_repartitioning_app, 2)) for _ in range(2)]
    for worker in workers:
        worker.start()
    simulation.sleep(2)
    disturb_looks = partial(kafka.network.disturb_all, workers[0].process, "ListOffsetsQuery")

    def on_commit(transaction: CommittedTransaction) -> None:
        if any(b'"marker":"rests"' in (each.value or b"") for each in transaction.records):
            disturb_looks(Fate.REQUEST_LOST)

    kafka.on_commit.append(on_commit)
    _switch(simulation, cut_over, _repartitioning_app)
    for number in numbers:
        kafka.append("a", None, b"%d" % number, partition=number // 4)
    simulation.sleep(2)
    disturb_looks(None)
    topics = ["a", *internal_topics(kafka, 2)]
    simulation.wait_until(lambda: not kafka.lag(app_id(2), topics), PATIENCE_S)
    for problem in compare("send", [int(each.value) for each in kafka.records("out")], numbers):
        simulation.report_problem(*problem)


def _reminding_app(version: int) -> Any:
    """Return an application in which a window's result sets timers that are due at once.

    Version 2 has a longer grace period, so it closes its windows only during the cutover.
    """
    flags = {"upgrade_from": APP_ID, "rebuild": ["counts", "timers"]} if version > 1 else {}
    app = onceflow.App(APP_ID, version=version, topic_partitions=2, **flags)
    results, out = app.topic(f"results-{version}"), app.topic("out")

    async def forward(key: Any, _: int) -> None:
        await results.send(value=key[0], partition=1)

    async def remind(key: str, _: None) -> None:
        await out.send(value=key)

    counts = app.Table("counts", default=int, on_window_close=forward, per_partition=True)
    counts = counts.tumbling(10, grace=0 if version == 1 else 1000)
    timers = app.Timers("timers", on_due=remind, grace=0, per_partition=True)

    @app.agent(app.topic("a", key_type=str))
    async def count(stream):
        async for event in stream.events():
            counts[event.key] += 1

    @app.agent(results)
    async def set_timers(stream):
        async for event in stream.events():
            for key in TIMER_KEYS if event.value == "first" else ():
                timers.set(key, at=event.timestamp - 1)

    return app


def _stall_ready_workers(
    simulation: Simulation, workers: list[SimulatedWorker], *, is_taken_over: bool
) -> None:
    """Stall workers after each commit in the role READY, so that the command sees every one.

    With ``is_taken_over``, the worker that has set the timers also leaves the group.
    """
    is_ready = False

    def stall(worker: SimulatedWorker) -> None:
        worker.pause()
        simulation.sleep(STALL_S)
        worker.resume()

    def on_commit(transaction: CommittedTransaction) -> None:
        nonlocal is_ready
        is_ready |= any(b'"marker":"ready"' in (each.value or b"") for each in transaction.records)
        for worker in workers if is_ready else ():
            runtime = worker.runtime
            if runtime and runtime.context.incarnation in transaction.transactional_id:
                simulation.spawn(partial(stall, worker), "stall")
                read = transaction.offsets.get(Partition("results-2", 1))
                if is_taken_over and read and read.offset and len(workers) > 1:
                    workers.remove(worker)
                    worker.shut_down()

    simulation.kafka.on_commit.append(on_commit)


def _cut_over_to_slow_workers(simulation: Simulation, *, is_taken_over: bool) -> None:
    """Cut over to two workers that fire one timer per commit. No timer may fire again."""
    kafka, start_ms = simulation.kafka, int(START_WALL_S - HISTORICAL_AGE_S) * 1000
    for topic in ("a", "results-1", "results-2", "out"):
        kafka.create_topic(topic, 2)

    def advance_watermark(to_s: int) -> None:
        for number in range(2):
            kafka.append("a", b"later", b"1", partition=number, timestamp_ms=start_ms + to_s * 1000)

    kafka.append("a", b"first", b"1", partition=0, timestamp_ms=start_ms)
    advance_watermark(100)
    simulation.add_worker(partial(_reminding_app, 1)).start()
    simulation.wait_until(lambda: len(kafka.records("out")) >= len(TIMER_KEYS), PATIENCE_S)
    workers = [simulation.add_worker(partial(_reminding_app, 2)) for _ in range(2)]
    _stall_ready_workers(simulation, workers, is_taken_over=is_taken_over)
    with override_capacities([("engine.punctuation.window_closing.EXPIRED_ROWS_PER_EPOCH", 1)]):
        for worker in workers:
            worker.start()
        simulation.sleep(2)
        _switch(simulation, cut_over, _reminding_app)
        advance_watermark(2000)
        simulation.sleep(2 * STALL_S * len(TIMER_KEYS))
    for problem in compare("send", [json.loads(e.value) for e in kafka.records("out")], TIMER_KEYS):
        simulation.report_problem(*problem)


def timers_fall_due_after_the_report(simulation: Simulation) -> None:
    """A standby worker that is ready gets a result of the other one, which sets due timers."""
    _cut_over_to_slow_workers(simulation, is_taken_over=False)


def takeover_of_due_timers(simulation: Simulation) -> None:
    """A standby worker that is ready takes over from one that has timers left to fire."""
    _cut_over_to_slow_workers(simulation, is_taken_over=True)


def _rolling_up_app(version: int) -> Any:
    """Return an application that sums its input in three windows, with topics between them.

    Version 2 has a longer grace period, so it closes its first windows only during the cutover.
    """
    flags = {"upgrade_from": APP_ID, "rebuild": ["tens", "minutes", "hours"]} if version > 1 else {}
    app = onceflow.App(APP_ID, version=version, topic_partitions=1, **flags)
    of_tens = app.topic(f"tens-{version}", key_type=str)
    of_minutes = app.topic(f"minutes-{version}", key_type=str)
    out = app.topic("out")

    async def send_ten(key: Any, total: int) -> None:
        await of_tens.send(key=key[0], value=total)

    async def send_minute(key: Any, total: int) -> None:
        await of_minutes.send(key=key[0], value=total)

    async def send_hour(key: Any, total: int) -> None:
        await out.send(value=[key[0], total])

    tens = app.Table("tens", default=int, on_window_close=send_ten)
    tens = tens.tumbling(10, grace=0 if version == 1 else 1000)
    minutes = app.Table("minutes", default=int, on_window_close=send_minute).tumbling(60, grace=0)
    hours = app.Table("hours", default=int, on_window_close=send_hour).tumbling(3600, grace=0)

    @app.agent(app.topic("a", key_type=str))
    async def add_to_tens(stream):
        async for key, amount in stream.items():
            tens[key] += amount

    @app.agent(of_tens)
    async def add_to_minutes(stream):
        async for key, amount in stream.items():
            minutes[key] += amount

    @app.agent(of_minutes)
    async def add_to_hours(stream):
        async for key, amount in stream.items():
            hours[key] += amount

    return app


def chained_windows_close_in_the_cutover(simulation: Simulation) -> None:
    """The results of the windows that a ready standby closes are not late for its next windows."""
    _cut_over_chained_windows(simulation, lambda: None)


def chained_windows_and_a_command_without_rounds(simulation: Simulation) -> None:
    """As in release 0.6.0, the roles name no unsettled tables. The standby never gets ready."""

    def write_plain_roles(*arguments: Any) -> None:
        write_roles(*arguments[:4])

    patch = cutover, "write_roles", write_plain_roles
    _cut_over_chained_windows(simulation, partial(_expect_refusal, simulation, patch, "cancelled"))


def chained_windows_and_workers_without_rounds(simulation: Simulation) -> None:
    """As in release 0.6.0, the reports name no waiting tables. The command refuses."""
    build = ShadowEpochListener.build_progress_report

    def build_plain_report(listener: ShadowEpochListener) -> Any:
        return build(listener)._replace(waiting=None)

    patch = ShadowEpochListener, "build_progress_report", build_plain_report
    phrase = "windows of tens, and its workers cannot hold minutes open"
    _cut_over_chained_windows(simulation, partial(_expect_refusal, simulation, patch, phrase))


def _expect_refusal(simulation: Simulation, patch: tuple[Any, str, Any], phrase: str) -> None:
    with pytest.MonkeyPatch.context() as patcher:
        patcher.setattr(*patch)
        try:
            _switch(simulation, cut_over, _rolling_up_app)
        except OnceflowError as error:
            if phrase not in str(error):
                raise
        else:
            simulation.report_problem("cutover not refused", phrase)


def _cut_over_chained_windows(simulation: Simulation, try_first: Callable[[], None]) -> None:
    kafka = simulation.kafka
    start_s = int(START_WALL_S - HISTORICAL_AGE_S) // 3600 * 3600 - 3 * 3600
    for topic in ("a", "tens-1", "tens-2", "minutes-1", "minutes-2", "out"):
        kafka.create_topic(topic, 1)

    def append(amount: int, at_s: int, key: bytes = b"paid") -> None:
        kafka.append("a", key, b"%d" % amount, timestamp_ms=(start_s + at_s) * 1000)

    append(1, 0)
    append(2, 70)
    append(4, 200)
    simulation.add_worker(partial(_rolling_up_app, 1)).start()
    simulation.sleep(5)
    simulation.add_worker(partial(_rolling_up_app, 2)).start()
    try_first()
    _switch(simulation, cut_over, _rolling_up_app)
    for at_s in (4000, 6000, 8000):
        append(0, at_s, b"later")
    simulation.wait_until(partial(kafka.records, "out"), PATIENCE_S)
    totals = [tuple(json.loads(each.value)) for each in kafka.records("out")]
    for problem in compare("total", totals, [("paid", 7)]):
        simulation.report_problem(*problem)


def _plan(agent: Agent, topics: str, version: Version) -> Plan:
    """Return a plan with a record for each letter of ``topics``, and a cutover in their middle."""
    start_ms = int(START_WALL_S - HISTORICAL_AGE_S) * 1000
    records = tuple(
        Record(f"{topic}{n}", topic, "k0", "k0", start_ms + n * 20_000, at_s=n / 2)
        for n, topic in enumerate(topics)
    )
    operations = Operation(Action.START, 0.5), Operation(Action.CUTOVER, len(topics) / 4)
    versions = Version(1), replace(version, operations=operations)
    return Plan(seed=0, agents=(agent,), records=records, settings={}, versions=versions)


def outer_join_renamed_and_rebuilt(simulation: Simulation) -> None:
    """The timers of unmatched records are an internal table, which is renamed with its join."""
    agent = Agent("g0", Source.JOIN, Style.PLAIN, (Step.SEND,))
    plan = _plan(agent, "abababab", Version(2, rebuild=("joined",), renamed=("joined",)))
    run_plan(replace(plan, stream_join=StreamJoin("outer")), simulation)


def rebuild_past_a_failed_call(simulation: Simulation) -> None:
    """The standby makes no async I/O call for a record that the old version has dead-lettered."""
    failure = Failure("a0", "ahead", Error.VALUE_ERROR, ALWAYS)
    agent = Agent("g0", Source.A, Style.AHEAD, (Step.COUNT,), "dead_letter", failures=(failure,))
    run_plan(_plan(agent, "aaaaaa", Version(2, rebuild=("count_a",))), simulation)
