"""Records that overlap give the results of one record at a time, and overlap where they can."""

import asyncio
import json
import operator
from collections import defaultdict

import faust
import pytest

import onceflow
from onceflow.engine.calls import turn_planning
from onceflow.testing import TopologyDriver

T0 = 1_766_232_000


class Program:
    """An application with one partition, whose calls for earlier records take longer."""

    def __init__(self, cls=onceflow.App, **settings):
        self.app = cls("shop", broker="onceflow://localhost:9092", topic_partitions=1, **settings)
        self.out = self.topic("out")
        self.calls, self.running, self.peak = [], 0, 0
        self.fed = asyncio.Event()

    def topic(self, name):
        return self.app.topic(name, key_type=str, value_serializer="json")

    def agent(self, body, name="a", **options):
        async def process(stream):
            async for key, n in stream.items():
                await body(key, n)

        return self.app.agent(self.topic(name), name=name, **options)(process)

    async def call(self, n):
        self.calls.append(n)
        self.running += 1
        self.peak = max(self.peak, self.running)
        try:
            await asyncio.sleep(0.004 * (8 - n % 8))
        finally:
            self.running -= 1
        return n

    async def run(self, directory, keys, topics="a", step_s=1):
        """Feed the numbers from 0 on, and return the outputs by key. "-" is no key."""
        async with TopologyDriver(self.app, directory) as driver:
            for n, key in enumerate(keys):
                at = {"key": None if key == "-" else key, "timestamp": T0 + n * step_s}
                await driver.feed(topics[n % len(topics)], n, **at)
            self.fed.set()
            await driver.settle()
            self.tables = {name: driver.table(name) for name in self.app.tables if name == "t"}
            self.failed = [e for topic, e in driver.arrived() if topic.endswith("dead-letter")]
            found = defaultdict(list)
            for each in driver.outputs("out"):
                found[each.key and each.key.decode()].append(json.loads(each.value))
        return found


async def test_a_later_record_does_not_move_the_ttl_time_of_one_that_it_overtakes(tmp_path):
    program = Program()
    table, is_overtaken = program.app.Table("t", ttl=1.5), asyncio.Event()

    async def body(key, n):
        if n == 1:
            await is_overtaken.wait()
        await program.out.send(key=key, value=table.get(key, -1))
        table[key] = n
        if n == 4:
            is_overtaken.set()

    program.agent(body, concurrency=8)
    found = await program.run(tmp_path, "xxabcx")
    assert found["x"] == [-1, 0, -1]


async def test_keys_overlap_and_each_sees_its_earlier_records(tmp_path):
    program = Program()
    table = program.app.Table("t", default=list)

    async def body(key, n):
        before = table[key]
        table[key] = [*before, await program.call(n)]
        await program.out.send(key=key, value=before)

    program.agent(body, concurrency=8)
    found = await program.run(tmp_path, "xyzxyzx")
    assert found == {"x": [[], [0], [0, 3]], "y": [[], [1]], "z": [[], [2]]}
    assert (program.peak, program.calls) == (3, [*range(7)])


@pytest.mark.parametrize(
    ("keys", "order", "overlaps"),
    [("xxxx", None, False), ("----", None, True), ("xxxx", "arrival", True)],
)
async def test_an_agent_without_tables_keeps_the_order_of_a_key(tmp_path, keys, order, overlaps):
    program = Program()

    async def body(_, n):
        await program.fed.wait()  # On a busy machine, a call could end before the next record.
        await program.out.send(key="all", value=await program.call(n))

    program.agent(body, concurrency=4, order=order)
    found = (await program.run(tmp_path, keys))["all"]
    assert (program.peak > 1, sorted(found) if overlaps else found) == (overlaps, [0, 1, 2, 3])


def _count(table, key, _):
    table[key] += 1
    return table[key]


def _pop(table, key, n):
    before = table.pop(key, -1)
    table[key] = n
    return before + 2


def _scan(table, _, n):
    table[f"k{n}"] = n
    return len(table)


def _count_by_equal_key(table, _, n):
    return _count(table, (7, 7.0)[n % 2], n)


def _apply(table, key, _):
    table[key].apply(operator.add, 1)
    return table[key].value()


def _add_member(table, key, n):
    table[key].add(n)
    return len(table[key])


def _move_timer(timers, key, n):
    before = timers.get(key)
    timers.set(key, T0 + 1000, n + 1)
    return before.value + 1 if before else 1


