"""`Stream.deduplicate`: each id is passed on once per interval, whatever fails in between."""

from __future__ import annotations

import asyncio
import json
import random
from collections import Counter
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from uuid import UUID

import attrs
import faust
import pytest

import onceflow
from harness.sampling import seeds
from onceflow.decisions.upgrade.standby_planning import (
    ShadowDataflow,
    UpgradeVersionPair,
    plan_standby,
)
from onceflow.decisions.upgrade.table_manifest import Manifest
from onceflow.engine.metadata.stored_facts import StoredFacts
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.runtime.topology_description import describe_topology
from onceflow.engine.tables.deduplication_table import extract_record_keys
from onceflow.engine.upgrade.manifest import (
    build_dataflow_processors,
    build_table_definitions,
)
from onceflow.errors import ConfigError
from onceflow.operate.target_app import prepare_runtime
from onceflow.testing import TopologyDriver

MODES = {"record key": (None, "topic"), "per key": ("id", "key"), "all partitions": ("id", "topic")}
IN_PLACE = ["record key", "per key"]
TABLE = "book-deduplicate"
DROPPED, LATE = "onceflow_duplicates_dropped_total", "onceflow_late_records_total"
BY_ID, UNIQUE = (f"shop-book-deduplicate-{each}-repartition" for each in ("in", "out"))

in_every_mode = pytest.mark.parametrize("mode", MODES)


def make_shop(**topic_options):
    """Return an app and its input, which has more partitions than the app's default."""
    app = onceflow.App("shop", topic_partitions=2, retry_backoff_ms=0)
    options = {"key_type": str, "value_serializer": "json", "partitions": 3, **topic_options}
    return app, app.topic("payments", **options), app.topic("booked", value_serializer="json")


def make_app(mode, *, within=60, grace=None, late=None, fails=lambda _: False, **agent_options):
    """Return an app that counts payments per key, and sends on the number of each."""
    (app, payments, booked), (key, scope) = make_shop(), MODES[mode]
    counts = app.Table("counts", default=int)

    @app.agent(payments, name="book", **agent_options)
    async def book(stream):
        unique = stream.deduplicate(key, within=within, grace=grace, scope=scope, late=late)
        async for account, payment in unique.items():
            if "concurrency" in agent_options:
                await asyncio.sleep(0)
            if fails(payment):
                raise ValueError(payment)
            counts[str(account)] += 1
            await booked.send(value=payment["n"])

    return app


async def feed(driver, *records):
    """Feed ``(number, id, seconds)`` records, whose key is their id."""
    for n, id_, at_s in records:
        await driver.feed("payments", {"id": id_, "n": n}, key=id_, timestamp=1000.0 + at_s)


async def process(driver, *records):
    await feed(driver, *records)
    await driver.settle()


def booked(driver):
    return sorted(json.loads(each.value) for each in driver.outputs("booked"))


def read_metric(app, metric):
    lines = get_runtime(app).context.metrics.render_prometheus().decode().splitlines()
    series = f'{metric}{{store="{TABLE}"}} '
    return sum(float(each.removeprefix(series)) for each in lines if each.startswith(series))


def restarted(app, previous, directory):
    driver = TopologyDriver(app, directory)
    driver._log = driver._log if previous is None else previous._log
    return driver


# -- the interval --


@in_every_mode
async def test_the_interval_starts_at_the_record_that_was_passed_on(tmp_path, mode):
    app = make_app(mode, within=timedelta(minutes=1))
    async with TopologyDriver(app, tmp_path) as driver:
        await process(driver, (1, "a", 10), (2, "a", 40), (3, "a", 0), (4, "b", 41))
        await process(driver, (5, "a", 69.999), (6, "a", 70), (7, "a", 129))
        assert booked(driver) == [1, 4, 6]
        assert driver.table("counts") == {"a": 2, "b": 1}
        assert read_metric(app, DROPPED) == 4


@in_every_mode
async def test_ids_are_deleted_after_the_interval_and_the_grace_period(tmp_path, mode):
    async with TopologyDriver(make_app(mode, grace=30), tmp_path) as driver:
        await process(driver, (1, "a", 0))
        await driver.advance(80)
        assert [*driver.table(TABLE).values()] == [1_000_000]
        await driver.advance(20)
        assert driver.table(TABLE) == {}


