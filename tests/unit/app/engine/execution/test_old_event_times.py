"""Event times that Kafka's retention or limits do not allow as timestamps."""

# An agent that never ends shows nothing of a list that it builds in a comprehension.
# ruff: noqa: PERF401

from __future__ import annotations

import json

import faust
import orjson
import pytest

import onceflow
from onceflow.engine.context.worker_context import wall_ms
from onceflow.engine.execution.output_timestamp_policy import (
    EVENT_TIME,
    EventTimeHeader,
    parse_time_header,
    prepare_resend_time,
)
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.testing import TopologyDriver

DAY_S = 86_400
WEEK = {"retention.ms": str(7 * DAY_S * 1000), "message.timestamp.after.max.ms": "3600000"}
IMPLICIT = ["forward", "event_send", "yield", "through", "group_by"]
EXPLICIT = ["send", "send_batch", "forward_at"]


def days_ago(days):
    return wall_ms() // 1000 - round(days * DAY_S)


async def passed(tmp_path, way, at_s, *, time="at", is_read=False):
    """Pass one record on to a topic with default retention; return it, and the times read there."""
    app = onceflow.App("rides", topic_partitions=1)
    source, out, seen = app.topic("in", time=time), app.topic("out"), []
    ways = {
        "forward": lambda event: event.forward(out),
        "event_send": lambda event: event.send(out),
        "send": lambda event: out.send(value=1, timestamp=event.timestamp),
        "send_batch": lambda event: out.send_batch([1], timestamps=[round(event.timestamp * 1000)]),
        "forward_at": lambda event: event.forward(out, timestamp=event.timestamp),
    }

    async def note(stream):
        async for event in stream.events():
            seen.append(event.timestamp)

    @app.agent(source, sink=[out] if way == "yield" else [])
    async def pass_on(stream):
        if way == "through":
            await note(stream.through(out))
        elif way == "group_by":
            await note(stream.group_by(lambda _: "k", name="k", topic=out))
        else:
            async for event in stream.events():
                if way in ways:
                    await ways[way](event)
                yield 1

    if is_read and way not in {"through", "group_by"}:
        app.agent(out)(note)
    async with TopologyDriver(app, tmp_path) as driver:
        get_runtime(app).topic_creator.cache_topic_limits({"out": WEEK})
        await driver.feed("in", {"at": at_s}, timestamp=days_ago(0) if time else at_s)
        await driver.settle()
        [sent] = driver.outputs("out")
    return sent, seen


def has_header(record, at_s):
    return parse_time_header("out", record.headers) == EventTimeHeader(at_s * 1000)


@pytest.mark.parametrize("way", IMPLICIT)
@pytest.mark.parametrize(("time", "days"), [("at", 4), ("at", -2), (None, 365)])
async def test_an_event_time_that_the_topic_does_not_allow_is_sent_in_a_header(
    tmp_path, way, time, days
):
    at_s = days_ago(days)
    sent, seen = await passed(tmp_path, way, at_s, time=time, is_read=True)
    assert has_header(sent, at_s)
    assert sent.timestamp != at_s
    assert seen == [at_s]


@pytest.mark.parametrize("way", IMPLICIT)
@pytest.mark.parametrize(("time", "days"), [("at", 1), (None, 6)])
async def test_an_event_time_that_the_topic_allows_becomes_the_timestamp(tmp_path, way, time, days):
    at_s = days_ago(days)
    sent, _ = await passed(tmp_path, way, at_s, time=time)
    assert (sent.timestamp, sent.headers or None) == (at_s, None)


@pytest.mark.parametrize("way", EXPLICIT)
@pytest.mark.parametrize(("days", "is_read"), [(6.9, True), (365, False)])
async def test_an_explicit_timestamp_is_kept_with_a_warning(tmp_path, caplog, way, days, is_read):
    at_s = days_ago(days)
    sent, _ = await passed(tmp_path, way, at_s, is_read=is_read)
    assert (sent.timestamp, sent.headers or None) == (at_s, None)
    assert caplog.text.count("timestamp_near_retention") == 1


@pytest.mark.parametrize("way", EXPLICIT)
async def test_an_explicit_timestamp_does_not_make_the_application_lose_its_record(
    tmp_path, caplog, way
):
    at_s = days_ago(365)
    sent, seen = await passed(tmp_path, way, at_s, is_read=True)
    assert has_header(sent, at_s)
    assert seen == [at_s]
    assert caplog.text.count("timestamp_replaced") == 1


async def test_a_record_that_returns_to_its_topic_has_its_new_time(tmp_path):
    app, seen = onceflow.App("retries", topic_partitions=1), []
    jobs, now_s = app.topic("jobs"), days_ago(0)

    @app.agent(jobs)
    async def retry(stream):
        async for event in stream.events():
            seen.append(event.timestamp)
            if len(seen) == 1:
                await event.forward(jobs, timestamp=now_s)

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("jobs", 1, headers=dict([EventTimeHeader(5_000).to_header("jobs")]))
        await driver.settle()
    assert seen == [5, now_s]


async def test_an_in_memory_channel_gets_a_plain_timestamp(tmp_path):
    app, seen = onceflow.App("memory", topic_partitions=1), []
    channel = app.channel()

    @app.agent(app.topic("in"))
    async def pass_on(stream):
        async for event in stream.events():
            await event.forward(channel)

    @app.agent(channel)
    async def note(stream):
        async for event in stream.events():
            seen.append(orjson.dumps(event.message.timestamp))

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("in", 1, timestamp=5)
        await driver.settle()
    assert seen == [b"5.0"]


