"""Scripted scenarios for agents that subscribe to a topic, or start to read it, after an await."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any

import onceflow
from onceflow.decisions.replay_checkpoints import decode_checkpoint
from onceflow.engine.context.worker_context import replay_checkpoint_topic
from onceflow.limits import SET_UP_S_MAX, TRIM_INTERVAL_S
from onceflow.operate.agent_pause import PauseAction, pause_or_resume_agent
from onceflow.simulation.faults import Fault, FaultKind, inject_faults
from onceflow.simulation.simulation import Simulation
from onceflow.simulation.store_damage import StoreDamage
from simulation.workers.directed import PATIENCE_S
from simulation.workers.model import APP_ID
from simulation.workers.oracle import compare

SET_UP_S = SET_UP_S_MAX + 5
"""A set-up for which the worker does not wait."""
REPLAYED = [("onceflow-readers", b'["a", "charge"]')]


def _expect(simulation: Simulation, sent: list[Any], warnings: int = 0) -> None:
    """Check the output, and how often a subscription was reported as late."""
    kafka = simulation.kafka
    simulation.wait_until(lambda: not kafka.lag(APP_ID, ["a"]), PATIENCE_S)
    simulation.sleep(2 * SET_UP_S)
    for problem in compare("send", [json.loads(e.value) for e in kafka.records("out")], sent):
        simulation.report_problem(*problem)
    if (found := simulation.scheduler.paths["log.subscribed_late"]) != warnings:
        simulation.report_problem("subscribed_late", f"{found} reports instead of {warnings}")


def _make_shop(opening: str, set_up_s: float = SET_UP_S) -> Any:
    """Return an application with two readers of topic a. One opens it as ``opening`` says."""
    app = onceflow.App(APP_ID, topic_partitions=1, retry_backoff_ms=10)
    source, out = app.topic("a"), app.topic("out")
    outside = source.stream() if opening == "outside" else None

    @app.agent(source if opening == "declared" else app.topic("b"), name="charge")
    async def charge(stream):
        if opening == "first":
            stream = source.stream()
        await asyncio.sleep(set_up_s)
        async for _ in source.stream() if opening == "late" else outside or stream:
            await out.send(value="charged")

    @app.agent(source, name="ship")
    async def ship(stream):
        async for _ in stream:
            await out.send(value="shipped")

    return app


def _start(simulation: Simulation, make_app: Callable[[], Any], headers: Any = ()) -> Any:
    for topic in ("a", "b", "out"):
        simulation.kafka.create_topic(topic, 1)
    simulation.kafka.append("a", None, b"1", headers=headers)
    worker = simulation.add_worker(make_app)
    worker.start()
    return worker


def replay_during_set_up(simulation: Simulation, opening: str = "declared") -> None:
    """A replayed dead letter arrives while its agent still awaits something before its loop."""
    _start(simulation, partial(_make_shop, opening), REPLAYED)
    _expect(simulation, ["charged"])


def replay_to_a_further_topic(simulation: Simulation) -> None:
    """The same for a topic that the agent opens before it awaits."""
    replay_during_set_up(simulation, "first")


def replay_to_an_outside_stream(simulation: Simulation) -> None:
    """The same for a stream that was created outside of the agent."""
    replay_during_set_up(simulation, "outside")


def replay_before_a_late_subscription(simulation: Simulation) -> None:
    """The agent has no subscription yet. No other agent gets the record, and the worker stops."""
    simulation.is_expected_exit = lambda ended: ended.code == 2
    worker = _start(simulation, partial(_make_shop, "late"), REPLAYED)
    _expect(simulation, [], warnings=1)
    if len(worker.exits) != 1:
        simulation.report_problem("subscribed_late", f"the worker's exits are {worker.exits}")


def stream_opened_after_a_short_set_up(simulation: Simulation) -> None:
    """The worker waits for the stream, which therefore misses no record of the backlog."""
    _start(simulation, partial(_make_shop, "late", 5))
    _expect(simulation, ["charged", "shipped"])


def windows_wait_for_a_late_repartition(simulation: Simulation) -> None:
    """After a restart, the input's watermark is ahead of records that wait in a repartition."""
    kafka, begin_ms, is_stuck = simulation.kafka, int(simulation.scheduler.wall_s - 9000) * 1000, []

    def make_app(set_up_s: float) -> Any:
        app = onceflow.App(APP_ID, topic_partitions=1, on_error="wait", idle_after_ms=3_600_000)
        out = app.topic("out")

        async def report(_, count):
            await out.send(value=count)

        table = app.Table("seconds", default=int, on_window_close=report).tumbling(1, grace=0)

        @app.agent(app.topic("c"), name="count")
        async def count(stream):
            await asyncio.sleep(set_up_s)
            async for _ in stream.group_by(str, name="all"):
                if is_stuck:
                    raise OSError("unavailable")
                table["0"] += 1

        return app

    kafka.create_topic("c", 1)
    worker = _start(simulation, lambda: make_app(SET_UP_S if worker.exits else 0))
    for at_ms in (0, 1, 5000):
        kafka.append("c", None, b"0", timestamp_ms=begin_ms + at_ms)
        simulation.sleep(5)
        is_stuck.append(True)
    worker.kill()
    is_stuck.clear()
    worker.start()
    simulation.sleep(SET_UP_S)
    _expect(simulation, [2])


