"""The commands that an error with exit code 4 recommends lead to the right results."""

import pytest

from onceflow.simulation.runner import run_in_subprocesses
from simulation.advice.run import SCENARIOS

REGULAR = (
    "grown_input",
    "late_payments_between_the_runs",
    "stale_producer_hashes_whole_keys",
    "stale_producer_omits_schema_ids",
    "upgrade_with_the_old_default_count",
)
LONG = [
    name
    for name, (run, _) in SCENARIOS.items()
    if run.__module__.endswith(("upgrades", "rescales"))
    or name.startswith(("restore_", "rebuild_with_"))
    if name not in REGULAR
]


@pytest.mark.parametrize(
    "scenarios",
    [sorted(SCENARIOS.keys() - LONG), pytest.param(LONG, marks=pytest.mark.long)],
    ids=["recoveries", "upgrades-and-rescales"],
)
def test_advice_gives_the_right_results(scenarios):
    results = run_in_subprocesses("simulation.advice.run:play", scenarios)
    failed = [f"{name}: {failure}" for name, failure in results if failure]
    assert not failed, "\n".join(failed)
