"""Transactions, as onceflow relies on them, on a real and on the simulated Kafka."""

from __future__ import annotations

import pytest
from confluent_kafka import OFFSET_INVALID, TopicPartition

from harness.kafka.contract import (
    QUIET_S,
    TIMEOUT_S,
    contract,
    describe,
    failure,
    send,
    summary,
    take,
    wait_until,
)
from onceflow.environment import env
from onceflow.simulation.kafka import Fate

EOF = "_PARTITION_EOF"


def send_offset(broker, producer, topic, offset, metadata="marker"):
    rows = [TopicPartition(topic, 0, offset, metadata)]
    nobody = broker.outsider().consumer_group_metadata()
    producer.send_offsets_to_transaction(rows, nobody, TIMEOUT_S)


@contract()
def test_only_committed_records_are_visible_and_each_marker_takes_an_offset(broker):
    topic = broker.topic()
    producer = broker.producer()
    send(producer, topic, b"a", b"b")
    producer.commit_transaction(TIMEOUT_S)
    producer.begin_transaction()
    send(producer, topic, b"aborted")
    producer.abort_transaction(TIMEOUT_S)
    producer.begin_transaction()
    producer.produce(topic, b"flushed by the commit")
    producer.commit_transaction(TIMEOUT_S)

    committed = [(0, b"a"), (1, b"b"), (5, b"flushed by the commit")]
    assert broker.read(topic, end=7) == committed
    everything = broker.read(topic, end=7, isolation="read_uncommitted")
    assert everything == sorted([*committed, (3, b"aborted")])


@contract()
def test_markers_are_written_only_to_the_partitions_of_the_transaction(broker):
    topic = broker.topic(3)
    producer = broker.producer()
    producer.commit_transaction(TIMEOUT_S)
    producer.begin_transaction()
    producer.abort_transaction(TIMEOUT_S)
    producer.begin_transaction()
    send(producer, topic, b"a", b"b", partition=0)
    send(producer, topic, b"c", partition=2)
    producer.commit_transaction(TIMEOUT_S)

    wait_until(lambda: [broker.end(topic, number) for number in range(3)] == [3, 0, 2])


@contract()
def test_an_open_transaction_holds_back_later_records_of_other_producers(broker):
    topic = broker.topic()
    broker.fill(topic, b"before")
    slow, fast = broker.producer("slow"), broker.producer("fast")
    send(slow, topic, b"open")
    send(fast, topic, b"later")
    fast.commit_transaction(TIMEOUT_S)
    wait_until(lambda: broker.end(topic) == 4)

    reader = broker.reader(topic)
    assert broker.last_stable_offset(topic) == 1
    assert summary(take(reader, 2)) == [(0, b"before"), (1, EOF)]
    assert reader.consume(1, QUIET_S) == []
    assert len(broker.read(topic, end=4, isolation="read_uncommitted")) == 3

    slow.abort_transaction(TIMEOUT_S)
    assert summary(take(reader, 2)) == [(2, b"later"), (5, EOF)]
    assert broker.last_stable_offset(topic) == 5


@contract()
def test_the_end_of_partition_event_passes_aborted_records_and_markers(broker):
    topic = broker.topic()
    reader = broker.reader(topic)
    assert summary(take(reader, 1)) == [(0, EOF)]

    producer = broker.producer()
    send(producer, topic, b"a", b"b")
    producer.abort_transaction(TIMEOUT_S)
    assert summary(take(reader, 1)) == [(3, EOF)]


@contract()
def test_calls_in_the_wrong_state_fail_without_harming_the_producer(broker):
    topic = broker.topic()
    producer = broker.new_producer()
    assert failure(producer.begin_transaction) == "_STATE"
    assert failure(producer.produce, topic, b"before init") == "_STATE"

    producer.init_transactions(TIMEOUT_S)
    assert failure(producer.produce, topic, b"before begin") == "_STATE"
    assert failure(producer.commit_transaction, TIMEOUT_S) == "_STATE"
    assert failure(producer.abort_transaction, TIMEOUT_S) == "_STATE"
    assert failure(send_offset, broker, producer, topic, 1) == "_STATE"

    producer.begin_transaction()
    assert failure(producer.begin_transaction) == "_STATE"
    send(producer, topic, b"a")
    producer.commit_transaction(TIMEOUT_S)
    assert failure(producer.produce, topic, b"after commit") == "_STATE"
    assert broker.read(topic, end=2) == [(0, b"a")]


