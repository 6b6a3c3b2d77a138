"""No record stops an application: each is processed, or dead-lettered with a readable reason."""

from __future__ import annotations

import json
import math
import operator
import random
from collections import Counter

import pytest

import onceflow
from onceflow.testing import TopologyDriver
from onceflow.text_sanitizing import REASON_BYTES_MAX

NOW_S = 1_767_182_400

TEXTS = (
    *("tea", "", "ü" * 3_000, r"\"\\", r"\ud83c", r"cake \udf70\ud83c"),
    *(r"\u0000", r"\u001b[31m\r\n\u0007", r"\u202e\ufeff[/b]"),
)
"""As they stand between quotes in JSON."""

NUMBERS = ("1", "-0.0", "1e400", "NaN", "-Infinity", "9" * 19, "9" * 400, "9" * 5_000)
NOT_JSON = (
    b"",
    b" ",
    b"{",
    b"\0\0\0\0\7",
    b"\xff\xfe{\0}\0",
    b'\xef\xbb\xbf{"of":1}',
    b'"\xed\xa0"',
)
KEYS = (
    *(None, b"", b"\0", b"\xff\xfe", b"\xed\xa0\xbc", b"k" * 5_000),
    *(b"null", b"NaN", b"1", b"1.0", b'"1"', rb'"\ud83c"', b"[1,[2]]", b'{"a":[]}'),
    *(b"[" * depth + b"]" * depth for depth in (300, 2_000)),
    *[b"tea"] * 5,
)
HEADERS = (
    *({"": b""}, {"a": None, "ü": b"\xff"}, {"x" * 500: b"y" * 50_000}),
    *({"onceflow-readers": b"["}, {"onceflow-readers": b'["odd",[[]]]'}),
    *({"onceflow-error": b"\xff", "onceflow-offset": b"x"}, {"onceflow-replay-of": b"\xff"}),
    *[None] * 5,
)
TIMES_S = (0, 0.001, 1e9, 1e11, 9e12)


class Oddities:
    """Draws records."""

    def __init__(self, seed):
        self.draw = random.Random(seed)
        self.now_s = NOW_S

    def json(self, depth=0):
        """Return a value as JSON."""
        pick = self.draw.random()
        if pick < 0.4:
            return f'"{self.draw.choice(TEXTS)}"'
        if pick < 0.7 or depth > 2:
            return self.draw.choice((*NUMBERS, "null", "true"))
        if pick < 0.72:
            levels = self.draw.choice((100, 250, 300, 500, 900, 1_100, 5_000))
            return "[" * levels + "]" * levels
        members = [self.json(depth + 1) for _ in range(self.draw.randrange(4))]
        if pick < 0.85:
            return f"[{','.join(members)}]"
        names = self.draw.choices((*TEXTS, "of", "self", "__faust"), k=len(members))
        return "{" + ",".join(map('"{}":{}'.format, names, members)) + "}"

    def value(self):
        """Return the value of a record: usually a mapping with ``of`` and ``cents``."""
        pick = self.draw.random()
        if pick < 0.02:
            return None
        if pick < 0.04:
            return self.draw.choice(NOT_JSON)
        if pick < 0.06:
            return self.json().encode()
        cents = self.json() if pick < 0.1 else self.draw.choice(("1", "2.5"))
        return f'{{"of":{self.json()},"cents":{cents}}}'.encode()

    def record(self):
        """Return what the driver's ``feed`` takes."""
        self.now_s += 0.1  # so that a record is joined with some others, not with all
        at = self.now_s + self.draw.random()
        if self.draw.random() < 0.05:
            at = self.draw.choice(TIMES_S)
        return {
            "value": self.value(),
            "key": self.draw.choice(KEYS),
            "headers": self.draw.choice(HEADERS),
            "timestamp": at,
        }


class OddError(Exception):
    """An error whose own methods fail."""

    def __str__(self):
        raise RecursionError

    __repr__ = __str__


