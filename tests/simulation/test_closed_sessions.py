"""Each session that a record closes has one result, also across upgrades and rescales."""

from __future__ import annotations

import pytest

from onceflow.simulation.runner import run_in_subprocesses
from simulation.closed_sessions import KEYS
from simulation.failing_closes import EXPECTED

pytestmark = pytest.mark.long


def test_each_record_is_in_one_result():
    names = "carried", "rebuilt", "rescaled", "asking", "interrupted"
    expected = [{key: [[0, 1, 2], [3, 4, 5], [6, 7, 8]] for key in KEYS}, []]
    found = dict(run_in_subprocesses("simulation.closed_sessions:play", names))
    assert found == dict.fromkeys(names, expected)


def test_a_cutover_is_refused_while_the_versions_have_other_sessions_open():
    expected = {
        "other_condition": [{"a": [[0, 1, 2], [3, 4, 5], [6, 7]]}, []],
        "close_added": [{}, []],
        "close_removed": [{"a": [[0, 1, 2]]}, []],
    }
    assert dict(run_in_subprocesses("simulation.closed_sessions:play", [*expected])) == expected


def test_no_result_is_lost_or_repeated_while_the_callback_or_its_sink_fails():
    cases = [f"{sink} down 1" for sink in ("two_phase", "outbox", "function")]
    cases += ["outbox raises 1", "two_phase raises 4", "two_phase rejects 1", "outbox down 4"]
    found = dict(run_in_subprocesses("simulation.failing_closes:run_scenario", cases))
    assert found == {each: [EXPECTED, EXPECTED, []] for each in cases}
