"""A table key must belong to its record. A fault of the code stops; a bad record only fails."""

from __future__ import annotations

import operator
from contextlib import nullcontext
from dataclasses import dataclass
from decimal import Decimal
from itertools import permutations
from uuid import UUID

import pytest

import onceflow
from onceflow.engine.delivery import prepared_txn_resolution
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.stores.key_placement import KeyPlacement
from onceflow.engine.stores.placement_rules import TopicEvidence
from onceflow.errors import ConfigError
from onceflow.kafka.partitioner import PARTITIONERS, partition_for
from onceflow.testing import TopologyDriver

USERS = [f"user{n}" for n in range(48)]
JSON_KEYS = {"key_type": None, "key_serializer": "json"}
DEAD_LETTERS = "shop-dead-letter"


@dataclass(frozen=True)
class Account:
    bank: str
    number: int


def create_app(partitions=4, **options):
    options = {"on_error": "dead_letter", "retries_max": 0} | options
    return onceflow.App("shop", topic_partitions=partitions, **options)


def add_agent(app, body, name="orders", **options):
    """Add an agent that sends the result of ``body(key, value)`` to the topic "out"."""
    out = app.topic("out", value_serializer="json")
    options = {"key_type": str, "value_serializer": "json"} | options

    @app.agent(app.topic(name, **options), name=name)
    async def process(stream):
        async for key, value in stream.items():
            await out.send(value=body(key, value))


def add(table, key):
    table[key] += 1
    return table[key]


def read_results(driver):
    return sorted(int(each.value) for each in driver.outputs("out"))


async def run(driver, *rows, topic="orders", partitioner=None):
    async with driver:
        await feed(driver, *rows, topic=topic, partitioner=partitioner)


async def feed(driver, *rows, topic="orders", partitioner=None):
    for key, value in rows:
        number = None if partitioner is None else PARTITIONERS[partitioner](key.encode(), 4)
        await driver.feed(topic, value, key=key, partition=number)
    await driver.settle()


def declare_timers(app, **options):
    return app.Timers("t", on_due=lambda *_: None, **options)


def windowed(make):
    return lambda app, **options: make(app.Table("t", default=int, **options))


def increment(table, key):
    table[key] += 1


KINDS = {
    "plain": (windowed(lambda table: table), increment),
    "read": (windowed(lambda table: table), lambda table, key: table.get(key)),
    "pop": (windowed(lambda table: table), lambda table, key: table.pop(key, 0)),
    "ttl": (lambda app, **options: app.Table("t", default=int, ttl=60, **options), increment),
    "tumbling": (windowed(lambda table: table.tumbling(60, grace=5)), increment),
    "hopping": (windowed(lambda t: t.hopping(60, 20, expires=90, key_index=True)), increment),
    "sliding": (windowed(lambda table: table.sliding(60, merge=operator.add)), increment),
    "session": (windowed(lambda table: table.session(60, merge=operator.add)), increment),
    "set": (lambda app, **options: app.SetTable("t", **options), lambda t, key: t[key].add(1)),
    "set size": (lambda app, **options: app.SetTable("t", **options), lambda t, key: len(t[key])),
    "timers": (declare_timers, lambda timers, key: timers.set(key, 4e9)),
    "global": (lambda app, **options: app.GlobalTable("t", default=int, **options), increment),
    "global set": (
        lambda app, **options: app.SetGlobalTable("t", **options),
        lambda table, key: table[key].add("a member"),
    ),
}


def create_user_of(kind, app, **options):
    declare, use = KINDS[kind]
    table = declare(app, **options)
    add_agent(app, lambda _, value: [use(table, value), 1][1])
    return app


@pytest.mark.parametrize("kind", KINDS)
async def test_one_record_with_another_key_is_refused(tmp_path, kind):
    driver = TopologyDriver(create_user_of(kind, create_app()), tmp_path)
    name = "global_table_conflict" if "global" in kind else "table_key_split"
    with pytest.raises(ConfigError, match=f"{name}:t: .*group_by.*per_partition=True"):
        await run(driver, ("order1", "ann"))
    assert not driver.outputs("out")


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(("key", "options"), [("ann", {}), ("order1", {"per_partition": True})])
async def test_the_own_key_or_a_stated_intent_is_accepted(tmp_path, kind, key, options):
    driver = TopologyDriver(create_user_of(kind, create_app(), **options), tmp_path)
    await run(driver, (key, "ann"))
    assert read_results(driver) == [1]


