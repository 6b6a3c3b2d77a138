"""``table[key]`` of a table with times acts as its value, and misleading uses are refused."""

import operator

import pytest

import onceflow
from harness.driver.value_programs import compile_agent
from onceflow.errors import ConfigError
from onceflow.testing import TopologyDriver

NOON = 1_766_232_000
SHAPES = {
    "tumbling": lambda table: table.tumbling(60, grace=10),
    "kept": lambda table: table.tumbling(60),
    "hopping": lambda table: table.hopping(120, 60, grace=10),
    "sliding": lambda table: table.sliding(60, merge=operator.add, grace=10),
    "maximum": lambda table: table.sliding(60, merge=max, grace=10),
    "session": lambda table: table.session(60, merge=operator.add, grace=10),
}


async def run(directory, shape, body, default=int, loop="k, x in stream.items()", times=(0, 1, 2)):
    """Feed the numbers from 1 on, and return what the agent has observed."""
    app, seen = onceflow.App("shop", topic_partitions=1, strict=True, web_enabled=False), []
    table = SHAPES[shape](app.Table("t", default=default))
    topic = app.topic("in", key_type=str, value_serializer="json")
    app.agent(topic)(compile_agent(body, table, loop, seen=seen))
    async with TopologyDriver(app, directory) as driver:
        for number, at in enumerate(times, 1):
            await driver.feed("in", number, key="ann", timestamp=NOON + at)
        await driver.settle()
        assert driver.outputs("shop-dead-letter") == []
    return seen


@pytest.mark.parametrize("shape", ["tumbling", "hopping", "sliding", "session"])
async def test_tests_and_loops_use_the_value_of_the_window(tmp_path, shape):
    body = "seen.append((bool(t[k]), len(t[k]), 2 in t[k], [*t[k]], t[k] > [1]))\nt[k] += [x]"
    assert await run(tmp_path, shape, body, list) == [
        (False, 0, False, [], False),
        (True, 1, False, [1], False),
        (True, 2, True, [1, 2], True),
    ]


async def test_a_window_without_a_value_or_default_is_false(tmp_path):
    body = "seen.append(bool(t[k]))\nt[k] = x"
    assert await run(tmp_path, "tumbling", body, None) == [False, True, True]


async def test_the_value_of_another_key_can_be_assigned(tmp_path):
    body = "t[k] += x\nt[k, 'copy'] = t[k]\nseen.append(t[k, 'copy'].value())"
    assert await run(tmp_path, "tumbling", body) == [1, 3, 6]


async def test_tests_and_loops_use_the_version_of_the_record(tmp_path):
    app, seen = onceflow.App("shop", topic_partitions=1, web_enabled=False), []
    tags = app.Table("t", history=60).follow(app.topic("tags", key_type=str))
    body = "seen.append((len(t[k]), 'new' in t[k], [*t[k]], t[k] >= ['a']) if t[k] else None)"
    app.agent(app.topic("in", key_type=str), after=[tags])(compile_agent(body, tags, seen=seen))
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("tags", ["new"], key="ann", timestamp=NOON + 1)
        await driver.feed("tags", [], key="ann", timestamp=NOON + 3)
        await driver.settle()
        for at in (0, 2, 4):
            await driver.feed("in", 1, key="ann", timestamp=NOON + at)
        await driver.settle()
    assert seen == [None, (1, True, ["new"], True), None]


@pytest.mark.parametrize(
    ("shape", "body", "default"),
    [
        ("hopping", "t[k] = t[k].value() + x", int),
        ("hopping", "save(k, t[k].value() + x)", int),
        ("hopping", "if x > t[k].value():\n    t[k] = x", int),
        ("hopping", "v = t[k].current()\nv.append(x)\nt[k] = v", list),
        ("hopping", "t[k].value().append(x)", list),
        ("sliding", "t[k] = t[k].value() + x", int),
        ("sliding", "t[k].value().append(x)", list),
        ("maximum", "t[k] = max(t[k].value(), x)", int),
    ],
)
async def test_an_update_of_overlapping_windows_from_one_is_refused(tmp_path, shape, body, default):
    with pytest.raises(ConfigError, match=r"<bank>:\d+: overlapping_windows_assigned:t.*apply"):
        await run(tmp_path, shape, body, default, times=[0])


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ("seen.append(t[k].value())\nt[k] = x", [0, 1, 2]),
        ("t[k] += x\nif t[k] > 2:\n    t[k] = 0\nseen.append(t[k].value())", [1, 0, 0]),
        ("if t[k].value() != x:\n    t[k] = x\nseen.append(t[k].value())", [1, 2, 3]),
    ],
)
async def test_overlapping_windows_can_get_a_value_that_is_not_theirs(tmp_path, body, expected):
    assert await run(tmp_path, "hopping", body) == expected


@pytest.mark.parametrize("shape", ["tumbling", "sliding"])
async def test_a_read_of_a_closed_window_is_refused(tmp_path, shape):
    with pytest.raises(ConfigError, match=r"closed_window_read:t.*grace="):
        await run(tmp_path, shape, "t[k].delta(60)", times=[10])


async def test_a_window_can_be_read_during_its_grace_period(tmp_path):
    body = "t[k] += x\nseen.append(t[k].delta(60))"
    assert await run(tmp_path, "tumbling", body, times=[5, 69]) == [0, 1]


@pytest.mark.parametrize("loop", ["_ in stream.take(2, 0.1)", "_ in stream.batches()"])
async def test_a_write_for_records_of_two_windows_is_refused(tmp_path, loop):
    with pytest.raises(ConfigError, match=r"window_written_for_batch:t.*take_events"):
        await run(tmp_path, "kept", "t['ann'] += 1", loop=loop, times=[0, 1, 59, 60])


async def test_a_list_within_one_window_can_write_it(tmp_path):
    body, loop = "t['ann'] += len(xs)\nseen.append(t['ann'].value())", "xs in stream.take(2, 0.1)"
    assert await run(tmp_path, "kept", body, loop=loop, times=[0, 1, 60, 61]) == [2, 2]
