"""Opening a suspended store gives the same result as closing it first."""

from __future__ import annotations

from contextlib import closing

import pytest

from harness.state.task_stores import IDENTITY, TRUSTED_FOR_MS, open_store
from onceflow.errors import InvariantViolation
from onceflow.state.task_store import RebuildCause, TableChanges

ROWS = [(b"a", b"1"), (b"b", b"2")]
RECREATED = IDENTITY._replace(changelog_topic_ids={"counts": "new", "totals": "id-totals"})


@pytest.fixture
def old(tmp_path):
    with closing(open_store(tmp_path / "4-0")) as store:
        store.apply({"counts": TableChanges(ROWS, (), 2)}, now_ms=1_000)
        yield store


def test_a_reader_of_the_suspended_store_cannot_reach_the_new_one(old):
    scan = old.scan("counts")
    next(scan)
    old.suspend()
    assert [*scan] == []
    with closing(open_store(old.path, suspended=old)) as new:
        assert not old.is_open
        with pytest.raises(InvariantViolation):
            old.get("counts", b"a")
        with pytest.raises(InvariantViolation):
            old.clear_table("counts")
        with pytest.raises(InvariantViolation):
            old.apply({}, now_ms=1_000)
        old.close()
        assert ([*new.scan("counts")], new.changelog_position("counts")) == (ROWS, 2)
    with closing(open_store(old.path)) as reopened:
        assert [*reopened.scan("counts")] == ROWS


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ({"now_ms": 2 * TRUSTED_FOR_MS}, RebuildCause.TOO_OLD),
        ({"identity": RECREATED}, RebuildCause.OTHER_TOPIC),
        ({"identity": IDENTITY._replace(cluster_id="other")}, RebuildCause.OTHER_CLUSTER),
    ],
)
def test_a_suspended_store_is_checked_again(old, options, cause):
    old.suspend()
    with closing(open_store(old.path, suspended=old, **options)) as new:
        assert [each.reason for each in new.rebuild_reasons.values()] == [cause]
        assert [*new.scan("counts")] == []


def test_a_suspended_store_that_has_lost_files_is_rebuilt(old):
    old.suspend()
    (old.path / "CURRENT").unlink()
    with closing(open_store(old.path, suspended=old)) as new:
        assert new.rebuild_reasons["*"].reason is RebuildCause.CORRUPT