@pytest.mark.parametrize(
    ("header", "at_s"),
    [
        (EventTimeHeader(7_000, is_override=True).to_header("in")[1], 7),
        (EventTimeHeader(7_000, is_override=True).to_header("other")[1], 1_700_000_000),
        (EventTimeHeader(7_000).to_header("in")[1], 1_700_000_000),
        (b'["in", "soon", "override"]', 1_700_000_000),
    ],
)
async def test_only_a_replay_time_header_overrides_the_time_in_the_value(tmp_path, header, at_s):
    app, seen = onceflow.App("rides", topic_partitions=1), []

    @app.agent(app.topic("in", time="at"))
    async def note(stream):
        async for event in stream.events():
            seen.append(event.timestamp)

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("in", {"at": 1_700_000_000}, headers={EVENT_TIME: header})
        await driver.feed("in", {"at": 1_700_000_001})
        await driver.settle()
    assert seen == [at_s, 1_700_000_001]


def test_a_record_that_is_written_again_outlives_retention_with_its_time():
    old_ms, earlier = days_ago(10) * 1000, [EventTimeHeader(5).to_header("t")]
    assert prepare_resend_time("t", old_ms, [], None) == (old_ms, [])
    assert prepare_resend_time("t", old_ms, [], 11 * DAY_S * 1000) == (old_ms, [])
    assert prepare_resend_time("t", old_ms, [], DAY_S * 1000) == (
        None,
        [EventTimeHeader(old_ms).to_header("t")],
    )
    assert prepare_resend_time("t", old_ms, earlier, DAY_S * 1000) == (None, earlier)


class Party(faust.Record, namespace="old_times.Party"):
    name: str
    at: int


class Deal(faust.Record, namespace="old_times.Deal"):
    buyer: Party
    seller: Party
    at: int


async def test_a_nested_time_field_is_resolved_by_its_full_path(tmp_path):
    app, seen = onceflow.App("deals", topic_partitions=1), []
    deals = app.topic("deals", value_type=Deal, time=Deal.buyer.at)
    minute = app.Table("minute", default=int).tumbling(60).relative_to_field(Deal.seller.at)

    @app.agent(deals)
    async def buyers(stream):
        async for event in stream.group_by(Deal.buyer.name).events():
            seen.append((event.key, event.timestamp, minute.get_timestamp()))

    @app.agent(deals)
    async def sellers(stream):
        async for event in stream.group_by(Deal.seller.name).events():
            seen.append((event.key, event.timestamp, minute.get_timestamp()))

    at_s = 1_700_000_000
    deal = {"buyer": {"name": "a", "at": at_s}, "seller": {"name": "b", "at": at_s + 1}, "at": 0}
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("deals", deal)
        await driver.settle()
    assert sorted(each[1:] for each in seen) == [(at_s, at_s + 1)] * 2
    assert len({each[0] for each in seen}) == 2


@pytest.mark.parametrize(
    ("at", "at_s"),
    [
        (12, 12),
        ("20260131150000", 1_769_871_600),
        ("1769871600", 1_769_871_600),
        (True, None),
        *((each, each) for each in (1_769_871_600_000, 20260131150000)),
    ],
)
async def test_a_field_that_windows_are_relative_to_is_not_guessed(tmp_path, at, at_s):
    app, seen = onceflow.App("deals", topic_partitions=1), []
    minute = app.Table("minute", default=int).tumbling(60).relative_to_field(Party.at)

    @app.agent(app.topic("in", value_type=Party))
    async def note(stream):
        async for _ in stream:
            seen.append(minute.get_timestamp())

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("in", json.dumps({"name": "a", "at": at}).encode())
        await driver.settle()
        assert len(driver.outputs("deals-dead-letter")) == (at_s is None)
    assert seen == [at_s] * (at_s is not None)


async def test_results_and_late_records_of_an_aggregate_outlive_retention(tmp_path):
    app = onceflow.App("sums", topic_partitions=1)
    final = app.topic("final", key_type=bytes, value_serializer="raw")
    sums = app.windowed_aggregate(
        "sums",
        onceflow.Windows(size=60, grace=0, late=app.topic("late")),
        key="k",
        value="n",
        aggregates=("sum",),
        output=onceflow.Output(final, emit="final"),
    )

    @app.agent(app.topic("in", time="at"))
    async def add(stream):
        async for batch in stream.batches():
            sums.update(batch)

    begin_s = days_ago(365) // 60 * 60
    async with TopologyDriver(app, tmp_path) as driver:
        get_runtime(app).topic_creator.cache_topic_limits({"final": WEEK, "late": WEEK})
        for second in (1, 200, 2):
            await driver.feed("in", {"k": "a", "n": 1, "at": begin_s + second})
            await driver.settle()
            await driver.advance(6)
        [result], [late] = driver.outputs("final"), driver.outputs("late")
    assert parse_time_header("final", result.headers) == EventTimeHeader(begin_s * 1000 + 59_999)
    assert parse_time_header("late", late.headers) == EventTimeHeader(begin_s * 1000 + 2_000)
    assert min(result.timestamp, late.timestamp) > begin_s + DAY_S