@pytest.mark.parametrize(
    "options", [{"partitions": 1}, {"ignore_diagnostics": "table_key_split:t"}], ids=str
)
async def test_one_partition_or_a_silenced_diagnostic_allows_any_key(tmp_path, options):
    driver = TopologyDriver(create_user_of("plain", create_app(**options)), tmp_path)
    await run(driver, ("order1", "ann"), (None, "ann"))
    assert read_results(driver) == [1, 1]


async def test_following_the_advice_gives_the_total(tmp_path):
    app = create_app()
    totals, out = app.Table("t", default=int), app.topic("out", value_serializer="json")

    @app.agent(app.topic("orders", key_type=str, value_serializer="json"))
    async def count(stream):
        async for order in stream.group_by("customer", name="customer"):
            await out.send(value=add(totals, order["customer"]))

    driver = TopologyDriver(app, tmp_path)
    await run(driver, *[(f"order{n}", {"customer": "ann"}) for n in range(8)])
    assert read_results(driver) == [*range(1, 9)]


@pytest.mark.parametrize(
    ("key", "options", "derive"),
    [
        (17, {"key_type": int}, str),
        ("17", {}, int),
        (b"17", {"key_type": None}, int),
        (b"ann", {"key_type": None}, bytes.decode),
        ("ann", {"key_serializer": "json"}, str.encode),
        (UUID(int=7), {"key_type": UUID}, str),
        (str(UUID(int=7)), {}, UUID),
        (Decimal("1.50"), {"key_type": Decimal}, Decimal.normalize),
        (Account("a", 1), {"key_type": Account}, lambda key: key),
        (Account("a", 1), {"key_type": Account}, lambda key: (key, "eur")),
        (b'{"id": 7}', JSON_KEYS, lambda key: key["id"]),
        (b'{"schema":{},"payload":{"id":7}}', JSON_KEYS, lambda key: key["payload"]["id"]),
        (b'{"bank":"a","number":1}', JSON_KEYS, lambda key: (key["bank"], key["number"])),
        (("a", 1), {"key_type": tuple[str, int]}, lambda key: (*key, "eur")),
        ("ann", {}, lambda key: ("eur", key)),
        ("ann", {}, lambda key: Account(key, 1)),
        ("a-b", {}, lambda key: f"{key}:12:30"),
        ("a-b", {}, lambda key: f"total/{key}"),
    ],
)
async def test_the_forms_of_a_key_and_keys_that_contain_it_belong_to_it(
    tmp_path, key, options, derive
):
    app = create_app()
    table = app.Table("t", default=int)
    add_agent(app, lambda key, _: add(table, derive(key)), **options)
    driver = TopologyDriver(app, tmp_path)
    await run(driver, (key, 0), (key, 0))
    assert read_results(driver) == [1, 2]


@pytest.mark.parametrize("pair", [lambda *both: both, "{}:{}".format])
async def test_two_record_keys_cannot_own_one_entry_even_after_a_restart(tmp_path, pair):
    def create(name):
        app = create_app()
        table = app.Table("t", default=int)
        add_agent(app, lambda key, other: add(table, pair(key, other)))
        add_agent(app, lambda key, other: add(table, pair(other, key)), "refunds")
        return TopologyDriver(app, tmp_path / name)

    assert partition_for(b"user0", 4) != partition_for(b"user1", 4)
    first, second = create("first"), create("second")
    await run(first, ("user0", "user1"))
    second._log = first._log
    with pytest.raises(ConfigError, match=r"table_key_split:t: .*another position"):
        await run(second, ("user1", "user0"), topic="refunds")
    assert read_results(second) == [1]


