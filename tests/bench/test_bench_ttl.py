"""The TTL benchmark detects a wrong final state, growth, and a missed throughput goal."""

from __future__ import annotations

import pytest

from bench import ttl
from bench.bench_ttl import Result, judge

PARTITIONS = [[0, 2, 4, 6], [1, 3, 5, 7]]
LEVEL = [50.0, 90, 100, 70, 100, 80, 110, 70, 100, 90]
GROWING = [10.0 * tenth for tenth in range(1, 11)]


def live_numbers(state):
    return [number for number, each in enumerate(state) if each]


def test_entries_expire_by_the_last_committed_record_of_their_partition():
    assert live_numbers(ttl.expected_state(PARTITIONS, {0: 4, 1: 2}, 4)) == [1, 3, 4, 6]
    assert live_numbers(ttl.expected_state(PARTITIONS, {0: 3, 1: 0}, None)) == [0, 2, 4]


@pytest.mark.parametrize(
    ("records", "wrong"),
    [
        ([(0, b"1"), (1, b"1\t \r\n"), (0, None)], 0),
        ([(0, b"1"), (1, b"1")], 1),
        ([(0, b"1"), (0, None)], 1),
        ([(1, b"2")], 1),
    ],
    ids=["right", "not deleted", "missing", "counted twice"],
)
def test_the_changelog_must_leave_exactly_the_live_ids(records, wrong):
    chunk = [b'"%s"' % ttl.make_id(number) for number, _ in records], [row for _, row in records]
    found = ttl.ONCEFLOW_FORMAT.replay([chunk], 2)
    assert ttl.count_wrong(ttl.expected_state([[0, 1]], {0: 2}, 1), found) == wrong


def test_an_unknown_changelog_key_is_an_error():
    with pytest.raises(ValueError, match="unknown key"):
        ttl.QUIX_FORMAT.replay([([ttl.make_id(2) + b'|"n"'], [None])], 2)


def test_each_tenth_keeps_its_peak():
    result = Result("ttl", 0.0)
    for sample in [(0, 5, 9), (0, 7, 3), (2, 6, 4)]:
        result.add_sample(*sample)
    assert (result.rss_mb, result.disk_mb) == ([7, 6, 6], [9, 4, 4])


@pytest.mark.parametrize(
    ("ids", "rate", "disk_mb", "expected"),
    [
        (20_000_000, 70, LEVEL, [True, True, True]),
        (20_000_000, 69, GROWING, [False, True, False]),
        (300_000, 70, GROWING, [True, None, None]),
    ],
)
def test_throughput_and_growth_are_judged(ids, rate, disk_mb, expected):
    results = {
        "plain": Result("plain", 0.0, ids, per_cpu_s=100),
        "ttl": Result("ttl", 0.0, ids, per_cpu_s=rate, rss_mb=LEVEL, disk_mb=disk_mb),
    }
    assert [holds for _, holds in judge(results, ids, ids // 20)] == [True, True, *expected]
