"""`onceflow simulate` finds planted mistakes, names their causes, and reaches no real system."""

from __future__ import annotations

import json
import select
import shutil
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

import onceflow
from onceflow.cli import main
from onceflow.errors import ConfigError, OnceflowError
from onceflow.operate.simulation.report import FindingKind
from onceflow.operate.simulation.sandbox_launcher import SandboxLauncher
from onceflow.operate.simulation.sandbox_messages import RECORDS_MAX, Inspect

PROGRAMS = Path(__file__).parent / "user_programs"
SHOP = Path(__file__).parents[2] / "examples" / "shop"

ORDERS = [
    {"order": f"o{index}", "customer": customer, "cents": 100 + index}
    for index, customer in enumerate(["ann", "bob", "cy", "dee"] * 3)
]

HEADER = """\
import time

import onceflow

app = onceflow.App("shop", broker="onceflow://localhost:9092")
orders = app.topic("orders", key_type=str, value_serializer="json")
invoices = app.topic("invoices", key_type=str, value_serializer="json")
number = 0


@app.agent(orders)
async def bill(stream):
    global number
    async for customer, order in stream.items():
"""
FIRST_LINE = HEADER.count("\n") + 1

PLANTED = {
    FindingKind.VARIABLE: ["number += 1", "await invoices.send(key=customer, value=number)"],
    FindingKind.CLOCK: ["await invoices.send(key=customer, value=time.time())"],
    FindingKind.REPEATED_CALL: ["await app.http_client.post('https://pay.test/', json=order)"],
}


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    """A working directory with the orders, saved as Windows PowerShell saves them."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONDONTWRITEBYTECODE", "1")
    lines = "".join(f"{json.dumps(order)}\r\n" for order in ORDERS)
    (tmp_path / "orders.jsonl").write_text(lines, encoding="utf-16")
    return tmp_path


def write_agent(*lines: str) -> None:
    Path("billing.py").write_text(HEADER + "".join(f"        {line}\n" for line in lines))


def command(capfd, *arguments: str) -> tuple[int, str, str]:
    with pytest.raises(SystemExit) as exited:
        main(["simulate", *arguments])
    return exited.value.code, *capfd.readouterr()


def simulate(app: str = "billing:app", **options):
    options = {"key": "customer", "seeds": 1, "jobs": 1} | options
    return onceflow.simulate(app, {"orders": ORDERS}, **options)


def test_the_command_reports_a_counter_and_how_to_repeat_its_seed(capfd):
    write_agent(*PLANTED[FindingKind.VARIABLE])
    arguments = ["billing:app", "orders.jsonl", "--key", "customer"]
    code, output, messages = command(capfd, *arguments, "--seeds", "2", "--jobs", "2")
    assert code == 1
    assert output.startswith("state_in_variable: State is kept in the variable billing.number")
    assert f"code:   billing.py:{FIRST_LINE}\n  agent:  billing.bill\n" in output
    assert "offset 0 (orders.jsonl, line 1)\n  seed:   1\n" in output
    assert "1 finding in 2 seeds with 12 records" in output
    assert "2 of 2 seeds" in messages
    assert f"onceflow simulate {' '.join(arguments)} --seed 1\n" in messages
    assert "billing" not in sys.modules


def test_the_clock_in_a_result_and_a_request_without_a_key_are_reported():
    write_agent(*PLANTED[FindingKind.CLOCK], *PLANTED[FindingKind.REPEATED_CALL])
    report = simulate()
    assert [(each.kind, each.code, each.seed) for each in report.findings] == [
        (FindingKind.CLOCK, f"billing.py:{FIRST_LINE}", 1),
        (FindingKind.REPEATED_CALL, f"billing.py:{FIRST_LINE + 1}", 1),
    ]
    with pytest.raises(AssertionError, match=r"time\.time\(\), and topic invoices depends"):
        report.assert_no_findings()


@pytest.mark.long
@pytest.mark.parametrize("kind", PLANTED)
def test_the_default_options_find_a_planted_mistake_and_its_seed_repeats(kind, capfd):
    write_agent(*PLANTED[kind])
    arguments = ["billing:app", "orders.jsonl", "--key", "customer", "--output", "json"]
    code, output, _ = command(capfd, *arguments)
    [finding] = json.loads(output)["findings"]
    assert (code, finding["kind"], finding["agent"]) == (1, kind, "billing.bill")
    assert finding["code"] == f"billing.py:{FIRST_LINE}"
    assert finding["record"]["input"] == "orders.jsonl, line 1"
    _, repeated, _ = command(capfd, *arguments, "--seed", str(finding["seed"]))
    assert json.loads(repeated)["findings"] == [finding]


@pytest.mark.long
def test_each_mistake_is_reported_once_with_its_line_agent_and_record(directory):
    source = Path(shutil.copy(PROGRAMS / "mistakes.py", directory)).read_text().splitlines()
    report = simulate("mistakes:app")

    def label_of(finding):
        return source[int(finding.code.removeprefix("mistakes.py:")) - 1].split("  # ")[1]

    found = [(label_of(each), each.kind, each.agent) for each in report.findings]
    assert sorted(found) == [
        ("aiohttp", FindingKind.REPEATED_CALL, "mistakes.charge"),
        ("closure", FindingKind.VARIABLE, "mistakes.deduplicate"),
        ("counter", FindingKind.VARIABLE, "mistakes.bill"),
        ("datetime", FindingKind.CLOCK, "mistakes.stamp"),
        ("httpx", FindingKind.REPEATED_CALL, "mistakes.dispatch"),
        ("iterator", FindingKind.VARIABLE, "mistakes.issue"),
        ("local", FindingKind.VARIABLE, "mistakes.add"),
        ("random", FindingKind.RANDOM, "mistakes.identify"),
        ("requests", FindingKind.UNSTABLE_KEY, "mistakes.notify"),
        ("time", FindingKind.CLOCK, "mistakes.stamp"),
        ("urllib", FindingKind.REPEATED_CALL, "mistakes.dispatch"),
        ("uuid", FindingKind.RANDOM, "mistakes.identify"),
    ]
    assert all(each.record.input.startswith("inputs['orders'], line ") for each in report.findings)
    with pytest.raises(AssertionError, match=r"POST http://ship\.test:8080/parcels was repeated"):
        report.assert_no_findings()
    assert not (directory / "audit.db").exists()


@pytest.mark.long
def test_harmless_variables_clocks_draws_and_requests_are_not_reported(directory):
    shutil.copy(PROGRAMS / "harmless.py", directory)
    responses = [
        {"url": "https://rates.test/latest", "method": "get", "json": {"USD": 1.1}},
        {"url": "https://risk.test/*", "json": {"risk": 0.5}, "status": 201},
        {"url": "https://model.test/*", "text": "yes", "idempotent": True},
    ]
    report = simulate("harmless:app", responses=responses, seeds=[7, 8])
    report.assert_no_findings()
    assert "PUT https://crm.test/ann. Supply responses" in report.notes[0], report.notes
    assert not (directory / "archive").exists()


def test_the_shop_example_has_no_findings(directory, capfd):
    shutil.copy(SHOP / "shop.py", directory)
    subprocess.run([sys.executable, SHOP / "day.py", "30"], check=True, capture_output=True)
    files = [f"web-{name}={name}.jsonl" for name in ("customers", "orders", "payments", "clicks")]
    keys = ["-k", "customer", "-k", "web-orders=order", "-k", "web-payments=order"]
    code, output, _ = command(capfd, "shop:app", *files, *keys, "--time", "at", "--seeds", "1")
    assert (code, output.startswith("No findings in 1 seed")) == (0, True), output
    assert not (directory / "shop.db").exists()


@pytest.mark.long
def test_state_outside_of_variables_is_reported_as_a_difference():
    write_agent("await invoices.send(key=customer, value=next(numbers))")
    with Path("billing.py").open("a") as file:
        file.write("\n\nnumbers = iter(range(1000))\n")
    [finding] = simulate().findings
    assert (finding.kind, finding.seed) == (FindingKind.DIFFERENCE, 1)
    assert "topic invoices with faults: " in finding.evidence


@pytest.mark.long
def test_a_worker_that_cannot_restart_is_reported(directory):
    write_agent("pass")
    with Path("billing.py").open("a") as file:
        file.write("\n\nimport sys\nsys.starts = vars(sys).get('starts', 0) + 1\n")
        file.write("assert sys.starts == 1, 'started twice'\n")
    [finding] = simulate().findings
    assert (finding.kind, finding.seed) == (FindingKind.FAILURE, 1)
    assert "started twice" in finding.evidence


@pytest.mark.long
def test_an_application_that_fails_without_faults_is_an_error():
    write_agent("raise ValueError('no such customer')")
    source = Path("billing.py").read_text()
    Path("billing.py").write_text(source.replace("agent(orders)", "agent(orders, on_error='stop')"))
    with pytest.raises(OnceflowError, match="no such customer"):
        simulate()


def test_a_connection_of_an_agent_is_blocked_and_reported_even_if_it_catches_the_error():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        connect = f"await asyncio.open_connection(*{listener.getsockname()})"
        write_agent("import asyncio, contextlib", f"with contextlib.suppress(Exception): {connect}")
        [finding] = simulate().findings
        assert not select.select([listener], [], [], 0)[0]
    assert (finding.kind, finding.agent) == (FindingKind.BLOCKED, "billing.bill")
    assert (finding.code, finding.record.offset) == (f"billing.py:{FIRST_LINE + 1}", 0)


def test_the_sandbox_blocks_python_code_and_c_libraries_at_import_time(directory):
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.socket(socket.AF_UNIX) as local,
        tempfile.TemporaryDirectory() as sockets,
        SandboxLauncher("attempt:app") as launcher,
    ):
        port = listener.getsockname()[1]
        local.bind(path := f"{sockets}/.s.PGSQL.5432")
        local.listen()
        dsn = f"host=127.0.0.1 port={port}".encode()
        kafka = {"bootstrap.servers": f"127.0.0.1:{port}"}
        attempts = {
            f"import socket; socket.create_connection(('127.0.0.1', {port}))": "network address",
            f"import socket; socket.socket(socket.AF_UNIX).connect({path!r})": "PGSQL",
            f"from confluent_kafka import Producer; Producer({kafka})": "its own Kafka client",
            "import subprocess; subprocess.run(['touch', 'made'])": "run the program 'touch'",
            "import os; os.system('touch made')": "run the program",
            "import sqlite3; sqlite3.connect('made')": "open the SQLite database 'made'",
            "import threading; threading.Thread(target=print).start()": "start a thread",
        }
        if sys.platform == "linux":
            attempts |= {
                f"from psycopg import pq; pq.PGconn.connect({dsn!r})": "C library",
                f"import psycopg; psycopg.connect('host={sockets} port=5432')": "C library",
            }
        for attempt, operation in attempts.items():
            Path("attempt.py").write_text(f"# The attempt is in the next line.\n{attempt}\n")
            outcome = launcher.perform(Inspect([]))
            found = [(each.kind, each.code) for each in outcome.findings]
            assert found == [(FindingKind.BLOCKED, "attempt.py:2")], (attempt, outcome.error)
            assert operation in outcome.findings[0].summary
        assert not select.select([listener, local], [], [], 0)[0]
    assert not (directory / "made").exists()


@pytest.mark.parametrize(
    ("inputs", "options", "message"),
    [
        ({"orders": []}, {}, "has no records"),
        ({"orders": range(RECORDS_MAX + 1)}, {}, "more than 10,000 records"),
        ({"orders": "missing.jsonl"}, {}, "missing.jsonl cannot be read"),
        ({"orders": ORDERS}, {"seeds": 0}, "must be at least 1"),
        ({"orders": ORDERS}, {"responses": [{"body": ""}]}, "unknown field `body`"),
        ({"order": ORDERS}, {}, "does not read the topic order. .* are: orders"),
    ],
)
def test_invalid_arguments_are_rejected(inputs, options, message):
    write_agent("pass")
    with pytest.raises(ConfigError, match=message):
        onceflow.simulate("billing:app", inputs, **options)


@pytest.mark.long
def test_an_indented_array_gives_its_records():
    write_agent("pass")
    Path("orders.json").write_text(json.dumps(ORDERS, indent=2))
    report = onceflow.simulate("billing:app", {"orders": "orders.json"}, key="customer", seeds=1)
    assert (report.findings, report.records) == ([], len(ORDERS))


@pytest.mark.long
def test_verbatim_lines_are_one_record_each():
    write_agent("pass")
    Path("orders.json").write_text("[{}, {}, {}]\n[{}]\n")
    report = onceflow.simulate("billing:app", {"orders": "orders.json"}, seeds=1, verbatim=True)
    assert report.records == 2


def test_the_command_exits_with_2_for_a_line_without_the_key(capfd):
    write_agent("pass")
    code, _, messages = command(capfd, "billing:app", "orders.jsonl", "--key", "client")
    assert code == 2
    assert (
        "orders.jsonl was rejected, and nothing was simulated. Line 1 has no field 'client'"
        in messages
    )


RUNNING_TOTAL = """\
import onceflow

