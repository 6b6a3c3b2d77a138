"""Async I/O: functions that are called for records before their agent receives them."""

from __future__ import annotations

import asyncio
import functools
import json

import faust
import pytest
from asgiref.sync import sync_to_async

import onceflow
from harness.awaiting import until
from harness.driver.rebalancing import RebalanceDriver
from onceflow.engine.execution.input_partition import DeliveryWaitReason
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import ConfigError
from onceflow.ids import Partition
from onceflow.testing import TopologyDriver, WorkerFailed

FIRST, SECOND = Partition("orders", 0), Partition("orders", 1)


def an_app(function, body=None, partitions=1, agent=None, **settings):
    """Return an app whose agent passes on what it gets, and its topics."""
    app = onceflow.App("rated", topic_partitions=partitions, retry_backoff_ms=1, **settings)
    orders = app.topic("orders", key_type=str, value_serializer="json")
    rated = app.topic("rated", key_type=str, value_serializer="json")

    async def decide(stream):
        async for order, score in stream:
            await rated.send(value=[order, score])

    app.agent(orders, name="decide", ahead=function, **(agent or {}))(body or decide)
    return app, orders, rated


def values(driver, topic="rated"):
    return [json.loads(each.value) for each in driver.outputs(topic)]


async def tenfold(order):
    return order * 10


async def test_results_come_in_order_though_the_first_call_ends_last(tmp_path):
    returned, turn = [], asyncio.Event()

    async def rate(order):
        if order == 0:
            await turn.wait()
        returned.append(order)
        if len(returned) == 9:
            turn.set()
        return order * 10

    app, orders, _ = an_app(rate)
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed_many(orders, [(None, n) for n in range(10)])
        await driver.settle()
        assert returned == [*range(1, 10), 0]
        assert values(driver) == [[n, n * 10] for n in range(10)]
        assert get_runtime(app).intake.inputs[FIRST].calls["decide"].results == {}


async def test_a_call_blocks_only_its_partition_and_no_epoch(tmp_path):
    turn = asyncio.Event()

    async def rate(order):
        await (turn.wait() if order == "slow" else asyncio.sleep(0))
        return 1

    app, orders, _ = an_app(rate, partitions=2)
    runtime = get_runtime(app)
    async with TopologyDriver(app, tmp_path) as driver:
        for order, partition in (("slow", 0), ("behind", 0), ("other", 1)):
            await driver.feed(orders, order, partition=partition)
        await until(
            lambda: (
                [
                    at.queued_records
                    for at in runtime.intake.get_waiting_partitions(DeliveryWaitReason.CALLS)
                ]
                == [2]
            )
        )
        await until(lambda: runtime.gate.cursors[0].done.get(SECOND) == 1)
        await driver._commit_current_epoch()
        assert values(driver) == [["other", 1]]
        runtime.measure()
        metrics = runtime.context.metrics.render_prometheus().decode()
        assert 'onceflow_calls_running{agent="decide"} 1.0' in metrics
        assert f'{"onceflow_call_duration_seconds"}_count{{agent="decide"}} 2.0' in metrics
        why = {row.partition: row.why for row in runtime.status._build_partition_rows()}
        assert why == {0: "its next record is waiting for an async I/O call (ahead=)", 1: ""}
        turn.set()
        await driver.settle()
        assert sorted(values(driver)) == [["behind", 1], ["other", 1], ["slow", 1]]


async def test_results_are_reused_after_an_abort(tmp_path):
    called, failing = [], {3}

    async def rate(order):
        called.append(order)
        return len(called)

    async def decide(stream):
        async for order, score in stream:
            await stream.app.send("rated", value=[order, score])
            if order in failing:
                failing.discard(order)
                raise OSError(order)

    app, orders, _ = an_app(rate, decide)
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed_many(orders, [(None, n) for n in range(6)])
        await driver.settle()
        assert called == [*range(6)]
        assert values(driver) == [[n, n + 1] for n in range(6)]


