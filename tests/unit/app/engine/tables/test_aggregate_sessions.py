"""Columnar aggregates with sessions: as a table with sessions, without a step per record."""

from __future__ import annotations

import json
from datetime import timedelta

import pytest

import onceflow
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.tables.row_decoders import create_row_decoder
from onceflow.errors import ConfigError
from onceflow.operate.state.changelog_entries import (
    TableChangelogSource,
    materialize_entries_from_changelog,
)
from onceflow.testing import TopologyDriver, WorkerFailed


def make_app(windows=None, **options):
    app = onceflow.App("site", topic_partitions=1, **options)
    clicks = app.topic("clicks", key_type=str, value_serializer="json")
    outputs = [app.topic(name, key_type=bytes, value_serializer="raw") for name in ("now", "told")]
    visits = app.windowed_aggregate(
        "visits",
        windows or onceflow.Sessions(gap=timedelta(seconds=5), grace=10, late="late"),
        value="n",
        aggregates=("count", "sum", "mean"),
        output=[outputs[0], onceflow.Output(outputs[1], emit="final")],
    )

    @app.agent(clicks)
    async def follow(stream):
        async for batch in stream.batches():
            visits.update(batch)

    return app


def found(driver, topic):
    return [
        (each.key.decode(), each.value and json.loads(each.value)) for each in driver.outputs(topic)
    ]


async def clicked(driver, *times, key="ann"):
    for at in times:
        await driver.feed("clicks", {"n": 1}, key=key, timestamp=at)
    await driver.settle()


async def test_a_session_is_emitted_as_it_changes_and_once_when_it_closes(tmp_path):
    async with TopologyDriver(make_app(), tmp_path) as driver:
        await clicked(driver, 1000.0, 1004.0)
        await clicked(driver, 1010.0)
        assert found(driver, "now") == [
            ("ann@1000000", {"end": 1_009_000, "n": 2, "sum": 2, "mean": 1.0}),
            ("ann@1010000", {"end": 1_015_000, "n": 1, "sum": 1, "mean": 1.0}),
        ]
        await clicked(driver, 1007.0)
        assert found(driver, "now")[2:] == [
            ("ann@1010000", None),
            ("ann@1000000", {"end": 1_015_000, "n": 4, "sum": 4, "mean": 1.0}),
        ]
        await driver.advance(15)
        assert found(driver, "told") == []
        await driver.advance(0.001)
        result = ("ann@1000000-1015000", {"end": 1_015_000, "n": 4, "sum": 4, "mean": 1.0})
        assert found(driver, "told") == [result]
        assert driver.outputs("told")[0].timestamp == 1015.0
        await clicked(driver, 1009.5)
        assert found(driver, "told") == [result]
        [late] = driver.outputs("late")
        assert dict(late.headers)["onceflow-late-windows"] == b"[[1009.5,1014.5]]"


async def test_sessions_continue_after_a_restart_and_are_shown(tmp_path):
    async with TopologyDriver(make_app(), tmp_path) as first:
        await clicked(first, 1000.0)
        await clicked(first, 1002.0, key="bob")
        app = first._app
        [visits] = get_runtime(app).state_registry.aggregates
        source = TableChangelogSource(
            "visits", visits.changelog_topic_name, create_row_decoder(visits), (0,)
        )
        records = first.outputs(visits.changelog_topic_name)
        rows = materialize_entries_from_changelog(
            source, 0, [([each.key], [each.value]) for each in records], 9
        )
        shown = {"count": 1, "sum": 1, "mean": 1.0}
        assert [(row.key, *row.window, row.value) for row in rows] == [
            ("ann", 1_000_000, 1_005_000, shown),
            ("bob", 1_002_000, 1_007_000, shown),
        ]
    second = TopologyDriver(make_app(), tmp_path)
    second._log = first._log
    async with second:
        await clicked(second, 1003.0)
        await driver_end(second)
        assert {key: value["n"] for key, value in found(second, "told")} == {
            "ann@1000000-1008000": 2,
            "bob@1002000-1007000": 1,
        }


