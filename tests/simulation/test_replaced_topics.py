"""Idempotency keys and the warnings of a reset, after topics were replaced or truncated."""

import json

from onceflow.simulation.runner import run_in_subprocesses


def check(**expected):
    results = run_in_subprocesses("simulation.replaced_topics:play", expected)
    assert dict(results) == {
        name: json.loads(json.dumps([each])) for name, each in expected.items()
    }


def test_a_record_keeps_its_idempotency_key_and_shares_it_with_no_other():
    check(
        existing_topics_keep_their_keys=[
            f"payments.ec0794931741-0-{at}-0" for at in (0, 1, 0, 1, 2)
        ],
        two_moves=(12, 12),
        move_from_an_earlier_release=(8, 8),
        move_without_internal_topics=((12, 12), 2),
        move_without_a_trace=(8, 8),
        new_keys_outlast_a_reset_and_an_upgrade=(
            "switched",
            False,
            [f"-0-{at}-0" for at in (0, 0, 1, 2)],
        ),
    )


def test_a_reset_names_the_input_that_cannot_rebuild_a_table():
    check(
        complete_input=[],
        expired_input=([], [("payments", "expired", ["balance"])]),
        recreated_input=[("payments", "recreated", ["balance"])],
        compacted_input=[],  # No record is missing yet.
    )