def _counts(app, **options):
    return app.Table("s", default=int, **options)


KINDS = {
    "plain": (_counts, _count),
    "pop": (_counts, _pop),
    "scan": (_counts, _scan),
    "equal keys": (_counts, _count_by_equal_key),
    "ttl": (lambda app: _counts(app, ttl=600), _count),
    "global": (lambda app: app.GlobalTable("s", default=int), _count),
    "tumbling": (lambda app: _counts(app).tumbling(60, expires=600), _apply),
    "grace": (lambda app: _counts(app).tumbling(60, grace=9), _apply),
    "session": (lambda app: _counts(app).session(60, merge=operator.add), _apply),
    "sliding": (lambda app: _counts(app).sliding(60, merge=operator.add), _apply),
    "set": (lambda app: app.SetTable("s"), _add_member),
    "timers": (lambda app: app.Timers("s", on_due=print), _move_timer),
}


@pytest.mark.parametrize("kind", KINDS)
async def test_different_keys_use_a_shared_entry_in_offset_order(tmp_path, kind):
    program, (declare, use) = Program(), KINDS[kind]
    table = declare(program.app)

    async def body(key, n):
        await program.call(n)
        await program.out.send(key=key, value=use(table, "all", n))

    program.agent(body, concurrency=4)
    assert await program.run(tmp_path, "wxyz") == {"w": [1], "x": [2], "y": [3], "z": [4]}


@pytest.mark.parametrize("kind", sorted(KINDS.keys() - {"scan", "equal keys"}))
async def test_entries_of_different_keys_cause_no_repetition(tmp_path, kind):
    program, (declare, use) = Program(), KINDS[kind]
    table = declare(program.app)

    async def body(key, n):
        await program.call(n)
        await program.out.send(key=key, value=use(table, key, n))

    program.agent(body, concurrency=4)
    assert await program.run(tmp_path, "wxyz") == {key: [1] for key in "wxyz"}
    assert (program.peak, program.calls) == (4, [0, 1, 2, 3])


@pytest.mark.parametrize("order", [None, "arrival"])
async def test_a_change_in_place_counts_as_a_write(tmp_path, order):
    program = Program()
    table = program.app.Table("t", default=list)

    async def body(_, n):
        table["all"].append(n)
        await program.call(n)

    program.agent(body, concurrency=4, order=order)
    await program.run(tmp_path, "wxyz")
    assert program.tables["t"] == {"all": [0, 1, 2, 3]}


async def test_a_stale_read_that_only_decides_a_branch_is_repeated(tmp_path):
    program = Program()
    table = program.app.Table("t")

    async def body(key, n):
        if n == 0:
            table["open"] = await program.call(n)
        elif "open" in table:
            await program.out.send(key=key, value=n)

    program.agent(body, concurrency=2)
    assert await program.run(tmp_path, "xy") == {"y": [1]}


@pytest.mark.parametrize("policy", ["retry", "dead_letter"])
async def test_a_record_does_not_fail_for_an_entry_that_an_earlier_one_will_write(tmp_path, policy):
    program = Program()
    table = program.app.Table("t")

    async def body(key, n):
        if n == 0:
            table["price"] = 5 + await program.call(n)
        else:
            await program.out.send(key=key, value=table["price"])

    program.agent(body, concurrency=2, on_error=policy)
    assert (await program.run(tmp_path, "xy"), program.failed) == ({"y": [5]}, [])


@pytest.mark.parametrize("is_set_first", [True, False])
async def test_a_timer_fires_before_a_later_record_of_its_key(tmp_path, is_set_first):
    program = Program()

    async def expire(key, n):
        await program.out.send(key=key, value=n)

    timers = program.app.Timers("timeouts", on_due=expire)

    async def body(key, n):
        if is_set_first:
            timers.set(key, T0 + 10 * n + 15, n)
        await program.call(n)
        timers.set(key, T0 + 10 * n + 15, n)

    program.agent(body, concurrency=4)
    assert await program.run(tmp_path, "xyzzxy", step_s=10) == {"x": [0], "y": [1], "z": [3]}


