"""Agents with ``concurrency=`` and ``in_order="key"``, on the engine over a log in memory."""

from __future__ import annotations

import asyncio
import json
from collections import defaultdict
from contextlib import suppress

import faust
import pytest

import onceflow
from harness.awaiting import until
from harness.sinks.sqlite_participant import SqliteParticipant, committed_rows
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.testing import TopologyDriver, WorkerFailed

PENDING = "desk-answer-pending-repartition"


class Desk:
    """A call for a value in ``held`` waits for that event."""

    def __init__(self, **options):
        app = self.app = onceflow.App("desk", topic_partitions=1, retry_backoff_ms=1)
        self.tickets = app.topic("tickets", key_type=str, value_type=int)
        self.out = app.topic("out", key_type=str, value_serializer="json")
        self.history = app.Table("history", default=list)
        self.calls, self.held = [], defaultdict(asyncio.Event)
        self.agent = app.agent(
            self.tickets, name="answer", concurrency=4, in_order="key", **options
        )

    async def call(self, number):
        self.calls.append(number)
        await (self.held[number].wait() if number in self.held else asyncio.sleep(0))

    async def answer(self, stream):
        async for key, number in stream.items():
            earlier = self.history[key]
            await self.out.send(key=key, value=[*earlier, number])
            self.history[key] = [*earlier, number]
            await self.call(number)
            if number < 0:
                raise OSError(number)


def outputs(driver):
    return [json.loads(each.value) for each in driver.outputs("out")]


async def commit_until(driver, condition):
    while not condition():
        await driver._commit_current_epoch()
        await asyncio.sleep(0.002)
        driver._raise_if_failed()


async def test_a_slow_call_delays_only_its_key(tmp_path):
    desk = Desk()
    desk.agent(desk.answer)
    slow = desk.held[1]
    async with TopologyDriver(desk.app, tmp_path) as driver:
        await driver.feed_many("tickets", [("a", 1), ("a", 2), ("b", 3), ("b", 4)])
        await commit_until(driver, lambda: len(outputs(driver)) == 2)
        assert outputs(driver) == [[3], [3, 4]]
        assert len(driver.table("answer-finished")) == 2
        [row] = [each for each in get_runtime(desk.app).status._build_partition_rows() if each.why]
        assert row.why.endswith("waiting for answer, which runs in key order, to finish it")
        slow.set()
        await driver.settle()
        assert outputs(driver)[2:] == [[1], [1, 2]]
        assert driver.table("answer-finished") == {}
    assert sorted(desk.calls) == [1, 2, 3, 4]


async def test_a_failed_record_leaves_only_a_dead_letter(tmp_path):
    desk = Desk()
    desk.agent(desk.answer)
    async with TopologyDriver(desk.app, tmp_path) as driver:
        await driver.feed_many("tickets", [("a", 1), ("a", -1), ("a", 2)])
        await driver.settle()
        assert outputs(driver) == [[1], [1, 2]]
        [letter] = driver.outputs("desk-dead-letter")
        assert dict(letter.headers)["onceflow-topic"] == PENDING.encode()
        assert b"OSError" in dict(letter.headers)["onceflow-error"]
        assert get_runtime(desk.app).failures.aborts == 0
    assert desk.calls == [1, -1, -1, -1, -1, 2]


async def test_a_hanging_call_times_out(tmp_path):
    desk = Desk(call_timeout_s=0.01, on_error="dead_letter")
    desk.agent(desk.answer)
    desk.held[1].clear()
    async with TopologyDriver(desk.app, tmp_path) as driver:
        await driver.feed("tickets", 1, key="a")
        await driver.settle()
        [letter] = driver.outputs("desk-dead-letter")
        assert b"call_timeout_s" in dict(letter.headers)["onceflow-error"]
        assert outputs(driver) == []


