"""An outage of a Kafka sink's target is described as one."""

from onceflow.simulation.runner import run_in_subprocesses
from simulation.workers.kafka_sink import TARGET


def test_messages_name_the_target_and_do_not_blame_the_applications_cluster():
    [(_, ([reason], lines))] = run_in_subprocesses("simulation.sink_messages:play", [0])
    assert reason["why"].startswith(f"rows for the topic ledger at {TARGET} are waiting")
    assert "database" not in reason["do"]
    assert any("Check that the brokers are running" in each for each in lines)
    assert all("processing continues" in each and "processing waits" not in each for each in lines)
