"""An application does not start if it would abandon or reinterpret its state."""

from onceflow.simulation.runner import run_in_subprocesses

KEPT = [], [], [1, None, 2]
EXPECTED = {
    "renamed table": (["state_abandoned"], [2], [None]),
    "renamed timers": (["state_abandoned"], [2], [None]),
    "renamed field": (["field_renamed"], [2], [None]),
    "renamed nested field": (["field_renamed"], [2], [None]),
    "retyped field": (["state_reinterpreted"], [2], [None]),
    "added field": ([], [], [None, 1]),
    "window size": (["state_reinterpreted"], [2], [None]),
    "window size after a reset": ([], [], [None] * 3),
    "grace period": ([], [], [None] * 2),
    "aggregated field": (["windows_never_close", "state_reinterpreted"], [2], []),
    **{
        f"rollback, {each}": KEPT
        for each in (
            "dataclass",
            "attrs",
            "pydantic",
            "msgspec",
            "faust",
            "faust integer",
            "nested",
        )
    },
    "rollback, timers": (["state_abandoned", "history_skipped"], [2], [None] * 3),
    "removed timers": (["state_abandoned"], [2], [None]),
    "rollback, replaced": KEPT,
    "rollback, replaced in key order": KEPT,
    "rollback, overwritten": KEPT,
    "rollback, overwritten in a batch": ([], [], [1, 2]),
    "rollback, overwritten in key order": KEPT,
}


def test_changed_declarations_keep_the_state_or_are_refused():
    results = run_in_subprocesses("simulation.redeployments:play", EXPECTED)
    assert {name: tuple(found) for name, found in results} == EXPECTED
