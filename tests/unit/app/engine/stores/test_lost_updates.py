"""A lost update is reported, and a program that may be right gets at most advice."""

import asyncio
import runpy
from dataclasses import replace
from textwrap import indent

import pytest

from onceflow.engine.stores import lost_updates
from onceflow.errors import ConfigError
from onceflow.testing import TopologyDriver

PROGRAM = """\
import asyncio, contextlib, dataclasses, itertools, operator, faust, onceflow

@dataclasses.dataclass
class Account:
    cents: int = 0
    last: int = 0
    created: int = dataclasses.field(default_factory=itertools.count().__next__)

class Doubled(Account):
    def __setattr__(self, name, value):
        vars(self).update({{name: value}})
        vars(self).update(cents=2 * self.last)

class Cart(faust.Record):
    cents: int = 0
    last: int = 0

app = onceflow.App("shop", topic_partitions=1, retries_max=0, web_enabled=False, **settings)
t = {table}
lock = asyncio.Lock()
done = set()

async def call(result=None):
    "Return when both records have made a call, the first one first."
    arrived.append(event := asyncio.Event())
    if len(arrived) > 1:
        for each in arrived:
            asyncio.get_running_loop().call_soon(each.set)
    await event.wait()
    return result

@app.agent(app.topic("seeds", key_type=str, value_serializer="json"), order="arrival")
async def seed(stream):
    async for k, x in stream.items():
        t[k] = float(x) if x == "nan" else x

async def process(stream):
    async for k, x in stream.items():
{body}

for name in "ab":
    topic = app.topic(name, key_type=str, value_serializer="json")
    app.agent(topic, name=name, order="arrival", **options)(process)
"""
PLAIN, COUNTS, LISTS, DICTS, SETS, ACCOUNTS, CARTS = (
    f"app.Table('t', default={each})"
    for each in ("None", "int", "list", "dict", "set", "Account", "Cart")
)
ARRIVED = []
"""The calls of the running program."""
COUNT = "n = t[k]\nawait call()\nt[k] = n + 1"
WINDOW_COUNT = COUNT.replace("t[k]\n", "t[k].value()\n")


def change(statement):
    return f"v = t[k]\nawait call()\n{statement}\nt[k] = v"


def create(directory, table, body, options=None, **settings):
    path = directory / "shop.py"
    path.write_text(PROGRAM.format(table=table, body=indent(body, " " * 8)))
    ARRIVED.clear()
    given = {"arrived": ARRIVED, "settings": settings, "options": options or {"concurrency": 2}}
    return runpy.run_path(str(path), given, "shop")["app"]


async def feed(driver, topics="aa", keys="kk", *, is_staggered=True):
    """Process two records, and return the names of the diagnostics and the advice."""
    for x, (topic, key) in enumerate(zip(topics, keys, strict=True), 1):
        await driver.feed(topic, x, key=key, timestamp=1_766_232_000 + x)
        while is_staggered and not ARRIVED:  # noqa: ASYNC110
            await asyncio.sleep(0.001)
    await driver.settle()
    return [each.name for each in driver.diagnostics], [each.name for each in driver.advice]


