"""Exactly-once holds while an agent awaits, times out, or catches the error of an effect."""

from __future__ import annotations

import asyncio
import json
import time
from collections import Counter
from contextlib import suppress

import pytest

import onceflow
from harness.awaiting import until
from harness.sinks.sqlite_participant import SqliteParticipant, committed_rows, prepared_branches
from onceflow.decisions.commit import state_machine_events as ev
from onceflow.decisions.commit.epoch_states import EpochState
from onceflow.engine.commit import epoch_driver
from onceflow.engine.output import sender
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import TransactionAborted
from onceflow.ids import Partition
from onceflow.kafka.errors import ProducerFull
from onceflow.testing import TopologyDriver, WorkerFailed
from onceflow.testing.memory_clients import MemoryTransactionalProducer

ORDERS = Partition("orders", 0)
SLOW_S = 0.15


def new_app(**settings):
    app = onceflow.App("shop", topic_partitions=1, retry_backoff_ms=1, **settings)
    return app, app.topic("orders", value_type=int), app.topic("out", value_type=int)


def values(driver, topic):
    return [json.loads(record.value) for record in driver.outputs(topic)]


async def process(driver, *orders):
    await driver.feed_many("orders", [("ann", order) for order in orders])
    await driver.settle()


@pytest.fixture
def slow_commits(monkeypatch):
    """Make each commit long enough for a timeout to fire in it; reject sends meanwhile."""
    commit, produce = (
        MemoryTransactionalProducer.commit_transaction,
        MemoryTransactionalProducer.produce,
    )
    committing = set()

    def commit_slowly(self, timeout_s):
        committing.add(self)
        time.sleep(SLOW_S)
        committing.remove(self)
        return commit(self, timeout_s)

    def produce_unless_committing(self, *arguments, **options):
        if self in committing:
            raise TransactionAborted("produce: _STATE: Erroneous state")
        produce(self, *arguments, **options)

    monkeypatch.setattr(MemoryTransactionalProducer, "commit_transaction", commit_slowly)
    monkeypatch.setattr(MemoryTransactionalProducer, "produce", produce_unless_committing)


async def commit_beside(app, driver, order):
    """Start a commit with other work in it while an agent processes ``order``."""
    await driver.feed("orders", order, key="ann")
    await until(lambda: any(each.in_progress for each in get_runtime(app).gate.cursors))
    tick = asyncio.ensure_future(app.send("ticks", value=b"tick"))
    await asyncio.sleep(0)
    await driver.settle()
    await tick


async def test_a_commit_waits_for_a_record_that_has_had_no_effects(tmp_path):
    app, orders, out = new_app()
    answer = asyncio.Event()

    @app.agent(orders)
    async def price(stream):
        async for order in stream:
            await answer.wait()
            await out.send(value=order)

    async with TopologyDriver(app, tmp_path) as driver:
        machine = get_runtime(app).inbox.machine
        committing = asyncio.ensure_future(commit_beside(app, driver, 7))
        await until(lambda: machine.state is EpochState.DRAINING)
        await asyncio.sleep(SLOW_S)
        assert get_runtime(app).inbox.commits == 0
        answer.set()
        await committing
        assert values(driver, "out") == [7]


async def test_a_row_that_is_yielded_before_a_failing_call_is_written_once(tmp_path):
    app, orders, _ = new_app(retries_max=1)
    sink, attempts = SqliteParticipant(tmp_path / "sink.db"), Counter()

    @app.agent(orders, sink=[sink])
    async def store(stream):
        async for order in stream:
            yield {"order": order}
            await asyncio.sleep(SLOW_S)
            attempts[order] += 1
            if order == 2 or (order == 1 and attempts[order] == 1):
                raise OSError("503")

    async with TopologyDriver(app, tmp_path, sinks="real") as driver:
        await process(driver, 0, 1, 2, 3)
        assert values(driver, "shop-dead-letter") == [2]
    assert committed_rows(sink.path) == [{"order": 0}, {"order": 1}, {"order": 3}]