async def test_a_record_key_with_the_delimiter_fails_alone(tmp_path):
    app = create_app()
    table = app.Table("t", default=int)
    add_agent(app, lambda key, page: add(table, f"{key}:{page}"))
    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, ("user0", "x:y"))
        await feed(driver, ("user0:x", "z"), ("user0", "x:y"))
    assert read_results(driver) == [1, 2]
    assert len(driver.outputs(DEAD_LETTERS)) == 1


@pytest.mark.parametrize("history", [None, 60])
async def test_a_lookup_of_another_key_is_refused_in_every_partition(tmp_path, history):
    app = create_app()
    prices = app.Table("t", history=history).follow(app.topic("prices", key_type=str))
    add_agent(app, lambda _, item: int(item in prices))
    neighbor = next(e for e in USERS if partition_for(e.encode(), 4) == partition_for(b"tea", 4))

    async def look_up(driver):
        async with driver:
            await feed(driver, ("tea", 3), topic="prices")
            await feed(driver, (neighbor, "tea"))

    with pytest.raises(ConfigError, match=r"table_key_elsewhere:t: .*GlobalTable"):
        await look_up(TopologyDriver(app, tmp_path))


async def test_a_global_table_is_read_with_any_key(tmp_path):
    app = create_app()
    prices = app.GlobalTable("t").follow(app.topic("prices", key_type=str))
    add_agent(app, lambda _, item: prices[item] * len(prices))
    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, ("tea", 3), topic="prices")
        await feed(driver, *[(each, "tea") for each in USERS[:8]])
    assert read_results(driver) == [3] * 8


@pytest.mark.parametrize("scan", [len, list, operator.methodcaller("clear")])
async def test_a_scan_of_one_partition_is_refused(tmp_path, scan):
    app = create_app()
    table = app.Table("t", default=int)
    add_agent(app, lambda *_: scan(table))
    with pytest.raises(ConfigError, match="table_rows_elsewhere:t"):
        await run(TopologyDriver(app, tmp_path), ("ann", 0))


async def test_a_silenced_scan_may_read_the_keys_that_it_finds(tmp_path):
    app = create_app(ignore_diagnostics="table_rows_elsewhere:t")
    table = app.Table("t", default=int)
    add_agent(app, lambda key, _: add(table, key) and sum(table[each] for each in table))
    mates = [each for each in USERS if partition_for(each.encode(), 4) == 0][:2]
    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, (mates[0], 0))
        table.parts[0].evict_cache()
        await feed(driver, (mates[1], 0))
    assert read_results(driver) == [1, 2]


@pytest.mark.parametrize("position", [0, 1])
async def test_a_callback_has_the_record_key_of_its_entry(tmp_path, position):
    app = create_app()
    missed, out = app.Table("missed", default=int), app.topic("out", value_serializer="json")

    async def remind(key, _):
        await out.send(value=add(missed, key[position]))

    timers = app.Timers("t", on_due=remind)
    add_agent(app, lambda key, order: timers.set((key, order), 1) or 0)

    async def fire(driver):
        async with driver:
            await feed(driver, ("ann", "order1"), ("ann", "order2"))
            await driver.finish()
        return read_results(driver)

    if position == 0:
        assert await fire(TopologyDriver(app, tmp_path)) == [0, 0, 1, 2]
    else:
        with pytest.raises(ConfigError, match="table_key_split:missed: on_due of t"):
            await fire(TopologyDriver(app, tmp_path))


async def test_a_callback_of_a_table_per_partition_uses_the_keys_of_its_partition(tmp_path):
    app = create_app()
    missed, out = app.Table("missed", default=int), app.topic("out", value_serializer="json")

    async def remind(_, user):
        await out.send(value=add(missed, user))

    timers = app.Timers("t", on_due=remind, per_partition=True)
    add_agent(app, lambda key, order: timers.set(order, 1, key) or 0)
    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, *[(each, f"order of {each}") for each in USERS[:8]])
        await driver.finish()
    assert read_results(driver) == [0] * 8 + [1] * 8


