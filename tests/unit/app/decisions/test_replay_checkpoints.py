"""Replay checkpoints locate a point in time, and lead on from it epoch by epoch."""

from __future__ import annotations

import zlib

import orjson
import pytest

from onceflow.decisions.replay_checkpoints import (
    ReplayCheckpoint,
    ReplayStep,
    decode_checkpoint,
    decode_commit_record,
    encode_checkpoint,
    encode_commit_record,
    encode_reset_checkpoint,
    find_replay_start,
    latest_checkpoints_of_table,
    latest_compatible_checkpoints,
    match_recorded_watermarks,
)
from onceflow.decisions.replay_steps import (
    ReplayPeriod,
    find_history_gaps,
    list_recorded_steps,
    plan_replay_steps,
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
    return ReplayCheckpoint(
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
    return ReplayStep(
        at_ms, {CLICKS[number]: offset for number, offset in offsets.items()}, clocks(**at)
    )


def commit(at_ms, begin, end, **at):
    """The step of a commit record, for partition 0."""
    return step(at_ms, {0: end}, **at)._replace(begins={CLICKS[0]: begin})


def plan(notes, from_ms, until_ms, commits=(), end=None, **options):
    period = ReplayPeriod(find_replay_start(notes, from_ms), from_ms, until_ms, end)
    return [*plan_replay_steps(list_recorded_steps(notes, commits), period, **options)]


def find_gaps(notes, from_ms, until_ms, commits=()):
    period = ReplayPeriod(find_replay_start(notes, from_ms), from_ms, until_ms)
    gaps = find_history_gaps(list_recorded_steps(notes, commits), period)
    return [(each.from_ms, each.step.at_ms) for each in gaps]


def test_a_checkpoint_record_round_trips():
    for written in (note(100, {0: 5, 1: 2}, t0=80, t1=70), note(100, {0: 0})):
        assert decode_checkpoint(encode_checkpoint(written)) == written._replace(steps=[])


def test_a_commit_record_round_trips_and_reads_as_an_empty_checkpoint():
    steps = [commit(100, 3, 3, t0=1), commit(100, 3, 5, t0=2)]
    key, value = encode_commit_record(note(100, {}, *steps))
    assert (key, decode_commit_record(value)) == (b"100", (steps, {}))
    assert decode_checkpoint(value) == note(100, {})._replace(steps=[])


def test_the_steps_in_a_checkpoint_of_an_earlier_release_are_read():
    document = orjson.loads(zlib.decompress(encode_checkpoint(note(100, {0: 5}, t0=60))))
    document["steps"] = [[-30, [[0, 3]], [[0, 50]]]]
    found = decode_checkpoint(zlib.compress(orjson.dumps(document)))
    assert found.steps == [step(70, {0: 3}, t0=50)]


def test_a_checkpoint_record_of_a_later_version_is_rejected():
    with pytest.raises(DataAtRisk, match="later version"):
        decode_checkpoint(zlib.compress(orjson.dumps({"version": 2})))


def test_a_replay_starts_at_the_last_checkpoint_of_each_partition():
    notes = [note(100, {0: 5}, t0=1), note(130, {0: 8}, t0=2), note(110, {1: 2}, t1=3)]
    start = find_replay_start(notes, 120)
    assert (start.at_ms, start.offsets) == (100, {CLICKS[0]: 5, CLICKS[1]: 2})
    assert start.tables == {TABLE[0]: 50, TABLE[1]: 20}
    assert start.reached == clocks(t0=1, t1=3)


def test_a_replay_follows_the_original_epochs():
    first = note(100, {0: 5}, t0=1)
    steps = step(110, {0: 6}, t0=2), step(120, {0: 8}), step(125, {}, t0=4)
    notes = [first, note(130, {0: 8}, *steps, t0=4)]
    assert plan(notes, 100, 1_000) == [*steps]


def test_a_replay_stops_at_the_requested_time():
    first = note(100, {0: 5}, t0=1)
    notes = [first, note(130, {0: 8}, step(110, {0: 6}), step(120, {0: 8}), t0=1)]
    assert plan(notes, 100, 115) == [step(110, {0: 6})]


def test_epochs_of_several_workers_are_merged():
    notes = [
        *(note(100, {0: 5}), note(101, {1: 5})),
        note(130, {0: 7}, step(110, {0: 6}), step(120, {0: 7})),
        note(131, {1: 7}, step(111, {1: 6}), step(121, {1: 7})),
    ]
    found = plan(notes, 101, 1_000)
    assert found == [step(111, {0: 6, 1: 6}), step(121, {0: 7, 1: 7})]


def test_a_gap_after_a_kill_is_crossed_in_one_step():
    """The killed worker did not record its last epochs. The next worker begins after them."""
    notes = [note(100, {0: 5}, t0=1), note(140, {0: 9}, t0=7), note(170, {0: 9}, t0=7)]
    assert plan(notes, 100, 1_000) == [step(140, {0: 9}, t0=7)]


@pytest.mark.parametrize("listed", [(), (step(900, {0: 50}),)], ids=["no step", "own commit"])
def test_a_period_that_overlaps_a_gap_includes_all_of_it(listed):
    notes = [note(100, {0: 5}), note(200, {0: 7}, step(150, {0: 7})), note(900, {0: 50}, *listed)]
    assert find_gaps(notes, 100, 200) == find_gaps(notes, 901, 950) == []
    assert find_gaps(notes, 300, 400) == [(200, 900)]
    assert plan(notes, 100, 200) == [step(150, {0: 7})]
    assert plan(notes, 100, 400) == [step(150, {0: 7}), step(400, {0: 50})]
    assert plan(notes, 300, 1_000) == [step(900, {0: 50})]


def test_the_input_of_a_gap_precedes_the_watermarks_of_the_next_owner():
    notes = [note(100, {0: 5}, t0=1)]
    commits = [commit(140, 9, 9, t0=7), commit(140, 9, 12, t0=8), commit(150, 12, 13)]
    assert find_gaps(notes, 100, 200, commits) == [(100, 140)]
    assert plan(notes, 100, 140, commits) == [step(140, {0: 9}, t0=7), step(140, {0: 12}, t0=8)]


def test_commits_after_the_last_checkpoint_are_replayed_but_not_audited():
    notes = [note(100, {0: 5}, t0=1), note(110, {0: 6}, t0=2), note(105, {1: 0}), note(130, {1: 0})]
    commits = [commit(110, 5, 6, t0=2), commit(120, 6, 8, t0=3)]
    wanted = [step(110, {0: 6}, t0=2), step(120, {0: 8}, t0=3)]
    assert plan(notes, 105, 130, commits) == wanted
    assert plan(notes, 105, 130, commits, find_replay_start(notes, 130)) == wanted[:1]


def test_a_commit_before_the_period_is_not_merged_into_it():
    notes = [note(100, {0: 5, 1: 5})]
    commits = [step(110, {0: 6}), step(120, {1: 6})]
    assert plan(notes, 115, 200, commits) == commits


def test_a_commit_without_input_advances_the_wall_clock():
    commits = [step(110, {}), step(120, {0: 6})]
    assert plan([note(100, {0: 5})], 100, 200, commits, follows_wall_clock=True) == commits


def test_a_replay_cannot_cross_a_reset():
    notes = [note(100, {0: 50, 1: 7}), note(130, {0: 0}), note(160, {0: 9})]
    assert [each.at_ms for each in latest_compatible_checkpoints(notes)] == [130, 160]


@pytest.mark.parametrize(
    "other", [{"program": "two"}, {"topics": {"clicks": ("id-2", 2)}}], ids=["program", "topic"]
)
def test_a_replay_cannot_cross_a_change_of_program_or_topic(other):
    notes = [note(100, {0: 5}, **other), note(130, {0: 8}), note(160, {0: 9})]
    assert [each.at_ms for each in latest_compatible_checkpoints(notes)] == [130, 160]


@pytest.mark.parametrize(
    ("earlier", "first_ms"),
    [
        pytest.param({"program": "two"}, 100, id="deployment"),
        pytest.param({"topics": {"clicks": ("id-2", 1), "log": ("id", 2)}}, 100, id="other topic"),
        pytest.param({"topics": {"log": ("id", 1)}}, 130, id="rescale"),
        pytest.param({"program": ""}, 130, id="reset"),
    ],
)
def test_the_history_of_a_table_ends_only_where_its_changelog_changes(earlier, first_ms):
    later = note(130, {0: 8}, topics={"clicks": ("id-3", 2), "log": ("id", 2)})
    notes = [note(100, {0: 5}, **earlier), later]
    assert latest_checkpoints_of_table(notes, "log")[0].at_ms == first_ms


def test_a_replay_cannot_cross_a_reset_that_skips_records():
    notes = [note(100, {0: 5}), decode_checkpoint(encode_reset_checkpoint(120)), note(130, {0: 80})]
    assert [each.at_ms for each in latest_compatible_checkpoints(notes)] == [130]
    assert latest_compatible_checkpoints(notes[:2]) == []


@pytest.mark.parametrize(
    ("recorded", "later", "expected"),
    [
        pytest.param({"a": 3, "b": 2, "cd": 1}, "", 2, id="unchanged"),
        pytest.param({"a": 3, "ab": 2, "cd": 1}, "", 2, id="other topics then"),
        pytest.param({"a": 3, "ab": 2, "cd": 1}, "b", 2, id="history spans the change"),
        pytest.param({"a": 3, "ab": 2, "abcd": 1}, "", 2, id="most similar topics"),
        pytest.param({"a": 3, "bcd": 2, "cd": 1}, "b", None, id="still unknown"),
        pytest.param({"a": 3, "cd": 1}, "", 1, id="new table"),
        pytest.param({}, "", None, id="no watermarks"),
    ],
)
def test_a_table_gets_the_watermark_that_it_had(recorded, later, expected):
    """Each letter is a topic. The table in question reads ``b``."""
    feeds = {*map(frozenset, ("a", "b", "cd", "bcd"))}
    recorded = {frozenset(topics): at_ms for topics, at_ms in recorded.items()}
    found = match_recorded_watermarks(feeds, recorded, {*recorded, frozenset(later)})
    assert found.get(frozenset("b")) == expected
    assert all(found[each] == recorded[each] for each in feeds & recorded.keys())
