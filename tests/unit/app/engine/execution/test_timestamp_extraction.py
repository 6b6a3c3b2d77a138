"""Event time extracted from records applies to all their readers, as Kafka's timestamps would."""

from __future__ import annotations

import json
import operator
import re
from datetime import UTC, datetime

import faust
import pytest

import onceflow
from onceflow.decisions.error_policy import FailureOptions, without_retries
from onceflow.engine.context.worker_context import get_context
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import ConfigError
from onceflow.ids import Partition
from onceflow.testing import TopologyDriver, WorkerFailed

NOON = 1_766_232_000
SECONDS = (0, 40, 70, 65, 130, 2, 300, 290, 800, 60, 1000)


def text(seconds):
    return datetime.fromtimestamp(NOON + seconds, UTC).isoformat()


def windows(app, rides, out):
    async def report(key, count):
        await out.send(key=key[0], value=[key[1][0], count])

    late = app.topic("late", key_type=str)
    counts = app.Table("counts", default=int, on_window_close=report, late=late)
    counts = counts.tumbling(60, grace=10)

    @app.agent(rides)
    async def count(stream):
        async for event in stream.events():
            counts[event.key] += 1


def expiring_windows(app, rides, _):
    counts = app.Table("counts", default=int).tumbling(60, expires=600)

    @app.agent(rides)
    async def count(stream):
        async for event in stream.events():
            counts[event.key] += 1


def sliding_windows(app, rides, out):
    total = app.Table("total", default=int).sliding(100, merge=operator.add, grace=30)

    @app.agent(rides)
    async def add(stream):
        async for event in stream.events():
            total[event.key] += 1
            await out.send(key=event.key, value=total[event.key].value())


def sessions(app, rides, out):
    async def ended(key, count):
        await out.send(key=key[0], value=[*key[1], count])

    visits = app.Table("visits", default=int, on_window_close=ended)
    visits = visits.session(gap=30, grace=10, merge=operator.add)

    @app.agent(rides)
    async def follow(stream):
        async for event in stream.events():
            visits[event.key] += 1


def joins(app, rides, out):
    others = app.topic("others", key_type=str, value_serializer="json")

    @app.agent(rides)
    async def copy(stream):
        async for event in stream.events():
            await event.forward(others)

    @app.agent(app.join(rides, others, within=(0, 30), grace=10, how="left"))
    async def read(stream):
        async for event in stream.events():
            left, right = event.value
            await out.send(key=event.key, value=[left["n"], right and right["n"], event.timestamp])


def timers(app, rides, out):
    async def due(key, value):
        await out.send(key=key, value=value)

    waiting = app.Timers("waiting", on_due=due, grace=10)

    @app.agent(rides)
    async def wait(stream):
        async for event in stream.events():
            waiting.set(f"{event.key}{event.value['n']}", at=event.timestamp + 50, value=1)


def behind_group_by(app, rides, out):
    async def report(key, count):
        await out.send(key=key[0], value=[key[1][0], count])

    counts = app.Table("counts", default=int, on_window_close=report).tumbling(60, grace=10)

    @app.agent(app.group_by(rides, lambda ride: str(ride["n"] % 3), name="third"))
    async def count(stream):
        async for event in stream.events():
            counts[event.key] += 1
            await out.send(key=event.key, value=event.timestamp)


def columns(app, rides, out):
    @app.agent(rides)
    async def read(stream):
        async for batch in stream.batches():
            await out.send_batch(batch.timestamps, keys=batch.keys, timestamps=batch.timestamps)


def aggregates(app, rides, out):
    spans = onceflow.Windows(60, grace=10)
    counts = app.windowed_aggregate("counts", spans, output=onceflow.Output(out, emit="final"))

    @app.agent(rides)
    async def read(stream):
        async for batch in stream.batches():
            counts.update(batch)


def lists(app, rides, out):
    @app.agent(rides)
    async def read(stream):
        async for events in stream.take_events(4, within=0.01):
            for event in events:
                await event.forward(out, value=event.message.timestamp)


def histories(app, rides, out):
    prices = app.Table("prices", history=10_000).follow(rides)
    asked = app.topic("asked", key_type=str, value_serializer="json")

    @app.agent(asked)
    async def ask(stream):
        async for event in stream.events():
            price = prices[event.key].at(NOON + event.value)
            await out.send(key=event.key, value=price and price["n"])


CONSUMERS = (
    *(windows, expiring_windows, sliding_windows, sessions, joins, timers, behind_group_by),
    *(columns, aggregates, lists, histories),
)


