"""Watermarks propagate through ``group_by``: for any interleaving of upstream and downstream tasks,
a record that was on time in its own partition is not late downstream.
"""

from __future__ import annotations

import random
from collections import Counter
from itertools import pairwise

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

SEEDS = 100
SIZE_MS, GRACE_MS = 10_000, 3_000
NEVER, SOON = 10**12, 5_000


class Transaction:
    """Whether readers see its records yet. Its markers may be seen before that."""

    def __init__(self):
        self.is_visible = self.is_aborted = False


class Stage:
    """One partition with its reader, who counts windows, or sends on what it reads."""

    def __init__(self, name, number, world):
        self.partition, self.world = Partition(name, number), world
        self.log = []
        self.offset, self.marker_ms = 0, None
        self.task = WatermarkState({self.partition: InputWatermark()})
        self.sources, self.marks, self.targets = [], PendingWatermarks(), []
        self.known = SourceWatermarks.initial()
        self.undecided = None
        self.windows, self.told, self.late = Counter(), Counter(), []

    def look(self, idle_after_ms):
        """As a follower does: first the markers, then the end."""
        looks = {
            each.partition: SourcePartitionSnapshot(
                each.offset, each.marker_ms, is_read=each.is_read()
            )
            for each in self.sources
        }
        for _ in range(self.world.random.choice((0, 1, 6))):
            self.world.act(self)  # anything may happen in between
        now_ms, patience = self.world.now_ms, PartitionIdleTimeout(idle_after_ms)
        self.known = self.known.with_poll_result(looks, now_ms, lambda _: 0, lambda _: patience)
        self.marks.discard_reached_watermarks(self.marker_ms)
        self.marks.add(len(self.log), self.known)

    def is_read(self):
        return not self.sources and self.offset == len(self.log)

    def begin(self, most, idle_after_ms):
        """Process records in a transaction."""
        transaction, position, read = Transaction(), self.offset, []
        while position < len(self.log) and len(read) < most:
            at_ms, written = self.log[position]
            if written is not None and not written.is_visible:
                break
            position += 1
            if written is None or not written.is_aborted:
                read.append(at_ms)
        for at_ms in read:
            for target in self.targets and [self.world.random.choice(self.targets)]:
                target.log.append((at_ms, transaction))
        if self.sources:
            progress = Progress(upstream=self.marks.progress_at(position))
        else:
            progress = Progress(max(read, default=None), position == len(self.log))
        after = self.task.after_epoch(
            {self.partition: progress},
            self.world.now_ms,
            lambda _: PartitionIdleTimeout(idle_after_ms),
            [frozenset({self.partition.topic})],
        )
        self.undecided = transaction, position, read, after

    def decide(self, *, is_committed):
        """End it. What followers see first is the marker."""
        (transaction, position, read, after), self.undecided = self.undecided, None
        transaction.is_aborted = not is_committed
        self.world.unseen.append(transaction)
        if not is_committed:
            return
        before_ms = self.task.watermark_ms or 0
        for at_ms in read:
            end_ms = at_ms - at_ms % SIZE_MS + SIZE_MS
            if self.sources and end_ms + GRACE_MS <= before_ms:
                self.late.append(at_ms)
            self.windows[end_ms] += 1
        self.offset, self.task = position, after
        self.marker_ms = after.inputs[self.partition].watermark_ms
        for end_ms in [
            each for each in self.windows if each + GRACE_MS <= (after.watermark_ms or 0)
        ]:
            assert end_ms not in self.told, "told twice"
            self.told[end_ms] = self.windows.pop(end_ms)


class World:
    """Sources that are read at speeds of their own, and one or two times ``group_by``."""

    def __init__(self, seed):
        self.random = random.Random(seed)
        self.now_ms, self.is_over = 0, False
        self.unseen = []
        self.sent = Counter()
        levels = [
            [Stage(name, number, self) for number in range(self.random.choice((1, 2, 3)))]
            for name in ("orders", "by-shop", "by-town")[: self.random.choice((2, 3))]
        ]
        for before, behind in pairwise(levels):
            for stage in before:
                stage.targets = behind
            for stage in behind:
                stage.sources = before
        self.roots, self.last = levels[0], levels[-1]
        self.stages = [stage for level in levels for stage in level]
        self.times = {stage: self.random.randrange(200_000) for stage in self.roots}

    def act(self, looking=None):
        """Let something happen."""
        if self.is_over:
            return
        stage = self.random.choice(self.stages)
        if stage in self.times and self.random.random() < 0.5:
            self.times[stage] += self.random.choice((0, 500, 9_000))
            at_ms = self.times[stage] - self.random.randrange(GRACE_MS + 1)
            stage.log.append((max(at_ms, 0), None))
            self.sent[max(at_ms, 0) // SIZE_MS * SIZE_MS + SIZE_MS] += 1
        elif stage.undecided is not None:
            stage.decide(is_committed=self.random.random() < 0.9)
        elif self.unseen and self.random.random() < 0.5:
            self.unseen.pop(self.random.randrange(len(self.unseen))).is_visible = True
        elif stage.sources and stage is not looking and self.random.random() < 0.4:
            stage.look(NEVER)
        else:
            stage.begin(self.random.choice((1, 3, 99)), NEVER)
        self.now_ms += self.random.choice((0, 100, 2_000))

    def end(self):
        """Let everything be read, and then much time pass."""
        self.is_over = True
        for _ in range(20):
            for stage in self.stages:
                if stage.undecided is not None:
                    stage.decide(is_committed=True)
                for transaction in self.unseen:
                    transaction.is_visible = True
                if stage.sources:
                    stage.look(SOON)
                stage.begin(99, SOON)
                stage.decide(is_committed=True)
            self.now_ms += 60_000


def test_on_time_records_are_never_late_downstream_and_all_windows_are_emitted():
    followed = 0
    for seed in range(SEEDS):
        world = World(seed)
        for _ in range(world.random.randrange(300)):
            world.act()
        followed += sum(bool(stage.told) for stage in world.last)
        world.end()
        assert not [stage.late for stage in world.last if stage.late], seed
        told = sum((stage.told for stage in world.last), Counter())
        assert told == world.sent, seed
        assert not any(stage.windows for stage in world.last), seed
    assert followed > SEEDS / 10, "hardly a window was closed before the end"