@pytest.mark.usefixtures("slow_commits")
@pytest.mark.parametrize("is_caught", [False, True])
async def test_a_timeout_during_a_commit_loses_no_record(tmp_path, is_caught):
    app, orders, out = new_app(on_error="dead_letter")

    @app.agent(orders)
    async def price(stream):
        async for order in stream:
            with suppress(*[TimeoutError] * is_caught):
                async with asyncio.timeout(SLOW_S):
                    await asyncio.Event().wait()
            await out.send(value=order)

    async with TopologyDriver(app, tmp_path) as driver:
        await commit_beside(app, driver, 7)
        assert values(driver, "out") == [7] * is_caught
        assert values(driver, "shop-dead-letter") == [7] * (not is_caught)


@pytest.mark.usefixtures("slow_commits")
@pytest.mark.parametrize("place", ["key function", "filter", "processor", "task"])
async def test_no_code_of_an_agent_runs_during_a_commit(tmp_path, place):
    app, orders, out = new_app()
    states = []

    async def slow(value):
        await asyncio.sleep(SLOW_S)
        states.append(get_runtime(app).inbox.machine.state)
        return value

    @app.agent(orders)
    async def price(stream):
        if place == "key function":
            stream = stream.group_by(lambda order: slow(str(order)), name="slow")
        elif place == "filter":
            stream = stream.filter(slow)
        elif place == "processor":
            stream.add_processor(slow)
        async for order in stream:
            await out.send(
                value=await asyncio.create_task(slow(order)) if place == "task" else order
            )

    async with TopologyDriver(app, tmp_path) as driver:
        await commit_beside(app, driver, 7)
        assert values(driver, "out") == [7]
    assert states in ([EpochState.DRAINING], [EpochState.OPEN])


@pytest.mark.parametrize("clock", ["wall", "event"])
async def test_no_timer_fires_between_a_read_and_the_write_that_follows_it(tmp_path, clock):
    app, orders, _ = new_app()
    balance = app.Table("balance", default=int)

    async def charge(account, fee):
        balance[account] -= fee

    fees = app.Timers("fees", on_due=charge, clock=clock)

    @app.agent(orders)
    async def deposit(stream):
        async for cents in stream:
            before = balance["ann"]
            await asyncio.sleep(SLOW_S if cents == 50 else 0)
            balance["ann"] = before + cents
            if cents == 100:
                fees.set("ann", at=1, value=10)

    async with TopologyDriver(app, tmp_path) as driver:
        await process(driver, 100, 50)
        assert driver.table("balance") == {"ann": 140}


async def test_an_agent_that_is_cancelled_for_taking_too_long_may_clean_up(tmp_path):
    app, orders, out = new_app(record_timeout_s=0.2, commit_interval_ms=100)
    attempts = Counter()

    @app.agent(orders)
    async def price(stream):
        async for order in stream:
            attempts[order] += 1
            try:
                await asyncio.sleep(3600 if attempts[order] == 1 else 0)
            finally:
                await out.send(value=order)

    async with TopologyDriver(app, tmp_path) as driver:
        await process(driver, 7)
        assert values(driver, "out") == [7]


@pytest.mark.parametrize("by", ["records", "batches"])
async def test_a_commit_waits_for_the_next_record_after_an_agent_called_ack(tmp_path, by):
    app, orders, out = new_app()

    @app.agent(orders)
    async def price(stream):
        async for _ in stream if by == "records" else stream.batches():
            await asyncio.sleep(SLOW_S)
            await out.send(value=stream.current_event.offset)
            stream.current_event.ack()

    async with TopologyDriver(app, tmp_path) as driver:
        for order in range(2):
            await commit_beside(app, driver, order)
        assert values(driver, "out") == [0, 1]
        assert [cursor.in_progress for cursor in get_runtime(app).gate.cursors] == [0]


def reject_once(monkeypatch, topic, error):
    """Let the transaction reject the first record for a topic, and commit all the same."""
    produce, left = (
        MemoryTransactionalProducer.produce,
        [error] * (2 if error is ProducerFull else 1),
    )

    def produce_or_reject(self, to, *arguments, **options):
        if to == topic and left:
            raise left.pop()("rejected")
        produce(self, to, *arguments, **options)

    monkeypatch.setattr(MemoryTransactionalProducer, "produce", produce_or_reject)
    monkeypatch.setattr(
        MemoryTransactionalProducer, "diagnose_failure", lambda _: error("rejected")
    )
    monkeypatch.setattr(sender, "_QUEUE_POLLS_MAX", 1)


