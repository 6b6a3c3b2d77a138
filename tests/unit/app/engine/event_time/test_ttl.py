"""Tables with a TTL: expired entries are unreadable at once, and are deleted exactly once."""

from __future__ import annotations

import json
import random
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal

import faust
import pytest

import onceflow
from harness.sampling import seeds
from onceflow.engine.context.worker_context import get_context
from onceflow.engine.punctuation import window_closing
from onceflow.engine.stores import window_expiry
from onceflow.errors import ConfigError
from onceflow.state.ttl_codec import INDEX_END
from onceflow.state.ttl_index import ttl_index_name, unpack_index_entry
from onceflow.testing import TopologyDriver, WorkerFailed

CHANGELOG = "shop-carts-changelog"


def make_app(ttl=60, *, has_callback=False, app_options=None, **options):
    """Return an app that adds to, reads and deletes carts, and reports each value that it sees."""
    app = onceflow.App("shop", topic_partitions=1, **(app_options or {}))
    commands = app.topic("commands", key_type=str, value_serializer="json")
    seen = app.topic("seen", key_type=str, value_serializer="json")
    expired = app.topic("expired", key_type=str, value_serializer="json")

    async def report(key, value):
        await expired.send(key=key, value=value)

    if has_callback:
        options["on_expire"] = report
    carts = app.Table("carts", default=int, ttl=ttl, **options)

    @app.agent(commands)
    async def handle(stream):
        async for key, command in stream.items():
            if command == "delete":
                carts.pop(key, None)
            elif command == "list":
                await seen.send(key=key, value=sorted(carts))
            elif command == "read":
                await seen.send(key=key, value=carts[key])
            elif command == "fail":
                carts[key] += 1000
                raise ValueError(command)
            else:
                carts[key] += command

    return app


def outputs(driver, topic):
    return [(each.key.decode(), json.loads(each.value)) for each in driver.outputs(topic)]


def changelog_keys(driver):
    """Return the keys that the changelog holds after compaction."""
    latest = {json.loads(each.key): each.value for each in driver.outputs(CHANGELOG)}
    return sorted(key for key, value in latest.items() if value is not None)


def count_index_entries(app):
    store = app.tables["carts"].parts[0].store
    entries = store.scan(ttl_index_name("carts"), None, INDEX_END)
    return sum(len(unpack_index_entry(*each)) for each in entries)


def restarted(app, previous, directory):
    driver = TopologyDriver(app, directory)
    driver._log = previous._log
    return driver


async def feed(driver, *records):
    for at_s, key, command in records:
        await driver.feed("commands", command, key=key, timestamp=1000.0 + at_s)


@pytest.mark.parametrize("has_callback", [False, True])
async def test_an_entry_expires_exactly_one_ttl_after_its_last_write(tmp_path, has_callback):
    app = make_app(timedelta(minutes=1), has_callback=has_callback)
    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, (0, "a", 1), (30, "a", 2), (89.999, "a", "read"), (90, "a", "read"))
        await driver.settle()
        assert outputs(driver, "seen") == [("a", 3), ("a", 0)]
        assert driver.table("carts") == {}
        assert changelog_keys(driver) == []
        assert count_index_entries(app) == 0
        if has_callback:
            assert outputs(driver, "expired") == [("a", 3)]


async def test_an_out_of_order_write_does_not_shorten_the_life_of_an_entry(tmp_path):
    async with TopologyDriver(make_app(), tmp_path) as driver:
        await feed(driver, (50, "a", 1), (10, "a", 1), (109, "a", "read"), (110, "a", "list"))
        await driver.settle()
        assert outputs(driver, "seen") == [("a", 2), ("a", [])]


async def test_a_write_after_expiry_starts_afresh_and_reports_the_old_value(tmp_path):
    async with TopologyDriver(make_app(has_callback=True), tmp_path) as driver:
        await feed(driver, (0, "a", 5), (600, "a", 1), (601, "a", "read"))
        await driver.settle()
        assert outputs(driver, "seen") == [("a", 1)]
        assert outputs(driver, "expired") == [("a", 5)]


