"""The verdict must be able to fail: each kind of difference is found, counted and shown."""

from __future__ import annotations

import asyncio
import sys
from dataclasses import replace
from types import SimpleNamespace
from typing import get_args

import pytest
from typer.testing import CliRunner

from onceflow.cli import demo as command
from onceflow.decisions.commit.marker import CommittedOffset, Handover, Marker
from onceflow.decisions.upgrade.cutover import Closed, Windows
from onceflow.demo import fault_injection, input_producer
from onceflow.demo import progress_display as demo_watch
from onceflow.demo import run as demo_run
from onceflow.demo.expected_results import Truth
from onceflow.demo.fault_injection import Breakage, break_agent
from onceflow.demo.input_producer import FlightRow, PacedPlan
from onceflow.demo.names import FLIGHTS, REPORTS, WINDOWS, partitions_of
from onceflow.demo.progress_display import Kill, Watch
from onceflow.demo.run import Plan, RunResult, highlights
from onceflow.demo.verify import (
    Findings,
    aircraft_row,
    compare_reports,
    compare_rows,
    compare_windows,
    delays_row,
    window_key,
)
from onceflow.demo.workers import WorkerEnded, worker_process
from onceflow.engine.clients.upgrade_role import Muted, Succession
from onceflow.errors import DataAtRisk, Unreachable
from onceflow.ids import CommitEpoch, Incarnation, Offset, Partition

EXPECTED = {1: ("fair", 5), 2: ("windy", None)}
CLEAN = RunResult(Findings(rows=7), 2, 1, 1, 40, 2.0, (1.5,))


def test_one_right_report_for_each_flight_is_clean():
    findings = Findings()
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
    findings = Findings()
    compare_reports(findings, EXPECTED, iter(reports))
    assert (findings.lost, findings.doubled, findings.wrong) == (lost, doubled, wrong)
    assert not findings.is_clean
    assert findings.examples


@pytest.mark.parametrize("found", [{"a": 1}, {"a": 1, "b": 3}, {"a": 1, "b": 2, "c": 0}])
def test_rows_that_are_absent_false_or_too_many_are_counted(found):
    findings = Findings()
    compare_rows(findings, "table", {"a": 1, "b": 2}, found)
    assert findings.wrong == 1
    assert findings.rows == 2


HOURS = {("UA fair", 1): (2, 7, 5), ("UA fair", 3): (1, 9, 9), ("UA windy", 3): (1, 0, 0)}
THREE, FOURTH = (("UA fair", 0, 3), (2, 7, 5)), (("UA fair", 3, 4), (1, 9, 9))
WINDY = ("UA windy", 3, 4), (1, 0, 0)


def test_windows_of_any_length_have_each_hour_once():
    findings = Findings()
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
def test_windows_that_are_absent_told_again_or_false_are_counted(windows, lost, doubled, wrong):
    findings = Findings()
    compare_windows(findings, HOURS, windows)
    assert (findings.lost, findings.doubled, findings.wrong) == (lost, doubled, wrong)
    assert findings.examples


def test_keys_and_values_are_read_as_faust_writes_them():
    assert window_key(b'["EWR-UA",[1357027200.0,1357030799.9]]') == ("EWR-UA", 376_952, 376_953)
    assert delays_row(b'{"departures":2,"minutes":7,"longest":9}') == (2, 7, 9)
    assert aircraft_row(b'{"flights":2,"miles":7,"cancelled":1}') == (2, 7, 1)


def test_the_verdict_is_verified_only_if_nothing_differs_and_every_kill_was_survived():
    assert CLEAN.verdict() == ("VERIFIED lost=0 doubled=0 wrong=0 flights=2 results=7 kills=1")
    assert replace(CLEAN, survived=0).verdict().startswith("FAILED")
    for broken in (Findings(lost=1), Findings(doubled=1), Findings(wrong=1)):
        assert replace(CLEAN, findings=broken).verdict().startswith("FAILED")


@pytest.mark.parametrize(("findings", "code"), [(Findings(), 0), (Findings(lost=1), 1)])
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
    assert plans == [Plan(flights=9, kills=1, breakage=Breakage.DOUBLE)]


def test_a_run_that_does_not_come_to_its_end_is_failed_as_well(monkeypatch):
    def run_demo(plan):
        raise Unreachable("Kafka is gone")

    monkeypatch.setattr(demo_run, "run_demo", run_demo)
    outcome = CliRunner().invoke(command.app, [])
    assert outcome.exit_code == Unreachable.exit_code
    assert outcome.stdout.splitlines()[-1].startswith("FAILED")
    assert "Kafka is gone" in outcome.stderr


def test_the_command_offers_every_breakage():
    assert [*get_args(command.Break)] == [each.value for each in Breakage]


