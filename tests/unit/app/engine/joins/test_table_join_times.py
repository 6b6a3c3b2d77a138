"""The event times of the results of table-table joins, wherever the commits fall."""

from __future__ import annotations

import json

import pytest

import onceflow
from onceflow.engine.delivery import prepared_txn_resolution
from onceflow.engine.joins import foreign_key_join
from onceflow.engine.joins.entry_times import StoredEntryTimes
from onceflow.testing import TopologyDriver

CHANGES = {
    # The changes of one key as side, value ("-" deletes) and time, where "|" is always a commit.
    # Then the time of the last result of an inner join, and that of a left join.
    "Ra1 La2": (2, 2),
    "La1 Ra2": (2, 2),
    "Ra5 La2": (5, 5),
    "La5 Ra2": (5, 5),
    "Ra1 La5 Lb3": (3, 3),
    "Ra1 Ra4 La2 La3": (2, 2),
    "Ra1 La2 Lb3 Lb4": (3, 3),
    "Ra1 La2 | Rb5 Ra6 | Lb3": (6, 6),
    "Ra1 La2 | L-3 Rb4": (3, 3),
    "Ra1 La2 | R-3 R-4": (3, 3),
    "Ra1 La2 | L-3 R-4": (3, 3),
    "Ra5 La2 | L-3": (5, 5),
    "Ra1 La5 | R-3": (5, 5),
    "Ra1 La2 | R-3 | Lb4": (3, 4),
}


def make_app(by, how, *, is_followed=True, **settings):
    app = onceflow.App("shop", topic_partitions=2, **settings)
    lefts, rights, found = (
        app.topic(name, key_type=str, value_serializer="json") for name in ("L", "R", "found")
    )
    left, right = app.Table("left"), app.Table("right").follow(rights)

    async def write(stream):
        async for key, value in stream.items():
            if value is None:
                del left[key]
            else:
                left[key] = value
                if value["is"] == "!":
                    raise ValueError(value)

    left.follow(lefts) if is_followed else app.agent(lefts)(write)

    @app.agent(left.join(right, by=by, how=how))
    async def see(stream):
        async for event in stream.events():
            await found.send(key=event.key, value=event.timestamp - 1000)

    return app


async def play(driver, keys, *, is_live=False):
    """Feed the changes of all keys side by side. Return the time of each key's last result."""
    stages = {key: (text.replace(" ", "|") if is_live else text).split("|") for key, text in keys}
    while any(stages.values()):
        for key, remaining in stages.items():
            for side, name, second in remaining.pop(0).split() if remaining else ():
                value = None if name == "-" else {"of": key, "is": name}
                await driver.feed(side, value, key=key, timestamp=1000 + int(second))
        await driver.settle()
    return {each.key.decode(): json.loads(each.value) for each in driver.outputs("found")}


@pytest.mark.parametrize("is_live", [False, True])
@pytest.mark.parametrize(("how", "is_followed"), [("inner", True), ("left", False)])
@pytest.mark.parametrize("by", [None, "of"])
async def test_a_result_has_the_later_time_of_its_entries(tmp_path, by, how, is_followed, is_live):
    async with TopologyDriver(make_app(by, how, is_followed=is_followed), tmp_path) as driver:
        found = await play(driver, zip(CHANGES, CHANGES, strict=True), is_live=is_live)
    assert found == {key: times[how == "left"] for key, times in CHANGES.items()}


async def test_the_write_of_a_failed_record_leaves_no_time(tmp_path):
    app = make_app(None, "inner", is_followed=False, on_error="skip", retries_max=0)
    async with TopologyDriver(app, tmp_path) as driver:
        keys = {"a": "Ra1 La2 L!7 L!8", "b": "Ra1 La2 L!9", "c": "La1 | L!8 L!9 Ra2"}
        assert await play(driver, keys.items()) == {"a": 2, "b": 2, "c": 2}


@pytest.mark.parametrize("by", [None, "of"])
async def test_times_outlive_a_worker_unless_their_entries_change_without_them(
    tmp_path, monkeypatch, by
):
    monkeypatch.setattr(prepared_txn_resolution, "fence_transactional_id", lambda *_: None)
    async with TopologyDriver(make_app(by, "inner"), tmp_path / "first") as driver:
        await play(driver, {"kept": "Ra7", "stale": "Ra9"}.items())
        with monkeypatch.context() as earlier_release:
            earlier_release.setattr(StoredEntryTimes, "put", lambda *_: None)
            await play(driver, {"stale": "Rb1", "right": "Ra1", "left": "La1"}.items())
    following = TopologyDriver(make_app(by, "inner"), tmp_path / "second")
    following._log = driver._log
    async with following:
        keys = {"kept": "La2", "stale": "La3", "right": "La4", "left": "Ra5"}
        assert await play(following, keys.items()) == {"kept": 7, "stale": 3, "right": 4, "left": 5}


