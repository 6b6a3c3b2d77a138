"""The program of one supervised worker, up to where the engine takes over."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import onceflow
from onceflow.supervisor.worker_process import assign_worker_port_and_datadir
from onceflow.supervisor.worker_supervisor import WORKER_PROGRAM


def test_workers_share_neither_a_chosen_web_port_nor_data_directory():
    app = onceflow.App("shop", web_host="localhost", web_port=7000, datadir="shop-data")
    assert assign_worker_port_and_datadir(app, 3) == Path("shop-data/worker-3")
    assert app.conf.web_port == 7003
    assert str(app.conf.canonical_url) == "http://localhost:7003"


def test_the_default_web_port_is_left_to_each_worker():
    app = onceflow.App("shop")
    assign_worker_port_and_datadir(app, 3)
    assert app.conf.web_port == 6066


def test_an_application_that_cannot_be_imported_is_a_configuration_error(tmp_path: Path):
    reading, writing = os.pipe()
    try:
        done = subprocess.run(
            [
                *(WORKER_PROGRAM),
                "no_such_module:app",
                "--part=0",
                f"--lifeline={reading}",
                "--drain-bound-s=1",
                "--log-level=info",
            ],
            cwd=tmp_path,
            pass_fds=(reading,),
            capture_output=True,
            text=True,
            check=False,
        )
    finally:
        os.close(reading)
        os.close(writing)
    assert done.returncode == 2, done.stderr
    assert "no_such_module" in done.stderr
    assert sys.executable == WORKER_PROGRAM[0]
