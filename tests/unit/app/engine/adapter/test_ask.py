"""Request-reply with ``ask``: waiting callers, reply delivery, and what the gate lets through
meanwhile.
"""

from __future__ import annotations

import asyncio
import types

import faust
import pytest
from faust.agents.replies import BarrierState, ReplyPromise

import onceflow
from onceflow.engine.adapter.reply_consumer import ReplyConsumer
from onceflow.engine.adapter.view_router import Router
from onceflow.engine.execution.cursor import SubscriptionCursor
from onceflow.engine.execution.gate import RecordDeliveryGate
from onceflow.engine.execution.gate_hooks import NO_HOOKS
from onceflow.engine.execution.stream_reader import InFlightBatch
from onceflow.errors import ConfigError, OutcomeUnknown, Unreachable
from onceflow.ids import AttemptId, Partition
from onceflow.kafka.records import RecordRun
from onceflow.limits import REPLY_TOPICS_KEPT
from onceflow.testing import TopologyDriver

ASKED = Partition("asked", 0)
OTHER = Partition("other", 0)


class Channel:
    """A reply topic: a queue of replies."""

    def __init__(self, *, failing=False):
        self.replies, self.declared, self.failing = asyncio.Queue(), 0, failing

    async def maybe_declare(self):
        self.declared += 1
        await asyncio.sleep(0)
        if self.failing:
            raise Unreachable("nobody there")

    async def stream(self):
        while True:
            yield await self.replies.get()

    def answer(self, correlation_id, value):
        reply = types.SimpleNamespace(correlation_id=correlation_id, value=value)
        self.replies.put_nowait(reply)


@pytest.fixture
def app():
    return faust.App("asking", broker="onceflow://localhost:1")


@pytest.fixture
async def consumer(app):
    made = ReplyConsumer(app)
    made.channel = Channel()
    made._reply_topic = lambda name: made.channel
    yield made
    for future in made._fetchers.values():
        future.cancel()


async def test_a_reply_reaches_its_caller_and_is_forgotten(consumer):
    promise = ReplyPromise("here", "1")
    await consumer.add("1", promise)
    consumer.channel.answer("unknown", 0)
    consumer.channel.answer("1", 42)
    consumer.channel.answer("1", 43)
    assert await promise == 42
    assert not consumer._waiting


class Priced(faust.Record):
    cents: int


async def test_malformed_replies_do_not_affect_other_requests(consumer):
    promises = [ReplyPromise("here", each) for each in "12"]
    for promise in promises:
        await consumer.add(promise.correlation_id, promise)
    for number in (["1"], {}, None, 1):
        consumer.channel.answer(number, 0)
    consumer.channel.answer("1", {"__faust": {"ns": Priced._options.namespace}})
    consumer.channel.answer("2", {"__faust": {"ns": "unknown"}})
    with pytest.raises(TypeError, match="cents"):
        await promises[0]
    assert await promises[1] == {"__faust": {"ns": "unknown"}}


@pytest.mark.parametrize("name", ["two words", "..", "x" * 250, "ü"])
@pytest.mark.parametrize("is_reply", [True, False])
async def test_a_record_that_names_an_invalid_topic_is_dead_lettered(name, is_reply, tmp_path):
    asked = onceflow.App("asked", topic_partitions=1)
    orders = asked.topic("orders", value_serializer="json")

    @asked.agent(orders)
    async def answer(stream):
        async for order in stream:
            if not is_reply:
                await asked.topic(order).send(value=1)
            yield order

    headers = {"Faust-Ag-ReplyTo": name.encode(), "Faust-Ag-CorrelationId": b"1"}
    async with TopologyDriver(asked, tmp_path) as driver:
        await driver.feed("orders", name, headers=headers if is_reply else None)
        await driver.feed("orders", "fine")
        await driver.settle()
        [letter] = driver.outputs("asked-dead-letter")
        assert b"is not a valid topic name" in dict(letter.headers)["onceflow-error"]


@pytest.mark.parametrize(
    ("place", "why"),
    [
        ({"topic": None}, "must be strings"),
        ({"topic": ["copies"]}, "must be strings"),
        ({"partition": 2}, "partition count is 2 (partitions are numbered from 0)"),
        ({"partition": -2}, "partition count is 2 (partitions are numbered from 0)"),
        ({"partition": "1"}, "TypeError"),
    ],
)
async def test_a_record_sent_to_a_nonexistent_destination_is_dead_lettered(place, why, tmp_path):
    app = onceflow.App("placed", topic_partitions=2, on_error="dead_letter")

    @app.agent(app.topic("orders", value_serializer="json"))
    async def pass_on(stream):
        async for order in stream:
            topic = app.topic(order.get("topic", "copies"), value_type=int)
            await topic.send(value=1, partition=order.get("partition"))

    async with TopologyDriver(app, tmp_path) as driver:
        for order in (place, {"partition": 1}, {"partition": -1}):
            await driver.feed("orders", order)
        await driver.settle()
        [letter] = driver.outputs("placed-dead-letter")
        assert why in dict(letter.headers)["onceflow-error"].decode()
        assert len(driver.outputs("copies")) == 2


