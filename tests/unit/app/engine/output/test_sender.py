"""Where sends go: into the record's epoch, pending until a commit, or outside of transactions."""

from __future__ import annotations

import asyncio
import time
import types

import pytest

from harness.kafka.fake_clients import ScriptedProducer
from onceflow.decisions.app_topology import AppTopology
from onceflow.engine.execution.cursor import SubscriptionCursor
from onceflow.engine.execution.gate import RecordDeliveryGate
from onceflow.engine.execution.gate_hooks import NO_HOOKS
from onceflow.engine.execution.record_event import (
    CurrentRecordWeakRef,
    RecordEvent,
    current_event_ref,
)
from onceflow.engine.execution.stream_reader import InFlightBatch
from onceflow.engine.output.pending_sends import AcceptedSendResult
from onceflow.engine.output.sender import OutputRecordSender
from onceflow.errors import (
    ApplicationEnded,
    ConfigError,
    OutcomeUnknown,
    OutsideRecord,
    SerializationError,
    StaleAttempt,
    TopologyError,
)
from onceflow.ids import AttemptId, Partition
from onceflow.kafka.errors import ProducerFull
from onceflow.kafka.record_size import RecordSizeLimits
from onceflow.kafka.records import RecordRun
from onceflow.limits import PENDING_SENDS_MAX
from onceflow.testing.memory_clients import MemoryLog


class Declarations:
    def __init__(self):
        self.existing, self.asked = {"out"}, []
        self.compacted, self.behind_max_ms = {"latest"}, {"fresh": 3_600_000}
        self.safe_age_ms, self.oldest_ms = {"fresh": 1_800_000}, {"fresh": 3_540_000}
        self.retention_ms = {}
        self.size_limits = RecordSizeLimits({})
        self.creation_errors = {"gone": TopologyError("gone does not exist")}

    def ensure_in_background(self, topic):
        self.asked.append(topic)

    def timestamp_ahead_ms(self, topic):
        return 10 * 3_600_000 if topic == "far" else 3_600_000


class Plain:
    def __init__(self):
        self.sent, self.queued, self.refusing = [], 0, None

    def send(self, topic, *rest):
        if self.refusing is not None:
            raise self.refusing
        self.sent.append((topic, *rest))
        future = asyncio.get_running_loop().create_future()
        future.set_result(types.SimpleNamespace(topic=topic, number=1, offset=9))
        return future

    def flush_at_exit(self):
        self.is_flushed_at_exit = True


@pytest.fixture
def sender():
    plain, gate, failures = Plain(), RecordDeliveryGate(AttemptId(1, 1)), []
    gate.connect(NO_HOOKS)
    context = types.SimpleNamespace(topology=AppTopology(), fail=failures.append)
    context.diagnostics = types.SimpleNamespace(raise_if_refused=lambda: None)
    made = OutputRecordSender(context, gate, lambda _: plain, Declarations(), lambda: None)
    made.failures = failures
    made.in_worker = True
    made.plain = plain
    return made


@pytest.fixture
def record(sender):
    """The record that is being processed while the test runs."""
    run = RecordRun(Partition("in", 0), [5], [None], [b"1"], [0], None, 1, 0)
    channel = types.SimpleNamespace(cursor=SubscriptionCursor(sender.gate), output_topics=set())
    event = RecordEvent(channel, InFlightBatch(run, sender.gate.attempt_id, 1), 0, None)
    token = current_event_ref.set(CurrentRecordWeakRef(event))
    yield event
    current_event_ref.reset(token)


async def test_a_send_for_a_record_joins_the_epoch_immediately(sender, record):
    transaction = ScriptedProducer()
    sender.attach_transaction(transaction)
    sent = sender.send("out", b"k", b"v")
    assert isinstance(sent, AcceptedSendResult)
    assert (await sent).offset == -1
    assert [(row.topic, row.value) for row in transaction.records] == [("out", b"v")]
    assert sender.has_effects


