"""SIGTERM and Ctrl-C end a command at any time of its start.

A PID namespace needs privileges, so the program only claims to be process 1. The exit code shows
whether a handler took the signal (143), which is all that the real process 1 can rely on.
"""

import signal
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

PROGRAM = """
import os, signal, sys
from onceflow import cli
from onceflow.stop_signal import restart_process

def command(_):
    if sys.argv[1] == "before the command":
        return
    if sys.argv[1] == "in a restart":
        restart_process([sys.executable, sys.argv[0], "restarted", sys.argv[2]], os.environ)
    try:
        signal.raise_signal(signal.SIGTERM)
    except BaseException:  # as some libraries do during their import
        pass

if sys.argv[1] == "before the command":
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})  # as the image's entry point does
if sys.argv[1] in {"before the command", "restarted"}:
    signal.raise_signal(signal.SIGTERM)
os.getpid = lambda: int(sys.argv[2])
cli.app = command
cli.main()
"""


@pytest.mark.parametrize("when", ["before the command", "in the command", "in a restart"])
@pytest.mark.parametrize(("pid", "code"), [(1, 128 + signal.SIGTERM), (7, -signal.SIGTERM)])
def test_sigterm_ends_a_command(when, pid, code, tmp_path):
    (tmp_path / "program.py").write_text(PROGRAM)
    command = [sys.executable, tmp_path / "program.py", when, str(pid)]
    assert subprocess.run(command, check=False).returncode == code


INTERRUPTED = """
import signal, sys
from importlib import import_module

def press_ctrl_c(event, arguments):
    if event == "import" and arguments[0].partition(".")[0] not in {"onceflow", "__future__"}:
        signal.raise_signal(signal.SIGINT)

signal.signal(signal.SIGINT, signal.default_int_handler)
sys.addaudithook(press_ctrl_c)
getattr(import_module(sys.argv[1]), sys.argv[2])()
"""


def test_ctrl_c_during_the_first_import_of_a_library_is_quiet():
    project = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text())["project"]
    command = [sys.executable, "-c", INTERRUPTED, *project["scripts"]["onceflow"].split(":")]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (130, "")