@contract()
def test_an_abort_purges_queued_records(broker):
    topic = broker.topic()
    producer = broker.producer(settings={"linger.ms": 60_000})
    send(producer, topic, b"sent")
    reports = []
    producer.produce(topic, b"queued", on_delivery=lambda error, _: reports.append(error.name()))
    assert len(producer) >= 1
    producer.abort_transaction(TIMEOUT_S)

    assert reports == ["_PURGE_QUEUE"]
    assert broker.read(topic, end=2, isolation="read_uncommitted") == [(0, b"sent")]


@contract()
def test_a_record_that_the_broker_rejects_makes_the_transaction_abortable(broker):
    topic, small = broker.topic(), broker.topic(config={"max.message.bytes": "1000"})
    producer = broker.producer(settings={"compression.type": "none"})
    send(producer, topic, b"a")
    reports = []
    send(producer, small, bytes(2000), on_delivery=lambda error, _: reports.append(describe(error)))

    assert reports == ["MSG_SIZE_TOO_LARGE"]
    assert failure(producer.produce, topic, b"b") == "_STATE"
    assert failure(producer.begin_transaction) == "MSG_SIZE_TOO_LARGE abortable"
    assert failure(send_offset, broker, producer, topic, 1) == "MSG_SIZE_TOO_LARGE abortable"
    assert failure(producer.commit_transaction, TIMEOUT_S) == "MSG_SIZE_TOO_LARGE abortable"
    producer.abort_transaction(TIMEOUT_S)
    assert broker.read(topic, end=2) == []


@contract()
def test_a_record_that_the_client_rejects_leaves_the_transaction_intact(broker):
    topic = broker.topic()
    producer = broker.producer()
    assert failure(producer.produce, topic, bytes(1_000_001)) == "MSG_SIZE_TOO_LARGE"
    send(producer, topic, b"a")
    assert failure(producer.produce, topic, b"b", partition=1) == "_UNKNOWN_PARTITION"
    producer.commit_transaction(TIMEOUT_S)
    assert broker.read(topic, end=2) == [(0, b"a")]


@contract()
@pytest.mark.parametrize("expected", ["UNKNOWN_TOPIC_OR_PART", "_UNKNOWN_PARTITION"])
def test_a_record_without_a_partition_to_go_to_fails_the_commit(broker, expected):
    topic = broker.topic() if expected == "_UNKNOWN_PARTITION" else f"{broker.group}-missing"
    producer = broker.producer(settings={"topic.metadata.propagation.max.ms": 100})
    reports = []
    # The first record of a topic triggers a metadata request. If the response overtakes the call,
    # the client rejects the record at once, as in the previous test. Only a new client can retry.
    report = lambda error, _: reports.append(error.name())  # noqa: E731
    while failure(producer.produce, topic, b"a", None, 1, report) == "_UNKNOWN_PARTITION":
        producer = broker.producer(settings={"topic.metadata.propagation.max.ms": 100})
    producer.flush(TIMEOUT_S)

    assert reports == [expected]
    assert failure(producer.begin_transaction) == "_STATE", "the transaction has no error yet"
    assert failure(producer.commit_transaction, TIMEOUT_S) == "_INCONSISTENT abortable"
    producer.abort_transaction(TIMEOUT_S)


@contract()
def test_a_new_producer_aborts_the_open_transaction_of_its_id(broker):
    topic = broker.topic()
    zombie = broker.producer()
    send(zombie, topic, b"zombie")
    send_offset(broker, zombie, topic, 7)

    successor = broker.producer()
    assert broker.last_stable_offset(topic) == 2
    assert broker.committed(topic) == (OFFSET_INVALID, None)
    assert failure(zombie.commit_transaction, TIMEOUT_S) == "_FENCED fatal"

    send(successor, topic, b"successor")
    successor.commit_transaction(TIMEOUT_S)
    assert broker.read(topic, end=4) == [(2, b"successor")]


