"""How a reset affects each component of a program, over an in-memory log."""

from __future__ import annotations

import pytest

from harness.commands.in_memory import RestartableApp, feed, topic
from onceflow.decisions.replay_checkpoints import decode_checkpoint
from onceflow.engine.delivery import prepared_txn_resolution
from onceflow.errors import DataAtRisk
from onceflow.operate.reset.planning import ResetRequest, ResetStartPosition
from onceflow.operate.stopped_app.lockout_plan import TableResetMode

ANEW = ResetRequest()
KEPT = ResetRequest(ResetStartPosition.KEPT)
STANDING = ResetRequest(ResetStartPosition.KEPT, tables=TableResetMode.KEPT)
GOING_ON = ResetRequest(ResetStartPosition.TIME, 2_000_000, tables=TableResetMode.KEPT)
"""From the time on at which the last worker stopped."""


@pytest.fixture(autouse=True)
def _nobody_to_fence(monkeypatch):
    """Who was killed has no producer in the log in memory."""
    monkeypatch.setattr(prepared_txn_resolution, "fence_transactional_id", lambda *_: None)


def tell_all(app, pairs):
    """Pass on what a join finds."""
    found = topic(app, "found")

    @app.agent(pairs)
    async def see(stream):
        async for key, pair in stream.items():
            await found.send(key=key, value=pair)


def join_of_topics(app):
    tell_all(app, app.join(topic(app, "left"), topic(app, "right"), within=(0, 10)))


def join_of_tables(app, by=None):
    left, right = (app.Table(f"{name}s").follow(topic(app, name)) for name in ("left", "right"))
    tell_all(app, left.join(right, by=by))


def join_by_a_foreign_key(app):
    join_of_tables(app, by=lambda _: "a")


def group(app):
    found = topic(app, "found")

    @app.agent(topic(app, "left"))
    async def see(stream):
        async for value in stream.group_by(lambda _: "a", name="key"):
            await found.send(value=value)


@pytest.mark.parametrize("wish", [ANEW, KEPT, GOING_ON])
@pytest.mark.parametrize(
    ("declare", "found"),
    [
        (join_of_topics, [1, 2]),
        (join_of_tables, [1, 2]),
        (join_by_a_foreign_key, [1, 2]),
        (group, 1),
    ],
)
async def test_unread_records_in_internal_topics_count_once_after_a_reset(
    tmp_path, monkeypatch, declare, found, wish
):
    world = RestartableApp(tmp_path, monkeypatch, declare)
    await world.die(("left", 1, 1000), ("right", 2, 1001))
    assert world.values("found") == []
    await world.reset(wish)
    await world.live()
    assert world.values("found") == [found]


def count_in_windows(app):
    """Tell what closed windows have."""
    told = topic(app, "told")

    async def tell(key, count):
        await told.send(key=key[0], value=count)

    counts = app.Table("counts", default=int, on_window_close=tell, late="late")
    counts = counts.tumbling(60, grace=0)

    @app.agent(topic(app, "clicks"))
    async def count(stream):
        async for event in stream.events():
            counts[event.key] += 1


CLICKS = [("clicks", 1, at) for at in (1000, 1001, 2000)]


async def test_kept_windows_resume_from_the_stored_watermark(tmp_path, monkeypatch):
    world = RestartableApp(tmp_path, monkeypatch, count_in_windows)
    await world.live(*CLICKS)
    assert world.values("told") == [2]
    with pytest.raises(KeyboardInterrupt):
        await world.reset(STANDING, killed_in="_empty_changelogs")
    await world.reset(STANDING)
    async with world.start() as driver:
        await feed(driver, [("clicks", 1, 1002)])
        await driver.settle()
        assert len(world.log.records("late")) == 1
    await world.reset(STANDING)
    # Without another record.
    await world.live(advance=100)
    assert world.values("told") == [2, 1]


def read_prices(app):
    """Read a topic that a table follows in other programs."""

    @app.agent(topic(app, "prices"))
    async def read(stream):
        async for _ in stream:
            pass


def follow_prices(app):
    app.Table("latest").follow(topic(app, "prices"))
    read_prices(app)


