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
