"""Mistakes in ordinary code are reported with their line, and correct code is not."""

import json
import runpy
import time
from contextlib import nullcontext
from textwrap import indent

import pytest

from onceflow.engine.context.worker_context import get_context
from onceflow.errors import ConfigError
from onceflow.http.status_page import render_status_page
from onceflow.observe.diagnostic_kinds import DiagnosticKind, Severity
from onceflow.testing import TopologyDriver

NOON = 1_766_232_000
RECORDS = [("ann", 5, 0), ("ann", 7, 70), ("bob", 9, 71), ("cy", 9, 72), ("dee", 1, 73)]

PROGRAM = """\
import collections, copy, dataclasses, operator, faust, onceflow

@dataclasses.dataclass
class Account:
    cents: int = 0

class Item(faust.Record):
    cents: int

class Cart(faust.Record):
    item: Item

app = onceflow.App("shop", topic_partitions=4, retries_max=0, **settings)
usage = app.topic("usage", key_type=str, value_serializer="json")
plans = app.topic("plans", key_type=str, value_serializer="json")
out = app.topic("out", value_serializer="json")
t = {table}

@app.agent(usage{options})
async def rate(stream):
    async for {loop}:
{body}
"""
ACCOUNTS = "app.Table('t', default=Account, value_type=Account)"
LISTS, COUNTS = "app.Table('t', default=list)", "app.Table('t', default=int)"
HOPPING, TUMBLING = f"{COUNTS}.hopping(120, 60, grace=1)", f"{COUNTS}.tumbling(60, grace=1)"
VERSIONED = "app.Table('t', history=60).follow(plans)"


def create(directory, table, body, loop="k, x in stream.items()", options="", **settings):
    path = directory / "shop.py"
    path.write_text(
        PROGRAM.format(table=table, body=indent(body, " " * 8), loop=loop, options=options)
    )
    return runpy.run_path(str(path), {"settings": settings}, "shop")["app"]


async def feed(driver, records=RECORDS):
    for key, cents, at in records:
        await driver.feed("usage", cents, key=key, timestamp=NOON + at)
    await driver.settle()


def read_outputs(driver):
    return [json.loads(each.value) for topic, each in driver.arrived() if topic == "out"]


MISTAKES = {
    "callback_never_called": [("app.Table('t', on_window_close=print).tumbling(60)  #!", "pass")],
    "table_key_split": [(COUNTS, "t['all'] += x  #!")],
    "table_key_elsewhere": [("app.Table('t').follow(plans)", "t.get('gold')  #!")],
    "table_rows_elsewhere": [(COUNTS, "len(t)  #!")],
    "global_table_conflict": [("app.GlobalTable('t')", "t['all'] = x  #!")],
    "key_format_mismatch": [
        (COUNTS, "t.get(k.encode())  #!\nt[k] = x"),
        (
            (
                "app.join(usage, app.topic('b', key_type=str, key_serializer='json'), "
                "within=(0, 5), name='t')  #!"
            ),
            "pass",
        ),
    ],
}


@pytest.mark.parametrize(("name", "program"), [(n, each) for n in MISTAKES for each in MISTAKES[n]])
async def test_a_mistake_is_reported_once_with_its_line(tmp_path, name, program):
    driver = TopologyDriver(create(tmp_path, *program), tmp_path)
    is_error = DiagnosticKind(name).severity is Severity.ERROR
    with pytest.raises(ConfigError, match=name) if is_error else nullcontext():
        async with driver:
            await feed(driver)
    found, *others = driver.diagnostics
    assert found not in driver.advice
    assert {each.name for each in others} <= {"table_rows_elsewhere"} - {name}
    line = (tmp_path / "shop.py").read_text().partition("#!")[0].count("\n") + 1
    assert (found.name, found.subject, found.code) == (name, "t", f"{tmp_path}/shop.py:{line}")


CORRECT = [
    (ACCOUNTS, "a = t[k]\na.cents += x\nbefore = t[k]\nt[k] = a"),
    (ACCOUNTS, "a = t[k]\na.cents += x - 6\nif a.cents < 0:\n    continue\nt[k] = a"),
    (ACCOUNTS, "copy.deepcopy(t[k]).cents += x"),
    (LISTS, "v = t[k]\nv.append(x)\nt.update({k: v[-3:]})"),
    (LISTS, "v = t[k]\nv.append(x)\nt.pop(k, None)"),
    (LISTS, "v = t[k]\nv.append(x)\n1 / (x - 7)\nt.update({k: v})"),
    (LISTS, "t[k] += [x]"),
    (LISTS, "t[k] = [float('nan')]\nt[k][0]"),
    (LISTS, "t[k] = collections.defaultdict(int)\nt[k]['missing']"),
    ("app.Table('t', value_type=Cart)", "t[k] = Cart(Item(x))\nt[k].item\nt[k].item"),
    (f"{LISTS}.tumbling(60, grace=1)", "v = t[k].value()\nv.append(x)\nt.__setitem__(k, v)"),
    (HOPPING, "t[k] += x\nif t[k].value() > 6:\n    t[k] = 0"),
    (HOPPING, "t[k] = x\nt[k].value()\nt[k].delta(60)"),
    (f"{COUNTS}.sliding(60, merge=max)", "t[k].apply(max, x)\nt[k].value()"),
]


@pytest.mark.parametrize("program", CORRECT)
async def test_correct_code_runs_in_strict_mode(tmp_path, program):
    async with TopologyDriver(create(tmp_path, *program, strict=True), tmp_path) as driver:
        await feed(driver)
        assert driver.diagnostics == []
        assert len(driver.outputs("shop-dead-letter")) == ("1 / " in program[1])