LOST, ADVISED, NOTHING = (["update_lost"], []), ([], ["entry_overwritten"]), ([], [])
CASES = {
    "counter": (LOST, COUNTS, COUNT),
    "await in +=": (LOST, COUNTS, "t[k] += await call(x)"),
    "await in a sum": (LOST, PLAIN, "t[k, 1] = t.get((k, 1), 0) - await call(x)"),
    "variables": (LOST, PLAIN, "n = t.get(k) or 0\nm = n + 1\nawait call(m)\nt[k] = m"),
    "setdefault": (LOST, PLAIN, "t[k] = t.setdefault(k, 0) + await call(x)"),
    "append": (LOST, LISTS, change("v.append(x)")),
    "unpacking": (LOST, LISTS, "t[k] = [*t[k], await call(x)]"),
    "set": (LOST, SETS, change("v.add(x)")),
    "dataclass": (LOST, ACCOUNTS, change("v.cents += 1\nv.last = x")),
    "record": (LOST, CARTS, change("v.cents += 1\nv.last = x")),
    "other field": (
        LOST,
        DICTS,
        "if x == 1:\n    t[k] = {'a': await call(1)}\n    continue\n" + change("v['b'] = 1"),
    ),
    "ttl": (LOST, "app.Table('t', default=int, ttl=600)", COUNT),
    "global": (LOST, "app.GlobalTable('t', default=int)", COUNT),
    "tumbling": (LOST, f"{COUNTS}.tumbling(60, 9)", WINDOW_COUNT),
    "grace": (LOST, f"{COUNTS}.tumbling(60, grace=9)", WINDOW_COUNT),
    "session": (LOST, f"{COUNTS}.session(60, merge=operator.add)", WINDOW_COUNT),
    "cache": (ADVISED, PLAIN, "if k not in t:\n    t[k] = await call(x)"),
    "cached list": (ADVISED, LISTS, change("if not v:\n    v.append(x)")),
    "cached sum": (ADVISED, COUNTS, "if k not in t:\n    t[k] += await call(x)"),
    "once per key": (ADVISED, COUNTS, f"if k in done:\n    continue\n{COUNT}\ndone.add(k)"),
    "filter": (LOST, COUNTS, f"if k in done:\n    continue\n{COUNT}"),
    "cursor": (ADVISED, COUNTS, "n = t[k]\nnew = await call(5 - n)\nt[k] = n + new"),
    "maximum": (ADVISED, COUNTS, change("v = max(v, x)")),
    "replaced variable": (ADVISED, COUNTS, change("v = x\nv += 1")),
    "branch": (ADVISED, COUNTS, change("m = x\nif x > 5:\n    m = v + 1")[:-1] + "m"),
    "same field": (ADVISED, ACCOUNTS, change("v.last = x")),
    "same member": (ADVISED, SETS, change("v.add(0)")),
    "more members": (ADVISED, SETS, change("v.add(1)\nv.add(x)")),
    "nested set": (
        ADVISED,
        "app.Table('t', default=lambda: [set()])",
        change("v[0].add(1)\nv[0].add(x)"),
    ),
    "derived field": (ADVISED, "app.Table('t', default=Doubled)", change("v.last = x")),
    "delete": (ADVISED, COUNTS, change("if x == 2:\n    del t[k]\n    continue\nv += 1")),
    "timer": (ADVISED, "app.Timers('t', on_due=print)", "t.get(k)\nt.set(k, 2e9, await call(x))"),
    "equal cache": (NOTHING, PLAIN, "if t.get(k) is None:\n    t[k] = await call(1)"),
    "read after": (NOTHING, COUNTS, "await call(t[k])\nt[k] += 1"),
    "scan after": (NOTHING, COUNTS, "await call(t[k])\nt[k] = t.copy().get(k, 0) + 1"),
    "pop after": (NOTHING, COUNTS, "await call(t[k])\nt[k] = t.pop(k, 0) + 1"),
    "blind": (NOTHING, COUNTS, "t[k] = await call(x)"),
    "lock": (NOTHING, COUNTS, "await call(t[k])\nasync with lock:\n    t[k] += await call(1)"),
    "other keys": (NOTHING, COUNTS, "t[x] += await call(1)"),
    "no change": (NOTHING, COUNTS, "t[k] += await call(x - 1)"),
    "own write": (NOTHING, COUNTS, "n = t[x]\nt[x] = -1\nawait call()\nt[x] = n + 1"),
    "other windows": (NOTHING, f"{COUNTS}.tumbling(1, 9)", WINDOW_COUNT),
    "window +=": (NOTHING, f"{COUNTS}.tumbling(60, 9)", "t[k].value()\nt[k] += await call(1)"),
    "sliding": (NOTHING, f"{COUNTS}.sliding(60, merge=max)", "t[k].value()\nt[k] = await call(x)"),
    "set table": (NOTHING, "app.SetTable('t')", "v = t[k]\nv.add(await call(x))"),
    "first fails": (NOTHING, COUNTS, f"{COUNT}\nassert x != 1"),
    "second fails": (NOTHING, COUNTS, f"{COUNT}\nassert x != 2"),
}


