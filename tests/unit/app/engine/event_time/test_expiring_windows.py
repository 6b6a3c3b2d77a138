"""Windows with ``expires=`` close once, like those with a grace period, but by their own clock."""

from __future__ import annotations

import json
import time

import faust
import pytest

import onceflow
from onceflow.errors import ConfigError
from onceflow.testing import TopologyDriver

T0 = 1_700_000_040
"""The start of a minute."""
FUTURE = 10**9


class Click(faust.Record):
    at: float


def declare(name="shop"):
    app = onceflow.App(name, topic_partitions=1)
    clicks = app.topic("clicks", key_type=str, value_type=Click)
    out = app.topic("out", key_type=str, value_serializer="json")
    return app, clicks, out


def build_table_app(expires=10, *, by_field=False, scale=1, **options):
    app, clicks, out = declare()

    async def report(key, count):
        await out.send(key=key[0], value=[key[1][0] / scale - T0, count])

    table = app.Table("minutes", default=int, on_window_close=report)
    minutes = table.tumbling(60 * scale, expires=expires * scale, **options)
    if by_field:
        minutes = minutes.relative_to_field(Click.at)

    @app.agent(clicks)
    async def count(stream):
        async for event in stream.events():
            user = event.key
            minutes[user] += 1

    return app


def build_set_app(expires=10):
    app, clicks, _ = declare()
    minutes = app.SetTable("minutes").tumbling(60, expires=expires)

    @app.agent(clicks)
    async def collect(stream):
        async for user, click in stream.items():
            minutes[user].add(click.at)

    return app


def build_aggregate_app(expires=10):
    app, clicks, out = declare()
    minutes = app.windowed_aggregate("minutes", onceflow.Windows(60, expires=expires), output=out)

    @app.agent(clicks)
    async def count(stream):
        async for batch in stream.batches():
            minutes.update(batch)

    return app


async def run(folder, lives, *, scale=1):
    """Run each ``(app, seconds after T0)`` in turn on the same log, with a commit per record."""
    log = None
    for app, times in lives:
        driver = TopologyDriver(app, folder)
        driver._log = log or driver._log
        async with driver:
            log = driver._log
            for at in times:
                click = Click((T0 + at) * scale)
                await driver.feed("clicks", click, key="ann", timestamp=T0 + at)
                await driver.settle()
    return driver


def list_results(driver):
    return [json.loads(each.value) for each in driver.outputs("out")]


def list_late_times(driver, scale=1):
    return [json.loads(each.value)["at"] / scale - T0 for each in driver.outputs("shop-late")]


VARIANTS = [{}, {"key_index": True}, {"by_field": True}, {"by_field": True, "scale": 1000}]


@pytest.mark.parametrize("options", VARIANTS, ids=str)
@pytest.mark.parametrize("restart_at", [4, 6])
async def test_closed_window_stays_closed(tmp_path, options, restart_at):
    """75 closes the first window, although the newest stored window begins at 60."""
    times = [1, 2, 3, 75, 4, 400]
    lives = [(build_table_app(**options), e) for e in (times[:restart_at], times[restart_at:])]
    scale = options.get("scale", 1)
    driver = await run(tmp_path, lives, scale=scale)
    assert list_results(driver) == [[0, 3], [60, 1]]
    assert list_late_times(driver, scale) == [4]


@pytest.mark.parametrize("options", VARIANTS, ids=str)
@pytest.mark.parametrize("restart_at", [1, 3, 7])
@pytest.mark.parametrize("position", [0, 2])
async def test_time_from_the_future_closes_nothing(tmp_path, options, restart_at, position):
    times = [1, 2, 3, 4, 5, 200]
    times.insert(position, FUTURE)
    lives = [(build_table_app(**options), e) for e in (times[:restart_at], times[restart_at:])]
    driver = await run(tmp_path, lives, scale=options.get("scale", 1))
    assert list_results(driver) == [[0, 5]]
    assert not driver.outputs("shop-late")


@pytest.mark.parametrize("build", [build_table_app, build_set_app, build_aggregate_app])
@pytest.mark.parametrize("later_expires", [10, 3600])
async def test_restart_reopens_nothing(tmp_path, build, later_expires):
    driver = await run(tmp_path, [(build(), [1, 75]), (build(later_expires), [2, 61])])
    assert list_late_times(driver) == [2]