class OddApp:
    """An application with every kind of table, whose agents do with records what they can.

    Attributes:
        agents: names of those that send the offset of each record that they have processed.
    """

    def __init__(self):
        self.app = app = onceflow.App("odd", topic_partitions=1, retries_max=0, retry_backoff_ms=1)
        self.records = app.topic("records", key_type=bytes, value_serializer="json")
        self.changes = app.topic("changes", key_type=bytes, value_serializer="json")
        self.done = app.topic("done", key_type=str, value_serializer="json")
        self.told = app.topic("told", value_serializer="json")
        self.agents = []
        self.count()
        self.look_up()
        self.take_columns()
        self.join()

    def read(self, process, **options):
        """Let an agent read the records one by one."""

        async def read(stream):
            async for event in stream.events():
                await process(event)
                await self.done.send(key=process.__name__, value=event.offset)

        self.app.agent(self.records, name=process.__name__, **options)(read)
        self.agents.append(process.__name__)

    async def tell(self, key, value):
        """Send what is due or closes."""
        await self.told.send(key=repr(key).encode(), value=value)

    def count(self):
        """Write plain tables, windows, sessions, sets and timers."""
        app, closing = self.app, {"default": int, "on_window_close": self.tell}
        plain, everywhere = app.Table("plain"), app.GlobalTable("everywhere")
        counted = [
            app.Table("tumbling", **closing).tumbling(10, grace=1),
            app.Table("hopping", **closing).hopping(10, 5, grace=1),
            app.Table("expiring", **closing).tumbling(10, expires=10),
            app.Table("sessions", **closing).session(5, grace=1, merge=operator.add),
            app.Table("sliding", default=int).sliding(10, merge=operator.add, grace=1),
        ]
        sets, timers = app.SetTable("sets"), app.Timers("timers", on_due=self.tell)

        async def keep(event):
            key, value = event.key, event.value
            plain[key] = value
            for each in counted:
                each[key] += 1
            timers.set(key, at=event.timestamp + 5, value=value)
            if not isinstance(value["of"], list | dict):
                sets[key].add(value["of"])
                everywhere[repr(value["of"])] = value
                plain[value["of"]] = key

        self.read(keep)

    def look_up(self):
        """Look records up in tables that follow a topic, and fail in odd ways."""
        followed = self.app.Table("followed").follow(self.changes)
        known = self.app.Table("known", history=60).follow(self.changes)

        async def look(event):
            if event.key in followed and known[event.key].value() is None:
                raise ValueError(f"{followed[event.key]}: {event.value['of']}")
            if isinstance(event.value["cents"], float) and math.isnan(event.value["cents"]):
                raise OddError
            headers = {"of": str(event.value["of"])}
            await self.told.send(key=event.key, value=event.value["of"], headers=headers)

        async def skip(event):
            if event.value["of"] == "":
                raise KeyError(event.value)

        self.read(look, on_error="dead_letter")
        self.read(skip, on_error="skip")

    def take_columns(self):
        """Fold columns of batches, and read lists."""
        sums = self.app.topic("sums", value_serializer="raw")
        count_and_sum = {"aggregates": ("count", "sum"), "value": "cents", "output": sums}
        windows = onceflow.Windows(size=10, grace=1)
        revenue = self.app.windowed_aggregate("revenue", windows, **count_and_sum)
        visits = self.app.windowed_aggregate("visits", onceflow.Sessions(gap=5, grace=1))

        async def columns(stream):
            async for batch in stream.batches():
                revenue.update(batch)
                visits.update(batch)
                await self.done.send_batch(batch.offsets, keys=["columns"] * len(batch))

        async def lists(stream):
            async for events in stream.take_events(20, within=0.01):
                await self.told.send(value=[event.value["of"] for event in events])
                offsets = [event.offset for event in events]
                await self.done.send_batch(offsets, keys=["lists"] * len(offsets))

        for process in (columns, lists):
            self.app.agent(self.records, name=process.__name__)(process)
            self.agents.append(process.__name__)

    def join(self):
        """Join topics, and tables."""
        app = self.app
        tables = [app.Table(f"latest-{each}").follow(each) for each in (self.records, self.changes)]
        pairs = app.join(self.records, self.changes, within=(-5, 5), grace=1, how="outer")

        async def pass_on(stream):
            async for key, pair in stream.items():
                await self.told.send(key=key, value=pair)

        app.agent(pairs, name="pairs")(pass_on)
        app.agent(tables[0].join(tables[1], how="outer"), name="rows")(pass_on)


def given_up(letters):
    """Return who gave up which records, by dead letters that can all be read."""
    found = Counter()
    for letter in letters:
        headers = dict(letter.headers)
        assert 0 < len(headers["onceflow-error"].decode().encode()) <= REASON_BYTES_MAX
        topic, *agents = json.loads(headers["onceflow-readers"])
        if topic == "records":
            found.update((agent, int(headers["onceflow-offset"])) for agent in agents)
    return found