@in_every_mode
@pytest.mark.parametrize("late", [None, False, "too-late"])
async def test_a_record_that_cannot_be_checked_is_late(tmp_path, caplog, mode, late):
    app = make_app(mode, grace=10, late=late)
    async with TopologyDriver(app, tmp_path) as driver:
        await process(driver, (1, "a", 0), (2, "b", 50))
        await driver.advance(40)
        await process(driver, (3, "a", 1), (4, "b", 51), (5, "c", 45), (6, "c", 46))
        diverted = [] if late is False else driver.outputs(late or "shop-late")
        assert booked(driver) == [1, 2]
        assert read_metric(app, LATE) == 3
    assert sorted((each.key, json.loads(each.value)["n"]) for each in diverted) == (
        [(b"a", 3), (b"c", 5), (b"c", 6)] if late is not False else []
    )
    assert all("onceflow-origin" not in dict(each.headers) for each in diverted)
    assert caplog.text.count("deduplication_late") == 1


@in_every_mode
@pytest.mark.parametrize("seed", seeds(12, regular=2))
async def test_results_do_not_depend_on_commits_retries_or_restarts(tmp_path, mode, seed):
    draw, driver, dropped = random.Random(seed), None, 0
    records = [(n, draw.choice("abcdefg"), 3 * n - draw.choice([0, 0, 20])) for n in range(90)]
    flaky = set(draw.sample(range(90), 12))

    def fails_once(payment):
        is_flaky = payment["n"] in flaky
        flaky.discard(payment["n"])
        return is_flaky

    for life in range(3):
        app = make_app(mode, within=25, fails=fails_once)
        async with restarted(app, driver, tmp_path / draw.choice("xy")) as driver:
            for record in records[30 * life : 30 * life + 30]:
                await (process if draw.random() < 0.1 else feed)(driver, record)
            await driver.settle()
            dropped += read_metric(app, DROPPED)
    first_s, expected = {}, []
    for n, id_, at_s in records:
        if id_ not in first_s or at_s - first_s[id_] >= 25:
            first_s[id_] = at_s
            expected.append(n)
    assert booked(driver) == expected
    assert dropped == len(records) - len(expected)


# -- ids and partitions --


@pytest.mark.parametrize(("mode", "expected"), [("per key", 6), ("all partitions", 1)])
async def test_the_scope_decides_whether_other_keys_are_compared(tmp_path, mode, expected):
    async with TopologyDriver(make_app(mode), tmp_path) as driver:
        await driver.feed_many("payments", [(key, {"id": 7, "n": 0}) for key in "abcdef" * 2])
        await driver.settle()
        assert len(booked(driver)) == expected


@pytest.mark.parametrize(
    ("key_type", "raw", "key"),
    [
        (str, b"a b", "a b"),
        (str, None, None),
        (bytes, b"", b""),
        (float, b"1.50", 1.5),
        (UUID, str(UUID(int=1)).encode(), UUID(int=1)),
    ],
)
async def test_repartitioned_records_return_unchanged(tmp_path, key_type, raw, key):
    (app, payments, _), seen = make_shop(key_type=key_type), []

    @app.agent(payments)
    async def book(stream):
        async for e in stream.deduplicate("id", within=60).events():
            record = e.message.partition, e.key, e.value, e.timestamp, e.headers
            seen.append(record)

    async with TopologyDriver(app, tmp_path) as driver:
        for n in range(9):
            options = {"partition": n % 3, "timestamp": 1000.5, "headers": {"trace": b"t"}}
            await driver.feed("payments", {"id": n}, key=raw, **options)
        await driver.settle()
    assert sorted(seen, key=lambda each: each[2]["id"]) == [
        (n % 3, key, {"id": n}, 1000.5, {"trace": b"t"}) for n in range(9)
    ]


NOON = datetime(2026, 1, 1, 12, tzinfo=UTC)


@pytest.mark.parametrize("scope", ["key", "topic"])
async def test_equal_ids_are_duplicates_and_others_are_not(tmp_path, scope):
    groups = [
        [1, 1.0, Decimal("1.00")],
        ["1"],
        [(1, "a"), (1.0, "a")],
        [{"a": 1, "b": 2}, {"b": 2, "a": 1}],
        [frozenset("xyz"), frozenset("zyx")],
        [NOON, NOON.astimezone(timezone(timedelta(hours=2)))],
        [b"\xff\t", b"\xff\t"],
        [b"\xfe\t"],
        ["a\tb", "a\tb"],
        [""],
    ]
    app, payments, out = make_shop()

    async def get_id(value):
        return groups[value[0]][value[1]]

    @app.agent(payments)
    async def book(stream):
        async for group, _ in stream.deduplicate(get_id, within=60, scope=scope):
            await out.send(value=group)

    async with TopologyDriver(app, tmp_path) as driver:
        values = [[g, n] for g, group in enumerate(groups) for n in range(len(group))]
        await driver.feed_many("payments", [("k", each) for each in values])
        await driver.settle()
        assert booked(driver) == [*range(len(groups))]