@pytest.mark.usefixtures("accepted_changes")
async def test_kept_tables_catch_up_on_records_consumed_while_they_were_not_declared(
    tmp_path, monkeypatch
):
    world = RestartableApp(tmp_path, monkeypatch, follow_prices)
    await world.live(("prices", 1, 1000))
    await world.live(("prices", 2, 1001), declare=read_prices)
    with pytest.raises(KeyboardInterrupt):
        await world.reset(STANDING, killed_in="commit_as_non_member")
    await world.reset(STANDING)
    async with world.start() as driver:
        assert driver.table("latest") == {"a": 2}


def follow_both(app):
    for name in ("left", "right"):
        app.Table(f"{name}s").follow(topic(app, name))


@pytest.mark.usefixtures("accepted_changes")
async def test_a_kept_join_emits_changes_made_while_it_was_not_declared(tmp_path, monkeypatch):
    world = RestartableApp(tmp_path, monkeypatch, join_of_tables)
    await world.live(("left", 1, 1000), ("right", 2, 1001))
    await world.live(("right", 3, 1002), declare=follow_both)
    await world.reset(STANDING)
    await world.live()
    assert world.values("found") == [[1, 2], [1, 3]]


async def test_keep_tables_is_rejected_after_an_interrupted_reset_began_to_empty_them(
    tmp_path, monkeypatch
):
    world = RestartableApp(tmp_path, monkeypatch, count_in_windows)
    await world.live(*CLICKS)
    with pytest.raises(KeyboardInterrupt):
        await world.reset(ANEW, killed_in="remove_stores")
    with pytest.raises(DataAtRisk, match="run the reset without --keep-tables"):
        await world.reset(STANDING)
    await world.reset(ANEW)
    await world.live()
    assert world.values("told") == [2, 2]


def join_with_left_ones(app):
    tell_all(app, app.join(topic(app, "left"), topic(app, "right"), within=(0, 10), how="left"))


async def test_join_records_buffered_before_a_reset_are_not_emitted_as_unmatched(
    tmp_path, monkeypatch
):
    """This also holds if the reset program has only an inner join, and therefore no timers."""
    world = RestartableApp(tmp_path, monkeypatch, join_of_topics)
    await world.live(("left", 1, 1000), declare=join_with_left_ones)
    await world.reset(ANEW)
    await world.live(("right", 2, 1001))
    await world.live(declare=join_with_left_ones, advance=1000)
    assert world.values("found") == [[1, 2]]


def by_way_of_a_topic(app):
    """Send on what was sent on."""
    sent, found = topic(app, "sent"), topic(app, "found")

    @app.agent(topic(app, "left"))
    async def first(stream):
        async for value in stream:
            await sent.send(value=value)

    @app.agent(sent)
    async def second(stream):
        async for value in stream:
            await found.send(value=value)


@pytest.mark.parametrize(
    ("wish", "again", "found"),
    [
        (ResetRequest(), (("found", "sent"), (), ("sent",)), [1, 1, 1]),
        (ResetRequest(at_end=frozenset({"sent"})), (("found", "sent"), (), ()), [1, 1]),
        (ResetRequest(ResetStartPosition.LATEST), ((), (), ()), [1]),
    ],
)
async def test_the_plan_warns_of_records_that_will_be_processed_twice(
    tmp_path, monkeypatch, wish, again, found
):
    world = RestartableApp(tmp_path, monkeypatch, by_way_of_a_topic)
    await world.live(("left", 1, 1000))
    plan = await world.reset(wish)
    assert plan.again[:3] == again
    await world.live()
    assert world.values("found") == found


async def test_a_reset_ends_the_state_history_of_an_application_that_keeps_one(
    tmp_path, monkeypatch
):
    world = RestartableApp(tmp_path, monkeypatch, count_in_windows)
    await world.live(*CLICKS)
    world.log.create("shop-onceflow-moments", 1, {})
    await world.reset(GOING_ON)
    noted = world.log.records("shop-onceflow-moments")
    assert {decode_checkpoint(record.value).program for record in noted} == {""}
