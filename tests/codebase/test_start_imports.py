"""Imports take most of a start, so a small run must not import subsystems that it does not use."""

from __future__ import annotations

import re
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

README = Path(__file__).parents[2] / "README.md"

UNUSED_BY_ALL = """
    onceflow.coordinator.commit_reporter onceflow.coordinator.messages onceflow.debezium
    onceflow.demo onceflow.localkafka onceflow.observe.coordinator_monitoring onceflow.simulation
    onceflow.cli.dead_letter_formatting onceflow.operate.check onceflow.operate.dlq
    onceflow.operate.lag onceflow.operate.replay onceflow.operate.savepoint
    onceflow.operate.simulation onceflow.operate.upgrade onceflow.sinks.files onceflow.sinks.iceberg
    onceflow.sinks.mysql onceflow.sinks.postgresql onceflow.sinks.sqlite onceflow_consensus.client
    onceflow_consensus.server confluent_kafka.schema_registry fastavro google.protobuf jinja2
    jsonschema numpy psycopg pyarrow pyiceberg pymysql uvloop
    onceflow.columns.bulk_load_encoding onceflow.columns.parquet_encoding
    onceflow.engine.delivery.outbox_applier onceflow.sinks.kafka.sink onceflow.sinks.sql_outbox
"""

DRIVER = """
import asyncio, pathlib
from onceflow.testing import TopologyDriver
from shop import app

async def test():
    async with TopologyDriver(app, pathlib.Path("data")) as driver:
        await driver.feed("orders", {"cents": 3}, key="ann")
        await driver.settle()
        assert driver.table("spent") == {"ann": 3}

asyncio.run(test())
"""

# What a worker imports before it connects. The other runs cover the start of the engine.
WORKER = """
import onceflow.cli.worker, onceflow.http.server, onceflow.supervisor.shared_coordinator
import shop
"""

COMMAND = "from onceflow.cli import main; main({!r}.split())"

RUNS = {
    "help": (
        COMMAND.format("--help"),
        "onceflow.engine onceflow.operate onceflow.settings onceflow.cli.worker faust",
    ),
    "try": (
        COMMAND.format("try shop:app orders.jsonl --key customer"),
        "onceflow.http.server onceflow.supervisor",
    ),
    "driver": (
        DRIVER,
        "onceflow.cli onceflow.http.server onceflow.operate onceflow.supervisor",
    ),
    "worker": (WORKER, "onceflow.operate onceflow.testing"),
}


def read_readme_program() -> str:
    (program,) = re.findall(
        r"^# shop\.py$.*?(?=^```)", README.read_text(), re.MULTILINE | re.DOTALL
    )
    return program


@pytest.mark.parametrize("run", RUNS)
def test_small_run_imports_no_unused_subsystem(run: str, tmp_path: Path):
    (tmp_path / "shop.py").write_text(read_readme_program())
    (tmp_path / "orders.jsonl").write_text('{"customer": "ann", "cents": 3}\n')
    code, unused = RUNS[run]
    report = "import atexit, sys; atexit.register(lambda: print(*sys.modules))\n"
    done = subprocess.run(
        [sys.executable, "-c", report + code],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    imported = set(done.stdout.splitlines()[-1].split())
    assert "onceflow" in imported
    assert imported & {*UNUSED_BY_ALL.split(), *unused.split()} == set()


# The modules that these commands import in functions, because only a broker gets them that far.
INSPECTION = """
import onceflow.cli.dead_letter_formatting, onceflow.cli.dlq, onceflow.cli.record_formatting
import onceflow.cli.topic_commands, onceflow.operate.dlq.dead_letters
import onceflow.operate.records.topic_io, onceflow.operate.state.table_reader
import gc, importlib.metadata, mode.utils.imports, sys
from onceflow.cli import main

scans = []
mode.utils.imports.entry_points = lambda: scans.append(1) or importlib.metadata.entry_points()
sys.argv[1:] = "topology shop:app -o json".split()
gc.collect()
collections = gc.get_stats()
try:
    main()
finally:
    assert len(scans) == 1, "each scan reads a file of every installed package"
    assert gc.get_stats() == collections
    assert gc.get_freeze_count() > 100_000, "the exit would collect all imported modules"
    assert not onceflow.cli.console_output.is_terminal()
    unused = "onceflow.testing onceflow.operate.dlq.redrive onceflow.http.server pyarrow rich"
    assert not sys.modules.keys() & unused.split()
"""


def test_commands_that_process_nothing_do_no_needless_work_at_their_start(tmp_path: Path):
    (tmp_path / "shop.py").write_text(read_readme_program())
    subprocess.run([sys.executable, "-c", INSPECTION], cwd=tmp_path, env={}, check=True)


FORKED = """
import asyncio, pathlib, sys
from onceflow.supervisor.fork_server import _import_app
from onceflow.testing import TopologyDriver

_import_app("shop:app")
before = {*sys.modules}
from shop import app

async def test():
    async with TopologyDriver(app, pathlib.Path("data"), sinks="real") as driver:
        await driver.feed("orders", {"cents": 3})
        await driver.settle()

asyncio.run(test())
assert not (late := [name for name in {*sys.modules} - before if "onceflow" in name]), late
"""

OUTBOX_APP = """
import onceflow
from onceflow.sinks import SQLite

app = onceflow.App("shop")

@app.agent(app.topic("orders"), sink=[SQLite("shop.db", table="orders")])
async def store(stream):
    async for order in stream:
        yield order
"""


def test_fork_server_imports_all_that_an_outbox_sink_needs(tmp_path: Path):
    """A deployment may have replaced the files by the time that a worker is forked."""
    (tmp_path / "shop.py").write_text(OUTBOX_APP)
    with closing(sqlite3.connect(tmp_path / "shop.db")) as database:
        database.execute("CREATE TABLE orders (cents INTEGER)")
        subprocess.run([sys.executable, "-c", FORKED], cwd=tmp_path, check=True)
        assert database.execute("SELECT cents FROM orders").fetchall() == [(3,)]
