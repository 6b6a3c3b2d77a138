"""The benchmark verifier detects wrong results, and the report counts only verified runs."""

from __future__ import annotations

import subprocess
import sys

import pytest

from bench.__main__ import selected
from bench.contestants import BESIDE, GROWTH, ON_REQUEST, SMALL_HUNDREDTH, UNMEASURED, Job
from bench.latency import _quantile, phases_of
from bench.places import CACHE, TESTS
from bench.restore import row
from bench.rounds import Bench, Size
from bench.state import KINDS, State, customer, text
from bench.table import GOALS, MEASURES, goals_with, medians, render, verdicts
from bench.verify import last_counts, last_results, windows_of, wrong_rows

EVENTS = [
    ([b"1"] * 3, [b'{"k":"1","v":1.5,"ts":10000}', b'{"k":"1","v":2.5,"ts":19999}',
                  b'{"k":"1","v":4.5,"ts":20000}']),
    ([b"2"], [b'{"k":"2","v":7.5,"ts":10500}']),
]  # fmt: skip
RESULTS = {
    b"1@10000": b'{"n":2,"sum":4.0}',
    b"1@20000": b'{"n":1,"sum":4.5}',
    b"2@10000": b'{"n":1,"sum":7.5}',
}


def wrong(results):
    seen, _ = last_results([([*results], [*results.values()])])
    return wrong_rows(windows_of(EVENTS), seen, ["k", "w"])


def test_correct_windows_pass_verification():
    assert wrong(RESULTS) == 0


@pytest.mark.parametrize(
    "change",
    [
        {b"1@10000": b'{"n":3,"sum":4.0}'},
        {b"1@10000": b'{"n":2,"sum":4.5}'},
        {b"9@10000": b'{"n":1,"sum":1.0}'},
        {b"2@10000": b'{"n":1,"sum":null}'},
    ],
    ids=["doubled", "wrong sum", "too many", "no sum"],
)
def test_a_wrong_window_is_found(change):
    assert wrong(RESULTS | change) == 1


def test_a_missing_window_is_found():
    assert wrong({b"1@10000": RESULTS[b"1@10000"], b"2@10000": RESULTS[b"2@10000"]}) == 1


def test_only_the_last_result_counts_and_the_window_start_may_be_in_the_value():
    seen, count = last_results(
        [
            ([b"1", b"1"], [b'{"n":1,"sum":1.5,"w":10000}', b'{"n":2,"sum":4.0,"w":10000}']),
            ([b"1", b"2"], [b'{"n":1,"sum":4.5,"w":20000}', b'{"n":1,"sum":7.5,"w":10000}']),
        ]
    )
    assert count == 4
    assert wrong_rows(windows_of(EVENTS), seen, ["k", "w"]) == 0


def test_counts_come_from_the_last_changelog_record():
    seen = last_counts([([b'"1"', b'"1"', b'"2"'], [b"1", b"2", b"1"])])
    assert dict(seen.iter_rows()) == {"1": 2, "2": 1}


def test_an_unverified_run_reports_no_measurement():
    lines = [
        {"name": "restore", "verified": True, "per_wall_s": 10},
        {"name": "restore", "verified": True, "per_wall_s": 30},
        {"name": "restore", "verified": True, "per_wall_s": 20},
        {"name": "restore", "verified": False, "per_wall_s": 99, "failed": "gone"},
    ]
    assert medians(lines, MEASURES) == {"restore": {"per_wall_s": 20}}
    assert "3/4 FAILED: gone" in render(lines, [("restore", "a table")])


def test_a_skipped_competitor_is_listed_with_the_reason():
    lines = [{"name": "quix-1k", "verified": False, "not_run": "pip is missing"}]
    assert "0/1 not run: pip is missing" in render(lines, [("quix-1k", "Quix")])


def test_goals_are_ratios_within_one_run_and_misses_are_reported():
    found = {
        "batch-1k": {"per_cpu_s": 300_000, "per_wall_s": 350_000},
        "streams-1k": {"per_cpu_s": 100_000},
        "restore": {"peak_rss_mb": 601},
    }
    holds = {each["goal"]: each["holds"] for each in verdicts(found, GOALS)}
    assert holds == {
        "batch-1k: per_cpu_s": False,
        "batch-1k: per_wall_s": True,
        "batch-1k / streams-1k: per_cpu_s": True,
        "restore: peak_rss_mb": False,
    }


def test_a_short_run_gives_figures_and_no_verdict():
    lines = [{"name": "restore", "verified": True, "peak_rss_mb": 601}]
    found = medians(lines, MEASURES)
    assert [each["holds"] for each in verdicts(found, GOALS, full=False)] == [None]
    assert "MISSED" in render(lines, [("restore", "")])
    assert "MISSED" not in render(lines, [("restore", "")], full=False)


