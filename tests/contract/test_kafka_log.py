"""Producing to and fetching from a log, on a real and on the simulated Kafka."""

from __future__ import annotations

import pytest
from confluent_kafka import OFFSET_BEGINNING, TIMESTAMP_CREATE_TIME, TopicPartition

from harness.kafka.contract import (
    QUIET_S,
    STEP_S,
    TIMEOUT_S,
    contract,
    failure,
    result,
    send,
    summary,
    take,
    wait_until,
)
from onceflow.environment import env
from onceflow.ids import Partition
from onceflow.kafka import consumer_lag_stats
from onceflow.kafka.consumer_seeking import resume_and_wake_fetcher, seek_with_retry
from onceflow.kafka.partitioner import partition_for
from onceflow.simulation.kafka import Fate

EOF = "_PARTITION_EOF"
HOUR_MS = 3_600_000


def now_ms():
    return int(env.time() * 1000)


@contract()
def test_a_record_keeps_its_key_value_timestamp_and_headers(broker):
    topic = broker.topic()
    producer = broker.plain_producer()
    headers = [("a", b"1"), ("a", b""), ("b", None)]
    reports = []
    before_ms = now_ms()
    producer.produce(topic, b"v", b"k", -1, lambda *r: reports.append(r), None, 1234, headers)
    producer.produce(topic, None, b"tombstone")
    producer.produce(topic, b"", None)
    producer.produce(topic, "wört", "key", headers={"c": "text"})
    assert reports == [], "only poll and flush call back"
    assert producer.flush(TIMEOUT_S) == 0

    ((error, report),) = reports
    assert (error, report.topic(), report.partition(), report.offset()) == (None, topic, 0, 0)
    assert report.timestamp() == (TIMESTAMP_CREATE_TIME, 1234)
    records = take(broker.reader(topic), 4)
    assert [(each.key(), each.value(), each.headers()) for each in records] == [
        (b"k", b"v", headers),
        (b"tombstone", None, None),
        (None, b"", None),
        (b"key", "wört".encode(), [("c", b"text")]),
    ]
    assert [len(each) for each in records] == [1, 0, 0, 5]
    assert records[0].timestamp() == (TIMESTAMP_CREATE_TIME, 1234)
    assert before_ms <= records[1].timestamp()[1] <= now_ms()


@contract(pytest.mark.long)
def test_keys_are_partitioned_by_murmur2(broker):
    topic = broker.topic(5)
    producer = broker.plain_producer()
    keys = [b"", b"a", b"ab", b"abc", b"abcd", b"customer-17", bytes(range(200, 256))]
    found = {}
    for key in keys:
        producer.produce(topic, b"", key, -1, lambda _, m: found.update({m.key(): m.partition()}))
    producer.flush(TIMEOUT_S)
    assert [found[key] for key in keys] == [partition_for(key, 5) for key in keys]


@contract(pytest.mark.long)
def test_a_full_queue_raises_buffer_error_until_reports_are_served(broker):
    topic = broker.topic()
    producer = broker.plain_producer({"queue.buffering.max.messages": 2})
    producer.produce(topic, b"a")
    producer.produce(topic, b"b")
    with pytest.raises(BufferError):
        producer.produce(topic, b"c")
    producer.flush(TIMEOUT_S)
    send(producer, topic, b"d")
    assert broker.read(topic, end=3) == [(0, b"a"), (1, b"b"), (2, b"d")]


@contract(pytest.mark.long)
@pytest.mark.parametrize(
    ("config", "size_bytes", "ahead_ms", "expected"),
    [
        ({"max.message.bytes": "1000"}, 2000, 0, "MSG_SIZE_TOO_LARGE"),
        ({"cleanup.policy": "compact"}, 1, 0, "INVALID_RECORD"),
        ({}, 1, 2 * HOUR_MS, "INVALID_TIMESTAMP"),
    ],
    ids=["too_large", "compacted_without_key", "future_timestamp"],
)
def test_the_broker_rejects_invalid_records(broker, config, size_bytes, ahead_ms, expected):
    topic = broker.topic(config=config)
    reports = []
    send(
        broker.plain_producer({"compression.type": "none"}),
        topic,
        bytes(size_bytes),
        timestamp=now_ms() + ahead_ms,
        on_delivery=lambda error, _: reports.append(error and error.name()),
    )
    assert reports == [expected]
    assert broker.end(topic) == 0


