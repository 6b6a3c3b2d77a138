"""Keys that are equal in Python are one key in every kind of table, and others never merge."""

import dataclasses
import enum
import operator
import random
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from functools import partial
from typing import Any
from uuid import UUID

import attrs
import faust
import msgspec
import pydantic
import pytest

import onceflow
from harness.driver.intents import CHOSEN_PARTITIONS
from onceflow.engine.stores.equal_key_lookup import iter_equal_keys
from onceflow.engine.stores.table_partition import create_rollback_point
from onceflow.errors import SerializationError
from onceflow.serialization.tables.key_equality import (
    check_key_lossless,
    encode_canonical_key,
    encode_key_json,
)
from onceflow.testing import TopologyDriver

NOON = datetime(2026, 1, 1, 23, 30, tzinfo=UTC)
IN_INDIA = NOON.astimezone(timezone(timedelta(hours=5, minutes=30)))
ID = UUID(int=7)
KINDS = ["plain", "global", "tumbling", "session", "sliding", "timers", "set"]


@attrs.frozen
class Device:
    _serial: Any


@attrs.frozen
class BareDevice:
    """Is stored as a `Device` was by 0.2.0, without the private field."""


@attrs.frozen
class Memo:
    name: str
    _hits: int

    def __eq__(self, other):
        return isinstance(other, Memo) and self.name == other.name

    def __hash__(self):
        return hash(self.name)


@dataclasses.dataclass(frozen=True)
class Slug:
    title: str
    _lower: str = ""

    def __post_init__(self):
        object.__setattr__(self, "_lower", self.title.lower())


@dataclasses.dataclass(frozen=True)
class Price:
    note: str = dataclasses.field(compare=False)
    amount: Decimal


@dataclasses.dataclass(frozen=True)
class Document:
    name: str
    _id: str = ""


@dataclasses.dataclass(frozen=True)
class Folder:
    name: str


class Quote(pydantic.BaseModel, frozen=True):
    amount: Decimal = pydantic.Field(serialization_alias="Amount")
    at: datetime


class Login(pydantic.BaseModel, frozen=True):
    secret: pydantic.SecretStr


class Tenant(pydantic.BaseModel, frozen=True):
    region: str = pydantic.Field(exclude=True)


class Pair(pydantic.RootModel[tuple[int, Decimal]], frozen=True):
    pass


class Row(msgspec.Struct, frozen=True, array_like=True, tag=True):
    amount: Decimal


class Rate(faust.Record):
    percent: Decimal


Colour = enum.Enum("Colour", {"RED": 1})
Size = enum.Enum("Size", {"SMALL": 1})

EQUAL: list[tuple[Any, Any]] = [
    (Decimal("1.50"), Decimal("1.5")),
    (Decimal("2E+2"), Decimal("200.00")),
    (Decimal("-0.00"), Decimal(0)),
    (1, True),
    (7.0, 7),
    (IN_INDIA, NOON),
    (frozenset([16, 24]), frozenset([24, 16])),
    ({"a": 1, "b": 2}, {"b": 2, "a": 1}),
    (("eur", Decimal("3.10"), NOON), ("eur", Decimal("3.1"), IN_INDIA)),
    (Price("a", Decimal("4.50")), Price("b", Decimal("4.5"))),
    (Quote(amount=Decimal("5.0"), at=NOON), Quote(amount=Decimal(5), at=IN_INDIA)),
    (Rate(Decimal("6.0")), Rate(Decimal(6))),
    (Pair((1, Decimal("19.90"))), Pair((1, Decimal("19.9")))),
    (Row(Decimal("1.10")), Row(Decimal("1.1"))),
    ((Colour.RED, enum.StrEnum("Letter", ["a"]).a), (Colour.RED, "a")),
]
ACROSS_TYPES = [(Decimal("8.0"), 8), (9, Decimal(9)), (0.25, Decimal("0.250"))]


def spellings(key, stored):
    def seek(start, stop):
        return min((each for each in stored if start <= each < stop), default=None)

    return [*iter_equal_keys(key, b"", seek)]


@pytest.mark.parametrize("pair", [*EQUAL, *ACROSS_TYPES, (-0.0, 0), (1e22, 10**22)], ids=repr)
def test_equal_keys_find_each_other_and_have_one_canonical_form(pair):
    stored = [encode_key_json(first) for first, _ in EQUAL if first not in pair]
    for one, other in (pair, pair[::-1]):
        assert encode_key_json(other) in spellings(one, [*stored, encode_key_json(other)])
        assert encode_canonical_key(one) == encode_canonical_key(other)