@pytest.mark.parametrize(
    ("breakage", "expected"), [(Breakage.DROP, [1, 2]), (Breakage.DOUBLE, [0, 0, 1, 2])]
)
async def test_a_broken_agent_sees_few_flights_too_rarely_or_too_often(breakage, expected):
    async def work(flights):
        async for flight in flights:
            yield flight.id

    async def flights():
        for number in range(3):
            yield SimpleNamespace(id=number)

    agent = SimpleNamespace(fun=work)
    break_agent(agent, breakage)
    assert [number async for number in agent.fun(flights())] == expected


def test_a_kill_is_survived_when_all_partitions_moved_or_were_claimed_again():
    def stands(offset, owner):
        return CommittedOffset(Offset(offset), Marker(Incarnation(owner), CommitEpoch(3)))

    busy, idle = Partition("flights", 0), Partition("flights", 1)
    watch = Watch(None, None)
    watch.ends = {busy: 100, idle: 50}
    watch.committed = {busy: stands(10, "killed"), idle: stands(50, "killed")}
    watch.kills.append(Kill(0.0, "killed", {busy: 10, idle: 50}))
    watch.committed[idle] = stands(50, "heir")
    watch._note_recoveries()
    assert watch.is_recovering(), "the first partition stands where it stood"
    watch.committed = {busy: stands(11, "heir"), idle: stands(50, "killed")}
    watch._note_recoveries()
    assert watch.is_recovering(), "nobody looked after what was left in sinks"
    watch.committed[idle] = stands(50, "heir")
    watch._note_recoveries()
    assert not watch.is_recovering()
    assert watch.survived == 1


@pytest.mark.parametrize(("released", "is_over"), [*zip("hru", [True, False, False], strict=True)])
def test_workers_are_stopped_only_while_they_have_the_partitions(released, is_over):
    marker = Marker(Incarnation("one"), CommitEpoch(3), released=Handover(released))
    watch = Watch(None, None)
    for partition in partitions_of(FLIGHTS):
        watch.ends[partition] = 10
        watch.committed[partition] = CommittedOffset(Offset(10), marker)
    assert watch.has_read_old_partitions() == is_over


def test_flights_whose_records_are_deleted_meanwhile_are_looked_at_again(monkeypatch):
    def read(*_):
        raise DataAtRisk("fetch failed due to requested offset not available on the broker")

    reader = SimpleNamespace(remaining=lambda: 1, poll=read, close=lambda: None)
    monkeypatch.setattr(demo_watch, "ChangelogReader", lambda *_: reader)
    assert Watch(None, None).has_rest()


def test_a_worker_that_ends_by_itself_is_told_with_its_last_words(tmp_path):
    worker = worker_process("alone", "no_such_module_here:app", tmp_path, {})
    worker.start()
    worker._guard.wait()
    with pytest.raises(WorkerEnded, match="no_such_module_here"):
        worker.require_alive()
    worker.stop()


def test_a_worker_is_killed_and_started_again(tmp_path):
    worker = worker_process("alone", "unused:app", tmp_path, {})
    worker._command = [sys.executable, "-c", "import time; time.sleep(60)"]
    worker.start()
    worker.require_alive()
    worker.kill()
    worker.start()
    worker.require_alive()
    worker.stop()
    worker.require_alive()


def test_highlights_come_from_the_results():
    truth = Truth(
        hourly={("EWR-UA", 1): (2, 10, 9), ("JFK-B6", 1): (1, 90, 90)},
        aircraft={"US N102UW": (1, 500, 0), "UA N14228": (1, 400, 0)},
        reports={1: ("fair", 5), 2: ("fair", 5), 3: ("windy", 90), 4: ("windy", None)},
    )
    found = highlights(truth, demo_run.data_directory())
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
    assert asked == [("a:1,b:2", PacedPlan(flights=9, rate=7, seed=3))]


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
    monkeypatch.setattr(input_producer, "PlainProducer", Producer)
    flights = [FlightRow(n, 0, "EWR", "UA", 1, None, None) for n in range(100)]
    began_s = asyncio.get_running_loop().time()
    await input_producer.publish_flights(None, flights, rate=400)
    assert len(sent_s) == 100
    assert sent_s[-1] - began_s >= 0.19, "the third part of 40 comes 0.2 s after the beginning"


def test_a_version_that_speaks_early_sends_one_report(monkeypatch):
    monkeypatch.setattr(Muted, "produce", Muted.produce)
    fault_injection.speak_early()
    sent = []
    producer = SimpleNamespace(produce=lambda topic, *_: sent.append(topic))
    silent = Muted(producer, (), Succession(()))
    for topic in (WINDOWS, REPORTS, REPORTS):
        silent.produce(topic, b"key", b"value")
    assert sent == [REPORTS]


def test_a_version_that_forgets_windows_closes_those_of_a_day_again(monkeypatch):
    monkeypatch.setattr(Closed, "bound_ms", Closed.bound_ms)
    windows = Windows(1_000, 1_000)
    closed = Closed(windows, 1, {0: 10**9})
    before_ms = closed.bound_ms(0, 1, windows)
    fault_injection.forget_windows()
    assert closed.bound_ms(0, 1, windows) == before_ms - 86_400_000
