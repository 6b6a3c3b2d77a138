"""The failover benchmark notices wrong results, and measures pauses by partition."""

from __future__ import annotations

import pytest

from bench.failover import Ledger


@pytest.mark.parametrize(
    ("results", "wrong", "is_complete"),
    [
        pytest.param([b"0 1", b"1 2"], 0, True, id="exact"),
        pytest.param([b"1 2"], 0, False, id="missing"),
        pytest.param([b"0 1", b"0 1", b"1 2"], 1, True, id="duplicated"),
        pytest.param([b"0 1", b"1 1"], 1, True, id="stale-entry"),
        pytest.param([b"0 0", b"1 1"], 2, True, id="lost-entry"),
    ],
)
def test_every_event_needs_exactly_one_right_result(results, wrong, is_complete):
    ledger = Ledger(entries=1)
    (key,) = {ledger.create_event()["key"] for _ in range(2)}
    for result in results:
        ledger.record_result(0, key, result, at_s=0)
    assert (ledger.wrong, ledger.has_results_up_to(2)) == (wrong, is_complete)


def test_other_partitions_do_not_hide_a_pause():
    ledger = Ledger(entries=1)
    for at_s, partition in enumerate([0, 1, 1, 1, 0], start=100):
        ledger.record_result(partition, b"", b"0 0", at_s)
    assert ledger.pause_s == 4
