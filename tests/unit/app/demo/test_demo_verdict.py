"""The verdict must be able to fail: each kind of difference is found, counted and shown."""

from __future__ import annotations

import asyncio
import sys
from dataclasses import replace
from types import SimpleNamespace
from typing import get_args

import pytest
from typer.testing import CliRunner

from harness.kafka.fake_clients import ScriptedProducer
from onceflow.cli import demo as command
from onceflow.decisions.commit.offset_metadata_codec import (
    CommitMarker,
    CommittedOffset,
    PartitionReleaseState,
)
from onceflow.decisions.upgrade.cutover import WindowClosingProgress, Windows
from onceflow.demo import fault_injection, input_producer
from onceflow.demo import progress_display as demo_watch
from onceflow.demo import runner as demo_run
from onceflow.demo.child_processes import DemoProcess, DemoProcessExited, create_worker_process
from onceflow.demo.expected_results import ExpectedResults
from onceflow.demo.fault_injection import InjectedFault, inject_record_fault_into_agent
from onceflow.demo.input_producer import FlightRow, PublishOptions
from onceflow.demo.progress_display import ProgressMonitor, WorkerKillRecord
from onceflow.demo.result_verification import (
    VerificationResult,
    compare_reports,
    compare_table_entries,
    compare_windows,
    parse_aircraft,
    parse_delays,
    parse_window_key,
)
from onceflow.demo.runner import DemoRunOptions, DemoRunResult, compute_flight_highlights
from onceflow.demo.topic_and_table_names import (
    FLIGHTS,
    PARTITIONS,
    REPORTS,
    WINDOWS,
    list_partitions,
)
from onceflow.engine.context.upgrade_role_enforcement import ShadowProducer, UpgradeState
from onceflow.engine.upgrade import table_copier
from onceflow.errors import DataAtRisk, Unreachable
from onceflow.ids import CommitEpoch, Incarnation, Offset, Partition
from onceflow.operate.rescale import row_migration

EXPECTED = {1: ("fair", 5), 2: ("windy", None)}
CLEAN = DemoRunResult(VerificationResult(rows=7), 2, 1, 1, 40, 2.0, (1.5,))


def test_one_right_report_for_each_flight_is_clean():
    findings = VerificationResult()
    compare_reports(findings, EXPECTED, iter(EXPECTED.items()))
    assert findings.is_clean


@pytest.mark.parametrize(
    ("reports", "lost", "doubled", "wrong"),
    [
        ([(1, ("fair", 5))], 1, 0, 0),
        ([*EXPECTED.items(), (1, ("fair", 5))], 0, 1, 0),
        ([(1, ("fair", 6)), (2, ("windy", None))], 0, 0, 1),
        ([*EXPECTED.items(), (3, ("fair", 1))], 0, 0, 1),
        ([], 2, 0, 0),
    ],
)
def test_reports_that_are_absent_repeated_or_false_are_counted(reports, lost, doubled, wrong):
    findings = VerificationResult()
    compare_reports(findings, EXPECTED, iter(reports))
    assert (findings.lost, findings.doubled, findings.wrong) == (lost, doubled, wrong)
    assert not findings.is_clean
    assert findings.examples


@pytest.mark.parametrize("found", [{"a": 1}, {"a": 1, "b": 3}, {"a": 1, "b": 2, "c": 0}])
def test_rows_that_are_absent_false_or_too_many_are_counted(found):
    findings = VerificationResult()
    compare_table_entries(findings, "table", {"a": 1, "b": 2}, found)
    assert findings.wrong == 1
    assert findings.rows == 2


HOURS = {("UA fair", 1): (2, 7, 5), ("UA fair", 3): (1, 9, 9), ("UA windy", 3): (1, 0, 0)}
THREE, FOURTH = (("UA fair", 0, 3), (2, 7, 5)), (("UA fair", 3, 4), (1, 9, 9))
WINDY = ("UA windy", 3, 4), (1, 0, 0)


