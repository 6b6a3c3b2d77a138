"""Idempotency keys differ between agents and applications, and a call keeps its key.

The triples count the calls, their keys, and the distinct keys.
"""

import json

from onceflow.simulation.runner import run_in_subprocesses


def check(**expected):
    results = run_in_subprocesses("simulation.key_scopes:play", expected)
    assert dict(results) == {
        name: json.loads(json.dumps([each])) for name, each in expected.items()
    }


def test_agents_have_their_own_keys_and_keep_them_under_new_names():
    check(
        two_agents_and_two_applications=(3, 3, 3),
        renames=(8, 8, 8),
        renames_with_keys_per_agent=((8, 8, 8), ["payments-0-3-0-a.y"]),
        ambiguous_rename=(True, (2, 2, 2), (8, 8, 8)),
    )


def test_shared_keys_outlast_resets_and_new_versions():
    check(
        later_version=((3, 3, 3), [False, True, True]),
        reset_before_the_first_start=((4, 4, 3)),
        blue_green=("switched", (4, 4, 4)),
    )
