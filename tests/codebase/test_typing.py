"""Type checkers accept correct programs, and report every marked mistake in a wrong one."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from codebase.sources import ROOT

PROGRAMS = sorted(Path(__file__).with_name("typed_programs").glob("*.py"))
MARKED = {
    (path.name, number)
    for path in PROGRAMS
    for number, line in enumerate(path.read_text("utf-8").splitlines(), 1)
    if line.endswith("# rejected")
}


def run(directory: Path, *command: str | Path) -> str:
    ended = subprocess.run(
        [sys.executable, "-m", *command], cwd=directory, capture_output=True, text=True, check=False
    )
    assert ended.returncode in (0, 1), ended.stdout + ended.stderr
    assert ended.stdout, ended.stderr
    return ended.stdout


def test_pyright_in_strict_mode_reports_exactly_the_marked_lines(tmp_path):
    for path in PROGRAMS:  # outside the repository, so that its settings do not apply
        shutil.copy(path, tmp_path)
    (tmp_path / "pyrightconfig.json").write_text('{"typeCheckingMode": "strict"}')
    report = json.loads(
        run(tmp_path, "basedpyright", "--outputjson", "--pythonpath", sys.executable)
    )
    errors = {
        (Path(each["file"]).name, each["range"]["start"]["line"] + 1): each["message"]
        for each in report["generalDiagnostics"]
        if each["severity"] == "error"
    }
    assert MARKED
    assert errors.keys() == MARKED, {place: errors.get(place) for place in errors.keys() ^ MARKED}


@pytest.mark.long
def test_mypy_reports_only_the_marked_lines_and_accepts_the_examples_and_the_demo(tmp_path):
    examples = [path for path in (ROOT / "examples").iterdir() if path.is_dir()]
    demo = shutil.copy(ROOT / "app/onceflow/demo/app.py", tmp_path / "demo_app.py")
    options = ("--config-file", ROOT / "pyproject.toml", "--cache-dir", tmp_path / "cache")
    report = run(tmp_path, "mypy", *options, *PROGRAMS, *examples, demo)
    errors = re.findall(r"(\w+\.py):(\d+): error", report)
    assert {(name, int(line)) for name, line in errors} == MARKED, report
