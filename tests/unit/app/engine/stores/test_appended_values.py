"""Code that only adds to a long value encodes only its own items, and sees no difference."""

import dataclasses
import enum
from collections import defaultdict
from contextlib import suppress
from datetime import UTC, datetime
from decimal import Decimal
from random import Random
from textwrap import indent
from zoneinfo import ZoneInfo

import faust
import pydantic
import pytest

import onceflow
from harness.driver.table_driver import TableDriver, make_app
from harness.sampling import seeds
from onceflow.engine.serde import value_codec
from onceflow.engine.stores import appended_values
from onceflow.engine.stores.appended_values import AppendedValues
from onceflow.engine.stores.table_partition import create_rollback_point
from onceflow.errors import ConfigError
from onceflow.serialization.tables.encoded_items import LONG_ITEMS
from onceflow.serialization.tables.unread_value import UnreadValue
from onceflow.testing import TopologyDriver

NOON = 1_766_232_000


class Line(pydantic.BaseModel):
    id: int
    price: Decimal = Decimal(1)
    _note: str = "none"


@dataclasses.dataclass
class Row:
    id: int
    at: datetime | None = None


@dataclasses.dataclass
class SpecialRow(Row):
    tags: tuple[str, ...] = ()


class Sale(faust.Record, namespace="appended.Sale"):
    id: int


class Color(enum.StrEnum):
    RED = "red"


def define(body, table, **names):
    """Return a function of a key ``k`` and a new item ``x``, which uses the table ``t``."""
    namespace = {"__name__": "shop", "t": table, "seen": [], **names}
    exec(compile(f"def step(k, x):\n{indent(body, '    ')}", "<shop>", "exec"), namespace)
    return namespace["step"]


@pytest.fixture(autouse=True)
def same_length_for_all_items(monkeypatch):
    """Collections of scalars count as long at the same size as others, so that tests are short."""
    monkeypatch.setattr(appended_values, "SCALARS", frozenset())


@pytest.fixture
def stand_ins(monkeypatch):
    """The stand-ins that tables have handed out."""
    created = []
    create = UnreadValue.__init__

    def note(self, *arguments):
        created.append(id(self))
        create(self, *arguments)

    monkeypatch.setattr(UnreadValue, "__init__", note)
    return created


ADDING = {
    "append": (list, "t[k].append(x)"),
    "in-place sum": (list, "t[k] += [x, x]"),
    "variable": (list, "v = t[k]\nv.append(x)\nt[k] = v"),
    "sum of a variable": (list, "v = t.get(k, [])\nv += (x,)\nt[k] = v\nseen.append(len(v))"),
    "setdefault": (list, "t.setdefault(k, []).extend([x])"),
    "tested first": (list, "if k not in t:\n    t[k] = []\nt[k].append(x)"),
    "None first": (list, "v = t.get(k)\nif v is None:\n    v = []\nv.append(x)\nt[k] = v"),
    "length": (list, "t[k].append(x)\nseen.append(len(t[k]))"),
    "loop": (list, "for each in (x, 0):\n    t[k] += [each]"),
    "set": (set, "v = t[k]\nseen.append(x - 3 in v)\nv.add(x)\nv.add(0)\nt[k] = v"),
    "dict": (dict, "t[k][f'n{x}'] = x"),
    "update": (dict, "v = t[k]\nif x not in v:\n    v.update({x: [x]})\nt[k] = v"),
}
READING = {
    "item": "v = t[k]\nv.append(x)\nseen.append(v[0])",
    "loop": "v = t[k]\nv.append(x)\nseen.append([each for each in v])",
    "argument": "v = t[k]\nv.append(x)\nseen.append(type(v))",
    "alias": "v = t[k]\nw = v\nv.append(x)\nseen.append(w.count(x))",
    "choice": "v = t[k]\nv.append(x)\nseen.append((0 if x < 0 else v).__class__)",
    "other container": "v = t[k]\nv.append(x)\nd = {}\nd[k] = v\nseen.append(type(d[k]))",
    "member": "v = t[k]\nv.append(x)\nseen.append(type([0, v][1]))",
    "closure": "v = t[k]\nv.append(x)\nseen.append((lambda: type(v))())",
    "bound method": "add = t[k].append\nadd(x)\nseen.append(type(add.__self__))",
    "result": "v = t[k]\nv.append(x)\nreturn v",
    "default": "v = t.get(k) or []\nv.append(x)\nt[k] = v",
    "locals": "v = t[k]\nv.append(x)\nseen.append(type(locals()['v']))",
    "own len": "len = type\nv = t[k]\nv.append(x)\nseen.append(len(v))",
    "map": "v = next(map(t.__getitem__, [k]))\nv.append(x)",
    "pattern": "v = t[k]\nv.append(x)\nmatch v:\n    case [*_]:\n        seen.append(1)",
    "text": "v = t[k]\nv.append(x)\nseen.append(f'{v}')",
    "sum": "v = t[k]\nt[k] = v + [x]",
}


