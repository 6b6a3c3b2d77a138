"""Readers of one partition stay together: pieces, their sizes, and nothing out of order."""

from __future__ import annotations

import pytest

from onceflow.engine.execution import reader_lockstep as room
from onceflow.engine.execution.batch_slicing import split
from onceflow.engine.execution.gate import Cursor, Gate
from onceflow.engine.execution.input_partition import Input
from onceflow.ids import Partition, Stamp
from onceflow.kafka.records import Run
from onceflow.limits import PIECE_RECORDS_FIRST, PIECE_RECORDS_MAX


def run_of(start, count):
    values = [b"v"] * count
    offsets = list(range(start, start + count))
    return Run(Partition("in", 0), offsets, [None] * count, values, [0] * count, None, count, 1)


class Reading:
    """Readers of one partition, whose records wait as in the queue of `Intake`."""

    def __init__(self, monkeypatch):
        self.now_s = 0.0
        self.pieces = []
        monkeypatch.setattr(room.env, "monotonic", lambda: self.now_s)
        self.at = Input(Partition("in", 0))

    def arrived(self, run):
        self.left = run
        self.read_on()

    def read_on(self):
        while self.left and self.at.piece is None:
            piece, self.left = split(self.left, self.at.piece_records)
            room.began(self.at, piece)
            self.pieces.append(piece)

    def finish(self, seconds):
        self.now_s += seconds
        if room.finished(self.at, self.pieces[-1], 0.0):
            self.read_on()

    def sizes(self):
        return [len(piece) for piece in self.pieces]


@pytest.fixture
def reading(monkeypatch):
    return Reading(monkeypatch)


def test_the_next_piece_follows_when_all_have_read_the_one_before(reading):
    reading.arrived(run_of(0, 300))
    assert reading.sizes() == [128]
    reading.finish(0.5)
    reading.finish(0.5)
    reading.finish(0.5)
    assert reading.sizes() == [128, 128, 44]
    assert [o for piece in reading.pieces for o in piece.offsets] == list(range(300))
    assert reading.at.piece is None


def test_quick_readers_get_larger_pieces_up_to_a_bound(reading):
    reading.arrived(run_of(0, 100_000))
    for _ in range(8):
        reading.finish(0.01)
    assert reading.sizes()[:4] == [PIECE_RECORDS_FIRST * 2**n for n in range(4)]
    assert max(reading.sizes()) == PIECE_RECORDS_MAX


def test_slow_readers_get_smaller_pieces_down_to_one_record(reading):
    reading.arrived(run_of(0, 1_000))
    for _ in range(5):
        reading.finish(2 * len(reading.pieces[-1]))
    assert reading.sizes() == [128, 64, 16, 4, 1, 1]


def test_single_records_that_waited_for_something_else_become_more_again(reading):
    reading.arrived(run_of(0, 10_000))
    for _ in range(5):
        reading.finish(2 * len(reading.pieces[-1]))
    assert reading.sizes()[-1] == 1
    for _ in range(12):
        reading.finish(6)  # as where each epoch takes so long
    assert reading.sizes()[-1] > 100


@pytest.mark.parametrize("record_s", [0, 0.001, 0.02])
def test_pieces_that_take_long_whatever_their_size_do_not_shrink_for_it(reading, record_s):
    """On a busy machine a piece waits for its turn, not for its records."""
    reading.arrived(run_of(0, 20_000))
    for _ in range(100):
        reading.finish(1.5 + record_s * len(reading.pieces[-1]))
    seconds_at_best = 1.5 / PIECE_RECORDS_MAX + record_s
    assert reading.now_s / sum(reading.sizes()) < 5 * seconds_at_best + 0.05


def test_a_drain_out_of_time_makes_what_comes_again_smaller(reading):
    reading.arrived(run_of(0, 1_000))
    room.too_long([reading.at])
    reading.at.piece = None  # as an abort does
    assert not room.finished(reading.at, reading.pieces[0], 0.0)
    reading.arrived(run_of(0, 1_000))
    assert reading.sizes() == [128, 32]


def test_a_batch_that_always_takes_a_second_is_large_again_after_three(reading):
    """As a bulk insert or an upload does."""
    reading.arrived(run_of(0, 20_000))
    for _ in range(6):
        reading.finish(1.2)
    assert reading.sizes() == [128, 64, 512, 2048, 2048, 2048, 2048]


def test_one_partition_is_not_measured_by_another():
    busy, quick = Input(Partition("in", 0)), Input(Partition("in", 1))
    run = run_of(0, 100)
    room.began(busy, run)
    room.too_long([busy, quick])
    assert (busy.piece_records, quick.piece_records) == (32, 128)


def test_a_piece_is_not_measured_while_its_readers_are_with_another_partition(reading):
    reading.arrived(run_of(0, 200))
    reading.now_s = 10.0
    assert room.finished(reading.at, reading.pieces[0], 9.95)
    assert reading.at.piece_records == 2 * PIECE_RECORDS_FIRST


def test_a_reader_that_goes_first_no_longer_waits_for_the_one_that_did_before():
    gate, partition = Gate(Stamp(0, 0)), Partition("in", 0)
    one, other = readers = [Cursor(gate, print), Cursor(gate, print)]
    for first in readers:
        first.first_until_s = max(one.first_until_s, room.env.monotonic()) + 60
        room.order(partition, readers)
    assert (one.resting, one.followers) == ({partition}, {})
    assert (other.resting, other.followers) == (set(), {partition: [one]})