@contract()
def test_the_end_of_a_partition_is_reported_each_time_it_is_reached(broker):
    topic = broker.topic()
    broker.fill(topic, b"a", b"b")
    reader = broker.reader(topic, 1)
    messages = take(reader, 2)
    assert summary(messages) == [(1, b"b"), (2, EOF)]
    assert (messages[1].topic(), messages[1].partition()) == (topic, 0)
    assert reader.consume(1, QUIET_S) == []

    broker.fill(topic, b"c")
    assert summary(take(reader, 2)) == [(2, b"c"), (3, EOF)]


@contract()
def test_consume_waits_for_its_timeout_unless_it_has_enough_records(broker):
    topic = broker.topic()
    broker.fill(topic, b"a", b"b", b"c")
    reader = broker.reader(topic, settings={"enable.partition.eof": False})
    assert summary(reader.consume(2, TIMEOUT_S)) == [(0, b"a"), (1, b"b")]
    started_s = env.monotonic()
    assert summary(reader.consume(2, QUIET_S)) == [(2, b"c")]
    assert env.monotonic() - started_s > QUIET_S * 0.9


@contract()
def test_seek_discards_fetched_records(broker):
    topic = broker.topic(2)
    broker.fill(topic, b"a", b"b", b"c")
    reader = broker.reader(topic)
    assert summary(take(reader, 2)) == [(0, b"a"), (1, b"b")]

    seek_with_retry(reader, {Partition(topic, 0): 1})
    assert summary(take(reader, 3)) == [(1, b"b"), (2, b"c"), (3, EOF)]
    assert failure(reader.seek, TopicPartition(topic, 1, 0)) == "_STATE"


@contract()
def test_a_paused_partition_delivers_nothing_and_resumes_at_its_position(broker):
    topic = broker.topic()
    partition = Partition(topic, 0)
    broker.fill(topic, b"a", b"b", b"c")
    reader = broker.reader(topic, settings={"enable.partition.eof": False})
    assert summary(take(reader, 1)) == [(0, b"a")]

    reader.pause([TopicPartition(topic, 0)])
    assert reader.consume(1, QUIET_S) == []
    resume_and_wake_fetcher(reader, [partition])
    assert summary(take(reader, 1)) == [(1, b"b")]

    reader.pause([TopicPartition(topic, 0)])
    seek_with_retry(reader, {partition: 0})
    assert reader.consume(1, QUIET_S) == []
    resume_and_wake_fetcher(reader, [partition])
    assert summary(take(reader, 3)) == [(0, b"a"), (1, b"b"), (2, b"c")]


@contract(pytest.mark.long)
def test_a_partition_stays_paused_when_it_is_assigned_again(broker):
    topic = broker.topic()
    broker.fill(topic, b"a")
    reader = broker.reader(topic)
    take(reader, 2)
    reader.pause([TopicPartition(topic, 0)])
    reader.unassign()
    reader.assign([TopicPartition(topic, 0, 0)])
    assert reader.consume(1, 2.0) == []
    resume_and_wake_fetcher(reader, [Partition(topic, 0)])
    assert summary(take(reader, 1)) == [(0, b"a")]


