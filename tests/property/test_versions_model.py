"""Versions of a key: an as-of lookup matches a sorted list, or reports that the version has
expired.
"""

from __future__ import annotations

from bisect import bisect_right

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from harness.sampling import examples
from onceflow.decisions.event_time import versioned_values
from onceflow.decisions.event_time.versioned_values import (
    TOMBSTONE_LEVEL,
    HistoryRetention,
    ValueVersion,
    VersionTreeWriter,
    find_version_at,
)
from onceflow.errors import ConfigError
from onceflow.state.versioned_table_codec import (
    build_version_node_key,
    pack_version_row,
    split_version_node_key,
    unpack_version_row,
)


class Key:
    """The rows of one key, as a store has them, and what was given."""

    def __init__(self, history_ms):
        self.history, self.clock_ms = HistoryRetention(history_ms), 0
        self.rows, self.head = {}, None
        self.given = {}
        self.written = 0

    @property
    def kept_from_ms(self):
        return self.clock_ms - self.history.grace_ms

    def _read(self, place):
        row = self.rows.get(build_version_node_key(place, b'"a"'))
        return None if row is None else unpack_version_row(row)

    def _write(self, place, node):
        self.rows[build_version_node_key(place, b'"a"')] = pack_version_row(node)
        self.written += 1

    def add(self, at_ms, row):
        head = None if self.head is None else unpack_version_row(self.head)
        if head is not None:
            head.drop_expired_nodes(self.kept_from_ms + 1)
        changes = VersionTreeWriter(self.history, self.clock_ms, self._read, self._write)
        self.head = pack_version_row(changes.add(head, ValueVersion(at_ms, row)))
        self.given[at_ms] = row

    def pass_time(self, length_ms):
        """Delete what an epoch deletes."""
        self.clock_ms += length_ms
        for key in sorted(self.rows):
            place, _ = split_version_node_key(key)
            if self.history.due_ms(place.end_ms / 1000) <= self.clock_ms:
                del self.rows[key]
                if place.level == TOMBSTONE_LEVEL and self.head is not None:
                    head = unpack_version_row(self.head)
                    if head.is_expired(self.kept_from_ms):
                        self.head = None

    def at(self, at_ms):
        head = None if self.head is None else unpack_version_row(self.head)
        return find_version_at(head, at_ms, self.kept_from_ms, self._read)

    def sorted_at(self, at_ms):
        times = sorted(self.given)
        which = bisect_right(times, at_ms)
        return self.given[times[which - 1]] if which else None


STEPS = st.lists(
    st.tuples(st.integers(0, 60), st.integers(-300, 80), st.none() | st.binary(max_size=9)),
    max_size=80,
)


@settings(max_examples=examples(300), deadline=None)
@given(st.integers(1, 200), st.integers(2, 5), STEPS, st.booleans())
def test_an_as_of_lookup_matches_a_sorted_list(history_ms, entries_max, steps, has_deletions):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(versioned_values, "ENTRIES_MAX", entries_max)
        patch.setattr(versioned_values, "BYTES_MAX", 20)
        key = Key(history_ms)
        for passing_ms, behind_ms, row in steps:
            key.pass_time(passing_ms)
            at_ms = key.clock_ms + behind_ms
            if has_deletions:
                # What is older than the history may bring a deleted key back.
                at_ms = max(at_ms, key.kept_from_ms)
            key.add(at_ms, row if has_deletions or row is not None else b"")
            for look_ms in (at_ms, at_ms - 1, key.clock_ms, key.kept_from_ms, at_ms - 90):
                found = key.at(look_ms)
                if found is None:
                    assert look_ms < key.kept_from_ms
                else:
                    assert found.row == key.sorted_at(look_ms)
        key.pass_time(10_000)
        assert key.rows == {}
        assert (key.head is None) == (key.sorted_at(key.clock_ms) is None)


def test_a_hot_key_touches_few_rows_however_many_versions_it_has():
    key = Key(100_000_000)
    for n in range(20_000):
        key.add(n * 1000, b"%06d" % n)
    before = key.written
    for n in range(20_000, 20_100):
        key.add(n * 1000, b"%06d" % n)
    assert key.written - before < 120
    reads = []
    read, key._read = key._read, lambda place: reads.append(place) or read(place)
    for n in range(0, 20_000, 997):
        assert key.at(n * 1000 + 500).row == b"%06d" % n
    assert len(reads) <= 4 * 21
    assert max(map(len, key.rows.values())) < 2_000
    assert len(key.head) < 2_000


def test_a_large_value_gets_its_own_row():
    key = Key(100_000_000)
    for n in range(100):
        key.add(n * 1000, bytes(1_000_000 if n % 40 == 5 else 1_900))
    assert sum(len(row) > 1_000_000 for row in key.rows.values()) == 3
    assert max(map(len, key.rows.values())) < 1_000_100, "Kafka takes no more than 1,048,588"


def test_a_history_of_zero_length_is_rejected():
    with pytest.raises(ConfigError, match="would retain no versions"):
        HistoryRetention(0)