def run_steps(directory, kind, body, count=3 * LONG_ITEMS):
    """Run code on a table and on a dict, and compare what it sees and leaves."""
    model, expected, seen = defaultdict(kind), [], []
    app = make_app()
    table = app.Table("t", default=kind)
    driver = TableDriver(app, directory).open(0)
    on_table, on_model = define(body, table, seen=seen), define(body, model, seen=expected)
    for number in range(count):
        with driver.record():
            assert on_table("k", number) == on_model("k", number)
    driver.commit_now()
    assert (table.copy(), seen) == (model, expected)
    driver.close()


@pytest.fixture
def items(monkeypatch):
    """The sizes of the values that tables without a type have encoded or decoded."""
    sizes = []
    encode, decode = value_codec.encode_typed_value, value_codec.decode_typed_value

    def count_encoded(value, **options):
        sizes.append(len(value))
        return encode(value, **options)

    def count_decoded(row):
        sizes.append(len(value := decode(row)))
        return value

    monkeypatch.setattr(value_codec, "encode_typed_value", count_encoded)
    monkeypatch.setattr(value_codec, "decode_typed_value", count_decoded)
    return sizes


@pytest.mark.parametrize("count", [40, 400])
@pytest.mark.parametrize(("kind", "body"), ADDING.values(), ids=ADDING)
def test_each_item_is_encoded_a_fixed_number_of_times(tmp_path, items, kind, body, count):
    run_steps(tmp_path, kind, body, count)
    assert sum(items) < 3 * LONG_ITEMS**2 + 7 * count


@pytest.mark.parametrize("count", [40, 400])
async def test_windows_encode_each_item_a_fixed_number_of_times(tmp_path, items, count):
    app = onceflow.App("shop", topic_partitions=1, web_enabled=False)
    closed = []
    table = app.Table("t", default=list, on_window_close=lambda _, value: closed.append(value))
    table = table.hopping(60, 30, grace=1)

    @app.agent(app.topic("in", key_type=str, value_type=int))
    async def collect(stream):
        async for key, number in stream.items():
            table[key] += [(number, "a")]

    async with TopologyDriver(app, tmp_path) as driver:
        for number in range(count):
            await driver.feed("in", number, key="k", timestamp=NOON + 1)
        await driver.finish()
    assert closed == [[(number, "a") for number in range(count)]] * 2
    assert sum(items) < 2 * (3 * LONG_ITEMS**2 + 7 * count)


@pytest.mark.parametrize("body", READING.values(), ids=READING)
def test_code_that_may_see_the_value_gets_the_real_one(tmp_path, stand_ins, body):
    run_steps(tmp_path, list, body)
    assert not stand_ins