@contract()
@pytest.mark.parametrize("offset", [1, 4], ids=["deleted", "beyond_the_end"])
def test_an_offset_out_of_range_stops_the_partition_until_it_is_assigned_again(broker, offset):
    topic = broker.topic()
    broker.fill(topic, b"a", b"b", b"c")
    result(broker.admin.delete_records([TopicPartition(topic, 0, 2)]))
    reader = broker.reader(topic, offset)

    (event,) = take(reader, 1)
    assert summary([event]) == [(offset, "_AUTO_OFFSET_RESET")]
    assert (event.topic(), event.partition()) == (topic, 0)
    assert reader.consume(1, QUIET_S) == []
    assert failure(reader.seek, TopicPartition(topic, 0, 2)) == "_STATE"

    reader.assign([TopicPartition(topic, 0, OFFSET_BEGINNING)])
    assert summary(take(reader, 2)) == [(2, b"c"), (3, EOF)]


@contract()
def test_offsets_for_times_finds_the_first_record_at_or_after_a_time(broker):
    topic = broker.topic(config={"retention.ms": "-1"})
    for timestamp_ms in (1000, 3000, 2000):
        broker.fill(topic, b"", timestamp=timestamp_ms)
    reader = broker.reader(topic)

    found = [
        reader.offsets_for_times([TopicPartition(topic, 0, time_ms)], TIMEOUT_S)[0].offset
        for time_ms in (1000, 1001, 2000, 3001)
    ]
    assert found == [0, 1, 1, -1]


@contract(pytest.mark.long)
def test_lost_connections_cause_neither_duplicates_nor_gaps(broker):
    topic = broker.topic()
    host = broker.remote()
    producer, reader = host.plain_producer(), host.reader(topic)
    assert summary(take(reader, 1)) == [(0, EOF)]
    host.disturb_next("Produce", Fate.RESPONSE_LOST)
    send(producer, topic, b"a")
    assert summary(take(reader, 2)) == [(0, b"a"), (1, EOF)]

    host.isolate()
    broker.fill(topic, b"b")
    assert reader.consume(1, QUIET_S) == []
    host.heal()
    assert summary(take(reader, 2)) == [(1, b"b"), (2, EOF)]


@contract()
def test_statistics_overtake_fetched_records_and_count_them_as_lag(broker):
    topic = broker.topic()
    broker.fill(topic, b"a", b"b", b"c")
    documents = []
    settings = {"stats_cb": documents.append, "statistics.interval.ms": 100}
    reader = broker.reader(topic, settings=settings)
    take(reader, 1)
    documents.clear()
    env.sleep(3 * QUIET_S)

    assert summary(take(reader, 1)) == [(1, b"b")]
    behind = consumer_lag_stats.parse_consumer_stats(documents[-1])[Partition(topic, 0)]
    assert (
        behind[:4]
        == consumer_lag_stats.PartitionLagStats(2, 3, is_at_end=False, has_fetched=True)[:4]
    )


class Statistics:
    """A consumer of partition 0, and what its statistics show."""

    def __init__(self, clients, topic):
        self._documents = []
        self._partition = Partition(topic, 0)
        settings = {
            "stats_cb": self._documents.append,
            "statistics.interval.ms": 100,
            "enable.partition.eof": False,
        }
        self.reader = clients.reader(topic, settings=settings)
        self.messages = []

    def wait_for(self, **expected):
        """Poll until a new document has these values in its `PartitionLagStats`."""
        self._documents.clear()

        def is_shown():
            self.messages += self.reader.consume(10, STEP_S)
            shown = (
                consumer_lag_stats.parse_consumer_stats(self._documents[-1])
                if self._documents
                else {}
            )
            behind = shown.get(self._partition)
            return behind is not None and expected.items() <= behind._asdict().items()

        wait_until(is_shown)


@contract()
def test_statistics_show_lag_and_open_transactions(broker):
    topic = broker.topic()
    shown = Statistics(broker, topic)
    shown.wait_for(offset_lag=0, last_stable_offset=0, is_at_end=True)

    producer = broker.producer()
    send(producer, topic, b"a", b"b")
    shown.wait_for(offset_lag=0, last_stable_offset=0, is_at_end=False)
    producer.commit_transaction(TIMEOUT_S)
    shown.wait_for(offset_lag=0, last_stable_offset=3, is_at_end=True, has_fetched=False)
    assert len(shown.messages) == 2

    producer.begin_transaction()
    send(producer, topic, b"aborted")
    producer.abort_transaction(TIMEOUT_S)
    shown.wait_for(offset_lag=0, last_stable_offset=5, is_at_end=True)


