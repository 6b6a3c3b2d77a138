"""Store keys: order, round trips, and what stock Faust writes."""

from __future__ import annotations

import random

import faust
import orjson
import pytest
from faust.serializers.registry import Registry
from faust.windows import HoppingWindow, TumblingWindow

from onceflow.errors import DeserializationError, InvariantViolation
from onceflow.limits import WINDOW_CODES_MAX
from onceflow.state.window_key_codec import (
    build_window_store_key,
    decode_sortable_seconds,
    encode_sortable_seconds,
    encode_window_bounds,
    expired_key_range,
    from_changelog_key,
    from_changelog_keys,
    split_window_key,
    to_changelog_key,
    to_changelog_keys,
)


class Customer(faust.Record, serializer="json"):
    name: str


FAUST_KEYS = ["k", "", 'quo"te,[', "ü\n", 7, 1.5, None, True, ["a", ["b", 1]], Customer(name="z")]


@pytest.mark.parametrize("key", FAUST_KEYS, ids=repr)
@pytest.mark.parametrize("timestamp_s", [0.0, 17.9, 1_700_000_000.123, -61.0])
def test_every_key_that_stock_faust_writes_round_trips(key, timestamp_s):
    windows = [*TumblingWindow(60).ranges(timestamp_s), *HoppingWindow(10, 5).ranges(timestamp_s)]
    for start_s, end_s in windows:
        changelog_key = Registry().dumps_key(None, (key, (start_s, end_s)), serializer="json")
        inner = Registry().dumps_key(None, [key], serializer="json")[1:-1]
        store_key = from_changelog_key(changelog_key)
        assert store_key == build_window_store_key(inner, start_s, end_s)
        assert to_changelog_key(store_key) == changelog_key
        assert split_window_key(store_key) == (inner, start_s, end_s)


def test_windows_sort_by_start_then_end_then_key():
    starts = [-1e300, -60.0, -0.0, 0.0, 5e-324, 59.9, 60.0, 1.7e9, 1e300]
    keys = [
        build_window_store_key(inner, start, end)
        for start in starts
        for end in starts
        for inner in (b"1", b"2")
    ]
    assert keys == sorted(keys)
    assert len(set(keys)) == len(keys)


def test_seconds_keep_the_sign_of_zero():
    assert str(decode_sortable_seconds(encode_sortable_seconds(-0.0))) == "-0.0"
    assert encode_sortable_seconds(-0.0) < encode_sortable_seconds(0.0)


@pytest.mark.parametrize(
    "key",
    [
        b'["k",[0,59.9]]',
        b'["k",[0.00,59.9]]',
        b'["k",[0.0, 59.9]]',
        b'["k",[0.0,59.9]] ',
        b'["k",[1e1,59.9]]',
        b'["k",[-0.0,59.9]]',
        b'["k",[123456789012345678,2.0]]',
    ],
)
def test_a_differently_formatted_window_key_stays_a_distinct_key(key):
    store_key = from_changelog_key(key)
    assert to_changelog_key(store_key) == key
    assert split_window_key(store_key).inner == b'"k"'
    parsed = orjson.loads(key)[1]
    usual = b'["k",' + orjson.dumps([float(bound) for bound in parsed]) + b"]"
    assert (from_changelog_key(usual) == store_key) == (usual == key)


@pytest.mark.parametrize(
    "key",
    [
        b"",
        b"k",
        b'"k"',
        b'["k"]',
        b'["k",[1.0]]',
        b'["k",[1.0,2.0,3.0]]',
        b'["k",[1.0,"2"]]',
        b'["k",[1.0,null]]',
        b'["k",[1.0,1e999]]',
        b'["k",[[1.0,2.0]]]',
        b'"k",[1.0,2.0]]',
        b'["k",[1.0,2.0]',
    ],
)
def test_a_key_that_is_not_windowed_is_rejected_by_name(key):
    with pytest.raises(DeserializationError, match="format of a windowed table"):
        from_changelog_key(key)


def test_a_rejected_key_stays_rejected_after_its_bounds_were_seen():
    from_changelog_key(b'["k",[1.0,2.0]]')
    with pytest.raises(DeserializationError):
        from_changelog_key(b'"k",[1.0,2.0]]')


def test_bulk_key_conversion_matches_single_conversion():
    keys = [b'["k%d",[%d.0,%d.9]]' % (n, n % 3 * 60, n % 3 * 60 + 59) for n in range(100)]
    assert from_changelog_keys(keys) == [from_changelog_key(key) for key in keys]
    assert to_changelog_keys(from_changelog_keys(keys)) == keys


@pytest.mark.parametrize("seed", range(20))
def test_a_column_of_store_keys_converts_like_each_key_alone(seed):
    chance = random.Random(seed)
    times = [0.0, 5e-324, 1e16, 1e300, *(chance.randrange(2 * 10**12) / 1000 for _ in range(20))]
    if seed % 2:
        times += [-each for each in times]
    inners = [b'"k"', b'"],["', b"[[1],[2]]", b"7", b'\x00["k",[0,59.9]]']
    store_keys = [
        build_window_store_key(chance.choice(inners), chance.choice(times), chance.choice(times))
        for _ in range(seed * 5)
    ]
    assert to_changelog_keys(store_keys) == [to_changelog_key(key) for key in store_keys]


def test_more_windows_than_are_remembered_still_round_trip():
    keys = [b'["k",[%d.0,%d.9]]' % (n, n + 59) for n in range(WINDOW_CODES_MAX + 10)]
    assert [*map(to_changelog_key, from_changelog_keys(keys))] == keys
    assert to_changelog_keys(from_changelog_keys(keys)) == keys


def test_expired_range_holds_exactly_the_windows_that_start_before_the_horizon():
    start, stop = expired_key_range("counts", 60.0)
    before = [build_window_store_key(b"1", bound, bound + 59.9) for bound in (-60.0, 0.0, 59.999)]
    after = [build_window_store_key(b"1", bound, bound + 59.9) for bound in (60.0, 120.0)]
    assert all(start <= key < stop for key in before)
    assert not any(start <= key < stop for key in after)


@pytest.mark.parametrize("bound", [float("nan"), float("inf")])
def test_a_window_bound_must_be_finite(bound):
    with pytest.raises(InvariantViolation, match="INV-KEY-1"):
        encode_window_bounds(0.0, bound)
    with pytest.raises(InvariantViolation, match="INV-KEY-1"):
        expired_key_range("counts", bound)
