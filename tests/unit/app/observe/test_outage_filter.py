"""Repeated reports of an outage are logged once in a while."""

from __future__ import annotations

import logging

from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import LIBRDKAFKA_LOGGER, RepeatedOutageLogFilter, StructuredLogMessage


def record(at_s: float, message: object, name: str = LIBRDKAFKA_LOGGER) -> logging.LogRecord:
    return logging.makeLogRecord({"name": name, "msg": message, "created": at_s})


def refused(at_s: int, broker: str) -> logging.LogRecord:
    return record(at_s, f"FAIL [p-{at_s}] [thrd:x]: {broker}: Connect failed (after {at_s}ms)")


def test_a_failed_connection_passes_once_for_each_broker_and_again_later():
    passes = RepeatedOutageLogFilter().filter
    lines = [refused(0, "a"), refused(1, "a"), refused(2, "b"), refused(29, "a"), refused(31, "a")]
    assert [*map(passes, lines)] == [True, False, True, False, True]


def test_only_the_event_of_an_outage_is_limited():
    passes = RepeatedOutageLogFilter().filter
    events = [LogEvent.KAFKA_UNREACHABLE] * 2 + [LogEvent.EPOCH_ABORTED] * 2
    lines = [
        record(0, StructuredLogMessage(event, {"error": "down"}), "onceflow") for event in events
    ]
    assert [*map(passes, lines)] == [True, False, True, True]
