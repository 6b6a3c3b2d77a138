"""The process that forks workers, with real processes and without Kafka."""

from __future__ import annotations

import os
import sys
from contextlib import asynccontextmanager

import pytest

import onceflow
from onceflow.engine.adapter.worker import reinitialize_after_fork
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.supervisor.fork_server import ForkServerClient
from onceflow.supervisor.worker_supervisor import WORKER_PROGRAM

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux lets workers be forked")

PROGRAM = "import onceflow\napp = onceflow.App('forked')\n"
REFUSED = ["program:app", "--nonsense"]
"""Arguments with which a worker ends at once, with 2."""


@asynccontextmanager
async def prepared(folder, program):
    """The process for a module of this text."""
    (folder / "program.py").write_text(program)
    reading, writing = os.pipe()
    path = os.pathsep.join([str(folder), os.environ.get("PYTHONPATH", "")])
    environ = {**os.environ, "PYTHONPATH": path, "OWN": "0"}
    process = ForkServerClient([*WORKER_PROGRAM, "program:app"], environ, reading)
    try:
        yield process
    finally:
        await process.kill_server()
        os.close(reading)
        os.close(writing)


async def test_workers_are_children_whose_exit_codes_are_known(tmp_path):
    async with prepared(tmp_path, PROGRAM) as process:
        workers = [await process.fork(REFUSED, {}) for _ in range(2)]
        assert [await worker.wait() for worker in workers] == [2, 2]
        assert len({worker.pid for worker in workers}) == 2

        # A module that has changed is imported anew.
        (tmp_path / "program.py").write_text(f"{PROGRAM}file = open(__file__)\n")
        assert await process.fork(REFUSED, {}) is None
        assert "program.py" in process.unavailable_reason


@pytest.mark.parametrize(
    ("more", "why"),
    [
        (
            "from threading import *\nThread(target=Event().wait, daemon=True).start()",
            "threads: 1",
        ),
        ("import socket\nserver = socket.create_server(('127.0.0.1', 0))", "socket"),
        ("1 / 0", "cannot be imported"),
        ("import random\nnumbers = random.Random()", "program.py, line 4"),
        ("import os\nNAME = os.environ['OWN']", "at import time: OWN"),
    ],
)
async def test_a_program_that_is_not_fork_safe_is_not_forked(tmp_path, more, why):
    async with prepared(tmp_path, f"{PROGRAM}{more}\n") as process:
        assert await process.fork(REFUSED, {"OWN": "1"}) is None
        assert why in process.unavailable_reason


def test_a_forked_worker_has_names_and_settings_of_its_own(monkeypatch):
    app = onceflow.App("forked")
    runtime = get_runtime(app)
    before = runtime.context.incarnation, app.conf.reply_to
    monkeypatch.setenv("ONCEFLOW_WORKER_ID", "pod-1")
    reinitialize_after_fork(app)
    assert {runtime.context.incarnation, app.conf.reply_to}.isdisjoint(before)
    assert runtime.context.settings.worker_id == "pod-1"
