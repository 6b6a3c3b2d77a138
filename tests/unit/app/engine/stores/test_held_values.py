"""A table value that is changed in place is stored, unless the code declines the change."""

import dataclasses
import enum
import json
import operator
import re
import weakref
from collections import defaultdict
from datetime import UTC, datetime
from decimal import Decimal
from functools import cached_property
from typing import Any
from zoneinfo import ZoneInfo

import faust
import msgspec
import pydantic
import pytest

import onceflow
from harness.driver.value_programs import AS_IN_A_DICT, DECLINING, UNDECIDED, compile_agent, new
from onceflow.engine.stores import held_values, symbolic_stack
from onceflow.errors import ConfigError
from onceflow.testing import TopologyDriver

NOON = 1_766_232_000
RECORDS = [("ann", 30, 0), ("ann", 500, 1), ("bob", 600, 2), ("bob", 5, 3), ("ann", 20, 70)]
APPEND = "t[k]['log'].append(x)"
LOGS = {"ann": [30, 500, 20], "bob": [600, 5]}


@pytest.fixture
def app():
    return onceflow.App("bank", topic_partitions=1, retries_max=1, strict=True, web_enabled=False)


def declare(app, body, table, loop="k, x in stream.items()", names=(), **options):
    """Declare an agent with this loop body, and return what it observes."""
    seen = []
    function = compile_agent(body, table, loop, seen=seen, **dict(names))
    app.agent(app.topic("in", key_type=str, value_serializer="json"), **options)(function)
    return seen


async def feed(driver, records=RECORDS, *, commits=False):
    for key, cents, at in records:
        await driver.feed("in", cents, key=key, timestamp=NOON + at)
        if commits:
            await driver.settle()
    await driver.settle()


async def run(app, directory, records=RECORDS, *, commits=False):
    async with TopologyDriver(app, directory) as driver:
        await feed(driver, records, commits=commits)
        assert driver.outputs("bank-dead-letter") == []
        return driver.table("t")


def get_field(table, name):
    return {key: value[name] for key, value in table.items()}


class ListStream:
    async def items(self):
        for key, cents, _ in RECORDS:
            yield key, cents


@pytest.mark.parametrize("commits", [False, True])
@pytest.mark.parametrize("body", AS_IN_A_DICT.values(), ids=AS_IN_A_DICT)
async def test_a_table_gives_the_results_of_a_dict(app, tmp_path, body, commits):
    expected, expected_seen = defaultdict(new), []
    await compile_agent(body, expected, seen=expected_seen)(ListStream())
    seen = declare(app, body, app.Table("t", default=new))
    assert await run(app, tmp_path, commits=commits) == expected
    assert seen == expected_seen


@pytest.mark.parametrize("body", DECLINING.values(), ids=DECLINING)
async def test_a_change_that_is_assigned_on_other_paths_is_discarded(app, tmp_path, body):
    seen = declare(app, f"{body}\nseen.append(t[k]['cents'])", app.Table("t", default=new))
    assert get_field(await run(app, tmp_path), "cents") == {"ann": 50, "bob": 95}
    assert seen == ([70, 95, 50] if "continue" in body else [70, 70, 100, 95, 50])


async def test_unknown_bytecode_refuses_only_unassigned_changes(app, tmp_path, monkeypatch):
    monkeypatch.setattr(symbolic_stack, "_COMPUTES", re.compile("NO_INSTRUCTION"))
    body = "a = t[k]\na['cents'] -= x\nif a['cents'] >= 0:\n    t[k] = a"
    declare(app, body, app.Table("t", default=new))
    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, RECORDS[:1])
        assert get_field(driver.table("t"), "cents") == {"ann": 70}
        with pytest.raises(ConfigError, match="value_not_assigned:t"):
            await feed(driver, RECORDS[1:2])


async def test_a_dry_run_stores_nothing(app, tmp_path):
    body = "a = t[k]\na['cents'] -= x\nif not DRY_RUN:\n    t[k] = a"
    declare(app, body, app.Table("t", default=new))
    assert await run(app, tmp_path) == {}