async def test_a_reply_topic_is_created_once_for_many_requests(consumer):
    promises = [ReplyPromise("here", str(n)) for n in range(5)]
    await asyncio.gather(*(consumer.add(p.correlation_id, p) for p in promises))
    assert consumer.channel.declared == 1


async def test_ask_works_again_after_a_kafka_outage(consumer):
    consumer.channel = Channel(failing=True)
    with pytest.raises(Unreachable):
        await consumer.add("1", ReplyPromise("here", "1"))
    consumer.channel = Channel()
    await consumer.add("2", ReplyPromise("here", "2"))


async def test_the_caller_gets_an_error_if_its_request_was_not_sent(consumer):
    promise, barrier = ReplyPromise("here", "1"), BarrierState("here")
    await consumer.add("1", promise)
    await consumer.add("2", barrier)
    consumer.fail_promise("1", OutcomeUnknown("perhaps"))
    with pytest.raises(OutcomeUnknown):
        await promise
    consumer.fail_all(Unreachable("gone"))
    with pytest.raises(Unreachable):
        await barrier


async def test_the_number_of_cached_reply_topics_is_limited(consumer):
    consumer._reply_topic = lambda name: name
    for n in range(REPLY_TOPICS_KEPT + 1):
        assert consumer.get_reply_topic(str(n)) == str(n)
    assert len(consumer.reply_topics) <= REPLY_TOPICS_KEPT


def batch_of(partition, offsets, stamp):
    run = RecordRun(partition, offsets, [], [], [], None, 0, 0)
    return InFlightBatch(run, stamp, 1)


@pytest.fixture
def gate():
    made = RecordDeliveryGate(AttemptId(1, 1))
    made.connect(NO_HOOKS)
    for partition in (OTHER, ASKED):
        cursor = SubscriptionCursor(made)
        made.add(cursor)
        cursor.done[partition] = 10
    made.open()
    return made


@pytest.mark.parametrize("was_read", [True, False])
async def test_a_closing_gate_lets_the_request_topic_flow_until_the_reply_arrives(gate, was_read):
    asking, answers = gate.cursors
    asking.in_progress = 1
    if not was_read:
        answers.done.clear()
    gate.close([OTHER, ASKED])
    with gate.awaiting_reply("asked"):
        answers.push(batch_of(ASKED, [10, 11], gate.attempt_id))
        assert answers.get_readable_batch() is not None
        answers.index = 2
        answers.finish_batch(answers.batch)
        asking.in_progress = 0
        assert not gate.is_drained()
    assert gate.is_drained()
    assert gate.get_commit_offsets() == {OTHER: 10, ASKED: 12}


async def test_other_topics_do_not_flow_while_a_reply_is_awaited(gate):
    asking, _ = gate.cursors
    gate.close([OTHER, ASKED])
    with gate.awaiting_reply("asked"):
        asking.push(batch_of(OTHER, [10], gate.attempt_id))
        assert asking.get_readable_batch() is None


async def test_a_reader_waiting_at_the_gate_rechecks_when_a_request_arrives(gate):
    _, answers = gate.cursors
    waiting = batch_of(ASKED, [10], gate.attempt_id)
    answers.push(waiting)
    answers.get_readable_batch()
    gate.close([OTHER, ASKED])
    admitted = asyncio.ensure_future(gate.wait_until_record_allowed(answers, waiting))
    await asyncio.sleep(0)
    assert not admitted.done()
    with gate.awaiting_reply("asked"):
        assert await admitted is False
        assert await gate.wait_until_record_allowed(answers, waiting)


@pytest.mark.parametrize(
    ("question", "arguments"),
    [
        ("table_metadata", ("table",)),
        ("tables_metadata", ()),
        ("external_topics_metadata", ()),
    ],
)
def test_router_methods_that_locate_table_workers_raise_a_config_error(app, question, arguments):
    assert isinstance(app.router, Router)
    with pytest.raises(ConfigError, match="GlobalTable"):
        getattr(app.router, question)(*arguments)
