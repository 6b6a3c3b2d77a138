"""No zone or unit is guessed where it changes a result, and other programs keep working."""

from __future__ import annotations

import json
import time
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest

import onceflow
from onceflow.decisions.event_time.time_guesses import GuessTally, GuessVerdict
from onceflow.testing import TopologyDriver, WorkerFailed

ZONE = ZoneInfo("America/New_York")
LOCAL = ["2026-02-02 00:30:00", "2026-02-02 15:00:00", "2026-02-03 01:10:00"]
ZONED = [f"{each}-05:00" for each in LOCAL]
SECONDS = [int(datetime.fromisoformat(each).timestamp()) for each in ZONED]
DAYS = {"2026-02-02": 2, "2026-02-03": 1}


def declare(app, name="sales", **options):
    return app.topic(name, key_type=str, value_serializer="json", **options)


def create_shop(**options):
    app = onceflow.App("shop", topic_partitions=1, ignore_diagnostics=options.pop("ignored", []))
    return app, declare(app, **{"time": "at"} | options)


def count(app, topic, table, name="count"):
    @app.agent(topic, name=name)
    async def add(stream):
        async for shop, _ in stream.items():  # noqa: PERF102 - not a dict
            table[shop] += 1


async def drain(stream):
    async for _ in stream:
        pass


def table(app, **options):
    return app.Table("t", default=int, **options)


def days(app, sales):
    count(app, sales, table(app).tumbling("day", zone=ZONE, expires=10**7))


def minutes(app, sales):
    count(app, sales, table(app).tumbling(60, expires=10**7))


def aggregate(app, sales, **options):
    windows = onceflow.Windows(size="day", expires=10**7, **options)
    counts = app.windowed_aggregate("t", windows, output=onceflow.Output(declare(app, "out")))

    @app.agent(sales)
    async def add(stream):
        async for batch in stream.batches():
            counts.update(batch)


def regrouped(app, sales):
    counts = table(app).tumbling("week", grace=60)

    @app.agent(sales)
    async def add(stream):
        async for _ in stream.group_by(lambda _: "all", name="all"):
            counts["all"] += 1


def sent_on(app, sales):
    copies = declare(app, "copies")
    days(app, copies)

    @app.agent(sales)
    async def copy(stream):
        async for shop, sale in stream.items():
            await copies.send(key=shop, value=sale)


def timers(app, sales, read=lambda event: event.timestamp + 60, **options):
    due = app.Timers("t", on_due=lambda *_: None, **options)

    @app.agent(sales)
    async def remind(stream):
        async for event in stream.events():
            due.set(event.key, read(event))


def joined(app, sales, **options):
    app.agent(app.join(sales, declare(app, "payments", **options), within=(0, 60), grace=10))(drain)


def shared(app, sales):
    counts = table(app)
    count(app, sales, counts)
    count(app, declare(app, "payments"), counts, "pay")


def deduplicated_minutes(app, sales):
    counts = app.Table("counts", default=int).tumbling(60, grace=60)

    @app.agent(sales)
    async def add(stream):
        async for _ in stream.deduplicate(within=60).group_by(lambda _: "all", name="all"):
            counts["all"] += 1


NEED_A_ZONE = {
    "days": days,
    "months in UTC": lambda app, sales: count(app, sales, table(app).tumbling("month", grace=0)),
    "offset": lambda app, sales: count(app, sales, table(app).tumbling(3600, offset=1800, grace=0)),
    "aggregate": aggregate,
    "behind group_by": regrouped,
    "behind send": sent_on,
    "timers": timers,
    "wall-clock timers": lambda app, sales: timers(app, sales, clock="wall"),
    "ttl": lambda app, sales: count(app, sales, table(app, ttl=60)),
    "join with Kafka timestamps": joined,
    "join with another field": lambda app, sales: joined(app, sales, time="paid"),
    "shared table": shared,
}
NEED_NONE = {
    "minutes": minutes,
    "deduplicated and regrouped minutes": deduplicated_minutes,
    "no table": lambda app, sales: app.agent(sales)(drain),
    "plain table": lambda app, sales: count(app, sales, table(app)),
    "wall-clock ttl": lambda app, sales: count(app, sales, table(app, ttl=60, ttl_clock="wall")),
    "days of another topic": lambda app, sales: (
        app.agent(sales)(drain),
        days(app, declare(app, "payments")),
    ),
}