app = onceflow.App("shop", topic_partitions=4)
orders = app.topic("orders", key_type=str, value_serializer="json")
totals = app.topic("totals", value_serializer="json")
total = app.Table("total", default=int)


@app.agent(orders, order=%r)
async def add(stream):
    async for order in stream.group_by(lambda _: "all", name="all"):
        total["all"] += order["cents"]
        await totals.send(value=total["all"])
"""


@pytest.mark.parametrize(
    ("order", "kinds"),
    [("arrival", [FindingKind.BACKLOG]), pytest.param("time", [], marks=pytest.mark.long)],
)
def test_results_that_differ_in_a_backlog_are_reported(order, kinds):
    Path("billing.py").write_text(RUNNING_TOTAL % order)
    assert [each.kind for each in simulate().findings] == kinds


def write_windowed_program(line: str, options: str = "") -> None:
    Path("billing.py").write_text(
        HEADER.replace("agent(orders", f"agent(orders{options}")
        + f"        {line}\n"
        + "import functools\n"
        + "sums = app.Table('sums', default=int).tumbling(3600)\n"
        + "numbers = iter(range(1000))\n"
        + "first_sum = functools.cache(lambda key: sums[key].value())\n"
    )


@pytest.mark.parametrize(
    ("line", "options", "kind"),
    [
        ("sums['all'] += 1", "", FindingKind.DIAGNOSTIC),
        ("order['prize']", ", on_error='skip'", FindingKind.NOTHING_PROCESSED),
        pytest.param(
            "sums[customer] += 1 + first_sum(customer)",
            "",
            FindingKind.VARIABLE,
            marks=pytest.mark.long,
        ),
    ],
)
def test_a_broken_program_with_windows_has_a_finding(line, options, kind):
    write_windowed_program(line, options)
    report = onceflow.simulate("billing:app", {"orders": ORDERS}, key="customer", seeds=1)
    assert [each.kind for each in report.findings] == [kind]


@pytest.mark.long
def test_an_unexplained_difference_is_a_finding_unless_it_is_accepted():
    write_windowed_program("await invoices.send(value=next(numbers))")
    command = ["simulate", "billing:app", "orders.jsonl", "--key", "customer", "--seeds", "2"]
    for accepted, code in [("sums", 1), ("invoices", 0)]:
        with pytest.raises(SystemExit, match=str(code)):
            main([*command, "--accept", accepted])


@pytest.mark.long
def test_the_repartition_topic_of_an_agent_that_awaits_its_partitions_is_no_result(monkeypatch):
    monkeypatch.setenv("ONCEFLOW_STRICT", "1")
    Path("billing.py").write_text(
        HEADER.replace("global number", "await app.tables.wait_until_recovery_completed()").replace(
            "stream.items()", "stream.group_by(str, name='all').items()"
        )
        + "        await invoices.send(value=order)\n"
    )
    report = onceflow.simulate("billing:app", {"orders": ORDERS}, key="customer", seeds=4)
    assert (report.findings, [each for each in report.notes if "differ" in each]) == ([], [])


def test_try_prints_diagnostics():
    write_windowed_program("sums['all'] += 1")
    command = [Path(sys.executable).with_name("onceflow"), "try", "billing:app", "orders.jsonl"]
    done = subprocess.run(
        [*command, "--key", "customer"], capture_output=True, text=True, check=False
    )
    assert done.returncode == 2
    assert f"billing.py:{FIRST_LINE}: table_key_split:sums" in done.stderr


def test_advice_is_printed_but_fails_neither_try_nor_simulate(monkeypatch):
    monkeypatch.setenv("ONCEFLOW_STRICT", "1")
    write_windowed_program("sums[customer] += 1", ", concurrency=2, in_order='key'")
    command = [Path(sys.executable).with_name("onceflow"), "try", "billing:app", "orders.jsonl"]
    done = subprocess.run(
        [*command, "--key", "customer"], capture_output=True, text=True, check=True
    )
    assert "warning: concurrency_ignored:billing.bill" in done.stderr
    report = onceflow.simulate("billing:app", {"orders": ORDERS}, key="customer", seeds=1)
    assert report.findings == []
    assert any("concurrency_ignored" in each for each in report.notes)
