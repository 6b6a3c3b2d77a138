from __future__ import annotations

import re
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from onceflow.decisions.commit.marker import (
    CLOCK_MS_MAX,
    NO_COMMIT_EPOCH,
    PROBATION_ATTEMPTS,
    Handover,
    Marker,
    MarkerClock,
    claim_attempts,
    commit_attempts,
    noted_attempts,
    parse,
)
from onceflow.errors import DataAtRisk, InvariantViolation
from onceflow.ids import CommitEpoch, Incarnation
from onceflow.limits import MARKER_BYTES_MAX, PARTICIPANTS_MAX

OWNER = Incarnation("7f3c")
MARKERS = st.builds(
    Marker,
    incarnation=st.from_regex(r"\A[A-Za-z0-9_-]{1,64}\Z").map(Incarnation),
    commit_epoch=st.integers(0, 10**18 - 1).map(CommitEpoch),
    with_participants=st.integers(0, 2**63 - 1).map(CommitEpoch),
    released=st.sampled_from(Handover),
    attempts=st.integers(0, 10**9 - 1),
    participants=st.lists(st.from_regex(r"\A[a-z0-9_]{1,16}\Z"), max_size=7).map(tuple),
)


@given(MARKERS)
def test_a_marker_is_read_back_as_it_was_written_within_its_bound(marker):
    text = marker.encode()
    assert parse(text) == marker
    assert len(text.encode()) <= MARKER_BYTES_MAX


def test_the_text_of_a_marker_is_stable_because_other_versions_read_it():
    marker = Marker(OWNER, CommitEpoch(12), CommitEpoch(3), Handover.RELEASED, 2)
    assert marker.encode() == "of1:7f3c:12:3:r:2"
    left = Marker(OWNER, CommitEpoch(12), CommitEpoch(12), Handover.UNFINISHED)
    assert left.encode() == "of1:7f3c:12:12:u:0"
    assert parse("of1:7f3c:12:0:h:0") == Marker(OWNER, CommitEpoch(12), NO_COMMIT_EPOCH)
    with_sinks = Marker(OWNER, CommitEpoch(12), CommitEpoch(3), participants=("db", "files"))
    assert with_sinks.encode() == "of1:7f3c:12:3:h:0:db,files"


READ_BEFORE_CLOCKS = re.compile(
    r"of1:[A-Za-z0-9_-]{1,64}:(?P<commit_epoch>[0-9]{1,19}):[0-9]{1,19}:[hru]:[0-9]{1,9}"
    r"(:[a-z0-9_]{1,16}(,[a-z0-9_]{1,16})*)?"
)
"""What versions without event time take for a marker."""


@given(MARKERS, st.builds(MarkerClock, st.integers(0, CLOCK_MS_MAX), st.booleans()))
def test_a_clock_is_read_back_and_an_older_version_goes_on_with_the_marker(marker, clock):
    timed = replace(marker, clock=clock)
    text = timed.encode()
    found = parse(text)
    assert found == replace(timed, commit_epoch=found.commit_epoch)
    assert found.is_of(marker.incarnation, marker.commit_epoch)
    assert not found.is_of(marker.incarnation, marker.commit_epoch + 1)
    assert not found.is_of("another", marker.commit_epoch)
    assert READ_BEFORE_CLOCKS.fullmatch(text)
    assert len(text) <= MARKER_BYTES_MAX


def test_the_longest_marker_has_room_for_a_clock():
    names = tuple(f"{n:016}" for n in range(PARTICIPANTS_MAX))
    clock = MarkerClock(CLOCK_MS_MAX)
    longest = Marker("x" * 64, 10**17, 10**18, Handover.HELD, 10**8, names, clock)
    assert len(longest.encode()) == MARKER_BYTES_MAX


def test_a_marker_with_a_clock_is_stable_because_other_versions_read_it():
    marker = Marker(OWNER, CommitEpoch(1_500_012), clock=MarkerClock(1_700_000_000_123))
    assert marker.encode() == "of1:7f3c:2700000000123000012:0:h:0"
    due_left = replace(marker, clock=MarkerClock(1_700_000_000_123, has_due_left=True))
    assert due_left.encode() == "of1:7f3c:2700000000123500012:0:h:0"


@pytest.mark.parametrize("clock_ms", [-1, CLOCK_MS_MAX + 1])
def test_a_clock_that_cannot_be_read_back_breaks_inv_marker(clock_ms):
    with pytest.raises(InvariantViolation, match="INV-MARKER"):
        Marker(OWNER, CommitEpoch(1), clock=MarkerClock(clock_ms)).encode()


@pytest.mark.parametrize("metadata", ["", None])
def test_empty_metadata_are_those_of_a_group_that_onceflow_never_wrote(metadata):
    assert parse(metadata) is None


@pytest.mark.parametrize(
    "metadata",
    [
        "of2:7f3c:12:3:r:2",
        "flink",
        "of1",
        "of1:",
        "of1:7f3c:12:3:x:2",
        "of1:7f3c:-1:3:r:2",
        "of1:7f3c:12:3:r",
        "of1:7f3c:12:3:r:2:",
        "of1::12:3:r:2",
        "of1:7f3c:12:3:r:2\n",
        "of1:7f3c:1\u0662:3:r:2",
    ],
)
def test_metadata_that_are_not_understood_are_data_at_risk(metadata):
    with pytest.raises(DataAtRisk, match="resuming could lose or duplicate"):
        parse(metadata)


@given(st.text(max_size=60))
def test_any_other_text_is_refused_or_a_marker_that_encodes_to_it(text):
    try:
        marker = parse(text)
    except DataAtRisk:
        return
    assert marker is None or parse(marker.encode()) == marker


@pytest.mark.parametrize("incarnation", ["", "a:b", "x" * 250, "ü"])
def test_an_incarnation_that_cannot_be_read_back_breaks_inv_marker(incarnation):
    with pytest.raises(InvariantViolation, match="INV-MARKER"):
        Marker(Incarnation(incarnation), CommitEpoch(1)).encode()


def claimed(attempts: int, *, by: str = "next", **fields) -> int:
    """With how many attempts a partition is claimed after its owner's last marker."""
    marker = Marker(OWNER, CommitEpoch(4), attempts=attempts, **fields)
    return claim_attempts(marker, {Incarnation(by)})


def test_an_owner_lost_without_progress_counts_as_an_attempt_up_to_probation():
    counts = [claimed(each) for each in range(5)]
    assert counts == [1, PROBATION_ATTEMPTS, PROBATION_ATTEMPTS, 3, 4]


def test_a_released_partition_keeps_its_count():
    assert claimed(1, released=Handover.RELEASED) == 1
    assert claim_attempts(None, {OWNER}) == 0


def test_an_owner_that_takes_its_partition_back_has_not_died():
    assert [claimed(each, by=OWNER) for each in range(5)] == [0, 1, PROBATION_ATTEMPTS, 2, 3]


def test_progress_clears_the_count_and_a_noted_attempt_is_above_probation():
    assert commit_attempts(3, moved=True, noted=False) == 0
    assert commit_attempts(2, moved=False, noted=False) == 2
    noted = [commit_attempts(each, moved=False, noted=True) for each in (0, 1, 2, 3)]
    assert [noted_attempts(each) for each in noted] == [1, 1, 1, 2]
    assert noted_attempts(commit_attempts(9, moved=True, noted=True)) == 1