TWO_COPIES = "a = t[k]\na['cents'] -= x\nt[k]['log'].append(x)\nif a['cents'] >= 0:\n    t[k] = a"
KEPT = "if k not in kept:\n    kept[k] = t[k]\nkept[k]['log'].append(x)"
SHARED = "t.setdefault(k, kept)\nt[k][k] = x"


@pytest.mark.parametrize("body", [*UNDECIDED.values(), TWO_COPIES, KEPT, SHARED])
async def test_a_change_that_cannot_be_stored_or_discarded_is_refused(app, tmp_path, body):
    declare(app, body, app.Table("t", default=new), names={"kept": {}})
    async with TopologyDriver(app, tmp_path) as driver:
        with pytest.raises(ConfigError, match=r"<bank>:\d+: value_not_assigned:t.*deepcopy"):
            await feed(driver)
    assert driver.outputs("bank-t-changelog") == driver.outputs("bank-dead-letter") == []


async def test_a_value_is_still_watched_after_a_commit(app, tmp_path):
    declare(app, KEPT, app.Table("t", default=new), names={"kept": {}})
    with pytest.raises(ConfigError, match="after its record had finished"):
        await run(app, tmp_path, commits=True)


@pytest.mark.parametrize("commits", [False, True])
@pytest.mark.parametrize(
    "body",
    [
        "a = kept.setdefault(k, t[k])\na['log'].append(x)\nt[k] = a",
        "kept['log'] = [*t[k]['log'], x]\nt[k] = kept",
    ],
)
async def test_a_kept_value_may_be_assigned_again(app, tmp_path, body, commits):
    declare(app, body, app.Table("t", default=new), names={"kept": {}})
    assert get_field(await run(app, tmp_path, commits=commits), "log") == LOGS


async def test_a_silenced_refusal_discards_the_change(tmp_path):
    app = onceflow.App("bank", topic_partitions=1, ignore_diagnostics=["value_not_assigned:t"])
    declare(app, UNDECIDED["rebuilt"], app.Table("t", default=new))
    assert await run(app, tmp_path) == {}


async def call(value):
    return value


@pytest.mark.parametrize(
    ("loop", "body", "options"),
    [
        ("es in stream.take_events(3, 0.01)", "for e in es:\n    t[e.key]['log'] += [e.value]", {}),
        ("b in stream.batches()", "for k, x in zip(b.keys, b.values):\n    LOG_RAW", {}),
        ("e in stream.noack().events()", "t[e.key]['log'].append(e.value)\ne.ack()", {}),
        ("k, x in stream.items()", f"{APPEND}\nyield x", {}),
        ("k, x in stream.items()", f"await asyncio.sleep(0)\n{APPEND}", {"concurrency": 4}),
        ("k, x in stream.items()", APPEND, {"concurrency": 4, "in_order": "key"}),
        ("k, (x, _) in stream.items()", APPEND, {"ahead": call}),
        ("_ in stream.filter(lambda x: log(x))", "pass", {}),
        ("_ in stream.filter(lambda x: log(x)).take(3, 0.01)", "pass", {}),
        ("_ in stream.group_by(lambda x: log(x) or 'all', name='all')", "pass", {}),
    ],
)
async def test_every_way_to_read_a_stream_stores_changes(app, tmp_path, loop, body, options):
    table = app.Table("t", default=new)

    def log(cents):
        table[faust.current_event().key]["log"].append(cents)

    body = body.replace("LOG_RAW", "t[k.decode()]['log'].append(int(x))")
    declare(app, body, table, loop, {"log": log}, **options)
    assert get_field(await run(app, tmp_path), "log") == LOGS


async def test_a_record_whose_agent_leaves_the_loop_stores_its_changes(app, tmp_path):
    table = app.Table("t", default=list)

    @app.agent(app.topic("in", key_type=str, value_serializer="json"))
    async def book(stream):
        while True:
            async for key, cents in stream.items():
                table[key].append(cents)
                break

    assert await run(app, tmp_path) == LOGS


