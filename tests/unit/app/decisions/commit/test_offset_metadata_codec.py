from __future__ import annotations

import re
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from onceflow.decisions.commit.offset_metadata_codec import (
    NO_COMMIT_EPOCH,
    PROBATION_ATTEMPTS,
    WATERMARK_MS_MAX,
    CommitMarker,
    MarkerWatermark,
    PartitionReleaseState,
    compute_attempt_count_on_commit,
    compute_attempt_count_on_takeover,
    count_single_record_attempts,
    parse_marker,
)
from onceflow.errors import DataAtRisk, InvariantViolation
from onceflow.ids import CommitEpoch, Incarnation
from onceflow.limits import MARKER_BYTES_MAX, PARTICIPANTS_MAX

OWNER = Incarnation("7f3c")
MARKERS = st.builds(
    CommitMarker,
    incarnation=st.from_regex(r"\A[A-Za-z0-9_-]{1,64}\Z").map(Incarnation),
    commit_epoch=st.integers(0, 10**18 - 1).map(CommitEpoch),
    with_participants=st.integers(0, 2**63 - 1).map(CommitEpoch),
    released=st.sampled_from(PartitionReleaseState),
    attempts=st.integers(0, 10**9 - 1),
    participants=st.lists(st.from_regex(r"\A[a-z0-9_]{1,16}\Z"), max_size=7).map(tuple),
)


@given(MARKERS)
def test_a_marker_round_trips_and_stays_within_its_size_limit(marker):
    text = marker.encode()
    assert parse_marker(text) == marker
    assert len(text.encode()) <= MARKER_BYTES_MAX


def test_the_text_of_a_marker_is_stable_because_other_versions_read_it():
    marker = CommitMarker(OWNER, CommitEpoch(12), CommitEpoch(3), PartitionReleaseState.RELEASED, 2)
    assert marker.encode() == "of1:7f3c:12:3:r:2"
    left = CommitMarker(OWNER, CommitEpoch(12), CommitEpoch(12), PartitionReleaseState.UNFINISHED)
    assert left.encode() == "of1:7f3c:12:12:u:0"
    assert parse_marker("of1:7f3c:12:0:h:0") == CommitMarker(
        OWNER, CommitEpoch(12), NO_COMMIT_EPOCH
    )
    with_sinks = CommitMarker(OWNER, CommitEpoch(12), CommitEpoch(3), participants=("db", "files"))
    assert with_sinks.encode() == "of1:7f3c:12:3:h:0:db,files"


READ_BEFORE_CLOCKS = re.compile(
    r"of1:[A-Za-z0-9_-]{1,64}:(?P<commit_epoch>[0-9]{1,19}):[0-9]{1,19}:[hru]:[0-9]{1,9}"
    r"(:[a-z0-9_]{1,16}(,[a-z0-9_]{1,16})*)?"
)
"""What versions without event time take for a marker."""


@given(MARKERS, st.builds(MarkerWatermark, st.integers(0, WATERMARK_MS_MAX), st.booleans()))
def test_a_watermark_round_trips_and_older_versions_still_read_the_marker(marker, clock):
    timed = replace(marker, clock=clock)
    text = timed.encode()
    found = parse_marker(text)
    assert found == replace(timed, commit_epoch=found.commit_epoch)
    assert found.is_written_by(marker.incarnation, marker.commit_epoch)
    assert not found.is_written_by(marker.incarnation, marker.commit_epoch + 1)
    assert not found.is_written_by("another", marker.commit_epoch)
    assert READ_BEFORE_CLOCKS.fullmatch(text)
    assert len(text) <= MARKER_BYTES_MAX


def test_the_longest_marker_has_space_for_a_watermark():
    names = tuple(f"{n:016}" for n in range(PARTICIPANTS_MAX))
    clock = MarkerWatermark(WATERMARK_MS_MAX)
    longest = CommitMarker(
        "x" * 64, 10**17, 10**18, PartitionReleaseState.HELD, 10**8, names, clock
    )
    assert len(longest.encode()) == MARKER_BYTES_MAX


def test_a_marker_with_a_watermark_is_stable_because_other_versions_read_it():
    marker = CommitMarker(OWNER, CommitEpoch(1_500_012), clock=MarkerWatermark(1_700_000_000_123))
    assert marker.encode() == "of1:7f3c:2700000000123000012:0:h:0"
    due_left = replace(marker, clock=MarkerWatermark(1_700_000_000_123, has_due_left=True))
    assert due_left.encode() == "of1:7f3c:2700000000123500012:0:h:0"


@pytest.mark.parametrize("clock_ms", [-1, WATERMARK_MS_MAX + 1])
def test_an_unreadable_watermark_breaks_inv_marker(clock_ms):
    with pytest.raises(InvariantViolation, match="INV-MARKER"):
        CommitMarker(OWNER, CommitEpoch(1), clock=MarkerWatermark(clock_ms)).encode()


@pytest.mark.parametrize("metadata", ["", None])
def test_empty_metadata_means_that_onceflow_never_committed_for_the_group(metadata):
    assert parse_marker(metadata) is None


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
def test_unrecognized_metadata_raises_data_at_risk(metadata):
    with pytest.raises(DataAtRisk, match="resuming could lose or duplicate"):
        parse_marker(metadata)


@given(st.text(max_size=60))
def test_any_other_text_is_rejected_or_round_trips_as_a_marker(text):
    try:
        marker = parse_marker(text)
    except DataAtRisk:
        return
    assert marker is None or parse_marker(marker.encode()) == marker


@pytest.mark.parametrize("incarnation", ["", "a:b", "x" * 250, "ü"])
def test_an_incarnation_that_cannot_be_read_back_breaks_inv_marker(incarnation):
    with pytest.raises(InvariantViolation, match="INV-MARKER"):
        CommitMarker(Incarnation(incarnation), CommitEpoch(1)).encode()


def claimed(attempts: int, *, by: str = "next", **fields) -> int:
    """With how many attempts a partition is claimed after its owner's last marker."""
    marker = CommitMarker(OWNER, CommitEpoch(4), attempts=attempts, **fields)
    return compute_attempt_count_on_takeover(marker, {Incarnation(by)})


def test_an_owner_lost_without_progress_counts_as_an_attempt_up_to_probation():
    counts = [claimed(each) for each in range(5)]
    assert counts == [1, PROBATION_ATTEMPTS, PROBATION_ATTEMPTS, 3, 4]


def test_a_released_partition_keeps_its_attempt_count():
    assert claimed(1, released=PartitionReleaseState.RELEASED) == 1
    assert compute_attempt_count_on_takeover(None, {OWNER}) == 0


def test_an_owner_that_reclaims_its_partition_does_not_count_as_crashed():
    assert [claimed(each, by=OWNER) for each in range(5)] == [0, 1, PROBATION_ATTEMPTS, 2, 3]


def test_progress_clears_the_attempt_count_and_recorded_attempts_exceed_probation():
    assert compute_attempt_count_on_commit(3, moved=True, is_isolating=False) == 0
    assert compute_attempt_count_on_commit(2, moved=False, is_isolating=False) == 2
    noted = [
        compute_attempt_count_on_commit(each, moved=False, is_isolating=True)
        for each in (0, 1, 2, 3)
    ]
    assert [count_single_record_attempts(each) for each in noted] == [1, 1, 1, 2]
    assert (
        count_single_record_attempts(
            compute_attempt_count_on_commit(9, moved=True, is_isolating=True)
        )
        == 1
    )