@contract(pytest.mark.long)
@pytest.mark.parametrize("call", ["abort", "send_offsets", "produce", "first_produce", "commit"])
def test_every_request_of_a_fenced_producer_is_fatal(broker, call):
    topic = broker.topic(2)
    zombie = broker.producer()
    send(zombie, topic, b"a")
    broker.producer()

    if call == "abort":
        assert failure(zombie.abort_transaction, TIMEOUT_S) == "_FENCED fatal"
    elif call == "send_offsets":
        assert failure(send_offset, broker, zombie, topic, 1) == "_FENCED fatal"
    else:
        zombie.produce(topic, b"b", partition=1 if call == "first_produce" else 0)
        flush = zombie.commit_transaction if call == "commit" else zombie.flush
        assert failure(flush, TIMEOUT_S) == "_FENCED fatal"
    assert [broker.end(topic, 0), broker.end(topic, 1)] == [2, 0]


@contract()
def test_a_fatal_error_is_raised_once_by_poll_and_by_every_transactional_call(broker):
    topic = broker.topic()
    zombie = broker.producer()
    send(zombie, topic, b"a")
    broker.producer()
    assert failure(zombie.commit_transaction, TIMEOUT_S) == "_FENCED fatal"

    assert failure(zombie.poll, QUIET_S) == "_FENCED fatal"
    assert failure(zombie.poll, 0) is None
    assert failure(zombie.produce, topic, b"b") == "_FATAL"
    assert failure(zombie.begin_transaction) == "_FENCED fatal"
    assert failure(zombie.abort_transaction, TIMEOUT_S) == "_FENCED fatal"
    assert broker.errors == []


@contract()
def test_a_fenced_producer_commits_an_empty_transaction_without_noticing(broker):
    zombie = broker.producer()
    broker.producer()
    assert failure(zombie.commit_transaction, TIMEOUT_S) is None


@contract()
def test_the_broker_aborts_a_transaction_that_times_out(broker):
    topic = broker.topic()
    producer = broker.producer(timeout_ms=1000)
    started_s = env.monotonic()
    send(producer, topic, b"a")

    wait_until(lambda: broker.last_stable_offset(topic) == 2)
    assert env.monotonic() - started_s >= 1.0
    assert failure(producer.commit_transaction, TIMEOUT_S) == "_FENCED fatal"
    assert broker.read(topic, end=2) == []


@contract(pytest.mark.long)
@pytest.mark.parametrize("call", ["abort", "send_offsets", "produce"])
def test_requests_after_a_transaction_timeout_fail(broker, call):
    topic = broker.topic()
    producer = broker.producer(timeout_ms=2000)
    send(producer, topic, b"a")
    send_offset(broker, producer, topic, 7)
    assert broker.committed(topic) == (OFFSET_INVALID, None)
    wait_until(lambda: broker.last_stable_offset(topic) == 2)

    if call == "abort":
        assert failure(producer.abort_transaction, TIMEOUT_S) == "_FENCED fatal"
    elif call == "send_offsets":
        assert failure(send_offset, broker, producer, topic, 8) == "_FENCED fatal"
    else:
        producer.produce(topic, b"b")
        assert failure(producer.flush, TIMEOUT_S) == "_FENCED fatal"
    assert broker.read(topic, end=2) == []


@contract(pytest.mark.long)
def test_the_transaction_timeout_starts_with_the_first_request(broker):
    topic = broker.topic()
    producer = broker.producer(timeout_ms=3000)
    env.sleep(4)
    send(producer, topic, b"a")
    producer.commit_transaction(TIMEOUT_S)
    assert broker.read(topic, end=2) == [(0, b"a")]


@contract()
def test_a_transaction_timeout_above_the_brokers_limit_is_fatal(broker):
    producer = broker.new_producer(timeout_ms=900_001)
    assert failure(producer.init_transactions, TIMEOUT_S) == "INVALID_TRANSACTION_TIMEOUT fatal"