async def results(consumer, directory, forms=None, **time):
    """Return what an application sends and keeps; with ``time`` Kafka's timestamps are the present.

    Args:
        consumer: adds agents and tables to an application.
        directory: of its stores.
        forms: makes the field ``at`` of seconds since noon.
        time: arguments of ``app.topic``.
    """
    app = onceflow.App("timed", topic_partitions=1)
    rides = app.topic("rides", key_type=str, value_serializer="json", **time)
    out = app.topic("out", key_type=str, value_serializer="json")
    consumer(app, rides, out)
    directory.mkdir()
    async with TopologyDriver(app, directory) as driver:
        for n, seconds in enumerate(SECONDS):
            at_s = None if time else NOON + seconds
            value = {"n": n, "at": (forms or text)(seconds)}
            await driver.feed(rides, value, key="ab"[n % 2], timestamp=at_s)
            await driver.settle()
        if consumer is histories:
            for seconds in (1, 66, 500):
                await driver.feed("asked", seconds, key="a", timestamp=NOON + 2000)
        await driver.finish()
        assert driver.outputs("timed-dead-letter") == []
        sent = [(each.key, json.loads(each.value)) for each in driver.outputs("out")]
        late = [(each.key, each.value, each.timestamp) for each in driver.outputs("late")]
        tables = {name: driver.table(name) for name in app.tables if name in {"counts", "prices"}}
        return sent, late, tables


@pytest.mark.parametrize("consumer", CONSUMERS, ids=lambda each: each.__name__)
async def test_the_time_in_a_record_counts_as_its_timestamp_would(consumer, tmp_path):
    expected = await results(consumer, tmp_path / "kafka")
    assert expected[0] or expected[2]
    assert await results(consumer, tmp_path / "field", time="at") == expected


async def ignored(_):
    """Stand for a function that cannot be used."""


class Plain(faust.Record):
    n: int
    at: str


class Converted(faust.Record, coerce=True):
    n: int
    at: datetime


class Renamed(faust.Record):
    n: int
    moment: datetime = faust.models.fields.DatetimeField(field="at")


class Worked(faust.Record):
    n: int
    at: str

    @property
    def moment(self):
        return self.at


def local(seconds):
    return text(seconds).replace("T12", " 13").removesuffix("+00:00")


FORMS = {
    "text": (text, {}),
    "text without a zone": (lambda seconds: text(seconds).removesuffix("+00:00"), {}),
    "text of another zone": (local, {"time_zone": "Europe/Berlin"}),
    "seconds": (lambda seconds: NOON + seconds, {}),
    "a fraction": (lambda seconds: NOON + seconds + 0.0, {}),
    "ms": (lambda seconds: (NOON + seconds) * 1_000, {}),
    "ms by name": (lambda seconds: (NOON + seconds) * 1_000, {"time_unit": "ms"}),
    "nanoseconds": (lambda seconds: (NOON + seconds) * 10**9, {"time_unit": "ns"}),
    "digits": (lambda seconds: str(NOON + seconds), {}),
    "nested": (lambda seconds: {"in": {"ms of": text(seconds)}}, {"time": "at.in.ms of"}),
    "function": (text, {"time": lambda value: datetime.fromisoformat(value["at"])}),
    "plain record": (text, {"value_type": Plain}),
    "converted record": (text, {"value_type": Converted}),
    "renamed field": (text, {"value_type": Renamed, "time": "moment"}),
    "field of a class": (text, {"value_type": Converted, "time": Converted.at}),
    "property": (text, {"value_type": Worked, "time": "moment"}),
}


@pytest.mark.parametrize("form", FORMS)
async def test_a_time_may_have_any_usual_form(form, tmp_path):
    written, options = FORMS[form]
    expected = await results(windows, tmp_path / "kafka", written)
    found = await results(windows, tmp_path / "field", written, **{"time": "at", **options})
    assert found == expected


class Reading(faust.Record):
    at: datetime


PROTO = """
syntax = "proto3";
import "google/protobuf/timestamp.proto";
message Reading { google.protobuf.Timestamp at = 1; }
"""


@pytest.mark.parametrize("serializer", ["avro", "protobuf", "json-schema"])
async def test_values_with_schemas_have_their_times(serializer, tmp_path):
    app = onceflow.App(
        "read", topic_partitions=1, schema_registry="mock://times", schema_registration="allow"
    )
    get_context(app).schemas.registry.register("readings-value", "PROTOBUF", PROTO)
    kind = None if serializer == "protobuf" else Reading
    readings = app.topic("readings", value_type=kind, value_serializer=serializer, time="at")
    seen = {}

    @app.agent(readings)
    async def read(stream):
        async for event in stream.events():
            seen[event.offset] = event.timestamp

    async with TopologyDriver(app, tmp_path) as driver:
        at = datetime.fromtimestamp(NOON + 0.5, UTC)
        await driver.feed(readings, {"at": at} if kind is None else Reading(at))
        await driver.settle()
    assert seen == {0: NOON + 0.5}