@pytest.mark.parametrize("build", [build_table_app, build_set_app, build_aggregate_app])
async def test_restart_closes_nothing_early(tmp_path, build):
    driver = await run(tmp_path, [(build(), [69, FUTURE]), (build(), [1])])
    assert list_late_times(driver) == []


async def test_aggregate_counts_no_late_record(tmp_path):
    driver = await run(tmp_path, [(build_aggregate_app(), [1, FUTURE, 2, 75, 3])])
    first = f"ann@{T0}000".encode()
    assert [json.loads(e.value) for e in driver.outputs("out") if e.key == first] == [
        {"n": 1},
        {"n": 2},
    ]
    assert list_late_times(driver) == [3]


async def test_changelog_has_only_windows(tmp_path):
    """Faust decodes every value of the changelog as the table's type."""
    driver = await run(tmp_path, [(build_table_app(), [1, 75, 200])])
    changelog = driver.outputs("shop-minutes-changelog")
    assert {json.loads(each.key)[0] for each in changelog} == {"ann"}


@pytest.mark.parametrize("names_window", [False, True])
async def test_every_record_of_a_late_list_is_kept(tmp_path, names_window):
    app, clicks, _ = declare()
    minutes = app.Table("minutes", default=int).tumbling(60, expires=10)

    @app.agent(clicks)
    async def count(stream):
        async for listed in stream.take(2, within=60):
            if names_window and listed[0].at < T0 + 60:
                minutes["ann"][float(T0), T0 + 59.9] = len(listed)
            else:
                minutes["ann"] += len(listed)

    async with TopologyDriver(app, tmp_path) as driver:
        for times in ([200, 201], [1, 2]):
            for at in times:
                await driver.feed("clicks", Click(T0 + at), key="ann", timestamp=T0 + at)
            await driver.settle()
        assert [*driver.table("minutes").values()] == [2]
    assert list_late_times(driver) == [1, 2]


async def test_list_whose_fields_span_windows_is_refused(tmp_path):
    app, clicks, _ = declare()
    minutes = app.Table("minutes", default=int).tumbling(60, expires=10).relative_to_field(Click.at)

    @app.agent(clicks)
    async def count(stream):
        async for listed in stream.take(2, within=60):
            minutes["ann"] += len(listed)

    with pytest.raises(ConfigError, match="window_written_for_batch:minutes"):  # noqa: PT012
        async with TopologyDriver(app, tmp_path) as driver:
            await driver.feed_many("clicks", [("ann", Click(T0 + at)) for at in (1, 61)])
            await driver.settle()


def build_chain_app(*, through_topic=False, by_field=False, **hour_options):
    app, clicks, out = declare()
    counts = app.topic("counts", key_type=str, value_type=int)

    async def report(key, count):
        await out.send(key=key[0], value=[key[1][0] - T0, count])

    hours = app.Table("hours", default=int, on_window_close=report)
    hours = hours.tumbling(3600, offset=T0 % 3600, **hour_options)

    async def write(key, count):
        hours[key[0]] += count

    async def send(key, count):
        await counts.send(key=key[0], value=count)

    table = app.Table("minutes", default=int, on_window_close=send if through_topic else write)
    minutes = table.tumbling(60, expires=30)
    if by_field:
        minutes = minutes.relative_to_field(Click.at)

    @app.agent(clicks)
    async def count(stream):
        async for event in stream.events():
            user = event.key
            minutes[user] += 1

    if through_topic:

        @app.agent(counts)
        async def add(stream):
            async for user, count in stream.items():
                hours[user] += count

    return app


@pytest.mark.parametrize("through_topic", [False, True])
@pytest.mark.parametrize("option", ["grace", "expires"])
async def test_next_window_waits_for_the_last_result(tmp_path, through_topic, option):
    app = build_chain_app(through_topic=through_topic, **{option: 10})
    async with TopologyDriver(app, tmp_path) as driver:
        for at in (0, 1, 3590):
            await driver.feed("clicks", Click(0), key="ann", timestamp=T0 + at)
            await driver.settle()
        await driver.advance(120)
        assert list_results(driver) == [[0, 3]]
        assert not driver.outputs("shop-late")