@pytest.mark.parametrize(
    ("mode", "key", "id_", "problem"),
    [
        ("record key", None, "x", "has no key"),
        ("per key", None, "x", "has no key"),
        ("per key", "k", None, "has the id None"),
        ("all partitions", "k", None, "has the id None"),
    ],
)
async def test_a_record_without_an_id_is_dead_lettered(tmp_path, mode, key, id_, problem):
    async with TopologyDriver(make_app(mode), tmp_path) as driver:
        await driver.feed("payments", {"id": id_, "n": 1}, key=key, timestamp=1000)
        await process(driver, (2, "a", 0))
        [letter] = driver.outputs("shop-dead-letter")
        assert problem in str(letter.headers)
        assert booked(driver) == [2]


# -- failures --


@pytest.mark.parametrize("mode", IN_PLACE)
@pytest.mark.parametrize("policy", ["skip", "dead_letter", "retry"])
@pytest.mark.parametrize("options", [{}, {"concurrency": 3}])
async def test_a_failed_record_does_not_suppress_its_duplicates(tmp_path, mode, policy, options):
    app = make_app(mode, fails=lambda payment: payment["n"] < 10, on_error=policy, **options)
    async with TopologyDriver(app, tmp_path) as driver:
        # The later failures are rolled back in memory, without an abort.
        for n, id_ in enumerate("abc"):
            await process(driver, (n, id_, 0), (10 + n, id_, 1), (20 + n, id_, 2))
        assert booked(driver) == [10, 11, 12]
        assert read_metric(app, DROPPED) == 3


@in_every_mode
@pytest.mark.parametrize("has_duplicate", [False, True])
async def test_a_redriven_id_is_processed_once(tmp_path, mode, has_duplicate):
    broken = {1}
    app = make_app(mode, fails=lambda payment: payment["n"] in broken, on_error="dead_letter")
    async with TopologyDriver(app, tmp_path) as driver:
        await process(driver, (1, "a", 0), *[(2, "a", 1)] * has_duplicate)
        [letter] = driver.outputs("shop-dead-letter")
        assert booked(driver) == ([2] if has_duplicate and mode in IN_PLACE else [])
        broken.clear()
        topic = "payments" if mode in IN_PLACE else UNIQUE
        assert topic.encode() in dict(letter.headers).values()
        await driver.feed(topic, letter.value, key=letter.key, timestamp=1000)
        await driver.settle()
        assert booked(driver) == ([2] if has_duplicate and mode in IN_PLACE else [1])


# -- other stream operations --