@contract(pytest.mark.long)
def test_statistics_do_not_claim_the_end_of_a_paused_or_unreachable_partition(broker):
    topic = broker.topic()
    host = broker.remote()
    shown = Statistics(host, topic)
    shown.wait_for(is_at_end=True)
    shown.reader.pause([TopicPartition(topic, 0)])
    shown.wait_for(is_at_end=False)
    resume_and_wake_fetcher(shown.reader, [Partition(topic, 0)])
    shown.wait_for(is_at_end=True)

    host.isolate()
    shown.wait_for(is_at_end=False, offset_lag=0)
    host.heal()
    shown.wait_for(is_at_end=True)


COMPACTED = {
    "cleanup.policy": "compact",
    "segment.ms": "100",
    "min.cleanable.dirty.ratio": "0",
}


def compact(broker, topic, is_done):
    """Roll the active segment, which is never compacted, until the older records are as wanted."""
    producer = broker.plain_producer()

    def is_compacted():
        send(producer, topic, b"roll", key=b"roll")
        broker.clean_logs()
        records = broker.read(topic, end=broker.end(topic))
        return is_done([record for record in records if record[1] != b"roll"])

    wait_until(is_compacted)


@contract(pytest.mark.long)
def test_compaction_keeps_the_last_committed_record_of_each_key_at_its_offset(broker):
    topic = broker.topic(config=COMPACTED)
    producer = broker.producer()
    send(producer, topic, b"old", b"new", key=b"a")
    send(producer, topic, b"deleted", None, key=b"b")
    producer.commit_transaction(TIMEOUT_S)
    producer.begin_transaction()
    send(producer, topic, b"aborted", key=b"a")
    producer.abort_transaction(TIMEOUT_S)

    compact(broker, topic, lambda records: records == [(1, b"new"), (3, None)])
    assert broker.start(topic) == 0
    assert summary(take(broker.reader(topic, 2), 1)) == [(3, None)]


@contract(pytest.mark.long)
def test_compaction_removes_tombstones_after_their_retention(broker):
    topic = broker.topic(config=COMPACTED | {"delete.retention.ms": "100"})
    broker.fill(topic, b"deleted", None, key=b"a")
    broker.fill(topic, b"kept", key=b"b")
    compact(broker, topic, lambda records: records == [(2, b"kept")])


@contract(pytest.mark.long)
def test_compaction_stops_at_an_open_transaction(broker):
    topic = broker.topic(config=COMPACTED)
    broker.fill(topic, b"old", b"new", key=b"a")
    env.sleep(0.25)
    producer = broker.producer()
    send(producer, topic, b"open", key=b"a")
    broker.fill(topic, b"later", key=b"a")
    compact(broker, topic, lambda records: records == [(1, b"new")])


@contract(
    pytest.mark.long,
    broker_settings={"log.retention.check.interval.ms": "500", "log.initial.task.delay.ms": "500"},
)
def test_retention_deletes_old_segments_by_their_record_timestamps(broker):
    config = {"retention.ms": str(HOUR_MS), "segment.ms": "100"}
    expiring, compacted = broker.topic(config=config), broker.topic(config=config | COMPACTED)
    for topic in (compacted, expiring):
        broker.fill(topic, b"expired", key=b"a", timestamp=now_ms() - 2 * HOUR_MS)
        broker.fill(topic, b"recent", key=b"b")

    wait_until(lambda: broker.clean_logs() or broker.start(expiring) > 0)
    assert broker.read(expiring, end=2) == [(1, b"recent")]
    assert summary(take(broker.reader(expiring, 0), 1)) == [(0, "_AUTO_OFFSET_RESET")]
    assert broker.read(compacted, end=2) == [(0, b"expired"), (1, b"recent")]
