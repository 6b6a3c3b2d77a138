"""No stall goes unnoticed behind healthy probes: a stall of any cause is reported and stops the
worker.
"""

from __future__ import annotations

import asyncio
import time

import pytest

import onceflow
from harness.awaiting import until
from harness.driver.gapped_log import add_offset_gaps
from harness.driver.rebalancing import RebalanceDriver
from harness.sinks.small_apps import copy_into, new_app
from harness.sinks.sqlite_participant import SqliteParticipant
from onceflow.decisions.commit import state_machine_events as ev
from onceflow.decisions.stall_detection import CHECK_GAP_S_MAX, EXIT_FACTOR, compute_stall_timeout_s
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import ParticipantUnavailable, StandsStill, TransactionAborted, Unreachable
from onceflow.ids import Partition
from onceflow.testing import TopologyDriver, WorkerFailed
from onceflow.testing.memory_clients import MemoryAdmin, MemoryConsumer, MemoryTransactionalProducer

WORDS = Partition("words", 0)
RED_S = compute_stall_timeout_s(record_timeout_s=15, retries_max=3)
LEAVES_S = RED_S * EXIT_FACTOR


class Watched:
    """An app that copies words, and its watch, whose time passes only here."""

    def __init__(self, app=None):
        self.app = app or onceflow.App("standing", topic_partitions=1)
        self.runtime = get_runtime(self.app)
        self.runtime.run_housekeeping = lambda: None
        self.now_s = int(time.monotonic())  # A fraction is rounded at the next power of two.

    def copy(self):
        words = self.app.topic("words", key_type=str, value_type=str)
        copies = self.app.topic("copies", key_type=str, value_type=str)

        @self.app.agent(words)
        async def copy(stream):
            async for word in stream:
                await copies.send(value=word)

        return self

    async def during(self, seconds):
        for _ in range(int(seconds / CHECK_GAP_S_MAX) + 1):
            self.now_s += CHECK_GAP_S_MAX
            self.runtime.stall_detector.check(self.now_s)
            await asyncio.sleep(0)

    def why(self):
        """Return what the probe says of a standstill; None if there is none."""
        reasons = self.runtime.context.health.check_readiness().document["reasons"]
        found = [each["why"] for each in reasons if each["reason"] == "stands_still"]
        shown = (
            b"onceflow_standstill_seconds 0.0"
            not in self.runtime.context.metrics.render_prometheus()
        )
        assert bool(found) is shown
        return found[0] if found else None

    async def leaves(self, driver):
        await self.during(LEAVES_S)
        with pytest.raises(WorkerFailed) as failed:
            await driver.settle()
        assert isinstance(failed.value.__cause__, StandsStill)
        assert failed.value.exit_code == 1


def refuse_offsets(monkeypatch):
    """Refuse every commit, as brokers do for a member of an older generation."""

    def refused(*_):
        message = "ILLEGAL_GENERATION"
        raise TransactionAborted(message)

    monkeypatch.setattr(MemoryTransactionalProducer, "send_offsets", refused)


async def test_commits_that_are_always_rejected_are_reported_and_stop_the_worker(
    tmp_path, monkeypatch
):
    watched = Watched().copy()
    async with TopologyDriver(watched.app, tmp_path, sinks="real") as driver:
        await driver.feed("words", "a")
        await driver.settle()
        refuse_offsets(monkeypatch)
        await driver.feed("words", "b")
        await until(watched.runtime.epochs.work.has_effects)
        inbox = watched.runtime.inbox
        inbox.post(ev.CommitDue(ev.CommitReason.INTERVAL))
        await until(lambda: watched.runtime.context.transient_errors.get_recent_error() is not None)
        await until(lambda: inbox.is_open and watched.runtime.epochs.work.has_effects())
        assert watched.why() is None
        await watched.during(RED_S)
        assert "words[0] has unprocessed input and has been at offset 1" in watched.why()
        assert "last error: ILLEGAL_GENERATION" in watched.why()
        assert watched.runtime.context.health.check_liveness().ok
        await watched.leaves(driver)


