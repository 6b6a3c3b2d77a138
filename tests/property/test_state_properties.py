"""Properties of local state: key order, round trips, and stores against a model."""

from __future__ import annotations

import math
import shutil
import tempfile
from pathlib import Path

import orjson
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
)

from harness.sampling import examples
from harness.state.task_stores import open_store
from onceflow.errors import DeserializationError
from onceflow.state.rocksdb_database import StoreMemoryBudget
from onceflow.state.task_store import TableChanges
from onceflow.state.window_key_codec import (
    build_window_store_key,
    decode_sortable_seconds,
    encode_sortable_seconds,
    from_changelog_key,
    split_window_key,
    to_changelog_key,
)

BOUNDS = st.floats(allow_nan=False, allow_infinity=False)
JSON = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**53), 2**53) | BOUNDS | st.text(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(), inner, max_size=3),
    max_leaves=5,
)
# Keys over a small alphabet, so that writes, deletes and ranges meet.
KEYS = st.binary(max_size=3).map(lambda key: bytes(byte % 3 for byte in key))
VALUES = st.none() | st.binary(max_size=4)
RANGES = st.tuples(KEYS, KEYS).map(sorted)


@given(BOUNDS, BOUNDS)
def test_encoded_seconds_sort_as_numbers_and_round_trip(one, other):
    assert decode_sortable_seconds(encode_sortable_seconds(one)) == one
    assert math.copysign(1, decode_sortable_seconds(encode_sortable_seconds(one))) == math.copysign(
        1, one
    )
    if one != other:
        assert (encode_sortable_seconds(one) < encode_sortable_seconds(other)) == (one < other)


@given(st.tuples(BOUNDS, BOUNDS, st.text()), st.tuples(BOUNDS, BOUNDS, st.text()))
def test_window_keys_sort_as_start_end_and_inner_bytes(one, other):
    # JSON text as inner key; adding zero makes -0.0 and 0.0 one number, as tuples see them.
    (one, other) = (
        (start + 0.0, end + 0.0, orjson.dumps(inner)) for start, end, inner in (one, other)
    )
    keys = [build_window_store_key(inner, start, end) for start, end, inner in (one, other)]
    assert (keys[0] < keys[1]) == (one < other)
    assert split_window_key(keys[0]) == (one[2], one[0], one[1])


@given(JSON, BOUNDS, BOUNDS)
def test_windowed_changelog_keys_round_trip(key, start, end):
    changelog_key = orjson.dumps([key, [start, end]])
    store_key = from_changelog_key(changelog_key)
    assert store_key == build_window_store_key(orjson.dumps(key), start, end)
    assert to_changelog_key(store_key) == changelog_key


@given(st.binary() | st.binary().map(lambda key: b"[" + key + b",[1.0,2.0]]"))
def test_any_bytes_round_trip_or_are_rejected(key):
    try:
        store_key = from_changelog_key(key)
    except DeserializationError:
        return
    assert to_changelog_key(store_key) == key


class StoreModel(RuleBasedStateMachine):
    """A store against two dictionaries: what is committed, and what the next epoch will be."""

    def __init__(self):
        super().__init__()
        self.root = Path(tempfile.mkdtemp(prefix="onceflow-store-"))
        self.budget = StoreMemoryBudget(16 * 1024 * 1024)
        self.writes: dict[bytes, bytes | None] = {}
        self.deleted_ranges: list[tuple[bytes, bytes]] = []
        self.committed: dict[bytes, bytes] = {}
        self.seen: dict[bytes, bytes] = {}
        self.position = 0
        self.clock_ms = 1_000

    @initialize()
    def open(self):
        self.store = open_store(self.root / "store", budget=self.budget, now_ms=self.clock_ms)
        assert self.store.rebuild_reasons == {}

    @rule(key=KEYS, value=VALUES)
    def write(self, key, value):
        self.writes[key] = value
        self.seen.pop(key, None)
        if value is not None:
            self.seen[key] = value

    @rule(bounds=RANGES)
    def delete_range(self, bounds):
        start, stop = bounds
        # Ranges are deleted before rows are written, so that what was written there has to go.
        self.writes = {key: row for key, row in self.writes.items() if not start <= key < stop}
        self.deleted_ranges.append(bounds)
        self.seen = {key: row for key, row in self.seen.items() if not start <= key < stop}

    @rule(moves=st.integers(0, 3), waits_ms=st.sampled_from([1, 6_000]))
    def commit(self, moves, waits_ms):
        self.position += moves
        self.clock_ms += waits_ms
        changes = TableChanges(self.writes.items(), self.deleted_ranges, self.position)
        self.store.apply({"counts": changes}, now_ms=self.clock_ms)
        self.committed = self.seen
        self.abort()

    @rule()
    def abort(self):
        self.writes, self.deleted_ranges = {}, []
        self.seen = dict(self.committed)

    @rule()
    def reopen(self):
        self.abort()
        self.store.close()
        self.open()
        assert (self.store.changelog_position("counts") or 0) == self.position

    @precondition(lambda self: self.position > 0)
    @rule()
    def clear_the_table(self):
        self.abort()
        self.store.clear_table("counts")
        self.position = 0
        self.committed = {}
        self.seen = {}

    @rule(keys=st.lists(KEYS, max_size=5), bounds=st.tuples(st.none() | KEYS, st.none() | KEYS))
    def read(self, keys, bounds):
        start, stop = bounds
        inside = sorted(
            (key, value)
            for key, value in self.committed.items()
            if (start is None or start <= key) and (stop is None or key < stop)
        )
        assert list(self.store.scan("counts", start, stop)) == inside
        assert list(self.store.scan_keys("counts", start, stop)) == [key for key, _ in inside]
        assert self.store.get_many("counts", keys) == [self.committed.get(key) for key in keys]

    @invariant()
    def the_store_holds_committed_rows_only(self):
        if hasattr(self, "store"):
            assert dict(self.store.scan("counts")) == self.committed
            assert self.store.first_key("counts") == min(self.committed, default=None)
            assert self.store.last_key("counts") == max(self.committed, default=None)

    def teardown(self):
        if hasattr(self, "store"):
            self.store.close()
        shutil.rmtree(self.root)


TestStoreModel = StoreModel.TestCase
TestStoreModel.settings = settings(max_examples=examples(40), stateful_step_count=30, deadline=None)
