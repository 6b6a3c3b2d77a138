"""Timers fire between records, and work that is due does not wait for an idle interval."""

from __future__ import annotations

import asyncio
import json

import faust
import pytest

import onceflow
from harness.awaiting import until
from onceflow.decisions.commit import state_machine_events as ev
from onceflow.decisions.commit.commit_scheduling import CommitPacer
from onceflow.engine.commit import epoch_driver
from onceflow.engine.event_time import timer_queues
from onceflow.engine.punctuation import window_closing
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.stores import window_expiry
from onceflow.testing import TopologyDriver, WorkerFailed

START_S, ORDERS = 1_700_000_000, 50


def reminder_app(callback=None, read=lambda stream: stream.events(), agent=None, **settings):
    """The example of the guide; ``read`` returns the events of a stream."""
    app = onceflow.App("shop", topic_partitions=1, **settings)
    reminders = app.topic("reminders", value_serializer="json")

    async def remind(order, _):
        await reminders.send(value=order)
        if callback is not None:
            await callback(order)

    unpaid = app.Timers("unpaid", on_due=remind, grace=10)

    @app.agent(app.topic("orders", key_type=str, value_type=bool), **(agent or {}))
    async def watch(stream):
        async for event in read(stream):
            if event.value:
                unpaid.cancel(event.key)
            else:
                unpaid.set(event.key, at=event.timestamp + 900)

    app.unpaid = unpaid
    return app


async def feed_backlog(driver, paid_after_s=3600, kinds=(False, True)):
    events = [(60 * n + paid_after_s * paid, n, paid) for n in range(ORDERS) for paid in kinds]
    for at_s, number, is_paid in sorted(events):
        await driver.feed("orders", is_paid, key=f"o{number}", timestamp=START_S + at_s)


def reminded(driver):
    return [json.loads(record.value) for record in driver.outputs("reminders")]


ALL = [f"o{number}" for number in range(ORDERS)]


async def lists_of_one(stream):
    async for [event] in stream.take_events(1, within=1):
        yield event


async def slowly(stream):
    async for event in stream.events():
        await asyncio.sleep(0.001)
        yield event


@pytest.mark.parametrize(
    "options",
    [{}, {"read": lists_of_one}, {"read": slowly}, {"agent": {"concurrency": 2}}],
    ids=["records", "lists", "awaiting", "concurrent"],
)
@pytest.mark.parametrize(("paid_after_s", "expected"), [(3600, ALL), (600, [])])
async def test_a_timer_fires_before_a_later_record_cancels_it(
    tmp_path, options, paid_after_s, expected
):
    async with TopologyDriver(reminder_app(**options), tmp_path) as driver:
        await feed_backlog(driver, paid_after_s)
        await driver.settle()
        assert reminded(driver) == expected


async def bulk_insert(stream):
    async for _ in stream.batches():
        await asyncio.sleep(0.2)


async def archive(stream):
    async for _ in stream.take(1000, within=0.5):
        pass


def failing_once():
    failed = []

    async def check(stream):
        async for _ in stream:
            if not failed:
                failed.append(True)
                raise OSError("503")

    return check


@pytest.mark.parametrize("other", [lambda: bulk_insert, lambda: archive, failing_once])
async def test_another_agent_of_the_topic_does_not_keep_timers_from_firing(tmp_path, other):
    app = reminder_app(retry_backoff_ms=1)
    app.agent(app.topic("orders", key_type=str, value_type=bool))(other())
    async with TopologyDriver(app, tmp_path) as driver:
        await feed_backlog(driver)
        await driver.settle()
        assert reminded(driver) == ALL