async def feed(driver, *batches):
    for batch in batches:
        await driver.feed_many("sales", [("north", {"at": each}) for each in batch])
        await driver.settle()


async def run(app, directory, *batches):
    """Return the counts by local day, and the times of the dead-lettered records."""
    async with TopologyDriver(app, directory) as driver:
        await feed(driver, *batches)
        counts = {}
        for key, value in driver.table("t").items() if "t" in app.tables else ():
            if isinstance(key, tuple):
                day = str(datetime.fromtimestamp(key[1][0], ZONE).date())
                counts[day] = counts.get(day, 0) + value
        return counts, [json.loads(each.value)["at"] for each in driver.outputs("shop-dead-letter")]


@pytest.mark.parametrize("build", NEED_A_ZONE.values(), ids=NEED_A_ZONE)
async def test_local_times_are_refused_before_any_commit(build, tmp_path):
    app, sales = create_shop()
    build(app, sales)
    async with TopologyDriver(app, tmp_path) as driver:
        before = len(driver.arrived())
        with pytest.raises(WorkerFailed, match=r"sales has times .*2026-02-02 00:30.*time_zone="):
            await feed(driver, LOCAL[:1])
        assert [topic for topic, _ in driver.arrived(before)] == ["sales"]


@pytest.mark.parametrize(("times", "zone"), [(LOCAL, ZONE.key), (ZONED, None), (SECONDS, None)])
@pytest.mark.parametrize("build", NEED_A_ZONE.values(), ids=NEED_A_ZONE)
async def test_times_with_a_known_zone_are_accepted(build, times, zone, tmp_path):
    app, sales = create_shop(time_zone=zone)
    build(app, sales)
    counts, failed = await run(app, tmp_path, times)
    assert failed == []
    assert counts == DAYS or build not in {days, sent_on}


@pytest.mark.parametrize("build", NEED_NONE.values(), ids=NEED_NONE)
async def test_local_times_are_accepted_where_no_result_depends_on_the_zone(build, tmp_path):
    app, sales = create_shop()
    build(app, sales)
    counts, failed = await run(app, tmp_path, LOCAL[:1], LOCAL[1:])
    assert (sum(counts.values()), failed) == (3 * (build is minutes), [])


async def test_the_topics_of_a_pattern_share_their_zone(tmp_path):
    app = onceflow.App("shop", topic_partitions=1)
    minutes(app, app.topic(pattern="^sales.*", key_type=str, value_serializer="json", time="at"))
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("sales-west", {"at": LOCAL[0]}, key="west")
        await feed(driver, LOCAL)
        assert sum(driver.table("t").values()) == 4


async def test_a_table_that_only_a_record_reveals_is_refused_too(tmp_path):
    app, sales = create_shop()
    counts = table(app).tumbling("day", zone=ZONE, expires=10**7)

    @app.agent(sales, uses=[])
    async def add(stream):
        async for _ in stream:
            counts["north"] += 1

    with pytest.raises(WorkerFailed, match="ambiguous_time:sales"):
        await run(app, tmp_path, LOCAL)


@pytest.mark.parametrize("at", [20260131, "2026-01-31", "20260131150000"])
async def test_dates_and_digits_are_local_times(at, tmp_path):
    app, sales = create_shop()
    days(app, sales)
    with pytest.raises(WorkerFailed, match="2026-01-31"):
        await run(app, tmp_path, [at, at])


@pytest.mark.parametrize("build", [days, minutes])
@pytest.mark.parametrize(
    "batches", [([LOCAL[0], *ZONED],), (ZONED[:1], LOCAL[:1], ZONED[1:])], ids=["first", "alone"]
)
async def test_a_stray_local_time_is_dead_lettered(build, batches, tmp_path):
    app, sales = create_shop()
    build(app, sales)
    assert await run(app, tmp_path, *batches) == (DAYS, LOCAL[:1])


