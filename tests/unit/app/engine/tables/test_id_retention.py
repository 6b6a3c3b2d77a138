"""A window behind `deduplicate` counts no copy twice, and loses no first occurrence."""

from __future__ import annotations

import json
import time
from dataclasses import make_dataclass
from operator import add

import pytest

import onceflow
from onceflow.decisions.event_time.id_retention import IdRetention
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.store import MetadataStore
from onceflow.testing import TopologyDriver

MONDAY = 1_765_756_800
DAY = 86_400
WEEK = 7 * DAY
SCOPES = ["key", "topic"]

WINDOWS = {
    "tumbling": lambda table: table.tumbling(DAY, grace=WEEK),
    "calendar": lambda table: table.tumbling("month", grace=0),
    "hopping": lambda table: table.hopping(WEEK, DAY, grace=3 * DAY),
    "expires": lambda table: table.tumbling(DAY, expires=WEEK),
    "session": lambda table: table.session(WEEK, merge=add),
    "sliding": lambda table: table.sliding(DAY, merge=add, grace=WEEK),
}


def make_app():
    app = onceflow.App("meter", topic_partitions=2)
    return app, lambda name: app.topic(name, key_type=str, value_serializer="json")


def make_meter(window="tumbling", scope="key", path="direct", **options):
    """Return an app that adds the usage to windows, and the ids that reach them."""
    (app, topic), seen = make_app(), []
    unique = app.deduplicate(topic("usage"), "id", scope=scope, within=60, name="ids", **options)
    sums = app.Table("sums", default=int)
    sums = WINDOWS[window](sums) if window else sums
    source = {"direct": unique, "send": topic("relayed")}.get(path)

    if path == "send":

        @app.agent(unique)
        async def relay(stream):
            async for account, use in stream.items():
                await source.send(key=account, value=use)

    @app.agent(source or app.group_by(unique, lambda _: "all", name="all"))
    async def count(stream):
        async for account, use in stream.items():
            sums[account] += 1
            seen.append(use["id"])

    return app, seen


async def feed(driver, *records):
    for seconds, id_ in records:
        await driver.feed("usage", {"id": id_}, key="ann", timestamp=MONDAY + seconds)
        await driver.settle()


async def resend_after_three_days(driver):
    await feed(driver, (10, "a"))
    await driver.advance(3 * DAY)
    await feed(driver, (3 * DAY, "b"), (10, "a"), (20, "c"), (20, "c"))


def list_late_ids(driver):
    return [json.loads(each.value)["id"] for each in driver.outputs("meter-late")]


def put_unless_retention(store, kind, key, value, put=MetadataStore.put):
    if kind is not kinds.ID_RETENTION:
        put(store, kind, key, value)


def restarted(app, previous, directory):
    driver = TopologyDriver(app, directory)
    driver._log = previous._log
    return driver


@pytest.mark.parametrize(
    ("window", "scope", "path"),
    [
        *[(window, scope, "direct") for window in WINDOWS for scope in SCOPES],
        *[("tumbling", scope, path) for scope in SCOPES for path in ("send", "group_by")],
    ],
)
async def test_an_id_is_kept_while_its_window_is_open(tmp_path, window, scope, path):
    app, seen = make_meter(window, scope, path)
    async with TopologyDriver(app, tmp_path) as driver:
        await resend_after_three_days(driver)
        assert seen == ["a", "b", "c"]
        assert not list_late_ids(driver)
        await driver.advance(40 * DAY)
        assert not driver.table("ids-deduplicate")


@pytest.mark.parametrize("scope", SCOPES)
async def test_the_method_of_a_stream_covers_the_windows_behind_its_group_by(tmp_path, scope):
    app, topic = make_app()
    days = app.Table("days", default=int).tumbling(DAY, grace=WEEK)

    @app.agent(topic("usage"))
    async def count(stream):
        unique = stream.deduplicate("id", scope=scope, within=60)
        async for _ in unique.group_by(lambda _: "all", name="all"):
            days["all"] += 1

    async with TopologyDriver(app, tmp_path) as driver:
        await resend_after_three_days(driver)
        assert sorted(driver.table("days").values()) == [1, 2]


async def test_an_aggregate_counts_no_copy(tmp_path):
    app, topic = make_app()
    output = onceflow.Output(app.topic("days", value_serializer="raw"), emit="final")
    days = app.windowed_aggregate("days", onceflow.Windows(DAY, grace=WEEK), output=output)

    @app.agent(app.deduplicate(topic("usage"), "id", scope="key", within=60, name="ids"))
    async def count(stream):
        async for batch in stream.batches():
            days.update(batch)

    async with TopologyDriver(app, tmp_path) as driver:
        await resend_after_three_days(driver)
        await driver.finish()
        assert [json.loads(each.value)["n"] for each in driver.outputs("days")] == [2, 1]


async def test_a_join_matches_no_copy(tmp_path):
    (app, topic), seen = make_app(), []
    unique = app.deduplicate(topic("usage"), "id", scope="key", within=60, name="ids")

    @app.agent(app.join(unique, topic("prices"), within=(-60, 60), grace=WEEK))
    async def match(stream):
        async for use, _ in stream:
            seen.append(use["id"])

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("prices", 1, key="ann", timestamp=MONDAY)
        await resend_after_three_days(driver)
        assert seen == ["a", "c"]