@pytest.mark.parametrize("name", ["table_key_split", "table_key_elsewhere"])
async def test_strict_mode_commits_nothing_even_if_the_agent_catches_all(
    tmp_path, monkeypatch, name
):
    monkeypatch.setenv("ONCEFLOW_STRICT", "1")
    table, body = MISTAKES[name][0]
    body = f"try:\n{indent(body, '  ')}\nexcept Exception:\n  pass\nawait out.send(value=x)"
    async with TopologyDriver(create(tmp_path, table, body), tmp_path) as driver:
        with pytest.raises(ConfigError, match=f"exit code 2.*{name}:t"):
            await feed(driver)
    assert driver.outputs("out") == driver.outputs("shop-dead-letter") == []


async def test_another_partitioner_stops_a_strict_application(tmp_path):
    async with TopologyDriver(
        create(tmp_path, COUNTS, "t[k] = x", strict=True), tmp_path
    ) as driver:
        for key, *_ in RECORDS:
            await driver.feed("usage", 1, key=key, partition=0)
        with pytest.raises(ConfigError, match="record_key_elsewhere:usage"):
            await driver.settle()


async def test_an_aggregate_reports_a_field_that_needs_a_repartition(tmp_path):
    table = "onceflow.WindowedAggregate(app, 't', 600, key='shop')"
    app = create(tmp_path, table, "t.update(batch)", "batch in stream.batches()")
    async with TopologyDriver(app, tmp_path) as driver:
        with pytest.raises(ConfigError, match="table_key_split:t"):
            await feed(driver, [(key, {"shop": "north"}, 0) for key, *_ in RECORDS])


@pytest.mark.parametrize(
    ("ignored", "count"),
    [("table_key_split", 0), ("table_key_split:t", 0), ("table_key_split:u", 1)],
)
async def test_a_diagnostic_is_silenced_by_name_or_for_one_table(tmp_path, ignored, count):
    app = create(tmp_path, COUNTS, "t['all'] += x", ignore_diagnostics=[ignored])
    async with TopologyDriver(app, tmp_path) as driver:
        with pytest.raises(ConfigError, match="table_key_split:t") if count else nullcontext():
            await feed(driver)
        assert len(driver.diagnostics) == count


@pytest.mark.parametrize("ignored", [[], ["windows_never_close"]])
async def test_advice_fails_no_test_and_stops_no_strict_worker(tmp_path, caplog, ignored):
    settings = {"strict": True, "ignore_diagnostics": ignored}
    app = create(tmp_path, f"{COUNTS}.tumbling(600)", "t[k] += x", **settings)
    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver)
        assert (sum(driver.table("t").values()), driver.diagnostics) == (31, [])
        advice = [(each.name, each.is_advice) for each in driver.advice]
        assert advice == ([] if ignored else [("windows_never_close", True)])
        page = render_status_page(get_context(app).status_board.build_document())
        metrics = get_context(app).metrics.render_prometheus().decode()
    for text in (caplog.text, page, metrics):
        assert ("windows_never_close" in text) == (not ignored)


async def test_an_unknown_name_to_ignore_only_causes_a_warning(tmp_path):
    app = create(tmp_path, COUNTS, "pass", ignore_diagnostics="table_key_spilt")
    with pytest.warns(UserWarning, match=r"Did you mean table_key_split\? If not, remove it"):
        async with TopologyDriver(app, tmp_path):
            pass


@pytest.mark.parametrize("windows", ["tumbling(600)", "session(600, merge=operator.add)"])
async def test_a_window_equals_its_value(tmp_path, windows):
    app = create(tmp_path, f"{COUNTS}.{windows}", "t[k] += x\nawait out.send(value=t[k] == 12)")
    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, RECORDS[:2])
        assert read_outputs(driver) == [False, True]


async def test_a_future_timestamp_neither_resets_nor_prolongs_a_ttl(tmp_path):
    app = create(
        tmp_path, "app.Table('t', default=int, ttl=600)", "t[k] += x\nawait out.send(value=t[k])"
    )
    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, [("ann", 5, 0), ("ann", 7, time.time()), ("ann", 9, 1), ("ann", 1, 700)])
        assert read_outputs(driver) == [5, 12, 21, 1]


async def test_the_size_of_a_set_follows_changes_and_aborts_without_scans(tmp_path):
    body = "t[k].update(range(x))\nt[k].discard(-x)\n1 / (x - 90)\nawait out.send(value=len(t[k]))"
    app = create(tmp_path, "app.SetTable('t')", body)
    async with TopologyDriver(app, tmp_path) as driver:
        for size in (40, 90, 50):
            await feed(driver, [("ann", size, 0)])
        for part in app.tables["t"].parts.values():
            part.store.scan = None
        await feed(driver, [("ann", size, 0) for size in (-3, -3, 51)])
        assert read_outputs(driver) == [40, 50, 49, 49, 51]


async def test_a_foreign_key_may_be_nested_in_dicts(tmp_path):
    table = (
        "app.Table('o').follow(usage).join(app.Table('p').follow(plans), by='plan.id')\nusage = t"
    )
    async with TopologyDriver(
        create(tmp_path, table, "await out.send(value=x[1])"), tmp_path
    ) as driver:
        await driver.feed("plans", 30, key="gold")
        await feed(driver, [("ann", {"plan": {"id": "gold"}}, 0)])
        assert read_outputs(driver) == [30]
