"""A record that is sent with ``delivery="at_least_once"`` arrives, whenever its worker dies."""

import pytest

from onceflow.simulation.runner import run_in_subprocesses


@pytest.mark.parametrize("origin", ["agent", "timer", "ahead"])
@pytest.mark.parametrize("seeds", [4, pytest.param(40, marks=pytest.mark.long)])
def test_no_record_is_lost_although_nobody_awaits_its_delivery(origin, seeds):
    requests = [(each, origin) for each in range(seeds)]
    for request, found in run_in_subprocesses("simulation.at_least_once:play", requests):
        assert found == {"missing": [], "problems": []}, request
