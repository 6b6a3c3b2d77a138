"""A table-table join that is temporarily missing from the program, as after a rollback."""

from __future__ import annotations

import json

import pytest

import onceflow
from onceflow.engine.commit.open_epoch_effects import OpenEpoch
from onceflow.engine.delivery import prepared_txn_resolution
from onceflow.testing import TopologyDriver, WorkerFailed


def make_app(by, *, is_joined):
    app = onceflow.App("shop", topic_partitions=1)
    left, right = (
        app.Table(name).follow(app.topic(name, key_type=str, value_serializer="json"))
        for name in ("left", "right")
    )
    if is_joined:
        found = app.topic("found", key_type=str, value_serializer="json")

        @app.agent(left.join(right, by=by, how="left"))
        async def see(stream):
            async for key, pair in stream.items():
                await found.send(key=key, value=pair)

    return app


def following(log, directory, by, *, is_joined=True):
    driver = TopologyDriver(make_app(by, is_joined=is_joined), directory)
    driver._log = log
    return driver


@pytest.mark.parametrize("rows_max", [1, 2_000])
@pytest.mark.parametrize("by", ["c", None])
@pytest.mark.usefixtures("accepted_changes")
async def test_a_restored_join_emits_the_changes_that_it_missed(
    tmp_path, monkeypatch, by, rows_max
):
    monkeypatch.setattr(
        prepared_txn_resolution, "fence_transactional_id", lambda *_: None
    )  # the dead send nothing
    monkeypatch.setattr("onceflow.engine.joins.table_join.BACKFILL_ROWS_MAX", rows_max)
    driver = TopologyDriver(make_app(by, is_joined=True), tmp_path)
    log = driver._log
    async with driver:
        await driver.feed("right", "A", key="a")
        await driver.feed("right", "B", key="b")
        for key, other in (("a", "a"), ("same", "b"), ("gone", "b")):
            await driver.feed("left", {"c": other}, key=key)
        await driver.settle()
    async with following(log, tmp_path, by, is_joined=False) as driver:
        await driver.feed("right", "A2", key="a")
        await driver.feed("left", {"c": "a", "n": 2}, key="a")
        await driver.feed("left", {"c": "a", "n": 2}, key="new")
        await driver.feed("left", None, key="gone")
        await driver.settle()
    told = len(driver.outputs("found"))

    async def killed(_):
        raise RuntimeError("killed")

    # It has claimed its partitions, so that the markers tell nothing more.
    with monkeypatch.context() as first_epoch:
        first_epoch.setattr(OpenEpoch, "seal", killed)
        with pytest.raises(WorkerFailed, match="killed"):
            await following(log, tmp_path, by).__aenter__()
    async with following(log, tmp_path, by) as driver:
        since = driver.outputs("found")[told:]
    assert {each.key.decode(): each.value and json.loads(each.value) for each in since} == {
        "a": [{"c": "a", "n": 2}, "A2"],
        "new": [{"c": "a", "n": 2}, "A2" if by else None],
        "gone": None,
    }
    async with following(log, tmp_path, by) as driver:
        assert len(driver.outputs("found")) == told + len(since), "once"