@contract()
def test_offsets_and_their_metadata_are_committed_with_the_transaction(broker):
    topic = broker.topic()
    producer = broker.producer()
    send_offset(broker, producer, topic, 3, "first")
    send_offset(broker, producer, topic, 2, "zweite Größe")
    producer.commit_transaction(TIMEOUT_S)
    assert broker.committed(topic) == (2, "zweite Größe")

    producer.begin_transaction()
    send_offset(broker, producer, topic, 9, "aborted")
    producer.abort_transaction(TIMEOUT_S)
    assert broker.committed(topic) == (2, "zweite Größe")
    assert broker.end(topic) == 0


@contract()
def test_pending_offsets_block_only_stable_reads_of_their_partition(broker):
    topic, other = broker.topic(), broker.topic()
    stable = broker.outsider("read_committed")
    stable.commit(offsets=[TopicPartition(topic, 0, 1, "old")], asynchronous=False)
    producer = broker.producer()
    send_offset(broker, producer, topic, 2, "new")

    assert broker.committed(topic, "read_uncommitted") == (1, "old")
    assert broker.committed(other) == (OFFSET_INVALID, None)
    both = [TopicPartition(topic, 0), TopicPartition(other, 0)]
    assert failure(stable.committed, both, QUIET_S) == "_TIMED_OUT"

    producer.commit_transaction(TIMEOUT_S)
    assert [row.offset for row in stable.committed(both, TIMEOUT_S)] == [2, OFFSET_INVALID]


@contract()
def test_the_offset_that_was_written_last_wins_regardless_of_commit_order(broker):
    topic = broker.topic()
    producer = broker.producer()
    send_offset(broker, producer, topic, 1, "pending")
    broker.outsider().commit(offsets=[TopicPartition(topic, 0, 2, "plain")], asynchronous=False)
    producer.commit_transaction(TIMEOUT_S)
    assert broker.committed(topic) == (2, "plain")


@contract()
def test_offset_metadata_above_the_brokers_limit_makes_the_transaction_abortable(broker):
    topic = broker.topic()
    producer = broker.producer()
    # The limit is 4,096 bytes, and the Python binding appends a zero byte.
    send_offset(broker, producer, topic, 1, "m" * 4095)
    error = failure(send_offset, broker, producer, topic, 2, "m" * 4096)
    assert error == "OFFSET_METADATA_TOO_LARGE abortable"


@contract(pytest.mark.long)
@pytest.mark.parametrize(
    ("lost", "fate"),
    [
        ("Produce", Fate.RESPONSE_LOST),
        ("EndTxn", Fate.RESPONSE_LOST),
        ("EndTxn", Fate.REQUEST_LOST),
        ("TxnOffsetCommit", Fate.RESPONSE_LOST),
    ],
)
def test_the_client_retries_after_a_lost_connection_without_duplicates(broker, lost, fate):
    topic = broker.topic()
    host = broker.remote()
    log = DisconnectLog()
    producer = host.producer(settings={"logger": log, "log.connection.close": True})
    host.disturb_next(lost, fate)
    send(producer, topic, b"a")
    send_offset(broker, producer, topic, 1)
    producer.commit_transaction(TIMEOUT_S)
    producer.poll(0)

    assert broker.read(topic, end=2) == [(0, b"a")]
    assert broker.committed(topic) == (1, "marker")
    assert log.disconnects > 0, "only this log line shows that a request may have been sent twice"


class DisconnectLog:
    """A logger for librdkafka that counts the lines about lost connections."""

    def __init__(self):
        self.disconnects = 0

    def log(self, level, text, facility, *names):
        self.disconnects += facility == "FAIL"


@contract()
def test_a_commit_that_times_out_can_still_take_effect(broker):
    topic = broker.topic()
    host = broker.remote()
    producer = host.producer()
    send(producer, topic, b"a")
    host.isolate()

    assert failure(producer.commit_transaction, QUIET_S) == "_TIMED_OUT retriable"
    assert failure(producer.abort_transaction, QUIET_S) == "_CONFLICT retriable"
    assert failure(producer.begin_transaction) == "_CONFLICT retriable"
    assert broker.last_stable_offset(topic) == 0
    host.heal()
    assert broker.read(topic, end=2) == [(0, b"a")]
    producer.commit_transaction(TIMEOUT_S)


