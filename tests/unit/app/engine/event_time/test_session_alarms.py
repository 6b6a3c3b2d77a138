"""Extended sessions close once and on time, although their stored index entries are early."""

from __future__ import annotations

import json
import operator

import faust
import pytest

import onceflow
from onceflow.testing import TopologyDriver

VISIT = range(1000, 1101, 10)
RESULT = [1000, 1110, 11]


def make_app(grace=5, *, failures=0):
    app, calls = onceflow.App("site", topic_partitions=1), []
    ended = app.topic("ended", key_type=str, value_serializer="json")

    async def emit(key, clicks):
        await ended.send(key=key[0], value=[*key[1], len(clicks)])
        calls.append(key)
        if len(calls) <= failures:
            raise ValueError(key)

    visits = app.Table("visits", default=list, on_window_close=emit)
    visits = visits.session(10, grace=grace, merge=operator.add)

    @app.agent(app.topic("clicks", key_type=str, value_serializer="json"))
    async def follow(stream):
        async for user, at in stream.items():
            visits[user] += [at]

    return app


async def click(driver, times, users="a"):
    for at in times:
        for user in users:
            await driver.feed("clicks", at, key=user, timestamp=at)
        await driver.settle()


def read_results(driver):
    return [json.loads(each.value) for each in driver.outputs("ended")]


def count_index_writes(driver, user="a"):
    records = driver.outputs("site-visits-changelog")
    return sum(each.value == b"session" and json.loads(each.key)[0] == user for each in records)


def restart(driver, app, directory):
    successor = TopologyDriver(app, directory)
    successor._log = driver._log
    return successor


async def check_closing(driver, after_s, results):
    await driver.advance(after_s)
    assert read_results(driver) == []
    await driver.advance(0.001)
    assert read_results(driver) == results


@pytest.mark.parametrize("failures", [0, 1])
async def test_a_session_has_one_index_entry_and_survives_an_abort(tmp_path, failures):
    async with TopologyDriver(make_app(failures=failures), tmp_path) as driver:
        await click(driver, VISIT)
        await check_closing(driver, 15, [RESULT])
        assert count_index_writes(driver) == 1


async def test_entries_move_once_the_memory_is_used(tmp_path, monkeypatch):
    monkeypatch.setattr("onceflow.engine.event_time.session_alarms.ALARM_BYTES_MAX", 1)
    async with TopologyDriver(make_app(), tmp_path) as driver:
        await click(driver, VISIT, "ab")
        await check_closing(driver, 15, [RESULT] * 2)
        await click(driver, [at + 200 for at in VISIT], "c")
        assert [count_index_writes(driver, user) > 1 for user in "abc"] == [False, True, False]


async def test_an_earlier_session_does_not_wait_for_the_alarm(tmp_path):
    async with TopologyDriver(make_app(100), tmp_path) as driver:
        await click(driver, [1000, 1111, 1050])
        await driver.advance(50)
        assert read_results(driver) == [[1000, 1010, 1], [1050, 1060, 1]]


@pytest.mark.parametrize("grace", [0, 5, 50])
async def test_a_new_owner_finds_more_early_entries_than_one_scan(tmp_path, monkeypatch, grace):
    monkeypatch.setattr("onceflow.engine.stores.window_expiry.EXPIRED_ROWS_PER_EPOCH", 2)
    async with TopologyDriver(make_app(), tmp_path) as first:
        await click(first, VISIT[:-1], "abcde")
    async with restart(first, make_app(grace), tmp_path) as second:
        await click(second, VISIT[-1:], "abcde")
        await check_closing(second, 10 + grace, [RESULT] * 5)


@pytest.mark.parametrize("is_restarted", [False, True])
async def test_a_bounded_run_closes_extended_sessions(tmp_path, is_restarted):
    async with TopologyDriver(make_app(), tmp_path) as driver:
        await click(driver, VISIT)
        if not is_restarted:
            await driver.finish()
    if is_restarted:
        async with restart(driver, make_app(), tmp_path) as driver:
            await driver.finish()
    assert read_results(driver) == [RESULT]


async def test_a_run_of_callbacks_may_begin_to_use_a_table(tmp_path):
    app, closed, channels = onceflow.App("site", topic_partitions=1), [], []

    async def emit(key, count):
        closed.append(key[0])
        channels.append(faust.current_event().channel)
        if key[0] in "bc":
            echoes[key[0].upper()] += count

    visits = app.Table("visits", default=int, on_window_close=emit)
    visits = visits.session(10, grace=5, merge=operator.add)
    echoes = app.Table("echoes", default=int, on_window_close=lambda key, _: closed.append(key[0]))
    echoes = echoes.session(10, grace=5, merge=operator.add)

    @app.agent(app.topic("clicks", key_type=str, value_serializer="json"))
    async def follow(stream):
        async for event in stream.events():
            visits[event.key] += 1

    async with TopologyDriver(app, tmp_path) as driver:
        for at, user in [(1000, "b"), (2000, "c")]:
            await click(driver, [at], "a" + user)
            await click(driver, [at + 5, at + 12], "z")
            await driver.advance(100)
    assert "".join(closed) == "abBzacCz"
    assert all(each is channels[0] for each in channels)