async def test_an_abort_repeats_no_call(tmp_path):
    desk = Desk()
    desk.agent(desk.answer)
    slow = desk.held[1]
    async with TopologyDriver(desk.app, tmp_path) as driver:
        await driver.feed_many("tickets", [("a", 1), ("b", 2), ("b", 3)])
        await commit_until(driver, lambda: desk.calls)
        await until(lambda: 3 in desk.calls)
        await get_runtime(desk.app).epochs.abort_and_reprocess()
        slow.set()
        await driver.settle()
        assert sorted(outputs(driver)) == [[1], [2], [2, 3]]
    assert desk.calls == [1, 2, 3]


async def test_a_record_runs_again_if_its_entry_has_changed(tmp_path):
    desk = Desk()
    desk.agent(desk.answer)
    slow = desk.held[1]

    @desk.app.agent(desk.app.topic("notes", key_type=str, value_type=int))
    async def note(stream):
        async for key, number in stream.items():
            desk.history[key] = [*desk.history[key], number]
            slow.set()

    async with TopologyDriver(desk.app, tmp_path) as driver:
        await driver.feed("tickets", 1, key="a")
        await commit_until(driver, lambda: desk.calls)
        await driver.feed("notes", 9, key="a")
        await driver.settle()
        assert outputs(driver) == [[9, 1]]
    assert desk.calls == [1, 1]


@pytest.mark.parametrize("is_read_first", [False, True])
async def test_all_keys_can_update_one_total(tmp_path, caplog, is_read_first):
    desk = Desk()
    totals = desk.app.Table("totals", default=int)

    @desk.agent
    async def add(stream):
        async for number in stream.filter(bool):
            before = totals[1] if is_read_first else None
            await desk.call(number)
            totals[1] = (totals[1] if before is None else before) + number

    async with TopologyDriver(desk.app, tmp_path) as driver:
        await driver.feed_many("tickets", [(str(n), n) for n in range(21)])
        await driver.settle()
        assert driver.table("totals") == {1: 210}
    assert ("calls_conflict" in caplog.text) == is_read_first == (len(desk.calls) > 20)


@pytest.mark.parametrize(
    ("bad", "options"),
    [(b"not JSON", {}), ("x", {"refuse": "x", "lasting": True}), ("x", {"refuse_silently": "x"})],
)
async def test_a_rejected_row_dead_letters_its_record_alone(tmp_path, bad, options):
    path = tmp_path / "sink.db"
    desk = Desk(sink=[SqliteParticipant(path, **options)], retries_max=1)

    @desk.agent
    async def store(stream):
        async for key, number in stream.items():
            desk.history[key] = [*desk.history[key], number]
            await desk.call(number)
            yield {"word": bad if number == 2 else str(desk.history[key])}

    async with TopologyDriver(desk.app, tmp_path, sinks="real") as driver:
        await driver.feed_many("tickets", [("a", 1), ("a", 2), ("a", 3), ("b", 4)])
        await driver.settle()
        assert [each.value for each in driver.outputs("desk-dead-letter")] == [b"2"]
    assert sorted(each["word"] for each in committed_rows(path)) == ["[1, 3]", "[1]", "[4]"]


async def test_requests_lookups_and_threads_work(tmp_path):
    desk = Desk()
    plans = desk.app.Table("plans").follow(desk.app.topic("plans", key_type=str))

    @desk.app.agent(desk.app.topic("asks", key_type=str), concurrency=2, in_order="key")
    async def reply(stream):
        async for number in stream:
            key = faust.current_event().key
            await asyncio.to_thread(desk.history.__setitem__, key, [number])
            yield [plans[key], await asyncio.to_thread(desk.history.get, key)]

    async with TopologyDriver(desk.app, tmp_path) as driver:
        await driver.feed("plans", "gold", key="a")
        assert await driver.until(reply.ask(7, key="a")) == ["gold", [7]]


async def test_an_agent_with_windows_runs_one_record_at_a_time(tmp_path, caplog):
    desk = Desk()
    counts = desk.app.Table("counts", default=int).tumbling(60, grace=1)

    @desk.agent
    async def count(stream):
        async for key, number in stream.items():
            await asyncio.sleep(number / 100)
            counts[key] += 1
            await desk.out.send(value=number)

    async with TopologyDriver(desk.app, tmp_path) as driver:
        await driver.feed_many("tickets", [("a", 2), ("a", 0)])
        await driver.settle()
        assert outputs(driver) == [2, 0]
    assert "concurrency_ignored" in caplog.text


