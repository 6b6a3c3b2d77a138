"""Merges of many inputs, or of many agents: their order, and how their work grows."""

import asyncio
import sys
from collections import deque
from contextlib import contextmanager
from functools import partial
from random import Random

import faust
import pytest

import onceflow
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.testing import TopologyDriver

NOON = 1_766_232_000
KEYS = b"a", b"d"
"""A key of each of two partitions."""
MERGING = "/engine/ordering/", "/engine/intake/", "/engine/execution/"


def declare_agent(app, name, topics, note, *, kinds=None, style="records"):
    """Declare an agent that calls ``note`` with each value, and then logs it in a shared table."""
    table = app.tables.get("shared")
    table = app.Table("shared", default=list) if table is None else table
    select = kinds and (lambda _, headers: int(headers["kind"]) in kinds)
    source = app.topic(*topics, key_type=bytes, value_serializer="json", select=select)

    @app.agent(source, name=name, order="time")
    async def read(stream):
        async for values in stream.take(3, 0.001) if style == "lists" else stream:
            if style == "awaits":
                await asyncio.sleep(0)
            for value in values if style == "lists" else [values]:
                note(value)
                table[faust.current_event().key] += [[value, name]]


def merge(queues):
    """Yield the records of a task: always the oldest first record, or that of the first topic."""
    while waiting := [topic for topic in sorted(queues) if queues[topic]]:
        topic = min(waiting, key=lambda each: queues[each][0][0])
        yield topic, *queues[topic].popleft()


@pytest.mark.parametrize("seed", range(8))
async def test_the_oldest_first_record_goes_to_its_agents_in_turn(tmp_path, seed):
    random = Random(seed)
    topics = [f"t{n}" for n in range(random.choice([1, 3, 6]))]
    commit_records = random.choice([7, 1000])
    app = onceflow.App(
        "shop", topic_partitions=2, commit_records=commit_records, retry_backoff_ms=1
    )
    agents, failing, expected = {}, set(), [[], []]

    def fail_once(name, n):
        if (name, n) in failing:
            failing.remove((name, n))
            raise ConnectionError

    for name in "abcd"[: random.randint(2, 4)]:
        own = random.sample(topics, random.randint(1, len(topics))) if agents else topics
        kinds = random.choice([None, {0}, {1}, {1, 2}])
        style = random.choice(["records", "records", "records", "awaits", "lists"])
        agents[name] = own, kinds
        declare_agent(app, name, own, partial(fail_once, name), kinds=kinds, style=style)

    async with TopologyDriver(app, tmp_path, settle_s=10) as driver:
        for wave in range(2):
            tasks = [{topic: deque() for topic in topics} for _ in range(2)]
            for n in range(wave * 60, wave * 60 + random.choice([3, 60])):
                task, topic, kind = random.randrange(2), random.choice(topics), random.randrange(4)
                at = NOON + n // 3 + random.choice([0, 0, -4, 4])
                tasks[task][topic].append((at, n, kind))
                headers = {"kind": b"%d" % kind}
                await driver.feed(topic, n, key=KEYS[task], timestamp=at, headers=headers)
                failing |= {(name, n) for name in agents if random.random() < 0.02}
            await driver.settle()

            for task, queues in enumerate(tasks):
                expected[task] += [
                    [n, name]
                    for topic, _, n, kind in merge(queues)
                    for name, (own, kinds) in agents.items()
                    if topic in own and (kinds is None or kind in kinds)
                ]
            assert [driver.table("shared").get(key, []) for key in KEYS] == expected


@contextmanager
def count_calls(is_counted):
    """Yield a list that gets an item for each call of a function for which ``is_counted`` holds."""
    calls = []

    def note(frame, event, _):
        if event == "call" and is_counted(frame.f_code):
            calls.append(None)

    sys.setprofile(note)
    try:
        yield calls
    finally:
        sys.setprofile(None)


async def count_merging_calls(directory, topics, records, *, has_agent_per_topic):
    app, seen = onceflow.App("shop", topic_partitions=1), []
    names = [f"t{n}" for n in range(topics)]
    for own in [[each] for each in names] if has_agent_per_topic else [names]:
        declare_agent(app, own[0], own, seen.append)
    async with TopologyDriver(app, directory) as driver:
        for n in range(records):
            await driver.feed(names[n * 7 % topics], n, key=b"a", timestamp=NOON + n)
        with count_calls(lambda code: any(e in code.co_filename for e in MERGING)) as calls:
            await driver.settle()
    assert seen == [*range(records)]
    return len(calls) / records


@pytest.mark.parametrize("has_agent_per_topic", [False, True])
@pytest.mark.parametrize("records_per_topic", [1, 5])
async def test_the_work_per_record_does_not_grow_with_the_topics(
    tmp_path, records_per_topic, has_agent_per_topic
):
    few, many = [
        await count_merging_calls(
            tmp_path / str(n), n, n * records_per_topic, has_agent_per_topic=has_agent_per_topic
        )
        for n in ((3, 9) if has_agent_per_topic else (5, 30))
    ]
    assert many < 1.5 * few


@pytest.mark.parametrize("kinds", [2, 10])
async def test_an_agent_takes_no_turn_for_a_record_that_it_does_not_select(tmp_path, kinds):
    app, seen, records = onceflow.App("shop", topic_partitions=1), [], 200
    for kind in range(kinds):
        declare_agent(app, f"a{kind}", ["events"], seen.append, kinds={kind})
    async with TopologyDriver(app, tmp_path) as driver:
        for n in range(records):
            await driver.feed("events", n, key=b"a", headers={"kind": b"%d" % (n * 7 % kinds)})
        with count_calls(lambda code: code.co_name == "_pass_turn") as calls:
            await driver.settle()
    assert seen == [*range(records)]
    assert records / 2 < len(calls) < records * 1.2


async def count_calls_of_reports(directory, topics):
    """Count the calls with which a worker finds out what each partition waits for."""
    app, began, may_end = onceflow.App("shop", topic_partitions=1), asyncio.Event(), asyncio.Event()
    names = [f"t{n}" for n in range(topics)]

    @app.agent(app.topic(*names, value_type=int), order="time")
    async def read(stream):
        async for _ in stream:
            began.set()
            await may_end.wait()

    async with TopologyDriver(app, directory) as driver:
        for n, name in enumerate(names):
            await driver.feed(name, n, timestamp=NOON + n)
        settled = asyncio.ensure_future(driver.settle())
        await began.wait()
        with count_calls(lambda _: True) as calls:
            waiting = get_runtime(app).intake.count_waiting_records()
        may_end.set()
        await settled
    assert waiting == dict.fromkeys(names, 1) | {"t0": 0}
    return len(calls) / topics


async def test_the_work_to_report_a_waiting_topic_does_not_grow_with_the_topics(tmp_path):
    few, many = [await count_calls_of_reports(tmp_path / str(n), n) for n in (6, 30)]
    assert many < 1.5 * few


async def test_a_commit_does_not_set_up_the_merges_again(tmp_path):
    app, seen = onceflow.App("shop", topic_partitions=1), []
    declare_agent(app, "both", ["first", "second"], seen.append)
    async with TopologyDriver(app, tmp_path) as driver:
        for n in range(3):
            with count_calls(lambda code: code.co_name == "_build_merge") as calls:
                await driver.feed("first", n, key=b"a")
                await driver.settle()
    assert (seen, calls) == ([0, 1, 2], [])
