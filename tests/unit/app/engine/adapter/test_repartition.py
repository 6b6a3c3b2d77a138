"""``group_by`` over runs of records treats each record as if it had arrived alone."""

from __future__ import annotations

import asyncio
import json
import random

import faust
import pytest
from faust.exceptions import Skip
from faust.models.fields import StringField

import onceflow
from onceflow.engine.adapter.repartition import build_key_function
from onceflow.errors import ConfigError
from onceflow.testing import TopologyDriver, WorkerFailed

NUMBERS = range(1_500)
BAD = 700


async def regrouped(key, directory):
    """The records of a run after ``group_by``, its dead letters, and the rows of a table."""
    app = onceflow.App("regrouping", topic_partitions=1, on_error="dead_letter")
    calls = app.Table("calls", default=int)
    out = app.topic("out", value_serializer="json")

    @app.agent(app.topic("in", value_serializer="json"))
    async def regroup(stream):
        async for _ in stream.group_by(lambda n: key(n, calls), name="key", topic=out):
            pass

    async with TopologyDriver(app, directory) as driver:
        for number in NUMBERS:
            await driver.feed("in", number, key=b"k%d" % number, timestamp=number + 1.0)
        await driver.settle()
        dead_letters = [letter.value for letter in driver.outputs("regrouping-dead-letter")]
        return driver.outputs("out"), dead_letters, driver.table("calls")


def by_its_event(number, _):
    """The key of the record itself, which only its event has."""
    event = faust.current_event()
    assert event.value == number
    return event.key + b"!" if number != BAD else {}[number]


def by_what_it_counts(number, calls):
    """Fails after it has written something."""
    calls["all"] += 1
    return f"k{number}!" if number != BAD else {}[number]


async def awaited(number):
    await asyncio.sleep(0)
    return f"k{number}!" if number != BAD else {}[number]


def by_what_it_awaits(number, _):
    """Awaits for some records only."""
    return f"k{number}!" if number < BAD / 2 else awaited(number)


@pytest.mark.parametrize("key", [by_its_event, by_what_it_counts, by_what_it_awaits])
async def test_each_record_of_a_run_gets_its_key_and_only_the_failing_one_is_lost(key, tmp_path):
    got, dead_letters, calls = await regrouped(key, tmp_path)
    assert dead_letters == [b"%d" % BAD]
    assert [(each.key, each.value, each.timestamp) for each in got] == [
        (b"k%d!" % number, b"%d" % number, number + 1.0) for number in NUMBERS if number != BAD
    ]
    assert calls == ({"all": len(got)} if key is by_what_it_counts else {})


def by_what_it_skips(number, calls):
    """Leaves most of them out, after it has written something."""
    calls["all"] += 1
    if number % 3:
        raise Skip
    return f"k{number}!"


async def test_records_that_the_key_function_skips_are_omitted_and_its_writes_are_kept(tmp_path):
    got, dead_letters, calls = await regrouped(by_what_it_skips, tmp_path)
    assert dead_letters == []
    assert [(each.key, each.value, each.timestamp) for each in got] == [
        (b"k%d!" % number, b"%d" % number, number + 1.0) for number in NUMBERS if not number % 3
    ]
    assert calls == {"all": len(NUMBERS)}


class Sale(faust.Record):
    number: int
    seller: str


def joining(directory):
    """An app that joins sellers with their sales, and groups the pairs by town."""
    app = onceflow.App("regrouping", topic_partitions=3)
    sales = app.topic("sales", key_type=str, value_type=Sale)
    sellers = app.topic("sellers", key_type=str, value_serializer="json")
    out = app.topic("out", key_type=str, value_serializer="json")
    sold = app.join(sellers, app.group_by(sales, Sale.seller, name="seller"), within=(0, 60))
    totals = app.Table("totals", default=int)

    @app.agent(app.group_by(sold, lambda pair: pair[0]["town"], name="town"))
    async def add(stream):
        async for key, (seller, sale) in stream.items():
            assert key == seller["town"]
            totals[key] += sale.number
            await out.send(key=key, value=totals[key])

    return TopologyDriver(app, directory)


async def test_topics_are_joined_by_another_key_and_pairs_are_grouped_by_a_third(tmp_path):
    async with joining(tmp_path) as driver:
        for number in range(6):
            town = "here" if number % 2 else "there"
            await driver.feed("sellers", {"town": town}, key=f"s{number}", timestamp=1000.0)
        for number in range(600):
            sale = Sale(number=number, seller=f"s{number % 6}")
            await driver.feed("sales", sale, key=f"n{number}", timestamp=999.0 + number % 60)
        await driver.settle()
        assert driver.table("totals") == {
            "there": sum(range(0, 600, 2)) - sum(range(0, 600, 60)),
            "here": sum(range(1, 600, 2)),
        }


def test_invalid_arguments_and_duplicate_names_are_rejected():
    app = onceflow.App("regrouping")
    with pytest.raises(ConfigError, match=r"app.group_by\(\) takes a topic, but got 17"):
        app.group_by(17, str, name="text")
    assert app.group_by("numbers", str, name="text").key_type is None
    with pytest.raises(ConfigError, match="numbers is already grouped by text"):
        app.group_by("numbers", repr, name="text")


