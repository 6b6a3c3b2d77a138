"""Programs that continue with state stored by an earlier program with different definitions."""

from __future__ import annotations

import json
import operator

import pytest

import onceflow
from harness.driver.intents import CHANGED_STATE, CHOSEN_PARTITIONS
from onceflow.testing import TopologyDriver, WorkerFailed

pytestmark = pytest.mark.usefixtures("accepted_changes")


async def tell(key, count):
    """Send the result of a window."""
    topic = onceflow_topics["told"]
    await topic.send(key=key[0], value=count)


onceflow_topics = {}


def add_to(windowed):
    """Return an agent that counts into a windowed table."""

    async def count(stream):
        async for key in stream:
            windowed[key] += 1

    return count


def fixed(app, grace):
    """Count in windows of a minute."""
    table = app.Table("counts", default=int, on_window_close=tell, late="late")
    return add_to(table.tumbling(60, grace=grace))


def sessions(app, grace):
    """Count in sessions."""
    table = app.Table("counts", default=int, on_window_close=tell, late="late")
    return add_to(table.session(5, merge=operator.add, grace=grace))


def columns(app, grace):
    """Count in columns."""
    return by_columns(app, onceflow.Windows(60, grace=grace, late="late"))


def columns_of_sessions(app, grace):
    """Count sessions in columns."""
    return by_columns(app, onceflow.Sessions(5, grace=grace, late="late"))


def by_columns(app, windows, emit="final"):
    """Return an agent that counts into a columnar aggregate."""
    output = onceflow.Output(onceflow_topics["told"], emit=emit)
    counts = app.windowed_aggregate("counts", windows, output=output)

    async def count(stream):
        async for batch in stream.batches():
            counts.update(batch)

    return count


def timers(app, grace):
    """Set a timer per record."""
    waiting = app.Timers("counts", on_due=print, grace=grace)

    async def wait(stream):
        async for event in stream.events():
            waiting.set(event.key, event.timestamp)

    return wait


def plain(app, _):
    """Count without windows."""
    return add_to(app.Table("counts", default=int))


def open_windows(app, _):
    """Count in windows that nobody closes."""
    return add_to(app.Table("counts", default=int).tumbling(60))


def expiring(app, _):
    """Count in windows that are only kept for a while, beside others that close for good."""
    app.Table("others", default=int).tumbling(60, grace=0)
    return add_to(app.Table("counts", default=int).tumbling(60, expires=60))


def expiring_columns(app, _):
    """Do the same in columns."""
    app.Table("others", default=int).tumbling(60, grace=0)
    return by_columns(app, onceflow.Windows(60, expires=60), emit="changes")


def sliding(app, grace):
    """Count in windows that end at each record."""
    table = app.Table("counts", default=int)
    return add_to(table.sliding(60, merge=operator.add, grace=grace))


def sets(app, _):
    """Keep what has come."""
    table = app.SetTable("counts")

    async def keep(stream):
        async for key in stream:
            table[key].add(key)

    return keep


async def echo(stream):
    """Yield what comes."""
    async for value in stream:
        yield value


async def live(directory, log, declare, grace, *times, tick=None, topic="records"):
    """Be a program for a while; return what the next one goes on with.

    A ``tick`` is the time of a record that changes nothing in the table, which is written for those
    of ``topic``.
    """
    app = onceflow.App("changed", topic_partitions=1)
    onceflow_topics["told"] = app.topic("told", key_type=str, value_serializer="json")
    records = app.topic(topic, key_type=str, value_serializer="json")
    app.agent(records, name="count")(declare(app, grace))
    if tick is not None:
        app.agent("ticks", name="pass_on", sink=[app.topic("ticked")])(echo)
    driver = TopologyDriver(app, directory)
    driver._log = log or driver._log
    async with driver:
        for at in times:
            await driver.feed(topic, "a", key="a", timestamp=at)
            await driver.settle()
        if tick is not None:
            await driver.advance(10)  # the other topic holds nobody back
            await driver.feed("ticks", b"", timestamp=tick)
            await driver.settle()
        return driver._log, len(driver.outputs("told")), late(driver)