@pytest.mark.parametrize("options", [{}, {"concurrency": 2, "in_order": "key"}])
@pytest.mark.parametrize(
    "failure",
    [
        "1 / (x - 500)",
        "len(t.get(k)), k in t\n1 / (x - 500)",
        "if x == 500:\n    t[k]['log'].append(print)",
    ],
)
async def test_a_failed_record_stores_nothing(app, tmp_path, failure, options):
    declare(app, f"{APPEND}\n{failure}", app.Table("t", default=new), **options)
    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver)
        assert get_field(driver.table("t"), "log") == {"ann": [30, 20], "bob": [600, 5]}
        assert [each.value for each in driver.outputs("bank-dead-letter")] == [b"500"]


async def test_a_retried_record_stores_its_change_once(app, tmp_path):
    body = f"{APPEND}\nif x == 500 and not seen:\n    seen.append(x)\n    raise ConnectionError"
    seen = declare(app, body, app.Table("t", default=new))
    assert get_field(await run(app, tmp_path), "log") == LOGS
    assert seen == [500]


async def test_concurrent_records_lose_no_change_to_one_entry(app, tmp_path):
    body = "a = t['all']\nawait asyncio.sleep(0.001)\na['log'].append(x)"
    declare(app, body, app.Table("t", default=new), concurrency=4)
    assert sorted((await run(app, tmp_path))["all"]["log"]) == [5, 20, 30, 500, 600]


@dataclasses.dataclass
class Plain:
    cents: Decimal = Decimal(0)


@dataclasses.dataclass(slots=True)
class Slotted:
    cents: int = 0


@dataclasses.dataclass
class Cached:
    cents: int = 0

    @cached_property
    def euros(self):
        return self.cents / 100


class Validated(pydantic.BaseModel):
    cents: int = 0


class Private(pydantic.BaseModel):
    _cents: int = 0

    @property
    def cents(self):
        return self._cents

    @cents.setter
    def cents(self, cents):
        self._cents = cents


class Struct(msgspec.Struct):
    cents: int = 0


class Item(faust.Record):
    cents: int = 0


class Cart(faust.Record):
    item: Item


@pytest.mark.parametrize("cls", [Plain, Slotted, Cached, Validated, Private, Struct, Item])
async def test_the_attributes_of_models_are_stored(app, tmp_path, cls):
    declare(app, "t[k].cents += x", app.Table("t", default=cls, value_type=cls))
    found = await run(app, tmp_path, commits=True)
    assert {key: each.cents for key, each in found.items()} == {"ann": 550, "bob": 605}


async def run_one_epoch(app, directory, count):
    async with TopologyDriver(app, directory) as driver:
        await driver.feed_many("in", [(str(number), number) for number in range(count)])
        await driver.settle()


@pytest.mark.parametrize("cls", [Plain, Validated, Item])
@pytest.mark.parametrize("count", [100, 300])
async def test_models_that_cannot_change_any_more_are_let_go(app, tmp_path, cls, count):
    body = "a = t[k]\nrefs.append(ref(a))\nseen.append(sum(e() is not None for e in refs))"
    names = {"refs": [], "ref": weakref.ref}
    seen = declare(app, body, app.Table("t", default=cls), names=names)
    await run_one_epoch(app, tmp_path, count)
    assert len(seen) == count
    assert max(seen) <= held_values._SWEEP_ENTRIES + 10


@pytest.mark.parametrize("changed_at", [5, 99])
@pytest.mark.parametrize(
    ("default", "part", "change"),
    [
        (Item, "t[k]", "kept.pop().cents = 1"),
        (Validated, "t[k]", "kept.pop().cents = False"),
        (Item, "vars(t[k])", "kept.pop()['cents'] = 1"),
        (lambda: Cart(Item()), "t[k].item", "kept.pop().cents = 1"),
        (lambda: Plain([]), "t[k].cents", "kept.pop().append(1)"),
    ],
)
async def test_a_late_change_is_found_among_many_models(
    app, tmp_path, default, part, change, changed_at
):
    body = f"a = {part}\nif x == 0:\n    kept.append(a)\nif x == {changed_at}:\n    {change}"
    declare(app, body, app.Table("t", default=default), names={"kept": []})
    with pytest.raises(ConfigError, match="after its record had finished"):
        await run_one_epoch(app, tmp_path, 100)


