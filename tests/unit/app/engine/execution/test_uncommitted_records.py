"""Records of a partition between their arrival and their commit."""

from __future__ import annotations

import random
from bisect import bisect_left

from onceflow.engine.execution import uncommitted_records
from onceflow.engine.execution.uncommitted_records import Unfinished
from onceflow.ids import Partition
from onceflow.kafka.records import Run


def run_of(offsets, timestamps=None):
    nothing = [None] * len(offsets)
    return Run(Partition("in", 0), offsets, nothing, nothing, timestamps or offsets, None, 0, 1)


def test_records_are_counted_once_whatever_is_aborted_and_wherever_offsets_have_gaps():
    for seed in range(50):
        chance = random.Random(seed)
        log = sorted(chance.sample(range(400), 150))
        counted, committed, found = Unfinished(), 0, 0
        read = 0
        while committed <= log[-1]:
            while read < len(log) and chance.random() < 0.7:
                run = log[read : read + chance.randint(1, 20)]
                counted.arrived(run_of(run))
                read += len(run)
            left = [offset for run in counted.runs() for offset in run.offsets]
            assert left == [offset for offset in log[:read] if offset >= committed], seed
            if chance.random() < 0.3:  # read again from somewhere on
                read = chance.randint(read - len(left), read)
                counted.cut(log[read] if read < len(log) else log[-1] + 1)
                continue
            if read:
                committed = chance.randint(committed, max(committed, log[read - 1] + 1))
            found += counted.take(committed)
            assert found == sum(offset < committed for offset in log), seed


def test_what_agents_have_in_hand_is_counted_with_the_time_of_the_first():
    counted = Unfinished()
    assert counted.below(9) == (0, None)
    counted.arrived(run_of([1, 2, 5], [10, 20, 50]))
    counted.arrived(run_of([7, 9], [70, 90]))
    assert counted.below(9) == (4, 10)
    assert counted.take(2) == 1
    assert counted.below(9) == (3, 20)


def test_what_waits_is_counted_without_a_look_at_each_run(monkeypatch):
    searched = []
    monkeypatch.setattr(
        uncommitted_records, "bisect_left", lambda *args: searched.append(1) or bisect_left(*args)
    )
    counted = Unfinished()
    for offset in range(1_000):
        counted.arrived(run_of([offset * 2], [offset]))
    assert counted.below(2_000) == (1_000, 0)
    assert counted.below(1_996) == (998, 0)
    assert counted.take(1_000) == 500
    assert counted.below(2_000) == (500, 500)
    assert len(searched) < 5
