"""Offset commits that are rejected or get no response, on the engine over an in-memory log."""

from __future__ import annotations

import asyncio
import threading

import pytest

import onceflow
from onceflow.engine.commit import blocking_transaction_calls
from onceflow.errors import TransactionAborted
from onceflow.kafka.producer import TxnEndOutcome, TxnEndResult
from onceflow.testing import TopologyDriver
from onceflow.testing.memory_clients import MemoryTransactionalProducer


@pytest.fixture
def refuse(monkeypatch):
    """Lets Kafka refuse the offsets of some epochs: ``refuse(times, is_spent)`` from there on."""
    left, spent = [0], [False]
    send_offsets = MemoryTransactionalProducer.send_offsets
    abort_transaction = MemoryTransactionalProducer.abort_transaction

    def refusing(self, offsets, group_metadata):
        if left[0]:
            left[0] -= 1
            message = "offsets are refused"
            raise TransactionAborted(message)
        send_offsets(self, offsets, group_metadata)

    def aborting(self, timeout_s):
        abort_transaction(self, timeout_s)
        return TxnEndResult(TxnEndOutcome.ABORTED, spent[0], 0.0)

    monkeypatch.setattr(MemoryTransactionalProducer, "send_offsets", refusing)
    monkeypatch.setattr(MemoryTransactionalProducer, "abort_transaction", aborting)

    def start(times, is_spent):
        left[0], spent[0] = times, is_spent

    return start


@pytest.mark.parametrize(("times", "is_spent"), [(1, False), (2, True)])
async def test_after_rejected_offsets_records_are_reprocessed_only_when_the_gate_opens(
    tmp_path, refuse, times, is_spent
):
    """The records are fetched again while the worker waits for a group update and must wait too."""
    app = onceflow.App("refused", topic_partitions=1)
    words = app.topic("words", key_type=str, value_type=str)
    copies = app.topic("copies", key_type=str, value_type=str)
    grouped = app.topic("grouped", key_type=str, value_type=str)
    counts = app.Table("counts", default=int)

    @app.agent(words)
    async def copy(stream):
        async for word in stream:
            await copies.send(value=word)

    @app.agent(words)
    async def group(stream):
        async for word in stream.group_by(lambda value: value, name="word"):
            counts[word] += 1
            await grouped.send(key=word, value=word)

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed_many("words", [("k", "a")])
        await driver.settle()
        refuse(times, is_spent)
        await driver.feed_many("words", [("k", word) for word in "bcabca"])
        await driver.settle()
        assert len(driver.outputs("copies")) == len(driver.outputs("grouped")) == 7
        assert driver.table("counts") == {"a": 3, "b": 2, "c": 2}


async def test_a_call_that_never_returns_is_abandoned_and_commits_nothing_later(
    tmp_path, monkeypatch
):
    app = onceflow.App("unanswered", topic_partitions=1)
    words = app.topic("words", key_type=str, value_type=str)
    copies = app.topic("copies", key_type=str, value_type=str)
    answered, blocked = threading.Event(), []
    send_offsets = MemoryTransactionalProducer.send_offsets

    def block_once(self, *arguments):
        if blocked:
            send_offsets(self, *arguments)
        else:
            blocked.append(threading.current_thread())
            answered.wait(600)

    @app.agent(words)
    async def copy(stream):
        async for word in stream:
            await copies.send(value=word)

    async with TopologyDriver(app, tmp_path) as driver:
        # The claims of the start are answered, however long that takes.
        monkeypatch.setattr(blocking_transaction_calls, "SEND_OFFSETS_S_MAX", 0.5)
        monkeypatch.setattr(MemoryTransactionalProducer, "send_offsets", block_once)
        await driver.feed_many("words", [("k", "a")])
        await driver.settle()
        answered.set()
        await asyncio.to_thread(blocked[0].join)
        await driver.feed_many("words", [("k", "b")])
        await driver.settle()
        assert len(driver.outputs("copies")) == 2
