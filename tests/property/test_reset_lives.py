"""A program that is reset computes what a new one does, whatever it was doing before."""

from __future__ import annotations

import json
import operator
import random
from collections import Counter
from contextlib import suppress

import pytest

import onceflow
from harness.commands.in_memory import RestartableApp, topic
from onceflow.engine.delivery import prepared_txn_resolution
from onceflow.operate.reset.planning import ResetRequest, ResetStartPosition
from onceflow.operate.stopped_app.lockout_plan import TableResetMode

SEEDS = [*range(4), *[pytest.param(seed, marks=pytest.mark.long) for seed in range(4, 40)]]
ANEW = ResetRequest()
STANDING = ResetRequest(ResetStartPosition.KEPT, tables=TableResetMode.KEPT)
OUTPUTS = "told", "last"
GRACE = 1000
STEPS = (
    None,
    None,
    "_empty_changelogs",
    "ChangelogRowWriter",
    "remove_stores",
    "commit_as_non_member",
)
"""Where a reset dies before it is run again."""


def program(app):
    """Keep everything in tables for a while."""
    clicks, views = topic(app, "clicks"), topic(app, "views")
    count_clicks(app, clicks)
    look_back(app, clicks, views)
    count_in_columns(app, views)
    group(app, views)
    join(app, clicks, views)


def teller(app, name):
    """Return a function that tells of what a table has let go."""
    told = topic(app, "told")

    async def tell(key, value):
        await told.send(key=name, value=[key, value])

    return tell


def count_clicks(app, clicks):
    """Count in windows, sessions and a plain table, and set a timer per key."""
    last = topic(app, "last")
    minute = app.Table("minute", default=int, on_window_close=teller(app, "minute"))
    minute = minute.tumbling(60, grace=GRACE)
    visits = app.Table("visits", default=int, on_window_close=teller(app, "visits"))
    visits = visits.session(30, merge=operator.add, grace=GRACE)
    timers = app.Timers("timers", on_due=teller(app, "timers"), grace=GRACE)
    total = app.Table("total", default=int)

    @app.agent(clicks)
    async def count(stream):
        async for event in stream.events():
            for table in (minute, visits, total):
                table[event.key] += 1
            timers.set(event.key, event.timestamp + 50, event.value)
            await last.send(key=f"total-{event.key}", value=total[event.key])


def look_back(app, clicks, views):
    """Tell of each click what came in the time before it, and what was seen last then."""
    spent = app.Table("spent", default=int).sliding(30, merge=operator.add, grace=GRACE)
    history = app.Table("history", history=10 * GRACE).follow(views)
    tell = teller(app, "looked")

    @app.agent(clicks, after=[history], wait=float("inf"))
    async def look(stream):
        async for event in stream.events():
            spent[event.key] += 1
            seen = history[event.key].at(event.timestamp)
            await tell(event.key, [event.value, spent[event.key].value(), seen])


def count_in_columns(app, views):
    """Count in columnar windows and sessions, and tell when they have closed."""
    final = onceflow.Output(topic(app, "told"), emit="final")
    windows = app.windowed_aggregate("columns", onceflow.Windows(60, grace=GRACE), output=final)
    sessions = app.windowed_aggregate("runs", onceflow.Sessions(30, grace=GRACE), output=final)

    @app.agent(views)
    async def add(stream):
        async for batch in stream.batches():
            windows.update(batch)
            sessions.update(batch)


def group(app, views):
    """Count by another key."""
    grouped = app.Table("grouped", default=int, on_window_close=teller(app, "grouped"))
    grouped = grouped.tumbling(60, grace=GRACE)

    @app.agent(views)
    async def count_groups(stream):
        async for event in stream.group_by(lambda value: "ab"[value % 2], name="odd").events():
            grouped[event.key] += 1


