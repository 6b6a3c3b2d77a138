"""Contestants are warmed up, charged and compared as the benchmark's README describes."""

from __future__ import annotations

import subprocess
import sys
from itertools import chain, repeat

import pytest

from bench.baseline import unpack_commit
from bench.contestants import Job
from bench.orders.measurement import Measurement, SharedInput, is_level
from bench.orders.side_by_side import SideBySide, group_by_workload
from bench.orders.turns import Entrant, Plan, onceflow_command
from bench.orders.workload import OrderGenerator, Shape
from bench.places import CACHE, NotRun, RunFailed
from bench.table import render

WAITING_CPU_S = 100


class ScriptedEngine:
    """A driver and a process tree with a given CPU time per portion. None is a failure."""

    def __init__(self, portions_cpu_s, wrong):
        self._portions_cpu_s = chain(portions_cpu_s, repeat(portions_cpu_s[-1]))
        self._cpu_s = 0
        self._wrong = wrong

    def write(self, _):
        self._cpu_s += WAITING_CPU_S

    def wait_for_input(self):
        if (cpu_s := next(self._portions_cpu_s)) is None:
            raise RunFailed("it exited")
        self._cpu_s += cpu_s

    def cpu_s(self):
        return self._cpu_s

    def finish(self, _):
        return {"wrong": self._wrong}

    commit = wait_for_workers = wait_for_results = peak_rss_mb = lambda *_: 1


def scripted(*portions_cpu_s, wrong=0, has_jit=False, **plan):
    engine = ScriptedEngine(portions_cpu_s, wrong)
    entrant = Entrant("", "", onceflow_command(), Plan(120, 1, **plan), has_jit=has_jit)
    return Measurement(entrant, Job("", "", "", "", CACHE / "absent"), engine, engine)


@pytest.mark.parametrize(
    ("portions_cpu_s", "expected"),
    [
        ([10, 10, 10], False),
        ([30, 10, 9.6, 10.5], True),
        ([30, 10, 9, 12], False),
        ([30, 10, 9.7, 9.4], False),
        ([5, 20, 15, 10], False),
    ],
    ids=["too few", "level", "one slow portion", "small gains add up", "cheap first portion"],
)
def test_a_rate_is_level_when_two_portions_bring_no_gain(portions_cpu_s, expected):
    assert is_level(portions_cpu_s) == expected


@pytest.mark.parametrize(("limit_s", "portions", "level"), [(60, 5, True), (0, 1, False)])
def test_a_jit_is_warmed_up_until_it_is_level_or_the_limit_is_reached(limit_s, portions, level):
    engines = {"jvm": scripted(90, 50, 10, has_jit=True, warm_up_limit_s=limit_s)}
    jvm, ours = SideBySide(engines | {"ours": scripted(9, 5, 1)}).measure(1)
    assert (jvm["warm_up_portions"], jvm["level"], ours["warm_up_portions"]) == (portions, level, 1)
    assert ("NOT LEVEL" not in render([jvm], [("jvm", "")])) == level


def test_waiting_is_reported_but_not_charged():
    lines = SideBySide({"ours": scripted(9, 1, 2, 3, 4, measured=2)}).measure(2)
    assert [line["cpu_s"] for line in lines] == [3, 7]
    assert {line["waiting_cpu_s"] for line in lines} == {2 * WAITING_CPU_S}


def test_a_failure_or_a_wrong_result_discards_all_rounds_of_only_that_contestant():
    engines = {"exits": scripted(1, 1, None), "wrong": scripted(1, wrong=1), "right": scripted(1)}
    lines = SideBySide(engines).measure(2)
    assert [line["name"] for line in lines if line["verified"]] == ["right", "right"]
    assert lines[0] == {"name": "exits", "verified": False, "failed": "it exited"}


def test_a_goal_is_judged_by_the_median_of_the_ratios_per_round():
    ours, peer = "orders-whole-onceflow", "orders-whole-streams"
    lines = SideBySide({ours: scripted(9, 1, 4, 6), peer: scripted(9, 3, 4, 12)}).measure(3)
    rows = [row.split() for row in render(lines, []).splitlines()]
    assert [ours, "/", peer, "2.00", "1.00", "3.00", "1.00", "2.00"] in rows
    assert rows[-1][-2:] == ["2.00", "holds"]


def test_only_the_engines_of_one_orders_workload_run_together():
    names = ["orders-paid-batch", "orders-paid-streams", "orders-whole-batch", "latency-batch-20"]
    assert group_by_workload(names) == [names[:2], names[2:3]]


def test_an_input_can_be_closed_after_fewer_portions_than_were_drawn():
    shared, own = SharedInput(Shape(), 50), OrderGenerator(Shape())
    shared.get_portion(2)
    assert shared.get_portion(0) == own.draw_portion(50)
    assert shared.draw_closing_portion(1) == own.draw_closing_portion()


def test_a_baseline_imports_the_packages_of_its_commit(tmp_path):
    program = "import importlib.util as u; print(u.find_spec('onceflow').origin)"
    command = unpack_commit("HEAD", tmp_path).adapt(lambda *_: [sys.executable, "-c", program])
    origin = subprocess.check_output(command(None, None), cwd=tmp_path, text=True)
    assert origin.startswith(str(tmp_path))
    with pytest.raises(NotRun, match="no-such-commit"):
        unpack_commit("no-such-commit", tmp_path)
