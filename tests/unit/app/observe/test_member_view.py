"""The metrics, liveness and readiness of a coordinator node."""

from __future__ import annotations

import pytest
from prometheus_client.parser import text_string_to_metric_families

from harness.consensus.single_node_coordinator import HOST
from onceflow.cli.coordinator_serve import collect_node_report
from onceflow.coordinator.cluster_state_machine import ClusterStateMachine
from onceflow.observe.coordinator_monitoring import (
    STALLED_S,
    NodeHealthReason,
    NodeIdentity,
    NodeMonitor,
    NodeRole,
    NodeStatusReport,
    WriteLatencyHistogram,
)
from onceflow.observe.metric_definitions import (
    MEMBER_APPEND_DURATION,
    MEMBER_CATALOGUE,
    MEMBER_NUMBERS,
    NODE_METRIC_PREFIX,
)
from onceflow_consensus.raft.state import Role
from onceflow_consensus.server import ServerOptions, start_member
from onceflow_consensus.server.client_connection import DURATION_BOUNDS_S, DurationHistogram
from onceflow_consensus.transport.addresses import Address, MemberAddresses

WHO = NodeIdentity("shops", "2", "raft", "0.1.0")


class Clock:
    now_s = 100.0

    def __call__(self):
        return self.now_s


@pytest.fixture
def clock():
    return Clock()


@pytest.fixture
def view(clock):
    return NodeMonitor(WHO, max_lag_entries=10, clock=clock)


def reasons(verdict):
    assert verdict.ok == (not verdict.document["reasons"])
    return verdict.document["reasons"]


def test_node_info_is_exported_before_any_other_metric(view):
    text = view.render_prometheus().decode()
    assert (
        'onceflow_meta_info{cluster="shops",engine="raft",member="2",version="0.1.0"} 1.0' in text
    )
    assert view.facts is None
    assert "onceflow_meta_role" not in text


def test_numbers_are_rendered_as_counters_and_gauges(view):
    view.publish(NodeStatusReport({"term": 3, "commands_total": 7}, 1, 0))
    text = view.render_prometheus().decode()
    assert "# TYPE onceflow_meta_term gauge\nonceflow_meta_term 3.0" in text
    assert "# TYPE onceflow_meta_commands_total counter\nonceflow_meta_commands_total 7.0" in text


def test_exactly_the_present_role_is_1(view):
    view.publish(NodeStatusReport({}, 1, 0, NodeRole.CANDIDATE))
    lines = [x for x in view.render_prometheus().decode().splitlines() if "meta_role{" in x]
    assert len(lines) == len(NodeRole)
    assert [x for x in lines if x.endswith(" 1.0")] == ['onceflow_meta_role{role="candidate"} 1.0']


def test_every_role_of_the_engines_has_a_name():
    assert {role.name for role in Role} == {role.name for role in NodeRole}


def test_the_append_histogram_uses_the_buckets_of_the_node(view):
    assert MEMBER_APPEND_DURATION.buckets == DURATION_BOUNDS_S
    counted = DurationHistogram()
    for taken_s in (0.0005, 0.0006, 3.0, 60.0):
        counted.add(taken_s)
    appends = WriteLatencyHistogram(tuple(counted.counts), counted.total_s)
    view.publish(NodeStatusReport({}, 1, 0, NodeRole.LEADER, appends))
    text = view.render_prometheus().decode()
    for bound, below in (("0.0005", 1), ("0.001", 2), ("2.5", 2), ("10.0", 3), ("+Inf", 4)):
        assert f'onceflow_meta_append_seconds_bucket{{le="{bound}"}} {below}.0' in text
    assert "onceflow_meta_append_seconds_count 4.0" in text
    assert f"onceflow_meta_append_seconds_sum {counted.total_s}" in text


async def test_node_metrics_match_the_catalogue(view, tmp_path):
    addresses = MemberAddresses(Address(HOST, 0), Address(HOST, 0))
    machine = ClusterStateMachine()
    options = ServerOptions(1, "counted", tmp_path, addresses, {1: addresses})
    member = await start_member(options, machine)
    try:
        facts = collect_node_report(member, machine, 0.0)
    finally:
        await member.stop()
    assert set(facts.numbers) == {
        spec.name.removeprefix(NODE_METRIC_PREFIX) for spec in MEMBER_NUMBERS
    }
    view.publish(facts)
    shown = {f.name for f in text_string_to_metric_families(view.render_prometheus().decode())}
    assert {name.removesuffix("_total").removesuffix("_info") for name in shown} >= {
        spec.name.removesuffix("_total").removesuffix("_info") for spec in MEMBER_CATALOGUE
    }


def test_a_node_is_ready_when_there_is_a_leader_and_it_is_not_lagging(view):
    assert reasons(view.check_readiness()) == [NodeHealthReason.STARTING]
    view.publish(NodeStatusReport({}, None, 11))
    assert reasons(view.check_readiness()) == [
        NodeHealthReason.NO_LEADER,
        NodeHealthReason.NOT_CAUGHT_UP,
    ]
    view.publish(NodeStatusReport({}, 2, 10))
    verdict = view.check_readiness()
    assert reasons(verdict) == []
    assert verdict.document["leader"] == 2


def test_a_node_is_live_while_it_publishes_metrics(view, clock):
    view.publish(NodeStatusReport({}, 2, 0))
    clock.now_s += STALLED_S
    assert reasons(view.check_liveness()) == []
    clock.now_s += 0.1
    assert reasons(view.check_liveness()) == [NodeHealthReason.LOOP_STALLED]
    assert reasons(view.check_readiness()) == [NodeHealthReason.LOOP_STALLED]
    view.publish(NodeStatusReport({}, 2, 0))
    assert reasons(view.check_liveness()) == []