def test_a_quantile_of_a_small_sample_is_one_of_its_values():
    assert _quantile([], 0.5) is None
    assert [_quantile([1.0, 2.0, 3.0], share) for share in (0.5, 0.99, 1.0)] == [2.0, 3.0, 3.0]


def test_commit_phases_are_reported_next_to_the_latency(tmp_path):
    file = tmp_path / "phases"
    rows = [(1, 9.0), (5, 0.004), (6, 0.002), (7, 0.003)]
    file.write_text("".join(f'{{"at": {at}, "seal": {s}}}\n' for at, s in rows))
    phases = phases_of(file, 4.0)
    assert phases == {"seal": [3.0, 4.0]}
    lines = [{"name": "latency-batch-20", "verified": True, "phases_ms": phases}]
    assert "3.0 / 4.0" in render(lines, [("latency-batch-20", "")])


def test_the_remote_kafka_benchmark_is_opt_in_and_reports_pauses_in_round_trips():
    turns = Bench("", CACHE, Size(1, 1, 1.0), print).turns()
    distant = {name for name, *_ in selected(turns, "round-trip")}
    assert {"round-trip-4-batch", "round-trip-64-streams"} < distant
    assert not distant & {name for name, *_ in selected(turns, "")}
    lines = [{"name": "round-trip-4-batch", "verified": True, "pause_round_trips": 4.2}]
    assert render(lines, [("round-trip-4-batch", "")]).endswith("round-trip-4-batch  4.2")


def test_sizes_are_as_announced():
    assert len(row(123)["key"]) + len(row(123)["value"]) == 60
    assert SMALL_HUNDREDTH.events(4_000_000) == 40_000
    assert SMALL_HUNDREDTH.events(400_000) == 20_000
    assert SMALL_HUNDREDTH.events(5_000) == 5_000


def test_entries_of_a_large_table_have_the_requested_size():
    assert {len(b"[1,%s]" % text(number, 60)) for number in range(100)} == {60}
    assert len(b"[1,%s]" % text(7, 1_000)) == 1_000
    assert len({customer(number) for number in range(10_000)}) == 10_000


def test_only_existing_customers_have_a_table_entry():
    state = State(Job("", "", "", "", CACHE), None, Size(1, 1, 1.0, rows=10_000))
    drawn = {kind: [choose(state) for _ in range(2_000)] for kind, choose in KINDS.items()}
    assert drawn["new"] == [*range(10_000, 12_000)]
    assert all(0 <= number < 10_000 for number in drawn["skewed"] + drawn["even"])
    shares = [sum(number < 100 for number in drawn[kind]) / 2_000 for kind in ("skewed", "even")]
    assert shares == [pytest.approx(0.5, abs=0.05), pytest.approx(0.01, abs=0.01)]


def test_unmeasured_and_growth_benchmarks_run_only_when_selected_by_name():
    turns = Bench("", CACHE, Size(1, 1, 1.0), print).turns()
    extra = {each.name for each in ON_REQUEST}
    assert all(name.startswith((UNMEASURED, GROWTH, BESIDE)) for name in extra)
    assert not extra & {name for name, *_ in selected(turns, "")}
    chosen = [name for name, *_ in selected(turns, "batch-1k,unmeasured-batch")]
    assert chosen == ["batch-1k", "unmeasured-batch-1k"]


def test_the_unmeasured_app_records_no_metrics():
    program = (
        "import bench.apps.unmeasured\n"
        "from onceflow.observe.metric_definitions import RECORDS_CONSUMED\n"
        "from onceflow.observe.metrics import WorkerMetrics\n"
        "metrics = WorkerMetrics()\n"
        "metrics.update(RECORDS_CONSUMED, 10, 't', 0)\n"
        "print(metrics.render_prometheus().decode())\n"
    )
    done = subprocess.run(
        [sys.executable, "-c", program], cwd=TESTS, capture_output=True, text=True, check=True
    )
    assert "# HELP onceflow_records_consumed_total" in done.stdout
    assert "onceflow_records_consumed_total{" not in done.stdout


def test_a_larger_table_is_compared_with_the_first_one_and_with_its_peer():
    names = {
        name for name, _, _ in Bench("", CACHE, Size(1, 1, 1.0, more_rows=(9,)), print).turns()
    }
    rates = {"state-even": 100, "state-even-9": 60, "state-even-streams-9": 40}
    assert rates.keys() <= names
    found = {name: {"per_cpu_s": rate} for name, rate in rates.items()}
    judged = [(each["value"], each["holds"]) for each in verdicts(found, goals_with((9,)))]
    assert judged == [(0.6, True), (1.5, False)]