@pytest.mark.parametrize("by", [None, "of"])
async def test_the_end_of_input_waits_for_results_of_callbacks(tmp_path, by):
    app, closed = onceflow.App("shop", topic_partitions=1, strict=True), []
    lefts, rights = (app.topic(name, key_type=str, value_serializer="json") for name in "LR")
    left, right = app.Table("left"), app.Table("right").follow(rights)

    def write(key, _):
        left[key[0]] = {"of": key[0]}

    counts = app.Table("counts", default=int, on_window_close=lambda _, n: closed.append(n))
    counts = counts.tumbling(4, grace=0)
    seconds = app.Table("seconds", default=int, on_window_close=write).tumbling(1, grace=5)

    @app.agent(lefts)
    async def collect(stream):
        async for event in stream.events():
            seconds[event.key] += 1

    @app.agent(left.join(right, by=by, how="left"))
    async def count(stream):
        async for _ in stream:
            counts["all"] += 1

    async with TopologyDriver(app, tmp_path) as driver:
        for second in range(12):
            await driver.feed(lefts, 0, key=str(second), timestamp=1000 + second)
            await driver.feed(rights, 0, key="other", timestamp=1000 + second)
            await driver.settle()
        await driver.finish()
    assert closed == [4, 4, 4]


@pytest.mark.parametrize("value", ["new", None])
async def test_windows_wait_only_for_the_changes_that_have_not_reached_all_matches(
    tmp_path, monkeypatch, value
):
    app, closed = onceflow.App("shop", topic_partitions=1, strict=True), {}
    left, right = (
        app.Table(name).follow(app.topic(name, key_type=str, value_serializer="json"))
        for name in "LR"
    )

    def report(key, count):
        closed[key[1][0] - 1000] = count

    counts = app.Table("counts", default=int, on_window_close=report).tumbling(1, grace=0)

    @app.agent(left.join(right, by="of"))
    async def count(stream):
        async for _ in stream:
            counts["all"] += 1

    async def change(value, second):
        await driver.feed("R", value, key="ann", timestamp=1000 + second)
        for topic in "LR":
            await driver.feed(topic, {}, key="other", timestamp=1001 + second)

    async with TopologyDriver(app, tmp_path) as driver:
        for number in range(12):
            await driver.feed("L", {"of": "ann"}, key=str(number), timestamp=1000)
        for second, each in enumerate(["old", value]):
            await change(each, second)
            for bytes_max in (0, 0, 0, 0, 1):  # At first, no response is under way.
                monkeypatch.setattr(foreign_key_join, "RESPONSE_BYTES_MAX", bytes_max)
                await driver._wait_for_processing()
                await driver._commit_current_epoch()
            await driver.settle()
        assert closed == {0: 12, 1: 12}
        for second in range(2, 14):  # Some notifications are always unsent.
            await change(second, second)
            await driver._wait_for_processing()
            await driver._commit_current_epoch()
        assert max(closed) > 5


@pytest.mark.parametrize("by", [None, "of"])
@pytest.mark.parametrize("key", ["de", "17", 17, b"de", ("de", 1)])
async def test_results_can_be_repartitioned(tmp_path, by, key):
    app, found = onceflow.App("shop", topic_partitions=2), {}
    left, right = (
        app.Table(name).follow(app.topic(name, key_type=str, value_serializer="json"))
        for name in "LR"
    )
    regrouped = app.group_by(left.join(right, by=by), lambda _: key, name="country")

    @app.agent(regrouped)
    async def collect(stream):
        async for event in stream.events():
            found[event.key] = event.value, event.timestamp, event.message.key

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("R", 1, key="k", timestamp=1_766_232_000)
        await driver.feed("L", {"of": "k"}, key="k", timestamp=1_766_232_005)
        await driver.settle()
    raw = {"de": b"de", b"de": b"de", ("de", 1): b'["de",1]'}.get(key, b"17")
    assert found == {key: (({"of": "k"}, 1), 1_766_232_005, raw)}
