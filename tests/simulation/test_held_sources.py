"""A partition keeps its order in a sorted topic, although its watermark waits for new topics."""

from __future__ import annotations

import pytest

from onceflow.simulation.runner import run_in_subprocesses
from simulation.held_sources import ROUNDS


@pytest.mark.parametrize("route", ["forward", "window"])
@pytest.mark.parametrize("stop", ["kill", "shut_down"])
def test_older_record_after_a_restart_overtakes_nothing(stop, route):
    [(_, numbers)] = run_in_subprocesses("simulation.held_sources:play", [f"{stop} {route}"])
    assert numbers == [*range(2 * ROUNDS)]