def reading(topic, on_error=None, **options):
    """Return an app that notes offset and time of what its agent gets, and the notes."""
    app = onceflow.App("odd", topic_partitions=1, **options)
    seen = {}

    @app.agent(app.topic("in", **topic), on_error=on_error)
    async def read(stream):
        async for event in stream.events():
            seen[event.offset] = event.timestamp

    return app, seen


UNTIMED = {
    "no field": ({"n": 1}, "has no field 'at'; its fields: n"),
    "null": ({"at": None}, "None is not a valid time"),
    "no time": ({"at": "noon"}, "'noon'"),
    "no object": ([1], "has no field 'at'"),
    "a count": ({"at": 17}, "cannot infer the unit of the timestamp 17"),
    "before 1970": ({"at": "1969-12-31T23:00:00Z"}, "before 1970"),
    "no JSON": (b'{"at": ', "end of data|EOF|Expecting|truncated"),
}


@pytest.mark.parametrize("kind", UNTIMED)
@pytest.mark.parametrize("before", [0, 3])
async def test_a_record_without_event_time_is_dead_lettered_with_the_reason(kind, before, tmp_path):
    value, why = UNTIMED[kind]
    app, seen = reading({"value_serializer": "json", "time": "at"})
    good = [{"at": NOON + n} for n in range(6)]
    async with TopologyDriver(app, tmp_path) as driver:
        rows = [*good[:before], value, value, *good[before:]]
        await driver.feed_many("in", [(None, row) for row in rows])
        await driver.settle()
        letters = driver.outputs("odd-dead-letter")
        assert [*seen.values()] == [NOON + n for n in range(6)]
        assert get_runtime(app).epochs.machine.attempt_id.attempt == 0
    assert [each.value for each in letters] == [
        value if isinstance(value, bytes) else json.dumps(value, separators=(",", ":")).encode()
    ] * 2
    errors = [dict(each.headers)["onceflow-error"].decode() for each in letters]
    assert errors[0] == errors[1]
    assert re.search(why, errors[0])


@pytest.mark.parametrize("on_error", ["skip", "stop"])
async def test_a_record_without_event_time_follows_the_agents_error_policy(on_error, tmp_path):
    app, seen = reading({"value_serializer": "json", "time": "at"}, on_error)
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed_many("in", [(None, {"at": NOON}), (None, {}), (None, {"at": NOON})])
        if on_error == "skip":
            await driver.settle()
            assert [*seen] == [0, 2]
        else:
            with pytest.raises(WorkerFailed, match="no event time"):
                await driver.settle()
        assert driver.outputs("odd-dead-letter") == []


async def with_calls(stream):
    async for value, _ in stream:
        yield ["called", value["n"]]


async def in_lists(stream):
    async for values in stream.take(3, within=0.01):
        yield ["lists", *[value["n"] for value in values]]


async def in_columns(stream):
    async for batch in stream.batches():
        yield ["columns", *[json.loads(row)["n"] for row in batch.values]]


async def in_pairs(stream):
    async for left, right in stream:
        yield ["pairs", left["n"], right["n"]]


async def test_a_record_without_event_time_is_never_delivered(tmp_path):
    """This covers lists, columns, joins, tables and async calls."""
    app = onceflow.App("odd", topic_partitions=1)
    rides = app.topic("rides", key_type=str, value_serializer="json", time="at")
    out = app.topic("out", key_type=str, value_serializer="json")
    app.Table("last").follow(rides)
    called = []

    async def call(value):
        called.append(value["n"])

    app.agent(rides, name="called", ahead=call)(with_calls)
    app.agent(rides, name="lists")(in_lists)
    app.agent(rides, name="columns")(in_columns)
    app.agent(app.join(rides, rides, within=(1, 1), name="self"), name="joined")(in_pairs)
    for name in ("called", "lists", "columns", "joined"):
        app.agents[name].add_sink(out)
    rows = [{"n": n} if n in {0, 3, 4} else {"n": n, "at": NOON + n} for n in range(7)]
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed_many(rides, [("ab"[row["n"] > 3], row) for row in rows])
        await driver.settle()
        got = {}
        for each in driver.outputs("out"):
            name, *numbers = json.loads(each.value)
            got.setdefault(name, []).extend(numbers)
        # One before the other, the pairs of neighbours are the same numbers.
        assert got == {key: [1, 2, 5, 6] for key in ("called", "lists", "columns", "pairs")}
        assert driver.table("last") == {"a": rows[2], "b": rows[6]}
        assert called == [1, 2, 5, 6]
        assert len(driver.outputs("odd-dead-letter")) == 3 * 5