async def test_a_timer_updates_a_shared_entry_before_a_later_record_reads_it(tmp_path):
    program = Program()
    table = program.app.Table("t", default=int)

    async def expire(*_):
        table["expired"] += 1

    timers = program.app.Timers("timeouts", on_due=expire)

    async def body(key, n):
        await program.out.send(key=key, value=table["expired"])
        timers.set(key, T0 + 10 * await program.call(n) + 5)

    program.agent(body, concurrency=4)
    found = await program.run(tmp_path, "wxyz", step_s=10)
    assert found == {"w": [0], "x": [1], "y": [2], "z": [3]}


def _add_up(program, table):
    async def body(_, n):
        before = table["all"]
        table["all"] = before + await program.call(n)

    return body


@pytest.mark.parametrize("keys", ["xxxxxx", "uvwxyz", "------"])
@pytest.mark.parametrize(("topics", "concurrency"), [("a", 4), ("ab", 1), ("abc", 2)])
async def test_arrival_order_loses_no_update(tmp_path, topics, concurrency, keys):
    program = Program()
    body = _add_up(program, program.app.Table("t", default=int))
    for name in topics:
        program.agent(body, name, order="arrival", concurrency=concurrency)
    await program.run(tmp_path, keys, topics)
    assert program.tables["t"] == {"all": 15}


async def test_arrival_order_lets_records_add_to_an_entry_after_their_calls(tmp_path):
    program = Program()
    table = program.app.Table("t", default=int)

    async def body(key, n):
        await program.call(table[key] + n)
        table["all"] += n

    program.agent(body, order="arrival", concurrency=4)
    await program.run(tmp_path, "abcdefghijklmnop")  # A commit can leave a record on its own.
    assert (program.tables["t"], program.calls) == ({"all": 120}, [*range(16)])
    assert program.peak > 1


@pytest.mark.parametrize(
    ("cls", "options"),
    [(faust.App, {}), (onceflow.App, {"in_order": "key", "concurrency": 2})],
    ids=["faust", "fallback of key order"],
)
async def test_two_agents_that_await_lose_no_update(tmp_path, cls, options):
    program = Program(cls)
    table = program.app.Table("t", default=int, **({"ttl": 600} if options else {}))
    program.agent(_add_up(program, table), "a", **options)
    program.agent(_add_up(program, table), "b")
    await program.run(tmp_path, "xxxxxx", "ab")
    assert program.tables["t"] == {"all": 15}


async def _read_lists(stream, body):
    async for numbers in stream.take(2, within=0.01):
        for n in numbers:
            await body(None, n)


async def _read_batches(stream, body):
    async for batch in stream.batches():
        for n in map(json.loads, batch.values):
            await body(None, n)


async def _read_in_two_tasks(stream, body):
    async def read():
        async for n in stream:
            await body(None, n)

    await asyncio.gather(read(), read())


async def _read_in_the_background(stream, body):
    async def handle(event):
        await body(None, event.value)
        event.ack()

    async with asyncio.TaskGroup() as tasks:
        async for event in stream.noack().events():
            tasks.create_task(handle(event))


@pytest.mark.parametrize(("topics", "concurrency"), [("ab", 1), ("a", 3)])
@pytest.mark.parametrize(
    "read", [_read_lists, _read_batches, _read_in_two_tasks, _read_in_the_background]
)
async def test_other_ways_to_read_lose_no_update(tmp_path, read, topics, concurrency):
    program = Program()
    body = _add_up(program, program.app.Table("t", default=int))

    @program.app.agent(program.topic("a"), concurrency=concurrency)
    async def process(stream):
        await read(stream, body)

    program.agent(body, "b")
    await program.run(tmp_path, "stuvwxyz", topics)
    assert program.tables["t"] == {"all": 28}


@pytest.mark.parametrize(
    ("source", "lists", "seen"),
    [
        ("b", [[0, 1, 2], [4, 5, 6]], [2, 6]),
        ("a", [[0], [1], [2], [4], [5], [6]], [0, 1, 2, 4, 5, 6]),
    ],
)
async def test_a_list_ends_where_a_merged_agent_has_its_turn(tmp_path, source, lists, seen):
    program = Program()
    table = program.app.Table("t")

    @program.app.agent(program.topic("a"))
    async def write(stream):
        async for numbers in stream.take(100, within=None):
            table["x"] = await program.call(numbers[-1])
            await program.out.send(key="lists", value=numbers)

    @program.app.agent(program.topic(source))
    async def read(stream):
        async for _ in stream:
            await program.out.send(key="seen", value=table["x"])

    if source == "a":
        program.agent(lambda *_: asyncio.sleep(0), "b")
    assert await program.run(tmp_path, "x" * 8, "aaab") == {"lists": lists, "seen": seen}