@pytest.mark.parametrize("operation", ["scan", "global table", "channel"])
async def test_what_cannot_be_buffered_runs_one_record_at_a_time(tmp_path, caplog, operation):
    desk = Desk()
    flags, channel = desk.app.GlobalTable("flags", partitions=1), desk.app.channel()
    slow = desk.held[1]

    @desk.agent
    async def answer(stream):
        async for key, number in stream.items():
            await desk.call(number)
            if number == 1 and operation == "scan":
                assert [*desk.history] == ["b"]
            elif number == 1 and operation == "channel":
                await channel.send(value=number)
            elif number == 1:
                flags[key] = number
            desk.history[key] += [number]
            await desk.out.send(value=desk.history[key])

    async with TopologyDriver(desk.app, tmp_path) as driver:
        await driver.feed_many("tickets", [("a", 1), ("b", b"{"), ("b", 2), ("a", b"{"), ("a", 3)])
        await commit_until(driver, lambda: outputs(driver))
        slow.set()
        await driver.settle()
        assert outputs(driver) == [[2], [1], [1, 3]]
        assert len(driver.outputs("desk-dead-letter")) == 2
        assert driver.table("answer-finished") == {}
    assert "concurrency_ignored" in caplog.text


async def test_take_in_a_helper_runs_one_list_at_a_time(tmp_path):
    desk = Desk()

    def read_pairs(records):
        return records.take(2, within=60)

    @desk.agent
    async def answer(stream):
        async for numbers in read_pairs(stream):
            await desk.out.send(value=numbers)

    async with TopologyDriver(desk.app, tmp_path) as driver:
        await driver.feed_many("tickets", [("a", 1), ("a", 2)])
        await driver.settle()
        assert outputs(driver) == [[1, 2]]


async def test_a_scan_excludes_a_rate_limit(tmp_path):
    desk = Desk(rate_limit=100)

    @desk.agent
    async def scan(stream):
        async for _ in stream:
            await desk.out.send(value=len(desk.history))

    async with TopologyDriver(desk.app, tmp_path) as driver:
        await driver.feed("tickets", 1, key="a")
        with pytest.raises(WorkerFailed, match="scans the table history"):
            await driver.settle()


@pytest.mark.parametrize(("of_topic", "of_table"), [(3, None), (None, 3)])
async def test_the_internal_topics_follow_the_partition_count(tmp_path, of_topic, of_table):
    app = onceflow.App("desk", topic_partitions=2)
    counts = app.Table("counts", default=int, partitions=of_table)

    @app.agent(app.topic("in", key_type=str, partitions=of_topic), concurrency=2, in_order="key")
    async def count(stream):
        async for key, number in stream.items():
            counts[key] += number

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("in", 1, key="a", partition=2)
        await driver.settle()
        assert driver.table("counts") == {"a": 1}


async def test_a_faust_app_gets_headers_and_dead_letters_undecodable_records(tmp_path):
    app, seen = faust.App("desk", broker="onceflow://localhost:9092", topic_partitions=1), []

    @app.agent(app.topic("in"), name="note", concurrency=2, in_order="key")
    async def note(stream):
        async for event in stream.events():
            seen.append((event.value, event.headers, event.timestamp))  # noqa: PERF401

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("in", b"{", timestamp=1)
        await driver.feed("in", 1, headers={"h": b"x"}, timestamp=2)
        await driver.settle()
        [letter] = driver.outputs("desk-dead-letter")
    assert dict(letter.headers)["onceflow-agent"] == b"note"
    assert seen == [(1, {"h": b"x"}, 2)]