async def test_a_stall_of_unknown_cause_is_reported_and_stops_the_worker(tmp_path, monkeypatch):
    """The client says that records wait, and delivers none."""
    watched = Watched().copy()
    async with TopologyDriver(watched.app, tmp_path, sinks="real") as driver:
        monkeypatch.setattr(MemoryConsumer, "_deliver", lambda _: None)
        await driver.feed("words", "a")
        watched.runtime.intake.inputs[WORDS].lag = 1, 0.0
        await watched.during(RED_S)
        assert "has been at offset 0" in watched.why()
        assert "no error was reported" in watched.why()
        await watched.leaves(driver)


async def test_a_group_that_assigns_nothing_any_more_is_reported_and_stops_the_worker(tmp_path):
    watched = Watched().copy()
    group = RebalanceDriver(watched.app)
    async with TopologyDriver(watched.app, tmp_path, sinks="real") as driver:
        await group.revoke(*watched.runtime.membership.assigned)
        # As Faust does half a second after the start; the same topics bring no new assignment.
        await watched.runtime.membership.subscribe(["words"])
        await watched.during(RED_S)
        assert "waiting for a partition assignment" in watched.why()
        await watched.leaves(driver)


async def test_a_stuck_takeover_is_reported_but_a_restoring_one_is_waited_for(
    tmp_path, monkeypatch
):
    watched = Watched().copy()
    group, begun, restored = RebalanceDriver(watched.app), asyncio.Event(), asyncio.Event()
    restore = watched.runtime.tasks.restore

    async def restore_slowly(partitions):
        begun.set()
        await restored.wait()
        await restore(partitions)

    async with TopologyDriver(watched.app, tmp_path, sinks="real") as driver:
        monkeypatch.setattr(watched.runtime.tasks, "restore", restore_slowly)
        await group.revoke(WORDS)
        group.assign(WORDS)
        await begun.wait()
        for _ in range(EXIT_FACTOR * 2):
            await watched.during(RED_S / 2)
            watched.runtime.stores.restored += 1
        assert watched.why() is None
        await watched.during(RED_S + CHECK_GAP_S_MAX)
        assert "[0] has been waiting for its takeover" in watched.why()
        restored.set()
        await driver.feed("words", "a")
        await driver.settle()
        await watched.during(CHECK_GAP_S_MAX)
        assert watched.why() is None


async def test_sends_without_a_record_that_are_never_committed_are_reported(tmp_path, monkeypatch):
    watched = Watched().copy()
    async with TopologyDriver(watched.app, tmp_path, sinks="real") as driver:
        refuse_offsets(monkeypatch)
        await watched.app.topic("copies").send(value="by a timer")
        await watched.during(RED_S)
        assert "records sent from outside an agent" in watched.why()
        await watched.leaves(driver)


async def test_a_worker_without_partitions_that_keeps_sending_is_not_stalled(tmp_path):
    watched = Watched().copy()
    group = RebalanceDriver(watched.app)
    async with TopologyDriver(watched.app, tmp_path, sinks="real") as driver:
        await group.revoke(*watched.runtime.membership.assigned)
        group.assign()
        for _ in range(int(RED_S / CHECK_GAP_S_MAX) + 2):
            sent = watched.runtime.sender.send("copies", None, b"tick")
            await watched.during(0)
            assert watched.why() is None
            await driver.until(sent)


async def test_an_unavailable_sink_is_reported_but_does_not_stop_the_worker(tmp_path):
    class Away(SqliteParticipant):
        def prepare(self, branch, rows):
            message = "away"
            raise ParticipantUnavailable(message)

    app, words = new_app()
    copy_into(app, words, Away(tmp_path / "sink.db"))
    watched = Watched(app)
    async with TopologyDriver(app, tmp_path, sinks="real") as driver:
        # The sink is tried again after a real wait, which is none beside the watch's time.
        watched.runtime.epochs.paused._wait_s = 3_600.0
        await driver.feed("words", "a", partition=0)
        await until(watched.runtime.epochs.work.has_effects)
        watched.runtime.inbox.post(ev.CommitDue(ev.CommitReason.INTERVAL))
        await until(lambda: watched.runtime.epochs.paused.partitions)
        await watched.during(LEAVES_S * 2)
        assert "words[0] has unprocessed input" in watched.why()
        assert "a sink" in watched.why() or "away" in watched.why()
        assert driver._failure is None


