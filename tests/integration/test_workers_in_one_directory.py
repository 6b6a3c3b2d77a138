"""Several ``onceflow worker`` commands in one directory share one embedded coordinator."""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

from harness.state.query_clients import free_ports
from harness.waiting import until
from integration.test_web_application import WITH_SINK, count_waiting_reports
from onceflow.supervisor.embedded_coordinator import find_running_coordinator

pytestmark = pytest.mark.kafka


@contextmanager
def run_workers(directory, environ, name, processes):
    """Run the command until its first worker has started. Yield it, and that worker's port."""
    (port,) = free_ports(1)
    program = Path(sys.executable).with_name("onceflow")
    command = [program, "worker", "orders:app", f"--processes={processes}"]
    environ = {**environ, "ONCEFLOW_HTTP": f"127.0.0.1:{port}"}
    log = directory / f"{name}.log"
    with (
        log.open("w") as file,
        subprocess.Popen(command, cwd=directory, env=environ, stdout=file, stderr=file) as process,
    ):
        try:
            until(lambda: process.poll() or log.read_text().count('"worker_started"') >= processes)
            assert process.returncode is None, log.read_text()
            yield process, port
        finally:
            process.terminate()
    assert "used by another process" not in log.read_text()


@pytest.mark.parametrize(
    "processes", [(1, 1), *(pytest.param(e, marks=pytest.mark.long) for e in ((2, 1), (1, 2)))]
)
def test_the_second_command_takes_the_coordinator_over(
    kafka, unique, postgres_place, tmp_path, processes
):
    (tmp_path / "orders.py").write_text(WITH_SINK)
    directory = tmp_path / "data" / "coordinator"
    environ = {
        **os.environ,
        "APP": unique("shared"),
        "BROKER": f"onceflow://{kafka.bootstrap}",
        "DSN": postgres_place.dsn(),
        "FAUST_DATADIR": str(directory.parent),
    }
    with run_workers(tmp_path, environ, "first", processes[0]) as (first, _):
        until(lambda: find_running_coordinator(directory))
        address = find_running_coordinator(directory)
        with run_workers(tmp_path, environ, "second", processes[1]) as (_, port):
            first.terminate()
            first.wait()
            until(lambda: find_running_coordinator(directory))
            assert find_running_coordinator(directory) == address
            until(lambda: count_waiting_reports(port) == 0)
    assert find_running_coordinator(directory) is None
