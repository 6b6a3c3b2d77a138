"""Workers name the cause when a producer's delay changes results, and their remedy works."""

from __future__ import annotations

import json

from onceflow.simulation.runner import run_in_subprocesses

SILENCE = {"late_after_silence": "set idle_after= on orders to"}
EARLY = {"callback_before_record": "lengthen grace="}

EXPECTED = {
    "pause direct": (21, SILENCE),
    "pause direct orders=30": (22, {}),
    "pause group_by": (21, SILENCE),
    "pause group_by orders=30": (22, {}),
    "pause send": (21, {"late_after_silence": "set idle_after= on parsed to"}),
    "pause send parsed=30": (22, {}),
    "first_record group_by": (15, SILENCE),
    "first_record group_by orders=30": (16, {}),
    "hiccup sorted": (10, SILENCE),
    "hiccup sorted orders=30": (11, {}),
    "disorder direct": (21, {}),
    "disorder group_by": (21, {}),
    "slow_payments other_keys payments=30": (2, EARLY),
    "slow_payments other_keys grace=12": (0, {}),
    "slow_payments own_keys": (5, EARLY),
    "slow_payments own_keys grace=12": (0, {}),
    "history send": (0, {}),
    "history send orders=5": (0, {"idle_timeout_missing": "on parsed too"}),
    "history send parsed=5": (0, {"idle_timeout_missing": "on orders too"}),
    "history send orders=600": (0, {}),
    "history send orders=5 parsed=5": (2, {}),
    "restart send orders=5": (0, {"idle_timeout_missing": "on parsed too"}),
    "restart send orders=5 parsed=5": (2, {}),
}
"""The sum of the results of each run, and a part of the action of each warning."""


def test_each_cause_is_named_and_its_remedy_works():
    found = {}
    for name, result in run_in_subprocesses("simulation.delayed_producers:play", EXPECTED):
        (total, actions), parts = json.loads(result), EXPECTED[name][1]
        matched = {event: part for event, part in parts.items() if part in actions.get(event, "")}
        found[name] = total, actions | matched
    assert found == EXPECTED
