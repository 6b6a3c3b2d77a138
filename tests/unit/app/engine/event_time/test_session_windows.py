"""Session windows: one result per visit, whatever the order of its records."""

from __future__ import annotations

import json
import operator

import pytest

import onceflow
from onceflow.errors import ConfigError
from onceflow.testing import TopologyDriver, WorkerFailed


def make_app(use, **options):
    """Return an app that calls ``use(visits, key)`` for each click."""
    app = onceflow.App("site", topic_partitions=1)
    clicks = app.topic("clicks", key_type=str, value_serializer="json")
    ended = app.topic("ended", key_type=str, value_serializer="json")

    async def tell(key, value):
        user, (first, end) = key
        await ended.send(key=user, value=[first, end, value])

    visits = app.Table("visits", default=int, on_window_close=tell, late="late")
    visits = visits.session(10, merge=operator.add, **options)

    @app.agent(clicks)
    async def follow(stream):
        async for user in stream:
            use(visits, user)

    return app


def count(visits, user):
    visits[user] += 1


async def clicked(driver, *times, user="ann"):
    for at in times:
        await driver.feed("clicks", user, key=user, timestamp=at)
        await driver.settle()


def told(driver):
    return [json.loads(each.value) for each in driver.outputs("ended")]


async def test_a_record_extends_merges_or_starts_a_session(tmp_path):
    async with TopologyDriver(make_app(count, grace=20), tmp_path) as driver:
        await clicked(driver, 1000.0, 1018.0, 1030.0)
        assert len(driver.table("visits")) == 3
        await clicked(driver, 1008.0, 1010.0)
        assert driver.table("visits") == {
            ("ann", (1000.0, 1028.0)): 4,
            ("ann", (1030.0, 1040.0)): 1,
        }
        await driver.advance(18)
        assert told(driver) == [], "1018 + 10 + 20 is the last moment"
        await driver.advance(0.001)
        assert told(driver) == [[1000.0, 1028.0, 4]]
        await driver.advance(100)
        assert told(driver) == [[1000.0, 1028.0, 4], [1030.0, 1040.0, 1]]
        assert driver.table("visits") == {}


async def test_a_record_is_late_only_if_it_touches_no_open_session(tmp_path):
    async with TopologyDriver(make_app(count), tmp_path) as driver:
        await clicked(driver, 1000.0, 1009.0, 1015.0)
        await clicked(driver, 1002.0)
        await clicked(driver, 989.0)
        await driver.advance(100)
        assert told(driver) == [[1000.0, 1025.0, 4]]
        [late] = driver.outputs("late")
        assert dict(late.headers) == {
            "onceflow-late-table": b"visits",
            "onceflow-late-windows": b"[[989.0,999.0]]",
            "onceflow-late-topic": b"clicks",
            "onceflow-late-partition": b"0",
            "onceflow-late-offset": b"4",
        }


def in_one_row(row):
    """The sessions in a row as versions without pages read it, which know no other rows."""
    head, _, values = row.partition(b"\n")
    _, *sessions = json.loads(head)
    assert sum(size for _, _, size in sessions) == len(values)
    return len(sessions)


@pytest.mark.parametrize(("sessions", "value_bytes"), [(2_000, 8), (70, 4_000)])
async def test_a_key_has_one_row_which_earlier_versions_read(tmp_path, sessions, value_bytes):
    def fill(visits, user):
        visits[user] = 10 ** (value_bytes - 1)

    async with TopologyDriver(make_app(fill, grace=100_000), tmp_path) as driver:
        for number in range(sessions):
            await driver.feed("clicks", "ann", key="ann", timestamp=1000.0 + 20 * number)
        await driver.settle()
        last = {each.key: each.value for each in driver.outputs("site-visits-changelog")}
    [row] = [each for each in last.values() if each is not None and b"\n" in each]
    assert in_one_row(row) == sessions