@pytest.mark.parametrize("clock", ["event", "wall"])
@pytest.mark.parametrize("has_callback", [False, True])
async def test_entries_expire_while_the_input_is_idle(tmp_path, clock, has_callback):
    app = make_app(has_callback=has_callback, ttl_clock=clock)
    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, (0, "a", 1))
        await driver.advance(30)
        assert driver.table("carts") == {"a": 1}
        await driver.advance(40)
        assert changelog_keys(driver) == []
        if has_callback:
            assert outputs(driver, "expired") == [("a", 1)]


async def test_the_wall_clock_ignores_the_timestamps_of_records(tmp_path):
    async with TopologyDriver(make_app(ttl_clock="wall"), tmp_path) as driver:
        await feed(driver, (0, "a", 1), (5000, "a", "read"))
        await driver.settle()
        assert outputs(driver, "seen") == [("a", 1)]


async def test_the_end_of_the_input_does_not_expire_entries(tmp_path):
    async with TopologyDriver(make_app(has_callback=True), tmp_path) as driver:
        await feed(driver, (0, "a", 1))
        await driver.finish()
        assert driver.table("carts") == {"a": 1}


def run_model(records, ttl):
    """Return what a table with a TTL shows, expires and keeps, computed without the engine."""
    entries, seen, expired, now = {}, [], [], float("-inf")

    def expire():
        for key, (value, written) in [*entries.items()]:
            if written + ttl <= now:
                expired.append((key, value))
                del entries[key]

    for at_s, key, command in records:
        now = max(now, at_s)
        expire()
        value, written = entries.get(key, (0, at_s))
        if command == "delete":
            entries.pop(key, None)
        elif command in ("read", "list"):
            seen.append((key, value if command == "read" else sorted(entries)))
        elif command != "fail":
            entries[key] = value + command, max(written, at_s if at_s + ttl > now else now)
        expire()
    return seen, sorted(expired), {key: value for key, (value, _) in entries.items()}


@pytest.mark.parametrize("seed", seeds(60, regular=12))
async def test_results_do_not_depend_on_commits_failures_or_restarts(tmp_path, monkeypatch, seed):
    draw, has_callback = random.Random(seed), seed % 2 == 1
    for module in (window_closing, window_expiry):
        monkeypatch.setattr(module, "EXPIRED_ROWS_PER_EPOCH", draw.choice([2, 2000]))
    commands = [1, 1, 2, 3, "read", "read", "list", "delete", *(["fail"] * (seed % 3 == 0))]
    records = [
        (4 * n - draw.choice([0, 0, 0, 9, 70]), draw.choice("abcdefghij"), draw.choice(commands))
        for n in range(150)
    ]
    commit_share, driver = draw.choice([0.02, 0.3]), None
    for life in range(3):
        app = make_app(25, has_callback=has_callback, app_options={"on_error": "skip"})
        directory = tmp_path / draw.choice("xy")
        driver = restarted(app, driver, directory) if driver else TopologyDriver(app, directory)
        async with driver:
            for record in records[50 * life : 50 * life + 50]:
                await feed(driver, record)
                if draw.random() < commit_share:
                    await driver.settle()
            for _ in range(1 if life < 2 else 30):  # An epoch may purge only two entries.
                await driver.settle()
            table = driver.table("carts")
    seen, expired, kept = run_model(records, 25)
    assert outputs(driver, "seen") == seen
    assert table == kept
    assert changelog_keys(driver) == sorted(kept)
    if has_callback:
        assert sorted(outputs(driver, "expired")) == expired


async def test_rewriting_an_entry_does_not_grow_the_index(tmp_path):
    app = make_app()
    async with TopologyDriver(app, tmp_path) as driver:
        for at_s in range(0, 200, 10):
            await feed(driver, (at_s, "a", 1))
            await driver.settle()
            assert count_index_entries(app) == 1
        assert driver.table("carts") == {"a": 20}


