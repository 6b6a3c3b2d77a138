"""An entry or result that is too large for Kafka fails alone, with an error that describes it."""

import asyncio
import json
import operator
import random
import re

import pytest

import onceflow
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.stores.cache_entry import TableCacheEntry
from onceflow.errors import ProcessingError
from onceflow.testing import TopologyDriver, WorkerFailed

START_S = 1_700_000_040
LIMIT = 1_000_000


def create_app(**options):
    app = onceflow.App("shop", topic_partitions=1, retry_backoff_ms=1, **options)
    return app, json_topic(app, "in")


def json_topic(app, name, **options):
    return app.topic(name, key_type=str, value_serializer="json", **options)


def noise(characters):
    return random.Random(1).randbytes(characters // 2).hex()


def read_letters(driver):
    return [(each, dict(each.headers)) for each in driver.outputs("shop-dead-letter")]


def assert_describes(error, subject, key="hot", limit=LIMIT):
    assert subject in error
    assert key in error
    assert int(re.search(r"it has (\d+) bytes", error)[1]) > limit
    assert f"the limit is {limit} bytes" in error


def assert_only_failure(driver, offset, subject, **expected):
    [(_, headers)] = read_letters(driver)
    assert int(headers["onceflow-offset"]) == offset
    assert_describes(headers["onceflow-error"].decode(), subject, **expected)


def count_aborts(app):
    aborts, sender = [], get_runtime(app).sender
    on_abort = sender.on_abort
    sender.on_abort = lambda ended: (aborts.append(ended), on_abort(ended))
    return aborts


TABLES = {
    "plain": lambda app: app.Table("t", default=str),
    "ttl": lambda app: app.Table("t", default=str, ttl=3600),
    "global": lambda app: app.GlobalTable("t", default=str),
    "tumbling": lambda app: app.Table("t", default=str).tumbling(60, expires=600),
    "hopping": lambda app: app.Table("t", default=str).hopping(60, 30, grace=600),
    "sliding": lambda app: app.Table("t", default=str).sliding(60, merge=operator.add),
    "session": lambda app: app.Table("t", default=str).session(60, merge=operator.add),
}


@pytest.mark.parametrize("is_committing_each", [False, True])
@pytest.mark.parametrize("kind", TABLES)
async def test_only_the_record_that_overfills_an_entry_fails(tmp_path, kind, is_committing_each):
    app, source = create_app()
    table, out = TABLES[kind](app), json_topic(app, "out")

    @app.agent(source)
    async def collect(stream):
        async for key, size in stream.items():
            table[key] += "x" * size
            found = table[key]
            await out.send(key=key, value=len(found if isinstance(found, str) else found.value()))

    async with TopologyDriver(app, tmp_path, size_limits="enforce") as driver:
        aborts = count_aborts(app)
        records = [("hot", 600_000), ("hot", 600_000), ("cold", 1), ("hot", 5)]
        for second, (key, size) in enumerate(records):
            await driver.feed(source, size, key=key, timestamp=START_S + second)
            if is_committing_each:
                await driver.settle()
        await driver.settle()
        assert [json.loads(each.value) for each in driver.outputs("out")] == [600_000, 1, 600_005]
        assert_only_failure(driver, 1, "Table t")
        assert len(aborts) <= 1


async def ignore(key, value):
    del key, value


WRITES = {
    "key": (lambda app: app.Table("t"), lambda t, text: t.update({"hot" + text: 1})),
    "ttl_key": (lambda app: app.Table("t", ttl=9), lambda t, text: t.update({"hot" + text: 1})),
    "member": (lambda app: app.SetTable("t"), lambda t, text: t["hot"].add(text)),
    "timer": (lambda app: app.Timers("t", on_due=ignore), lambda t, text: t.set("hot", 4e9, text)),
}


@pytest.mark.parametrize("kind", WRITES)
async def test_an_oversized_key_member_or_timer_is_not_written(tmp_path, kind):
    app, source = create_app()
    declare, write = WRITES[kind]
    table = declare(app)

    @app.agent(source)
    async def store(stream):
        async for size in stream:
            write(table, "x" * size)

    async with TopologyDriver(app, tmp_path, size_limits="enforce") as driver:
        await driver.feed(source, LIMIT, key="k")
        await driver.settle()
        assert_only_failure(driver, 0, "Table t")
        assert len(read_letters(driver)[0][1]["onceflow-error"]) < 500
        assert not table.keys()


@pytest.mark.parametrize("closing", [{"grace": 600}, {"expires": 600}])
async def test_a_failed_update_changes_none_of_the_hopping_windows(tmp_path, closing):
    app, source = create_app()
    table = app.Table("t", default=list).hopping(60, 30, **closing)

    @app.agent(source)
    async def collect(stream):
        async for size in stream:
            table["hot"] += ["x" * size]

    async with TopologyDriver(app, tmp_path, size_limits="enforce") as driver:
        await driver.feed(source, 600_000, key="hot", timestamp=START_S + 30)
        await driver.feed(source, 500_000, key="hot", timestamp=START_S)
        await driver.feed(source, 3, key="hot", timestamp=START_S)
        await driver.settle()
        sizes = [[*map(len, value)] for _, value in sorted(table.table.items())]
        assert sizes == [[3], [600_000, 3], [600_000]]


async def test_sessions_that_fit_alone_are_stored_but_not_merged(tmp_path):
    app, source = create_app()
    table = app.Table("t", default=str).session(10, grace=600, merge=operator.add)

    @app.agent(source)
    async def collect(stream):
        async for size in stream:
            table["hot"] += "x" * size

    async with TopologyDriver(app, tmp_path, size_limits="enforce") as driver:
        small = [(100 + 20 * number, 30) for number in range(20)]
        for second, size in [
            (0, 100),
            (40, 200_000),
            (20, 999_700),
            (30, 1),
            (60, 999_700),
            *small,
        ]:
            await driver.feed(source, size, key="hot", timestamp=START_S + second)
        await driver.settle()
        assert_only_failure(driver, 3, "Table t")
        assert len(table.table.keys()) == 24
        assert max(len(row) for _, row in table.table.parts[0].store.scan("t")) < LIMIT - 100


@pytest.mark.parametrize("options", [{}, {"history": 600}])
async def test_an_oversized_change_of_a_followed_topic_fails_even_if_superseded(tmp_path, options):
    app, source = create_app()
    table = app.Table("t", **options).follow(source)
    async with TopologyDriver(app, tmp_path, size_limits="enforce") as driver:
        aborts = count_aborts(app)
        await driver.feed_many(source, [("a", "1"), ("hot", "x" * LIMIT), ("hot", "2"), ("b", "3")])
        await driver.settle()
        assert dict(table.items()) == {"a": "1", "hot": "2", "b": "3"}
        assert_only_failure(driver, 1, "Table t")
        assert json.loads(read_letters(driver)[0][0].value) == "x" * LIMIT
        assert len(aborts) <= 2  # The second abort makes room for the dead letter.


def collect_keys(app, pairs):
    out = json_topic(app, "out")

    @app.agent(pairs)
    async def forward(stream):
        async for key, pair in stream.items():
            assert len(pair) == 2
            await out.send(key=key, value=key)

    return lambda driver: sorted(json.loads(each.value) for each in driver.outputs("out"))


def join_streams(app, left, right):
    return app.join(left, right, within=(-60, 60), grace=600, name="j")


def join_tables(app, left, right):
    return app.Table("l").follow(left).join(app.Table("r").follow(right), name="j")


@pytest.mark.parametrize(
    ("join", "sizes", "subject", "aborts_max"),
    [
        (join_streams, (1, LIMIT), "Table j", 2),  # One abort makes room for the dead letter.
        (join_streams, (900_000, 200_000), "Topic shop-j-pairs", 1),
        (join_tables, (200_000, 900_000), "Table r: the result of the join j", 1),
        (join_tables, (900_000, 200_000), "Table r: the result of the join j", 2),
    ],
)
async def test_a_join_fails_only_the_record_that_is_too_much(
    tmp_path, join, sizes, subject, aborts_max
):
    app, left = create_app()
    right = json_topic(app, "right")
    read_keys = collect_keys(app, join(app, left, right))
    async with TopologyDriver(app, tmp_path, size_limits="enforce") as driver:
        aborts = count_aborts(app)
        for topic, size in zip((left, right), sizes, strict=True):
            await driver.feed_many(topic, [("a", "1"), ("hot", "x" * size), ("b", "2")])
            await driver.settle()
        assert read_keys(driver) == ["a", "b"]
        assert_only_failure(driver, 1, subject)
        assert len(aborts) <= aborts_max


async def test_an_oversized_result_of_a_foreign_key_join_is_dead_lettered(tmp_path):
    app, left = create_app()
    right = json_topic(app, "right")
    pairs = app.Table("l").follow(left).join(app.Table("r").follow(right), by="of", name="j")
    read_keys = collect_keys(app, pairs)
    async with TopologyDriver(app, tmp_path, size_limits="enforce") as driver:
        await driver.feed(right, "y" * 600_000, key="c")
        await driver.feed_many(left, [("hot", {"of": "c", "n": "x" * 600_000}), ("a", {"of": "c"})])
        await driver.settle()
        assert read_keys(driver) == ["a"]
        data = reassemble(driver, "j", "Topic shop-j-pairs")
        assert data.count(b"x") == data.count(b"y") == 600_000


@pytest.mark.parametrize("windows", [onceflow.Windows(60), onceflow.Sessions(60)])
@pytest.mark.parametrize("field", [None, "user"])
async def test_an_oversized_key_of_an_aggregate_fails_its_record(tmp_path, windows, field):
    app, source = create_app()
    out = app.topic("out", key_type=bytes, value_serializer="raw")
    counts = app.windowed_aggregate("t", windows, key=field, output=out)

    @app.agent(source)
    async def count(stream):
        async for batch in stream.batches():
            counts.update(batch)

    async with TopologyDriver(app, tmp_path, size_limits="enforce") as driver:
        users = ["a", "hot" + "x" * LIMIT, "b"]
        await driver.feed_many(source, [(user, {"user": user}) for user in users])
        await driver.settle()
        assert sorted(each.key[:2] for each in driver.outputs("out")) == [b"a@", b"b@"]
        assert_only_failure(driver, 1, "Aggregate t")


def reassemble(driver, table, subject):
    letters = read_letters(driver)
    for number, (letter, headers) in enumerate(letters, 1):
        assert headers["onceflow-part"].decode() == f"{number}/{len(letters)}"
        assert headers["onceflow-table"].decode() == table
        assert "onceflow-topic" not in headers  # A replay must not treat it as input.
        assert b"hot" in letter.key
        assert_describes(headers["onceflow-error"].decode(), subject)
    return b"".join(letter.value for letter, _ in letters)


async def run_callbacks(tmp_path, kind, effect, **options):
    app, source = create_app(**options)
    out, copies = json_topic(app, "out"), app.Table("copies")

    async def emit(key, text):
        key = key[0] if kind == "window" else key
        if effect != "send":
            await out.send(key=key, value="begun")
        if effect == "write":
            copies[key] = text * 2
        await out.send(key=key, value=text * 2)

    table = {
        "window": lambda: app.Table("t", on_window_close=emit).tumbling(60, grace=1),
        "timer": lambda: app.Timers("t", on_due=emit),
        "ttl": lambda: app.Table("t", ttl=60, on_expire=emit),
    }[kind]()

    @app.agent(source)
    async def store(stream):
        async for key, size in stream.items():
            if size and kind == "timer":
                table.set(key, START_S + 60, "x" * size)
            elif size:
                table[key] = "x" * size

    async with TopologyDriver(app, tmp_path, size_limits="enforce") as driver:
        for key, size, second in [("a", 1, 0), ("hot", 999_800, 0), ("z", 1, 0), ("a", 0, 200)]:
            await driver.feed(source, size, key=key, timestamp=START_S + second)
        await driver.settle()
        keys = [each.key.decode() for each in driver.outputs("out")]
        assert keys == (["a", "z"] if effect == "send" else ["a", "a", "z", "z"])
        return reassemble(driver, "t", "Table copies" if effect == "write" else "Topic out")


@pytest.mark.parametrize("effect", ["send", "second_send", "write"])
@pytest.mark.parametrize("kind", ["window", "timer", "ttl"])
async def test_the_whole_entry_of_an_oversized_callback_is_dead_lettered(tmp_path, kind, effect):
    assert json.loads(await run_callbacks(tmp_path, kind, effect)) == "x" * 999_800


async def test_an_oversized_callback_is_skipped_if_the_policy_says_so(tmp_path):
    assert await run_callbacks(tmp_path, "window", "second_send", on_error="skip") == b""


async def test_an_oversized_callback_stops_the_worker_if_the_policy_says_so(tmp_path):
    with pytest.raises(WorkerFailed, match=r"on_window_close of table t.*hot.*limit is 1000000"):
        await run_callbacks(tmp_path, "window", "send", on_error="stop")


def create_app_with_topic_limit(topic_bytes, **options):
    app, source = create_app(**options)
    table = app.Table("t", extra_topic_configs={"max.message.bytes": topic_bytes})

    @app.agent(source)
    async def store(stream):
        async for key, text in stream.items():
            table[key] = text

    return app


async def test_the_limit_of_the_topic_applies_after_compression(tmp_path):
    app = create_app_with_topic_limit(1_048_588, kafka={"message.max.bytes": "4MiB"})
    async with TopologyDriver(app, tmp_path, size_limits="enforce") as driver:
        await driver.feed_many("in", [("a", "x" * 3_000_000), ("hot", noise(1_500_000))])
        await driver.settle()
        assert [*driver.table("t")] == ["a"]
        assert_only_failure(driver, 1, "max.message.bytes of shop-t-changelog", limit=1_048_588)


async def test_a_waiting_record_is_processed_once_the_limit_is_raised(tmp_path):
    app = create_app_with_topic_limit(20_000, on_error="wait")
    async with TopologyDriver(app, tmp_path, size_limits="enforce") as driver:
        aborts = count_aborts(app)
        await driver.feed("in", noise(50_000), key="hot")
        while not aborts:  # noqa: ASYNC110 - the engine has no event for an abort
            await asyncio.sleep(0.01)
        driver._log._configs["shop-t-changelog"]["max.message.bytes"] = "100000"
        await get_runtime(app).topic_watcher._run_periodic_check()
        await driver.settle()
        assert [*driver.table("t")] == ["hot"]
        assert not read_letters(driver)


async def test_no_record_is_blamed_if_a_full_entry_has_no_room_for_a_new_ttl(tmp_path):
    app, source = create_app()
    table = app.Table("t", ttl=60)

    @app.agent(source)
    async def store(stream):
        async for key, value in stream.items():
            table[key] = value

    async with TopologyDriver(app, tmp_path, size_limits="enforce"):
        full = TableCacheEntry(b'"hot"', b"1" * (LIMIT - 50))
        with pytest.raises(ProcessingError, match="ttl=") as raised:
            table.parts[0].start_ttl(full, START_S * 1000)
        assert_describes(str(raised.value), "Table t")


@pytest.mark.parametrize(
    ("kind", "is_deleted"),
    [(kind, False) for kind in [*TABLES, "timer"]]
    + [(kind, True) for kind in [*TABLES, "timer"] if kind != "sliding"],
)
async def test_a_record_may_shrink_or_delete_its_oversized_entry(tmp_path, kind, is_deleted):
    app, source = create_app()
    table = app.Timers("t", on_due=ignore) if kind == "timer" else TABLES[kind](app)
    write = (lambda key, text: table.set(key, 4e9, text)) if kind == "timer" else table.__setitem__
    delete = table.cancel if kind == "timer" else table.__delitem__

    @app.agent(source)
    async def store(stream):
        async for key, size in stream.items():
            write(key, "x" * size)
            await asyncio.sleep(0)
            delete(key) if is_deleted else write(key, "cut")

    async with TopologyDriver(app, tmp_path, size_limits="enforce") as driver:
        aborts = count_aborts(app)
        for second in (0, 1, 62):
            await driver.feed(source, LIMIT, key="hot", timestamp=START_S + second)
        await driver.settle()
        assert not aborts
        assert not read_letters(driver)
        rows = b"".join(each.value or b"" for each in driver.outputs("shop-t-changelog"))
        assert b"xx" not in rows
        assert (b"cut" in rows) != is_deleted


@pytest.mark.parametrize("reading", ["plain", "noack", "take", "batches", "filter"])
async def test_a_later_record_does_not_rescue_an_oversized_entry(tmp_path, reading):
    app, source = create_app()
    table = app.Table("t")

    def write(size):
        table["hot" if size != 3 or reading not in {"take", "batches"} else "cold"] = "x" * size

    @app.agent(source)
    async def store(stream):
        if reading == "noack":
            async for event in stream.noack().events():
                write(event.value)
                event.ack()
        elif reading == "plain":
            async for size in stream:
                write(size)
        elif reading == "batches":
            async for batch in stream.batches():
                [write(int(each)) for each in batch.values]
        else:
            kept = stream.filter(write) if reading == "filter" else stream
            async for sizes in kept.take(3, within=0.01):
                [write(each) for each in sizes]

    async with TopologyDriver(app, tmp_path, size_limits="enforce") as driver:
        await driver.feed_many(source, [("k", 1), ("k", LIMIT), ("k", 3), ("k", 3)])
        await driver.settle()
        assert_only_failure(driver, 1, "Table t")
        assert max(driver.table("t").values()) == "xxx"


@pytest.mark.parametrize("is_shrunk", [False, True])
async def test_a_concurrent_writer_is_not_blamed_for_an_oversized_entry(tmp_path, is_shrunk):
    app, source = create_app()
    table, written, appended = app.Table("t", default=str), asyncio.Event(), asyncio.Event()

    @app.agent(source, order="arrival")
    async def append(stream):
        async for _ in stream:
            await written.wait()
            table["hot"] += "x"
            appended.set()

    @app.agent(source)
    async def store(stream):
        async for size in stream:
            table["hot"] += "x" * size
            written.set()
            await appended.wait()
            if is_shrunk:
                table["hot"] = "cut"

    async with TopologyDriver(app, tmp_path, size_limits="enforce") as driver:
        await driver.feed(source, LIMIT, key="hot")
        await driver.settle()
        assert driver.table("t") == {"hot": "cut" if is_shrunk else "x"}
        offsets = [headers["onceflow-offset"] for _, headers in read_letters(driver)]
        assert offsets == ([] if is_shrunk else [b"0"])


@pytest.mark.parametrize("is_shrunk", [False, True])
async def test_a_callback_fails_alone_unless_it_shrinks_its_entry(tmp_path, is_shrunk):
    app, source = create_app()
    table = app.Table("all", default=str)

    async def append(key, size):
        table["hot"] += key[0] * size
        if is_shrunk:
            table["hot"] = table["hot"][-2:]

    timers = app.Timers("t", on_due=append)

    @app.agent(source)
    async def store(stream):
        async for key, size in stream.items():
            if size:
                timers.set(key, START_S + 60, size)

    async with TopologyDriver(app, tmp_path, size_limits="enforce") as driver:
        for key, size, second in [("a", 1, 0), ("hot", LIMIT, 0), ("z", 1, 0), ("a", 0, 200)]:
            await driver.feed(source, size, key=key, timestamp=START_S + second)
        await driver.settle()
        assert driver.table("all") == {"hot": "hz" if is_shrunk else "az"}
        assert reassemble(driver, "t", "Table all") == (b"" if is_shrunk else b"1000000")


@pytest.mark.parametrize("kind", ["session", "version"])
async def test_a_session_or_version_may_fill_its_record(tmp_path, kind):
    app, source = create_app()
    if kind == "version":
        app.Table("t", history=600).follow(source)
    else:
        table = TABLES[kind](app)

        @app.agent(source)
        async def store(stream):
            async for key, text in stream.items():
                table[key] = text

    async with TopologyDriver(app, tmp_path, size_limits="enforce") as driver:
        await driver.feed(source, "x" * (LIMIT - 150), key="hot", timestamp=START_S)
        await driver.settle()
        assert not read_letters(driver)
        rows = driver.outputs("shop-t-changelog")
        assert LIMIT - 128 < max(len(each.key + each.value) + 36 for each in rows) <= LIMIT


async def test_the_driver_has_no_size_limits_by_default(tmp_path):
    app = create_app_with_topic_limit(20_000)
    out, text = json_topic(app, "out"), noise(2 * LIMIT)

    @app.agent(json_topic(app, "in"))
    async def forward(stream):
        async for value in stream:
            await out.send(value=value)

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("in", text, key="hot")
        await driver.settle()
        assert driver.table("t") == {"hot": text}
        assert len(driver.outputs("out")) == 1


async def test_the_test_context_of_an_agent_has_no_size_limits():
    app, source = create_app()
    table = app.Table("t")

    @app.agent(source)
    async def store(stream):
        async for size in stream:
            table["hot"] = "x" * size
            yield size

    async with store.test_context() as agent:
        await agent.put(LIMIT)
        assert len(table["hot"]) == LIMIT
