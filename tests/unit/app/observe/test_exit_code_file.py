"""The file of ``onceflow worker --metrics`` has the exit code after the process is gone."""

from __future__ import annotations

import subprocess
import sys
import time
from pathlib import Path

import pytest

from onceflow.observe.exit_code_file import ExitCodeFile


def read_code(path):
    name, _, value = path.read_text().splitlines()[-1].partition(" ")
    assert name == 'onceflow_exit_code{worker="shop-1"}'
    return float(value)


@pytest.mark.parametrize(
    ("program", "processes", "code"),
    [
        ("raise ConfigError('wrong')", 1, 2),
        ("env.exit(4)", 1, 4),
        ("env.exit(4)", 2, 4),
        ("env.exit(0)", 1, 0),
    ],
)
def test_the_command_leaves_its_exit_code(tmp_path, program, processes, code):
    (tmp_path / "shop.py").write_text(
        "from onceflow.environment import env\nfrom onceflow.errors import ConfigError\n" + program
    )
    options = f"--processes={processes}", "--metrics=shop-1.prom"
    command = [Path(sys.executable).with_name("onceflow"), "worker", "shop:app", *options]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, check=False)
    assert (done.returncode, read_code(tmp_path / "shop-1.prom")) == (code, code), done.stderr


def test_a_restart_keeps_the_code_until_it_has_run_for_a_while(tmp_path):
    path = tmp_path / "shop-1.prom"
    ExitCodeFile(path).run(lambda: 4)
    assert ExitCodeFile(path, 3600).run(lambda: int(read_code(path))) == 4

    def run_until_recovered():
        while read_code(path):
            time.sleep(0.001)
        return 2

    ExitCodeFile(path, 0).run(run_until_recovered)
    assert read_code(path) == 2


def test_a_graceful_shutdown_clears_the_code(tmp_path):
    path = tmp_path / "shop-1.prom"
    ExitCodeFile(path).run(lambda: 4)
    ExitCodeFile(path).run(lambda: 0)
    assert read_code(path) == 0


def test_a_file_that_cannot_be_written_does_not_change_the_code(tmp_path, capsys):
    assert ExitCodeFile(tmp_path / "missing" / "shop-1.prom").run(lambda: 4) == 4
    assert "--metrics cannot write" in capsys.readouterr().err