async def test_a_nested_faust_model_is_stored(app, tmp_path):
    declare(
        app, "t[k].item.cents += x", app.Table("t", default=lambda: Cart(Item()), value_type=Cart)
    )
    assert await run(app, tmp_path, commits=True) == {
        "ann": Cart(Item(550)),
        "bob": Cart(Item(605)),
    }


@pytest.mark.parametrize(
    ("default", "body"),
    [
        (list, "len(t[k])"),
        (lambda: [float("nan")], "t[k][0]"),
        (Cached, "t[k].euros"),
        (lambda: Cart.from_data({"item": {"cents": 1}}), "t[k].item.cents, t[k].item"),
    ],
)
async def test_a_read_stores_nothing(app, tmp_path, default, body):
    declare(app, body, app.Table("t", default=default))
    assert await run(app, tmp_path) == {}


@pytest.mark.parametrize("is_global", [False, True])
async def test_global_tables_and_tables_with_a_ttl_store_changes(app, tmp_path, is_global):
    table = app.GlobalTable("t", default=new) if is_global else app.Table("t", default=new, ttl=999)
    declare(app, APPEND, table)
    assert get_field(await run(app, tmp_path), "log") == LOGS


async def test_a_followed_table_and_code_outside_records_get_copies(app, tmp_path):
    plans = app.Table("plans").follow(app.topic("plans", key_type=str, value_serializer="json"))
    table = app.Table("t", default=new)
    body = f"plans['ann'].append(x)\nseen.append(plans['ann'])\n{APPEND}"
    seen = declare(app, body, table, names={"plans": plans})
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("plans", [], key="ann", timestamp=NOON - 1)
        await feed(driver, RECORDS[:2])
        table["ann"]["log"].clear()
        await driver.settle()
        assert (seen, table["ann"]["log"]) == ([[], []], [30, 500])


async def test_callbacks_store_their_changes(app, tmp_path):
    table = app.Table("t", default=list)

    def note(name):
        async def callback(key, value):
            table[key if isinstance(key, str) else key[0]].append([name, value])

        return callback

    names = {
        "timers": app.Timers("timers", on_due=note("timer")),
        "recent": app.Table("recent", default=list, ttl=20, on_expire=note("expiry")),
        "windows": app.Table("w", default=list, on_window_close=note("window")).tumbling(
            60, grace=0
        ),
    }
    body = (
        "if k not in timers:\n    timers.set(k, NOON + 10, [])\ntimers[k].value.append(x)\n"
        "recent[k].append(x)\nwindows[k].value().append(x)"
    )
    declare(app, body, table, names=names | {"NOON": NOON})
    found = await run(app, tmp_path, [*RECORDS[:2], ("bob", 1, 70), ("bob", 1, 71)])
    assert sorted(found["ann"]) == [[name, [30, 500]] for name in ("expiry", "timer", "window")]


async def close_windows(app, directory, shape, body, loop="k, x in stream.items()"):
    """Return the values of Ann's windows, by their start."""
    out = app.topic("out", key_type=str, value_serializer="json")

    async def report(key, value):
        await out.send(key=key[0], value=[key[1][0] - NOON, value])

    declare(app, body, shape(app.Table("t", default=list, on_window_close=report)), loop)
    async with TopologyDriver(app, directory) as driver:
        await feed(driver, [each for each in RECORDS if each[0] == "ann"])
        await driver.finish()
        return dict(json.loads(each.value) for each in driver.outputs("out"))


SHAPES = {
    "tumbling": lambda table: table.tumbling(60, grace=60),
    "session": lambda table: table.session(30, grace=1, merge=operator.add),
}


