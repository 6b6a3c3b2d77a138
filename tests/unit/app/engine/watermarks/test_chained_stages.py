"""A stage waits for the results of earlier stages, and no longer than they need."""

from __future__ import annotations

import pytest

import onceflow
from onceflow.testing import TopologyDriver

T0 = 1_766_232_000


def make_app():
    app = onceflow.App("stages", strict=True, web_enabled=False, topic_partitions=1)
    return app, *(app.topic(each, key_type=str, value_type=int) for each in ("a", "b", "results"))


def declare_totals(app, grace):
    async def emit(key, count):
        await app.send("out", key=key[0], value=count)

    return app.Table("totals", default=int, on_window_close=emit).tumbling(120, grace=grace)


def declare_minutes(app, topic, callback):
    minutes = app.Table("minutes", default=int, on_window_close=callback).tumbling(60, grace=30)
    add_up(app, topic, minutes)


def add_up(app, topic, table):
    @app.agent(topic, name=f"{topic}-{table.name}")
    async def add(stream):
        async for key, count in stream.items():
            table[key] += count


async def feed(driver, *times, topic="a"):
    for at in times:
        await driver.feed(topic, 1, key="k", timestamp=T0 + at)
        await driver.settle()
    return [int(each.value) for each in driver.outputs("out")]


@pytest.mark.parametrize("is_declared_first", [True, False])
@pytest.mark.parametrize(("grace", "closing"), [(0, 150), (10, 150), (30, 150), (40, 160)])
async def test_grace_periods_overlap(tmp_path, is_declared_first, grace, closing):
    app, a, *_ = make_app()

    async def roll_up(key, count):
        totals[key[0]] += count

    if not is_declared_first:
        declare_minutes(app, a, roll_up)
    totals = declare_totals(app, grace)
    if is_declared_first:
        declare_minutes(app, a, roll_up)
    async with TopologyDriver(app, tmp_path) as driver:
        assert await feed(driver, 10, 70, 149, 119, closing - 0.001) == []
        assert await feed(driver, closing) == [3]
        assert driver.diagnostics == driver.advice == []


async def test_a_timer_waits_only_for_the_windows_that_end_before_it(tmp_path):
    app, a, *_ = make_app()

    async def alert(_, value):
        await app.send("out", value=value)

    async def set_timers(key, _):
        start = key[1][0]
        timers.set("soon", start + 100, 1)
        timers.set(key[0], start + 130, 2)  # The next window replaces it.

    timers = app.Timers("timers", on_due=alert)
    declare_minutes(app, a, set_timers)
    async with TopologyDriver(app, tmp_path) as driver:
        assert await feed(driver, 10, 99) == []
        assert await feed(driver, 100) == [1]
        assert await feed(driver, 140, 159) == [1]


async def test_a_window_waits_for_the_pairs_that_a_join_still_accepts(tmp_path):
    app, a, b, _ = make_app()
    totals = declare_totals(app, 0)

    @app.agent(app.join(a, b, within=(0, 0), grace=30))
    async def count(stream):
        async for _ in stream:
            totals["k"] += 1

    async with TopologyDriver(app, tmp_path) as driver:
        for at in (10, 140, 115, 150):
            await feed(driver, at)
            found = await feed(driver, at, topic="b")
        assert (found, driver.diagnostics) == ([2], [])


@pytest.mark.parametrize("link", ["table", "topic"])
async def test_a_cycle_is_advice_before_the_first_record(tmp_path, link):
    app, a, _, results = make_app()

    async def forward(key, count):
        second[key[0]] += count

    async def write_back(key, count):
        first[key[0]] += count

    async def send_back(key, count):
        await results.send(key=key[0], value=count)

    back = write_back if link == "table" else send_back
    first = app.Table("first", default=int, on_window_close=forward).tumbling(60, grace=0)
    second = app.Table("second", default=int, on_window_close=back).tumbling(60, grace=0)
    add_up(app, a, first)
    add_up(app, results, first)
    async with TopologyDriver(app, tmp_path) as driver:
        [found] = [each for each in driver.advice if each.name == "event_time_cycle"]
        assert "first and second" in found.message
        assert driver.diagnostics == []