@in_every_mode
async def test_lists_have_no_duplicates_and_lose_nothing_when_records_fail(tmp_path, mode):
    (app, payments, out), (key, scope) = make_shop(), MODES[mode]

    @app.agent(payments, on_error="skip")
    async def book(stream):
        async for some in stream.deduplicate(key, within=60, scope=scope).take(4, within=0.01):
            for payment in some:
                await out.send(value=payment["n"] + 0 * (1 // (payment["n"] - 3)))

    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, *[(n, id_, n) for n, id_ in enumerate("abacdb")])
        for partition in range(3):
            await driver.feed("payments", {"id": None}, partition=partition, timestamp=1000)
        await process(driver, (6, "e", 6), (7, "d", 7))
        assert booked(driver) == [0, 1, 4, 6]


@pytest.mark.parametrize("mode", IN_PLACE)
async def test_the_copy_of_a_failed_record_in_the_same_list_is_passed_on(tmp_path, mode):
    (app, payments, out), (key, scope) = make_shop(), MODES[mode]

    @app.agent(payments, on_error="skip")
    async def book(stream):
        async for some in stream.deduplicate(key, within=60, scope=scope).take(2, within=0.5):
            for payment in some:
                if payment["n"] % 2 == 0:
                    raise ValueError(payment)
                await out.send(value=payment["n"])

    async with TopologyDriver(app, tmp_path) as driver:
        # After the first failure, the agent takes rollback points instead of aborting.
        for n, id_ in ((0, "a"), (2, "b"), (4, "c")):
            await process(driver, (n, id_, n), (n + 1, id_, n))
        assert booked(driver) == [1, 3, 5]


@pytest.mark.parametrize("scope", ["key", "topic"])
async def test_a_filter_runs_before_the_check_and_group_by_after_it(tmp_path, scope):
    app, payments, _ = make_shop()
    totals = app.Table("totals", default=int)

    @app.agent(payments, name="book")
    async def book(stream):
        valid = stream.filter(lambda payment: payment["n"] > 0)
        unique = valid.deduplicate("id", within=60, scope=scope)
        async for payment in unique.group_by(lambda each: str(each["n"] % 2), name="parity"):
            totals[str(payment["n"] % 2)] += payment["n"]
            yield payment

    declared = describe_topology(prepare_runtime(app)).read_topics
    async with TopologyDriver(app, tmp_path) as driver:
        await process(driver, (0, "a", 0), (1, "a", 1), (2, "a", 2), (4, "b", 3), (7, "c", 4))
        assert driver.table("totals") == {"1": 8, "0": 4}
        assert declared == get_runtime(app).context.topology.partition_counts.keys() - {
            "shop-__assignor-__leader"
        }


async def test_windows_wait_for_the_records_in_the_repartition_topics(tmp_path):
    (app, payments, _), closed = make_shop(), Counter()
    windows = app.Table(
        "windows", default=int, on_window_close=lambda key, n: closed.update({key[1][0]: n})
    ).tumbling(10, grace=0)

    @app.agent(payments)
    async def book(stream):
        async for payment in stream.deduplicate("id", within=60):
            windows[payment["id"]] += 1

    async with TopologyDriver(app, tmp_path) as driver:
        for n in range(30):
            await (feed if n % 7 else process)(driver, (n, f"k{n}", n), (n, f"k{n}", n))
        await driver.finish()
    assert closed == {1000: 10, 1010: 10, 1020: 10}


async def test_the_id_of_an_agent_with_async_io_comes_from_the_value(tmp_path):
    app, payments, out = make_shop()

    async def double(payment):
        return 2 * payment["n"]

    @app.agent(payments, ahead=double)
    async def book(stream):
        async for _, doubled in stream.deduplicate("id", within=60, scope="key"):
            await out.send(value=doubled)

    async with TopologyDriver(app, tmp_path) as driver:
        await process(driver, (1, "a", 0), (2, "a", 0), (3, "b", 0))
        assert booked(driver) == [2, 6]


class Payment(faust.Record, serializer="json"):
    id: str
    n: int


async def test_batches_and_manual_acks_work_after_repartitioning(tmp_path):
    app, payments, out = make_shop(value_type=Payment)

    @app.agent(payments)
    async def in_batches(stream):
        async for batch in stream.deduplicate(Payment.id, within=60).batches():
            await out.send_batch([json.loads(each)["n"] for each in batch.values])

    @app.agent(payments)
    async def with_acks(stream):
        async for event in stream.noack().deduplicate(Payment.id, within=60).events():
            await out.send(value=10 * event.value.n)
            assert event.ack()

    async with TopologyDriver(app, tmp_path) as driver:
        await process(driver, (1, "a", 0), (2, "a", 0), (3, "b", 0))
        assert booked(driver) == [1, 3, 10, 30]


@pytest.mark.parametrize("scope", ["key", "topic"])
async def test_a_request_is_checked_by_its_value_and_gets_its_reply(tmp_path, scope):
    app, payments, _ = make_shop()

    @app.agent(payments)
    async def book(stream):
        async for payment in stream.deduplicate("id", within=60, scope=scope):
            yield payment["n"]

    async with TopologyDriver(app, tmp_path) as driver:
        assert await driver.until(book.ask({"id": "a", "n": 7}, key="k")) == 7


async def test_keys_of_an_upstream_group_by_keep_their_type(tmp_path):
    (app, payments, _), keys = make_shop(), []

    @app.agent(app.group_by(payments, lambda payment: (payment["n"], "x"), name="n"))
    async def book(stream):
        async for event in stream.deduplicate("id", within=60).events():
            keys.insert(0, event.key)

    async with TopologyDriver(app, tmp_path) as driver:
        await process(driver, (1, "a", 0), (1, "a", 0))
    assert keys == [(1, "x")]


# -- declaration --


def test_tools_see_the_state_and_the_topics_without_a_worker():
    topology = describe_topology(prepare_runtime(make_app("all partitions", late="too-late")))
    counts = {each.name: each.partitions for each in topology.topics}
    assert topology.read_topics == {"payments", BY_ID, UNIQUE}
    assert {each.name: each.partitions for each in topology.tables} == {TABLE: 3, "counts": 3}
    assert (counts[BY_ID], counts[UNIQUE], "too-late" in counts) == (3, 3, True)


@in_every_mode
def test_a_table_cannot_be_rebuilt_through_carried_ids(mode):
    runtime = prepare_runtime(make_app(mode))
    parts = runtime.context, runtime.state_registry
    active, topics = Manifest(tables=build_table_definitions(*parts)), frozenset({"payments"})
    nothing = frozenset()
    processors = build_dataflow_processors(*parts, runtime.graph)
    flow = ShadowDataflow(processors, topics, nothing, nothing, frozenset({TABLE}))

    def plan(*rebuild):
        standby = Manifest(tables=active.tables, carries_state=True, rebuild=rebuild)
        return plan_standby(UpgradeVersionPair(standby, active, {}, is_rollback=False), flow, 0)

    assert not plan().tables[TABLE].is_computed
    assert plan("counts", TABLE).tables[TABLE].is_computed
    with pytest.raises(ConfigError, match=rf"rebuild=\['{TABLE}', 'counts'\]"):
        plan("counts")


@pytest.mark.parametrize("key", [b"", b"a", b"a\tb\t"])
@pytest.mark.parametrize("mode", IN_PLACE)
async def test_a_rescale_finds_the_record_key_of_an_entry(tmp_path, mode, key):
    async with TopologyDriver(make_app(mode), tmp_path) as driver:
        await driver.feed("payments", {"id": "x\ty", "n": 1}, key=key)
        await driver.settle()
        rows = driver.outputs(f"shop-{TABLE}-changelog")
    assert extract_record_keys([each.key for each in rows]) == [key]


async def test_a_named_call_in_a_later_function_keeps_its_state_when_the_agent_is_renamed(tmp_path):
    driver = None
    for n, name in enumerate(["old", "new"]):
        app = make_app_with_later_function(name)
        async with restarted(app, driver, tmp_path) as driver:
            await process(driver, (n, "a", 0))
    assert booked(driver) == [0]
    assert [*app.tables] == ["payments-deduplicate"]


def make_app_with_later_function(name):
    app, payments, out = make_shop()

    @app.agent(payments, name=name)
    async def book(stream):
        async for payment in drop_retries(stream):
            await out.send(value=payment["n"])

    def drop_retries(stream):
        return stream.deduplicate("id", within=60, name="payments")

    return app


def test_a_method_of_the_same_name_declares_nothing():
    app, payments, _ = make_shop()

    @app.agent(payments)
    async def book(stream):
        async for frame in stream:
            frame.deduplicate("id")

    assert not prepare_runtime(app).state_registry.list_tables()


def test_two_agents_cannot_share_a_name():
    app, payments, _ = make_shop()

    async def book(stream):
        stream.deduplicate(within=60, name="payments")

    app.agent(payments, name="first")(book)
    with pytest.raises(ConfigError, match="payments-deduplicate, which already exists"):
        app.agent(payments, name="second")(book)


def twice(stream):
    return stream.deduplicate(within=1).deduplicate(within=2)


def twice_by_id(stream):
    return stream.deduplicate("id", within=1).deduplicate("n", within=2)


def after_group_by(stream):
    return stream.group_by("id", name="id").deduplicate(within=1)


def with_computed_name(stream):
    return stream.deduplicate(within=1, name="A".lower())


def with_hidden_none(stream, key=None):
    return stream.deduplicate(key, within=1)


def with_wrong_scope(stream):
    return stream.deduplicate("id", within=1, scope="partition")


def without_interval(stream):
    return stream.deduplicate(within=0)


def by_id(stream):
    return stream.deduplicate("id", within=1)


def in_batches(stream):
    return stream.deduplicate(within=1).batches()


def after_a_conversion(stream):
    stream.add_processor(dict)
    return stream.deduplicate("id", within=1)


@pytest.mark.parametrize(
    ("derive", "options", "message"),
    [
        (twice, {}, "was called twice"),
        (twice_by_id, {}, "was called twice"),
        (after_group_by, {}, "was called after group_by"),
        (with_computed_name, {}, "has no state.*app.deduplicate"),
        (with_hidden_none, {}, "has no state.*app.deduplicate"),
        (with_wrong_scope, {}, "got scope='partition'"),
        (without_interval, {}, "got within=0"),
        (by_id, {"concurrency": 2}, "cannot be combined with concurrency="),
        (by_id, {"ahead": asyncio.sleep}, "cannot be combined with concurrency=, ahead="),
        (in_batches, {}, r"batches\(\) cannot be combined with .*deduplicate"),
        (after_a_conversion, {}, "replaces the values before deduplicate"),
    ],
)
async def test_an_unsupported_call_stops_the_worker(tmp_path, derive, options, message):
    app, payments, _ = make_shop()

    @app.agent(payments, **options)
    async def book(stream):
        async for _ in derive(stream):
            pass

    with pytest.raises(ConfigError, match=message):
        async with TopologyDriver(app, tmp_path) as driver:
            await process(driver, (1, "a", 0))


async def test_a_tombstone_without_an_event_time_does_not_suppress_later_records(tmp_path):
    app, payments, output = make_shop(time=lambda value: value["at"], allow_empty=True)

    @app.agent(payments, name="book")
    async def book(stream):
        async for payment in stream.deduplicate(within=60):
            await output.send(value=payment["at"] if payment else 0)

    async with TopologyDriver(app, tmp_path) as driver:
        for key, value in [("b", {"at": 1.7e9}), ("a", None), ("a", {"at": 1.71e9})]:
            await driver.feed("payments", value, key=key, partition=0)
        await driver.settle()
        assert booked(driver) == [0, 1.7e9, 1.71e9]


@in_every_mode
async def test_tombstones_pass_an_agent_that_skips_failures(tmp_path, mode):
    app = onceflow.App("shop", topic_partitions=1)
    key, scope = MODES[mode]

    @app.agent(app.topic("payments"), sink=[app.topic("booked")], on_error="skip")
    async def book(stream):
        async for payment in stream.deduplicate(key, within=60, scope=scope):
            yield payment["id"] if payment else 0

    async with TopologyDriver(app, tmp_path) as driver:
        for value in ({"id": 1}, None, None):
            await driver.feed("payments", value, key="a", timestamp=1000.0)
        await driver.settle()
        assert booked(driver) == [0, 0, 1]


@attrs.frozen
class ShortTicket:
    """Is stored as a `Ticket` was by 0.2.0, without the private field."""

    desk: int


@attrs.frozen
class Ticket:
    desk: int
    _serial: int


@pytest.mark.parametrize("scope", ["key", "topic"])
@pytest.mark.parametrize("has_short_ids", [True, False])
async def test_stored_ids_without_private_fields_are_found(tmp_path, scope, has_short_ids):
    app, payments, output = make_shop()

    def get_ticket(payment):
        return Ticket(*payment) if len(payment) == 2 else ShortTicket(*payment)

    @app.agent(payments, name="book")
    async def book(stream):
        async for payment in stream.deduplicate(get_ticket, within=60, scope=scope):
            await output.send(value=payment)

    stored = [[desk] for desk in range(8)]
    repeated = [[desk, 1] for desk in range(8)]
    new = [[9, 1], [9, 2]]
    async with TopologyDriver(app, tmp_path) as driver:
        get_runtime(app).context.facts = StoredFacts(has_ids_without_private_fields=has_short_ids)
        for payment in stored + repeated + new + new:
            await driver.feed("payments", payment, key="a", timestamp=1000.0)
        await driver.settle()
        assert booked(driver) == sorted(stored + new + ([] if has_short_ids else repeated))
        if scope == "topic":
            assert not any(
                "onceflow-whole-id" in dict(e.headers or ()) for e in driver.outputs(UNIQUE)
            )


async def test_a_much_later_use_of_an_id_does_not_let_an_old_duplicate_pass(tmp_path):
    app = onceflow.App("shop", topic_partitions=1)

    @app.agent(app.topic("payments", key_type=str, value_serializer="json"))
    async def pay(stream):
        async for payment in stream.deduplicate(
            lambda each: each["id"], within=4, grace=0, late="late"
        ):
            await app.send("paid", value=payment["second"])

    async with TopologyDriver(app, tmp_path) as driver:
        for second in (5, 26, 5):
            await driver.feed(
                "payments",
                {"id": "p", "second": second},
                key="ann",
                timestamp=1_766_232_000 + second,
            )
        await driver.settle()
        assert [int(each.value) for each in driver.outputs("paid")] == [5, 26]
