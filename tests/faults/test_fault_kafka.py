"""Brokers that restart or die, and requests of a transaction that are late, lost or doubled.

``test_fault_sinks_wire`` disturbs Kafka's decision and the offsets, with rows in a database, and
``test_fault_brokers`` has the failures of a cluster of three.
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
def test_a_disturbed_request_inside_a_transaction_loses_and_doubles_nothing(proxied, api, fault):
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


def test_connections_that_break_all_the_time_lose_and_double_nothing(proxied):
    run, proxy = proxied
    run.worker("a")
    run.worker("b")
    for _ in range(6):
        run.feed(200)
        run.wait_more(50)
        proxy.cut()
    run.finish()


def test_a_network_that_stands_still_for_a_while_loses_and_doubles_nothing(proxied):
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
def test_the_only_broker_restarts_and_nothing_is_lost_or_doubled(run_app, fault_kafka, end):
    with run_app() as run:
        run.feed()
        run.worker("a")
        run.worker("b")
        run.wait_more(80)
        getattr(fault_kafka, end)()
        fault_kafka.start_broker()
        run.feed()
        run.finish()