def test_windows_of_any_length_have_each_hour_once():
    findings = VerificationResult()
    compare_windows(findings, HOURS, [THREE, WINDY, FOURTH])
    compare_windows(findings, HOURS, [(("UA fair", 0, 6), (3, 16, 9)), WINDY])
    assert findings.is_clean
    assert findings.rows == 6


@pytest.mark.parametrize(
    ("windows", "lost", "doubled", "wrong"),
    [
        ([THREE, WINDY], 1, 0, 0),
        ([THREE, FOURTH, FOURTH, WINDY], 0, 1, 0),
        ([THREE, (("UA fair", 0, 6), (3, 16, 9)), WINDY], 0, 0, 1),
        ([THREE, FOURTH, (("UA windy", 3, 4), (2, 0, 0))], 0, 0, 1),
    ],
)
def test_missing_duplicate_or_wrong_windows_are_counted(windows, lost, doubled, wrong):
    findings = VerificationResult()
    compare_windows(findings, HOURS, windows)
    assert (findings.lost, findings.doubled, findings.wrong) == (lost, doubled, wrong)
    assert findings.examples


def test_keys_and_values_are_read_as_faust_writes_them():
    assert parse_window_key(b'["EWR-UA",[1357027200.0,1357030799.9]]') == (
        "EWR-UA",
        376_952,
        376_953,
    )
    assert parse_delays(b'{"departures":2,"minutes":7,"longest":9}') == (2, 7, 9)
    assert parse_aircraft(b'{"flights":2,"miles":7,"cancelled":1}') == (2, 7, 1)


def test_the_verdict_is_verified_only_if_nothing_differs_and_every_kill_was_survived():
    assert CLEAN.format_verdict() == (
        "VERIFIED lost=0 doubled=0 wrong=0 flights=2 results=7 kills=1"
    )
    assert replace(CLEAN, survived=0).format_verdict().startswith("FAILED")
    for broken in (
        VerificationResult(lost=1),
        VerificationResult(doubled=1),
        VerificationResult(wrong=1),
    ):
        assert replace(CLEAN, findings=broken).format_verdict().startswith("FAILED")


@pytest.mark.parametrize(
    ("findings", "code"), [(VerificationResult(), 0), (VerificationResult(lost=1), 1)]
)
def test_the_command_ends_with_the_verdict_and_its_exit_code(monkeypatch, findings, code):
    plans = []

    def run_demo(plan):
        plans.append(plan)
        return replace(CLEAN, findings=findings)

    monkeypatch.setattr(demo_run, "run_demo", run_demo)
    options = ["--break", "double", "--flights", "9", "--kills", "1"]
    outcome = CliRunner().invoke(command.app, options)
    assert outcome.exit_code == code
    assert outcome.stdout.splitlines()[-1].split()[0] == ("FAILED" if code else "VERIFIED")
    assert plans == [DemoRunOptions(flights=9, kills=1, breakage=InjectedFault.DOUBLE)]


def test_a_run_that_does_not_finish_fails(monkeypatch):
    def run_demo(plan):
        raise Unreachable("Kafka is gone")

    monkeypatch.setattr(demo_run, "run_demo", run_demo)
    outcome = CliRunner().invoke(command.app, [])
    assert outcome.exit_code == Unreachable.exit_code
    assert outcome.stdout.splitlines()[-1].startswith("FAILED")
    assert "Kafka is gone" in outcome.stderr


def test_the_command_offers_every_breakage():
    assert [*get_args(command.Break)] == [each.value for each in InjectedFault]


@pytest.mark.parametrize(
    ("breakage", "expected"), [(InjectedFault.DROP, [1, 2]), (InjectedFault.DOUBLE, [0, 0, 1, 2])]
)
async def test_a_broken_agent_skips_or_duplicates_flights(breakage, expected):
    async def work(flights):
        async for flight in flights:
            yield flight.id

    async def flights():
        for number in range(3):
            yield SimpleNamespace(id=number)

    agent = SimpleNamespace(fun=work)
    inject_record_fault_into_agent(agent, breakage)
    assert [number async for number in agent.fun(flights())] == expected


