"""A loss in a Kafka sink's target topic gets advice, which does not stop a strict worker."""

from onceflow.simulation.runner import run_in_subprocesses

LOST = 240, ["sink_topic_truncated:ledger"]
EXPECTED = {"idle": LOST, "refilled": LOST, "intact": (0, [])}


def test_lost_records_come_with_advice_and_can_be_delivered_again():
    results = run_in_subprocesses("simulation.sink_truncation:play", EXPECTED)
    assert {name: tuple(found) for name, found in results} == EXPECTED
