"""Tables and aggregates with calendar windows or an offset."""

from __future__ import annotations

import json
import random
import sys
import zoneinfo
from collections import Counter
from datetime import UTC, datetime, timedelta, timezone
from importlib.resources import files
from io import BytesIO
from zoneinfo import ZoneInfo

import pytest

import onceflow
from onceflow.cli.topology import _format_windows
from onceflow.columns.window_state_codec import GRACE_KEY
from onceflow.engine.delivery import prepared_txn_resolution
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.runtime.topology_description import describe_topology
from onceflow.engine.upgrade.manifest import build_table_definitions
from onceflow.errors import ConfigError
from onceflow.operate.dlq.late_records import compute_late_threshold_ms
from onceflow.operate.rescale.event_time_merge import _merge_metadata_rows, _PartitionSummary
from onceflow.testing import TopologyDriver, WorkerFailed

KINDS = "table", "aggregate"


def at(text):
    return datetime.fromisoformat(text).timestamp()


def billing(kind, size, step=None, **options):
    app = onceflow.App("billing", topic_partitions=1)
    charges = app.topic("charges", key_type=str, value_serializer="json")
    bills = app.topic("bills", key_type=str, value_serializer="json")
    late = "late" if "grace" in options else None

    async def bill(key, cents):
        customer, (start, end) = key
        await bills.send(key=f"{customer}@{start * 1000:.0f}", value={"sum": cents, "end": end})

    if kind == "table":
        table = app.Table("sums", default=int, on_window_close=bill, late=late)
        sums = table.hopping(size, step, **options) if step else table.tumbling(size, **options)

        @app.agent(charges)
        async def add(stream):
            async for key, charge in stream.items():
                sums[key] += charge["cents"]

    else:
        windows = onceflow.Windows(size, step, late=late, **options)
        output = onceflow.Output(bills, emit="final" if late else "changes")
        totals = app.windowed_aggregate(
            "sums", windows, value="cents", aggregates=("sum",), output=output
        )

        @app.agent(charges)
        async def add_batches(stream):
            async for batch in stream.batches():
                totals.update(batch)

    return app


async def charge(driver, *records):
    for cents, time in records:
        await driver.feed("charges", {"cents": cents}, key="a", timestamp=at(time))
        await driver.settle()


def bills(driver):
    """Return (start, last second, sum) of each result."""
    return [
        (int(each.key.partition(b"@")[2]) / 1000, int(bill.get("end", each.timestamp)), bill["sum"])
        for each in driver.outputs("bills")
        for bill in [json.loads(each.value)]
    ]


def bill_of(start, end, cents):
    return at(start), at(end) - 1, cents


@pytest.mark.parametrize("kind", KINDS)
async def test_a_short_day_closes_after_local_midnight_and_then_has_late_records(kind, tmp_path):
    app = billing(kind, "day", zone="Europe/Berlin", grace=600)
    start, end = "2025-03-30T00:00+01:00", "2025-03-31T00:00+02:00"
    async with TopologyDriver(app, tmp_path) as driver:
        await charge(driver, (1, start), (2, end), (4, "2025-03-30T23:59:59.999+02:00"))
        await driver.advance(599.999)
        assert bills(driver) == []
        await driver.advance(0.001)
        assert bills(driver) == [bill_of(start, end, 5)]
        await charge(driver, (8, "2025-03-30T12:00+02:00"))
        [late] = driver.outputs("late")
        [window] = json.loads(dict(late.headers)["onceflow-late-windows"])
        assert window == [at(start), at(end) - (0.1 if kind == "table" else 0.001)]
        [source] = get_runtime(app).state_registry.list_state_sources()
        assert compute_late_threshold_ms(source, int(at(end) + 601) * 1000) == at(end) * 1000
        await driver.finish()
        assert bills(driver)[1:] == [bill_of(end, "2025-04-01T00:00+02:00", 2)]


def find_local_day(at_s, zone, offset_s):
    local = datetime.fromtimestamp(at_s, ZoneInfo(zone)) - timedelta(seconds=offset_s)
    midnight = local.replace(hour=0, minute=0, second=0, microsecond=0)
    return [(midnight + timedelta(seconds=offset_s)).timestamp()]


