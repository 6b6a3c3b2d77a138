"""A worker never repeats the same failing step forever, and is not ready while it fails."""

from __future__ import annotations

import pytest

from onceflow.simulation.runner import run_in_subprocesses

REGULAR = (
    "slow_two_phase_sink",
    "lost_membership_with_kip_848",
    "idle_consumer_forgets_all_brokers",
    "commits_keep_failing",
    "idle_after_an_abort",
    "deleted_output_topic",
)
OTHERS = (
    "slow_outbox_sink",
    "full_producer_queue",
    "slow_sink_with_take",
    "slow_sink_with_two_agents",
    "slow_sink_with_a_failing_record",
    "slow_sink_with_one_row_per_epoch",
    "lost_classic_membership",
    "deleted_output_topic_fails_the_commit",
)


@pytest.mark.parametrize(
    "scenarios", [REGULAR, pytest.param(OTHERS, marks=pytest.mark.long)], ids=["regular", "others"]
)
def test_workers_make_progress(scenarios):
    results = run_in_subprocesses("simulation.progress:play", scenarios)
    failures = [f"{name}: {failure}" for name, failure in results if failure != ""]
    assert not failures, "\n".join(failures)
