"""A consumer that has lost all brokers is replaced; one that waits for other members is not."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from confluent_kafka import KafkaError, KafkaException

from harness.kafka.poll_recorder import PollRecorder
from onceflow.limits import JOIN_CHECK_AFTER_S


class Asked:
    """A consumer that gets an answer, or an error."""

    def __init__(self, error):
        self.times = 0
        self._error = error

    def list_topics(self, _topic, timeout):
        self.times += 1
        if self._error is not None:
            raise KafkaException(KafkaError(self._error))
        return SimpleNamespace(topics={})


@pytest.mark.parametrize("error", [None, KafkaError._TIMED_OUT, KafkaError._TRANSPORT])
async def test_an_unassigned_consumer_is_probed_periodically_for_connectivity(error):
    thread = PollRecorder("localhost:1", "waits", session_timeout_ms=60_000).thread
    consumer = Asked(error)
    begun = thread._last_iteration_s

    def is_cut_off(after_s):
        thread._last_iteration_s = begun + after_s
        return thread._has_lost_all_brokers(consumer)

    assert not is_cut_off(2 * JOIN_CHECK_AFTER_S), "nothing is subscribed yet"
    thread._subscribed = ["in"]
    assert not is_cut_off(2.9 * JOIN_CHECK_AFTER_S)
    assert is_cut_off(3 * JOIN_CHECK_AFTER_S) is (error == KafkaError._TRANSPORT)
    assert not is_cut_off(3.9 * JOIN_CHECK_AFTER_S)
    assert consumer.times == 1
    thread.assignment = SimpleNamespace()
    assert not is_cut_off(9 * JOIN_CHECK_AFTER_S)
    assert consumer.times == 1, "who has partitions is not held up by questions"
