"""The package with the newest dependency versions that ``pyproject.toml`` allows.

All other tests use the lock file, but a user's installation does not.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from harness.kafka.cluster import VARIABLE

pytestmark = [pytest.mark.kafka, pytest.mark.long]

REPOSITORY = Path(__file__).parents[2]
FOR_TESTS = ("hypothesis", "pytest", "pytest-asyncio", "pytest-randomly", "pytest-timeout")
MOVING = "test_an_application_moves_to_onceflow_with_its_state_and_back"


def test_a_fresh_installation_moves_an_application_and_back(kafka, tmp_path):
    python = tmp_path / "bin" / "python"
    subprocess.run([sys.executable, "-m", "venv", tmp_path], check=True)
    pip = [python, "-m", "pip", "install"]
    if shutil.which("uv"):
        pip = ["uv", "pip", "install", "--python", python]
    subprocess.run([*pip, "--quiet", f"{REPOSITORY}[java,registry]", *FOR_TESTS], check=True)
    done = subprocess.run(
        [python, "-m", "pytest", "-q", "tests/integration/test_migration.py", "-k", MOVING],
        cwd=REPOSITORY,
        env={**os.environ, VARIABLE: kafka.bootstrap},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout
