"""What workers have observed holds after restarts and upgrades."""

import re

from onceflow.simulation.runner import run_in_subprocesses

EXPECTED = {
    "edge_survives_a_restart": r"\[111\]",
    "edge_is_inherited": r"\('switched', \[111\]\)",
    "declaration_replaces_edges": r"\[11\]",
    "worker_stops_until_the_edge_is_declared": r"\(\[2, 2\], 2, 0\)",
    "removed_writer": r".*table minutes is written by agent deposits.*",
    "renamed_writers": "switched",
    "callback_that_became_hidden": r".*totals is written by the callback of table minutes.*",
    "two_new_applications": r"\(\[1, 1\], 0\)",
    "two_existing_applications": r"\(\[1\], \{2\}\)",
    "stopped_application_has_read_further": r"\(\[1\], \{2\}\)",
    "retired_application_stops_nothing": r"\[1, 2\]",
    "existing_names_are_kept": r"\(\[1, 2, 3\], \['bill-payments-size-repartition'\]\)",
    "last_used_names_are_kept": r"\(\[0, 1, 2, 3\], \['bill-payments-size-repartition'\]\)",
}


def test_edges_and_topic_names_hold_after_restarts_and_upgrades():
    results = run_in_subprocesses("simulation.stored_edges:play", EXPECTED)
    assert not {
        name: found
        for name, found in results
        if not re.fullmatch(EXPECTED[name], str(found), re.DOTALL)
    }
