"""The scratch store behaves like dicts, wherever its rows are spilled."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from onceflow.operate.state import scratch_store
from onceflow.operate.state.scratch_store import ScratchStore

KEYS = st.sampled_from([b"", b"\0", b"a", b"a\0", b"ab", b"b", b"c", b"d", b"\xff"])
ROWS = st.lists(st.tuples(KEYS, st.none() | st.binary(max_size=2) | st.just(b"x" * 500)))
ACTIONS = st.sampled_from(["update"] * 5 + ["delete", "read", "make_room", "clear"])
LIMITS = st.fixed_dictionaries(
    {
        "_MEMORY_BYTES": st.sampled_from([1, 700, 2000, 10**6]),
        "_BLOCK_BYTES": st.sampled_from([1, 450, 10**6]),
        "_MERGED_SPILLS_MAX": st.sampled_from([2, 3, 64]),
    }
)


def read(rows):
    batches = [*rows.iter_batches()]
    assert all(each.keys for each in batches)
    return [row for each in batches for row in zip(*each, strict=True)]


@given(LIMITS, st.lists(st.tuples(ACTIONS, st.booleans(), ROWS), min_size=8))
def test_each_set_of_rows_equals_a_dict(limits, steps):
    def check(rows, expected):
        assert read(rows) == sorted(each for each in expected.items() if each[1] is not None)

    with pytest.MonkeyPatch.context() as patch, ScratchStore() as scratch:
        for name, value in limits.items():
            patch.setattr(scratch_store, name, value)
        sets = [(scratch.create_rows(), {}) for _ in range(2)]
        for action, which, changes in steps:
            (rows, expected), keys = sets[which], [key for key, _ in changes]
            if action == "update":
                rows.update(keys, [value for _, value in changes])
                expected.update(changes)
            elif action == "delete":
                rows.delete(keys)
                expected.update(dict.fromkeys(keys))
            elif action == "clear":
                rows.clear()
                expected.clear()
            elif action == "make_room":
                scratch.make_room()
            else:
                check(rows, expected)
            assert sum(each.measure_bytes() for each, _ in sets) <= limits["_MEMORY_BYTES"]
        for each in sets:
            check(*each)


@given(LIMITS, st.lists(st.lists(KEYS, max_size=4), max_size=12))
def test_every_duplicate_is_reported_once(limits, batches):
    found, lines = [], []
    with pytest.MonkeyPatch.context() as patch, ScratchStore() as scratch:
        for name, value in limits.items():
            patch.setattr(scratch_store, name, value)
        rows = scratch.create_rows(lambda *each: found.append(each))
        for keys in batches:
            rows.update(keys, [bytes([len(lines) + n]) for n in range(len(keys))])
            lines += keys
        assert rows.count() == len({*lines}) == len(lines) - len(found)
    for key, (earlier,), (later,) in found:
        assert (lines[earlier], lines[later], earlier < later) == (key, key, True)
