"""Fault plans for random runs with sinks are repeatable and cover all system and fault kinds."""

from __future__ import annotations

from harness.sinks.fault_plan import KINDS_OF_SINKS, make_sink_plan
from harness.sinks.faults import FAULTS


def kinds_of(faults):
    for fault in faults:
        yield fault.kind
        if fault.meanwhile is not None:
            yield fault.meanwhile.kind


def test_a_plan_depends_only_on_its_seed():
    assert make_sink_plan("7/3") == make_sink_plan("7/3")
    assert make_sink_plan("7/3").faults != make_sink_plan("7/4").faults


def test_plans_cover_every_fault_and_every_kind_of_system():
    plans = [make_sink_plan(f"1/{number}") for number in range(400)]
    assert {kind for plan in plans for kind in kinds_of(plan.faults)} == FAULTS.keys()
    assert {sink for plan in plans for sink in plan.sinks} == set(KINDS_OF_SINKS)
    assert {(plan.brokers, plan.members) for plan in plans} == {(1, 1), (1, 3), (3, 1), (3, 3)}


def test_single_broker_plans_contain_no_broker_faults():
    plans = [make_sink_plan(f"2/{number}") for number in range(400)]
    alone = [plan for plan in plans if plan.brokers == 1]
    assert not [plan for plan in alone if any("broker" in kind for kind in kinds_of(plan.faults))]
