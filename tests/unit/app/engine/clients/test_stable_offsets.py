"""Waiting for offsets that no open transaction can change."""

from __future__ import annotations

import time

import pytest

import onceflow
from onceflow.decisions.commit.offset_metadata_codec import CommitMarker
from onceflow.engine.clients.kafka_clients import read_offsets_by_owner
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.ids import CommitEpoch, Incarnation, Partition
from onceflow.kafka.committed_offsets import (
    OffsetAndMetadata,
    OffsetReadConsistency,
    OffsetsPending,
)
from onceflow.testing import TopologyDriver

OURS, THEIRS = Partition("words", 0), Partition("words", 1)


class Offsets:
    """A group's offsets, of two owners; the first stable readings find an open transaction."""

    def __init__(self, pending):
        self.pending = pending
        self.asked = []

    async def fetch_committed(self, group, partitions, stability, timeout_s):
        wanted = frozenset(partitions)
        self.asked.append((stability, wanted))
        if stability is OffsetReadConsistency.STABLE and self.pending:
            self.pending -= 1
            raise OffsetsPending(group, wanted, timeout_s)
        owners = {OURS: "ours", THEIRS: "theirs"}
        return {
            each: OffsetAndMetadata(
                7, CommitMarker(Incarnation(owners[each]), CommitEpoch(1)).encode()
            )
            for each in wanted
        }


@pytest.fixture
def offsets():
    return Offsets(pending=2)


@pytest.fixture
def clients(offsets):
    clients = get_runtime(onceflow.App("stable", http="off")).clients
    clients.factories = clients.factories._replace(offsets=lambda _: offsets)
    return clients


async def test_offsets_are_read_together_and_retried_until_stable(clients, offsets):
    found = await clients.read_stable_offsets([OURS, THEIRS])
    assert {partition: at.offset for partition, at in found.items()} == {OURS: 7, THEIRS: 7}
    assert offsets.asked == [(OffsetReadConsistency.STABLE, {OURS, THEIRS})] * 3


async def test_offsets_of_many_owners_are_read_owner_by_owner(clients, offsets):
    offsets.pending = 0
    assert (await read_offsets_by_owner(clients, [OURS, THEIRS])).keys() == {OURS, THEIRS}
    assert {
        asked for stability, asked in offsets.asked if stability is OffsetReadConsistency.STABLE
    } == {
        frozenset({OURS}),
        frozenset({THEIRS}),
    }


async def test_an_expired_deadline_raises_pending_after_one_read(clients, offsets):
    with pytest.raises(OffsetsPending):
        await clients.read_stable_offsets([OURS], time.monotonic() - 1)
    assert len(offsets.asked) == 1


@pytest.mark.parametrize(
    "wait",
    [
        lambda runtime: runtime.rejected_start._read_releases(),
        lambda runtime: runtime.sink_losses.read_metadata(),
    ],
    ids=["rejected start", "sinks"],
)
async def test_a_wait_for_the_offset_backup_is_logged(tmp_path, monkeypatch, caplog, wait):
    runtime = get_runtime(onceflow.App("stable", http="off", datadir=tmp_path))
    errors = [OffsetsPending("stable", frozenset(), 5)]

    async def read_metadata():
        if errors:
            raise errors.pop()

    monkeypatch.setattr(runtime.offset_backup, "is_enabled", True)
    monkeypatch.setattr(runtime.offset_backup, "read_metadata", read_metadata)
    await wait(runtime)
    assert "offset backup topic are part of an open transaction" in caplog.text


async def test_an_open_transaction_does_not_fail_the_periodic_check(tmp_path, monkeypatch):
    app, pending = onceflow.App("stable"), OffsetsPending("stable", frozenset(), 5)
    runtime = get_runtime(app)

    @app.agent(app.topic("words"))
    async def read(stream):
        async for _ in stream:
            pass

    async def check_conflict(**_):
        raise pending

    async with TopologyDriver(app, tmp_path) as driver:
        monkeypatch.setattr(runtime.conflict_detector, "check_conflict", check_conflict)
        await runtime.topic_watcher._run_periodic_check()
        await driver.settle()
        assert runtime.context.transient_errors.get_recent_error() is pending
        await runtime.topic_watcher.run_final_check()
