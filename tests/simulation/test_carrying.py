"""An upgrade that carries state completes, or is rejected with its cause, in unusual situations."""

from __future__ import annotations

import re

import pytest

from onceflow.simulation.runner import run_in_subprocesses

EXPECTED = {
    "same_changelog": r"ConfigError.*records to limits, which shop also uses.*",
    "rebuild_after_a_rollback": r"ConfigError.*cannot rebuild balance now.*",
    "unused_table": "switched",
    "table_without_its_input": r".*no worker of shop-v2 can copy table rates, because.*",
    "new_input_from_the_latest_offset": r"\[2\]",
    "timer_that_asks": r"\['shop-v2', 'shop'\]",
    "retention_of_a_new_input": r"\[2, 3\]",
    "retention_of_a_windowed_changelog": r"\[1, 5\] \['sums'\]",
    "bounded_standby": r"\[3\]",
    "changes_while_draining": r"paused for [0-3] s",
    "cancelled_cutover": r"\[\('shop-v2', \[\]\)\] The cutover was cancelled .* try again\.",
    "copy_lag": r"onceflow_upgrade_copy_lag\S+ [1-9]\.0, onceflow_upgrade_copy_lag\S+ 0\.0",
}

REGULAR = ("same_changelog", "retention_of_a_new_input", "cancelled_cutover", "copy_lag")


@pytest.mark.parametrize(
    "scenarios",
    [REGULAR, pytest.param(sorted(EXPECTED.keys() - {*REGULAR}), marks=pytest.mark.long)],
    ids=["regular", "others"],
)
def test_no_state_is_lost_and_no_worker_exits_without_cause(scenarios):
    unexpected = {
        name: result
        for name, result in run_in_subprocesses("simulation.carrying:play", scenarios)
        if not re.fullmatch(EXPECTED[name], str(result), re.DOTALL)
    }
    assert not unexpected