@pytest.mark.parametrize("is_right", [True, False])
async def test_a_list_may_use_the_key_of_any_of_its_records(tmp_path, is_right):
    app = create_app()
    table, out = app.Table("t", default=int), app.topic("out", value_serializer="json")

    @app.agent(app.topic("orders", key_type=str, value_serializer="json"))
    async def count(stream):
        async for users in stream.take(500, within=0.01):
            for user in users:
                await out.send(value=add(table, user))

    driver = TopologyDriver(app, tmp_path)
    if is_right:
        await run(driver, *[(each, each) for each in USERS * 2])
        assert read_results(driver) == [1] * 48 + [2] * 48
    else:
        with pytest.raises(ConfigError, match="table_key_split:t"):
            await run(driver, ("order1", "ann"))


@pytest.mark.parametrize("windows", [onceflow.Windows(60, grace=1), onceflow.Sessions(60)])
@pytest.mark.parametrize(
    ("key", "per_partition", "is_right"),
    [("ann", False, True), ("order1", True, True), ("order1", False, False)],
)
async def test_an_aggregate_groups_by_a_field_that_belongs_to_the_key(
    tmp_path, windows, key, per_partition, is_right
):
    app = create_app()
    out = app.topic("out", value_serializer="raw")
    counts = app.windowed_aggregate(
        "t", windows, key="user", output=out, per_partition=per_partition
    )

    @app.agent(app.topic("orders", key_type=str, value_serializer="json"))
    async def count(stream):
        async for batch in stream.batches():
            counts.update(batch)

    driver = TopologyDriver(app, tmp_path)
    if is_right:
        await run(driver, (key, {"user": "ann"}))
        assert len(driver.outputs("out")) == 1
    else:
        with pytest.raises(ConfigError, match="table_key_split:t"):
            await run(driver, (key, {"user": "ann"}))


def create_counter(tmp_path, log=None, **options):
    app = create_app(**options)
    table = app.Table("t", default=int)
    add_agent(app, lambda _, user: add(table, user))
    driver = TopologyDriver(app, tmp_path)
    driver._log = log or driver._log
    return driver


def misplace(key):
    """Return a partition that no known partitioner chooses."""
    return min({*range(4)} - {each(key.encode(), 4) for each in PARTITIONERS.values()})


@pytest.mark.parametrize("is_restarted", [False, True])
@pytest.mark.parametrize(
    ("right", "key", "number"),
    [
        (1, None, partition_for(b"user0", 4)),
        (1, "user0", misplace("user0")),
        (40, "user0", misplace("user0")),
        (40, "other", misplace("user0")),
    ],
)
async def test_one_bad_record_fails_by_the_error_policy(tmp_path, right, key, number, is_restarted):
    async def feed_bad_record(driver):
        await driver.feed("orders", "user0", key=key, partition=number)
        await driver.settle()
        await feed(driver, ("user0", "user0"))

    async with create_counter(tmp_path / "first") as driver:
        await feed(driver, *[(each, each) for each in USERS[:right]])
        if not is_restarted:
            await feed_bad_record(driver)
    if is_restarted:
        async with create_counter(tmp_path / "second", driver._log) as driver:
            await feed_bad_record(driver)
    assert read_results(driver) == [1] * right + [2]
    assert len(driver.outputs(DEAD_LETTERS)) == 1


async def test_a_topic_without_keys_is_refused(tmp_path):
    with pytest.raises(ConfigError, match="table_key_split:t: a record of orders that has no key"):
        await run(create_counter(tmp_path), (None, "ann"))


async def test_a_producer_that_ignores_the_keys_is_refused(tmp_path):
    async def feed_misplaced(driver):
        async with driver:
            await driver.feed("orders", "ann", key="ann", partition=misplace("ann"))
            await driver.settle()

    with pytest.raises(ConfigError, match="record_key_elsewhere:orders"):
        await feed_misplaced(create_counter(tmp_path))


@pytest.mark.parametrize("partitioner", PARTITIONERS)
async def test_any_known_partitioner_is_right(tmp_path, partitioner):
    driver = create_counter(tmp_path)
    await run(driver, *[(each, each) for each in USERS * 2], partitioner=partitioner)
    assert read_results(driver) == [1] * 48 + [2] * 48