@pytest.mark.parametrize("on_error", ["retry", "dead_letter", "skip"])
async def test_a_failing_call_follows_the_error_policy_of_the_agent(tmp_path, on_error):
    called = []

    async def rate(order):
        called.append(order)
        if order == 1:
            raise OSError("the service is away")
        return 0

    app, orders, _ = an_app(rate, agent={"on_error": on_error})
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed_many(orders, [(None, n) for n in range(3)])
        await driver.settle()
        assert called.count(1) == (4 if on_error == "retry" else 1)
        assert called.count(2) == 1
        assert values(driver) == [[0, 0], [2, 0]]
        letters = driver.outputs("rated-dead-letter")
        assert [each.value for each in letters] == ([] if on_error == "skip" else [b"1"])
        if letters:
            headers = dict(letters[0].headers)
            assert b"the service is away" in headers["onceflow-error"]
            assert headers["onceflow-agent"] == b"decide"
        metrics = get_runtime(app).context.metrics.render_prometheus().decode()
        assert f'onceflow_call_failures_total{{agent="decide"}} {called.count(1)}.0' in metrics


async def test_a_call_that_succeeds_on_retry_does_not_fail_its_record(tmp_path):
    failing = {1, 2}

    async def rate(order):
        if order in failing:
            failing.discard(order)
            raise asyncio.CancelledError
        return 0

    app, orders, _ = an_app(rate)
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed_many(orders, [(None, n) for n in range(4)])
        await driver.settle()
        assert values(driver) == [[n, 0] for n in range(4)]
        assert driver.outputs("rated-dead-letter") == []


async def test_a_call_that_exceeds_its_timeout_fails(tmp_path):
    async def rate(order):
        await (asyncio.Event().wait() if order else asyncio.sleep(0))

    app, orders, _ = an_app(rate, agent={"call_timeout_s": 0.01, "on_error": "dead_letter"})
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed_many(orders, [(None, 0), (None, 1)])
        await driver.settle()
        assert values(driver) == [[0, None]]
        [letter] = driver.outputs("rated-dead-letter")
        assert b"longer than call_timeout_s=0.01" in dict(letter.headers)["onceflow-error"]


async def test_on_error_stop_stops_the_worker_once_earlier_records_are_committed(tmp_path):
    turn = asyncio.Event()

    async def rate(order):
        if order == 2:
            raise OSError("never")
        await (turn.wait() if order == 0 else asyncio.sleep(0))
        return 0

    app, orders, _ = an_app(rate, agent={"on_error": "stop"})
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed_many(orders, [(None, n) for n in range(4)])
        await until(
            lambda: (
                "decide" in (calls := get_runtime(app).intake.inputs[FIRST].calls)
                and calls["decide"].stop
            )
        )
        driver._raise_if_failed()
        turn.set()
        with pytest.raises(WorkerFailed, match=r"decide failed on orders\[0\] offset 2: .*never"):
            await driver.settle()
        assert values(driver) == [[0, 0], [1, 0]]


async def test_a_batch_gets_lists_and_only_the_bad_record_fails(tmp_path):
    lists, begun = [], asyncio.Event()

    async def rate(orders):
        lists.append(orders)
        await begun.wait()
        if 13 in orders:
            raise OSError("unlucky")
        return [each * 10 for each in orders]

    app, orders, _ = an_app(rate, agent={"batch": 8, "at_once": 2, "on_error": "dead_letter"})
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed_many(orders, [(None, n) for n in range(20)])
        await until(lambda: len(lists) == 2)
        begun.set()
        await driver.settle()
        assert lists[:3] == [[*range(8)], [*range(8, 16)], [*range(16, 20)]]
        assert sorted(map(len, lists[3:])) == [1, 1, 2, 2, 4, 4]
        assert values(driver) == [[n, n * 10] for n in range(20) if n != 13]
        assert [each.value for each in driver.outputs("rated-dead-letter")] == [b"13"]


