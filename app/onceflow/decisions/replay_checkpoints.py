"""What leads back to a moment of an application, and how its records are processed from there on.

With the setting ``keep_past`` each worker notes about every half a minute where it is: its offsets,
how far the changelogs of its tables are, and its event time. A note also has the *steps* since the
last one: which records each commit epoch had, and how far event time was. Late records and closed
windows depend on that.

A kill, or a partition that changes its owner, leaves a gap of at most that time. `way` crosses it
in one step, up to the first note of the next owner.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain
from typing import Any, Final, NamedTuple, TypeAlias

import orjson

from onceflow.errors import DataAtRisk
from onceflow.ids import Partition, TaskId

Reached: TypeAlias = Mapping[TaskId, Mapping[frozenset[str], int]]
"""Event time in ms per task and the topics that feed a table of it."""

_VERSION: Final = 1


class Step(NamedTuple):
    """A committed epoch, or several of different workers.

    Fields:
        at_ms: when it was committed.
        offsets: the committed offsets that it moved.
        reached: the event times that it moved.
    """

    at_ms: int
    offsets: Mapping[Partition, int]
    reached: Reached


class Note(NamedTuple):
    """Where a worker was at a moment.

    Fields:
        at_ms: the time of day.
        program: the same text as in another note if the program is the same.
        topics: id and number of partitions of each topic that the application uses.
        offsets: committed offset of each of its partitions.
        tables: up to which offset each changelog has the rows of that moment.
        reached: its event time.
        steps: all epochs since its last note.
    """

    at_ms: int
    program: str
    topics: Mapping[str, tuple[str, int]]
    offsets: Mapping[Partition, int]
    tables: Mapping[Partition, int]
    reached: Reached
    steps: Sequence[Step] = ()


def encode(note: Note) -> bytes:
    """Return the value of the record that keeps a note."""
    inputs = {partition: index for index, partition in enumerate(note.offsets)}
    clocks = [(task, feeds) for task, each in note.reached.items() for feeds in each]
    places = {clock: index for index, clock in enumerate(clocks)}
    document = {
        "version": _VERSION,
        "at_ms": note.at_ms,
        "program": note.program,
        "topics": note.topics,
        "offsets": [[*partition, offset] for partition, offset in note.offsets.items()],
        "tables": [[*partition, offset] for partition, offset in note.tables.items()],
        "reached": [
            [*task, [[sorted(feeds), at_ms] for feeds, at_ms in each.items()]]
            for task, each in note.reached.items()
        ],
        "steps": [
            [
                step.at_ms - note.at_ms,
                [[inputs[p], at] for p, at in step.offsets.items() if p in inputs],
                [
                    [places[task, feeds], at_ms]
                    for task, each in step.reached.items()
                    for feeds, at_ms in each.items()
                    if (task, feeds) in places
                ],
            ]
            for step in note.steps
        ],
    }
    return zlib.compress(orjson.dumps(document), 1)


def decode(value: bytes) -> Note:
    """Return the note that a record keeps.

    Raises:
        DataAtRisk: a later version of onceflow wrote it.
    """
    document = orjson.loads(zlib.decompress(value))
    if document["version"] != _VERSION:
        raise DataAtRisk(
            "This application's state history was written by a later version of onceflow. Nothing "
            "was changed. Upgrade onceflow to that version or a newer one."
        )
    offsets = _offsets(document["offsets"])
    partitions, at_ms = [*offsets], document["at_ms"]
    now = {
        TaskId(count, number): {frozenset(feeds): clock_ms for feeds, clock_ms in each}
        for count, number, each in document["reached"]
    }
    clocks = [(task, feeds) for task, each in now.items() for feeds in each]

    def reached(moved: Iterable[tuple[int, int]]) -> Reached:
        found: dict[TaskId, dict[frozenset[str], int]] = {}
        for place, clock_ms in moved:
            task, feeds = clocks[place]
            found.setdefault(task, {})[feeds] = clock_ms
        return found

    return Note(
        at_ms,
        document["program"],
        {name: (topic_id, count) for name, (topic_id, count) in document["topics"].items()},
        offsets,
        _offsets(document["tables"]),
        now,
        [
            Step(at_ms + ago_ms, {partitions[i]: at for i, at in moved}, reached(clocks_moved))
            for ago_ms, moved, clocks_moved in document["steps"]
        ],
    )


def _offsets(rows: Iterable[Any]) -> dict[Partition, int]:
    return {Partition(topic, number): offset for topic, number, offset in rows}


class Start(NamedTuple):
    """Where a replay begins: the last note before it of each partition, put together.

    Fields:
        at_ms: time of the oldest of these notes.
    """

    at_ms: int
    offsets: Mapping[Partition, int]
    tables: Mapping[Partition, int]
    reached: Reached


def start_at(notes: Iterable[Note], moment_ms: int) -> Start:
    """Return where an application was at a moment, or up to half a minute before it."""
    offsets, tables = dict[Partition, int](), dict[Partition, int]()
    reached: dict[TaskId, Mapping[frozenset[str], int]] = {}
    noted_ms = dict[Partition, int]()
    for note in sorted(notes, key=_when):
        if note.at_ms <= moment_ms:
            noted_ms.update(dict.fromkeys(note.offsets, note.at_ms))
            offsets.update(note.offsets)
            tables.update(note.tables)
            reached.update(note.reached)
    return Start(min(noted_ms.values(), default=moment_ms), offsets, tables, reached)


def _when(timed: Note | Step) -> int:
    return timed.at_ms


def way(notes: Iterable[Note], start: Start, until_ms: int) -> Iterator[Step]:
    """Yield the steps that lead on from a start, in the order of time.

    A step has all event times of its tasks. Steps of different workers are put together as long as
    no task is in two of them.
    """
    steps = [
        step
        for note in notes
        # The note itself crosses a gap before its first step.
        for step in (*note.steps, Step(note.at_ms, note.offsets, note.reached))
        if step.at_ms <= until_ms
    ]
    offsets, reached = dict(start.offsets), dict(start.reached)
    together, tasks = Step(0, {}, {}), set[int]()
    for step in sorted(steps, key=_when):
        moved = {p: at for p, at in step.offsets.items() if p in offsets and at > offsets[p]}
        clocks = {
            task: {**reached[task], **each}
            for task, each in step.reached.items()
            if task in reached and not each.items() <= reached[task].items()
        }
        if not moved and not clocks:
            continue
        offsets.update(moved)
        reached.update(clocks)
        numbers = {partition.number for partition in moved} | {task.number for task in clocks}
        if tasks & numbers:
            yield together
            together = Step(0, {}, {})
            tasks.clear()
        together = Step(step.at_ms, {**together.offsets, **moved}, {**together.reached, **clocks})
        tasks |= numbers
    if tasks:
        yield together


def reset_note(at_ms: int) -> bytes:
    """Return the value of a note behind which nothing leads back."""
    return encode(Note(at_ms, "", {}, {}, {}, {}))


def alike(notes: Sequence[Note]) -> Sequence[Note]:
    """Return the last notes in a row with the program and topics of the newest one.

    A `reset_note` has no program. An offset that goes back shows an earlier reset, without one.
    """
    found = sorted(notes, key=_when, reverse=True)
    topics, later = dict[str, tuple[str, int]](), dict[Partition, int]()
    for index, note in enumerate(found):
        is_other = any(topics.setdefault(name, at) != at for name, at in note.topics.items())
        is_reset = any(at > later.get(partition, at) for partition, at in note.offsets.items())
        if is_other or is_reset or not note.program or note.program != found[0].program:
            return found[:index][::-1]
        later.update(note.offsets)
    return found[::-1]


def first_reaching(
    notes: Iterable[Note],
    positions_of: Callable[[Note], Mapping[Partition, int]],
    partition: Partition,
    offset: int,
) -> int | None:
    """Return the time of the first note whose position in a partition is at least an offset."""
    times_ms = (note.at_ms for note in notes if positions_of(note).get(partition, -1) >= offset)
    return min(times_ms, default=None)


def unrecorded(notes: Iterable[Note], from_ms: int, until_ms: int) -> tuple[int, int] | None:
    """Return the span of the gaps that overlap a period; None if all of its steps are recorded."""
    last: dict[Partition, Note] = {}
    gaps: list[tuple[int, int]] = []
    for note in sorted(notes, key=_when):
        stepped = {partition for step in note.steps for partition in step.offsets}
        for partition, offset in note.offsets.items():
            before, last[partition] = last.get(partition, note), note
            has_jumped = partition not in stepped and offset > before.offsets[partition]
            if has_jumped and before.at_ms < until_ms and from_ms <= note.at_ms:
                gaps.append((before.at_ms, note.at_ms))
    return (min(gaps)[0], max(end_ms for _, end_ms in gaps)) if gaps else None


def oldest_offsets(notes: Iterable[Note]) -> dict[Partition, int]:
    """Return the smallest noted offset of each partition: what lies behind it is needed."""
    found: dict[Partition, int] = {}
    for partition, offset in chain.from_iterable(note.offsets.items() for note in notes):
        found[partition] = min(offset, found.get(partition, offset))
    return found