async def test_a_change_of_the_partitioner_is_refused_after_a_restart(tmp_path):
    first = create_counter(tmp_path / "first")
    await run(first, *[(each, each) for each in USERS], partitioner="crc32")
    second = create_counter(tmp_path / "second", first._log)
    with pytest.raises(ConfigError, match="partitioner_changed:orders"):
        await run(second, *[(each, each) for each in USERS])
    assert read_results(second) == [1] * 48


async def look_up_prices(tmp_path, partitions=4, partitioner=None, **options):
    app = create_app(partitions, ignore_diagnostics=options.pop("ignored", ()))
    prices = app.Table("t").follow(app.topic("prices", key_type=str))
    add_agent(app, lambda key, _: prices.get(key, 0), **options)
    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, *[(each, 3) for each in USERS], topic="prices")
        await feed(driver, *[(each, 0) for each in USERS], partitioner=partitioner)
    return read_results(driver)


@pytest.mark.parametrize(
    ("options", "selector"),
    [
        ({"partitioner": "crc32"}, "partitioners_differ:orders"),
        ({"key_serializer": "json"}, "key_format_mismatch:t"),
        ({"key_type": None}, "key_format_mismatch:t"),
        ({"key_type": None, "partitions": 1}, "key_format_mismatch:t"),
    ],
)
async def test_a_topic_that_is_not_copartitioned_is_refused(tmp_path, options, selector):
    with pytest.raises(ConfigError, match=selector):
        await look_up_prices(tmp_path, **options)


async def test_a_silenced_partitioner_is_not_checked(tmp_path):
    found = await look_up_prices(tmp_path, 4, "crc32", ignored="partitioners_differ:orders")
    assert len(found) == len(USERS)


async def test_workers_that_have_learned_different_rules_stop(tmp_path):
    first = create_counter(tmp_path / "first")
    await run(first, *[(each, each) for each in USERS], partitioner="crc32")

    async def learn_of_the_first(driver):
        async with driver:
            await feed(driver, *[(each, each) for each in USERS])
            store = get_runtime(driver._app).offset_backup.store
            store.snapshot |= await get_runtime(first._app).offset_backup.read_metadata()
            await feed(driver, ("user0", "user0"))

    second = create_counter(tmp_path / "second")
    with pytest.raises(ConfigError, match="partitioners_differ:t"):
        await learn_of_the_first(second)
    assert read_results(second) == [1] * 48


async def test_a_read_after_the_acknowledgement_is_checked(tmp_path):
    app = create_app()
    table = app.Table("t", default=int)

    @app.agent(app.topic("orders", key_type=str, value_serializer="json"))
    async def read(stream):
        async for event in stream.events():
            event.ack()
            table.get(event.value)

    with pytest.raises(ConfigError, match="table_key_split:t"):
        await run(TopologyDriver(app, tmp_path), ("order1", "ann"))


async def test_after_a_misplaced_first_record_the_advice_keeps_the_state(tmp_path, monkeypatch):
    monkeypatch.setattr(prepared_txn_resolution, "fence_transactional_id", lambda *_: None)
    places = {e: [p(e.encode(), 4) for p in PARTITIONERS.values()] for e in USERS}
    stray = next(user for user, (murmur2, crc32, _) in places.items() if murmur2 != crc32)
    first = create_counter(tmp_path / "first")
    await run(first, (stray, stray), partitioner="crc32")
    others = [(each, each) for each in USERS if each != stray]
    second = create_counter(tmp_path / "second", first._log)
    with pytest.raises(ConfigError, match=r"partitioners_differ:orders: .*keeps the state"):
        await run(second, *others)
    ignored = "partitioners_differ:orders"
    third = create_counter(tmp_path / "third", first._log, ignore_diagnostics=ignored)
    async with third:
        await third.settle()
        assert third.table("t") == dict.fromkeys(USERS, 1)
    async with create_counter(tmp_path / "fourth", first._log) as fourth:
        await feed(fourth, *others)
        assert fourth.table("t") == dict.fromkeys(USERS, 2) | {stray: 1}