@pytest.mark.parametrize(("expected", "table", "body"), CASES.values(), ids=CASES)
async def test_two_concurrent_records_of_a_key(tmp_path, expected, table, body):
    async with TopologyDriver(create(tmp_path, table, body), tmp_path) as driver:
        assert await feed(driver) == expected
        failed = [topic for topic, _ in driver.arrived() if topic.endswith("dead-letter")]
        assert len(failed) == ("assert" in body)


@pytest.mark.parametrize(
    ("value", "body", "keys", "expected"),
    [
        (5, COUNT, "kk", LOST),
        ("nan", COUNT, "jk", NOTHING),
        ([5], change("v.append(x)"), "kk", LOST),
        (5, change("if x == 1:\n    del t[k]\n    continue"), "kk", ADVISED),
    ],
)
async def test_an_existing_entry(tmp_path, value, body, keys, expected):
    async with TopologyDriver(create(tmp_path, COUNTS, body), tmp_path) as driver:
        await driver.feed("seeds", value, key="k")
        await driver.settle()
        assert await feed(driver, keys=keys) == expected


async def test_two_agents_lose_an_update_at_the_reported_line(tmp_path):
    app = create(tmp_path, COUNTS, COUNT, {"concurrency": 1})
    async with TopologyDriver(app, tmp_path) as driver:
        assert (await feed(driver, "ab"), driver.table("t")) == (LOST, {"k": 1})
        number = int(driver.diagnostics[0].code.rpartition(":")[2])
    assert "n + 1" in (tmp_path / "shop.py").read_text().splitlines()[number - 1]


@pytest.mark.parametrize(("topics", "keys"), [("ab", "kk"), ("aa", "jk")])
async def test_key_order_is_a_remedy(tmp_path, topics, keys):
    app = create(tmp_path, COUNTS, f"k = 'k'\n{COUNT}", {"concurrency": 2, "in_order": "key"})
    async with TopologyDriver(app, tmp_path) as driver:
        assert (await feed(driver, topics, keys, is_staggered=False), driver.table("t")) == (
            NOTHING,
            {"k": 2},
        )


async def test_a_strict_worker_stops(tmp_path):
    with pytest.raises(ConfigError, match="update_lost:t"):
        async with TopologyDriver(create(tmp_path, COUNTS, COUNT, strict=True), tmp_path) as driver:
            await feed(driver)


class SamplingDriver(TopologyDriver):
    def _build_mode(self):
        return replace(super()._build_mode(), samples_checks=True)


async def test_a_worker_stops_watching_sequential_records_and_probes_later(tmp_path, monkeypatch):
    app = create(tmp_path, COUNTS, COUNT)
    async with SamplingDriver(app, tmp_path) as driver:
        await driver.feed_many("seeds", [("k", 0)] * lost_updates.WATCHED_ACCESSES)
        await driver.settle()
        assert not app.tables["t"].updates.is_watching
        monkeypatch.setattr(lost_updates, "PROBE_COMMITS", 1)
        await driver.feed("seeds", 0, key="k")
        await driver.settle()
        assert await feed(driver) == LOST


async def test_a_worker_keeps_watching_records_that_overlap(tmp_path):
    async with SamplingDriver(create(tmp_path, COUNTS, COUNT), tmp_path) as driver:
        keys = [*map(str, range(lost_updates.WATCHED_ACCESSES)), *"k" * 50]
        assert await feed(driver, "a" * len(keys), keys) == LOST