async def test_a_send_for_a_finished_record_is_rejected(sender, record):
    sender.attach_transaction(ScriptedProducer())
    record.live = False
    with pytest.raises(OutsideRecord, match="finished"):
        sender.send("out", None, b"v")


async def test_a_send_of_an_aborted_attempt_is_dropped(sender, record):
    sender.attach_transaction(ScriptedProducer())
    sender.gate.attempt_id = AttemptId(1, 2)
    with pytest.raises(StaleAttempt):
        sender.send("out", None, b"v")


async def test_a_full_queue_is_waited_for(sender, record):
    transaction = ScriptedProducer()
    sender.attach_transaction(transaction)
    transaction.is_full = True
    sender.send("out", None, b"v")
    assert len(transaction.records) == 1


async def test_a_pending_send_resolves_after_the_commit_with_its_partition_and_offset(sender):
    log = MemoryLog()
    log.create("out", 4, {})
    sent = sender.send("out", b"f", b"v")  # The key hashes to partition 3.
    transaction = ScriptedProducer(log)
    sender.attach_transaction(transaction)
    transaction.commit_transaction(0)
    sender.detach_transaction()
    assert not sent.done()
    sender.on_commit()
    metadata = await sent
    assert (metadata.topic, metadata.partition, metadata.offset) == ("out", 3, 0)


async def test_pending_sends_are_repeated_in_order_after_an_abort(sender):
    first = [sender.send("out", None, b"%d" % n) for n in range(3)]
    lost, kept = ScriptedProducer(), ScriptedProducer()
    sender.attach_transaction(lost)
    sender.on_abort()
    later = sender.send("out", None, b"3")
    sender.attach_transaction(kept)
    assert [row.value for row in kept.records] == [b"0", b"1", b"2", b"3"]
    sender.on_commit()
    assert all(future.done() for future in [*first, later])


async def test_pending_sends_of_unknown_outcome_fail_with_advice(sender):
    sent = sender.send("out", None, b"v")
    sender.attach_transaction(ScriptedProducer())
    sender.fail_in_doubt_sends()
    with pytest.raises(OutcomeUnknown, match="Check the topic"):
        await sent


async def test_a_pending_send_that_is_too_large_fails_alone(sender):
    too_large = sender.send("out", None, b"v")
    transaction = ScriptedProducer(produce_errors=[SerializationError("too large")])
    sender.attach_transaction(transaction)
    with pytest.raises(SerializationError):
        await too_large
    sender.send("out", None, b"fits")
    assert [row.value for row in transaction.records] == [b"fits"]


async def test_pending_sends_are_bounded(sender):
    sender.waiting.extend([None] * PENDING_SENDS_MAX)
    with pytest.raises(OutsideRecord, match="to limit memory use"):
        sender.send("out", None, b"v")


async def turns(count):
    """Let other tasks run so often."""
    for _ in range(count):
        await asyncio.sleep(0)


async def send_without_end(sender):
    while True:
        await sender.pace.throttle(sender.send("out", None, b"v"))


@pytest.mark.parametrize("in_worker", [True, False])
async def test_an_endless_send_loop_yields_to_other_tasks(sender, in_worker):
    sender.in_worker = in_worker
    sending = asyncio.create_task(send_without_end(sender))
    await turns(10)
    assert sending.cancel()


async def test_sends_block_while_many_are_waiting_for_a_commit(sender, monkeypatch):
    monkeypatch.setattr("onceflow.engine.output.pending_sends.PENDING_SENDS_MAX", 1_000)
    monkeypatch.setattr("onceflow.engine.output.pending_sends._QUEUE_POLL_S", 0)
    sending = asyncio.create_task(send_without_end(sender))
    await turns(100)
    assert len(sender.waiting) == 500
    transaction = ScriptedProducer()
    sender.attach_transaction(transaction)
    await turns(100)
    assert len(transaction.records) > 2_000
    assert sending.cancel()


