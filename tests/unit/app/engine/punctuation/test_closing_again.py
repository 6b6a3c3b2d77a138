"""Windows whose closing was aborted are closed by the next epochs, without another record."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

import onceflow
from onceflow.engine.delivery import prepared_txn_resolution
from onceflow.engine.stores.changelog_flush import PartitionRowChanges
from onceflow.engine.stores.window_expiry import WindowCloseTimeStore
from onceflow.kafka.producer import TxnEndOutcome, TxnEndResult
from onceflow.testing import TopologyDriver, WorkerFailed
from onceflow.testing.memory_clients import MemoryTransactionalProducer

KEYS = "abcde"


async def test_windows_are_closed_after_an_abort_although_no_record_comes(tmp_path, monkeypatch):
    # One window an epoch.
    monkeypatch.setattr("onceflow.engine.event_time.window_and_timer_callbacks.CLOSING_S_MAX", -1.0)
    app = onceflow.App("again", topic_partitions=1)
    clicks = app.topic("clicks", key_type=str, value_type=str)
    closed = app.topic("closed", value_type=str)
    told = []

    async def close(key, _value):
        told.append(key[0])
        await closed.send(value=key[0])

    counts = app.Table("counts", default=int, on_window_close=close).tumbling(10.0, expires=10.0)

    @app.agent(clicks)
    async def count(stream):
        async for page in stream:
            counts[page] += 1

    commit = MemoryTransactionalProducer.commit_transaction

    def refuse_the_last(transactions, timeout_s):
        if len(told) == len(KEYS):
            return TxnEndResult(TxnEndOutcome.ABORTABLE, is_producer_unusable=False, elapsed_s=0.0)
        return commit(transactions, timeout_s)

    monkeypatch.setattr(MemoryTransactionalProducer, "commit_transaction", refuse_the_last)
    async with TopologyDriver(app, tmp_path) as driver:
        for page in KEYS:
            await driver.feed("clicks", page, timestamp=1000.0)
        await driver.feed("clicks", "late", timestamp=1100.0)
        await driver.settle()
        assert sorted(each.value for each in driver.outputs("closed")) == [
            b'"%s"' % page.encode() for page in KEYS
        ]
    assert sorted(told) == [*KEYS, KEYS[-1]]


def totalling(refused):
    """Return an app that tells windows into those of another table, until one is refused."""
    app = onceflow.App("again", topic_partitions=1, retries_max=0)
    told = app.topic("told", value_type=int)

    async def tell(_key, total):
        await told.send(value=total)

    async def close(key, count):
        if key[1][0] == refused:
            raise ValueError(key)
        totals["all"] += count

    counts = app.Table("counts", default=int, on_window_close=close).tumbling(10, grace=0)
    totals = app.Table("totals", default=int, on_window_close=tell).tumbling(10, grace=0)

    @app.agent(app.topic("clicks", key_type=str, value_type=str))
    async def count(stream):
        async for page in stream:
            counts[page] += 1

    return app


async def test_windows_left_by_an_interrupted_closing_are_counted_after_a_restart(
    tmp_path, monkeypatch
):
    """They are counted in windows of another table, whose earlier windows were already emitted."""
    monkeypatch.setattr("onceflow.engine.event_time.window_and_timer_callbacks.CLOSING_S_MAX", -1.0)
    monkeypatch.setattr(
        prepared_txn_resolution, "fence_transactional_id", lambda *_: None
    )  # the dead send nothing
    first = TopologyDriver(totalling(refused=1020.0), tmp_path)
    async with first:
        for at in (1000.0, 1010.0, 1020.0, 1030.0, 1100.0):
            await first.feed("clicks", "page", timestamp=at)
        with pytest.raises(WorkerFailed):
            await first.settle()
    second = TopologyDriver(totalling(refused=None), tmp_path)
    second._log = first._log
    async with second:
        await second.advance(10)
        assert [each.value for each in second.outputs("told")] == [b"1"] * 5


def test_windows_closed_by_an_aborted_epoch_are_not_recorded_as_closed():
    grace = WindowCloseTimeStore(SimpleNamespace(get=lambda *_: None), "counts", b"key", 5)
    grace.lateness_watermark_ms(100)
    for is_aborted, noted in ((True, b"[5,null]"), (False, b"[5,195]")):
        grace.record_closed(200)
        if is_aborted:
            grace.on_abort()
        rows = PartitionRowChanges()
        grace.add_to(rows, b"key")
        assert rows.values == [noted]