async def test_a_misplaced_first_record_does_not_outvote_the_records_behind_it(tmp_path):
    crc32 = PARTITIONERS["crc32"]
    mates = [each for each in USERS if partition_for(each.encode(), 4) == 0]
    stray = next(each for each in USERS if each not in mates and crc32(each.encode(), 4) == 0)
    async with create_counter(tmp_path) as driver:
        await driver.feed("orders", stray, key=stray, partition=0)
        await feed(driver, *[(each, each) for each in mates])
        await feed(driver, *[(each, each) for each in USERS])
        assert driver.table("t") == dict.fromkeys(USERS, 1) | dict.fromkeys(mates, 2)
    assert len(driver.outputs(DEAD_LETTERS)) == 1


async def test_another_key_fails_alone_in_a_long_topic_with_few_keys(tmp_path):
    async with create_counter(tmp_path) as driver:
        await feed(driver, *[("ann", "ann")] * 1000)
        await feed(driver, ("ann", None), ("ann", "ann"))
        assert driver.table("t") == {"ann": 1001}
    assert len(driver.outputs(DEAD_LETTERS)) == 1


def transfer(table, payer, payee):
    table[payer] -= 1
    if payee:
        table[payee] += 1


def credit_first(table, payer, payee):
    if payee:
        add(table, payee)
    add(table, payer)


@pytest.mark.parametrize("body", [transfer, credit_first])
async def test_a_transfer_is_refused_however_many_keys_have_been_right(tmp_path, body):
    app = create_app()
    table = app.Table("t", default=int)
    add_agent(app, lambda key, value: body(table, key, value))
    driver = TopologyDriver(app, tmp_path)
    with pytest.raises(ConfigError, match="table_key_split:t"):
        await run(driver, *[(each, None) for each in USERS * 2], ("user0", "stranger"))
    assert driver.outputs(DEAD_LETTERS) == []


@pytest.mark.parametrize("by", [None, "of"])
@pytest.mark.parametrize("use", ["key", "follow", "field"])
async def test_the_results_of_a_table_join_have_the_keys_of_the_left_table(tmp_path, by, use):
    app = create_app()
    options = {"key_type": str, "value_serializer": "json"}
    left, right = (app.Table(e).follow(app.topic(e, **options)) for e in ("left", "right"))
    table = app.Table("t", default=int)
    add_agent(app, lambda key, _: int(key in table))
    if use == "follow":
        table.follow(left.join(right, by=by))
    else:

        @app.agent(left.join(right, by=by))
        async def count(stream):
            async for key, (row, _) in stream.items():
                table[key if use == "key" else row["region"]] += 1

    refusal = pytest.raises(ConfigError, match="table_key_split:t")
    with refusal if use == "field" else nullcontext():
        async with TopologyDriver(app, tmp_path) as driver:
            for topic in ("right", "left", "orders"):
                await feed(driver, *[(e, {"of": e, "region": "eu"}) for e in USERS], topic=topic)
    assert read_results(driver) == ([] if use == "field" else [1] * len(USERS))


async def test_one_wrong_table_key_in_many_records_is_refused(tmp_path):
    async def feed_constant(driver):
        async with driver:
            await feed(driver, *[(each, each) for each in USERS])
            await feed(driver, *[(each, "total") for each in USERS])

    with pytest.raises(ConfigError, match="table_key_split:t"):
        await feed_constant(create_counter(tmp_path))


def test_wrong_keys_that_are_hours_apart_do_not_add_up():
    evidence = TopicEvidence(stored=1)
    assert evidence.is_exception({b"a"}, set())
    evidence.stray_s -= 7200
    assert evidence.is_exception({b"b"}, set())
    assert not evidence.is_exception({b"c"}, set())


SPELLINGS = {
    "spaces": ({"key_type": Account}, '{"bank":"a","number":%d}', '{"bank": "a", "number": %d}'),
    "fields": ({"key_type": Account}, '{"bank":"a","number":%d}', '{"number":%d,"bank":"a"}'),
    "digits": ({"key_type": Decimal}, "%d.5", "%d.50"),
    "case": ({"key_type": UUID}, f"{UUID(int=0xA00)}"[:-2] + "%02d", "0" * 29 + "A%02d"),
    "wrapped": (JSON_KEYS, '{"id":%d}', '{"id": %d}'),
}