@pytest.mark.parametrize(
    ("count", "seed"),
    [(40, 1), pytest.param(10_000, 2, marks=[pytest.mark.long, pytest.mark.timeout(3_600)])],
)
async def test_no_record_stops_an_application(count, seed, tmp_path):
    odd, odd_app = Oddities(seed), OddApp()
    async with TopologyDriver(odd_app.app, tmp_path, settle_s=600) as driver:
        for number in range(count):
            await driver.feed("records" if number % 10 else "changes", **odd.record())
            if number % 50 == 49:  # what follows a failure is processed again
                await driver.settle()
        await driver.advance(100)
        ended = given_up(driver.outputs("odd-dead-letter"))
        ended.update((each.key.decode(), int(each.value)) for each in driver.outputs("done"))
        offsets = range(len(driver.outputs("records")))
    odd_app.agents.remove("skip")
    wrong = {(name, at) for name in odd_app.agents for at in offsets if ended[name, at] != 1}
    assert not wrong


class PanicError(BaseException):
    """What libraries written in Rust raise where they fail."""


def group_of(depth):
    """Return an error in so many groups."""
    error = ValueError("within")
    for _ in range(depth):
        error = ExceptionGroup("group", [error])
    return error


ERRORS = {
    "ValueError: no": ValueError("no"),
    "KeyError: '\\ud83c\\x00'": KeyError("\ud83c\0"),
    r"ValueError: \ud83c": ValueError("\ud83c\n" * 10_000),
    "OSError": OSError(),
    "MemoryError": MemoryError(),
    "RecursionError: deep": RecursionError("deep"),
    "RuntimeError: coroutine raised StopIteration": StopIteration(1),
    "StopAsyncIteration": StopAsyncIteration(),
    "TimeoutError": TimeoutError(),
    "GeneratorExit": GeneratorExit(),
    "ExceptionGroup: group (1 sub-exception)\n  ValueError: within": group_of(1),
    "ExceptionGroup: <unprintable exception>": group_of(2_000),
    "SyntaxError: odd": SyntaxError("odd", ("file", 1, 2, "text")),
    "OddError: <exception str() failed>": OddError(),
    "PanicError: no": PanicError("no"),
}
"""Errors, by how their reason begins, without the name of the module."""


def fail(values):
    """Raise the first error that a value is the number of."""
    for value in map(int, values):
        if value < len(ERRORS):
            raise list(ERRORS.values())[value]


async def single(stream):
    async for value in stream:
        fail([value])


async def lists(stream):
    async for values in stream.take(5, within=0.01):
        fail(values)


async def batches(stream):
    async for batch in stream.batches():
        fail(batch.values)


@pytest.mark.parametrize("read", [single, lists, batches])
async def test_an_error_of_any_class_dead_letters_its_record(read, tmp_path):
    app = onceflow.App("odd", topic_partitions=1, on_error="dead_letter")
    app.agent(app.topic("numbers", value_type=int))(read)
    async with TopologyDriver(app, tmp_path) as driver:
        for number in range(len(ERRORS) + 1):
            await driver.feed("numbers", number)
        await driver.settle()
        letters = driver.outputs("odd-dead-letter")
    for letter, expected in zip(letters, ERRORS, strict=True):
        reason = dict(letter.headers)["onceflow-error"].decode()
        assert reason.removeprefix(f"{__name__}.").startswith(expected)


async def panic(*_):
    raise PanicError("no")


def in_agent(app, numbers):
    @app.agent(numbers)
    async def read(stream):
        async for _ in stream:
            await panic()


def in_async_call(app, numbers):
    @app.agent(numbers, ahead=panic)
    async def read(stream):
        async for _ in stream:
            pass


def in_forwarding_stream(app, numbers):
    @app.agent(numbers)
    async def read(stream):
        async for _ in stream.group_by(panic, name="by"):
            pass


def in_window_callback(app, numbers):
    counts = app.Table("counts", default=int, on_window_close=panic).tumbling(10, grace=0)

    @app.agent(numbers)
    async def read(stream):
        async for number in stream:
            counts[number] += 1


@pytest.mark.parametrize(
    "declare", [in_agent, in_async_call, in_forwarding_stream, in_window_callback]
)
async def test_a_panic_in_any_user_code_follows_the_error_policy(declare, tmp_path, caplog):
    app = onceflow.App("odd", topic_partitions=1, on_error="skip")
    declare(app, app.topic("numbers", value_type=int))
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed_many("numbers", [(None, number) for number in range(5)])
        await driver.finish()
        assert [len(agent.get_live_actors()) for agent in app.agents.values()] == [1]
    assert caplog.text.count("PanicError: no") >= 5
    assert "Crashed" not in caplog.text, "Faust's supervisor must not restart the actor"
