"""Records of a partition between their arrival and their commit."""

from __future__ import annotations

import random
from bisect import bisect_left

from onceflow.engine.execution import uncommitted_records
from onceflow.engine.execution.uncommitted_records import UncommittedRecords
from onceflow.ids import Partition
from onceflow.kafka.records import RecordRun


def run_of(offsets, timestamps=None):
    nothing = [None] * len(offsets)
    return RecordRun(
        Partition("in", 0), offsets, nothing, nothing, timestamps or offsets, None, 0, 1
    )


def test_records_are_counted_once_whatever_is_aborted_and_wherever_offsets_have_gaps():
    for seed in range(50):
        chance = random.Random(seed)
        log = sorted(chance.sample(range(400), 150))
        counted, committed, found = UncommittedRecords(), 0, 0
        read = 0
        while committed <= log[-1]:
            while read < len(log) and chance.random() < 0.7:
                run = log[read : read + chance.randint(1, 20)]
                counted.add_run(run_of(run))
                read += len(run)
            left = [offset for run in counted.get_record_runs() for offset in run.offsets]
            assert left == [offset for offset in log[:read] if offset >= committed], seed
            if chance.random() < 0.3:  # read again from somewhere on
                read = chance.randint(read - len(left), read)
                counted.truncate(log[read] if read < len(log) else log[-1] + 1)
                continue
            if read:
                committed = chance.randint(committed, max(committed, log[read - 1] + 1))
            found += counted.discard_committed(committed)
            assert found == sum(offset < committed for offset in log), seed


def test_unfinished_records_are_counted_with_the_timestamp_of_the_first():
    counted = UncommittedRecords()
    assert counted.count_records_before(9) == (0, None)
    counted.add_run(run_of([1, 2, 5], [10, 20, 50]))
    counted.add_run(run_of([7, 9], [70, 90]))
    assert counted.count_records_before(9) == (4, 10)
    assert counted.discard_committed(2) == 1
    assert counted.count_records_before(9) == (3, 20)


def test_waiting_records_are_counted_without_scanning_each_run(monkeypatch):
    searched = []
    monkeypatch.setattr(
        uncommitted_records, "bisect_left", lambda *args: searched.append(1) or bisect_left(*args)
    )
    counted = UncommittedRecords()
    for offset in range(1_000):
        counted.add_run(run_of([offset * 2], [offset]))
    assert counted.count_records_before(2_000) == (1_000, 0)
    assert counted.count_records_before(1_996) == (998, 0)
    assert counted.discard_committed(1_000) == 500
    assert counted.count_records_before(2_000) == (500, 500)
    assert len(searched) < 5