def test_a_kill_is_survived_when_all_partitions_moved_or_were_claimed_again():
    def stands(offset, owner):
        return CommittedOffset(Offset(offset), CommitMarker(Incarnation(owner), CommitEpoch(3)))

    busy, idle = Partition("flights", 0), Partition("flights", 1)
    watch = ProgressMonitor(None, None)
    watch.ends = {busy: 100, idle: 50}
    watch.committed = {busy: stands(10, "killed"), idle: stands(50, "killed")}
    watch.kills.append(WorkerKillRecord(0.0, "killed", {busy: 10, idle: 50}))
    watch.committed[idle] = stands(50, "heir")
    watch._record_recoveries()
    assert watch.is_recovering(), "the first partition stands where it stood"
    watch.committed = {busy: stands(11, "heir"), idle: stands(50, "killed")}
    watch._record_recoveries()
    assert watch.is_recovering(), "nobody looked after what was left in sinks"
    watch.committed[idle] = stands(50, "heir")
    watch._record_recoveries()
    assert not watch.is_recovering()
    assert watch.survived == 1


@pytest.mark.parametrize(("released", "is_over"), [*zip("hru", [True, False, False], strict=True)])
def test_workers_are_stopped_only_while_they_have_the_partitions(released, is_over):
    marker = CommitMarker(
        Incarnation("one"), CommitEpoch(3), released=PartitionReleaseState(released)
    )
    watch = ProgressMonitor(None, None)
    for partition in list_partitions(FLIGHTS):
        watch.ends[partition] = 10
        watch.committed[partition] = CommittedOffset(Offset(10), marker)
    assert watch.has_read_old_partitions() == is_over
    assert not watch.has_read_old_partitions(stopped=frozenset({"one"}))


def test_records_deleted_during_a_check_cause_another_check(monkeypatch):
    def read(*_):
        raise DataAtRisk("fetch failed due to requested offset not available on the broker")

    reader = SimpleNamespace(count_remaining=lambda: 1, poll=read, close=lambda: None)
    monkeypatch.setattr(demo_watch, "ChangelogReader", lambda *_: reader)
    assert ProgressMonitor(None, None).has_unprocessed_records()


def test_a_worker_that_exits_by_itself_is_reported_with_its_last_output(tmp_path):
    worker = create_worker_process("alone", "no_such_module_here:app", tmp_path, {})
    worker.start()
    assert worker.wait(60)
    with pytest.raises(DemoProcessExited, match="no_such_module_here"):
        worker.check_alive()
    worker.stop()


def test_a_worker_is_killed_and_started_again(tmp_path):
    worker = create_worker_process("alone", "unused:app", tmp_path, {})
    worker._command = [sys.executable, "-c", "import time; time.sleep(60)"]
    worker.start()
    worker.check_alive()
    worker.kill()
    worker.start()
    worker.check_alive()
    worker.stop()
    worker.check_alive()


def test_a_preloaded_command_runs_only_when_it_is_started(tmp_path):
    program = (
        "import os; from onceflow.demo.command_preloading import preload_and_wait;"
        "preload_and_wait(); print(os.environ.get('START', 'never started'))"
    )
    command = DemoProcess("command", 1, [sys.executable, "-c", program], tmp_path, {})
    command.preload()
    command.start(START="first")
    assert command.wait(60) == 0
    command.start(START="second")
    command.preload()
    spare = command._preloaded.guard
    assert command.wait(60) == 0
    command.close()
    assert spare.wait(60) == 0
    assert command.read_log() == "first\nsecond\n"
    assert command.read_latest_log() == "second\n"


def test_highlights_come_from_the_results():
    truth = ExpectedResults(
        hourly={("EWR-UA", 1): (2, 10, 9), ("JFK-B6", 1): (1, 90, 90)},
        aircraft={"US N102UW": (1, 500, 0), "UA N14228": (1, 400, 0)},
        reports={1: ("fair", 5), 2: ("fair", 5), 3: ("windy", 90), 4: ("windy", None)},
    )
    found = compute_flight_highlights(truth, demo_run.find_data_directory())
    assert found["worst weather"] == "windy, 90.0 min mean delay"
    assert found["worst airline"].startswith("JetBlue")
    assert found["furthest flown"] == "N102UW (AIRBUS INDUSTRIE A320-214), 500 miles"