async def test_chain_that_cannot_wait_is_refused(tmp_path):
    with pytest.raises(ConfigError, match="expired_window_chained:minutes"):
        await run(tmp_path, [(build_chain_app(by_field=True, grace=10), [1])])


@pytest.mark.parametrize("by_field", [False, True])
async def test_callback_reads_the_same_window_of_another_table(tmp_path, by_field):
    app, clicks, out = declare()

    async def report(key, total):
        await out.send(key=key[0], value=[total, counts[key[0]][key[1]]])

    counts = app.Table("counts", default=int).tumbling(60, expires=10)
    totals = app.Table("totals", default=int, on_window_close=report).tumbling(60, expires=10)
    if by_field:
        counts = counts.relative_to_field(Click.at)
        totals = totals.relative_to_field(Click.at)

    @app.agent(clicks)
    async def add(stream):
        async for event in stream.events():
            user = event.key
            counts[user] += 1
            totals[user] += 5

    assert list_results(await run(tmp_path, [(app, [1, 2, 200])])) == [[10, 2]]


async def test_window_of_the_next_hour_closes_nothing_after_a_restart(tmp_path):
    now = int(time.time()) - T0
    lives = [(build_table_app(), [now + 7200]), (build_table_app(), [now])]
    assert not (await run(tmp_path, lives)).outputs("shop-late")


async def test_tombstone_without_an_event_time_closes_nothing(tmp_path):
    app = onceflow.App("shop", topic_partitions=1)
    minutes = app.Table("minutes", default=int).tumbling(60, expires=10)

    @app.agent(app.topic("clicks", key_type=str, value_serializer="json", time="at"))
    async def count(stream):
        async for event in stream.events():
            minutes[event.key] += 1

    async with TopologyDriver(app, tmp_path) as driver:
        for value in ({"at": T0}, None, {"at": T0 + 1}):
            await driver.feed("clicks", value, key="ann", timestamp=time.time() - 60)
            await driver.settle()
        assert driver.table("minutes")["ann", (T0, T0 + 59.9)] == 2


DAY_S = 86_400


def build_daily_app(noon_s, kind="table"):
    app, clicks, out = declare()
    options = {"offset": int(noon_s - DAY_S / 2) % DAY_S, "expires": 10}

    async def report(key, count):
        await out.send(key=key[0], value=count)

    if kind == "table":
        days = app.Table("days", default=int, on_window_close=report).tumbling(DAY_S, **options)

        @app.agent(clicks)
        async def count(stream):
            async for event in stream.events():
                days[event.key] += 1
    else:
        totals = app.windowed_aggregate("days", onceflow.Windows(DAY_S, **options))

        @app.agent(clicks)
        async def add(stream):
            async for batch in stream.batches():
                totals.update(batch)

    return app


@pytest.mark.parametrize("kind", ["table", "aggregate"])
async def test_future_time_in_a_window_that_has_begun_closes_nothing(tmp_path, kind):
    noon_s = time.time()
    yesterday, future = noon_s - DAY_S - T0, noon_s + 7200 - T0
    lives = [(build_daily_app(noon_s, kind), e) for e in ([yesterday, future], [yesterday])]
    assert not (await run(tmp_path, lives)).outputs("shop-late")


async def test_restart_finishes_closing_a_window_while_its_successor_is_open(tmp_path, monkeypatch):
    for module in ("stores.window_expiry", "punctuation.window_closing"):
        monkeypatch.setattr(f"onceflow.engine.{module}.EXPIRED_ROWS_PER_EPOCH", 1)
    users, noon_s = [f"user-{number}" for number in range(10, 30)], time.time()
    async with TopologyDriver(build_daily_app(noon_s), tmp_path) as first:
        for user in users:
            await first.feed("clicks", Click(0), key=user, timestamp=noon_s - DAY_S)
        await first.settle()
        await first.feed("clicks", Click(0), key="ann", timestamp=noon_s)
        await first._wait_for_processing()
        while not first.outputs("out"):
            await first._commit_current_epoch()
    assert len(first.outputs("out")) < len(users)
    second = TopologyDriver(build_daily_app(noon_s), tmp_path)
    second._log = first._log
    async with second:
        await second.advance(1)
        assert [each.key.decode() for each in second.outputs("out")] == users