async def test_a_batch_call_that_returns_too_few_results_fails_with_the_reason(tmp_path):
    async def rate(orders):
        return orders[1:]

    app, orders, _ = an_app(rate, agent={"batch": 8, "on_error": "dead_letter"})
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed(orders, 1)
        await driver.settle()
        [letter] = driver.outputs("rated-dead-letter")
        assert b"returned [] for a list of length 1" in dict(letter.headers)["onceflow-error"]


async def test_calls_for_one_key_run_in_sequence(tmp_path):
    running, seen = [], []

    async def rate(order):
        key = faust.current_event().key
        assert key not in running
        running.append(key)
        await asyncio.sleep(0)
        running.remove(key)
        seen.append((key, order))

    app, orders, _ = an_app(rate, agent={"in_order": "key"})
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed_many(orders, [("abc"[n % 3], n) for n in range(30)])
        await driver.settle()
        assert len(values(driver)) == 30
    for key in "abc":
        own = [order for of, order in seen if of == key]
        assert own == sorted(own)


async def test_every_call_has_its_idempotency_key_also_in_lists(tmp_path):
    single, several = [], []

    async def one(_):
        event = faust.current_event()
        single.append([event.idempotency_key(), event.idempotency_key()])

    async def many(orders):
        several.append(faust.current_event().idempotency_keys())
        return orders

    app, orders, _ = an_app(one)

    @app.agent(orders, ahead=many, batch=5)
    async def other(stream):
        async for order, same in stream:
            assert order == same

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed_many(orders, [(None, 0), (None, 1)])
        await driver.settle()
    first, second = (each[0][0].partition("-")[0] for each in (single, several))
    assert single[0] == [f"{first}-0-0-0-ahead", f"{first}-0-0-1-ahead"]
    assert several == [[f"{second}-0-0-0-ahead", f"{second}-0-1-0-ahead"]]


@pytest.mark.parametrize("does", ["sends to rated", "writes table seen"])
async def test_effects_in_the_function_are_rejected(tmp_path, does):
    async def rate(order):
        if does == "sends to rated":
            await rated.send(value=order)
        else:
            seen[order] = 1

    app, orders, rated = an_app(rate)
    seen = app.Table("seen")
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed(orders, 1)
        with pytest.raises(
            WorkerFailed, match=f"code 2: .*ahead= function {does}.*it in the agent"
        ):
            await driver.settle()


async def never(*_):
    pass


def windowed(method, *arguments, **options):
    return lambda app: getattr(app.Table("seen", default=int), method)(*arguments, **options)


READS = {
    "a key": (lambda app: app.Table("seen", default=int), lambda seen: seen["ann"]),
    "a default": (lambda app: app.Table("seen"), lambda seen: seen.get("ann")),
    "whether a key is there": (lambda app: app.Table("seen"), lambda seen: "ann" in seen),
    "all rows": (lambda app: app.Table("seen"), lambda seen: seen.items()),
    "a global table": (lambda app: app.GlobalTable("seen", default=int), lambda seen: seen["ann"]),
    "its size": (lambda app: app.GlobalTable("seen"), len),
    "a set": (lambda app: app.SetTable("seen"), lambda seen: 1 in seen["ann"]),
    "a global set": (lambda app: app.SetGlobalTable("seen"), lambda seen: [*seen["ann"]]),
    "a window": (windowed("tumbling", 9), lambda seen: seen["ann"].value()),
    "a window that closes": (windowed("tumbling", 9, grace=1), lambda seen: seen["ann"].now()),
    "a sliding window": (
        windowed("sliding", 9, merge=int.__add__),
        lambda seen: seen["ann"].value(),
    ),
    "a session": (windowed("session", 9, merge=int.__add__), lambda seen: seen["ann"].value()),
    "a timer": (lambda app: app.Timers("seen", on_due=never), lambda seen: seen.get("ann")),
    "a history": (
        lambda app: app.Table("seen", history=9).follow(app.topic("changes", key_type=str)),
        lambda seen: seen["ann"].at(0),
    ),
}