@pytest.mark.parametrize("link", ["table", "topic"])
async def test_a_busy_input_does_not_overtake_the_results_of_an_idle_one(tmp_path, link):
    app = onceflow.App("stages", topic_partitions=1)
    a, b, results = (
        app.topic(each, key_type=str, value_type=int, idle_after=2)
        for each in ("a", "b", "results")
    )

    async def write(key, count):
        totals[key[0]] += count

    async def send(key, count):
        await results.send(key=key[0], value=count)

    declare_minutes(app, a, write if link == "table" else send)
    totals = declare_totals(app, 30)
    add_up(app, b, totals)
    if link == "topic":
        add_up(app, results, totals)
    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, 100)
        await feed(driver, 105, topic="b")
        await driver.advance(5)
        await feed(driver, 200, topic="b")
        await driver.advance(5)
        assert (await feed(driver), driver.diagnostics) == ([2], [])


@pytest.mark.parametrize("order", ["time", "arrival"])
async def test_a_record_cannot_cancel_a_timer_that_only_a_hold_delays(tmp_path, order):
    app, a, *_ = make_app()

    async def remind(key, _):
        await app.send("out", key=key, value=1)

    async def cancel(*_):
        timers.cancel("k")

    timers = app.Timers("timers", on_due=remind)
    declare_minutes(app, a, cancel)

    @app.agent(a, order=order)
    async def set_or_cancel(stream):
        async for event in stream.events():
            if event.timestamp < T0 + 60:
                timers.set(event.key, event.timestamp + 10)
            else:
                timers.cancel(event.key)

    async with TopologyDriver(app, tmp_path) as driver:
        assert await feed(driver, 55, 70) == [1]
        assert driver.advice == []
        await feed(driver, 90)  # The window of 59.9 would have cancelled it.
        assert [each.name for each in driver.advice] == ["callback_before_record"]


@pytest.mark.parametrize("is_repartitioned", [False, True])
@pytest.mark.parametrize("has_input", [False, True])
async def test_a_stage_without_results_delays_no_other_input(tmp_path, has_input, is_repartitioned):
    app, a, b, results = make_app()
    totals = declare_totals(app, 40)

    async def send_if_busy(key, count):
        if count > 5:
            await results.send(key=key[0], value=count)

    declare_minutes(app, a, send_if_busy)
    add_up(app, app.group_by(results, str, name="count") if is_repartitioned else results, totals)
    add_up(app, b, totals)
    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, *[10] * has_input)
        await feed(driver, 10, topic="b")
        await driver.advance(149)
        assert await feed(driver) == []
        await driver.advance(5)
        assert await feed(driver) == [1]


async def test_reading_an_earlier_stage_is_no_cycle(tmp_path):
    app, a, *_ = make_app()

    async def roll_up(key, count):
        totals[key[0]] += count

    async def emit(key, count):
        await app.send("out", value=count or minutes[key[0]].value())

    totals = app.Table("totals", default=int, on_window_close=emit).tumbling(120, grace=0)
    minutes = app.Table("minutes", default=int, on_window_close=roll_up).tumbling(60, grace=30)
    add_up(app, a, minutes)
    async with TopologyDriver(app, tmp_path) as driver:
        assert await feed(driver, 10, 70, 149, 119, 150) == [3]
        assert driver.diagnostics == driver.advice == []


async def test_a_window_stays_open_for_a_callback_that_reads_it(tmp_path):
    app, a, *_ = make_app()

    async def report_total(key, _):
        await app.send("out", value=totals[key[0]].value())

    totals = app.Table("totals", default=int).tumbling(120, grace=0)
    declare_minutes(app, a, report_total)
    add_up(app, a, totals)
    async with TopologyDriver(app, tmp_path) as driver:
        assert await feed(driver, 70, 110, 125, 150) == [2]