def late(driver):
    """Return the times of late records."""
    return [int(each.timestamp) for each in driver.outputs("late")]


@pytest.mark.parametrize("declare", [fixed, sessions, columns, columns_of_sessions])
async def test_a_longer_grace_reopens_no_window(tmp_path, declare):
    log, told, _ = await live(tmp_path, None, declare, 0, 1000.0, 2000.0)
    assert told == 1
    log, told, missed = await live(tmp_path, log, declare, 1500, 1001.0, 1997.0)
    assert (told, missed) == (1, [1001])
    # Until the longer grace has passed; what it leaves open counts.
    log, told, missed = await live(tmp_path, log, declare, 1500, 1002.0, 2510.0, 1003.0)
    assert (told, missed) == (1, [1001, 1002, 1003])
    _, told, missed = await live(tmp_path, log, declare, 0, 9000.0)
    assert (told, missed) == (3, [1001, 1002, 1003])


@pytest.mark.parametrize("declare", [fixed, sessions, columns, columns_of_sessions])
async def test_a_longer_grace_reopens_no_window_that_was_never_stored(tmp_path, declare):
    """The window opens and closes in one transaction, which changes no entry."""
    app = onceflow.App("changed", topic_partitions=1)
    onceflow_topics["told"] = app.topic("told", key_type=str, value_serializer="json")
    records = app.topic("records", key_type=str, value_serializer="json", select=is_a)
    app.agent(records, name="count")(declare(app, 0))
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("records", "a", key="a", timestamp=1000.0)
        await driver.feed("records", "b", key="b", timestamp=2000.0)
        await driver.settle()
    _, told, missed = await live(tmp_path, driver._log, declare, 1500, 1000.0, 9000.0)
    assert (told, missed) == (1, [1000])


def is_a(key, _headers):
    return key == b"a"


@pytest.mark.parametrize("declare", [fixed, sessions, columns, columns_of_sessions])
async def test_a_program_that_reads_another_topic_reopens_no_window(tmp_path, declare):
    """It has no watermark until it has read a record."""
    log, told, _ = await live(tmp_path, None, declare, 0, 1000.0, 2000.0)
    assert told == 1
    log, told, missed = await live(tmp_path, log, declare, 0, 1001.0, 2001.0, topic="others")
    assert (told, missed) == (1, [1001])
    _, told, missed = await live(tmp_path, log, declare, 10, 1002.0, 3000.0, topic="records-v2")
    assert (told, missed) == (2, [1001, 1002])


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (timers, sessions),
        (sessions, timers),
        (timers, plain),
        (plain, open_windows),
        (plain, columns),
        (open_windows, plain),
        (open_windows, columns),
        (sliding, fixed),
        (sets, plain),
        (columns, plain),
        (columns_of_sessions, plain),
        (columns, open_windows),
    ],
)
async def test_tables_do_not_read_rows_of_another_kind(tmp_path, first, second):
    log, *_ = await live(tmp_path, None, first, 10, 1000.0)
    with pytest.raises(WorkerFailed, match="incompatible stored state") as refused:
        await live(tmp_path, log, second, 10)
    assert refused.value.exit_code == 2
    await live(tmp_path, log, first, 10, 1001.0)


async def test_any_bytes_may_be_keys_of_a_plain_table(tmp_path):
    """Also those that rows of other tables have."""
    keys, log = [b"\xff" * 8, b"\0" * 8, bytes(range(32)), b"\xc0" * 20, b"session"], None
    for _ in range(2):
        app = onceflow.App("changed", topic_partitions=1)
        names = {f"seen-{key.hex()}": key for key in keys}
        tables = [app.Table(name, key_type=bytes, value_type=bytes) for name in names]

        @app.agent(app.topic("records", value_serializer="raw"))
        async def keep(stream, tables=tables, names=names):
            async for value in stream:
                for table in tables:
                    table[names[table.name]] = value

        driver = TopologyDriver(app, tmp_path)
        driver._log = log = log or driver._log
        async with driver:
            await driver.feed("records", b"")
            await driver.settle()
            assert {name: driver.table(name) for name in names} == {
                name: {key: b""} for name, key in names.items()
            }


