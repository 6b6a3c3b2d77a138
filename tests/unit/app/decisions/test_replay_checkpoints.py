"""Notes lead back to a moment, and on from it, epoch by epoch."""

from __future__ import annotations

import zlib

import orjson
import pytest

from onceflow.decisions.replay_checkpoints import (
    Note,
    Step,
    alike,
    decode,
    encode,
    reset_note,
    start_at,
    unrecorded,
    way,
)
from onceflow.errors import DataAtRisk
from onceflow.ids import Partition, TaskId

CLICKS = [Partition("clicks", 0), Partition("clicks", 1)]
TABLE = [Partition("app-totals-changelog", 0), Partition("app-totals-changelog", 1)]
TASKS = [TaskId(2, 0), TaskId(2, 1)]
FEEDS = frozenset({"clicks"})
TOPICS = {"clicks": ("id-1", 2)}


def clocks(**at_ms):
    """Event times of tasks, as ``t0=5``."""
    return {TASKS[int(name[1])]: {FEEDS: each} for name, each in at_ms.items()}


def note(at_ms, offsets, *steps, program="one", topics=TOPICS, **at):
    """A note of a worker with these offsets, by the number of the partition."""
    return Note(
        at_ms,
        program,
        topics,
        {CLICKS[number]: offset for number, offset in offsets.items()},
        {TABLE[number]: offset * 10 for number, offset in offsets.items()},
        clocks(**at),
        steps,
    )


def step(at_ms, offsets, **at):
    """An epoch that has moved these offsets and clocks."""
    return Step(at_ms, {CLICKS[number]: offset for number, offset in offsets.items()}, clocks(**at))


def test_a_note_is_read_as_it_was_written():
    steps = step(70, {0: 3}, t0=60), step(90, {0: 5, 1: 2}, t0=80, t1=70)
    written = note(100, {0: 5, 1: 2}, *steps, t0=80, t1=70)
    assert decode(encode(written)) == written._replace(steps=[*steps])
    new = note(100, {0: 0})._replace(reached={TASKS[0]: {}}, steps=[])
    assert decode(encode(new)) == new


def test_steps_leave_out_what_has_left():
    written = note(100, {0: 5}, step(70, {0: 3, 1: 9}, t0=60, t1=60), t0=60)
    assert decode(encode(written)).steps == [step(70, {0: 3}, t0=60)]


def test_a_note_of_a_later_version_is_refused():
    with pytest.raises(DataAtRisk, match="later version"):
        decode(zlib.compress(orjson.dumps({"version": 2})))


def test_a_replay_starts_at_the_last_note_of_each_partition():
    notes = [note(100, {0: 5}, t0=1), note(130, {0: 8}, t0=2), note(110, {1: 2}, t1=3)]
    start = start_at(notes, 120)
    assert (start.at_ms, start.offsets) == (100, {CLICKS[0]: 5, CLICKS[1]: 2})
    assert start.tables == {TABLE[0]: 50, TABLE[1]: 20}
    assert start.reached == clocks(t0=1, t1=3)


def test_the_way_has_the_epochs_of_then():
    first = note(100, {0: 5}, t0=1)
    steps = step(110, {0: 6}, t0=2), step(120, {0: 8}), step(125, {}, t0=4)
    notes = [first, note(130, {0: 8}, *steps, t0=4)]
    assert [*way(notes, start_at(notes, 100), 1_000)] == [*steps]


def test_the_way_ends_in_time():
    first = note(100, {0: 5}, t0=1)
    notes = [first, note(130, {0: 8}, step(110, {0: 6}), step(120, {0: 8}), t0=1)]
    assert [*way(notes, start_at(notes, 100), 115)] == [step(110, {0: 6})]


def test_epochs_of_several_workers_are_put_together():
    notes = [
        *(note(100, {0: 5}), note(101, {1: 5})),
        note(130, {0: 7}, step(110, {0: 6}), step(120, {0: 7})),
        note(131, {1: 7}, step(111, {1: 6}), step(121, {1: 7})),
    ]
    found = [*way(notes, start_at(notes, 101), 1_000)]
    assert found == [step(111, {0: 6, 1: 6}), step(121, {0: 7, 1: 7})]


def test_a_gap_after_a_kill_is_crossed_in_one_step():
    """The killed worker has noted nothing of its last epochs; the next one begins behind them."""
    notes = [note(100, {0: 5}, t0=1), note(140, {0: 9}, t0=7), note(170, {0: 9}, t0=7)]
    assert [*way(notes, start_at(notes, 100), 1_000)] == [step(140, {0: 9}, t0=7)]


def test_a_period_without_recorded_steps_is_found():
    notes = [note(100, {0: 5}), note(200, {0: 7}, step(150, {0: 7})), note(900, {0: 50})]
    assert unrecorded(notes, 100, 200) is None
    assert unrecorded(notes, 300, 400) == (200, 900)
    assert unrecorded(notes, 901, 950) is None


def test_nothing_leads_across_a_reset():
    notes = [note(100, {0: 50, 1: 7}), note(130, {0: 0}), note(160, {0: 9})]
    assert [each.at_ms for each in alike(notes)] == [130, 160]


@pytest.mark.parametrize(
    "other", [{"program": "two"}, {"topics": {"clicks": ("id-2", 2)}}], ids=["program", "topic"]
)
def test_nothing_leads_across_another_program_or_topic(other):
    notes = [note(100, {0: 5}, **other), note(130, {0: 8}), note(160, {0: 9})]
    assert [each.at_ms for each in alike(notes)] == [130, 160]


def test_nothing_leads_across_a_reset_that_skips_records():
    notes = [note(100, {0: 5}), decode(reset_note(120)), note(130, {0: 80})]
    assert [each.at_ms for each in alike(notes)] == [130]
    assert alike(notes[:2]) == []
