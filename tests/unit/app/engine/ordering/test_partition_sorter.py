"""A sorter gives each record one position, whatever is committed, rewound or lost (INV-SORT-1)."""

from __future__ import annotations

from dataclasses import replace
from random import Random

import pytest

from harness.sampling import seeds
from onceflow.decisions.commit.offset_metadata_codec import CommitMarker, parse_marker
from onceflow.decisions.order.sort_state import (
    LAST_KEY,
    NO_KEY,
    SORT_HEADER,
    SortState,
    pack_sort_key,
)
from onceflow.decisions.progress.bounds import Bound, Poll
from onceflow.engine.ordering.partition_sorter import PartitionSorter
from onceflow.engine.ordering.sort_buffer import SortBuffer
from onceflow.errors import DataAtRisk
from onceflow.ids import Partition
from onceflow.kafka.records import RecordRun
from onceflow.operate.replay.recorded_order import RecordedSorts

PARTITION, MARKER = Partition("sorted", 0), CommitMarker("worker", 1)


def draw_log(rng):
    """Return (offset, source, headers) for three sources. Sorting is switched off and on."""
    log, times_ms, is_sorted = [], [0, 20, 40], True
    for offset in sorted(rng.sample(range(90), 60)):
        source, is_sorted = rng.randrange(3), is_sorted ^ (rng.random() < 0.04)
        times_ms[source] += rng.randrange(4)
        key = pack_sort_key(times_ms[source], source, offset)
        log.append((offset, source, [(SORT_HEADER, key)] if is_sorted else None))
    return log


def read(log, start, stop):
    part = [each for each in log if start <= each[0] < stop]
    offsets, values = [each[0] for each in part], [b"%d" % each[0] for each in part]
    run = RecordRun(PARTITION, offsets, values, values, offsets, [e[2] for e in part], 0, 0)
    return [run] if part else []


@pytest.mark.parametrize("seed", seeds(1000, regular=100))
def test_each_record_is_committed_once_and_in_the_order_of_its_source(tmp_path, seed):
    rng = Random(seed)
    log, memory_bytes = draw_log(rng), rng.choice((0, 2000, 10**6))
    state, sorter, committed, delivered, states = SortState(0, 0, ()), None, [], [], {}
    while len(committed) < len(log):
        if sorter is None:
            sorter = PartitionSorter(
                PARTITION, state, lambda: SortBuffer(tmp_path, lambda: memory_bytes)
            )
        stop = sorter.read + rng.randrange(12)
        for run in read(log, sorter.read, stop):
            sorter.add_run(run)
        sorter.advance(min(stop, 90))
        key = rng.choice((LAST_KEY, *[pack_sort_key(rng.randrange(80), 0, 0)] * 5))
        bounds = [Bound(Poll(stop, 0, {PARTITION: stop - rng.randrange(5)}), key)]
        while rng.random() < 0.7 and (run := sorter.pop_run(rng.randint(1, 6), bounds)):
            delivered += zip(run.offsets, map(int, run.values), strict=True)
        if delivered and state.next_offset >= 0:
            assert delivered[0][1] == state.next_offset
        check_overtaken_key(log, sorter, state.position, committed, delivered)
        count = rng.randint(0, len(delivered))
        committed, delivered = committed + delivered[:count], delivered[count:]
        position = committed[-1][0] + 1 if committed else 0
        stored = parse_marker(replace(MARKER, sort=sorter.get_state(position)).encode()).sort
        sorter.on_commit(position, stored)
        state = states[PARTITION, position] = stored or SortState(position, position, ())
        if (fate := rng.random()) < 0.1:
            sorter, delivered = sorter.close(), []
        elif fate < 0.25:
            sorter.rewind(position)
            delivered = []
    offsets = [offset for _, offset in committed]
    assert [position for position, _ in committed] == sorted(offsets) == [each[0] for each in log]
    for source in range(3):
        own = [offset for offset, each, _ in log if each == source]
        assert [each for each in offsets if each in own] == own
    check_replay(log, committed, states, rng.choice([*states])[1])


def check_overtaken_key(log, sorter, position, committed, delivered):
    """No record that has been read follows a higher key, unless the sorter reports its key."""
    keys = {offset: headers[0][1] for offset, _, headers in log if headers and offset < sorter.read}
    released = [offset for _, offset in delivered]
    waiting = keys.keys() - {offset for _, offset in committed + delivered}
    reported, highest = sorter.find_overtaken_key(position), NO_KEY
    for key in [keys[e] for e in released if e in keys] + sorted(keys[e] for e in waiting):
        assert key > highest or reported <= key
        highest = max(highest, key)


def check_replay(log, committed, states, start):
    sorts = RecordedSorts(states, {PARTITION: start})
    ends, before = [sorts.first_offsets[PARTITION]], start

    def read_next(_, end):
        ends.append(max(end, ends[-1]))
        return read(log, *ends[-2:])

    for position in [each for _, each in states if each > start]:
        runs = sorts.read_commit(PARTITION, position, read_next)
        found = sorted(int(value) for run in runs for value in run.values)
        assert found == sorted(offset for at, offset in committed if before <= at < position)
        before = position


def test_a_damaged_sort_state_is_parsed_or_refused():
    rng, text = Random(0), replace(MARKER, sort=SortState(5, 2, ((9, (b"key", 3)),))).encode()
    refused = 0
    for _ in range(500):
        index = rng.randrange(4, text.index(":", 4))
        try:
            assert parse_marker(text[:index] + rng.choice("aZ0+é:=") + text[index + 1 :]).sort
        except DataAtRisk:
            refused += 1
    assert refused


def test_compaction_during_a_restart_neither_repeats_nor_loses_a_record(tmp_path):
    times_ms = 4, 5, 6, 1, 2, 3
    log = [(n, 0, [(SORT_HEADER, pack_sort_key(ms, 0, n))]) for n, ms in enumerate(times_ms)]

    def restore(state, log, count):
        sorter = PartitionSorter(PARTITION, state, lambda: SortBuffer(tmp_path, lambda: 10**6))
        for run in read(log, sorter.read, 7):
            sorter.add_run(run)
        sorter.advance(7)
        run = sorter.pop_run(count, [Bound(Poll(0, 0, {PARTITION: 7}), LAST_KEY)])
        position = run.offsets[-1] + 1 if run else state.position
        state = sorter.get_state(position) or SortState(position, position, ())
        return run.log_offsets if run else [], state

    for removed in range(64):
        done, state = restore(SortState(0, 0, ()), log, 2)
        compacted = [each for each in log if not removed >> each[0] & 1]
        for _ in range(6):
            more, state = restore(state, compacted, 1)
            done += more
        assert done == [3, 4, *[n for n in (5, 0, 1, 2) if not removed >> n & 1]]