@pytest.mark.parametrize("has_callback", [False, True])
@pytest.mark.parametrize("second_directory", ["same", "other"])
async def test_entries_that_predate_the_ttl_expire_one_ttl_after_it_is_added(
    tmp_path, has_callback, second_directory
):
    async with TopologyDriver(make_app(None), tmp_path / "same") as first:
        await feed(first, (0, "a", 1), (0, "b", 2))
        await first.settle()
    app = make_app(has_callback=has_callback)
    async with restarted(app, first, tmp_path / second_directory) as second:
        await feed(second, (500, "a", "read"))
        await second.settle()
        await feed(second, (559, "b", "read"))
        await second.settle()
        await feed(second, (560, "b", "read"))
        await second.settle()
        assert outputs(second, "seen") == [("a", 1), ("b", 2), ("b", 0)]
        assert changelog_keys(second) == []
        if has_callback:
            assert outputs(second, "expired") == [("a", 1), ("b", 2)]


async def test_a_changed_ttl_applies_to_existing_entries_and_a_removed_one_keeps_them(tmp_path):
    async with TopologyDriver(make_app(60), tmp_path) as driver:
        await feed(driver, (0, "a", 1), (40, "b", 2))
        await driver.settle()
    async with restarted(make_app(None), driver, tmp_path) as driver:
        await feed(driver, (100, "a", "read"), (100, "c", 3))
        await driver.settle()
    async with restarted(make_app(200), driver, tmp_path) as driver:
        await feed(driver, (199, "a", "list"))
        await driver.settle()
        await feed(driver, (200, "a", "list"))
        await driver.settle()
        assert changelog_keys(driver) == ["b", "c"]
        await feed(driver, (1000, "a", "list"))
        await driver.settle()
        assert changelog_keys(driver) == []
    seen = [value for _, value in outputs(driver, "seen")]
    assert seen == [1, ["a", "b", "c"], ["b", "c"], []]


async def test_a_callback_that_is_added_later_runs_for_existing_entries(tmp_path):
    async with TopologyDriver(make_app(), tmp_path) as driver:
        await feed(driver, (0, "b", 1), (1, "a", 2), (50, "c", 3))
        await driver.settle()
    async with restarted(make_app(has_callback=True), driver, tmp_path) as driver:
        await feed(driver, (61, "c", "read"))
        await driver.settle()
        assert outputs(driver, "expired") == [("b", 1), ("a", 2)]


class Cart(faust.Record):
    total: Decimal


@dataclass
class Visit:
    at: datetime


@pytest.mark.parametrize(
    ("value_type", "value"),
    [
        *[(None, each) for each in (1.5, "text", None, b"\xff", {1: (2, {3})}, Decimal("1.10"))],
        (None, datetime(2024, 1, 1, tzinfo=UTC)),
        (None, Cart(Decimal("1.10"))),
        (int, None),
        (int, 7),
        (str, "text"),
        (Decimal, Decimal("1.10")),
        (Cart, Cart(Decimal("1.10"))),
        (Visit, Visit(datetime(2024, 1, 1, tzinfo=UTC))),
        (list[int], [1, 2]),
    ],
)
async def test_values_and_keys_keep_their_types_when_the_ttl_is_removed(
    tmp_path, value_type, value
):
    def make(ttl):
        app = onceflow.App("shop", topic_partitions=1)
        table = app.Table("carts", value_type=value_type, ttl=ttl)

        @app.agent(app.topic("commands", key_type=str, value_serializer="json"))
        async def write(stream):
            async for _ in stream:
                table[Decimal(5)] = value

        return app

    async with TopologyDriver(make(60), tmp_path / "first") as first:
        await feed(first, (0, "a", 1))
        await first.settle()
        with_ttl = first.table("carts")
    async with restarted(make(None), first, tmp_path / "second") as second:
        assert repr(second.table("carts")) == repr(with_ttl) == repr({Decimal(5): value})