def join(app, clicks, views):
    """Join the topics, and what they have last, by their keys and by another one."""
    latest, seen = (app.Table(f"{each}-latest").follow(each) for each in (clicks, views))
    last, tell = topic(app, "last"), teller(app, "pairs")

    @app.agent(app.join(clicks, views, within=(-20, 20), how="outer", grace=GRACE))
    async def match(stream):
        async for key, pair in stream.items():
            await tell(key, pair)

    for name, by in (("equal", None), ("foreign", lambda value: "ab"[value % 2])):

        async def see(stream, name=name):
            async for key, pair in stream.items():
                await last.send(key=f"{name}-{key}", value=pair)

        app.agent(latest.join(seen, by=by, how="left", name=name), name=f"see-{name}")(see)


class Life:
    """Records, and what came of them since some moment."""

    def __init__(self, seed, directory, monkeypatch):
        self.random = random.Random(seed)
        self.world = RestartableApp(directory, monkeypatch, program)
        self.at, self.records = 1000, []

    def some(self):
        """Make some records."""
        for _ in range(self.random.randrange(12)):
            self.at += self.random.choice((0, 1, 10, 70))
            key, name = self.random.choice("abc"), self.random.choice(("clicks", "views"))
            self.records.append((name, len(self.records), self.at, key))
            yield self.records[-1]

    async def live(self):
        """Be a worker for a while; be killed or stopped."""
        async with self.world.start() as driver:
            await feed(driver, self.some())
            if self.random.random() < 0.5:
                await driver.settle()
                await driver.advance(self.random.choice((0, 5000)))
                await feed(driver, self.some())
            await driver._wait_for_processing()
            await driver._commit_current_epoch()
            if self.random.random() < 0.5:
                driver._on_worker_exit(RuntimeError("killed"), 9)

    async def reset(self, wish):
        """Reset it, perhaps in two attempts."""
        step = self.random.choice(STEPS)
        if step is not None:
            with suppress(KeyboardInterrupt):  # which does not come to a step that is left out
                await self.world.reset(wish, killed_in=step)
        await self.world.reset(wish)


async def feed(driver, records):
    """Add records with keys of their own."""
    for name, value, at, key in records:
        await driver.feed(name, value, key=key, timestamp=at)


async def results(world, records=(), before=(0, 0)):
    """Return what a program tells: everything, and the last of what is corrected.

    Args:
        world: where it lives to its end.
        records: that it gets.
        before: how much of both is left out.
    """
    async with world.start() as driver:
        await feed(driver, records)
        await driver.advance(100_000)
        told, last = (driver.outputs(topic)[n:] for topic, n in zip(OUTPUTS, before, strict=True))
    return (
        Counter((record.key, record.value) for record in told),
        {record.key: json.loads(record.value) for record in last if record.value != b"null"},
    )


async def lived(seed, directory, monkeypatch, wish=None):
    """Return a life, and what a program has told by its end; from the reset on if it began anew."""
    life = Life(seed, directory, monkeypatch)
    for _ in range(life.random.choice((1, 2))):
        await life.live()
    before = [len(life.world.log.records(each)) if wish is ANEW else 0 for each in OUTPUTS]
    if wish is not None:
        await life.reset(wish)
    return life, await results(life.world, before=before)


@pytest.fixture(autouse=True)
def _nobody_to_fence(monkeypatch):
    """Who was killed has no producer in the log in memory."""
    monkeypatch.setattr(prepared_txn_resolution, "fence_transactional_id", lambda *_: None)


@pytest.mark.parametrize("seed", SEEDS)
async def test_a_reset_program_computes_what_a_new_one_does(seed, tmp_path, monkeypatch):
    life, found = await lived(seed, tmp_path / "old", monkeypatch, ANEW)
    assert found == await results(
        RestartableApp(tmp_path / "new", monkeypatch, program), life.records
    )


@pytest.mark.parametrize("seed", SEEDS)
async def test_a_reset_that_keeps_all_state_does_not_change_the_results(
    seed, tmp_path, monkeypatch
):
    _, found = await lived(seed, tmp_path / "reset", monkeypatch, STANDING)
    assert found == (await lived(seed, tmp_path / "not", monkeypatch))[1]
