"""Waiting for offsets that no open transaction can change."""

from __future__ import annotations

import time

import pytest

import onceflow
from onceflow.decisions.commit.marker import Marker
from onceflow.engine.clients.kafka_clients import read_by_owner
from onceflow.engine.runtime.runtime import runtime_of
from onceflow.ids import CommitEpoch, Incarnation, Partition
from onceflow.kafka.offsets import Committed, Pending, Stability

OURS, THEIRS = Partition("words", 0), Partition("words", 1)


class Offsets:
    """A group's offsets, of two owners; the first stable readings find an open transaction."""

    def __init__(self, pending):
        self.pending = pending
        self.asked = []

    async def committed(self, group, partitions, stability, timeout_s):
        wanted = frozenset(partitions)
        self.asked.append((stability, wanted))
        if stability is Stability.STABLE and self.pending:
            self.pending -= 1
            raise Pending(group, wanted, timeout_s)
        owners = {OURS: "ours", THEIRS: "theirs"}
        return {
            each: Committed(7, Marker(Incarnation(owners[each]), CommitEpoch(1)).encode())
            for each in wanted
        }


@pytest.fixture
def offsets():
    return Offsets(pending=2)


@pytest.fixture
def clients(offsets):
    clients = runtime_of(onceflow.App("stable", http="off")).clients
    clients.makers = clients.makers._replace(offsets=lambda _: offsets)
    return clients


async def test_offsets_are_read_at_one_moment_and_as_often_as_it_takes(clients, offsets):
    found = await clients.read_stable([OURS, THEIRS])
    assert {partition: at.offset for partition, at in found.items()} == {OURS: 7, THEIRS: 7}
    assert offsets.asked == [(Stability.STABLE, {OURS, THEIRS})] * 3


async def test_those_of_many_owners_are_read_owner_by_owner(clients, offsets):
    offsets.pending = 0
    assert (await read_by_owner(clients, [OURS, THEIRS])).keys() == {OURS, THEIRS}
    assert {asked for stability, asked in offsets.asked if stability is Stability.STABLE} == {
        frozenset({OURS}),
        frozenset({THEIRS}),
    }


async def test_the_wait_ends_with_what_was_waited_for(clients, offsets):
    with pytest.raises(Pending):
        await clients.read_stable([OURS], time.monotonic() - 1)
    assert len(offsets.asked) == 1