async def test_unavailable_brokers_are_waited_for(tmp_path, monkeypatch):
    asked = asyncio.Event()

    async def away(*_):
        asked.set()
        message = "no broker answers"
        raise Unreachable(message)

    watched = Watched().copy()
    async with TopologyDriver(watched.app, tmp_path, sinks="real") as driver:
        deliver = MemoryConsumer._deliver
        monkeypatch.setattr(MemoryConsumer, "_deliver", lambda _: None)
        monkeypatch.setattr(MemoryAdmin, "fetch_end_offsets", away)
        await driver.feed("words", "a")
        watched.runtime.intake.inputs[WORDS].lag = 1, 0.0
        await watched.during(LEAVES_S)
        await asked.wait()
        await watched.during(LEAVES_S)
        assert "no broker answers" in watched.why()
        assert driver._failure is None
        monkeypatch.setattr(MemoryConsumer, "_deliver", deliver)
        watched.runtime.intake.poll._deliver()
        watched.runtime.intake.inputs[WORDS].lag = None
        await driver.settle()
        await watched.during(CHECK_GAP_S_MAX)
        assert watched.why() is None


async def test_an_unfilled_take_list_and_an_idle_worker_are_not_stalled(tmp_path):
    watched = Watched()
    words = watched.app.topic("words", key_type=str, value_type=str)
    taken = []

    @watched.app.agent(words)
    async def collect(stream):
        async for values in stream.take(2, within=3600):
            taken.extend(values)

    async with TopologyDriver(watched.app, tmp_path, sinks="real") as driver:
        await watched.during(LEAVES_S)
        assert watched.why() is None
        await driver.feed("words", "a")
        [cursor] = watched.runtime.gate.cursors
        await until(lambda: cursor.collected)
        await watched.during(LEAVES_S)
        assert watched.why() is None
        await driver.feed("words", "b")
        await driver.settle()
        assert taken == ["a", "b"]
        await watched.during(LEAVES_S)
        assert watched.why() is None


async def test_a_take_list_after_an_offset_gap_is_not_stalled(tmp_path, monkeypatch):
    """Transactional records have transaction markers between them, which are never delivered."""
    add_offset_gaps(monkeypatch, "words", 3)
    watched = Watched()
    words = watched.app.topic("words", key_type=str, value_type=str)
    taken = []

    @watched.app.agent(words)
    async def collect(stream):
        async for values in stream.take(2, within=3600):
            taken.extend(values)

    async with TopologyDriver(watched.app, tmp_path, sinks="real") as driver:
        for word in "abc":
            await driver.feed("words", word)
        [cursor] = watched.runtime.gate.cursors
        await until(lambda: len(taken) == 2 and cursor.collected)
        for _ in range(2):
            watched.runtime.inbox.post(ev.CommitDue(ev.CommitReason.INTERVAL))
            await watched.runtime.inbox.settled.wait()
        await watched.during(LEAVES_S)
        assert watched.why() is None
        await driver.feed("words", "d")
        await driver.settle()


async def test_a_record_within_its_configured_retries_is_reported_without_an_exit(tmp_path):
    app = onceflow.App("often", topic_partitions=1, retries_max=1000, retry_backoff_ms=60_000)
    words = app.topic("words", key_type=str, value_type=str)
    watched = Watched(app)

    @app.agent(words)
    async def fail(stream):
        async for word in stream:
            raise ValueError(word)

    async with TopologyDriver(app, tmp_path, sinks="real") as driver:
        await driver.feed("words", "bad")
        await until(lambda: watched.runtime.intake.isolation.delayed_partitions)
        await watched.during(LEAVES_S * 4)
        assert "last error: ValueError: bad" in watched.why()
        assert driver._failure is None