def create_speller(tmp_path, name, *, is_followed=False):
    """Return a driver, and pairs of record keys that are equal, but in different partitions."""
    options, *templates = SPELLINGS[name]
    app = create_app()
    table = app.Table("t", default=int, key_type=Account if name in {"spaces", "fields"} else None)
    if is_followed:
        table.follow(app.topic("orders", value_serializer="json", **options))
    else:
        add_agent(
            app, lambda key, _: add(table, key["id"] if name == "wrapped" else key), **options
        )
    pairs = [[(each % number).encode() for each in templates] for number in range(24)]
    split = [each for each in pairs if len({partition_for(key, 4) for key in each}) == 2]
    return TopologyDriver(app, tmp_path), split


@pytest.mark.parametrize(
    ("name", "is_followed"), [*[(each, False) for each in SPELLINGS], ("fields", True)]
)
async def test_one_record_that_spells_its_key_differently_fails_alone(tmp_path, name, is_followed):
    driver, pairs = create_speller(tmp_path, name, is_followed=is_followed)
    async with driver:
        await feed(driver, *[(usual, 1) for usual, _ in pairs])
        await feed(driver, (pairs[0][1], 1), (pairs[0][0], 2))
        assert sorted(driver.table("t").values()) == [1] * (len(pairs) - 1) + [2]
    assert [each.key for each in driver.outputs(DEAD_LETTERS)] == [pairs[0][1]]


@pytest.mark.parametrize("name", SPELLINGS)
async def test_producers_that_spell_keys_differently_are_refused(tmp_path, name):
    driver, pairs = create_speller(tmp_path, name)
    with pytest.raises(ConfigError, match="key_format_mismatch:t"):
        await run(driver, *[(key, 0) for pair in pairs for key in pair])


async def test_a_dataclass_key_has_one_entry_whatever_the_order_of_its_fields(tmp_path):
    app = create_app(partitions=1)
    table = app.Table("t", default=int, key_type=Account)
    add_agent(app, lambda key, _: add(table, key), key_type=Account)
    async with TopologyDriver(app, tmp_path) as driver:
        for first, second in permutations(SPELLINGS["fields"][1:]):
            number = len(driver.outputs("out"))
            await feed(driver, ((first % number).encode(), 0))
            await feed(driver, ((second % number).encode(), 0))
    assert read_results(driver) == [1, 1, 2, 2]


@pytest.mark.parametrize("name", SPELLINGS)
async def test_any_one_spelling_is_right(tmp_path, name):
    driver, pairs = create_speller(tmp_path, name)
    await run(driver, *[(unusual, 0) for _, unusual in pairs * 2])
    assert read_results(driver) == [1] * len(pairs) + [2] * len(pairs)


@pytest.mark.parametrize("records", [10, 100])
async def test_new_members_of_few_keys_need_no_full_check(tmp_path, monkeypatch, records):
    app = create_app()
    table, calls = app.SetTable("t"), []

    def watch(owner, name):
        function = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *a, **k: calls.append(name) or function(*a, **k))

    add_agent(app, lambda key, value: table[key].add(value) or len(table[key]))
    async with TopologyDriver(app, tmp_path) as driver:
        watch(KeyPlacement, "_check_slowly")
        watch(type(table), "create_codec")
        await feed(driver, *((user, n) for n in range(records) for user in USERS[:2]))
        assert read_results(driver) == sorted([*range(1, records + 1)] * 2)
    assert 2 <= len(calls) <= 6


async def test_one_of_few_keys_fails_in_another_partition(tmp_path):
    app = create_app()
    table, home = app.SetTable("t"), partition_for(b"user0", 4)
    add_agent(app, lambda key, value: table[key].add(value) or len(table[key]))
    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, *((user, n) for n in range(2) for user in USERS[:12]))
        await driver.feed("orders", 2, key="user0", partition=(home + 1) % 4)
        await feed(driver, ("user0", 3))
        assert read_results(driver) == [1] * 12 + [2] * 12 + [3]
        assert [each.value for each in driver.outputs(DEAD_LETTERS)] == [b"2"]
