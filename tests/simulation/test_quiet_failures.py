"""The pause after an abort grows with the lost work, and not with the wait for input."""

from onceflow.simulation.runner import run_in_subprocesses


def test_a_quiet_worker_soon_continues_after_a_failed_record():
    delays_s = dict(run_in_subprocesses("simulation.quiet_failures:play", ["retry", "dead_letter"]))
    assert all(max(each) < 1 for each in delays_s.values()), delays_s