async def test_a_stray_offset_among_harmless_local_times_is_dead_lettered(tmp_path):
    app, sales = create_shop()
    minutes(app, sales)
    counts, failed = await run(app, tmp_path, LOCAL, ZONED[:1], LOCAL)
    assert (sum(counts.values()), failed) == (6, ZONED[:1])


async def test_a_producer_that_begins_to_write_offsets_is_noticed(tmp_path):
    app, sales = create_shop()
    minutes(app, sales)
    with pytest.raises(WorkerFailed, match="with and without a UTC offset"):
        await run(app, tmp_path, LOCAL, ZONED * 2)


@pytest.mark.parametrize("hours", [-5, 0, 5.5])
async def test_live_local_times_are_refused_unless_they_are_in_utc(hours, tmp_path):
    app, sales = create_shop()
    minutes(app, sales)
    now = datetime.fromtimestamp(time.time(), UTC).replace(tzinfo=None)
    times = [str(now + timedelta(hours=hours))] * 2
    if hours:
        with pytest.raises(WorkerFailed, match=f"{abs(hours)} h .* their Kafka timestamps"):
            await run(app, tmp_path, times)
    else:
        assert (await run(app, tmp_path, times))[1] == []


async def test_an_ignored_diagnostic_means_utc(tmp_path):
    app, sales = create_shop(ignored=["ambiguous_time:sales"])
    days(app, sales)
    assert await run(app, tmp_path, LOCAL) == ({"2026-02-01": 1, "2026-02-02": 2}, [])


def days_by_field(app, sales):
    counts = table(app).tumbling("day", zone=ZONE, expires=10**7)
    count(app, sales, counts.relative_to(lambda event: event.value["at"]))


def timers_by_field(app, sales):
    timers(app, sales, lambda event: event.value["at"])


def aggregate_by_field(app, sales):
    aggregate(app, sales, timestamp="at")


GUESSES = [
    *((days_by_field, each, SECONDS) for each in (LOCAL[0], 5, 20260131, SECONDS[0] * 1000)),
    (timers_by_field, LOCAL[0], ZONED),
    *((aggregate_by_field, e, [at * 1000 for at in SECONDS]) for e in (20260131, SECONDS[0])),
]


@pytest.mark.parametrize(("build", "guess", "good"), GUESSES)
async def test_a_time_that_the_program_reads_itself_is_not_guessed(build, guess, good, tmp_path):
    app, sales = create_shop(time=None)
    build(app, sales)
    with pytest.raises(WorkerFailed, match=f"t got the time {guess}, whose (zone|unit)"):
        await run(app, tmp_path / "all", [guess] * 2)
    app, sales = create_shop(time=None)
    build(app, sales)
    counts, failed = await run(app, tmp_path / "stray", [good[0], guess, *good[1:]])
    assert (counts, failed) == (DAYS if build is days_by_field else {}, [guess])


async def test_a_small_number_beside_real_times_fails(tmp_path):
    app, sales = create_shop(time=None)
    count(app, sales, table(app).tumbling(60).relative_to(lambda event: event.value["at"]))
    assert await run(app, tmp_path, [*SECONDS, 5]) == (DAYS, [5])


async def test_a_query_needs_the_zone_of_its_window(tmp_path):
    app, sales = create_shop()
    counts = table(app).tumbling("day", zone=ZONE, expires=10**7)
    count(app, sales, counts)
    midnight = datetime.fromisoformat("2026-02-02")
    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, ZONED)
        with pytest.raises(ValueError, match="has no time zone"):
            await counts.lookup("north", window=midnight)
        assert (await counts.lookup("north", window=midnight.replace(tzinfo=ZONE))).value == 2


def test_after_a_restart_one_local_time_fails_and_a_second_one_is_refused():
    tally, verdicts = GuessTally(), []
    for offset in (70, 70, 71):  # An abort repeats the first record.
        tally.add("sales-0", [offset], is_guessed=True)
        verdicts.append(tally.judge(changes_result=True))
    assert verdicts == [GuessVerdict.FAIL_GUESSED] * 2 + [GuessVerdict.REFUSE]