def declare_reader(app, topic, table):
    def look_up(key):
        return table.get(key)

    async def read(key, _):
        if key[0] in table:
            look_up(key[0])

    declare_minutes(app, topic, read)


@pytest.mark.parametrize("stage", ["timers", "ttl"])
async def test_a_callback_that_only_reads_delays_no_timer(tmp_path, stage):
    app, a, *_ = make_app()

    async def emit(*_):
        await app.send("out", value=1)

    if stage == "timers":
        table = app.Timers("timers", on_due=emit)
    else:
        table = app.Table("sessions", ttl=20, on_expire=emit)

    @app.agent(a)
    async def write_once(stream):
        async for event in stream.events():
            if event.timestamp == T0 + 125:
                table.set("x", T0 + 145) if stage == "timers" else table.update(x=1)

    declare_reader(app, a, table)
    async with TopologyDriver(app, tmp_path) as driver:
        assert await feed(driver, 70, 125, 146) == [1]


async def test_a_callback_that_only_reads_a_joined_table_delays_no_window(tmp_path):
    app, a, *_ = make_app()
    left, totals = app.Table("left", default=int), declare_totals(app, 0)

    @app.agent(left.join(app.Table("right").follow(a)))
    async def count(stream):
        async for _ in stream:
            totals["k"] += 1

    add_up(app, a, left)
    declare_reader(app, a, left)
    async with TopologyDriver(app, tmp_path) as driver:
        assert await feed(driver, 70, 119, 121) == [2]


async def test_a_write_that_looks_like_a_read_is_awaited_once_it_is_observed(tmp_path):
    app, a, *_ = make_app()

    async def roll_up(key, count):
        window = totals[key[0]]
        window += count

    async def emit(key, count):
        await app.send("out", value=count or minutes[key[0]].value())

    totals = app.Table("totals", default=int, on_window_close=emit).tumbling(120, grace=0)
    minutes = app.Table("minutes", default=int, on_window_close=roll_up).tumbling(60, grace=30)
    add_up(app, a, minutes)
    async with TopologyDriver(app, tmp_path) as driver:
        assert await feed(driver, 10, 70, 149, 119, 150) == [3]


@pytest.mark.parametrize("link", ["table", "topic", "read"])
async def test_windows_with_expires_use_the_watermark_in_a_chain(tmp_path, link):
    app, a, _, results = make_app()
    totals = declare_totals(app, 0)

    async def write(key, count):
        totals[key[0]] += count

    async def send(key, count):
        await results.send(key=key[0], value=count)

    async def read(key, _):
        await app.send("report", value=totals[key[0]].value())

    callback = {"table": write, "topic": send, "read": read}[link]
    minutes = app.Table("minutes", default=int, on_window_close=callback).tumbling(60, expires=30)
    add_up(app, a, minutes)
    add_up(app, results, totals)
    async with TopologyDriver(app, tmp_path) as driver:
        assert minutes.table.follows_clock
        assert not driver.diagnostics


@pytest.mark.parametrize("is_awaited", [False, True])
async def test_a_callback_that_reads_versions_needs_no_after_on_its_agent(tmp_path, is_awaited):
    app, a, b, _ = make_app()
    prices = app.Table("prices", history=10, default=int).follow(b)

    async def value(key, count):
        await app.send("out", value=count * prices[key[0]].value())

    minutes = app.Table("minutes", default=int, on_window_close=value).tumbling(60, grace=0)

    @app.agent(a, name="add", after=[prices] * is_awaited)
    async def add(stream):
        async for key, count in stream.items():
            minutes[key] += count

    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, 0, topic="b")
        assert await feed(driver, 10, 70) == [1]
        assert driver.advice == driver.diagnostics == []
