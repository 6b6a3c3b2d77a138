"""Idempotency keys differ between agents and applications, and a call keeps its key.

The triples count the calls, their keys, and the distinct keys.
"""

import json

from onceflow.simulation.runner import run_in_subprocesses


def check(module="key_scopes", **expected):
    results = run_in_subprocesses(f"simulation.{module}:play", expected)
    assert dict(results) == {
        name: json.loads(json.dumps([each])) for name, each in expected.items()
    }


def test_agents_have_their_own_keys_and_keep_them_under_new_names():
    check(
        two_agents_and_two_applications=(3, 3, 3),
        renames=(8, 8, 8),
        renames_with_keys_per_agent=((8, 8, 8), ["payments-0-3-0-a.y"]),
        rename_of_an_agent_that_closes_sessions=(2, 2, 2),
        ambiguous_rename=(True, (2, 2, 2), (8, 8, 8)),
    )


def test_shared_keys_outlast_resets_and_new_versions():
    check(
        later_version=((3, 3, 3), [False, True, True]),
        reset_before_the_first_start=((4, 4, 3)),
        blue_green=("switched", (4, 4, 4)),
    )


def test_the_switch_depends_on_what_members_store_and_not_on_client_ids():
    check(
        replaced_members=True,
        replaced_members_without_ids=True,
        replaced_members_with_ids=True,
        member_of_unknown_release=((False, False), ["the workers old"], True),
    )


def test_callbacks_keep_their_keys_under_another_application_id():
    first = ["shop-holds-changelog", "shop-sums-changelog"]
    own = ["shop-v2-holds-changelog", "shop-v2-sums-changelog"]
    check(
        "continued_keys",
        restores=(first, 2, False),
        later_versions=(first, 2),
        blue_green=first,
        copy=(first, 2),
        version_that_has_run=(own, True),
        rollback=own,
    )


def test_a_renamed_agent_in_key_order_repeats_no_call_silently():
    check(
        "continued_keys",
        rename_after_a_kill=(True, 1),
        rolling_rename_with_a_kill=(True, 1),
        restore_after_a_rename=True,
    )