def reopened_stream_is_not_late(simulation: Simulation, read: Any = lambda stream: stream) -> None:
    """An agent that is restarted after a failure opens its stream again, and misses nothing."""
    failures = [ValueError("once")]

    def make_app() -> Any:
        app = onceflow.App(APP_ID, topic_partitions=1, on_error="retry")
        source, out = app.topic("a"), app.topic("out")

        @app.agent(app.topic("b"))
        async def charge(_):
            async for _ in read(source.stream()):
                await out.send(value="charged")
                if failures:
                    raise failures.pop()

        @app.agent(source)
        async def ship(stream):
            async for _ in stream:
                await out.send(value="shipped")

        return app

    _start(simulation, make_app)
    _expect(simulation, ["charged", "shipped"])


def overlapping_stream_is_not_late(simulation: Simulation) -> None:
    """The same with a generator around the stream, which closes it only after the restart."""
    reopened_stream_is_not_late(simulation, lambda stream: stream.items())


def similar_names_are_no_subscriptions(simulation: Simulation) -> None:
    """An agent that waits for a task is not waited for, and gets no replay of another topic."""

    def make_app() -> Any:
        app = onceflow.App(APP_ID, topic_partitions=1)
        out, ready, totals = app.topic("out"), asyncio.Event(), SimpleNamespace()

        @app.task
        async def load():
            ready.set()

        @app.agent(app.topic("b"), name="charge")
        async def moved(stream):
            await ready.wait()
            async for _ in stream:
                totals.throughput = totals.streamed = 1

        @app.agent(app.topic("a"), name="successor")
        async def successor(stream):
            async for _ in stream:
                await out.send(value="charged")

        return app

    _start(simulation, make_app, REPLAYED)
    _expect(simulation, ["charged"])
    if simulation.scheduler.paths["log.agent_starts_late"]:
        simulation.report_problem("start delayed", "no agent opens a further topic")


def pause_during_set_up(simulation: Simulation) -> None:
    """A worker starts with a backlog for a paused agent that awaits something before its loop."""
    make_app = partial(_make_shop, "declared")
    worker = _start(simulation, make_app)
    _expect(simulation, ["charged", "shipped"])
    worker.shut_down()
    simulation.wait_until(lambda: worker.process is None, PATIENCE_S)

    async def pause() -> None:
        pause_or_resume_agent(make_app(), "charge", PauseAction.PAUSE, "operator")

    simulation.run_command(pause)
    simulation.kafka.append("a", None, b"2")
    worker.start()
    _expect(simulation, ["charged", "shipped"])


def _make_late_grouping(set_up_s: float, protocol: str, name: str = "late") -> Any:
    """Return an application whose second topic joins the task of a table after an await."""
    settings = {"group_protocol": protocol, "state_history": "1h", "retries_max": 1}
    app = onceflow.App(APP_ID, topic_partitions=2, **settings)
    source, out, counts = (
        app.topic("a"),
        app.topic("out"),
        app.Table("counts", default=int, per_partition=True),
    )

    @app.agent(app.topic("b"))
    async def group(stream):
        await asyncio.sleep(set_up_s)
        async for _ in stream.group_by(str, name=name):
            pass

    @app.agent(source)
    async def count(stream):
        async for number in stream:
            counts[str(number)] += 1
            await out.send(value=counts[str(number)])

    return app


def _start_late_grouping(
    simulation: Simulation, *set_ups_s: float, protocol: str = "consumer"
) -> Any:
    """Start workers, and return the last when it has begun to subscribe to the second topic."""
    for set_up_s in set_ups_s:
        worker = simulation.add_worker(partial(_make_late_grouping, set_up_s, protocol))
        worker.start()

    def is_subscribing() -> bool:
        topics = worker.runtime.context.topology.partition_counts if worker.runtime else ()
        return any("repartition" in each for each in topics)

    simulation.wait_until(is_subscribing, PATIENCE_S)
    return worker


def takeover_during_late_subscription(simulation: Simulation) -> None:
    """A store is rebuilt before the group has assigned a topic that now belongs to its task."""
    worker = _start_late_grouping(simulation, SET_UP_S, 2 * SET_UP_S)
    StoreDamage(simulation, worker).arm()
    for number in range(4):
        simulation.kafka.append("a", None, b"%d" % number, partition=number % 2)
    _expect(simulation, [1] * 4)
    if not simulation.scheduler.paths["log.store_damaged"]:
        simulation.report_problem("scenario", "no store was damaged")


def outage_during_late_subscription(simulation: Simulation) -> None:
    """A static member reconnects while it subscribes, and is offered its previous assignment."""
    _start_late_grouping(simulation, SET_UP_S, protocol="classic")
    inject_faults(simulation, [Fault(FaultKind.BROKER_OUTAGE, 0, duration_s=12)])
    simulation.sleep(30)
    simulation.kafka.append("a", None, b"1")
    _expect(simulation, [1])