def find_hops(at_s, size, step, offset):
    ends = range(int(at_s) + 1, int(at_s) + size + 1)
    return [end - size for end in ends if (end - offset) % step == 0]


@pytest.mark.parametrize(("kind", "few_max"), [("table", 0), ("aggregate", 0), ("aggregate", 9999)])
@pytest.mark.parametrize(
    ("windows", "span_s", "find"),
    [
        (
            {"size": "day", "zone": "Australia/Lord_Howe", "offset": 21_607},
            43_200,
            lambda at_s: find_local_day(at_s, "Australia/Lord_Howe", 21_607),
        ),
        ({"size": 60, "offset": -7}, 10, lambda at_s: find_hops(at_s, 60, 60, -7)),
        ({"size": 50, "step": 20, "offset": 3}, 10, lambda at_s: find_hops(at_s, 50, 20, 3)),
    ],
)
async def test_shuffled_records_reach_their_windows(
    kind, few_max, windows, span_s, find, tmp_path, monkeypatch
):
    monkeypatch.setattr("onceflow.columns.windowed_aggregation.FEW_RECORDS_MAX", few_max)
    draw, expected, first_s = random.Random(1), Counter(), at("2024-10-03T06:00:07+10:30")
    async with TopologyDriver(billing(kind, grace=10**6, **windows), tmp_path) as driver:
        for cents in range(80):
            at_s = first_s + draw.randrange(12) * span_s + draw.choice([-1800, -1, 0, 0.5, -1801])
            await driver.feed("charges", {"cents": cents}, key="a", timestamp=at_s)
            expected.update(dict.fromkeys(find(at_s), cents))
        await driver.finish()
        assert [(start, cents) for start, _, cents in bills(driver)] == sorted(expected.items())


async def test_windows_without_grace_are_read_deleted_and_expired(tmp_path):
    app, seen = onceflow.App("shop", topic_partitions=1), []
    days = app.Table("days", default=int).tumbling("day", 3600, key_index=True, zone="Asia/Kolkata")
    months = app.SetTable("months").tumbling("month", zone="Asia/Kolkata")

    @app.agent(app.topic("visits", key_type=str, value_type=int))
    async def count(stream):
        async for event in stream.events():
            days[event.key] += event.value
            months["all"].add(event.key)
            if not event.value:
                del days[event.key]
            before = days["a"].delta(86_400) if event.value == 2 else None
            seen.append((days[event.key].value(), before, dict(days.items())))

    async with TopologyDriver(app, tmp_path) as driver:
        for key, value, time in [
            ("a", 1, "2025-01-31T23:59"),
            ("b", 2, "2025-02-01T00:59"),
            ("c", 0, "2025-02-01T01:00"),
            ("b", 4, "2025-02-01T01:01"),
        ]:
            await driver.feed("visits", value, key=key, timestamp=at(f"{time}+05:30"))
            await driver.settle()
        assert seen[1] == (2, 1, {"a": 0, "b": 2})
        assert seen[3] == (6, None, {"b": 6})
        first, second, third = (at(f"2025-0{month}-01T00:00+05:30") for month in (1, 2, 3))
        assert driver.table("days") == {("b", (second, second + 86_399.9)): 6}
        assert {key[1]: set(members) for key, members in driver.table("months").items()} == {
            (first, second - 0.1): {"a"},
            (second, third - 0.1): {"b", "c"},
        }


