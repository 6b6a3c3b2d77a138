"""Encodes and searches the state history, from which a point-in-time replay is planned.

With ``state_history``, each worker writes a *checkpoint* about every 30 seconds. It holds the
worker's input offsets, changelog offsets and watermarks, and a replay starts at one.

Each transaction also writes a *commit record* with its own *steps*: the offsets and watermarks that
it commits. They determine which records were late and which windows closed. As the record is part
of the transaction, no crash can lose it. Its key is its time, whereas a checkpoint has no key.

A commit record is also valid as a checkpoint without partitions, so a reader that ignores keys
tolerates it. Stored checkpoints may list the steps since the previous one themselves.

What the transaction skipped has no dead letter, so further commit records without steps list it.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import batched, chain
from types import MappingProxyType
from typing import Any, Final, NamedTuple

import orjson

from onceflow.decisions.order.sort_state import SortState
from onceflow.errors import DataAtRisk
from onceflow.ids import Partition, TaskId

type WatermarksByTask = Mapping[TaskId, Mapping[frozenset[str], int]]
"""Table watermarks in ms, as ``{task: {input topics of the table: watermark}}``."""

_VERSION: Final = 1

_SKIPS_PER_RECORD: Final = 2_000
"""So many skips fit into a Kafka record, even with the longest names."""


class ReplayStep(NamedTuple):
    """The offsets and watermarks that a point-in-time replay advances to in one step.

    A step corresponds to one committed transaction. Transactions of different workers may be merged
    into one step.

    Fields:
        at_ms: The time of the commit.
        offsets: The committed offsets that changed in this step.
        reached: The watermarks that advanced in this step.
        begins: The offsets at which the step began, as far as they are known.
    """

    at_ms: int
    offsets: Mapping[Partition, int]
    reached: WatermarksByTask
    begins: Mapping[Partition, int] = MappingProxyType({})


class Skip(NamedTuple):
    """A record, a callback's row, or a call of a callback that the error policy has skipped.

    Fields:
        source: The topic of a record or row, or the table of a call.
        digest: The hash of its key and value.
        agents: The agents that failed on it. A call has none, and no other field.
    """

    source: str
    digest: str
    agents: Sequence[str] = ()
    number: int = 0
    offset: int = 0
    timestamp_ms: int = 0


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
        steps: The transactions since the worker's previous checkpoint. They are read, but never
            written, because commit records hold them.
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


def encode_checkpoint(checkpoint: ReplayCheckpoint, **commit: object) -> bytes:
    """Encode a checkpoint as a record value. ``commit`` has the fields of a commit record."""
    document: dict[str, object] = {
        "version": _VERSION,
        "at_ms": checkpoint.at_ms,
        "program": checkpoint.program,
        "topics": checkpoint.topics,
        "offsets": [[*partition, offset] for partition, offset in checkpoint.offsets.items()],
        "tables": [[*partition, offset] for partition, offset in checkpoint.tables.items()],
        "reached": _encode_watermarks(checkpoint.reached),
        "steps": [],
    }
    if checkpoint.sorts:
        document["sorts"] = [[*at, state.encode()] for (at, _), state in checkpoint.sorts.items()]
    return zlib.compress(orjson.dumps(document | commit), 1)


def encode_commit_record(commit: ReplayCheckpoint) -> tuple[bytes, bytes]:
    """Return the key and value for the ``steps`` and ``sorts`` of one transaction."""
    steps = [
        [
            [[*each, step.begins[each], offset] for each, offset in step.offsets.items()],
            _encode_watermarks(step.reached),
        ]
        for step in commit.steps
    ]
    return b"%d" % commit.at_ms, encode_checkpoint(commit, commit=steps)


def iter_skip_records(
    commit: ReplayCheckpoint, skips: Iterable[Skip]
) -> Iterator[tuple[bytes, bytes]]:
    """Yield the keys and values that list what the transaction of ``commit`` has skipped."""
    for batch in batched(map(tuple, skips), _SKIPS_PER_RECORD, strict=False):
        yield b"%d" % commit.at_ms, encode_checkpoint(commit, commit=[], skips=batch)


def decode_skips(value: bytes) -> list[Skip]:
    return [Skip(*each) for each in _decode_document(value).get("skips", ())]


def decode_commit_record(
    value: bytes,
) -> tuple[list[ReplayStep], dict[tuple[Partition, int], SortState]]:
    """Return the steps and the sort states of one transaction."""
    document = _decode_document(value)
    steps = [
        ReplayStep(
            document["at_ms"],
            {Partition(topic, number): offset for topic, number, _, offset in offsets},
            _decode_watermarks(reached),
            {Partition(topic, number): begin for topic, number, begin, _ in offsets},
        )
        for offsets, reached in document["commit"]
    ]
    return steps, _decode_sorts(document)


def _encode_watermarks(reached: WatermarksByTask) -> list[Any]:
    return [
        [*task, [[sorted(feeds), at_ms] for feeds, at_ms in each.items()]]
        for task, each in reached.items()
    ]


def _decode_watermarks(rows: Iterable[Any]) -> WatermarksByTask:
    return {
        TaskId(count, number): {frozenset(feeds): watermark_ms for feeds, watermark_ms in each}
        for count, number, each in rows
    }


def _decode_sorts(document: Any) -> dict[tuple[Partition, int], SortState]:
    return {
        (Partition(topic, number), state.position): state
        for topic, number, text in document.get("sorts", ())
        for state in [SortState.decode(text)]
    }


def _decode_document(value: bytes) -> Any:
    document = orjson.loads(zlib.decompress(value))
    if document["version"] != _VERSION:
        raise DataAtRisk(
            "This application's state history was written by a later version of onceflow. Nothing "
            "was changed. Upgrade onceflow to that version or a newer one."
        )
    return document


def decode_checkpoint(value: bytes) -> ReplayCheckpoint:
    """Decode a replay checkpoint from the value of a Kafka record.

    Raises:
        DataAtRisk: A later version of onceflow wrote the checkpoint.
    """
    document = _decode_document(value)
    offsets = _decode_offsets(document["offsets"])
    partitions, at_ms = [*offsets], document["at_ms"]
    now = _decode_watermarks(document["reached"])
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
        _decode_sorts(document),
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
        times_ms: The time of the checkpoint of each input partition and each task.
    """

    at_ms: int
    offsets: Mapping[Partition, int]
    tables: Mapping[Partition, int]
    reached: WatermarksByTask
    times_ms: Mapping[Partition | TaskId, int]


def find_replay_start(
    checkpoints: Iterable[ReplayCheckpoint], timestamp_ms: int
) -> ReplayStartPosition:
    """Return the offsets and watermarks at which to start a replay from ``timestamp_ms``.

    Each partition starts at its last checkpoint at or before that time. Workers write a
    checkpoint about every 30 s, so the replay may begin that much earlier than requested.
    """
    offsets, tables = dict[Partition, int](), dict[Partition, int]()
    reached: dict[TaskId, Mapping[frozenset[str], int]] = {}
    times_ms = dict[Partition | TaskId, int]()
    for checkpoint in sorted(checkpoints, key=_time_sort_key):
        if checkpoint.at_ms <= timestamp_ms:
            times_ms |= dict.fromkeys((*checkpoint.offsets, *checkpoint.reached), checkpoint.at_ms)
            offsets.update(checkpoint.offsets)
            tables.update(checkpoint.tables)
            reached.update(checkpoint.reached)
    oldest_ms = min((times_ms[each] for each in offsets), default=timestamp_ms)
    return ReplayStartPosition(oldest_ms, offsets, tables, reached, times_ms)


def _time_sort_key(checkpoint: ReplayCheckpoint) -> int:
    return checkpoint.at_ms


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