def checkpoint_after_late_subscription(simulation: Simulation) -> None:
    """A replay checkpoint has the offsets of a topic that has joined a running task."""
    _start_late_grouping(simulation, SET_UP_S)
    for number in range(20):
        simulation.kafka.append("a", None, b"%d" % number, partition=number % 2)
        simulation.sleep(10)
    last = [e for e in simulation.kafka.records(replay_checkpoint_topic(APP_ID)) if not e.key][-1]
    topics = {each.topic for each in decode_checkpoint(last.value).offsets}
    if not any("repartition" in each for each in topics):
        simulation.report_problem("checkpoint lacks a topic", str(topics))


def _restart_with_backlog(
    simulation: Simulation, set_up_s: float, outage_at_s: float | None = None, name: str = "late"
) -> None:
    """Restart with an unread record in a repartition topic, and the ``group_by`` named ``name``.

    The record must be reported as left behind if the name has changed, and only then.
    """
    kafka, deployed = simulation.kafka, [0.0, "consumer", "late"]
    worker = simulation.add_worker(lambda: _make_late_grouping(*deployed))
    kafka.create_topic("b", 2)
    kafka.append("b", None, b"1")
    worker.start()
    simulation.sleep(SET_UP_S)
    [topic] = [
        each for each in worker.runtime.context.topology.partition_counts if "repartition" in each
    ]
    worker.shut_down()
    simulation.wait_until(lambda: worker.process is None, PATIENCE_S)
    [record] = kafka.records(topic)
    kafka.append(topic, record.key, record.value, headers=record.headers)
    deployed[:] = set_up_s, "consumer", name
    worker.start()
    if name != "late":
        worker.restart_s = None
        simulation.is_expected_exit = lambda ended: ended.code == 2
    if outage_at_s is not None:
        outage = Fault(FaultKind.LONG_BROKER_OUTAGE, outage_at_s, duration_s=TRIM_INTERVAL_S + 10)
        inject_faults(simulation, [outage])
    simulation.sleep(set_up_s + 2 * TRIM_INTERVAL_S)
    if (found := simulation.scheduler.paths["log.records_left_behind"]) != (name != "late"):
        simulation.report_problem("records_left_behind", f"{found} warnings")


def backlog_is_not_left_behind_in_an_outage(simulation: Simulation) -> None:
    """Kafka is unavailable from before the worker's subscription until the check is due."""
    _restart_with_backlog(simulation, set_up_s=5, outage_at_s=2)


def backlog_is_not_left_behind_by_a_late_agent(simulation: Simulation) -> None:
    """The agent of a repartition topic has not started to read when the check is due."""
    _restart_with_backlog(simulation, set_up_s=TRIM_INTERVAL_S + 10)


def backlog_is_not_left_behind_by_a_new_stream(simulation: Simulation) -> None:
    """A late agent opens its stream during an outage, which delays the second subscription."""
    _restart_with_backlog(simulation, set_up_s=SET_UP_S + 5, outage_at_s=SET_UP_S)


def renamed_grouping_is_reported_after_a_slow_start(simulation: Simulation) -> None:
    """An outage and a late agent only delay the error."""
    _restart_with_backlog(simulation, set_up_s=TRIM_INTERVAL_S + 20, outage_at_s=2, name="renamed")


def late_topic_is_no_failure_of_a_record(simulation: Simulation) -> None:
    """A table rejects a topic that was subscribed to late, and the agent wraps that error."""

    def make_app() -> Any:
        app = onceflow.App(APP_ID, topic_partitions=1, group_protocol="consumer", on_error="skip")
        minute = app.Table("minute", default=int).tumbling(60, grace=0)

        @app.agent(app.topic("a"))
        async def count(stream):
            await asyncio.sleep(SET_UP_S)
            async for _ in stream.group_by(str, name="late"):
                try:
                    minute["1"] += 1
                except Exception as error:  # noqa: BLE001 - as applications do
                    raise RuntimeError(str(error)) from None

        return app

    simulation.is_expected_exit = lambda ended: ended.code == 2
    worker = _start(simulation, make_app)
    simulation.wait_until(lambda: worker.exits, PATIENCE_S)
    if simulation.scheduler.paths["log.record_skipped"] or not worker.exits:
        simulation.report_problem("a valid record is skipped", str(worker.exits))


SUBSCRIPTION_SCENARIOS = {
    each.__name__: each
    for each in (
        *(replay_during_set_up, replay_to_a_further_topic, replay_to_an_outside_stream),
        *(replay_before_a_late_subscription, reopened_stream_is_not_late, pause_during_set_up),
        *(takeover_during_late_subscription, checkpoint_after_late_subscription),
        *(late_topic_is_no_failure_of_a_record, stream_opened_after_a_short_set_up),
        *(windows_wait_for_a_late_repartition, outage_during_late_subscription),
        *(overlapping_stream_is_not_late, similar_names_are_no_subscriptions),
        *(backlog_is_not_left_behind_in_an_outage, backlog_is_not_left_behind_by_a_late_agent),
        backlog_is_not_left_behind_by_a_new_stream,
        renamed_grouping_is_reported_after_a_slow_start,
    )
}