async def test_a_timer_sees_the_entries_that_were_alive_when_it_became_due(tmp_path):
    app = onceflow.App("shop", topic_partitions=1)
    seen = app.topic("seen", key_type=str, value_serializer="json")
    carts = app.Table("carts", default=int, ttl=60)

    async def check(key, _):
        await seen.send(key=key, value=carts["a"])

    timers = app.Timers("checks", on_due=check, grace=5)

    @app.agent(app.topic("commands", key_type=str, value_serializer="json"))
    async def handle(stream):
        async for event in stream.events():
            if event.key == "a":
                carts["a"] = 1
                timers.set("before", event.timestamp + 54)
                timers.set("after", event.timestamp + 55)

    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, (0, "a", 1))
        await driver.settle()
        await feed(driver, (900, "b", 1))
        await driver.settle()
        assert outputs(driver, "seen") == [("before", 1), ("after", 0)]


async def test_on_expire_can_renew_the_entry(tmp_path):
    app = onceflow.App("shop", topic_partitions=1)

    def halve(key, value):
        if value > 1:
            scores[key] = value // 2

    scores = app.Table("carts", default=int, ttl=10, on_expire=halve)

    @app.agent(app.topic("commands", key_type=str, value_serializer="json"))
    async def handle(stream):
        async for key, points in stream.items():
            scores[key] += points

    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, (0, "a", 64), (35, "b", 1))
        await driver.settle()
        assert driver.table("carts") == {"a": 8, "b": 1}


async def test_a_batch_cannot_write_entries_that_expire_in_event_time(tmp_path):
    app = onceflow.App("shop", topic_partitions=1)
    carts = app.Table("carts", ttl=60)

    @app.agent(app.topic("commands", key_type=str, value_serializer="json"))
    async def handle(stream):
        async for batch in stream.batches():
            carts["a"] = len(batch)

    with pytest.raises(WorkerFailed, match="cannot be written from take"):  # noqa: PT012
        async with TopologyDriver(app, tmp_path) as driver:
            await feed(driver, (0, "a", 1))
            await driver.settle()


@pytest.mark.parametrize(
    ("declare", "problem"),
    [
        (lambda app: app.Table("t", ttl=0), "less than a millisecond"),
        (lambda app: app.Table("t", ttl="soon"), "not a valid duration"),
        (lambda app: app.Table("t", ttl=5, ttl_clock="wal"), "not a valid clock"),
        (lambda app: app.Table("t", on_expire=print), "require a TTL"),
        (lambda app: app.Table("t", ttl=5, on_expire=3), "not a function"),
        (lambda app: app.Table("t", ttl=5, on_window_close=print), "Use on_expire="),
        (lambda app: app.Table("t", ttl=5, value_type=bytes), "requires JSON values"),
        (lambda app: app.GlobalTable("t", ttl=5), "cannot have a TTL"),
        (lambda app: app.SetTable("t", ttl=5), "cannot have a TTL"),
        (lambda app: app.Table("t", ttl=5, history=5), "only to plain tables"),
        (lambda app: app.Table("t", ttl=5).tumbling(5), "only to plain tables"),
        (lambda app: app.Table("t", ttl=5).session(5, merge=max), "only to plain tables"),
        (lambda app: app.Table("t", ttl=5).join(app.Table("u")), "cannot be joined"),
        (lambda app: app.Table("u").join(app.Table("t", ttl=5), by="x"), "cannot be joined"),
        (
            lambda app: app.Table("t", ttl=5, key_type=str).follow("in").validate_declaration(),
            "materialized",
        ),
    ],
)
def test_an_unsupported_declaration_is_rejected(declare, problem):
    with pytest.raises(ConfigError, match=problem):
        declare(onceflow.App("shop"))


def make_windowed_app():
    """Return an app whose expired carts are summed per minute. A command lists the keys."""
    app = onceflow.App("shop", topic_partitions=1)
    seen = app.topic("seen", key_type=str, value_serializer="json")

    async def report(key, total):
        await seen.send(key=key[0], value=[key[1][0], total])

    def add_to_total(_, value):
        totals["all"] += value

    totals = app.Table("totals", default=int, on_window_close=report).tumbling(60, grace=0)
    carts = app.Table("carts", ttl=60, on_expire=add_to_total)

    @app.agent(app.topic("commands", key_type=str, value_serializer="json"))
    async def handle(stream):
        async for keys in stream:
            for key in keys:
                carts[key] = 1

    return app