async def test_a_set_up_that_fails_later_is_retried(tmp_path):
    desk, set_ups = Desk(), []

    @desk.agent
    async def connect(stream):
        set_ups.append(None)
        if len(set_ups) == 2:
            raise ConnectionError
        async for number in stream:
            if len(set_ups) == 1:
                raise ConnectionError
            await desk.out.send(value=number)

    async with TopologyDriver(desk.app, tmp_path) as driver:
        await driver.feed("tickets", 1, key="a")
        await driver.settle()
        assert outputs(driver) == [1]


async def test_a_handled_error_of_a_task_group_fails_no_record(tmp_path):
    desk = Desk()

    async def fail():
        raise OSError

    @desk.agent
    async def fall_back(stream):
        async for number in stream:
            try:
                async with asyncio.TaskGroup() as group:
                    group.create_task(fail())
            except* OSError:
                await desk.out.send(value=number)

    async with TopologyDriver(desk.app, tmp_path) as driver:
        await driver.feed_many("tickets", [("a", 1), ("a", 2)])
        await driver.settle()
        assert outputs(driver) == [1, 2]


async def test_equal_keys_share_a_new_entry(tmp_path):
    desk = Desk()

    @desk.agent
    async def add(stream):
        async for number in stream:
            desk.history[1] += [number]
            desk.history[1.0] += [number]

    async with TopologyDriver(desk.app, tmp_path) as driver:
        await driver.feed("tickets", 7, key="a")
        await driver.settle()
        assert driver.table("history") == {1: [7, 7]}


async def test_calls_that_began_later_time_out_too(tmp_path):
    desk = Desk(call_timeout_s=0.02, on_error="dead_letter", retries_max=0)
    desk.agent(desk.answer)
    desk.held[2].clear()
    desk.held[3].clear()
    async with TopologyDriver(desk.app, tmp_path) as driver:
        await driver.feed_many("tickets", [("a", 1), ("a", 2), ("a", 3), ("a", 4)])
        await driver.settle()
        assert [each.value for each in driver.outputs("desk-dead-letter")] == [b"2", b"3"]
        assert outputs(driver) == [[1], [1, 4]]


async def test_a_record_is_not_lost_while_an_instance_has_stopped_waiting(tmp_path):
    desk, is_away, is_back = Desk(), asyncio.Event(), asyncio.Event()

    @desk.agent
    async def poll(stream):
        await desk.out.send(value=await anext(stream))
        with suppress(TimeoutError):
            async with asyncio.timeout(0.01):
                await anext(stream)
        is_away.set()
        await is_back.wait()
        async for number in stream:
            await desk.out.send(value=number)

    async with TopologyDriver(desk.app, tmp_path) as driver:
        await driver.feed("tickets", 1, key="a")
        await driver.settle()
        await is_away.wait()
        await driver.feed("tickets", 2, key="a")
        await commit_until(driver, lambda: get_runtime(desk.app).calls.is_busy)
        is_back.set()
        await driver.settle()
        assert outputs(driver) == [1, 2]


async def test_an_instance_that_ends_after_each_record_is_replaced(tmp_path):
    desk = Desk()

    @desk.agent
    async def once(stream):
        await desk.out.send(value=await anext(stream))

    async with TopologyDriver(desk.app, tmp_path) as driver:
        await driver.feed_many("tickets", [("a", n) for n in range(6)])
        await driver.settle()
        assert outputs(driver) == [*range(6)]


async def double(stream):
    async for number in stream:
        yield 2 * number


@pytest.mark.parametrize("rival", ["agent", "table"])
async def test_key_order_needs_no_unique_name(tmp_path, rival):
    app = onceflow.App("shop", topic_partitions=1)
    a, b, out = [app.topic(e, key_type=str, value_serializer="json") for e in ("a", "b", "out")]
    app.agent(a, name="orders.process", concurrency=2, in_order="key", sink=[out])(double)
    if rival == "agent":
        app.agent(b, name="refunds.process", concurrency=2, in_order="key")(double)
    else:
        app.Table("process-finished")
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("a", 1, key="k")
        await driver.settle()
        assert outputs(driver) == [2]