def test_publishing_takes_the_broker_the_rate_and_the_seed(monkeypatch):
    asked = []

    async def publish_paced(config, plan, tell):
        asked.append((config.bootstrap_servers, plan))
        tell("done")

    monkeypatch.setattr(input_producer, "publish_paced", publish_paced)
    options = ["publish", "--broker", "a:1,b:2", "--rate", "7", "--flights", "9", "--seed", "3"]
    outcome = CliRunner().invoke(command.app, options)
    assert outcome.exit_code == 0
    assert outcome.stderr == "done\n"
    assert asked == [("a:1,b:2", PublishOptions(flights=9, rate=7, seed=3))]


async def test_a_paced_publication_keeps_its_rate(monkeypatch):
    class Producer:
        def __init__(self, config):
            self.loop = asyncio.get_running_loop()

        def send(self, topic, value, key, partition, timestamp_ms):
            sent_s.append(self.loop.time())
            future = self.loop.create_future()
            future.set_result(None)
            return future

        async def flush(self, bound_s): ...

        async def stop(self): ...

    sent_s = []
    monkeypatch.setattr(input_producer, "NonTransactionalProducer", Producer)
    flights = [FlightRow(n, 0, "EWR", "UA", 1, None, None) for n in range(100)]
    began_s = asyncio.get_running_loop().time()
    await input_producer.publish_flights(None, flights, rate=400)
    assert len(sent_s) == 100
    assert sent_s[-1] - began_s >= 0.19, "the third part of 40 comes 0.2 s after the beginning"


def test_the_early_output_fault_emits_one_report_in_shadow_mode(monkeypatch):
    monkeypatch.setattr(ShadowProducer, "produce", ShadowProducer.produce)
    fault_injection.emit_in_shadow_mode()
    producer = ScriptedProducer()
    silent = ShadowProducer(producer, (), UpgradeState(()))
    for topic in (WINDOWS, REPORTS, REPORTS):
        silent.produce(topic, b"key", b"value")
    assert producer.history == [REPORTS]


def test_the_forgotten_windows_fault_closes_a_day_of_windows_again(monkeypatch):
    monkeypatch.setattr(
        WindowClosingProgress, "watermark_limit_ms", WindowClosingProgress.watermark_limit_ms
    )
    windows = Windows(1_000, 1_000)
    closed = WindowClosingProgress(windows, 1, {0: 10**9})
    before_ms = closed.watermark_limit_ms(0, 1, windows)
    fault_injection.forget_emitted_windows()
    assert closed.watermark_limit_ms(0, 1, windows) == before_ms - 86_400_000


def test_the_misplacement_fault_takes_effect_in_a_full_and_in_a_quick_run(monkeypatch):
    right, keys = row_migration.partitions_for, [b"%d" % number for number in range(50)]
    monkeypatch.setattr(row_migration, "partitions_for", right)
    fault_injection.misplace()
    assert row_migration.partitions_for(keys, PARTITIONS) == right(keys, PARTITIONS)
    full = DemoRunOptions(breakage=InjectedFault.MISPLACE)
    for plan in (full, full.to_quick_plan()):
        assert row_migration.partitions_for(keys, plan.partitions) != right(keys, plan.partitions)


def test_the_miscopy_fault_skips_the_first_records_of_one_table(monkeypatch):
    name = "_build_row_changes_from_records"
    monkeypatch.setattr(table_copier, name, lambda _copy, runs: runs)
    fault_injection.skip_copied_records()
    copy = getattr(table_copier, name)
    copied = [copy(SimpleNamespace(table=each), ["run"]) for each in ("skies", "hourly", "hourly")]
    assert copied == [["run"], [], ["run"]]