async def test_non_transactional_sends_wait_for_space_in_the_queue(sender):
    sender.in_worker, sender.plain.refusing = False, ProducerFull("full")
    sending = asyncio.create_task(
        sender.pace.retry_while_full(lambda: sender.send("out", None, b"v"))
    )
    await asyncio.sleep(0)
    sender.plain.refusing = None
    assert (await (await sending)).offset == 9


async def test_without_a_worker_a_send_is_produced_immediately(sender):
    sender.in_worker = False
    metadata = await sender.send("out", None, b"v")
    assert (metadata.topic, metadata.partition, metadata.offset) == ("out", 1, 9)
    assert sender.plain.is_flushed_at_exit


async def test_at_least_once_bypasses_the_transaction(sender, record, monkeypatch):
    record.channel.app = sender
    monkeypatch.setattr("onceflow.engine.output.sender.get_sender", lambda app: app)
    transaction = ScriptedProducer()
    sender.attach_transaction(transaction)
    await sender.send("out", None, b"v", delivery="at_least_once")
    assert not transaction.records
    assert sender.plain.sent[0][:2] == ("out", b"v")


async def test_an_unknown_delivery_is_rejected(sender):
    with pytest.raises(ConfigError, match="at_least_once"):
        sender.send("out", None, b"v", delivery="perhaps")


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        (None, None),
        ({}, None),
        ({"a": b"1", "b": "text"}, [("a", b"1"), ("b", b"text")]),
        ([("a", b"1"), ("a", None)], [("a", b"1"), ("a", None)]),
        ((("a", "ü"),), [("a", "ü".encode())]),
    ],
)
async def test_headers_are_taken_in_all_forms(sender, record, given, expected):
    transaction = ScriptedProducer()
    sender.attach_transaction(transaction)
    sender.send("out", None, b"v", headers=given)
    assert transaction.records[0].headers == expected


async def test_a_header_that_kafka_cannot_accept_fails_its_record(sender, record):
    sender.attach_transaction(ScriptedProducer())
    with pytest.raises(SerializationError, match="'n' of a record for out has the type int"):
        sender.send("out", None, b"v", headers={"n": 1})


@pytest.mark.parametrize("headers", [{"city": "tea \ud83c"}, [("\ud83c", b"tea")]])
async def test_headers_with_a_lone_surrogate_are_rejected(sender, record, headers):
    sender.attach_transaction(ScriptedProducer())
    with pytest.raises(SerializationError, match="of a record for out cannot be encoded as UTF-8"):
        sender.send("out", None, b"v", headers=headers)
    assert not sender.has_effects


async def test_a_timestamp_beyond_the_topics_limit_is_rejected(sender, record):
    sender.attach_transaction(ScriptedProducer())
    ahead = time.time() + 2 * 3600
    with pytest.raises(SerializationError, match=r"message\.timestamp\.after"):
        sender.send("out", None, b"v", timestamp=ahead)
    sender.send("far", None, b"v", timestamp=ahead)


async def test_a_timestamp_older_than_the_topic_allows_is_rejected(sender, record):
    sender.attach_transaction(ScriptedProducer())
    yesterday = time.time() - 86_400
    with pytest.raises(SerializationError, match=r"message\.timestamp\.before"):
        sender.send("fresh", None, b"v", timestamp=yesterday)
    sender.send("out", None, b"v", timestamp=yesterday)


async def test_a_compacted_topic_rejects_a_record_without_a_key(sender, record):
    sender.attach_transaction(ScriptedProducer())
    with pytest.raises(SerializationError, match="has no key"):
        sender.send("latest", None, b"v")
    sender.send("latest", b"k", b"v")


@pytest.mark.parametrize("is_alone", [True, False])
async def test_a_rejected_send_for_a_channel_value_stops_the_worker_unless_others_are_suspect(
    sender, is_alone
):
    sender.attach_transaction(ScriptedProducer())
    sender.send("out", None, b"v")
    [entry] = sender.in_epoch
    entry.abort_flag, entry.rejection = sender.gate.abort_flag, SerializationError("too large")
    assert sender.check_for_rejected_pending_sends(is_alone=is_alone)
    assert sender.failures == [entry.rejection] * is_alone