@pytest.mark.parametrize("what", READS)
async def test_reading_a_table_in_the_function_logs_a_warning(tmp_path, what, caplog):
    make, read = READS[what]

    async def rate(_):
        read(seen)

    app, orders, _ = an_app(rate)
    seen = make(app)
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed(orders, 1)
        await driver.feed(orders, 2)
        await driver.settle()
        assert values(driver) == [[1, None], [2, None]]
    assert caplog.text.count("table_read_ahead") == 1


@pytest.mark.parametrize("first_reader", [1, 2])
async def test_reading_a_table_that_the_same_records_write_is_rejected(tmp_path, first_reader):
    async def rate(order):
        return seen["ann"] if order >= first_reader else 0

    async def decide(stream):
        async for _ in stream:
            seen["ann"] += 1

    async def process(driver):
        for order in (1, 2):
            await driver.feed(orders, order)
            await driver.settle()

    app, orders, _ = an_app(rate, decide)
    seen = app.Table("seen", default=int)
    async with TopologyDriver(app, tmp_path) as driver:
        with pytest.raises(ConfigError, match=r"code 2: .*ahead= function reads table seen.*stale"):
            await process(driver)


async def test_a_lookup_in_the_function_returns_committed_state(tmp_path):
    async def rate(order):
        return (await rates.lookup(order)).value

    app, orders, _ = an_app(rate)
    rates = app.GlobalTable("rates", key_type=str)

    @app.agent(app.topic("rates", key_type=str, value_serializer="json"))
    async def keep(stream):
        async for key, rate in stream.items():
            rates[key] = rate

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("rates", 1.5, key="eur")
        await driver.settle()
        await driver.feed(orders, "eur")
        await driver.settle()
        assert values(driver) == [["eur", 1.5]]


async def test_another_agent_of_the_topic_gets_single_values(tmp_path):
    app, orders, _ = an_app(tenfold)
    plain = {}

    @app.agent(orders)
    async def other(stream):
        async for order in stream:
            plain[order] = True

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed_many(orders, [(None, n) for n in range(300)])
        await driver.settle()
        assert values(driver) == [[n, n * 10] for n in range(300)]
        assert [*plain] == [*range(300)]


async def test_a_dead_letter_replayed_for_another_agent_triggers_no_call(tmp_path):
    called, plain = [], {}

    async def rate(order):
        called.append(order)

    app, orders, _ = an_app(rate)

    @app.agent(orders, name="other")
    async def other(stream):
        async for order in stream:
            plain[order] = True

    async with TopologyDriver(app, tmp_path) as driver:
        for order, agents in enumerate((["other"], ["decide"], ["renamed"], [])):
            readers = json.dumps(["orders", *agents]).encode()
            await driver.feed(orders, order, headers={"onceflow-readers": readers})
        await driver.settle()
        assert called == [1, 2, 3]
        assert values(driver) == [[1, None], [2, None], [3, None]]
        assert [*plain] == [0, 2, 3]


WAYS = {}


def way(function):
    """Register an agent that reads pairs in its own way, and returns them."""
    WAYS[function.__name__] = function
    return function


@way
async def take(stream):
    async for pairs in stream.take(4, within=0.01):
        for pair in pairs:
            yield pair


@way
async def events(stream):
    async for event in stream.events():
        assert faust.current_event() is event
        yield event.value


@way
async def items(stream):
    async for key, pair in stream.items():
        assert key == "k"
        yield pair


@way
async def enumerated(stream):
    async for _, pair in stream.enumerate():
        yield pair


@way
async def filtered(stream):
    async for pair in stream.filter(lambda pair: pair[1] >= 0):
        yield pair


@pytest.mark.parametrize("name", WAYS)
@pytest.mark.parametrize("concurrency", [1, 3])
async def test_every_way_to_read_gives_pairs_and_yields_go_to_sinks(tmp_path, name, concurrency):
    app, orders, _ = an_app(tenfold)
    app.agents.pop("decide")
    sink = app.topic("sunk", value_serializer="json")
    app.agent(orders, name=name, ahead=tenfold, concurrency=concurrency, sink=[sink])(WAYS[name])
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed_many(orders, [("k", n) for n in range(10)])
        await driver.settle()
        found = values(driver, "sunk")
        assert (found if concurrency == 1 else sorted(found)) == [[n, n * 10] for n in range(10)]