async def test_restored_rows_of_another_kind_are_rejected(tmp_path):
    log, *_ = await live(tmp_path / "lost", None, plain, 0, 1000.0)
    with pytest.raises(WorkerFailed, match=r"give (it|the set table) a new name") as refused:
        await live(tmp_path, log, open_windows, 0)
    assert refused.value.exit_code == 2


@pytest.mark.parametrize(
    ("first", "second"), [(plain, open_windows), (open_windows, plain), (open_windows, columns)]
)
async def test_a_table_whose_kind_changed_before_the_check_existed_keeps_working(
    tmp_path, monkeypatch, first, second
):
    log, *_ = await live(tmp_path, None, first, 10, 1000.0)
    with monkeypatch.context() as unchecked:
        unchecked.setattr(
            "onceflow.engine.stores.table_base.is_written_by_other_table_kind", lambda *_: False
        )
        unchecked.setattr(
            onceflow.WindowedAggregate, "_check_stored_state_is_compatible", lambda *_, **_kw: None
        )
        await live(tmp_path, log, second, 10, 1001.0)
    await live(tmp_path, log, second, 10, 1002.0, 1100.0)


async def test_a_stored_sum_is_not_taken_for_a_minimum(tmp_path):
    log = None
    for aggregates, refusal in (("sum", None), ("min", "it has count,sum"), ("mean", None)):
        app = onceflow.App("changed", topic_partitions=1)
        told = app.topic("told", value_serializer="json")
        sales = app.windowed_aggregate(
            "sales", 60, value="n", aggregates=(aggregates,), output=told
        )

        @app.agent(app.topic("records", value_serializer="json"))
        async def add(stream, sales=sales):
            async for batch in stream.batches():
                sales.update(batch)

        driver = TopologyDriver(app, tmp_path)
        driver._log = log = log or driver._log
        if refusal is not None:
            with pytest.raises(WorkerFailed, match=refusal):
                await driver.__aenter__()
            continue
        async with driver:
            await driver.feed("records", {"n": 7}, key="a", timestamp=1000.0)
            await driver.settle()
            last = json.loads(driver.outputs("told")[-1].value)
    assert last["mean"] == 7.0


@pytest.mark.parametrize(
    ("before", "after"), [((10, 10), (60, 60)), ((60, 10), (60, 60)), ((60, 20), (60, 15))]
)
async def test_stored_windows_with_another_step_close_with_their_current_values(
    tmp_path, before, after
):
    def windows(steps):
        def declare(app, grace):
            return add_to(app.Table("counts", default=int).hopping(*steps, grace=grace))

        return declare

    log, *_ = await live(tmp_path, None, windows(before), 5, 1000.0, 1011.0)
    log, *_ = await live(tmp_path, log, windows(after), 5, 1012.0, 1032.0, 1200.0, 9000.0)
    stored = {each.key: each.value for each in log.records("changed-counts-changelog")}
    kept = [json.loads(key) for key, row in stored.items() if row is not None]
    assert min(start for key, (start, _) in kept if key is not None) > 8900


