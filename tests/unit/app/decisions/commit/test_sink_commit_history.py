"""The sink commit history names every lost offset, and reports nothing without a loss."""

from __future__ import annotations

from random import Random

import msgspec
import pytest

from onceflow.decisions.commit.offset_metadata_codec import CommitMarker
from onceflow.decisions.commit.sink_commit_history import (
    CHECKPOINTS_MAX,
    SinkCheckpoint,
    SinkCommitHistory,
    SinkHistory,
    resume_history,
)
from onceflow.ids import BranchId

STORED = msgspec.json.decode(
    '{"scope":"s","as_of":["a",7],"sinks":{"pg":{"start":2,"checkpoints":[[["a",7],10]]}}}',
    type=SinkCommitHistory,
)


@pytest.mark.parametrize("takeovers", [0.0, 0.3, 0.97])
def test_a_thinned_history_covers_any_lost_tail(takeovers):
    rng, history, writes = Random(1), SinkHistory(0), []
    for number in range(150):
        commit = BranchId(f"w{number}", int(rng.random() >= takeovers))
        rows = range(history.end, history.end + commit.commit_epoch * rng.choice((0, 1, 9)))
        history = history.with_checkpoint(SinkCheckpoint(commit, rows.stop))
        writes.append((commit, rows))
        assert len(history.checkpoints) <= CHECKPOINTS_MAX
        for kept in range(len(writes), -1, -3):
            _, named = history.find_lost(dict(writes[:kept]).__contains__)
            assert all(offset in named for _, lost in writes[kept:] for offset in lost)
            assert not named or any(each.commit_epoch for each, _ in writes[kept:])


@pytest.mark.parametrize(
    ("marker", "offset", "scope", "sink", "lost"),
    [
        pytest.param(
            CommitMarker("a", 9, 9, participants=("pg",)), 15, "s", "pg", range(2, 15), id="killed"
        ),
        pytest.param(
            CommitMarker("old", 1), 10, "s", "pg", range(2, 10), id="idle owner without a history"
        ),
        pytest.param(CommitMarker("a", 9), 10, "s", "pg", range(2, 10), id="rescale"),
        pytest.param(
            CommitMarker("a", 9, 9, participants=("pg",)), 15, "s", "new", range(0), id="added sink"
        ),
        pytest.param(None, 10, "s", "pg", range(0), id="reset"),
        pytest.param(CommitMarker("a", 9), 5, "s", "pg", range(0), id="rewind"),
        pytest.param(CommitMarker("a", 9), 10, "mirror", "pg", range(0), id="other cluster"),
    ],
)
def test_what_an_empty_sink_lacks_after_a_takeover(marker, offset, scope, sink, lost):
    history = resume_history(STORED, marker, offset, scope, [sink])
    assert history.sinks[sink].find_lost(lambda _: False)[1] == lost
