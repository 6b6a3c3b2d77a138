"""The arithmetic and the options of the live benchmarks."""

from __future__ import annotations

from collections import Counter

import pytest

from bench.__main__ import is_selected, parse, size_of
from bench.orders.broker_cost import BrokerUsage, sum_cpu_s
from bench.orders.live import Traffic
from bench.table import render
from harness.kafka.wire_format import Api

REQUESTS = Counter({Api.PRODUCE: 700, Api.ADD_PARTITIONS_TO_TXN: 30, Api.END_TXN: 20})


def test_an_engine_is_not_charged_for_the_load_generator():
    assert BrokerUsage(10, 100, 4.0, REQUESTS).describe(load_cores=0.1) == {
        "broker_cores": 0.4,
        "load_broker_cores": 0.1,
        "broker_ms_per_order": 30,
        "requests_per_order": 7.5,
        "produce_per_order": 7,
        "add_partitions_per_commit": 1.5,
        "commits_per_s": 2,
    }


def test_the_cpu_of_an_external_broker_is_not_measured():
    line = {"name": "ours", "verified": True} | BrokerUsage(10, 100, None, REQUESTS).describe(None)
    row = " ".join(render([line], []).splitlines()[-1].split())
    assert row == f"ours {'not measured ' * 3}7.50 7.00 1.50 2.00"


def test_a_round_without_orders_or_commits_has_no_ratios():
    assert BrokerUsage(1, 0, 0.5, Counter()).describe(0.1) == {"commits_per_s": 0}


def test_broker_cpu_includes_new_threads_but_not_the_compiler():
    before_s = {("1", "handler"): 5, ("2", "C2 CompilerThre"): 1, ("3", "ended"): 9}
    after_s = {("1", "handler"): 7, ("2", "C2 CompilerThre"): 8, ("4", "new"): 1}
    assert sum_cpu_s(before_s, after_s) == 3


def test_live_engines_are_compared_by_round():
    lines = [
        {"name": f"live-calm-{engine}", "round": number, "cores": cores, "p50_ms": p50_ms}
        | {"verified": True, "side_by_side": True}
        for engine, p50_ms, rounds in (("onceflow", 90, (1, 2, 9)), ("baseline", 100, (2, 1, 12)))
        for number, cores in enumerate(rounds)
    ]
    assert render(lines, []).split()[-5:] == ["0.75", "0.90", "0.50", "2.00", "0.75"]


def test_options_change_only_what_they_name():
    plan = size_of(parse(["--live-round-trip-ms=25", "--live-solo-round-s=0"])).live_plan
    assert plan.get_traffic("live-calm-streams") == Traffic(10, 48, 500, round_trip_ms=25)
    assert (plan.solo_round_s, plan.round_s) == (0, 40)


@pytest.mark.parametrize("option", ["orders-per-s=300", "orders-per-s=0", "round-s=-1"])
def test_an_impossible_option_is_named(option):
    with pytest.raises(SystemExit, match=option.partition("=")[0]):
        size_of(parse([f"--live-{option}"]))


def test_calm_traffic_runs_only_on_request():
    assert not is_selected("live-calm-onceflow", "live")
    assert is_selected("live-calm-onceflow", "live-calm")