async def test_stored_timers_fire_between_records_however_many_scans_they_take(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(timer_queues, "_SCAN_KEYS", 3)
    async with TopologyDriver(reminder_app(), tmp_path) as driver:
        for order in ALL:
            await driver.feed("orders", False, key=order, timestamp=START_S)
        await driver.settle()
        for order in ("another", *ALL):
            await driver.feed("orders", True, key=order, timestamp=START_S + 3600)
        await driver.settle()
        assert reminded(driver) == sorted(ALL)


async def test_a_timer_waits_for_the_topic_whose_records_may_cancel_it(tmp_path):
    app = reminder_app()

    @app.agent(app.topic("payments", key_type=str, value_type=bool))
    async def pay(stream):
        async for event in stream.events():
            app.unpaid.cancel(event.key)

    async with TopologyDriver(app, tmp_path) as driver:
        await feed_backlog(driver, kinds=[False])
        await driver.settle()
        for number in range(ORDERS):
            at_s = START_S + 60 * number + (1000 if number >= 10 else 100)
            await driver.feed("payments", True, key=f"o{number}", timestamp=at_s)
        await driver.settle()
        assert reminded(driver) == ALL[10:]


async def test_timers_that_fired_in_an_aborted_attempt_fire_once(tmp_path):
    aborted = []

    async def abort_once(order):
        if order == "o20" and not aborted:
            aborted.append(order)
            inbox = get_runtime(app).inbox
            inbox.post(ev.RecordFailed(inbox.machine.attempt_id))
            await asyncio.sleep(0.01)

    app = reminder_app(abort_once)
    async with TopologyDriver(app, tmp_path) as driver:
        await feed_backlog(driver)
        await driver.settle()
        assert reminded(driver) == ALL


async def test_a_commit_waits_for_a_callback_between_records(tmp_path):
    async def commit_meanwhile(order):
        if order == "o20":
            get_runtime(app).inbox.post(ev.CommitDue(ev.CommitReason.INTERVAL))
            await asyncio.sleep(0.05)
            await app.send("reminders", value=b'"after the wait"')

    app = reminder_app(commit_meanwhile)
    async with TopologyDriver(app, tmp_path) as driver:
        await feed_backlog(driver)
        await driver.settle()
        assert reminded(driver) == [*ALL[:21], "after the wait", *ALL[21:]]


async def fail_for_o20(order):
    if order == "o20":
        raise ValueError(order)


async def test_a_callback_that_fails_between_records_is_retried(tmp_path):
    attempts = []

    async def fail_twice(order):
        attempts.append(order)
        if attempts.count(order) <= 2:
            await fail_for_o20(order)

    async with TopologyDriver(reminder_app(fail_twice), tmp_path) as driver:
        await feed_backlog(driver)
        await driver.settle()
        assert reminded(driver) == ALL


async def test_a_callback_that_keeps_failing_between_records_stops_the_worker(tmp_path):
    async with TopologyDriver(reminder_app(fail_for_o20), tmp_path) as driver:
        await feed_backlog(driver)
        with pytest.raises(WorkerFailed, match="on_due of table unpaid failed for 'o20'"):
            await driver.settle()
        assert "o20" not in reminded(driver)


async def test_a_callback_that_fails_between_records_is_skipped_with_its_sends(tmp_path):
    async with TopologyDriver(reminder_app(fail_for_o20, on_error="skip"), tmp_path) as driver:
        await feed_backlog(driver)
        await driver.settle()
        assert reminded(driver) == [order for order in ALL if order != "o20"]


async def test_each_skipped_callback_is_committed_before_the_next_one_can_fail(tmp_path):
    commits = []

    async def fail(order):
        commits.append(get_runtime(app).inbox.commits)
        raise ValueError(order)

    app = reminder_app(
        lambda order: fail(order) if order in ALL[:4] else asyncio.sleep(0), on_error="skip"
    )
    async with TopologyDriver(app, tmp_path) as driver:
        await feed_backlog(driver)
        await driver.settle()
        assert reminded(driver) == ALL[4:]
    assert len(commits) == len(set(commits)) == 4


@pytest.mark.parametrize("order", ["o0", ALL[-1]], ids=["between records", "at a commit"])
async def test_a_callback_that_awaits_a_cancelled_future_has_failed(tmp_path, order):
    async def await_cancelled(due):
        future = asyncio.get_running_loop().create_future()
        future.cancel()
        if due == order:
            await future

    app = reminder_app(await_cancelled, on_error="skip")
    async with TopologyDriver(app, tmp_path) as driver:
        await feed_backlog(driver, kinds=[False])
        await driver.finish()
        assert reminded(driver) == [each for each in ALL if each != order]


async def test_a_record_is_late_for_both_agents_that_write_a_window_or_for_neither(tmp_path):
    app, closed = onceflow.App("shop", topic_partitions=1), []
    orders = app.topic("orders", key_type=str, value_type=int)
    app.Timers("unused", on_due=print)
    windows = app.Table("counts", default=int, on_window_close=lambda _, n: closed.append(n))
    app.counts = windows.tumbling(10, grace=0)

    async def count(stream):
        async for event in stream.events():
            app.counts[event.key] += 1  # Inspection cannot tell which table this is.

    for name in ("first", "second"):
        app.agent(orders, name=name)(count)
    async with TopologyDriver(app, tmp_path) as driver:
        for at_s in (25, 5):
            await driver.feed("orders", 1, key="ann", timestamp=START_S + at_s)
        await driver.finish()
    assert closed == [2, 2]


async def test_a_window_that_two_agents_use_closes_before_the_window_it_feeds(tmp_path):
    app, closed = onceflow.App("shop", topic_partitions=1), []
    orders = app.topic("orders", key_type=str, value_type=int)

    def roll_up(key, count):
        coarse[key[0]] += count

    fine = app.Table("fine", default=int, on_window_close=roll_up).tumbling(5, grace=0)
    coarse = app.Table("coarse", default=int, on_window_close=lambda _, n: closed.append(n))
    coarse = coarse.tumbling(20, grace=0)

    @app.agent(orders)
    async def count(stream):
        async for event in stream.events():
            fine[event.key] += 1

    @app.agent(orders)
    async def read(stream):
        async for event in stream.events():
            fine[event.key].current()

    async with TopologyDriver(app, tmp_path) as driver:
        for number in range(12):
            await driver.feed("orders", 1, key="ann", timestamp=START_S + 5 * number)
            if number == 2:
                await driver.settle()
        await driver.finish()
    assert closed == [4, 4, 4]


@pytest.mark.parametrize("has_second_reader", [False, True])
async def test_a_slow_agent_does_not_limit_another_to_one_timer_per_call(
    tmp_path, has_second_reader
):
    app, calls = reminder_app(), []
    if has_second_reader:

        @app.agent(app.topic("orders", key_type=str, value_type=bool))
        async def ignore(stream):
            async for _ in stream:
                pass

    @app.agent(app.topic("clicks", value_type=int))
    async def call(stream):
        async for click in stream:
            calls.append(click)
            await asyncio.sleep(0.05)

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed_many("clicks", [(None, click) for click in range(ORDERS)])
        await until(lambda: calls)
        await feed_backlog(driver)
        await until(lambda: get_runtime(app).sender.sent == ORDERS)
        assert len(calls) < ORDERS / 2


async def test_windows_that_are_due_close_without_waiting_for_an_interval(tmp_path, monkeypatch):
    for module in (window_closing, window_expiry):
        monkeypatch.setattr(module, "EXPIRED_ROWS_PER_EPOCH", 2)
    monkeypatch.setattr(epoch_driver, "_IDLE_S", 3600)
    pace = CommitPacer(interval_s=3600, interval_s_max=3600, early_s=0.005)
    monkeypatch.setattr(epoch_driver, "CommitPacer", lambda *_: pace)
    app, closed = onceflow.App("shop", topic_partitions=1), []
    counts = app.Table("counts", default=int, on_window_close=lambda key, _: closed.append(key))
    counts = counts.tumbling(10, grace=0)

    @app.agent(app.topic("orders", key_type=str, value_type=int))
    async def count(stream):
        async for event in stream.events():
            counts[event.key] += 1

    async with TopologyDriver(app, tmp_path) as driver:
        for number in range(ORDERS):
            await driver.feed("orders", 1, key=str(number), timestamp=START_S)
        await driver.settle()
        await driver.feed("orders", 1, key="later", timestamp=START_S + 60)
        await until(lambda: len(closed) == ORDERS)


async def test_a_table_with_expires_that_an_abort_has_emptied_causes_no_commits(tmp_path):
    app = onceflow.App("shop", topic_partitions=1, on_error="skip")

    async def fail(key, _):
        del key
        get_runtime(app).inbox.post(ev.RecordFailed(get_runtime(app).inbox.machine.attempt_id))
        is_first.clear()
        await asyncio.sleep(0.01)

    is_first = [True]
    counts = app.Table("counts", default=int, on_window_close=fail).tumbling(10, expires=15)

    @app.agent(app.topic("orders", key_type=str, value_type=int))
    async def count(stream):
        async for event in stream.events():
            if is_first:
                counts[event.key] += 1

    async with TopologyDriver(app, tmp_path, settle_s=5) as driver:
        for at_s in (START_S, START_S + 60):
            await driver.feed("orders", 1, key="ann", timestamp=at_s)
        await driver.settle()
        assert not is_first
        assert driver.table("counts") == {}


async def test_each_callback_has_its_own_idempotency_keys_which_a_rerun_repeats(tmp_path):
    async def keys_of_a_run(directory):
        app, keys = onceflow.App("shop", topic_partitions=1), []

        def call_service(*_):
            keys.extend(faust.current_event().idempotency_key() for _ in range(2))

        timers = app.Timers("timers", on_due=call_service)
        counts = app.Table("counts", default=int, on_window_close=call_service)
        windows = counts.tumbling(10, grace=0)

        @app.agent(app.topic("orders", key_type=str, value_type=int))
        async def watch(stream):
            async for event in stream.events():
                call_service()
                windows[event.key] += 1
                timers.set(event.key, at=event.timestamp + 10)

        async with TopologyDriver(app, directory) as driver:
            for key, at_s in (("ann", 0), ("bob", 0), ("bob", 50), ("ann", 50)):
                await driver.feed("orders", 1, key=key, timestamp=START_S + at_s)
            await driver.finish()
        return keys

    first = await keys_of_a_run(tmp_path / "first")
    records, windows, timers = 4, 4, 4
    assert len({*first}) == len(first) == 2 * (records + windows + timers)
    assert await keys_of_a_run(tmp_path / "second") == first