@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize(
    "body",
    [
        "t[k].value().append(x)",
        "t[k].current().append(0)\nt[k].value()[-1] = x",
        "v = t[k] = [*t[k].value()]\nv.append(x)",
        "t[k].value().append(x)\nassert k in t and x in t[k]\nt[k] += []",
        "t[k] += [x]\nv = t[k].value()\nv.clear()\nif x < 0:\n    t[k] = v",
    ],
)
async def test_a_change_goes_to_the_window_of_the_record(app, tmp_path, shape, body):
    found = await close_windows(app, tmp_path, SHAPES[shape], body)
    assert found == {0: [30, 500], 60 if shape == "tumbling" else 70: [20]}


async def test_a_change_goes_to_an_earlier_window_that_was_read(app, tmp_path):
    found = await close_windows(app, tmp_path, SHAPES["tumbling"], "t[k].delta(60).append(x)")
    assert found == {-60: [30, 500], 0: [20]}


async def test_a_value_that_was_assigned_to_hopping_windows_changes_in_all(app, tmp_path):
    def shape(table):
        return table.hopping(120, 60, grace=1)

    found = await close_windows(app, tmp_path, shape, "v = t[k] = []\nv.append(x)")
    assert found == {-60: [500], 0: [20], 60: [20]}


async def test_each_record_of_a_list_can_change_its_own_window(app, tmp_path):
    body, loop = (
        "for e in es:\n    t[e.key].value(e).append(e.value)",
        "es in stream.take_events(9, 0.1)",
    )
    declare(app, body, app.Table("t", default=list).tumbling(60), loop)
    found = {(key, w[0] - NOON): each for (key, w), each in (await run(app, tmp_path)).items()}
    assert found == {("ann", 0): [30, 500], ("bob", 0): [600, 5], ("ann", 60): [20]}


async def test_a_session_is_closed_with_its_last_change(app, tmp_path):
    body = "t[k].value().append(x)\nif x == 500:\n    t[k].close()"
    assert await close_windows(app, tmp_path, SHAPES["session"], body) == {0: [30, 500], 70: [20]}


class Status(enum.StrEnum):
    OPEN = "open"


@pytest.mark.parametrize("other", [1, Decimal(1)], ids=repr)
async def test_an_assigned_dict_with_an_enum_is_what_the_record_reads_next(app, tmp_path, other):
    body = "t[k] = v = {'n': 0, 'all': [status], 'other': other}\nt[k]['n'] += x\nv['n'] += 1"
    declare(app, body, app.Table("t"), names={"status": Status.OPEN, "other": other})
    assert get_field(await run(app, tmp_path), "n") == {"ann": 21, "bob": 6}


class RecordBox(faust.Record):
    item: Any
    other: Any


@dataclasses.dataclass
class DataBox:
    item: Any
    other: Any


UTC_NOON = datetime.fromtimestamp(NOON, UTC)
EQUAL_VALUES = [
    (0, False),
    (1, 1.0),
    (0.0, -0.0),
    (1, Decimal(1)),
    (Decimal("1.0"), Decimal("1.00")),
    (UTC_NOON, UTC_NOON.astimezone(ZoneInfo("Europe/Berlin"))),
    (UTC_NOON, UTC_NOON.astimezone(ZoneInfo("Europe/London"))),
]


@pytest.mark.parametrize("other", [1, Decimal(1), [Decimal(1)]], ids=repr)
@pytest.mark.parametrize("cls", [RecordBox, DataBox, dict])
async def test_a_change_to_an_equal_value_of_another_form_is_stored(app, tmp_path, cls, other):
    body = "if k not in t:\n    t[k] = cls(item=pairs[x][0], other=other)\nelse:\n    "
    body += "t[k]['item'] = pairs[x][1]" if cls is dict else "t[k].item = pairs[x][1]"
    names = {"cls": cls, "pairs": EQUAL_VALUES, "other": other}
    declare(app, body, app.Table("t", value_type=cls), names=names)
    found = await run(app, tmp_path, [(str(n), n, 0) for n in range(len(EQUAL_VALUES))] * 2)
    items = [each["item"] if cls is dict else each.item for _, each in sorted(found.items())]
    assert repr(items) == repr([after for _, after in EQUAL_VALUES])