@pytest.mark.parametrize("error", [TransactionAborted, ProducerFull])
@pytest.mark.parametrize("effect", ["send", "dead letter", "send of a timer"])
async def test_a_record_is_processed_again_if_its_effect_is_rejected(
    tmp_path, monkeypatch, effect, error
):
    app, orders, out = new_app(on_error="dead_letter")
    topic = "shop-dead-letter" if effect == "dead letter" else "out"
    reject_once(monkeypatch, topic, error)
    timers = app.Timers("timers", on_due=lambda _, order: out.send(value=order))

    @app.agent(orders)
    async def price(stream):
        async for order in stream:
            if effect == "dead letter":
                raise ValueError(order)
            if effect == "send of a timer":
                timers.set("ann", at=1, value=order)
                continue
            with suppress(Exception):
                await out.send(value=order)

    async with TopologyDriver(app, tmp_path) as driver:
        await process(driver, 7, 8)
        assert values(driver, topic) == [7, 8]


async def test_inv_epoch_8_stops_a_commit_that_lacks_an_effect(tmp_path, monkeypatch):
    """INV-EPOCH-8: no offset is committed after an effect of its record was rejected."""
    app, orders, out = new_app()
    reject_once(monkeypatch, "out", TransactionAborted)
    monkeypatch.setattr(epoch_driver, "_TOWARDS_COMMIT", ())

    @app.agent(orders)
    async def price(stream):
        async for order in stream:
            with suppress(Exception):
                await out.send(value=order)

    async with TopologyDriver(app, tmp_path) as driver:
        with pytest.raises(WorkerFailed, match="INV-EPOCH-8"):
            await process(driver, 7)
        assert get_runtime(app).inbox.machine.committed_offsets[ORDERS] == 0


async def test_inv_epoch_9_stops_a_commit_with_a_record_in_flight(tmp_path):
    """INV-EPOCH-9: no record is in flight while a transaction commits."""
    app, orders, _ = new_app()

    @app.agent(orders)
    async def price(stream):
        async for _ in stream:
            await asyncio.Event().wait()

    async with TopologyDriver(app, tmp_path) as driver:
        runtime = get_runtime(app)
        await driver.feed("orders", 7)
        await until(lambda: runtime.gate.cursors[0].in_progress)
        runtime.gate.is_drained = lambda: True
        runtime.inbox.post(ev.CommitDue(ev.CommitReason.INTERVAL))
        with pytest.raises(WorkerFailed, match="INV-EPOCH-9"):
            await driver.settle()


@pytest.mark.parametrize("last", [2, 3])
async def test_a_list_whose_last_record_is_filtered_out_may_have_effects(tmp_path, last):
    app, orders, out = new_app(on_error="dead_letter")

    @app.agent(orders)
    async def keep(stream):
        async for even in stream.filter(lambda order: order % 2 == 0).take(4, within=0.01):
            for order in even:
                await out.send(value=order)

    async with TopologyDriver(app, tmp_path) as driver:
        await process(driver, *range(last + 1))
        assert values(driver, "out") == [0, 2]
        assert values(driver, "shop-dead-letter") == []


@pytest.mark.parametrize("at_fault", ["first", "second", "third"])
async def test_a_row_that_a_shared_sink_rejects_is_blamed_on_its_own_agent(tmp_path, at_fault):
    app, orders, _ = new_app(on_error="dead_letter")
    sink = SqliteParticipant(tmp_path / "sink.db", refuse_silently=f"{at_fault}-1")
    names = ("first", "second", "third")

    def declare(name):
        @app.agent(orders, name=name, sink=[sink])
        async def store(stream):
            async for order in stream:
                yield {"row": f"{name}-{order}"}

    for name in names:
        declare(name)
    async with TopologyDriver(app, tmp_path, sinks="real") as driver:
        await process(driver, 0, 1, 2)
        [letter] = driver.outputs("shop-dead-letter")
        assert json.loads(dict(letter.headers)["onceflow-readers"]) == ["orders", at_fault]
    expected = {f"{name}-{order}" for name in names for order in range(3)} - {f"{at_fault}-1"}
    assert sorted(row["row"] for row in committed_rows(sink.path)) == sorted(expected)
    assert prepared_branches(sink.path) == []


