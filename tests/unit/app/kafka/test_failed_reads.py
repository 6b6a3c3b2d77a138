"""Fetches that fail with an opaque broker error are retried a limited number of times."""

from __future__ import annotations

import asyncio
import types

from confluent_kafka import KafkaError, Message

from harness.kafka.poll_recorder import PollRecorder
from onceflow.errors import DataAtRisk, OutcomeUnknown, Unreachable
from onceflow.limits import FAILED_READS_MAX

FAR = {"session_timeout_ms": 60_000}


def failed(code):
    return types.SimpleNamespace(
        error=lambda: KafkaError(code), topic=lambda: "in", partition=lambda: 0, offset=lambda: 7
    )


async def kinds(recorder):
    await asyncio.sleep(0)
    return [type(error) for _, error in recorder.events]


async def test_a_failed_fetch_is_retried_up_to_a_limit():
    recorder = PollRecorder("localhost:1", "reads", **FAR)
    for _ in range(FAILED_READS_MAX):
        recorder.thread._handle_error_message(None, failed(KafkaError._BAD_COMPRESSION))
    assert await kinds(recorder) == [Unreachable] * (FAILED_READS_MAX - 1) + [OutcomeUnknown]


async def test_a_successful_fetch_resets_the_failure_count():
    recorder = PollRecorder("localhost:1", "reads", **FAR)
    record = Message(topic="in", partition=0, offset=7, value=b"v", timestamp=(1, 0))
    recorder.thread._position[("in", 0)] = (7, 1)
    for _ in range(FAILED_READS_MAX):
        recorder.thread._handle_error_message(None, failed(KafkaError.INVALID_MSG))
        recorder.thread._deliver_messages(None, [record])
        recorder.thread._position[("in", 0)] = (7, 1)
    assert {*await kinds(recorder)} == {Unreachable}


async def test_a_lost_position_is_reported_immediately():
    recorder = PollRecorder("localhost:1", "reads", **FAR)
    recorder.thread._handle_error_message(None, failed(KafkaError.OFFSET_OUT_OF_RANGE))
    assert await kinds(recorder) == [DataAtRisk]