async def test_neither_a_later_stage_nor_another_reader_extends_the_retention(tmp_path):
    app, topic = make_app()
    years = app.Table("years", default=int).tumbling(365 * DAY, grace=0)

    def roll_up(key, count):
        years[key[0]] += count

    minutes = app.Table("minutes", default=int, on_window_close=roll_up).tumbling(60, grace=600)
    raw = app.Table("raw", default=int).tumbling(DAY, grace=WEEK)

    @app.agent(topic("usage"))
    async def count(stream):
        async for _ in stream.deduplicate("id", scope="key", within=5, name="ids"):
            minutes["ann"] += 1

    @app.agent(topic("usage"))
    async def count_all(stream):
        async for _ in stream:
            raw["ann"] += 1

    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, (10, "a"), (600, "b"), (10, "a"), (11, "c"))
        await driver.advance(3600)
        assert not driver.table("ids-deduplicate")
        assert [*driver.table("years").values()] == [3]


@pytest.mark.parametrize("late", [None, False])
@pytest.mark.parametrize("scope", SCOPES)
async def test_a_record_that_is_too_old_for_a_check_reaches_no_total(tmp_path, scope, late):
    app, seen = make_meter(None, scope, late=late)
    async with TopologyDriver(app, tmp_path) as driver:
        await resend_after_three_days(driver)
        assert seen == ["a", "b"]
        if late is None:
            assert list_late_ids(driver) == ["a", "c", "c"]


@pytest.mark.parametrize("has_record", [False, True])
@pytest.mark.parametrize("scope", SCOPES)
async def test_a_longer_retention_does_not_vouch_for_deleted_ids(
    tmp_path, monkeypatch, scope, has_record
):
    """Without a record of its retention, the state is that of an earlier release."""
    with monkeypatch.context() as patch:
        if not has_record:
            patch.setattr(MetadataStore, "put", put_unless_retention)
        async with TopologyDriver(make_meter(None, scope)[0], tmp_path) as driver:
            await feed(driver, (10, "a"))
            await driver.advance(DAY)
    for records in ([(10, "a"), (2 * DAY, "a")], [(5 * DAY, "b"), (10, "a"), (2 * DAY, "a")]):
        app, seen = make_meter(None, scope, grace=WEEK)
        async with restarted(app, driver, tmp_path) as driver:
            await feed(driver, *records)
            assert len(seen) == 1
            late = list_late_ids(driver)
    assert late == ["a", "a"]


async def test_ids_without_a_record_show_their_own_retention(tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(MetadataStore, "put", put_unless_retention)
        async with TopologyDriver(make_meter(None, grace=WEEK)[0], tmp_path) as driver:
            await feed(driver, (10, "a"), (3 * DAY, "b"))
    app, seen = make_meter(None, grace=WEEK)
    async with restarted(app, driver, tmp_path) as driver:
        await feed(driver, (10, "a"), (20, "c"))
        assert seen == ["c"]


def test_the_shortest_former_grace_period_holds_until_its_records_are_late_anyway():
    raised = IdRetention(10).change_to(100, 1_000, 5).change_to(200, 1_050, 5)
    assert [raised.get_grace_ms(at_ms, 5) for at_ms in (900, 1_054, 1_055)] == [10, 10, 200]
    assert raised.change_to(300, 2_000, 5).get_grace_ms(1_900, 5) == 200
    assert raised.change_to(3, 1_060, 5).get_grace_ms(900, 5) == 3


@pytest.mark.parametrize("scope", SCOPES)
async def test_reordering_the_fields_of_an_id_keeps_the_stored_ids(tmp_path, scope):
    driver, seen = None, []
    for fields in (["shop", "number"], ["number", "shop"], ["number", "shop"]):
        app, topic = make_app()
        cls = make_dataclass("Id", fields, frozen=True)

        def get_id(use, cls=cls):
            return cls(shop="a", number=use["id"])

        @app.agent(app.deduplicate(topic("usage"), get_id, scope=scope, within=60, name="ids"))
        async def count(stream):
            async for event in stream.events():
                number = event.value["id"]
                seen.append(number)

        new = restarted(app, driver, tmp_path) if driver else TopologyDriver(app, tmp_path)
        async with new as driver:
            await feed(driver, *[(0, number) for number in range(4)])
    assert seen == [0, 1, 2, 3]


@pytest.mark.parametrize("scope", ["key", "topic"])
async def test_a_fast_clock_makes_no_punctual_record_late(tmp_path, scope):
    app = onceflow.App("meter", topic_partitions=1)
    seen = app.topic("seen", key_type=str, value_serializer="json")

    @app.agent(app.topic("usage", key_type=str, value_serializer="json"))
    async def pass_on(stream):
        async for use in stream.deduplicate("id", within=60, scope=scope):
            await seen.send(value=use["id"])

    now_s = time.time()
    async with TopologyDriver(app, tmp_path) as driver:
        for name, ahead_s in [("a", 0), ("fast", 600), ("b", 0), ("a", 0), ("b", 0), ("fast", 600)]:
            await driver.feed("usage", {"id": name}, key="ann", timestamp=now_s + ahead_s)
            await driver.settle()
        assert [json.loads(each.value) for each in driver.outputs("seen")] == ["a", "fast", "b"]
        assert not list_late_ids(driver)