async def test_a_callback_may_ask_an_agent_of_another_application(tmp_path):
    (app, orders, _), rates = new_app(), onceflow.App("rates", topic_partitions=1)
    replies = []

    @rates.agent(rates.topic("requests"))
    async def double(stream):
        async for number in stream:
            yield 2 * number

    async def ask(*_):
        replies.append(await double.ask(4, delivery="at_least_once"))

    timers = app.Timers("timers", on_due=ask)

    @app.agent(orders)
    async def price(stream):
        async for _ in stream:
            timers.set("ann", at=1)

    async with TopologyDriver(rates, tmp_path / "rates"), TopologyDriver(app, tmp_path) as driver:
        await process(driver, 7)
    assert replies == [8]


async def test_a_record_that_hangs_in_one_of_two_tasks_of_a_stream_is_dead_lettered(tmp_path):
    app, orders, out = new_app(record_timeout_s=1, on_error="dead_letter")

    @app.agent(orders)
    async def forward(stream):
        async def read():
            async for order in stream:
                await asyncio.sleep(3600 if order == 1 else 0)
                await out.send(value=order)

        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(read())
            tasks.create_task(read())

    async with TopologyDriver(app, tmp_path) as driver:
        await process(driver, 1, 2)
        assert (values(driver, "out"), values(driver, "shop-dead-letter")) == ([2], [1])


async def test_a_record_that_began_just_before_a_drain_timed_out_is_not_blamed(tmp_path):
    app, orders, out = new_app(record_timeout_s=2, on_error="skip")
    released = asyncio.Event()

    @app.agent(orders)
    async def forward(stream):
        async for order in stream:
            await released.wait()
            await out.send(value=order)

    async with TopologyDriver(app, tmp_path) as driver:
        runtime = get_runtime(app)
        await driver.feed("orders", 7)
        await until(lambda: runtime.gate.cursors[0].in_progress)
        runtime.failures.check_timeouts()
        runtime.failures.on_commit_wait_timeout(runtime.inbox.machine.commit_epoch)
        released.set()
        await driver.settle()
        assert values(driver, "out") == [7]


async def test_a_record_that_hangs_from_just_after_the_gate_closed_is_blamed(tmp_path):
    app, orders, out = new_app(record_timeout_s=8, on_error="skip")

    @app.agent(orders)
    async def forward(stream):
        async for order in stream:
            await asyncio.sleep(3600 if order == 1 else 0)
            await out.send(value=order)

    async with TopologyDriver(app, tmp_path) as driver:
        failures = get_runtime(app).failures
        await driver.feed("orders", 1)
        await until(lambda: get_runtime(app).gate.cursors[0].in_progress)
        failures.on_commit_wait_started()
        failures.at_closing.clear()  # as if the record had begun only now
        await until(lambda: failures.at_closing)
        failures.on_commit_wait_timeout(get_runtime(app).inbox.machine.commit_epoch)
        assert failures.policy.get_exhausted_records(ORDERS) == {0: {forward.name}}
        await process(driver, 2)
        assert values(driver, "out") == [2]


@pytest.mark.parametrize("ending", ["break", "processor"])
async def test_commits_still_wait_for_an_isolated_agent_after_its_loop_has_ended(ending, tmp_path):
    app, orders, out = new_app()
    errors = [OSError()] * (ending == "processor")

    def fail_once(order):
        if errors:
            raise errors.pop()
        return order

    @app.agent(orders)
    async def hurry(stream):
        async for _ in stream:
            pass

    @app.agent(orders, isolated_partitions=True)
    async def forward(stream):
        stream.add_processor(fail_once)
        while True:
            async for order in stream:
                await asyncio.sleep(SLOW_S)
                await out.send(value=order)
                if ending == "break":
                    break

    async with TopologyDriver(app, tmp_path) as driver:
        for order in range(3):
            await process(driver, order)
            assert values(driver, "out") == [*range(order + 1)]