async def test_a_stored_window_is_not_taken_for_a_longer_one(tmp_path):
    log, told = None, []
    for windows, is_refused in (
        (onceflow.Windows(10, expires=60), False),
        (onceflow.Windows(60, expires=60), True),
        (onceflow.Windows(10, 5, expires=60), False),
    ):
        app = onceflow.App("changed", topic_partitions=1)
        counts = app.windowed_aggregate("counts", windows, output=app.topic("told"))

        @app.agent(app.topic("records", value_serializer="json"))
        async def add(stream, counts=counts):
            async for batch in stream.batches():
                counts.update(batch)

        driver = TopologyDriver(app, tmp_path)
        driver._log = log = log or driver._log
        if is_refused:
            with pytest.raises(
                WorkerFailed, match=r"windows of 10000 ms, but this version .* needs"
            ):
                await driver.__aenter__()
            continue
        async with driver:
            await driver.feed("records", 0, key="a", timestamp=1000.0)
            await driver.settle()
            told.append({each.key: json.loads(each.value)["n"] for each in driver.outputs("told")})
    assert told == [{b"a@1000000": 1}, {b"a@1000000": 2, b"a@995000": 1}]


async def test_the_stored_grace_entry_is_not_read_as_a_window(tmp_path):
    """Not for a program without grace either."""
    log, *_ = await live(tmp_path, None, fixed, 1000, 1000.0)
    app = onceflow.App("changed", topic_partitions=1)
    told = []
    counts = app.Table("counts", default=int, on_window_close=lambda key, _: told.append(key[0]))
    windowed = counts.tumbling(60, expires=60)
    app.agent(app.topic("records", key_type=str, value_serializer="json"))(add_to(windowed))
    driver = TopologyDriver(app, tmp_path)
    driver._log = log
    async with driver:
        assert driver.table("counts") == {("a", (960.0, 1019.9)): 1}
        await driver.feed("records", "b", key="b", timestamp=1019.0)
        await driver.settle()
        assert told == []
        assert [json.loads(each.value) for each in driver.outputs("told")] == []


@pytest.mark.parametrize("declare", [plain, open_windows, sessions, timers])
@pytest.mark.parametrize(
    ("former", "present", "is_told"),
    [(None, str, True), (str, bytes, True), (str, str, False)],
)
async def test_keys_of_another_type_are_reported(
    tmp_path, caplog, declare, former, present, is_told
):
    log = None
    for key_type in (former, present, present):
        ignored = [*CHOSEN_PARTITIONS, *CHANGED_STATE]
        ignored.append("key_format_mismatch")  # A lookup that misses is refused.
        app = onceflow.App("changed", topic_partitions=2, ignore_diagnostics=ignored)
        onceflow_topics["told"] = app.topic("told")
        count = declare(app, 10)
        serializer, value = ("json", "a") if key_type is str else ("raw", b"a")
        records = app.topic("records", key_type=key_type, value_serializer=serializer)
        app.agent(records, name="count")(count)
        driver = TopologyDriver(app, tmp_path)
        driver._log = log = log or driver._log
        async with driver:
            for number in (0, 1):
                await driver.feed("records", value, key=b"a", partition=number, timestamp=1000.0)
            await driver.settle()
    assert caplog.text.count("table_keys_changed") == is_told


async def test_buffered_join_records_do_not_change_sides(tmp_path):
    log, sides = None, ("orders", "payments")
    for sent, given in (("orders", sides), (None, sides[::-1]), ("payments", sides)):
        app = onceflow.App("joined", topic_partitions=1)
        pairs = app.topic("pairs", key_type=str, value_serializer="json")
        topics = [app.topic(each, key_type=str, value_serializer="json") for each in given]

        @app.agent(app.join(*topics, within=(-9, 9), name="paid"))
        async def match(stream, pairs=pairs):
            async for key, pair in stream.items():
                await pairs.send(key=key, value=pair)

        driver = TopologyDriver(app, tmp_path)
        driver._log = log = log or driver._log
        if sent is None:
            with pytest.raises(WorkerFailed, match="records of orders on the left side"):
                await driver.__aenter__()
            continue
        async with driver:
            await driver.feed(sent, sent, key="a", timestamp=1000.0)
            await driver.settle()
            found = [json.loads(each.value) for each in driver.outputs("pairs")]
    assert found == [["orders", "payments"]]


