"""A diagnostic can fail a user's test only if it did so in 0.3.0, or has seen a wrong result."""

from __future__ import annotations

import ast
from collections import Counter

from codebase.sources import dotted, nodes, production
from onceflow.observe.diagnostics import (
    ADVICE,
    DIAGNOSTICS,
    NEVER_ERRORS,
    RELEASED_SUSPICIONS,
    WRONG_RESULTS,
)

OBSERVED = {"late_records_dropped", "field_dropped", "records_left_behind", "update_lost"}
"""Add a name only if no correct result can cause it."""

PLACES_IN_0_3_0 = {
    "agent_replaced": 1,
    "callback_never_called": 1,
    "web_server_exposed": 1,
    "edge_observed_late": 2,
    "subscribed_late": 1,
    "repartition_topic_shared": 1,
    "value_not_assigned": 1,
    "entry_used_as_value": 1,
    "overlapping_windows_assigned": 1,
    "closed_window_read": 1,
    "window_written_for_batch": 1,
    "lookup_without_wait": 1,
    "table_key_split": 1,
    "table_key_elsewhere": 1,
    "table_rows_elsewhere": 1,
    "record_key_elsewhere": 1,
    "global_table_conflict": 1,
    "key_format_mismatch": 2,
    "state_abandoned": 1,
    "state_reinterpreted": 1,
    "field_renamed": 1,
    "field_removed": 1,
    "table_keys_changed": 1,
}
"""How many places in the source reported each suspicion. This table never grows."""


def test_all_other_diagnostics_are_advice():
    assert (OBSERVED, PLACES_IN_0_3_0.keys()) == (WRONG_RESULTS, RELEASED_SUSPICIONS)
    assert {*DIAGNOSTICS} - OBSERVED - PLACES_IN_0_3_0.keys() == ADVICE
    assert ADVICE <= NEVER_ERRORS


def test_a_suspicion_is_reported_in_no_further_place():
    places = Counter(
        dotted(argument).removeprefix("LogEvent.").lower()
        for module in production()
        for node in nodes(module)
        if isinstance(node, ast.Call) and "report" in ast.unparse(node.func)
        for argument in node.args
        if dotted(argument).startswith("LogEvent.")
    )
    assert {name: places[name] for name in PLACES_IN_0_3_0} == PLACES_IN_0_3_0
