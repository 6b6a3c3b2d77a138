"""Event time with every pair of inputs: live, historical, idle, never used, restarted.

However long the inputs pause, a record that is on time for its own partition is never late, and
live data closes its windows.
"""

from __future__ import annotations

import random
from collections import Counter
from itertools import combinations_with_replacement, product

import pytest

from onceflow.decisions.event_time.watermark_propagation import (
    PendingWatermarks,
    SourcePartitionSnapshot,
    SourceWatermarks,
)
from onceflow.decisions.event_time.watermarks import (
    InputWatermark,
    PartitionIdleTimeout,
    Progress,
    WatermarkState,
)
from onceflow.ids import Partition

SIZE_MS, GRACE_MS = 600_000, 2_000
NOW_MS, DAY_MS = 1_800_000_000_000, 86_400_000
PAUSE_MS_MAX = 50 * 60_000
PATIENCE = PartitionIdleTimeout(5_000)
KINDS = ("live", "live restarted", "past", "past restarted", "silent", "never used")
SHAPES = ("one table", "group_by", "joined after group_by")


class Input:
    """A partition, and the worker that owns it."""

    def __init__(self, number, kind, world):
        self.partition, self.kind, self.world = Partition(f"input-{number}", 0), kind, world
        self.at_ms = NOW_MS - (5 * DAY_MS if "past" in kind else 0)
        self.came_ms = 0
        self.log, self.offset, self.clock = [], 0, InputWatermark()

    def receive(self):
        """Let records come as the kind says."""
        silence_ms, chance = self.world.now_ms - self.came_ms, self.world.random.random()
        is_used = self.kind != "never used" and (self.kind != "silent" or not self.log)
        if is_used and (not self.log or chance < 0.3 or silence_ms > PAUSE_MS_MAX):
            self.came_ms = self.world.now_ms
            for _ in range(self.world.random.choice((1, 1, 9))):
                if "past" in self.kind:
                    self.at_ms += self.world.random.choice((0, 900, 70_000, 900_000))
                else:
                    self.at_ms = self.world.wall_ms() - 200
                self.log.append(self.at_ms - self.world.random.randrange(GRACE_MS))

    def restart(self):
        """Go on with what a marker and the note beside the positions have."""
        if "restarted" in self.kind and self.clock.watermark_ms is not None:
            age_ms = self.world.age_ms(self.clock.watermark_ms)
            noted_ms = self.clock.delay_ms if self.clock.ages_ms else None
            self.clock = InputWatermark.from_takeover(self.clock.watermark_ms, age_ms, noted_ms)

    def read(self):
        """Return the records of an epoch, with its progress."""
        most = self.world.random.choice((0, 2, 99))
        read = self.log[self.offset : self.offset + most]
        self.offset += len(read)
        ages_ms = (
            [self.world.age_ms(at_ms) for at_ms in (read[0], max(read))] if read else [None] * 2
        )
        return read, Progress(max(read, default=None), self.offset == len(self.log), *ages_ms)


class Table:
    """Counts windows, and knows which of them are over."""

    def __init__(self, world, inputs):
        self.world, self.inputs = world, inputs
        self.clock = WatermarkState({each.partition: each.clock for each in inputs})
        self.feeds = frozenset(each.partition.topic for each in inputs)
        self.windows, self.told, self.late = Counter(), {}, []

    def advance(self, read, progress):
        reached_ms = self.clock.table_watermarks.get(self.feeds, 0)
        for at_ms in read:
            end_ms = at_ms - at_ms % SIZE_MS + SIZE_MS
            if end_ms + GRACE_MS <= reached_ms:
                self.late.append(at_ms)
            self.windows[end_ms] += 1
        self.clock = self.clock.after_epoch(
            progress, self.world.now_ms, lambda _: PATIENCE, [self.feeds]
        )
        reached_ms = self.clock.table_watermarks.get(self.feeds, 0)
        for end_ms in [each for each in self.windows if each + GRACE_MS <= reached_ms]:
            self.told[end_ms] = self.world.wall_ms()
            del self.windows[end_ms]


