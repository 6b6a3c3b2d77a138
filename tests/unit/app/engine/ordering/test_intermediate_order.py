"""Order and initial loads hold behind send() and joins, or a diagnostic says why they do not."""

from __future__ import annotations

import json
import linecache
import time
from contextlib import nullcontext

import pytest

import onceflow
from onceflow.decisions.order.order_gaps import list_order_gaps
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.runtime.topology_description import predict_order
from onceflow.errors import ConfigError
from onceflow.testing import TopologyDriver

START_S = int(time.time()) - 3600

HEADER = """
app = onceflow.App("shop", topic_partitions=2, strict=True)
a, b, mid, out = [
    app.topic(name, key_type=str, value_serializer="json") for name in ("a", "b", "mid", "out")
]
table = app.Table("table")

def same(_):
    return "k"

async def forward(stream):
    async for value in stream:
        await mid.send(key="k", value=value)

async def emit(stream):
    async for value in stream:
        await out.send(key="k", value=value)

async def look_up(stream):
    async for _ in stream:
        await out.send(key="k", value=[table.get("k")])

async def regroup(stream):
    await look_up(stream.group_by(same, name="all"))

async def through(stream):
    await emit(stream.group_by(same, name="all", topic=mid))

async def update(stream):
    async for value in stream:
        table["k"] = value
        await mid.send(key="k", value=value)

async def forward_lists(stream):
    async for values in stream.take(2, within=0.01):
        await mid.send(key="k", value=values)

async def look_up_lists(stream):
    async for _ in stream.take(2, within=0.01):
        await out.send(key="k", value=[table.get("k")])

async def look_up_and_ack(stream):
    async for event in stream.noack().events():
        await out.send(key="k", value=[table.get("k")])
        event.ack()

async def on_due(key, value):
    await mid.send(key=key, value=value)

async def set_timers(stream):
    async for key, value in stream.items():
        timers.set(key, value)
"""
GLOBAL = "app.agent(b)(forward); table = app.GlobalTable('global').follow(mid)"
SORTED = "app.agent(mid, order='time')(emit)"


def create(*lines):
    source, file = "\n".join([HEADER, *lines]), "intermediate_order_program.py"
    linecache.cache[file] = len(source), None, source.splitlines(keepends=True), file
    exec(compile(source, file, "exec"), names := {"__name__": "program", "onceflow": onceflow})
    return names["app"]


async def feed(driver, topic, *seconds, key=None):
    for second in seconds:
        partition = None if key else second % 2
        await driver.feed(topic, second, key=key, partition=partition, timestamp=START_S + second)


async def results(driver):
    await driver.settle()
    return [json.loads(each.value) for each in driver.outputs("out")]


@pytest.mark.parametrize(
    "program",
    [
        f"app.agent(a)(forward); {SORTED}",
        f"app.agent(app.group_by(a, same, name='all'))(forward); {SORTED}",
        "app.agent(a)(forward); app.agent(app.group_by(mid, same, name='all'), order='time')(emit)",
        "app.agent(a, order='time')(through)",
    ],
)
async def test_time_order_is_restored_along_the_whole_way(tmp_path, program):
    async with TopologyDriver(create(program), tmp_path) as driver:
        await feed(driver, "a", *range(8))
        assert (await results(driver), driver.diagnostics + driver.advice) == ([*range(8)], [])
        assert not any(each.headers for each in driver.outputs("mid"))


async def test_pairs_are_ordered_by_their_later_record(tmp_path):
    app = create("app.agent(app.join(a, b, within=(-9, 9), grace=99), order='time')(emit)")
    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, "a", 0, 3, 5, key="k")
        await feed(driver, "b", 1, 2, 4, key="k")
        assert [*map(max, await results(driver))] == [1, 2, 3, 3, 4, 4, 5, 5, 5]


async def test_sorting_keeps_the_sends_of_agents_that_share_state_in_order(tmp_path):
    app = create("app.agent(a, name='a')(update); app.agent(b, name='b')(update)", SORTED)
    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, "a", 5, key="k")
        await driver._wait_for_processing()
        await feed(driver, "b", 1, key="k")
        assert await results(driver) == [5, 1], "the last output is the table's value"


@pytest.mark.parametrize(
    "options", ["", "after=[table]", "order='time'", "after=[table], order='arrival'"]
)
@pytest.mark.parametrize(
    "table",
    [
        "app.agent(b)(forward); table.follow(mid)",
        "table.follow(app.group_by(b, same, name='all'))",
        GLOBAL,
    ],
)
async def test_a_table_is_loaded_when_its_sources_are(tmp_path, table, options):
    app = create(table, f"app.agent(a, {options})(look_up)")
    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, "a", 0, key="k")
        await feed(driver, "b", 10, 12)
        is_merged = table != GLOBAL and "arrival" not in options
        assert await results(driver) == [[10 if is_merged else 12]]


async def test_after_waits_for_each_change_of_a_global_table(tmp_path):
    async with TopologyDriver(
        create(GLOBAL, "app.agent(a, after=table)(look_up)"), tmp_path
    ) as driver:
        for second in range(3):
            await feed(driver, "b", second)
            await feed(driver, "a", second, key="k")
            assert (await results(driver))[second:] == [[second]]