async def test_a_longer_join_grace_emits_no_unmatched_record_whose_matches_have_expired(tmp_path):
    log = None
    for grace, records in (
        (0, [("payments", 1000.5), ("orders", 1000.0), ("orders", 2000.0), ("payments", 2000.0)]),
        (1500, [("orders", 1000.2), ("orders", 5000.0), ("payments", 5000.0)]),
    ):
        app = onceflow.App("joined", topic_partitions=1)
        orders, payments, pairs = (
            app.topic(name, key_type=str, value_serializer="json")
            for name in ("orders", "payments", "pairs")
        )
        joined = app.join(orders, payments, within=(0, 1), how="left", grace=grace, late="late")

        @app.agent(joined)
        async def match(stream, pairs=pairs):
            async for key, (order, payment) in stream.items():
                await pairs.send(key=key, value=[order, payment])

        driver = TopologyDriver(app, tmp_path)
        driver._log = log or driver._log
        async with driver:
            log = driver._log
            for topic, at in records:
                await driver.feed(topic, at, key="a", timestamp=at)
                await driver.settle()
            await driver.settle()
            found = [json.loads(each.value) for each in driver.outputs("pairs")]
            missed = late(driver)
    assert sorted(found) == [[1000.0, 1000.5], [2000.0, 2000.0], [5000.0, 5000.0]]
    assert missed == [1000]


@pytest.mark.parametrize("declare", [fixed, sessions, columns, columns_of_sessions])
async def test_a_longer_grace_counts_from_its_first_commit_on(tmp_path, declare):
    """Although the program with it wrote nothing into the table."""
    log, *_ = await live(tmp_path, None, declare, 0, 1000.0, 1980.0, tick=2000.0)
    log, *_ = await live(tmp_path, log, declare, 5000, tick=3000.0)
    _, _, missed = await live(tmp_path, log, declare, 5000, 2500.0, 1900.0)
    assert missed == [1900]


@pytest.mark.parametrize(("closing", "keeping"), [(fixed, expiring), (columns, expiring_columns)])
async def test_windows_stay_closed_between_grace_and_expires(tmp_path, closing, keeping):
    log, *_ = await live(tmp_path, None, closing, 0, 1000.0, 2000.0)
    log, *_ = await live(tmp_path, log, keeping, None, 2500.0, 3000.0)
    _, _, missed = await live(tmp_path, log, closing, 1500, 2950.0, 2501.0, 1001.0)
    assert missed == [2501, 1001]


@pytest.mark.parametrize(
    ("own", "other", "within"),
    [("left", "right", 10), ("left", "right", 5000), ("right", "left", 30)],
)
async def test_waiting_records_of_an_outer_join_get_a_widened_interval(
    tmp_path, caplog, own, other, within
):
    def tick(at):
        return [(own, None, at), (other, None, at)]

    log, end = None, 1000 + within
    for reach, records in (
        (10, [(own, "paired", 1000), *[(own, "alone", 1000)] * 70]),  # more than a row holds
        (within, tick(end - 1)),
        (within, [(other, "paired", end), *tick(end + 1)]),
    ):
        app = onceflow.App("joined", topic_partitions=1)
        left, right, out = (
            app.topic(name, key_type=str, value_serializer="json")
            for name in ("left", "right", "out")
        )

        @app.agent(app.join(left, right, within=(-reach, reach), how="outer", grace=0))
        async def match(stream, out=out):
            async for event in stream.events():
                await out.send(value=[*filter(None, event.value), int(event.timestamp)])

        driver = TopologyDriver(app, tmp_path)
        driver._log = log = log or driver._log
        async with driver:
            for topic, key, at in records:
                await driver.feed(topic, key, key=key, timestamp=at)
            await driver.settle()
            found = [json.loads(each.value) for each in driver.outputs("out")]
    assert sorted(found, key=str) == [*[["alone", end]] * 70, ["paired", "paired", end]]
    assert [each.message for each in caplog.records if each.levelname == "WARNING"] == []