class Direct:
    """An agent that reads both topics, or joins them."""

    def __init__(self, world, inputs):
        self.inputs, self.table = inputs, Table(world, inputs)
        self.tables = [self.table]

    def turn(self):
        found = {each: each.read() for each in self.inputs}
        clocks = {each.partition: each.clock for each in self.inputs}
        self.table.clock = WatermarkState(clocks, self.table.clock.table_watermarks)
        self.table.advance(
            [at_ms for read, _ in found.values() for at_ms in read],
            {each.partition: progress for each, (_, progress) in found.items()},
        )
        for each in self.inputs:
            each.clock = self.table.clock.inputs[each.partition]


class Behind:
    """A partition behind a ``group_by`` of some inputs."""

    def __init__(self, world, number, sources):
        self.world, self.sources = world, sources
        self.partition, self.clock = Partition(f"grouped-{number}", 0), InputWatermark()
        self.log, self.marks, self.known = [], PendingWatermarks(), SourceWatermarks.initial()

    def read(self):
        looks = {
            each.partition: SourcePartitionSnapshot(
                each.offset, each.clock.watermark_ms, each.offset == len(each.log)
            )
            for each in self.sources
        }
        self.known = self.known.with_poll_result(
            looks, self.world.now_ms, self.world.age_ms, lambda _: PATIENCE
        )
        self.marks.add(0, self.known)
        read, self.log = self.log, []
        followed = self.marks.progress_at(0)
        age_ms = None if followed.watermark_ms is None else self.world.age_ms(followed.watermark_ms)
        return read, Progress(latest_age_ms=age_ms, upstream=followed)


class Regrouped:
    """Both inputs go through ``group_by``, into one topic or into one each."""

    def __init__(self, world, inputs, *, is_joined):
        self.world, self.inputs = world, inputs
        sources = [[each] for each in inputs] if is_joined else [inputs]
        self.behind = [Behind(world, number, each) for number, each in enumerate(sources)]
        self.direct = Direct(world, self.behind)
        self.tables = self.direct.tables

    def turn(self):
        for each in self.inputs:
            read, progress = each.read()
            each.clock = each.clock.after_epoch(progress, self.world.now_ms, PATIENCE)
            behind = next(at for at in self.behind if each in at.sources)
            behind.log += read
        if self.world.random.random() < 0.7:
            self.direct.turn()


class World:
    def __init__(self, seed, kinds, shape):
        self.random = random.Random(f"{seed} {kinds} {shape}")
        self.now_ms = 0
        self.inputs = [Input(number, kind, self) for number, kind in enumerate(kinds)]
        if shape == "one table":
            self.engine = Direct(self, self.inputs)
        else:
            self.engine = Regrouped(self, self.inputs, is_joined=shape != "group_by")

    def wall_ms(self):
        return NOW_MS + self.now_ms

    def age_ms(self, at_ms):
        return max(0, self.wall_ms() - at_ms)

    def run(self, turns):
        for _ in range(turns):
            for each in self.inputs:
                each.receive()
                if self.random.random() < 0.05:
                    each.restart()
            self.engine.turn()
            self.pass_time(self.random.choice((100, 1_000, 1_000, 7_000, 120_000)))

    def pass_time(self, most_ms):
        """Let time pass, with looks once a second at first."""
        for step_ms in (1_000, 1_000, 5_000, 30_000, most_ms):
            if step_ms <= most_ms:
                self.engine.turn()
                self.now_ms += step_ms


@pytest.mark.parametrize("shape", SHAPES)
def test_a_record_on_time_for_its_own_partition_is_never_late(shape):
    told = 0
    for kinds, seed in product(combinations_with_replacement(KINDS, 2), range(2)):
        world = World(seed, kinds, shape)
        world.run(80)
        assert not world.engine.tables[0].late, (seed, kinds)
        told += len(world.engine.tables[0].told)
    assert told > 100


@pytest.mark.parametrize("shape", SHAPES)
def test_live_data_closes_its_last_windows_without_another_record(shape):
    kinds = ("live", "live restarted", "silent", "never used")
    for used, beside in product(kinds[:3], kinds):
        world = World(1, (used, beside), shape)
        world.run(20)
        table, since_ms = world.engine.tables[0], world.wall_ms()
        while world.wall_ms() < since_ms + SIZE_MS + GRACE_MS + 10_000:
            world.engine.turn()
            world.now_ms += 1_000
        assert table.told
        assert not table.windows, (used, beside)
