"""The shop guide, followed as written: one day is backfilled, and all rows are correct."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from shop_check.judge import judged

DOCS = Path(__file__).parents[2] / "app/docs"
SECTION = (DOCS / "shop.md").read_text("utf-8").partition("## Backfill a day")[2].partition("\n## ")
COMMANDS = re.findall(r"^\$ ((?:python|onceflow) .*)", SECTION[0], re.MULTILINE)

pytestmark = [pytest.mark.kafka, pytest.mark.long]


def test_the_commands_of_the_guide_backfill_one_day(tmp_path, kafka, postgres_place):
    directory = shutil.copytree(DOCS.parents[1] / "examples/shop", tmp_path / "shop")
    environ = {
        **os.environ,
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "SHOP_BROKER": f"onceflow://{kafka.bootstrap}",
        "SHOP_DATABASE": postgres_place.dsn(),
    }
    assert len(COMMANDS) == 7
    for command in COMMANDS:
        done = subprocess.run(
            command,
            shell=True,
            cwd=directory,
            env=environ,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
    assert "review" in done.stdout
    assert judged(directory, postgres_place.dsn(), directory / "shop.db") == {}
