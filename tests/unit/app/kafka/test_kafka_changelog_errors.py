"""Changelog readers whose clients report errors, alone or with records, and their pool."""

from __future__ import annotations

from contextlib import closing

import pytest
from confluent_kafka import KafkaError, Message

from onceflow.errors import ConfigError, DataAtRisk, Unreachable
from onceflow.ids import Partition
from onceflow.kafka import changelog_reader
from onceflow.kafka.blocking_admin_requests import LogStartAndEndOffsets
from onceflow.kafka.changelog_reader import ChangelogReader, ReaderPool, poll_until_end
from onceflow.kafka.configuration import ClientConfig

P, Q = Partition("log", 0), Partition("log", 1)
ENDS = dict.fromkeys((P, Q), LogStartAndEndOffsets(0, 9))


class Client:
    """Brings batches, one at each call."""

    def __init__(self, *batches):
        self.batches = list(batches)
        self.assigned = []
        self.is_closed = False
        self.listed = []

    def list_topics(self, topic, timeout):
        del timeout
        self.listed.append(topic)

    def unassign(self):
        self.assigned.append([])

    def close(self):
        self.is_closed = True

    def assign(self, partitions):
        self.assigned.append([(each.topic, each.partition, each.offset) for each in partitions])

    def consume(self, _most, _timeout_s):
        return self.batches.pop(0) if self.batches else []


def record(at, offset):
    return Message(
        topic=at.topic, partition=at.number, offset=offset, key=b"k", value=b"%d" % offset
    )


def news(at, code, offset=-1001):
    error = KafkaError(code)
    return Message(topic=at.topic, partition=at.number, offset=offset, error=error)


@pytest.fixture
def reader_of(monkeypatch):
    """Makes a reader of P and Q, which end at 9, over the batches of a client."""

    def made(*batches):
        monkeypatch.setattr(changelog_reader, "Consumer", lambda *_: Client(*batches))
        return ChangelogReader(ClientConfig("127.0.0.1:1"), {P: 0, Q: 0}, watermarks=ENDS)

    return made


def test_records_that_arrive_with_an_error_are_not_lost(reader_of):
    down = news(P, KafkaError._TRANSPORT)
    reader = reader_of([record(P, 0), record(P, 1), down], [record(P, 2)])
    read = []
    for _ in range(3):
        try:
            read += [offset for run in reader.poll(10, 0.0) for offset in run.offsets]
        except Unreachable:
            read.append("unreachable")
    assert read == [0, 1, "unreachable", 2]
    assert reader.position(P) == 3


def test_an_error_alone_is_raised_at_once_and_once(reader_of):
    reader = reader_of([news(P, KafkaError._TRANSPORT)])
    with pytest.raises(Unreachable):
        reader.poll(10, 0.0)
    assert reader.poll(10, 0.0) == []


def test_end_of_partition_after_an_error_is_not_missed(reader_of):
    """The client reports it only once, so a reader that missed it would wait forever."""
    reader = reader_of([news(P, KafkaError._TRANSPORT), news(Q, KafkaError._PARTITION_EOF, 9)])
    with pytest.raises(Unreachable):
        reader.poll(10, 0.0)
    assert reader.position(Q) == reader.high_watermarks[Q]


class Consumers:
    """Creates clients with these batches, one client for each list, and a pool of them."""

    def __init__(self, monkeypatch, *batches):
        self.created = []
        self._batches = list(batches)
        monkeypatch.setattr(changelog_reader, "Consumer", self._create)
        self.pool = ReaderPool(ClientConfig("127.0.0.1:1"), None)
        self.pool.connect()

    def _create(self, _settings):
        self.created.append(Client(*self._batches.pop(0)))
        return self.created[-1]

    def read(self, start):
        """Return the offsets of P from ``start`` to its end."""
        with closing(self.pool.open({P: start}, ENDS)) as reader:
            return [at for runs in poll_until_end(reader) for run in runs for at in run.offsets]


def test_readers_of_a_pool_use_one_consumer_in_turn(monkeypatch):
    consumers = Consumers(monkeypatch, [[record(P, 8)], [record(P, 7), record(P, 8)]])
    assert [consumers.read(8), consumers.read(9), consumers.read(7)] == [[8], [], [7, 8]]
    [only] = consumers.created
    assert only.assigned == [[("log", 0, 8)], [], [("log", 0, 7)], []]
    assert only.listed == ["log"]
    assert not only.is_closed
    consumers.pool.close()
    assert only.is_closed


def test_concurrent_readers_do_not_share_a_consumer(monkeypatch):
    consumers = Consumers(monkeypatch, [[record(P, 0)]], [[record(P, 8)]])
    with closing(consumers.pool.open({P: 0}, ENDS)) as unfinished:
        unfinished.poll(10, 0.0)
        assert consumers.read(8) == [8]
    assert [each.is_closed for each in consumers.created] == [True, False]


@pytest.mark.parametrize("code", [KafkaError.UNKNOWN_TOPIC_ID, KafkaError._TRANSPORT, None])
def test_a_reused_consumer_that_fails_or_stalls_is_replaced_without_a_gap(monkeypatch, code):
    if code is None:
        monkeypatch.setattr(changelog_reader, "_REUSED_SILENCE_S", -1.0)
    stale = [record(P, 7), *([] if code is None else [news(P, code)])]
    consumers = Consumers(monkeypatch, [stale], [[record(P, 8)]])
    assert consumers.read(7) == [7, 8]
    reused, new = consumers.created
    assert reused.is_closed
    assert new.assigned[0] == [("log", 0, 8)]


def test_the_error_of_the_replacement_is_raised(monkeypatch):
    truncated = [news(P, KafkaError.OFFSET_OUT_OF_RANGE)]
    with pytest.raises(DataAtRisk):
        Consumers(monkeypatch, [truncated], [truncated]).read(7)


def test_a_permanent_denial_is_raised_by_every_poll(monkeypatch):
    """Each client reports it only once."""
    denied = news(P, KafkaError.TOPIC_AUTHORIZATION_FAILED)
    consumers = Consumers(monkeypatch, [], [[record(P, 7), denied]], [[denied]], [[record(P, 8)]])
    reader = ChangelogReader(ClientConfig("127.0.0.1:1"), {P: 7}, watermarks=ENDS)
    assert [[*run.offsets] for run in reader.poll(10, 0.0)] == [[7]]
    for _ in range(2):
        with pytest.raises(ConfigError):
            reader.poll(10, 0.0)
    assert [[*run.offsets] for run in reader.poll(10, 0.0)] == [[8]]
    assert consumers.created[-1].assigned == [[("log", 0, 8)]]
    assert [each.is_closed for each in consumers.created[1:]] == [True, True, False]