def draw_plain(random, number):
    zone = ZoneInfo("Europe/Berlin") if random.random() < 0.03 else UTC
    return random.choice(
        [
            *(number, f"é{number}", 1.0, None, {"id": number, "tags": [1]}, (number, "a")),
            *(Decimal(number), {"at": datetime(2026, 1, 1, tzinfo=zone)}, Sale(number), b"\xff"),
            *(Color.RED, 2**70, {1: {2}}, {"__faust": 1}),
        ]
    )


def draw_line(random, number):
    line = Line(id=number, **random.choice([{}, {"price": Decimal("1.50")}]))
    line._note = random.choice(["none", "none", f"n{number}"])
    return line


def draw_row(random, number):
    at = datetime(2026, 1, 1, tzinfo=ZoneInfo("Europe/Berlin"))
    return random.choice([Row(number), Row(number, at), SpecialRow(number, None, ("a",))])


def draw_member(random, number):
    return random.choice([number * 64, number * 64, number // 2 * 64, 0])


LIST_STEPS = [
    *[body for kind, body in ADDING.values() if kind is list] * 3,
    "v = t[k]\nv.append(x)\nif len(v) % 2:\n    t[k] = v",
    "v = t[k]\nitem = [x]\nv.append(item)\nt[k] = v\nitem.append(1)",
    "v = t[k]\nv.append(x)\nseen.append(repr(t[k][-2:]))\nv.append(x)",
    "v = t[k]\nv.append(x)\nt[k] = v\nv.append(x)\nt[k].reverse()\nv.append(1)",
    "v = t[k]\nv.append(x)\nt['other'] = v\nv.append(x)",
    "v = t[k]\nv.append(x)\nseen.append(repr(t.pop(k, None)))\nt[k] = v",
    "v = t[k]\nv.append(object())\ntry:\n    t[k] = v\nfinally:\n    seen.append(len(t[k]))",
    "t[k].append(x)\nseen.append(len(t))\nt[k].append(x)",
    "t[k].extend(len(t[k]) for _ in 'ab')",
    "v = t[k]\nv[0] = x",
    "seen.append(x in t[k])",
    "t[k].add(x)",
]
SET_STEPS = [
    *["t[k].add(x)", "v = t[k]\nif x not in v:\n    v.add(x)\n    t[k] = v"] * 6,
    "t[k].add(x)\nseen.append([*t[k]])",
    "t[k].add(float(x))\nt[k].discard(float(x))",
    "seen.append([x in t[k], 0.0 in t[k], len(t[k])])",
    "t[k].add(x)\nt[k] = t[k]\nt[k].add(x + 1)",
]
DICT_STEPS = [
    *["t[k][f'n{len(t[k])}'] = x", "v = t[k]\nv.update({f'm{len(v)}': x})\nt[k] = v"] * 8,
    "v = t[k]\nv['new'] = 1\nv['new'] = x",
    "t[k]['n0'] = x",
    "t[k][f'n{len(t[k])}'] = x\nseen.append(repr(t[k]))",
]
KINDS = {
    "list": (list, None, draw_plain, LIST_STEPS),
    "models": (list, list[Line], draw_line, LIST_STEPS),
    "subclasses": (list, list[Row], draw_row, LIST_STEPS),
    "positions": (list, tuple[Row, Line], draw_row, LIST_STEPS),
    "set": (set, None, draw_member, SET_STEPS),
    "declared set": (set, set[int], draw_member, SET_STEPS),
    "dict": (dict, None, draw_plain, DICT_STEPS),
    "dict of models": (dict, dict[str, Line], draw_line, DICT_STEPS),
    "numbered": (dict, dict[int, Row], draw_row, ["t[k][len(t[k])] = x"] * 9 + ["t[k][0] = x"]),
}


def run_random_steps(directory, name, seed, commit_share):
    """Return what random code sees, which of its records fail, and the rows that it leaves."""
    kind, value_type, draw, bodies = KINDS[name]
    random, commits, seen = Random(seed), Random(seed), []
    app = make_app()
    table = app.Table("t", default=kind, value_type=value_type)
    driver = TableDriver(app, directory).open(0)
    steps = {body: define(body, table, seen=seen) for body in bodies}
    for number in range(70):
        point = create_rollback_point(table.parts[0])
        try:
            with driver.record():
                steps[random.choice(bodies)]("k", draw(random, number))
            if random.random() < 0.05:
                raise KeyError
        except (TypeError, AttributeError, LookupError, ConfigError) as error:
            seen.append(type(error))
            point.roll_back()
        point.release()
        if commits.random() < commit_share:
            driver.commit_now()
    driver.commit_now()
    rows = None if kind is set else dict(driver.stores[0].scan("t"))
    values = repr(table.copy())
    driver.close()
    return seen, values, rows


@pytest.mark.parametrize("name", KINDS)
@pytest.mark.parametrize("seed", seeds(8, regular=1))
def test_results_and_rows_are_those_of_whole_values(tmp_path, monkeypatch, stand_ins, name, seed):
    found = run_random_steps(tmp_path / "added", name, seed, commit_share=0.03)
    assert bool(stand_ins) == (name != "positions")
    monkeypatch.setattr(AppendedValues, "is_wanted_by", lambda *_: False)
    expected = run_random_steps(tmp_path / "whole", name, seed, commit_share=0.1)
    assert found[:2] == expected[:2]
    assert found[2] == expected[2] or KINDS[name][2] is draw_plain


@pytest.mark.parametrize("options", [{}, {"ttl": 3600}])
@pytest.mark.parametrize("bad", ["too large", "not storable", "fails later"])
async def test_a_bad_item_fails_only_its_own_record(tmp_path, stand_ins, bad, options):
    app = onceflow.App("shop", topic_partitions=1, retries_max=0, web_enabled=False)
    table = app.Table("t", default=list, **options)
    item = {"too large": Random(0).randbytes(2**20).hex(), "not storable": print}.get(bad, 0)

    @app.agent(app.topic("in", key_type=int, value_type=int), on_error="dead_letter")
    async def collect(stream):
        async for key, number in stream.items():
            table[key] += [item if number % 25 == 24 else number]
            if bad == "fails later" and number % 25 == 24:
                raise ValueError(number)

    async with TopologyDriver(app, tmp_path, size_limits="enforce") as driver:
        for number in range(60):
            await driver.feed("in", number, key=7, timestamp=NOON + number)
        await driver.settle()
        assert driver.table("t") == {7: [each for each in range(60) if each % 25 != 24]}
        assert len(driver.outputs("shop-dead-letter")) == 2
    assert stand_ins


async def test_an_expired_value_is_not_added_to(tmp_path, stand_ins):
    app = onceflow.App("shop", topic_partitions=1, web_enabled=False)
    table = app.Table("t", default=list, ttl=60)

    @app.agent(app.topic("in", key_type=str, value_type=int))
    async def collect(stream):
        async for key, number in stream.items():
            table[key] += [await read(number)]

    async def read(number):
        return number

    async with TopologyDriver(app, tmp_path) as driver:
        for number in [*range(30), 100, 101]:
            await driver.feed("in", number, key="k", timestamp=NOON + number)
        await driver.settle()
        assert driver.table("t") == {"k": [100, 101]}
    assert stand_ins


def test_an_item_that_is_changed_after_its_record_is_reported(tmp_path, stand_ins):
    app = make_app()
    table = app.Table("t", default=list)
    driver = TableDriver(app, tmp_path).open(0)
    step = define("t[k].append(x)", table)
    items = [[] for _ in range(30)]
    for item in items:
        with driver.record():
            step("k", item)
    items[-1].append("late")
    with suppress(ConfigError):
        driver.commit_now()
    assert "changed after its record" in str(table.context.diagnostics.build_error())
    assert stand_ins
    driver.close()