def test_a_lost_send_ends_no_process_that_is_not_a_worker(sender):
    sender.in_worker = False
    sender.on_send_lost(SerializationError("too large"))
    assert sender.failures == []


async def test_topic_limits_are_fetched_again_after_a_rejection(sender, record):
    """Fixing the topic does not require restarting the workers."""
    sender.attach_transaction(ScriptedProducer())
    sender.existing |= {"latest", "fresh"}
    for topic, options in (("latest", {}), ("fresh", {"timestamp": 1.0})):
        with pytest.raises(SerializationError):
            sender.send(topic, None, b"v", **options)
        sender.send(topic, b"k", b"v")
    assert sender.topic_creator.asked == ["latest", "fresh"]


async def test_an_unknown_topic_is_looked_up(sender, record):
    sender.attach_transaction(ScriptedProducer())
    sender.send("out", None, b"v")
    sender.send("elsewhere", None, b"v")
    assert sender.topic_creator.asked == ["elsewhere"]


async def test_a_topic_that_may_not_be_created_fails_one_send_and_is_then_checked_again(
    sender, record
):
    sender.attach_transaction(ScriptedProducer())
    with pytest.raises(TopologyError):
        sender.send("gone", None, b"v")
    sender.send("gone", None, b"v")
    assert sender.topic_creator.asked == ["gone"]


async def test_listeners_may_add_headers(sender, record):
    transaction = ScriptedProducer()
    sender.attach_transaction(transaction)
    sender.announce = lambda headers, **_: headers.append(("traced", b"1"))
    sender.send("out", None, b"v", headers={"a": b"1"})
    assert transaction.records[0].headers == [("a", b"1"), ("traced", b"1")]


async def given_up(sent):
    """Let a caller wait for a send and give it up, as a web view does after its bound."""
    waiting = asyncio.ensure_future(asyncio.wait_for(sent, 0))
    await asyncio.gather(waiting, return_exceptions=True)
    await asyncio.sleep(0)


async def test_a_send_that_its_caller_cancelled_is_withdrawn(sender):
    sent = [sender.send("out", None, b"%d" % n) for n in range(3)]
    await given_up(sent[1])
    transaction = ScriptedProducer()
    sender.attach_transaction(transaction)
    assert [row.value for row in transaction.records] == [b"0", b"2"]


async def test_a_cancelled_send_stays_in_its_transaction_but_is_not_repeated(sender):
    sent = [sender.send("out", None, b"%d" % n) for n in range(2)]
    first, second = ScriptedProducer(), ScriptedProducer()
    sender.attach_transaction(first)
    await given_up(sent[0])
    assert len(sender.in_epoch) == 2
    sender.on_abort()
    sender.attach_transaction(second)
    assert [row.value for row in second.records] == [b"1"]


async def test_send_backpressure_still_applies_after_an_abort(sender, monkeypatch):
    monkeypatch.setattr("onceflow.engine.output.pending_sends.PENDING_SENDS_MAX", 1_000)
    sender.on_abort()
    sending = asyncio.create_task(send_without_end(sender))
    await turns(100)
    assert len(sender.waiting) == 500
    assert sending.cancel()
    await turns(2)
    assert len(sender.waiting) == 499


async def test_a_stopped_application_rejects_new_and_pending_sends(sender):
    waiting = sender.send("out", None, b"v")
    sender.shut_down(ApplicationEnded("it has ended"))
    with pytest.raises(ApplicationEnded):
        await waiting
    for delivery in ("exactly_once", "at_least_once"):
        with pytest.raises(ApplicationEnded):
            sender.send("out", None, b"v", delivery=delivery)


async def test_a_send_whose_commit_is_in_flight_at_shutdown_has_an_unknown_outcome(sender):
    sent = sender.send("out", None, b"v")
    sender.attach_transaction(ScriptedProducer())
    sender.detach_transaction()
    sender.shut_down(ApplicationEnded("it has ended"))
    with pytest.raises(OutcomeUnknown):
        await sent
