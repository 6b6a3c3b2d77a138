"""A consumer is replaced if it does not fetch from an available leader, and only then."""

from __future__ import annotations

import json

import pytest
from confluent_kafka import OFFSET_INVALID, KafkaError, KafkaException, TopicPartition

from onceflow.ids import Partition
from onceflow.kafka.stalled_fetches import CHECK_INTERVAL_S, REPEAT_AFTER_S, StalledFetchDetector

P, Q = Partition("t", 0), Partition("t", 1)


class Client:
    """A consumer at offset 5 of P, whose leader has records up to ``end``; None is an outage."""

    def __init__(self):
        self.now_s, self.requests = 0.0, 0
        self.positions, self.passed = {P: 5}, OFFSET_INVALID
        self.end, self.watermarks = 9, (-1, -1)

    def position(self, partitions):
        return [TopicPartition(each.topic, each.partition, self.passed) for each in partitions]

    def get_watermark_offsets(self, _partition, cached):
        assert cached
        return self.watermarks

    def offsets_for_times(self, partitions, _timeout_s):
        self.requests += 1
        if self.end is None:
            raise KafkaException(KafkaError(KafkaError._TIMED_OUT))
        return [TopicPartition(each.topic, each.partition, self.end) for each in partitions]

    def check(self, detector, times):
        """Return the numbers of the checks that ask for a new consumer."""
        found = []
        for number in range(1, times + 1):
            assert not detector.is_due(self.now_s)
            self.now_s += CHECK_INTERVAL_S
            if detector.is_due(self.now_s) and detector.check(self, self.positions, self.now_s):
                found.append(number)
        return found


@pytest.fixture
def client():
    return Client()


def test_a_stall_is_reported_at_the_third_check_and_then_seldom(client, caplog):
    later = 3 + int(REPEAT_AFTER_S / CHECK_INTERVAL_S)
    assert client.check(StalledFetchDetector(), later + 5) == [3, later]
    assert caplog.text.count("fetch_stalled") == 2


def test_a_stall_at_a_later_position_is_reported_promptly(client):
    detector = StalledFetchDetector()
    assert client.check(detector, 3) == [3]
    client.positions[P] += 1
    assert client.check(detector, 3) == [3]


@pytest.mark.parametrize(
    "state",
    [
        pytest.param({"end": None}, id="outage"),
        pytest.param({"end": -1}, id="no leader"),
        pytest.param({"end": 5, "watermarks": (0, 9)}, id="open transaction"),
        pytest.param({"passed": 9}, id="only markers"),
        pytest.param({"positions": {P: -3}}, id="read from a backlog topic"),
        pytest.param({"watermarks": (OFFSET_INVALID, OFFSET_INVALID)}, id="never fetched"),
    ],
)
def test_a_partition_with_nothing_to_fetch_is_not_stalled(client, state):
    vars(client).update(state)
    assert client.check(StalledFetchDetector(), 9) == []


def test_a_consumer_has_a_whole_interval_to_recover_from_an_outage(client):
    detector = StalledFetchDetector()
    for client.end in (9, 9, None, 9, None):
        assert client.check(detector, 1) == []
    client.end = 9
    assert client.check(detector, 2) == [2]


@pytest.mark.parametrize(("lag", "is_replaced"), [(0, True), (1_000, False)])
def test_only_a_backlog_of_another_partition_excuses_a_stall(client, lag, is_replaced):
    detector, found = StalledFetchDetector(), []
    for at in range(5):
        client.positions[Q], client.watermarks = at, (0, at + lag)
        found += client.check(detector, 1)
    assert bool(found) is is_replaced


@pytest.mark.parametrize(
    ("fetch_state", "high", "leader", "connection", "is_replaced"),
    [
        ("validate-epoch-wait", 5, 1, "UP", True),
        ("active", -1, 1, "UP", True),
        ("offset-query", OFFSET_INVALID, 1, "UP", True),
        ("offset-wait", -1, 1, "UP", True),
        ("active", 5, 1, "UP", False),
        ("none", -1, 1, "UP", False),
        ("validate-epoch-wait", -1, 1, "DOWN", False),
        ("validate-epoch-wait", -1, -1, "UP", False),
    ],
)
def test_statistics_decide_for_an_idle_group_consumer(
    client, *, fetch_state, high, leader, connection, is_replaced
):
    row = {"partition": 0, "desired": True, "broker": leader}
    row |= {"fetch_state": fetch_state, "hi_offset": high}
    brokers = {n: {"nodeid": n, "state": connection, "rxidle": 0} for n in (-1, 1)}
    topics = {"t": {"topic": "t", "partitions": {"0": row}}}
    document = json.dumps({"brokers": brokers, "topics": topics})
    detector, forwarded, client.end = StalledFetchDetector(), [], 5
    client.watermarks = high, high
    detector.watch_statistics({"stats_cb": forwarded.append})["stats_cb"](document)
    assert forwarded == [document]
    assert bool(client.check(detector, 5)) is is_replaced
    assert bool(client.requests) is is_replaced