@pytest.mark.parametrize(
    "key", [Document("a", "1"), ("a", Login(secret="x")), Tenant(region="eu")], ids=repr
)
def test_key_whose_json_leaves_out_a_part_is_rejected(key):
    with pytest.raises(SerializationError, match="would be the same key"):
        check_key_lossless(key)


def counter(app, kind):
    """Return a table, and a function that counts a key in it and returns the count."""
    if kind == "set":
        table = app.SetTable("seen")
        return table, lambda key, n: table[key].add(n) or len(table[key])
    if kind == "timers":
        table = app.Timers("seen", on_due=lambda key, value: None)

        def count_timer(key, _):
            table.set(key, 4e9, table[key].value + 1 if key in table else 1)
            return table[key].value

        return table, count_timer
    table = (app.GlobalTable if kind == "global" else app.Table)("seen", default=int)
    if kind in {"tumbling", "session", "sliding"}:
        merge = {} if kind == "tumbling" else {"merge": operator.add}
        table = getattr(table, kind)(3600, grace=60, **merge)

    def count(key, _):
        table[key] += 1
        return table[key] if kind in {"plain", "global"} else table[key].value()

    return table, count


async def results_of(app, step, keys, directory, *, forgets):
    """Call ``step`` with each key in an agent; return its results, or the errors."""
    results = []

    @app.agent(app.topic("in"))
    async def run(stream):
        async for index in stream:
            try:
                results.append(step(keys[index], index))
            except SerializationError as error:
                results.append(str(error))

    async with TopologyDriver(app, directory) as driver:
        for index in range(len(keys)):
            await driver.feed("in", index, timestamp=1_800_000_000)
            if forgets:
                await driver.settle()
                for table in app.tables.values():
                    table.parts[0].clear_cache_entries()
        await driver.settle()
    return results


@pytest.mark.parametrize("forgets", [False, True])
@pytest.mark.parametrize("kind", KINDS)
async def test_equal_keys_share_an_entry(kind, forgets, tmp_path, caplog):
    app, pairs = onceflow.App("shop", topic_partitions=1), EQUAL + ACROSS_TYPES * (kind != "set")
    keys = [key for pair in zip(*pairs, strict=True) for key in pair]
    counts = await results_of(app, counter(app, kind)[1], keys, tmp_path, forgets=forgets)
    assert counts == [1] * len(pairs) + [2] * len(pairs)
    assert "stored as text" not in caplog.text


@pytest.mark.parametrize("forgets", [False, True])
@pytest.mark.parametrize("kind", KINDS[:-1])
@pytest.mark.parametrize(
    ("keys", "is_reported"),
    [
        (["1.50", Decimal("1.5")], True),
        ([("a", IN_INDIA.isoformat()), ("a", NOON)], True),
        ([Decimal("1.50"), Decimal("1.5")], False),
    ],
)
async def test_key_that_finds_the_entry_of_another_text_is_reported(
    keys, is_reported, kind, forgets, tmp_path, caplog
):
    app = onceflow.App("shop", topic_partitions=1)
    assert await results_of(app, counter(app, kind)[1], keys, tmp_path, forgets=forgets) == [1, 2]
    assert caplog.text.count("ambiguous_key ") == is_reported


@pytest.mark.parametrize(
    ("key_type", "keys", "expected"),
    [
        (Decimal, ["1.50", Decimal("1.5")], [1, 2]),
        (None, [("text", "1.50"), ("amount", Decimal("1.5"))], [1, 1]),
    ],
)
async def test_remedies_for_mixed_key_types(key_type, keys, expected, tmp_path, caplog):
    app = onceflow.App("shop", topic_partitions=1)
    table = app.Table("seen", default=int, key_type=key_type)

    def count(key, _):
        table[key] += 1
        return table[key]

    assert await results_of(app, count, keys, tmp_path, forgets=True) == expected
    assert "ambiguous_key " not in caplog.text


