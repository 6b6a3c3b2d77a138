"""Readers of one partition advance in lockstep: chunk delivery, chunk sizes and ordering."""

from __future__ import annotations

import pytest

from onceflow.engine.execution import reader_lockstep as room
from onceflow.engine.execution.batch_slicing import split_record_run
from onceflow.engine.execution.cursor import SubscriptionCursor
from onceflow.engine.execution.gate import RecordDeliveryGate
from onceflow.engine.execution.input_partition import InputPartition
from onceflow.ids import AttemptId, Partition
from onceflow.kafka.records import RecordRun
from onceflow.limits import PIECE_RECORDS_FIRST, PIECE_RECORDS_MAX


def run_of(start, count):
    values = [b"v"] * count
    offsets = list(range(start, start + count))
    return RecordRun(
        Partition("in", 0), offsets, [None] * count, values, [0] * count, None, count, 1
    )


class Reading:
    """Readers of one partition, whose records wait as in the queue of `RecordIntake`."""

    def __init__(self, monkeypatch):
        self.now_s = 0.0
        self.pieces = []
        monkeypatch.setattr(room.env, "monotonic", lambda: self.now_s)
        self.at = InputPartition(Partition("in", 0))

    def arrived(self, run):
        self.left = run
        self.read_on()

    def read_on(self):
        while self.left and self.at.piece is None:
            piece, self.left = split_record_run(self.left, self.at.piece_records)
            room.start_lockstep_slice(self.at, piece)
            self.pieces.append(piece)

    def finish(self, seconds):
        self.now_s += seconds
        if room.finish_lockstep_slice(self.at, self.pieces[-1], 0.0):
            self.read_on()

    def sizes(self):
        return [len(piece) for piece in self.pieces]


@pytest.fixture
def reading(monkeypatch):
    return Reading(monkeypatch)


def test_the_next_chunk_follows_when_all_readers_finished_the_previous_one(reading):
    reading.arrived(run_of(0, 300))
    assert reading.sizes() == [128]
    reading.finish(0.5)
    reading.finish(0.5)
    reading.finish(0.5)
    assert reading.sizes() == [128, 128, 44]
    assert [o for piece in reading.pieces for o in piece.offsets] == list(range(300))
    assert reading.at.piece is None


def test_fast_readers_get_larger_chunks_up_to_a_limit(reading):
    reading.arrived(run_of(0, 100_000))
    for _ in range(8):
        reading.finish(0.01)
    assert reading.sizes()[:4] == [PIECE_RECORDS_FIRST * 2**n for n in range(4)]
    assert max(reading.sizes()) == PIECE_RECORDS_MAX


def test_slow_readers_get_smaller_chunks_down_to_one_record(reading):
    reading.arrived(run_of(0, 1_000))
    for _ in range(5):
        reading.finish(2 * len(reading.pieces[-1]))
    assert reading.sizes() == [128, 64, 16, 4, 1, 1]


def test_chunks_grow_again_after_an_unrelated_delay_shrank_them_to_one_record(reading):
    reading.arrived(run_of(0, 10_000))
    for _ in range(5):
        reading.finish(2 * len(reading.pieces[-1]))
    assert reading.sizes()[-1] == 1
    for _ in range(12):
        reading.finish(6)  # as where each epoch takes so long
    assert reading.sizes()[-1] > 100


@pytest.mark.parametrize("record_s", [0, 0.001, 0.02])
def test_chunks_do_not_shrink_if_they_are_slow_regardless_of_size(reading, record_s):
    """On a busy machine the time goes into scheduling, not into the chunk's records."""
    reading.arrived(run_of(0, 20_000))
    for _ in range(100):
        reading.finish(1.5 + record_s * len(reading.pieces[-1]))
    seconds_at_best = 1.5 / PIECE_RECORDS_MAX + record_s
    assert reading.now_s / sum(reading.sizes()) < 5 * seconds_at_best + 0.05


def test_a_batch_with_a_fixed_one_second_cost_is_large_again_after_three(reading):
    """As a bulk insert or an upload does."""
    reading.arrived(run_of(0, 20_000))
    for _ in range(6):
        reading.finish(1.2)
    assert reading.sizes() == [128, 64, 512, 2048, 2048, 2048, 2048]


def test_time_spent_on_another_partition_does_not_count_for_a_chunk(reading):
    reading.arrived(run_of(0, 200))
    reading.now_s = 10.0
    assert room.finish_lockstep_slice(reading.at, reading.pieces[0], 9.95)
    assert reading.at.piece_records == 2 * PIECE_RECORDS_FIRST


def test_a_reader_that_is_moved_first_no_longer_waits_for_the_previous_first():
    gate, partition = RecordDeliveryGate(AttemptId(0, 0)), Partition("in", 0)
    one, other = readers = [SubscriptionCursor(gate), SubscriptionCursor(gate)]
    for first in readers:
        first.first_until_s = max(one.first_until_s, room.env.monotonic()) + 60
        room.make_readers_wait_for_priority(partition, readers)
    assert (one.paused, one.followers) == ({partition}, {})
    assert (other.paused, other.followers) == (set(), {partition: [one]})