@pytest.mark.parametrize("order", [None, "time"])
async def test_a_rekeyed_table_is_read_as_of_each_record(tmp_path, order):
    app = create(f"app.agent(b)(forward); table.follow(mid); app.agent(a, {order=})(look_up)")
    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, "b", 0, 3, 6, 9)
        await feed(driver, "a", 1, 4, 7, 10, key="k")
        assert await results(driver) == [[0], [3], [6], [9]]


@pytest.mark.parametrize("order", [None, "time"])
async def test_a_rekeyed_global_table_ends_with_the_latest_change(tmp_path, order):
    app = create(GLOBAL, f"app.agent(a, {order=})(look_up)")
    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, "b", 1, 2)
        await feed(driver, "a", 3, key="k")
        assert await results(driver) == [[2]]


TIMERS = "timers = app.Timers('t', on_due=on_due)"
TTL = "table = app.Table('recent', ttl=60)"
ADVICE, ERROR = "order_not_guaranteed", "order_not_kept"
GAPS = {
    "app.agent(a, concurrency=2)(look_up); app.agent(b, order='time')(update)": None,
    f"{GLOBAL}; app.agent(a)(look_up)": None,
    "app.agent(a)(forward); app.agent(mid)(emit)": None,
    "table.follow(b); app.agent(a)(forward); app.agent(mid)(look_up)": None,
    "table.follow(b); app.agent(a)(forward); app.agent(mid, order='time')(look_up)": None,
    "table.follow(b); app.agent(a)(forward); app.agent(mid, order='arrival')(look_up)": None,
    "table.follow(b); app.agent(a)(regroup)": None,
    "table.follow(b); app.agent(a, order='time')(regroup)": None,
    "app.agent(a)(update); app.agent(mid)(look_up)": (ADVICE, "cycle"),
    "app.agent(a)(update); app.agent(mid, order='time')(look_up)": (ERROR, "cycle"),
    "app.agent(a)(forward_lists); app.agent(mid)(look_up)": (ADVICE, "batches"),
    f"app.agent(a)(forward_lists); {SORTED}": (ERROR, "batches"),
    f"{TTL}; app.agent(a)(forward_lists); app.agent(mid)(look_up)": (ERROR, "batches"),
    f"{TTL}; app.agent(a)(forward_lists); app.agent(mid, order='arrival')(look_up)": None,
    "app.agent(a)(look_up_lists); app.agent(b, order='time')(update)": None,
    "app.agent(a)(look_up_and_ack); app.agent(b)(update)": None,
    "app.agent(a)(look_up_and_ack); table.follow(b)": None,
    "app.agent(a, order='arrival')(look_up_and_ack); app.agent(b)(update)": None,
    "app.agent(a)(look_up_and_ack)": None,
    "app.agent(a)(look_up_and_ack); app.agent(b, order='time')(update)": None,
    f"{TIMERS}; app.agent(a)(set_timers); app.agent(mid)(look_up)": None,
    f"{TIMERS}; app.agent(a)(set_timers); {SORTED}": (ERROR, "callback"),
    "app.agent(table.follow(a).join(app.Table('b').follow(b)), order='time')(emit)": (
        ERROR,
        "callback",
    ),
    "app.agent(app.join(a, b, within=(0, 1), how='left'), order='time')(emit)": (ERROR, "callback"),
    "table.follow(b); app.agent(a, after=app.Table('v', history=9).follow(b))(look_up)": (
        ADVICE,
        "lookup",
    ),
}


@pytest.mark.parametrize(("program", "expected"), GAPS.items())
async def test_the_tools_and_a_strict_worker_find_the_same_gaps(tmp_path, program, expected):
    app = create(program)
    gaps = list_order_gaps(predict_order(get_runtime(app)))
    predicted = [(ERROR if each.is_refused else ADVICE, each.cause) for each in gaps]
    assert predicted == [*filter(None, [expected])]
    is_refused = any(each.is_refused for each in gaps)
    driver = TopologyDriver(app, tmp_path)
    with pytest.raises(ConfigError, match=ERROR) if is_refused else nullcontext():
        async with driver:
            await feed(driver, "a", 0, key="k")
            await driver.settle()
    found = [(each.name, each.fix) for each in get_runtime(app).context.diagnostics.found]
    assert found == [(expected[0], each.action) for each in gaps]
    assert not (is_refused and driver.outputs("out") + driver.outputs("mid"))


@pytest.mark.parametrize("name", [ADVICE, ERROR])
async def test_a_program_can_accept_that_its_order_is_not_kept(tmp_path, monkeypatch, name):
    monkeypatch.setenv("ONCEFLOW_IGNORE_DIAGNOSTICS", f"{name}:mid")
    async with TopologyDriver(create(f"app.agent(a)(forward_lists); {SORTED}"), tmp_path) as driver:
        await feed(driver, "a", 0, key="k")
        assert (await results(driver), driver.diagnostics + driver.advice) == ([[0]], [])