async def test_equal_members_are_one_member(tmp_path):
    app = onceflow.App("shop", topic_partitions=1)
    table, members = app.SetTable("seen"), [key for pair in EQUAL for key in pair]

    def add(member, _):
        table["all"].add(member)
        return len(table["all"])

    sizes = await results_of(app, add, members, tmp_path, forgets=True)
    assert sizes == [1 + index // 2 for index in range(len(members))]


async def test_entry_keeps_the_key_form_that_created_it(tmp_path):
    app = onceflow.App("shop", topic_partitions=1)
    table, count = counter(app, "plain")

    def step(key, index):
        count(key, index)
        return [str(each) for each in table]

    keys = [Decimal("1.50"), Decimal("1.5")]
    assert await results_of(app, step, keys, tmp_path, forgets=True) == [["1.50"], ["1.50"]]


@pytest.mark.parametrize(
    "keys",
    [
        (ID, str(ID)),
        (str(ID), ID),
        (date(2026, 1, 1), "2026-01-01"),
        ("1", Decimal(1)),
        (b"17", 17),
        (Colour.RED, Size.SMALL),
        (Folder("a"), Document("a")),
    ],
    ids=repr,
)
@pytest.mark.parametrize("forgets", [False, True])
async def test_keys_with_the_same_json_share_an_entry(keys, forgets, tmp_path, caplog):
    app = onceflow.App("shop", topic_partitions=1)
    counts = await results_of(app, counter(app, "plain")[1], keys * 2, tmp_path, forgets=forgets)
    assert counts == [1, 2, 3, 4]
    assert forgets or caplog.text.count("ambiguous_key ") == 1


@pytest.mark.parametrize("forgets", [False, True])
@pytest.mark.parametrize("kind", KINDS)
async def test_key_and_its_text_count_together(kind, forgets, tmp_path):
    app, keys = onceflow.App("shop", topic_partitions=1), [str(ID), ID] * 2
    counts = await results_of(app, counter(app, kind)[1], keys, tmp_path, forgets=forgets)
    assert counts == [1, 2, 3, 4]


@pytest.mark.parametrize("forgets", [False, True])
async def test_table_has_the_keys_of_a_dict_after_misses_and_deletions(forgets, tmp_path):
    app, draw = onceflow.App("shop", topic_partitions=1), random.Random(0)
    table, model = app.Table("seen"), {}
    forms = [1, 1.0, True, Decimal("1.0"), Decimal("1.00"), ("a", 2), ("a", 2.0)]
    actions = [
        lambda mapping, key, _: mapping.get(key),
        lambda mapping, key, _: mapping.pop(key, None),
        operator.setitem,
    ]
    steps = [(draw.choice(actions), draw.choice(forms)) for _ in range(80)]

    def apply(mapping, step, index):
        return step[0](mapping, step[1], index), sorted(map(repr, mapping.items()))

    found = await results_of(app, partial(apply, table), steps, tmp_path, forgets=forgets)
    assert found == [apply(model, step, index) for index, step in enumerate(steps)]


@pytest.mark.parametrize("forgets", [False, True])
async def test_entry_keeps_its_recorded_key_type_until_it_is_deleted(forgets, tmp_path):
    app, text = onceflow.App("shop", topic_partitions=1), str(ID)
    table, count = counter(app, "plain")

    def step(key, index):
        _ = table.pop(text) if key is None else count(key, index)
        return [*table]

    found = await results_of(app, step, [text, ID, text, None, text], tmp_path, forgets=forgets)
    assert found == [[text], [ID], [ID], [], [text]]


@pytest.mark.parametrize(("first", "second"), [(ID, str(ID)), (1.0, 1)], ids=repr)
async def test_rollback_point_restores_the_key_of_a_replaced_entry(first, second, tmp_path):
    app = onceflow.App("shop", topic_partitions=1)
    table = app.Table("seen", default=int)

    def step(*_):
        table[first] = 1
        roll_back, release = create_rollback_point(table.parts[0])
        table[second] = table.pop(first) + 10
        roll_back()
        release()
        table[second] += 1
        return repr([*table.items()])

    assert await results_of(app, step, [0], tmp_path, forgets=False) == [repr([(first, 2)])]


@pytest.mark.parametrize("forgets", [False, True])
@pytest.mark.parametrize("kind", KINDS)
async def test_private_fields_count_as_in_a_dict(kind, forgets, tmp_path):
    app = onceflow.App("shop", topic_partitions=1)
    keys = [Device(each) for each in ("a", "b", "a", Decimal("1.5"), Decimal("1.50"))]
    keys += [
        wrap(Device(each)) for wrap in (lambda key: (1, key), Folder, Device) for each in "aba"
    ]
    keys += [Memo("a", 1), Memo("a", 2), Slug("A"), Slug("A")]
    keys += [Device("7"), Device(7), ("7", Device("a")), (7, Device("a"))]
    counts = await results_of(app, counter(app, kind)[1], keys, tmp_path, forgets=forgets)
    assert counts == [keys[: at + 1].count(key) for at, key in enumerate(keys)]


async def test_window_callback_gets_the_private_fields_of_its_key(tmp_path):
    app, closed = onceflow.App("shop", topic_partitions=1), {}
    table = app.Table(
        "seen",
        default=int,
        key_type=Device,
        on_window_close=lambda key, count: closed.update({key[0]: count}),
    ).tumbling(60, grace=0)

    @app.agent(app.topic("in"))
    async def run(stream):
        async for serial in stream:
            table[Device(serial)] += 1

    async with TopologyDriver(app, tmp_path) as driver:
        for serial in (1, 2, 1):
            await driver.feed("in", serial, timestamp=1_700_000_000)
        await driver.finish()
    assert closed == {Device(1): 2, Device(2): 1}


async def test_private_fields_tell_ids_and_set_members_apart(tmp_path):
    app, sizes = onceflow.App("shop", topic_partitions=1), []
    table = app.SetTable("seen")

    @app.agent(app.topic("in"))
    async def run(stream):
        async for serial in stream.deduplicate(key=Device, within=60, name="device"):
            table["all"].add(Device(serial))
            sizes.append(len(table["all"]))

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed_many("in", [(b"k", serial) for serial in (1, 2, 1)])
        await driver.settle()
    assert sizes == [1, 2]


@pytest.mark.parametrize("kind", KINDS)
async def test_entry_without_private_fields_stays_reachable(kind, tmp_path):
    app = onceflow.App("shop", topic_partitions=1)
    keys = [("old", BareDevice()), ("old", Device("a")), ("new", Device("a")), ("new", Device("b"))]
    assert encode_key_json(keys[0]) == encode_key_json(keys[1])
    count = counter(app, kind)[1]
    assert await results_of(app, count, keys, tmp_path, forgets=True) == [1, 2, 1, 1]


async def test_set_member_without_private_fields_stays_reachable(tmp_path):
    app = onceflow.App("shop", topic_partitions=1)
    table = app.SetTable("seen")

    def step(member, index):
        was_member = member in table["all"]
        (table["all"].discard if index == 2 else table["all"].add)(member)
        return was_member, len(table["all"])

    members = [BareDevice(), Device("a"), Device("a")]
    found = await results_of(app, step, members, tmp_path, forgets=True)
    assert found == [(False, 1), (True, 1), (True, 0)]


async def test_declared_key_type_makes_a_key_and_its_text_one_key(tmp_path):
    app = onceflow.App("shop", topic_partitions=1)
    table = app.Table("seen", default=int, key_type=UUID)

    def count(key, _):
        table[key] += 1
        return table[key]

    assert await results_of(app, count, [ID, str(ID)], tmp_path, forgets=False) == [1, 2]


async def test_number_does_not_find_a_text_of_its_digits(tmp_path):
    app = onceflow.App("shop", topic_partitions=1)
    keys = ["1", 1, "2.50", 2.5]
    assert await results_of(app, counter(app, "plain")[1], keys, tmp_path, forgets=True) == [1] * 4


@pytest.mark.parametrize("kind", ["plain", "tumbling", "session", "timers", "set"])
async def test_lookup_finds_the_entry_of_an_equal_key(kind, tmp_path):
    app = onceflow.App("shop", topic_partitions=2, ignore_diagnostics=CHOSEN_PARTITIONS)
    table, count = counter(app, kind)
    pairs = [(first, second) for first, second in EQUAL if second != 7]

    @app.agent(app.topic("in"))
    async def run(stream):
        async for index in stream:
            count(pairs[index][0], index)

    async with TopologyDriver(app, tmp_path) as driver:
        for index in range(len(pairs)):
            await driver.feed("in", index, timestamp=1_800_000_000)
        await driver.settle()
        assert [key for _, key in pairs if not (await table.lookup(key)).rows] == []
        assert not (await table.lookup(Decimal("1.51"))).rows


async def test_versioned_table_finds_the_versions_of_an_equal_key(tmp_path):
    app = onceflow.App("shop", topic_partitions=1)
    rates = app.topic("rates", key_type=Decimal, value_serializer="json")
    table = app.Table("rates-by-size", history=3600).follow(rates)
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("rates", 1, key=b"1.50", timestamp=1_800_000_000)
        await driver.feed("rates", 2, key=b"1.5", timestamp=1_800_000_010)
        await driver.settle()
        found = [table.value_at(Decimal("1.500"), 1_800_000_000 + later_s) for later_s in (5, 15)]
        assert (found, len(table)) == ([1, 2], 1)
