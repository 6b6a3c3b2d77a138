"""The page of examples lists every example, and `onceflow try` prints what the manual shows."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "app/docs/examples.md").read_text("utf-8")
FEATURES = {path.stem for path in (ROOT / "examples/features").glob("*.py")} - {"test_features"}


def test_the_page_lists_every_example_and_no_other():
    paths = (ROOT / "examples").glob("*/*.py")
    programs = {path.stem for path in paths if path.parent.name != "shop"} - {"__init__"}
    assert set(re.findall(r"`(\w+)\.py`", PAGE)) == programs


def test_every_feature_example_has_a_test():
    tests = (ROOT / "examples/features/test_features.py").read_text("utf-8")
    assert set(re.findall(r'load\("(\w+)"\)', tests)) == FEATURES


@pytest.mark.parametrize("page", ["README.md", "app/docs/testing.md", "app/docs/examples.md"])
def test_try_prints_what_the_page_shows(page, tmp_path):
    program = re.search(r"```python\n(.*?)```", (ROOT / "README.md").read_text("utf-8"), re.DOTALL)
    (tmp_path / "shop.py").write_text(program[1])
    shutil.copy(ROOT / "examples/features/repartitioning.py", tmp_path)
    text = (ROOT / page).read_text("utf-8")
    lines = re.search(r"^\$ printf .*?(?=```)", text, re.DOTALL | re.MULTILINE)[0].splitlines()
    done = subprocess.run(
        " && ".join(line[2:] for line in lines if line.startswith("$ ")),
        shell=True,
        cwd=tmp_path,
        env={**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"},
        capture_output=True,
        text=True,
        check=True,
    )
    assert done.stdout.splitlines() == [line for line in lines if not line.startswith("$ ")]