@contract(pytest.mark.long)
def test_an_abort_that_times_out_can_only_be_resumed(broker):
    topic = broker.topic()
    host = broker.remote()
    producer = host.producer()
    send(producer, topic, b"a")
    host.isolate()

    assert failure(producer.abort_transaction, QUIET_S) == "_TIMED_OUT retriable"
    assert failure(producer.commit_transaction, QUIET_S) == "_CONFLICT retriable"
    host.heal()
    producer.abort_transaction(TIMEOUT_S)
    assert broker.read(topic, end=2) == []


@contract(pytest.mark.long)
def test_flush_returns_the_number_of_unacknowledged_records(broker):
    topic = broker.topic()
    host = broker.remote()
    producer = host.producer()
    send(producer, topic, b"a")
    host.isolate()
    producer.produce(topic, b"b")
    producer.produce(topic, b"c")
    assert producer.flush(QUIET_S) == 2

    host.heal()
    producer.commit_transaction(TIMEOUT_S)
    assert broker.read(topic, end=4) == [(0, b"a"), (1, b"b"), (2, b"c")]


@contract(pytest.mark.long)
def test_init_transactions_can_be_repeated_after_a_timeout(broker):
    host = broker.remote()
    producer = host.new_producer()
    host.isolate()
    assert failure(producer.init_transactions, QUIET_S) == "_TIMED_OUT retriable"
    host.heal()
    assert failure(producer.init_transactions, TIMEOUT_S) is None


@contract(pytest.mark.long)
def test_records_that_are_not_delivered_within_the_transaction_timeout_fail(broker):
    topic = broker.topic()
    host = broker.remote()
    producer = host.producer(timeout_ms=2000)
    send(producer, topic, b"a")
    host.isolate()
    reports = []
    send(producer, topic, b"b", on_delivery=lambda error, _: reports.append(error.name()))

    assert reports == ["_MSG_TIMED_OUT"]
    assert failure(producer.commit_transaction, TIMEOUT_S) == "_TIMED_OUT abortable"
    wait_until(lambda: broker.last_stable_offset(topic) == 2)
    host.heal()
    assert failure(producer.abort_transaction, TIMEOUT_S) == "_FENCED fatal"


def commit_with_late_duplicate(broker, topic, request):
    """Commit one record; a duplicate of one of the requests is still on its way."""
    host = broker.remote()
    producer = host.producer()
    host.disturb_next(request, Fate.REQUEST_LATE)
    send(producer, topic, b"first")
    producer.commit_transaction(TIMEOUT_S)
    return host, producer


@contract()
def test_a_late_duplicate_of_a_commit_commits_half_of_the_next_transaction(broker):
    topic = broker.topic()
    host, producer = commit_with_late_duplicate(broker, topic, "EndTxn")
    producer.begin_transaction()
    send(producer, topic, b"half")
    host.deliver_late_request()

    assert broker.read(topic, end=4) == [(0, b"first"), (2, b"half")]
    assert failure(producer.abort_transaction, TIMEOUT_S) == "INVALID_TXN_STATE fatal"


@contract(pytest.mark.long)
@pytest.mark.parametrize("late", ["EndTxn", "Produce"])
def test_a_new_producer_is_safe_from_late_duplicates_of_its_predecessor(broker, late):
    topic = broker.topic()
    host, _ = commit_with_late_duplicate(broker, topic, late)
    successor = broker.producer()
    send(successor, topic, b"open")
    host.deliver_late_request()

    assert (broker.last_stable_offset(topic), broker.end(topic)) == (2, 3)
    successor.abort_transaction(TIMEOUT_S)
    assert broker.read(topic, end=4) == [(0, b"first")]


@contract()
def test_a_late_duplicate_of_a_batch_is_not_added_to_the_next_transaction(broker):
    topic = broker.topic()
    host, producer = commit_with_late_duplicate(broker, topic, "Produce")
    producer.begin_transaction()
    send(producer, topic, b"second")
    host.deliver_late_request()
    producer.commit_transaction(TIMEOUT_S)
    assert broker.read(topic, end=4) == [(0, b"first"), (2, b"second")]