async def test_a_record_writes_a_few_sessions_of_a_key_that_has_too_many(tmp_path, monkeypatch):
    monkeypatch.setattr("onceflow.decisions.event_time.session_windows.ENTRIES_MAX", 64)
    async with TopologyDriver(make_app(count, grace=100_000), tmp_path) as driver:
        for number in range(2_000):
            await driver.feed("clicks", "ann", key="ann", timestamp=1000.0 + 20 * number)
        await driver.settle()
        changelog = driver.outputs("site-visits-changelog")
        before = len(changelog)
        await clicked(driver, 1_005.0, 21_008.0, 50_000.0)
        written = driver.outputs("site-visits-changelog")[before:]
        assert sum(len(each.value or b"") for each in written) < 10_000
        assert driver.table("visits")["ann", (1000.0, 1015.0)] == 2
        await driver.advance(200_000)
        ended = told(driver)
        assert [each for each in ended if each[2] > 1] == [
            [1000.0, 1015.0, 2],
            [21000.0, 21018.0, 2],
        ]
        assert len(ended) == 2_001
        assert ended == sorted(ended)
        assert driver.table("visits") == {}


async def test_sessions_of_a_longer_grace_end_after_a_change_to_a_shorter_one(tmp_path):
    async with TopologyDriver(make_app(count, grace=1000), tmp_path) as first:
        await clicked(first, 1000.0, 1100.0, 1200.0)
    second = TopologyDriver(make_app(count), tmp_path)
    second._log = first._log
    async with second:
        await second.advance(3000)
        assert told(second) == [[at, at + 10, 1] for at in (1000.0, 1100.0, 1200.0)]


async def test_a_session_is_read_set_and_deleted(tmp_path):
    seen = []

    def use(visits, user):
        seen.append((user in visits, visits[user].value(), visits[user].delta(10)))
        if user == "gone":
            del visits[user]
        else:
            visits[user] = visits[user].current() + 5

    app = make_app(use)
    async with TopologyDriver(app, tmp_path) as driver:
        await clicked(driver, 1000.0, 1009.0, 1020.0)
        assert seen == [(False, 0, 0), (True, 5, 5), (False, 0, 10)]
        await clicked(driver, 1020.0, user="gone")
        assert driver.table("visits") == {("ann", (1020.0, 1030.0)): 5}


@pytest.mark.parametrize(
    ("declare", "why"),
    [
        (lambda app: app.SetTable("t"), "combined with other windows, set tables"),
        (lambda app: app.GlobalTable("t"), "global tables"),
    ],
)
def test_tables_without_sessions_reject_them(declare, why):
    with pytest.raises(ConfigError, match=why):
        declare(onceflow.App("refused")).session(5, merge=operator.add)


def test_invalid_arguments_and_other_times_are_rejected():
    table = onceflow.App("refused").Table("t", default=int)
    with pytest.raises(ConfigError, match="merge=None is not a function"):
        table.session(5, merge=None)
    with pytest.raises(ConfigError, match="gap='soon' is not a valid duration"):
        table.session("soon", merge=operator.add)
    with pytest.raises(ConfigError, match="use record timestamps"):
        table.session(5, merge=operator.add).relative_to_now()


@pytest.mark.usefixtures("accepted_changes")
async def test_a_table_that_stored_sessions_cannot_switch_to_other_windows(tmp_path):
    async with TopologyDriver(make_app(count), tmp_path) as first:
        await clicked(first, 1000.0)
    app = onceflow.App("site", topic_partitions=1)
    minute = app.Table("visits", default=int).tumbling(60, grace=0)

    @app.agent(app.topic("clicks", key_type=str, value_serializer="json"))
    async def follow(stream):
        async for user in stream:
            count(minute, user)

    second = TopologyDriver(app, tmp_path)
    second._log = first._log
    with pytest.raises(WorkerFailed, match="incompatible stored state"):
        await second.__aenter__()


@pytest.mark.parametrize("times", [(1000.0,), (1000.0, 1005.0), (1000.0, 1018.0, 1009.0)])
async def test_a_session_can_be_set_in_a_table_without_a_default(tmp_path, times):
    app = onceflow.App("site", topic_partitions=1)
    pages = app.Table("pages").session(10, merge=lambda _, later: later)

    @app.agent(app.topic("clicks", key_type=str, value_serializer="json"))
    async def follow(stream):
        async for user, page in stream.items():
            pages[user] = page

    async with TopologyDriver(app, tmp_path) as driver:
        for at in times:
            await driver.feed("clicks", f"page of {at}", key="ann", timestamp=at)
        await driver.settle()
        assert list(driver.table("pages").values()) == [f"page of {times[-1]}"]