async def test_calls_are_made_for_join_pairs_and_repartitioned_records_too(tmp_path):
    app = onceflow.App("joined", topic_partitions=2)
    orders = app.topic("orders", key_type=str, value_serializer="json")
    payments = app.topic("payments", key_type=str, value_serializer="json")
    out = app.topic("out", value_serializer="json")

    async def add(pair):
        return sum(pair)

    @app.agent(app.join(orders, payments, within=(-60, 60)), ahead=add)
    async def paid(stream):
        async for (order, payment), total in stream:
            await out.send(value=[order, payment, total])

    @app.agent(app.group_by(orders, str, name="amount"), ahead=tenfold)
    async def regrouped(stream):
        async for order, ten in stream:
            await out.send(value=[order, ten])

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed(orders, 3, key="a")
        await driver.feed(payments, 4, key="a")
        await driver.settle()
        assert sorted(values(driver, "out")) == [[3, 4, 7], [3, 30]]


async def test_requests_are_answered_with_the_result_of_the_call(tmp_path):
    async def decide(stream):
        async for order, score in stream:
            yield [order, score]

    app, _, _ = an_app(tenfold, decide)
    async with TopologyDriver(app, tmp_path) as driver:
        assert await driver.until(app.agents["decide"].ask(3)) == [3, 30]


async def test_the_function_runs_in_unit_tests_of_agents():
    seen = []

    async def decide(stream):
        async for pair in stream:
            seen.append(pair)
            yield pair

    async def listed(orders):
        return [each * 10 for each in orders]

    for function, agent in ((tenfold, {}), (listed, {"batch": 4})):
        app, _, _ = an_app(function, decide, agent=agent)
        async with app.agents["decide"].test_context() as tested:
            await tested.put(4)
    assert seen == [(4, 40)] * 2


@pytest.mark.parametrize(
    ("reads", "message"),
    [
        (lambda stream: stream.batches(), r"batches\(\) cannot be combined with .* or ahead="),
        (lambda stream: stream.group_by(len, name="n"), r"group_by\(\) cannot be combined"),
        (lambda stream: stream.through("other"), r"through\(\) cannot be combined"),
    ],
)
async def test_stream_operations_that_would_lose_the_results_are_rejected(tmp_path, reads, message):
    async def decide(stream):
        async for _ in reads(stream):
            pass

    app, _, _ = an_app(tenfold, decide)
    with pytest.raises(WorkerFailed, match=message):
        async with TopologyDriver(app, tmp_path):
            pass


async def test_a_channel_in_memory_is_rejected(tmp_path):
    app, _, _ = an_app(tenfold)

    @app.agent(app.channel(), ahead=tenfold)
    async def other(stream):
        async for _ in stream:
            pass

    with pytest.raises(WorkerFailed, match=r"ahead= .* needs a Kafka topic"):
        async with TopologyDriver(app, tmp_path):
            pass


async def two(first, second):
    return first, second


async def generator(_):
    yield 1


def blocking(_):
    return 1


class Model:
    async def __call__(self, order):
        return order


@pytest.mark.parametrize(
    ("function", "agent", "message"),
    [
        (two, {}, "must take one argument"),
        (generator, {}, "use return instead of yield"),
        (blocking, {}, "must be an `async def`"),
        ("rate", {}, "must be an `async def`"),
        (tenfold, {"at_once": 0}, "must be at least 1"),
        (tenfold, {"batch": 0}, "must be at least 1"),
        (tenfold, {"in_order": "topic"}, "unknown in_order='topic'"),
        (tenfold, {"call_timeout_s": 0}, "must be a positive number"),
    ],
)
def test_a_non_callable_is_rejected_immediately(function, agent, message):
    with pytest.raises(ConfigError, match=f"^ahead=.*{message}"):
        an_app(function, agent=agent)