async def test_a_tombstone_has_the_kafka_timestamp_and_does_not_advance_the_watermark(tmp_path):
    app = onceflow.App("odd", topic_partitions=1)
    rides = app.topic("rides", key_type=str, value_serializer="json", time="at", allow_empty=True)
    closed, seen = [], {}

    async def close(key, count):
        closed.append(count)

    counts = app.Table("counts", default=int, on_window_close=close).tumbling(60, grace=0)

    @app.agent(rides)
    async def count(stream):
        async for event in stream.events():
            seen[event.offset] = event.timestamp
            if event.value is not None:
                counts[event.key] += 1

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed(rides, {"at": NOON}, key="a")
        await driver.feed(rides, None, key="a", timestamp=NOON + 5_000)
        await driver.settle()
        await driver.feed(rides, {"at": NOON + 1}, key="a")
        await driver.settle()
        assert (closed, [*seen.values()]) == ([], [NOON, NOON + 5_000, NOON + 1])
        last_s = get_runtime(app).intake.progress.get_last_event_time_s
        assert last_s(Partition("in", 0)) is None
        assert last_s(Partition("rides", 0)) == NOON + 1
        await driver.feed(rides, {"at": NOON + 60}, key="a")
        await driver.settle()
        assert closed == [2]


async def test_a_dead_letter_keeps_the_original_kafka_timestamp(tmp_path):
    app, seen = reading({"value_serializer": "json", "time": "at"})

    @app.agent(app.topic("in"))
    async def fail(stream):
        async for _ in stream:
            raise ValueError

    async with TopologyDriver(app, tmp_path) as driver:
        get_runtime(app).failures.policy.default = without_retries(FailureOptions())
        await driver.feed("in", {"at": NOON}, timestamp=NOON + 7)
        await driver.settle()
        (letter,) = driver.outputs("odd-dead-letter")
        assert dict(letter.headers)["onceflow-timestamp"] == b"%d" % ((NOON + 7) * 1000)
    assert seen == {0: NOON}


async def test_a_function_may_extract_the_time_from_key_and_headers(tmp_path):
    def at(_):
        event = faust.current_event()
        return f"{event.key.decode()}T{event.headers['time'].decode()}"

    app, seen = reading({"time": at})
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("in", b"1", key=b"2025-12-20", headers={"time": b"12:00:07"})
        await driver.settle()
    assert seen == {0: NOON + 7}


@pytest.mark.parametrize("does", ["reads", "writes"])
async def test_a_function_that_uses_tables_stops_the_worker(does, tmp_path):
    def at(value):
        counts = app.tables["counts"]
        if does == "reads":
            return counts["a"]
        counts["a"] = 1
        return value["at"]

    app, seen = reading({"value_serializer": "json", "time": at})
    app.Table("counts", default=int)
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("in", {"at": NOON})
        with pytest.raises(WorkerFailed, match=f"The time= function {does} table counts"):
            await driver.settle()
    assert seen == {}


WRONG = {
    "two times": ({"time": "at"}, {"time": "moment"}, "declared twice"),
    "two units": ({"time": "at"}, {"time": "at", "time_unit": "ms"}, "declared twice"),
    "a unit": ({"time": "at", "time_unit": "min"}, {}, "use one of s, ms, us, ns"),
    "a zone": ({"time": "at", "time_zone": "Mars/Base"}, {}, "Europe/Berlin"),
    "no place": ({"time": 7}, {}, "expected a field name"),
    "a hole": ({"time": "a..b"}, {}, "expected a field name"),
    "a coroutine": ({"time": ignored}, {}, "async def"),
    "a field": ({"time": "att", "value_type": Plain}, {}, "Use one of n, at"),
    "a unit alone": ({"time_unit": "ms"}, {}, "time="),
}


@pytest.mark.parametrize("kind", WRONG)
def test_an_invalid_declaration_is_rejected_immediately(kind):
    first, second, why = WRONG[kind]
    app = onceflow.App("wrong")
    with pytest.raises(ConfigError, match=why):
        [app.topic("in", **options) for options in (first, second)]


async def test_one_declaration_applies_to_all_readers(tmp_path):
    app, seen = reading({})
    app.topic("in", value_serializer="json", time="at")
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("in", b'{"at":"2025-12-20T12:00:00Z"}')
        await driver.settle()
    assert seen == {0: NOON}