async def test_no_two_closed_sessions_have_the_same_key(tmp_path):
    """A late click may start a session at the same timestamp as a session already emitted."""
    async with TopologyDriver(make_app(onceflow.Sessions(5)), tmp_path) as driver:
        for key, at in (("ann", 1000.0), ("bob", 1005.001), ("ann", 1005.0), ("ann", 1000.0)):
            await clicked(driver, at, key=key)
        await driver_end(driver)
        told = {key: value["n"] for key, value in found(driver, "told") if key.startswith("ann")}
    assert told == {"ann@1000000-1005000": 1, "ann@1000000-1010000": 2}


async def driver_end(driver):
    """Let all sessions end."""
    await driver.advance(100)


@pytest.mark.usefixtures("accepted_changes")
async def test_sessions_and_windows_do_not_read_each_other(tmp_path):
    async with TopologyDriver(make_app(), tmp_path) as first:
        await clicked(first, 1000.0)
    second = TopologyDriver(make_app(onceflow.Windows(60, grace=0)), tmp_path)
    second._log = first._log
    with pytest.raises(WorkerFailed, match="incompatible stored state"):
        await second.__aenter__()


@pytest.mark.parametrize(
    ("options", "why"),
    [
        ({"gap": -1}, "before their last record"),
        ({"gap": 5, "grace": -1}, "grace must not be negative"),
    ],
)
def test_negative_lengths_are_rejected(options, why):
    with pytest.raises(ConfigError, match=why):
        make_app(onceflow.Sessions(**options))


@pytest.mark.parametrize("windows", [None, onceflow.Windows(10, grace=5)])
@pytest.mark.parametrize("large", [2**62, 1e308])
async def test_a_record_that_overflows_a_sum_is_dead_lettered(windows, large, tmp_path):
    app = make_app(windows, on_error="dead_letter")
    beside = app.topic("beside", value_type=int)

    @app.agent("clicks")
    async def count(stream):
        async for event in stream.events():
            await beside.send(value=event.offset)

    async with TopologyDriver(app, tmp_path) as driver:
        for value in (1, large, 2, large, 3):
            await driver.feed("clicks", {"n": value}, key="ann", timestamp=1000.0)
        await driver.feed("clicks", {"n": 1}, key="ann", timestamp=2000.0)
        await driver.settle()
        [letter] = driver.outputs("site-dead-letter")
        assert b"does not fit in 64 bits" in dict(letter.headers)["onceflow-error"]
        assert dict(letter.headers)["onceflow-offset"] == b"3"
        assert b"follow" in dict(letter.headers)["onceflow-readers"]
        assert [int(each.value) for each in driver.outputs("beside")] == [*range(6)]


async def test_a_topic_with_another_number_of_partitions_is_rejected(tmp_path):
    """This holds even if this worker has the partition with that number: a key would be in two
    partitions.
    """
    app = make_app()
    [visits] = get_runtime(app).state_registry.aggregates

    @app.agent(app.topic("views", key_type=str, value_serializer="json", partitions=2))
    async def follow_views(stream):
        async for batch in stream.batches():
            visits.update(batch)

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("views", {"n": 1}, key="ann", partition=0)
        with pytest.raises(WorkerFailed, match="has 1 partitions, but the topic views has 2"):
            await driver.settle()


@pytest.mark.parametrize("aggregates", [("count",), ("min",)])
@pytest.mark.usefixtures("accepted_changes")
async def test_sessions_of_other_aggregates_are_rejected(tmp_path, aggregates):
    """Their rows may have the same length."""
    async with TopologyDriver(make_app(), tmp_path) as first:
        await clicked(first, 1000.0)
    app = onceflow.App("site", topic_partitions=1)
    app.windowed_aggregate("visits", onceflow.Sessions(5), value="n", aggregates=aggregates)
    app.agent(app.topic("clicks"), name="wait")(wait)
    second = TopologyDriver(app, tmp_path)
    second._log = first._log
    with pytest.raises(WorkerFailed, match="session of count,sum would be read as different"):
        await second.__aenter__()


async def wait(stream):
    """Read nothing that counts."""
    async for _ in stream:
        pass