@pytest.mark.parametrize(
    "function", [Model(), functools.partial(two, 1), Model().__call__, sync_to_async(blocking)]
)
def test_any_callable_that_returns_an_awaitable_is_accepted(function):
    an_app(function)


async def test_records_waiting_for_calls_are_limited_and_the_rest_is_read_later(tmp_path):
    turn, called = asyncio.Event(), []

    async def rate(order):
        called.append(order)
        await turn.wait()
        return 0

    limits = {"in_flight_records": 400, "run_records": 50}
    app, orders, _ = an_app(rate, agent={"at_once": 1000}, **limits)
    inflow = get_runtime(app).intake
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed_many(orders, [(None, n) for n in range(1000)])
        await until(lambda: inflow.inputs[FIRST].paused_at)
        assert [
            at.queued_records for at in inflow.get_waiting_partitions(DeliveryWaitReason.CALLS)
        ] == [151]
        turn.set()
        await driver.settle()
        assert values(driver) == [[n, 0] for n in range(1000)]
        assert called == [*range(1000)]
        assert inflow.poll.flight.records == 0


async def test_a_revocation_cancels_calls_and_the_next_owner_calls_again(tmp_path):
    called, cancelled, turn = [], [], asyncio.Event()

    async def rate(order):
        called.append(order)
        try:
            await (turn.wait() if order == "slow" else asyncio.sleep(0))
        except asyncio.CancelledError:
            cancelled.append(order)
            raise
        return 0

    app, orders, _ = an_app(rate, partitions=2)
    group = RebalanceDriver(app)
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed(orders, "quick", partition=0)
        await driver.settle()
        await driver.feed(orders, "slow", partition=0)
        await driver.feed(orders, "behind", partition=0)
        await until(lambda: called[-2:] == ["slow", "behind"])
        await group.revoke(FIRST)
        assert cancelled == ["slow"]
        assert FIRST not in get_runtime(app).intake.inputs
        turn.set()
        group.assign(FIRST)
        await driver.settle()
        assert called == ["quick", "slow", "behind", "slow", "behind"]
        assert sorted(values(driver)) == [["behind", 0], ["quick", 0], ["slow", 0]]


async def test_a_stop_cancels_calls_and_commits_finished_records(tmp_path):
    cancelled = []

    async def rate(order):
        try:
            await (asyncio.Event().wait() if order else asyncio.sleep(0))
        except asyncio.CancelledError:
            cancelled.append(order)
            raise

    app, orders, _ = an_app(rate)
    driver = TopologyDriver(app, tmp_path)
    async with driver:
        await driver.feed_many(orders, [(None, 0), (None, 1)])
        await until(lambda: get_runtime(app).gate.cursors[0].done.get(FIRST) == 1)
    assert cancelled == [1]
    assert values(driver) == [[0, None]]


async def test_a_long_waiting_partition_leaves_buffer_space_for_the_others(tmp_path):
    turn = asyncio.Event()

    async def rate(order):
        await (turn.wait() if order == "slow" else asyncio.sleep(0))

    limits = {"in_flight_records": 800, "run_records": 100}
    app, orders, _ = an_app(rate, partitions=2, **limits)
    inflow, read_on = get_runtime(app).intake, []
    async with TopologyDriver(app, tmp_path) as driver:
        start = inflow.resume_fetching
        inflow.resume_fetching = lambda offsets: (read_on.append(offsets), start(offsets))
        for number in range(1000):
            await driver.feed(orders, number or "slow", partition=0)
        await until(lambda: inflow.inputs[FIRST].paused_at)
        for number in range(1000):
            await driver.feed(orders, number, partition=1)
        await until(lambda: get_runtime(app).gate.cursors[0].done.get(SECOND) == 1000)
        assert len(read_on) <= 20, "it is read in parts, and not record by record"
        turn.set()
        await driver.settle()
        assert len(values(driver)) == 2000
