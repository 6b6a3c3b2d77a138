"""Which scope an agent gets in a deployment, and which offsets keep shared keys."""

import pytest

from onceflow.decisions.commit.offset_metadata_codec import OffsetBackupRecord
from onceflow.decisions.upgrade.table_manifest import Manifest
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.key_ranges import find_key_ranges, iter_restored_range_records
from onceflow.engine.metadata.key_scopes import assign_scopes
from onceflow.engine.metadata.store import NO_METADATA
from onceflow.engine.metadata.values import KeyRanges
from onceflow.ids import Partition

P = Partition("orders", 0)


def deploy(*programs):
    """Return the last program's scopes. An agent is ``NAME``, or ``NAME@TOPIC``."""
    metadata = NO_METADATA
    for program in programs:
        agents = {e.partition("@")[0]: (e.partition("@")[2] or "orders",) for e in program.split()}
        scopes = assign_scopes(metadata, "shop", agents, {})
        records = [kinds.KEY_SCOPE.encode(*each) for each in scopes.items()]
        records.append(kinds.MANIFEST.encode(None, Manifest(agents=(*agents,))))
        metadata = metadata.with_records(records)
    return " ".join("?" if scopes[e].candidates else scopes[e].agent for e in agents)


@pytest.mark.parametrize(
    ("programs", "expected"),
    [
        (["a", "a b"], "a b"),
        (["a b", "x b", "y b"], "a b"),
        (["m.a m.b", "n.b n.a"], "m.b m.a"),
        (["a b@refunds", "x y@refunds"], "a b"),
        (["a", "x@refunds"], "x"),
        (["a b", "b", "x b"], "x b"),
        (["a", "x", "a x"], "a~ a"),
        (["a", "x", "a x", "x a"], "a a~"),
        (["a b", "x y"], "? ?"),
        (["a b", "x"], "?"),
        (["a", "x y", "x y"], "? ?"),
        (["a", "x y", "a y", "x y"], "a y"),
        (["a b", "x y", "x b", "x y"], "a b"),
    ],
)
def test_an_agent_keeps_its_scope_and_shares_it_with_no_other(programs, expected):
    assert deploy(*programs) == expected


def store(*, has_key_ranges, bounds=None, left_at=None):
    position = OffsetBackupRecord("id", 50, "", is_last=True, has_key_ranges=has_key_ranges)
    return NO_METADATA.with_records(
        [
            kinds.POSITION.encode(P, position),
            kinds.KEY_RANGES.encode(P, bounds and KeyRanges("id", bounds)),
            kinds.KEY_PROGRESS.encode(P, left_at and ("id", left_at)),
        ]
    )


@pytest.mark.parametrize(
    ("metadata", "shared"),
    [
        (store(has_key_ranges=True, left_at=30), []),
        (store(has_key_ranges=False), [0, 19, 20, 29, 30]),
        (store(has_key_ranges=False, left_at=30), [30]),
        (store(has_key_ranges=True, bounds=(0, 20), left_at=30), [0, 19]),
        (store(has_key_ranges=False, bounds=(0, 20), left_at=30), [0, 19, 30]),
        (store(has_key_ranges=False, bounds=(0, 20), left_at=10), [0, 19, 20, 29, 30]),
    ],
)
def test_keys_are_shared_from_where_a_worker_without_ranges_took_over(metadata, shared):
    ranges = find_key_ranges(metadata, P, "id")
    assert [each for each in (0, 19, 20, 29, 30) if ranges.is_shared(each)] == shared
    assert find_key_ranges(metadata, P, "recreated") is None


def test_a_restore_adds_ranges_only_to_a_target_that_has_not_read_the_topic():
    saved = store(has_key_ranges=False)
    expected = kinds.KEY_RANGES.encode(P, KeyRanges("id", (0,)))
    assert [*iter_restored_range_records(saved, NO_METADATA)] == [expected]
    assert not [*iter_restored_range_records(saved, store(has_key_ranges=True, bounds=(0, 20)))]
