"""Broker restarts and crashes, and delayed, lost or duplicated transactional requests.

``test_fault_sinks_wire`` disrupts Kafka's commit and the offsets while rows go to a database.
``test_fault_brokers`` covers failures in a three-broker cluster.
"""

from __future__ import annotations

import time

import pytest

from harness.kafka.fault_rules import Fault
from harness.kafka.wire_format import Api

pytestmark = [pytest.mark.faults, pytest.mark.kafka, pytest.mark.long]


def test_a_commit_that_never_arrives_is_resolved_by_the_marker(proxied):
    run, proxy = proxied
    run.feed()
    run.worker()
    run.wait_rows(100)
    rule = proxy.rule(
        Api.END_TXN, Fault.DROP_REQUEST, where=lambda request: bool(request.is_commit)
    )
    run.feed(300)
    rule.wait_hit()
    run.finish()


@pytest.mark.parametrize("api", [Api.ADD_OFFSETS_TO_TXN, Api.ADD_PARTITIONS_TO_TXN])
@pytest.mark.parametrize("fault", [Fault.DELAY_REQUEST, Fault.CUT_BEFORE, Fault.CUT_AFTER])
def test_a_disrupted_request_inside_a_transaction_causes_no_loss_or_duplicates(proxied, api, fault):
    run, proxy = proxied
    run.feed(300)
    run.worker()
    run.wait_rows(100)
    rule = proxy.rule(api, fault, times=3, delay_s=2.0)
    run.feed()
    rule.wait_hit(3)
    run.finish()


def test_offsets_that_arrive_after_the_partitions_moved_commit_nothing(proxied):
    run, proxy = proxied
    run.feed()
    first = run.worker("a")
    run.wait_rows(100)
    late = proxy.rule(Api.TXN_OFFSET_COMMIT, Fault.HOLD_REQUEST)
    run.feed()
    late.wait_hit()
    first.kill()
    run.worker("a").wait_log("incarnation_fenced")
    run.wait_more(50)
    late.release()
    run.finish()


def test_repeatedly_dropped_connections_cause_no_loss_or_duplicates(proxied):
    run, proxy = proxied
    run.worker("a")
    run.worker("b")
    for _ in range(6):
        run.feed(200)
        run.wait_more(50)
        proxy.cut()
    run.finish()


def test_a_temporary_network_stall_causes_no_loss_or_duplicates(proxied):
    run, proxy = proxied
    run.worker("a")
    run.worker("b")
    for pause_s in (2.0, 9.0):
        run.feed()
        run.wait_more(80)
        proxy.block()
        time.sleep(pause_s)
        proxy.unblock()
    run.finish()


# If the only broker ends in the middle of a commit, Kafka may skip the markers of the transaction
# that it has just committed, since its partitions have no leader at that moment
# (TransactionMarkerChannelManager: "these partitions are likely deleted already";
# KRaftMetadataCache.getPartitionLeaderEndpoint is empty for them). Workers end it.
# Partitions with replicas keep a leader.


@pytest.mark.parametrize("end", ["kill", "stop_broker"])
def test_restart_of_the_only_broker_causes_no_loss_or_duplicates(run_app, fault_kafka, end):
    with run_app() as run:
        run.feed()
        run.worker("a")
        run.worker("b")
        run.wait_more(80)
        getattr(fault_kafka, end)()
        fault_kafka.start_broker()
        run.feed()
        run.finish()