async def feed_and_commit(driver, records, commit_every):
    for start in range(0, len(records), commit_every):
        await feed(driver, *records[start : start + commit_every])
        await driver.settle()


@pytest.mark.parametrize("commit_every", [1, 10])
async def test_on_expire_for_a_late_record_does_not_reopen_a_closed_window(tmp_path, commit_every):
    records = [(0, "k", "a"), (500, "k", ""), (1, "k", "b"), (501, "k", ""), (502, "k", "")]
    async with TopologyDriver(make_windowed_app(), tmp_path) as driver:
        await feed_and_commit(driver, records, commit_every)
        assert outputs(driver, "seen") == [("all", [1020, 1])]


@pytest.mark.parametrize("commit_every", [1, 10])
async def test_the_entries_that_one_record_replaces_all_reach_their_windows(tmp_path, commit_every):
    records = [(0, "k", "a"), (50, "k", "b"), (500, "k", "ba"), (501, "k", "")]
    async with TopologyDriver(make_windowed_app(), tmp_path) as driver:
        await feed_and_commit(driver, records, commit_every)
        assert outputs(driver, "seen") == [("all", [1020, 1]), ("all", [1080, 1])]


async def test_a_timer_can_write_an_entry_that_has_already_expired(tmp_path):
    app = onceflow.App("shop", topic_partitions=1)
    expired = app.topic("expired", key_type=str, value_serializer="json")

    async def report(key, value):
        await expired.send(key=key, value=value)

    def recreate(key, _):
        del carts[key]
        carts[key] = "from the timer"

    carts = app.Table("carts", ttl=10, on_expire=report)
    timers = app.Timers("checks", on_due=recreate, grace=60)

    @app.agent(app.topic("commands", key_type=str, value_serializer="json"))
    async def handle(stream):
        async for event in stream.events():
            if event.value == "timer":
                timers.set(event.key, event.timestamp)
            elif event.value == "write":
                carts[event.key] = "from the record"

    async with TopologyDriver(app, tmp_path) as driver:
        await feed_and_commit(driver, [(0, "a", "timer"), (55, "a", "write"), (99, "a", "")], 1)
        await driver.settle()
        assert outputs(driver, "expired") == [("a", "from the timer")]


async def test_an_entry_does_not_expire_by_the_wall_clock_during_a_record(tmp_path):
    app = make_app(has_callback=True, ttl_clock="wall")
    carts = app.tables["carts"]

    @app.agent(app.topic("slow", key_type=str, value_type=int))
    async def add_slowly(stream):
        async for key, amount in stream.items():
            before = carts[key]
            clock = get_context(app).mode.clock
            later_ms = clock.wall_ms() + 61_000
            clock.wall_ms = lambda at_ms=later_ms: at_ms
            carts[key] = before + amount

    async with TopologyDriver(app, tmp_path) as driver:
        await feed_and_commit(driver, [(0, "a", 1)], 1)
        await driver.feed("slow", 2, key="a")
        await driver.settle()
        assert (driver.table("carts"), outputs(driver, "expired")) == ({"a": 3}, [])


async def test_an_entry_does_not_expire_while_a_slow_record_uses_it(tmp_path):
    app = make_app(has_callback=True, ttl_clock="wall")
    carts = app.tables["carts"]

    @app.agent(app.topic("slow", key_type=str, value_type=int))
    async def add_slowly(stream):
        async for key, amount in stream.items():
            assert carts[key] == 1
            clock = get_context(app).mode.clock
            later_ms = clock.wall_ms() + 61_000
            clock.wall_ms = lambda at_ms=later_ms: at_ms
            carts[key] += amount

    async with TopologyDriver(app, tmp_path) as driver:
        await feed_and_commit(driver, [(0, "a", 1)], 1)
        await driver.feed("slow", 2, key="a")
        await driver.settle()
        assert (driver.table("carts"), outputs(driver, "expired")) == ({"a": 3}, [])
