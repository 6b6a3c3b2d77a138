"""The orders benchmark expects the right results, and it and the soak test detect failures."""

from __future__ import annotations

import os
from collections import Counter, defaultdict

import orjson
import pytest

from bench.__main__ import choose_turns, parse, selected
from bench.baseline import Baseline
from bench.orders import workload
from bench.orders.soak import GROWTH_LIMITS, find_growing, peaks, take_sample
from bench.orders.workload import CLOSING_KEY, STAGES, OrderGenerator, ResultLedger, Shape
from bench.places import CACHE
from bench.rounds import Bench, Size
from bench.table import render

FIRST, SECOND = (b"c1", b'{"orders":1,"cents":5}'), (b"c1", b'{"orders":2,"cents":9}')


@pytest.fixture
def portions(monkeypatch):
    """Four portions and the closing portion, with all periods shortened to a hundredth."""
    for name in ("WINDOW_MS", "WINDOW_GRACE_MS", "GAP_MS", "SESSION_GRACE_MS"):
        monkeypatch.setattr(workload, name, getattr(workload, name) // 100)
    shape = Shape(customers=200, products=5, max_payment_delay_ms=40, watermark_lag_ms=20)
    generator = OrderGenerator(shape)
    return [*(generator.draw_portion(500) for _ in range(4)), generator.draw_closing_portion()]


def recompute(portions):
    """Compute all results from the complete input records."""
    results = {stage: [] for stage in STAGES}
    totals, sales, sessions, orders = {}, Counter(), defaultdict(list), {}
    for key, value, at_ms in (record for each in portions for record in each.orders):
        if key.startswith(CLOSING_KEY):
            continue
        order = orjson.loads(value)
        orders[order["order"]] = (key, at_ms)
        before = totals.get(key, {"orders": 0, "cents": 0})
        totals[key] = {"orders": before["orders"] + 1, "cents": before["cents"] + order["cents"]}
        results["totals"].append((key, orjson.dumps(totals[key])))
        sales[f"{order['product']}@{at_ms // 600 * 600}".encode()] += order["cents"]
        if not sessions[key] or at_ms - sessions[key][-1][-1] > 300:
            sessions[key].append([])
        sessions[key][-1].append(at_ms)
    results["sales"] = [(key, b"%d" % cents) for key, cents in sales.items()]
    for key, own in sessions.items():
        results["visits"] += [(b"%s@%d" % (key, times[0]), b"%d" % len(times)) for times in own]
    for key, value, at_ms in (record for each in portions for record in each.payments):
        payment = orjson.loads(value)
        customer, ordered_ms = orders.get(payment["order"], (None, 0))
        if key == customer and 0 <= at_ms - ordered_ms <= 50:
            results["paid"].append((payment["order"].encode(), b"%d" % payment["cents"]))
    return results


def test_the_results_of_all_portions_are_those_of_the_whole_input(portions):
    for stage, results in recompute(portions).items():
        expected = [result for each in portions for result in each.results[stage]]
        assert len(expected) == len(results) > 0
        assert {*expected} == {*results}


def test_a_window_is_due_only_after_its_grace_period(portions):
    assert [len(each.results["sales"]) for each in portions] == [0, 0, 0, 5, 15]
    first = portions[0]
    started_ms = [int(key.partition(b"@")[2]) for key, _ in first.results["visits"]]
    assert max(started_ms) + 350 < first.orders[-1][2]


@pytest.mark.parametrize(
    ("received", "wrong"),
    [
        ([SECOND, FIRST], 0),
        ([FIRST, (b"c1", b'{"orders": 2, "cents": 9}'), (b"end3", b"0")], 0),
        ([FIRST], 1),
        ([FIRST, SECOND, SECOND], 1),
        ([FIRST, (b"c1", b'{"orders":2,"cents":8}')], 2),
    ],
    ids=["reordered", "spaces and closing records", "lost", "duplicated", "miscalculated"],
)
def test_the_ledger_counts_wrong_results_whether_they_come_early_or_late(received, wrong):
    late, early = ResultLedger(), ResultLedger()
    late.expect([FIRST, SECOND])
    late.receive(received)
    early.receive(received)
    early.expect([FIRST, SECOND])
    assert (late.wrong, early.wrong) == (wrong, wrong)


def names(only, **size):
    turns = Bench("", CACHE, Size(1, 1, 1.0, **size), print).turns()
    return [name.removeprefix("orders-") for name, *_ in selected(turns, only)]


def test_a_stage_or_an_engine_can_be_selected():
    engines = ("onceflow", "arrival", "batch", "handwritten", "streams", "quix")
    assert names("orders-paid") == [f"paid-{each}" for each in engines]
    baselines = names("orders-*-baseline", baseline=Baseline("old"))
    assert baselines == [f"{each}-baseline" for each in (*STAGES, *workload.MODEL_STAGES, "whole")]


def test_contestants_can_be_left_out():
    options = parse(["--only", "orders-paid", "--without", "*-quix,*-streams,*-handwritten"])
    turns = choose_turns(Bench("", CACHE, Size(1, 1, 1.0), print).turns(), options)
    engines = ("onceflow", "arrival", "batch")
    assert [name for name, *_ in turns] == [f"orders-paid-{each}" for each in engines]


def test_growth_runs_only_when_selected_by_name():
    assert len(names("orders-growth")) == 5
    assert not {*names("orders-growth")} & {*names("orders"), *names("")}


def test_the_table_shows_ratios_to_the_peers():
    def line(name, rate):
        measures = {"per_wall_s": rate, "per_cpu_s": rate, "peak_rss_mb": 100}
        return {"name": name, "verified": True} | measures

    lines = [line("orders-paid-onceflow", 96), line("orders-paid-streams", 100)]
    rows = [row.split() for row in render(lines, []).splitlines()]
    assert ["orders-paid-onceflow", "/", "orders-paid-streams", "0.96", "0.96", "1.00"] in rows
    assert rows[-1][-2:] == ["0.96", "MISSED"]


def samples(resource, use):
    return [dict.fromkeys(GROWTH_LIMITS, 100) | {resource: use(minute)} for minute in range(60)]


@pytest.mark.parametrize("resource", GROWTH_LIMITS)
def test_the_soak_test_reports_a_resource_that_grows_with_the_input(resource):
    assert find_growing(samples(resource, lambda minute: 30 + 5 * minute)) == [resource]


@pytest.mark.parametrize(
    "use",
    [lambda minute: min(1 + minute, 20), lambda minute: 10 + 40 * (minute % 7)],
    ids=["fills during the warm-up", "sawtooth"],
)
def test_the_soak_test_accepts_bounded_use(use):
    assert find_growing(samples("disk_mb", use)) == []


def test_a_peak_in_the_warm_up_does_not_hide_later_growth():
    leaking = samples("rss_mb", lambda minute: 900 if minute == 3 else 200 + 2 * minute)
    assert peaks(leaking, "rss_mb") == [900, 278, 318]
    assert find_growing(leaking) == ["rss_mb"]


def test_a_sample_counts_open_files_and_the_bytes_in_a_directory(tmp_path):
    (tmp_path / "store").mkdir()
    with (tmp_path / "store" / "file").open("wb") as file:
        file.truncate(3 << 20)
        sample = take_sample(os.getpid(), tmp_path)
    assert sample["disk_mb"] == 3
    assert sample["descriptors"] >= 4
    assert sample["rss_mb"] > 0