async def test_a_worker_runs_the_stall_check_on_its_own(tmp_path):
    app, looked = onceflow.App("looking", topic_partitions=1), asyncio.Event()
    get_runtime(app).stall_detector.check = lambda _: looked.set()
    async with TopologyDriver(app, tmp_path, sinks="real"):
        await looked.wait()


async def test_sends_without_a_record_wait_for_a_restore_that_makes_progress(tmp_path, monkeypatch):
    """For example, the sends of a timer while large tables are being restored."""
    watched = Watched().copy()
    group, begun, restored = RebalanceDriver(watched.app), asyncio.Event(), asyncio.Event()
    restore = watched.runtime.tasks.restore

    async def restore_slowly(partitions):
        begun.set()
        await restored.wait()
        await restore(partitions)

    async with TopologyDriver(watched.app, tmp_path, sinks="real") as driver:
        monkeypatch.setattr(watched.runtime.tasks, "restore", restore_slowly)
        await group.revoke(WORDS)
        group.assign(WORDS)
        await begun.wait()
        sent = await watched.app.topic("copies").send(value="by a timer")
        assert watched.runtime.sender.waiting
        for _ in range(EXIT_FACTOR * 2):
            await watched.during(RED_S / 2)
            watched.runtime.stores.restored += 1
        assert watched.why() is None
        restored.set()
        await driver.settle()
        assert sent.done()


class Busy(Watched):
    """An agent that takes long for each record, with many of one partition before another's."""

    def __init__(self, **options):
        super().__init__(onceflow.App("busy", topic_partitions=2, **options))
        words = self.app.topic("words", key_type=str, value_type=str)
        self.steps, self.done = asyncio.Semaphore(0), []

        @self.app.agent(words)
        async def work(stream):
            async for word in stream:
                await self.steps.acquire()
                self.done.append(word)

    async def step(self):
        """Let the record in progress be done and committed, and no other."""
        epochs, gate = self.runtime.epochs, self.runtime.gate
        before = epochs.machine.committed_offsets
        await until(lambda: epochs.inbox.is_open and any(each.in_progress for each in gate.cursors))
        epochs.inbox.post(ev.CommitDue(ev.CommitReason.INTERVAL))
        await until(lambda: gate.closed)
        self.steps.release()
        await until(lambda: epochs.machine.committed_offsets != before)

    async def ends(self, driver):
        for _ in range(100):
            self.steps.release()
        await driver.settle()
        assert self.done.count("b") == 1


@pytest.mark.parametrize("in_flight", [1000, 2], ids=["in_line", "not_fetched"])
async def test_records_queued_for_a_slow_agent_are_not_stalled(tmp_path, in_flight):
    watched, many = Busy(in_flight_records=in_flight, run_records=in_flight), EXIT_FACTOR * 5
    async with TopologyDriver(watched.app, tmp_path, sinks="real") as driver:
        poll = watched.runtime.intake.poll
        hot, other = (each for each in poll._started if each.topic == "words")  # as it delivers
        for _ in range(many):
            await driver.feed("words", "a", partition=hot.number)
        await until(lambda: poll.flight.records >= min(in_flight, many))
        if in_flight > many:  # Otherwise only the lag shows it, as when the poll thread waits.
            await driver.feed("words", "b", partition=other.number)
        watched.runtime.intake.inputs[other].lag = 1, 0.0
        for _ in range(EXIT_FACTOR * 4):
            await watched.during(RED_S / 3)
            assert watched.why() is None
            await watched.step()
        # The agent does not go on: what it reads stands, and what waits for it as well.
        await watched.during(RED_S * 2)
        assert "has unprocessed input" in watched.why()
        if in_flight <= many:
            await driver.feed("words", "b", partition=other.number)
        await watched.ends(driver)
