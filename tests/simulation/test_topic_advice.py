"""An added agent that misses records gets advice, which does not stop a strict worker."""

from onceflow.simulation.runner import run_in_subprocesses

SKIPPED = 0, ["history_skipped:shop.audit"]
EXPECTED = {
    "added": SKIPPED,
    "added in key order": SKIPPED,
    "added behind group_by": SKIPPED,
    "added, and another moved": SKIPPED,
    "added for another topic": (12, []),
    "added after a reset": (12, []),
    "another application": (12, []),
    "renamed": (0, []),
    "followed": (0, []),
    "misspelt input": (0, ["topic_misspelt:deposit"]),
    "misspelt own input": (0, ["topic_misspelt:paymnets"]),
    "own input without a letter": (0, ["topic_misspelt:paymets"]),
    "singular of own input": (0, []),
    "misspelt output": (0, ["topic_misspelt:Totals"]),
}


def test_missed_records_come_with_advice():
    results = run_in_subprocesses("simulation.topic_advice:play", EXPECTED)
    assert {name: tuple(found) for name, found in results} == EXPECTED
