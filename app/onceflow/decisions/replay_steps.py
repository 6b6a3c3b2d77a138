"""Turns the state history into the steps of a point-in-time replay.

The history has a *gap* where a partition's offset advanced without a recorded commit, as while
``state_history`` was off. Nobody knows when those records were committed, so a period that
overlaps a gap includes all of it, as one step.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from operator import attrgetter
from typing import NamedTuple

from onceflow.decisions.replay_checkpoints import (
    ReplayCheckpoint,
    ReplayStartPosition,
    ReplayStep,
)
from onceflow.ids import Partition


class HistoryGap(NamedTuple):
    """Commits that were not recorded. They came after ``from_ms``, and led to ``step``."""

    from_ms: int
    step: ReplayStep


class ReplayPeriod(NamedTuple):
    """The part of the history to replay.

    Fields:
        start: The checkpoints before ``from_ms``.
        from_ms, until_ms: The times of the first and the last commit whose results are wanted.
        end: If set, each task stops at its checkpoint in here, although later commits are known.
    """

    start: ReplayStartPosition
    from_ms: int
    until_ms: int
    end: ReplayStartPosition | None = None


def list_recorded_steps(
    checkpoints: Iterable[ReplayCheckpoint], commits: Iterable[ReplayStep] = ()
) -> list[ReplayStep]:
    """Return the steps of ``commits`` and ``checkpoints``, and one for each checkpoint, by time."""
    steps = [*commits]
    for checkpoint in checkpoints:
        # If it lists only its own commit, that may have been the first one after a crash.
        if any(each.at_ms < checkpoint.at_ms for each in checkpoint.steps):
            steps += checkpoint.steps
        offsets = checkpoint.offsets
        steps.append(ReplayStep(checkpoint.at_ms, offsets, checkpoint.reached, offsets))
    return sorted(steps, key=attrgetter("at_ms"))


def find_history_gaps(steps: Iterable[ReplayStep], period: ReplayPeriod) -> list[HistoryGap]:
    """Return the gaps between the recorded ``steps`` that overlap a period."""
    offsets = dict(period.start.offsets)
    start_ms = {each: period.start.times_ms[each] for each in offsets}
    known_ms = dict(start_ms)
    gaps: list[HistoryGap] = []
    for step in steps:
        current = [each for each in step.offsets if start_ms.get(each, step.at_ms) < step.at_ms]
        jumps = {p: step.begins[p] for p in current if step.begins.get(p, -1) > offsets[p]}
        if jumps and (from_ms := min(known_ms[each] for each in jumps)) < period.until_ms:
            # The watermarks of a step that also processed records came after those records.
            numbers = {each.number for each in jumps if step.begins == step.offsets}
            reached = {task: each for task, each in step.reached.items() if task.number in numbers}
            gaps.append(HistoryGap(from_ms, ReplayStep(step.at_ms, jumps, reached)))
        offsets |= {each: max(offsets[each], step.offsets[each]) for each in current}
        known_ms |= dict.fromkeys(current, step.at_ms)
    return gaps


def plan_replay_steps(
    steps: Sequence[ReplayStep], period: ReplayPeriod, *, follows_wall_clock: bool = False
) -> Iterator[ReplayStep]:
    """Yield the steps that replay a period, in time order, given the recorded ``steps``.

    Consecutive steps are merged as long as they have no task in common. With
    ``follows_wall_clock``, the time of each commit matters, also that of a commit without input.
    """
    merged = ReplayStep(0, {}, {})
    tasks = set[int]()
    for step in _iter_changes(steps, period):
        numbers = {each.number for each in (*step.offsets, *step.reached)}
        if follows_wall_clock:
            yield step
        elif numbers:
            if tasks & numbers or (tasks and merged.at_ms < period.from_ms <= step.at_ms):
                yield merged
                merged = ReplayStep(0, {}, {})
                tasks.clear()
            merged = ReplayStep(
                step.at_ms, {**merged.offsets, **step.offsets}, {**merged.reached, **step.reached}
            )
            tasks |= numbers
    if tasks:
        yield merged


def _iter_changes(steps: Sequence[ReplayStep], period: ReplayPeriod) -> Iterator[ReplayStep]:
    """Yield what each step of the period changes. A task lists all its watermarks or none."""
    start, _, until_ms, end = period
    crossings = [
        gap.step._replace(at_ms=min(gap.step.at_ms, until_ms))
        for gap in find_history_gaps(steps, period)
    ]
    offsets: dict[Partition, int] = dict(start.offsets)
    reached = dict(start.reached)
    for step in sorted([*crossings, *steps], key=attrgetter("at_ms")):
        if not start.at_ms < step.at_ms <= until_ms:
            continue
        moved = {
            each: at
            for each, at in step.offsets.items()
            if offsets.get(each, at) < at <= (at if end is None else end.offsets[each])
        }
        watermarks = {
            task: {**reached[task], **each}
            for task, each in step.reached.items()
            if task in reached
            and start.times_ms[task] < step.at_ms <= (end.times_ms[task] if end else until_ms)
            and not each.items() <= reached[task].items()
        }
        offsets.update(moved)
        reached.update(watermarks)
        yield ReplayStep(step.at_ms, moved, watermarks)