async def test_timers_fire_between_calendar_windows_and_global_tables_have_them(tmp_path):
    app, fired = onceflow.App("shop", topic_partitions=1), []
    days = app.Table("days", default=int, on_window_close=lambda _, n: fired.append(n))
    days = days.tumbling("day", zone="Pacific/Apia", grace=0)
    weeks = app.GlobalTable("weeks", default=int).tumbling("week", zone="Pacific/Apia")
    timers = app.Timers("timers", on_due=lambda *_: fired.append(weeks["a"].value() * 10))

    @app.agent(app.topic("visits", key_type=str))
    async def count(stream):
        async for event in stream.events():
            days["a"] += 1
            weeks["a"] += 1
            timers.set(str(event.timestamp), event.timestamp + 60)

    async with TopologyDriver(app, tmp_path) as driver:
        for time in ("29T12:00-10:00", "29T23:59:30-10:00", "31T12:00+14:00"):
            await driver.feed("visits", 1, key="a", timestamp=at(f"2011-12-{time}"))
        await driver.finish()
    assert fired == [10, 2, 20, 30, 1]


async def test_a_field_may_have_a_time_before_1970_or_an_absurd_one(tmp_path):
    app = onceflow.App("shop", topic_partitions=1, ignore_diagnostics=["ambiguous_time"])
    times = [at("1968-02-29T12:00Z"), 1e12, -1e15]
    months = app.Table("months", default=int).tumbling("month", zone="Europe/London")
    months = months.relative_to(lambda event: event.value)

    @app.agent(app.topic("births", key_type=str, value_type=float))
    async def count(stream):
        async for _ in stream:
            months["a"] += 1

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed_many("births", [("a", each) for each in times])
        await driver.settle()
        get_runtime(app).tasks.reopen_tables({"months"})
        found = sorted(window for _, window in driver.table("months"))
    assert found[1] == (at("1968-02-01T00:00Z"), at("1968-03-01T00:00+01:00") - 0.1)
    assert all(start <= each < end for each, (start, end) in zip(sorted(times), found, strict=True))


@pytest.mark.parametrize("kind", KINDS)
async def test_a_month_waits_for_its_last_day(kind, tmp_path):
    app, closed = billing(kind, "day", zone="America/Sao_Paulo", grace=7200), []
    months = app.Table("months", default=int, on_window_close=lambda _, sum_: closed.append(sum_))
    months = months.tumbling("month", zone="America/Sao_Paulo", grace=0)

    @app.agent(app.topic("bills", key_type=str, value_serializer="json"))
    async def add_days(stream):
        async for bill in stream:
            months["all"] += bill["sum"]

    async with TopologyDriver(app, tmp_path) as driver:
        await charge(driver, (1, "2018-11-04T12:00-02:00"), (2, "2018-11-30T23:59-02:00"))
        await charge(driver, (4, "2018-12-01T01:00-02:00"), (8, "2018-11-30T23:58-02:00"))
        await driver.finish()
    assert closed == [11, 4]


def load_rules(name):
    """Return a zone's rules under the name of Paraguay, which has kept summer time since 2025."""
    data = files("tzdata").joinpath("zoneinfo", *name.split("/")).read_bytes()
    return ZoneInfo.from_file(BytesIO(data), key="America/Asuncion")


WEST, EAST = load_rules("America/La_Paz"), load_rules("America/Asuncion")
"""In June 2025, midnight is at 04:00 UTC, as databases before 2025a have it, or at 03:00."""


async def run_in_turn(kind, tmp_path, monkeypatch, *turns, **options):
    monkeypatch.setattr(prepared_txn_resolution, "fence_transactional_id", lambda *_: None)
    log = None
    for number, (zone, records) in enumerate(turns):
        app = billing(kind, "day", zone=zone, **options)
        driver = TopologyDriver(app, tmp_path / f"{kind}-{number}")
        log = driver._log = log or driver._log
        async with driver:
            await charge(driver, *[(cents, f"2025-06-{time}Z") for cents, time in records])
            if number == len(turns) - 1:
                await driver.finish()
    found = [(datetime.fromtimestamp(start, UTC), e) for start, _, e in bills(driver)]
    return [(f"{start:%dT%H}", cents) for start, cents in found]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(
    ("turns", "expected"),
    [
        pytest.param(
            [
                (WEST, [(1, "01T12:00")]),
                (EAST, [(2, "02T03:30"), (4, "02T04:00"), (8, "03T03:30")]),
            ],
            [("01T04", 3), ("02T04", 4), ("03T03", 8)],
            id="an open day would end earlier",
        ),
        pytest.param(
            [
                (EAST, [(1, "01T12:00")]),
                (WEST, [(2, "02T03:30"), (4, "03T03:30"), (8, "03T04:00")]),
            ],
            [("01T03", 1), ("02T03", 6), ("03T04", 8)],
            id="an open day would end later",
        ),
        pytest.param(
            [(WEST, [(1, "01T12:00")]), (EAST, [(2, "02T12:00")]), (WEST, [(4, "03T03:30")])],
            [("01T04", 1), ("02T04", 2), ("03T03", 4)],
            id="the partition moves back",
        ),
    ],
)
async def test_stored_days_keep_their_bounds_and_later_ones_follow_the_new_rules(
    kind, turns, expected, tmp_path, monkeypatch
):
    assert await run_in_turn(kind, tmp_path, monkeypatch, *turns, grace=600) == expected


