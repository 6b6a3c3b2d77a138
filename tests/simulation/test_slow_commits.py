"""If slow commits put a worker behind, its transactions grow until it keeps up."""

from __future__ import annotations

from onceflow.simulation.runner import run_in_subprocesses

SHAPES = "1", "4", "4 repartitioned", "4 sorted repartitioned", "2 sorted merged"
LAG_S_MAX = 6
"""Two transactions of the longest default interval, and their commits."""


def test_a_worker_keeps_up_however_many_agents_read_a_topic():
    lags_s = dict(run_in_subprocesses("simulation.slow_commits:measure_lag_s", SHAPES))
    assert all(each <= LAG_S_MAX for each in lags_s.values()), lags_s
