"""A fatal error that the binding hides behind a ``SystemError``."""

from __future__ import annotations

import pytest
from confluent_kafka import Consumer, KafkaError, KafkaException, TopicPartition

from harness.waiting import until
from onceflow.kafka.errors import unwrap_kafka_error_from_system_error


def test_a_fatal_error_behind_a_system_error_comes_out():
    fatal = KafkaException(KafkaError(KafkaError._FENCED))
    with pytest.raises(KafkaException) as caught, unwrap_kafka_error_from_system_error():
        raise SystemError("<class 'logging.LogRecord'> returned a result") from fatal
    assert caught.value is fatal


def test_another_system_error_is_unchanged():
    with pytest.raises(SystemError, match="of its own"), unwrap_kafka_error_from_system_error():
        raise SystemError("of its own")


def test_a_client_error_in_a_callback_can_be_handled():
    """Uses a client without a broker, whose statistics callback requests offsets."""

    is_asked = iter([False])

    @unwrap_kafka_error_from_system_error()
    def ask(_statistics):
        if not next(is_asked, True):
            consumer.committed([TopicPartition("in", 0)], timeout=0.01)

    settings = {"bootstrap.servers": "localhost:1", "group.id": "asks", "log_level": 0}
    consumer = Consumer({**settings, "statistics.interval.ms": 10, "stats_cb": ask})
    with pytest.raises(KafkaException) as caught:
        until(lambda: consumer.poll(0.05))  # the exception is raised when a poll returns
    assert caught.value.args[0].code() == KafkaError._TIMED_OUT
    consumer.close()
