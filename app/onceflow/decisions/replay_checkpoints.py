"""Encodes and searches the checkpoints from which a point-in-time replay starts.

With ``state_history``, each worker writes a checkpoint about every 30 seconds. A checkpoint
holds the worker's input offsets, changelog offsets and watermarks. It also lists one *step* for
each transaction since the previous checkpoint. A step holds the offsets and watermarks that the
transaction committed. The steps determine which records were late and which windows closed.

If a worker crashes or hands over a partition, the steps of up to one checkpoint interval are
missing. `plan_replay_steps` fills this gap with a single step that leads to the next owner's first
checkpoint.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import chain
from types import MappingProxyType
from typing import Any, Final, NamedTuple

import orjson

from onceflow.decisions.order.sort_state import SortState
from onceflow.errors import DataAtRisk
from onceflow.ids import Partition, TaskId

type WatermarksByTask = Mapping[TaskId, Mapping[frozenset[str], int]]
"""Table watermarks in ms, as ``{task: {input topics of the table: watermark}}``."""

_VERSION: Final = 1


class ReplayStep(NamedTuple):
    """The offsets and watermarks that a point-in-time replay advances to in one step.

    A step corresponds to one committed transaction. Transactions of different workers may be merged
    into one step.

    Fields:
        at_ms: The time of the commit.
        offsets: The committed offsets that changed in this step.
        reached: The watermarks that advanced in this step.
    """

    at_ms: int
    offsets: Mapping[Partition, int]
    reached: WatermarksByTask


class ReplayCheckpoint(NamedTuple):
    """A worker's offsets and watermarks at one moment, saved for point-in-time replay.

    Fields:
        at_ms: The wall-clock time of the checkpoint.
        program: A fingerprint of the application's code.
        topics: Maps each topic that the application uses to its id and partition count.
        offsets: The committed offset of each of the worker's input partitions.
        tables: Maps each changelog partition to the offset that it had reached. Restoring up to
            these offsets gives the tables as they were at this moment.
        reached: The watermarks of the worker's tables.
        steps: How the offsets and watermarks advanced since the worker's previous checkpoint, with
            one step per transaction.
        sorts: The sort states that belong to these offsets, by partition and offset.
    """

    at_ms: int
    program: str
    topics: Mapping[str, tuple[str, int]]
    offsets: Mapping[Partition, int]
    tables: Mapping[Partition, int]
    reached: WatermarksByTask
    steps: Sequence[ReplayStep] = ()
    sorts: Mapping[tuple[Partition, int], SortState] = MappingProxyType({})


def encode_checkpoint(checkpoint: ReplayCheckpoint) -> bytes:
    """Encode a checkpoint as a record value."""
    inputs = {partition: index for index, partition in enumerate(checkpoint.offsets)}
    watermark_keys = [(task, feeds) for task, each in checkpoint.reached.items() for feeds in each]
    key_indexes = {key: index for index, key in enumerate(watermark_keys)}
    document = {
        "version": _VERSION,
        "at_ms": checkpoint.at_ms,
        "program": checkpoint.program,
        "topics": checkpoint.topics,
        "offsets": [[*partition, offset] for partition, offset in checkpoint.offsets.items()],
        "tables": [[*partition, offset] for partition, offset in checkpoint.tables.items()],
        "reached": [
            [*task, [[sorted(feeds), at_ms] for feeds, at_ms in each.items()]]
            for task, each in checkpoint.reached.items()
        ],
        "steps": [
            [
                step.at_ms - checkpoint.at_ms,
                [[inputs[p], at] for p, at in step.offsets.items() if p in inputs],
                [
                    [key_indexes[task, feeds], at_ms]
                    for task, each in step.reached.items()
                    for feeds, at_ms in each.items()
                    if (task, feeds) in key_indexes
                ],
            ]
            for step in checkpoint.steps
        ],
    }
    sorts = [[*partition, state.encode()] for (partition, _), state in checkpoint.sorts.items()]
    return zlib.compress(orjson.dumps({**document, "sorts": sorts} if sorts else document), 1)


def decode_checkpoint(value: bytes) -> ReplayCheckpoint:
    """Decode a replay checkpoint from the value of a Kafka record.

    Raises:
        DataAtRisk: A later version of onceflow wrote the checkpoint.
    """
    document = orjson.loads(zlib.decompress(value))
    if document["version"] != _VERSION:
        raise DataAtRisk(
            "This application's state history was written by a later version of onceflow. Nothing "
            "was changed. Upgrade onceflow to that version or a newer one."
        )
    offsets = _decode_offsets(document["offsets"])
    partitions, at_ms = [*offsets], document["at_ms"]
    now = {
        TaskId(count, number): {frozenset(feeds): watermark_ms for feeds, watermark_ms in each}
        for count, number, each in document["reached"]
    }
    watermark_keys = [(task, feeds) for task, each in now.items() for feeds in each]

    def decode_watermarks(moved: Iterable[tuple[int, int]]) -> WatermarksByTask:
        found: dict[TaskId, dict[frozenset[str], int]] = {}
        for place, watermark_ms in moved:
            task, feeds = watermark_keys[place]
            found.setdefault(task, {})[feeds] = watermark_ms
        return found

    return ReplayCheckpoint(
        at_ms,
        document["program"],
        {name: (topic_id, count) for name, (topic_id, count) in document["topics"].items()},
        offsets,
        _decode_offsets(document["tables"]),
        now,
        [
            ReplayStep(
                at_ms + ago_ms,
                {partitions[i]: at for i, at in moved},
                decode_watermarks(moved_watermarks),
            )
            for ago_ms, moved, moved_watermarks in document["steps"]
        ],
        {
            (Partition(topic, number), state.position): state
            for topic, number, text in document.get("sorts", ())
            for state in [SortState.decode(text)]
        },
    )


def _decode_offsets(rows: Iterable[Any]) -> dict[Partition, int]:
    return {Partition(topic, number): offset for topic, number, offset in rows}


class ReplayStartPosition(NamedTuple):
    """The offsets and watermarks from which a point-in-time replay starts.

    For each partition, they come from the last checkpoint at or before the requested start
    time. Different partitions may therefore use different checkpoints.

    Fields:
        at_ms: The time of the oldest of these checkpoints.
        offsets: The offset of each input partition.
        tables: The changelog offsets that mark the state of the tables.
        reached: The watermarks of the tables, by task.
    """

    at_ms: int
    offsets: Mapping[Partition, int]
    tables: Mapping[Partition, int]
    reached: WatermarksByTask


def find_replay_start(
    checkpoints: Iterable[ReplayCheckpoint], timestamp_ms: int
) -> ReplayStartPosition:
    """Return the offsets and watermarks at which to start a replay from ``timestamp_ms``.

    Each partition starts at its last checkpoint at or before that time. Workers write a
    checkpoint about every 30 s, so the replay may begin that much earlier than requested.
    """
    offsets, tables = dict[Partition, int](), dict[Partition, int]()
    reached: dict[TaskId, Mapping[frozenset[str], int]] = {}
    recorded_ms = dict[Partition, int]()
    for checkpoint in sorted(checkpoints, key=_time_sort_key):
        if checkpoint.at_ms <= timestamp_ms:
            recorded_ms.update(dict.fromkeys(checkpoint.offsets, checkpoint.at_ms))
            offsets.update(checkpoint.offsets)
            tables.update(checkpoint.tables)
            reached.update(checkpoint.reached)
    return ReplayStartPosition(
        min(recorded_ms.values(), default=timestamp_ms), offsets, tables, reached
    )


def _time_sort_key(timed: ReplayCheckpoint | ReplayStep) -> int:
    return timed.at_ms


def plan_replay_steps(
    checkpoints: Iterable[ReplayCheckpoint], start: ReplayStartPosition, until_ms: int
) -> Iterator[ReplayStep]:
    """Yield the steps of a point-in-time replay from ``start`` to ``until_ms``, in time order.

    Each step holds the offsets and watermarks that the replay advances to next. A task can
    have several watermarks. If one of them advances, the step lists all of them.
    """
    steps = [
        step
        for checkpoint in checkpoints
        # The checkpoint itself crosses a gap before its first step.
        for step in (
            *checkpoint.steps,
            ReplayStep(checkpoint.at_ms, checkpoint.offsets, checkpoint.reached),
        )
        if step.at_ms <= until_ms
    ]
    offsets, reached = dict(start.offsets), dict(start.reached)
    merged, tasks = ReplayStep(0, {}, {}), set[int]()
    for step in sorted(steps, key=_time_sort_key):
        moved = {p: at for p, at in step.offsets.items() if p in offsets and at > offsets[p]}
        watermarks = {
            task: {**reached[task], **each}
            for task, each in step.reached.items()
            if task in reached and not each.items() <= reached[task].items()
        }
        if not moved and not watermarks:
            continue
        offsets.update(moved)
        reached.update(watermarks)
        numbers = {partition.number for partition in moved} | {task.number for task in watermarks}
        # Consecutive steps are merged as long as they have no task in common.
        if tasks & numbers:
            yield merged
            merged = ReplayStep(0, {}, {})
            tasks.clear()
        merged = ReplayStep(
            step.at_ms, {**merged.offsets, **moved}, {**merged.reached, **watermarks}
        )
        tasks |= numbers
    if tasks:
        yield merged


def encode_reset_checkpoint(at_ms: int) -> bytes:
    """Encode a replay checkpoint that marks a reset of the application at ``at_ms``.

    A point-in-time replay cannot start before this checkpoint.
    """
    return encode_checkpoint(ReplayCheckpoint(at_ms, "", {}, {}, {}, {}))


def latest_compatible_checkpoints(
    checkpoints: Sequence[ReplayCheckpoint],
) -> Sequence[ReplayCheckpoint]:
    """Return the newest checkpoints that a replay can use together, oldest first.

    A replay cannot cross a reset of the application, or a change of its code or topics. So only the
    checkpoints after the most recent such event are returned.
    """
    found = sorted(checkpoints, key=_time_sort_key, reverse=True)
    topics, later = dict[str, tuple[str, int]](), dict[Partition, int]()
    for index, checkpoint in enumerate(found):
        is_other = any(topics.setdefault(name, at) != at for name, at in checkpoint.topics.items())
        # A reset shows as an offset that moves backwards, or as a checkpoint with an empty
        # `program` (see `encode_reset_checkpoint`).
        is_reset = any(
            at > later.get(partition, at) for partition, at in checkpoint.offsets.items()
        )
        if is_other or is_reset or not checkpoint.program or checkpoint.program != found[0].program:
            return found[:index][::-1]
        later.update(checkpoint.offsets)
    return found[::-1]


def latest_checkpoints_of_table(
    checkpoints: Sequence[ReplayCheckpoint], changelog: str
) -> Sequence[ReplayCheckpoint]:
    """Return the newest checkpoints through which one table can be read, oldest first.

    Reading runs no agent, so the code and all other topics may have changed in between. The
    returned checkpoints do not mention them.
    """
    return latest_compatible_checkpoints(
        [
            each._replace(
                program=each.program and "any",
                topics={name: at for name, at in each.topics.items() if name == changelog},
                offsets={},
                tables={p: at for p, at in each.tables.items() if p.topic == changelog},
            )
            for each in checkpoints
        ]
    )


def find_time_of_offset(
    checkpoints: Iterable[ReplayCheckpoint],
    positions_of: Callable[[ReplayCheckpoint], Mapping[Partition, int]],
    partition: Partition,
    offset: int,
) -> int | None:
    """Return the time in ms of the first checkpoint at or past ``offset`` in ``partition``.

    Return None if no checkpoint has got that far.

    A checkpoint records both input offsets and changelog offsets. ``positions_of`` takes a
    checkpoint and returns the offsets to compare.
    """
    times_ms = (
        checkpoint.at_ms
        for checkpoint in checkpoints
        if positions_of(checkpoint).get(partition, -1) >= offset
    )
    return min(times_ms, default=None)


def find_checkpoint_gap_range(
    checkpoints: Iterable[ReplayCheckpoint], from_ms: int, until_ms: int
) -> tuple[int, int] | None:
    """Return the time range that covers the gaps in the replay checkpoints, or None.

    A checkpoint normally lists every transaction since the previous checkpoint. If a worker
    crashes, some transactions may never be listed. This leaves a *gap*: a partition's offset is
    higher than in the previous checkpoint, although no listed transaction read that partition.

    Only gaps that overlap the period from ``from_ms`` to ``until_ms`` count. The result runs
    from the start of the first gap to the end of the last gap, in milliseconds.
    """
    last: dict[Partition, ReplayCheckpoint] = {}
    gaps: list[tuple[int, int]] = []
    for checkpoint in sorted(checkpoints, key=_time_sort_key):
        stepped = {partition for step in checkpoint.steps for partition in step.offsets}
        for partition, offset in checkpoint.offsets.items():
            before, last[partition] = last.get(partition, checkpoint), checkpoint
            has_jumped = partition not in stepped and offset > before.offsets[partition]
            if has_jumped and before.at_ms < until_ms and from_ms <= checkpoint.at_ms:
                gaps.append((before.at_ms, checkpoint.at_ms))
    return (min(gaps)[0], max(end_ms for _, end_ms in gaps)) if gaps else None


def match_recorded_watermarks(
    feeds: Collection[frozenset[str]],
    recorded: Mapping[frozenset[str], int],
    ever_recorded: Collection[frozenset[str]],
) -> dict[frozenset[str], int]:
    """Return the watermark of each table of a task at one step of a replay, if it had one.

    Checkpoints identify a table by its input topics. Those may have been others at the time:
    the code has changed, or an edge was not yet known. Such a table gets the watermark of the most
    similar topics.

    Args:
        feeds: The input topics that each table has now.
        recorded: The task's watermarks at this step, by input topics.
        ever_recorded: The input topics that have a watermark anywhere in the history.
    """
    found: dict[frozenset[str], int] = {}
    for topics in feeds:
        related = [each for each in recorded if each & topics]
        if topics in ever_recorded:
            # Its watermark may still have been unknown, so it must not take another table's.
            candidates = [each for each in related if each == topics or each not in feeds]
        else:
            candidates = related or [*recorded]
        if candidates:
            ranked = ((len(each ^ topics) if related else 0, recorded[each]) for each in candidates)
            _, found[topics] = min(ranked)
    return found


def oldest_checkpointed_offsets(checkpoints: Iterable[ReplayCheckpoint]) -> dict[Partition, int]:
    """Return the lowest offset of each partition in any of the checkpoints.

    A point-in-time replay may need every record from that offset on.
    """
    found: dict[Partition, int] = {}
    for checkpoint in checkpoints:
        starts = [(partition, each.start) for (partition, _), each in checkpoint.sorts.items()]
        for partition, offset in chain(checkpoint.offsets.items(), starts):
            found[partition] = min(offset, found.get(partition, offset))
    return found
