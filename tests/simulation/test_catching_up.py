"""However slow commits are, a worker with time to spare works off its backlog and then keeps up."""

from __future__ import annotations

import pytest

from onceflow.simulation.runner import run_in_subprocesses

TARGET = "simulation.catching_up:play"


def play(case):
    [(_, result)] = run_in_subprocesses(TARGET, [case])
    assert result["problems"] == []
    return result


@pytest.mark.parametrize(
    ("case", "delay_s_max"),
    [
        pytest.param({"round_trip_s": 0.05, "periods": 4}, 10, id="50ms"),
        pytest.param({"round_trip_s": 0.2, "periods": 5}, 10, id="200ms"),
        pytest.param({"round_trip_s": 0.5}, 15, id="500ms"),
        pytest.param({"markers_s": 8, "periods": 5}, 15, id="slow-commits"),
        pytest.param({"markers_s": 14, "busy_share": 0.35, "periods": 5}, 25, id="beyond-max"),
        pytest.param({"markers_s": 4, "busy_share": 0.2, "closing_share": 0.25}, 15, id="windows"),
    ],
)
def test_the_delay_falls_and_then_stays_bounded(case, delay_s_max):
    result = play(case)
    for delays_s in result["delays_s"].values():
        assert delays_s[0] > 60
        assert max(delays_s[-2:]) <= delay_s_max, result
    assert result["warnings"] == []


def test_a_worker_that_an_explicit_maximum_interval_keeps_behind_says_so():
    settings = {"commit_interval_max_ms": 100, "strict": True}
    result = play({"markers_s": 4, "periods": 4, "settings": settings})
    assert result["delays_s"]["totals"][-1] > 15
    assert result["warnings"] == ["commits_slow"]


@pytest.mark.parametrize("kind", ["windows", "timers", "ttl"])
def test_entries_close_as_fast_as_they_become_due(kind):
    case = {"kind": kind, "limit": 20}
    [(_, result)] = run_in_subprocesses("simulation.many_due_entries:play", [case])
    assert result["problems"] == []
    assert 0 <= result["delay_s"] <= 10


@pytest.mark.parametrize("kind", ["streams", "tables"])
def test_a_join_does_not_fall_further_and_further_behind(kind):
    [(_, result)] = run_in_subprocesses("simulation.busy_joins:run_scenario", [kind])
    assert result["problems"] == []
    assert 0 <= result["delay_s"] <= 25