async def _read_and_ack(stream, body):
    async for event in stream.noack().events():
        await body(None, event.value)
        event.ack()


async def _read_lists_and_ack_later(stream, body):
    async for events in stream.noack_take(2, within=0.01):
        for each in events:
            await body(None, each.value)
            asyncio.get_running_loop().call_later(0.05, each.ack)


@pytest.mark.parametrize("topics", ["aab", "a"])
@pytest.mark.parametrize(
    "read",
    [_read_lists, _read_batches, _read_and_ack, _read_lists_and_ack_later, _read_in_the_background],
)
async def test_every_way_to_read_takes_part_in_a_merge(tmp_path, read, topics):
    program = Program()
    table = program.app.Table("t")

    async def write(_, n):
        table["x"] = await program.call(n)

    @program.app.agent(program.topic("a"), uses=[table])
    async def process(stream):
        await read(stream, write)

    @program.app.agent(program.topic(topics[-1]))
    async def look_up(stream):
        async for _ in stream:
            await program.out.send(key="seen", value=table["x"])

    expected = [1, 4] if "b" in topics else [*range(6)]
    assert await program.run(tmp_path, "x" * 6, topics) == {"seen": expected}


async def test_concurrent_lists_keep_the_order_of_a_key(tmp_path):
    program = Program()

    @program.app.agent(program.topic("a"), concurrency=4)
    async def process(stream):
        async for events in stream.take_events(2, within=0.01):
            await program.call(events[0].value)
            for each in events:
                await program.out.send(key=each.key, value=each.value)

    assert await program.run(tmp_path, "xxyyxyxy") == {"x": [0, 1, 4, 6], "y": [2, 3, 5, 7]}
    assert program.peak == 2


@pytest.mark.parametrize(("failures", "expected"), [(2, [0, 2, 4]), (99, [0, 4])])
async def test_later_records_of_a_key_wait_for_a_retry(tmp_path, failures, expected):
    program, errors = Program(), [ValueError("not now")] * failures

    async def body(key, n):
        if await program.call(n) == 2 and errors:
            raise errors.pop()
        await program.out.send(key=key, value=n)

    program.agent(body, concurrency=4, retries_max=2, retry_backoff_ms=1)
    assert await program.run(tmp_path, "xyxyxy") == {"x": expected, "y": [1, 3, 5]}
    assert len(program.failed) == 3 - len(expected)


async def test_a_record_does_not_wait_for_the_record_that_encloses_it(tmp_path):
    program = Program()

    @program.app.agent(program.topic("a"))
    async def pair(stream):
        async for n in stream:
            await program.out.send(key="all", value=n)
            await asyncio.create_task(read_one(stream))

    async def read_one(stream):
        async for n in stream:
            await program.out.send(key="all", value=n)
            break

    assert await program.run(tmp_path, "xxxx") == {"all": [0, 1, 2, 3]}


async def test_records_overlap_again_some_time_after_a_conflict(tmp_path, monkeypatch):
    monkeypatch.setattr(turn_planning, "EXCLUSIVE_S_MIN", 0.001)  # less than a repetition takes
    program = Program()
    table = program.app.Table("t", default=int)

    async def body(key, n):
        entry = "all" if n < 2 else key
        table[entry] += await program.call(n)

    program.agent(body, concurrency=4)
    async with TopologyDriver(program.app, tmp_path) as driver:
        await driver.feed_many("a", [("x", 0), ("y", 1)])
        await driver.settle()
        assert len(program.calls) > 2
        while table.conflicts.is_exclusive:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        await driver.feed_many("a", [("x", 2), ("y", 3), ("z", 4)])
        await driver.settle()
        assert (driver.table("t"), program.peak) == ({"all": 1, "x": 2, "y": 3, "z": 4}, 3)


@pytest.mark.parametrize("topics", ["a", "ab"])
async def test_sequential_and_merged_agents_are_not_watched(tmp_path, topics):
    program = Program()
    table = program.app.Table("t", default=int)
    for name in topics:
        program.agent(_add_up(program, table), name, uses=[table])
    await program.run(tmp_path, "xxxx", topics)
    assert (program.tables["t"], table.conflicts.is_watching) == ({"all": 6}, False)