@pytest.mark.parametrize("kind", KINDS)
async def test_a_day_that_has_just_closed_is_not_reopened(kind, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(prepared_txn_resolution, "fence_transactional_id", lambda *_: None)
    first = TopologyDriver(billing(kind, "day", zone=EAST, grace=60), tmp_path / "first")
    async with first:
        await charge(first, (1, "2025-06-02T02:50Z"))
        await first.advance(900)
        assert len(bills(first)) == 1
    second = TopologyDriver(billing(kind, "day", zone=WEST, grace=60), tmp_path / "second")
    second._log = first._log
    async with second:
        await charge(second, (2, "2025-06-02T03:30Z"), (4, "2025-06-02T02:59Z"))
        await second.finish()
        assert bills(second) == [
            bill_of("2025-06-01T03:00Z", "2025-06-02T03:00Z", 1),
            bill_of("2025-06-02T03:00Z", "2025-06-03T04:00Z", 2),
        ]
        assert len(second.outputs("late")) == 1
    assert "window_bounds_kept" in caplog.text


async def test_windows_without_grace_keep_their_bounds_too(tmp_path, monkeypatch):
    turns = (WEST, [(1, "01T12:00")]), (EAST, [(2, "02T03:30"), (4, "03T05:00")])
    found = await run_in_turn("table", tmp_path, monkeypatch, *turns, expires=60)
    assert found == [("01T04", 3)]
    found = await run_in_turn("aggregate", tmp_path, monkeypatch, *turns)
    assert found == [("01T04", 1), ("01T04", 3), ("03T03", 4)]


async def test_queries_and_reads_find_a_window_with_kept_bounds(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(prepared_txn_resolution, "fence_transactional_id", lambda *_: None)
    start, end, log = at("2025-06-01T04:00Z"), at("2025-06-02T04:00Z"), None
    for number, zone in enumerate((WEST, EAST, EAST)):
        app = billing("aggregate", "day", zone=zone)
        days = app.Table("days", default=int).tumbling("day", zone=zone)
        users = app.SetTable("users").tumbling("day", zone=zone)

        @app.agent(app.topic("charges", key_type=str, value_serializer="json"))
        async def count(stream, days=days, users=users, number=number):
            async for event in stream.events():
                days[event.key] += 1
                users[event.key].add(number)
                if number == 1:  # as if a rescale had brought this entry
                    days.table["b", (start - 3600, end - 3600.1)] = 1

        driver = TopologyDriver(app, tmp_path / str(number))
        log = driver._log = log or driver._log
        async with driver:
            await charge(driver, (1, "2025-06-02T03:30Z"))
            assert ("window_bounds_conflict" in caplog.text) == (number == 2)
            if number == 1:
                [sums] = get_runtime(app).state_registry.aggregates
                assert (await days.lookup("a", window=end - 1)).value == 2
                assert (await sums.lookup("a", window=start + 1)).value == {"sum": 2}
                assert days.relative_to(end - 1)["a"].value() == 2
                assert set(users.relative_to(end - 1)["a"].value()) == {0, 1}


def test_a_rescale_keeps_the_boundaries_of_all_partitions():
    old = [_PartitionSummary({GRACE_KEY: row}) for row in (b"[5,70,[60]]", b"[5,50,[20,90]]")]
    assert _merge_metadata_rows(old) == {GRACE_KEY: b"[5,50,[20,60,90]]"}
    assert _merge_metadata_rows([*old, _PartitionSummary({})]) == {
        GRACE_KEY: b"[5,null,[20,60,90]]"
    }


@pytest.mark.usefixtures("accepted_changes")
async def test_an_aggregate_rejects_the_state_of_another_zone(tmp_path, monkeypatch):
    turns = ("Asia/Tokyo", [(1, "01T12:00")]), ("Asia/Seoul", [])
    with pytest.raises(WorkerFailed, match="it has windows of 1 day in Asia/Tokyo"):
        await run_in_turn("aggregate", tmp_path, monkeypatch, *turns, grace=0)


@pytest.mark.parametrize("kind", KINDS)
def test_a_deployment_notices_each_change_of_the_windows(kind):
    declared = {
        "86400 s": {"size": 86_400},
        "86400 s, offset 60 s": {"size": 86_400, "offset": 60},
        "1 day in UTC": {"size": "day"},
        "1 week in UTC": {"size": "week"},
        "1 day in Asia/Tokyo": {"size": "day", "zone": ZoneInfo("Asia/Tokyo")},
        "1 day in UTC, offset -60 s": {"size": "day", "offset": timedelta(minutes=-1)},
    }
    definitions = []
    for text, windows in declared.items():
        runtime = get_runtime(billing(kind, grace=5, **windows))
        shown = _format_windows(describe_topology(runtime).tables[0])
        assert shown == f"{text}, kept 5 s past the end"
        definitions.append(build_table_definitions(runtime.context, runtime.state_registry)["sums"])
    for one in definitions:
        assert [each for each in definitions if not one.describe_difference(each)] == [one]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(
    ("windows", "why"),
    [
        ({"size": "day", "zone": "Europe/Berln"}, "Unknown zone='Europe/Berln'"),
        ({"size": "day", "zone": "Europe"}, "Unknown zone"),
        ({"size": "day", "zone": ""}, "Unknown zone"),
        ({"size": "day", "zone": timezone(timedelta(hours=2))}, "has no IANA name"),
        ({"size": "days"}, "one of 'day', 'week', 'month', 'year'"),
        ({"size": "week", "step": "day"}, "cannot hop"),
        ({"size": "week", "step": "day", "zone": "UTC"}, "cannot hop"),
        ({"size": "day", "step": 3600}, "cannot hop"),
        ({"size": "hour", "zone": "Asia/Kolkata"}, "offset="),
        ({"size": 86_400, "zone": "Europe/Berlin"}, "only to calendar windows"),
        ({"size": "month", "offset": timedelta(days=28)}, "fits into every month"),
        ({"size": "day", "offset": 0.5}, "whole seconds"),
        ({"size": "day", "offset": "06:00"}, "not a valid duration"),
        ({"size": 60, "offset": float("nan")}, "not a valid duration"),
    ],
)
def test_a_wrong_declaration_is_explained(kind, windows, why):
    with pytest.raises(ConfigError, match=f"sums: .*{why}"):
        billing(kind, **windows)


@pytest.mark.parametrize("method", ["sliding", "session"])
def test_only_tumbling_windows_take_a_calendar_unit(method):
    with pytest.raises(ConfigError, match="Only the size of tumbling windows"):
        getattr(onceflow.App("shop").Table("sums"), method)("day", merge=max)


def test_only_utc_works_without_a_time_zone_database(monkeypatch):
    monkeypatch.setitem(sys.modules, "tzdata.zoneinfo.Africa", None)
    before = zoneinfo.TZPATH
    zoneinfo.reset_tzpath([])
    ZoneInfo.clear_cache(only_keys=["Africa/Lome"])
    try:
        billing("table", "day", zone="UTC")
        with pytest.raises(ConfigError, match="upgrade the tzdata package"):
            billing("table", "day", zone="Africa/Lome")
    finally:
        zoneinfo.reset_tzpath(before)