async def test_two_modules_group_a_topic_by_one_name_and_each_gets_every_record_once(tmp_path):
    app = onceflow.App("regrouping", topic_partitions=2)
    totals = [app.Table(name, default=int) for name in ("first", "second")]

    def module(total):
        sales = app.topic("sales", key_type=str, value_type=Sale)

        async def add(stream):
            async for sale in stream:
                total[sale.seller] += sale.number

        app.agent(app.group_by(sales, Sale.seller, name="seller"), name=total.name)(add)

    for total in totals:
        module(total)
    async with TopologyDriver(app, tmp_path) as driver:
        for number in range(10):
            await driver.feed("sales", Sale(number=number, seller="ann"), key=f"n{number}")
        await driver.settle()
        assert [driver.table(total.name) for total in totals] == [{"ann": 45}] * 2


class Visit(faust.Record, include_metadata=False):
    page: str
    number: int


def draw_visit(chance, number):
    """An encoded visit whose page has any JSON type, or a value that is not a visit."""
    if chance.random() < 0.02:
        return chance.choice([b"{", b"[]", b'{"number": 1}', b"null", None])
    pages = [f"p{chance.randrange(50)}", "", 'ü"', None, 7, 1.5, True, ["a", 1]]
    [page] = chance.choices(pages, [300, *[1] * 7])
    return json.dumps({"page": page, "number": number}).encode()


async def grouped_visits(key, key_type, seed, directory):
    """The records of the repartition topic, and the keys of the dead letters."""
    app = onceflow.App("regrouping", topic_partitions=1, on_error="dead_letter")
    grouped = app.group_by(app.topic("in", key_type=key_type, value_type=Visit), key, name="page")
    chance = random.Random(seed)
    async with TopologyDriver(app, directory) as driver:
        for number in range(600):
            value = draw_visit(chance, number)
            await driver.feed("in", value, key=b"%d" % number, timestamp=number + 1.0)
        await driver.settle()
        records = driver.outputs(str(grouped))
        dead_letters = [each.key for each in driver.outputs("regrouping-dead-letter")]
    return [(each.key, each.value, each.timestamp, each.headers) for each in records], dead_letters


@pytest.mark.parametrize(("seed", "key_type"), [*enumerate([None, str, bytes, int])])
async def test_a_field_gives_the_same_records_and_failures_as_a_function(seed, key_type, tmp_path):
    records, dead_letters = await grouped_visits(Visit.page, key_type, seed, tmp_path / "field")
    wanted = await grouped_visits(lambda visit: visit.page, key_type, seed, tmp_path / "function")
    assert (records, dead_letters) == wanted
    assert dead_letters
    assert len(records) + len(dead_letters) == 600


class Tracked(faust.Record, include_metadata=False):
    page: str

    def __getattribute__(self, name):
        if name == "page":
            return faust.current_event().key
        return super().__getattribute__(name)


async def test_code_behind_a_key_field_sees_the_event_of_its_own_record(tmp_path):
    app = onceflow.App("regrouping", topic_partitions=1)
    source = app.topic("in", key_type=str, value_type=Tracked)
    grouped = app.group_by(source, Tracked.page, name="page")
    keys = [b"k%d" % number for number in range(12)]
    async with TopologyDriver(app, tmp_path) as driver:
        for some in (keys[:4], keys[4:]):  # The first records create the topic one by one.
            for key in some:
                await driver.feed("in", b'{"page": ""}', key=key)
            await driver.settle()
        assert [each.key for each in driver.outputs(str(grouped))] == keys


class Seller(faust.Record):
    town: str


class Offer(faust.Record):
    seller: Seller


class ShoutedField(StringField):
    def getattr(self, obj):
        return super().getattr(obj).upper()


class Shout(faust.Record):
    text: str = ShoutedField()


def test_nested_fields_and_fields_with_their_own_lookup_are_keys():
    assert build_key_function(Offer.seller.town)(Offer(Seller("here"))) == "here"
    assert build_key_function(Shout.text)(Shout("hey")) == "HEY"


async def count_words_in_batches(transform, directory):
    """Return the word counts of a batch agent that reads ``transform(stream)``."""
    app = onceflow.App("words", topic_partitions=3)
    counts = app.Table("counts", default=int)

    @app.agent(app.topic("in", key_type=str, value_type=str))
    async def count(stream):
        async for batch in transform(stream).batches():
            for key in batch.keys:
                counts[key.decode()] += 1

    async with TopologyDriver(app, directory) as driver:
        await driver.feed_many("in", [(str(number), "abc"[number % 3]) for number in range(30)])
        await driver.settle()
        return driver.table("counts")


async def test_batches_after_group_by_hold_the_repartitioned_records(tmp_path):
    counts = await count_words_in_batches(
        lambda stream: stream.group_by(lambda word: word, name="word"), tmp_path
    )
    assert counts == {"a": 10, "b": 10, "c": 10}


@pytest.mark.parametrize(
    "transform",
    [
        lambda stream: stream.filter(bool),
        lambda stream: stream.echo("copies"),
        lambda stream: stream.filter(bool).group_by(lambda word: word, name="word"),
    ],
    ids=["filter", "echo", "filter before group_by"],
)
async def test_batches_reject_operators_on_single_values(transform, tmp_path):
    with pytest.raises(WorkerFailed, match=r"batches\(\) cannot be combined with filter"):
        await count_words_in_batches(transform, tmp_path)
