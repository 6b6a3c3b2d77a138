"""The tutorial, followed step by step: its files, its commands, and the output that it shows."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

TUTORIAL = (Path(__file__).parents[2] / "app/docs/tutorial.md").read_text("utf-8")
WITHOUT_KAFKA, _, WITH_KAFKA = TUTORIAL.partition("\n## 8. ")
BLOCK = re.compile(r"(?:`([\w.]+)`:\n\n)?```(\w+)\n(.*?)```", re.DOTALL)
"""A block, with the name of the file that the sentence before it ends in."""

NOT_RUN = ("pip ", "mkdir ", "onceflow kafka ")
VARIABLE = re.compile(r"in [\d.]+s$|^\d+:\d+ +\S+Z| +\[100%\]", re.MULTILINE)
"""Durations of tests, offsets and timestamps of records, and what depends on a terminal's width."""


def write_files(text, directory, renamed=str):
    for name, language, body in BLOCK.findall(text):
        if language in {"python", "json", "ini"}:
            with (directory / name).open("a") as file:
                file.write(renamed(body))


def follow(text, directory, renamed=str):
    """Write the files and run the commands in their order; return the commands that were run."""
    environ = {
        **os.environ,
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "PYTEST_ADDOPTS": f"--basetemp={directory / '.temporary'}",
    }
    commands = []
    for block in BLOCK.finditer(text):
        write_files(block[0], directory, renamed)
        for step in re.split(r"^\$ ", renamed(block[3]), flags=re.MULTILINE)[1:]:
            command, _, shown = step.partition("\n")
            if command.startswith(NOT_RUN):
                continue
            done = subprocess.run(
                ["bash", "-o", "pipefail", "-c", command],
                cwd=directory,
                env=environ,
                capture_output=True,
                text=True,
                check=False,
            )
            assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
            if not command.startswith("onceflow worker"):  # the tutorial leaves out its log
                assert lines_of(done.stdout + done.stderr) == lines_of(shown), command
            commands.append(command)
    return commands


def lines_of(output):
    return sorted(line.split() for line in VARIABLE.sub("", output).splitlines())


def test_the_steps_without_kafka_print_what_the_tutorial_shows(tmp_path):
    commands = follow(WITHOUT_KAFKA, tmp_path)
    assert [command.split()[1] for command in commands] == ["try", "try", "try", "-q", "try", "-q"]


@pytest.mark.kafka
@pytest.mark.long
def test_the_last_step_prints_what_the_tutorial_shows(tmp_path, kafka, unique):
    app_id = unique("stores")
    topics = "orders|payments|revenue|large-orders|orders-late|unpaid|review-requests"

    def renamed(text):
        text = text.replace("localhost:9092", kafka.bootstrap).replace('"stores"', f'"{app_id}"')
        return re.sub(rf'("|:app |sent to )({topics})(?=[" :\n])', rf"\1{app_id}-\2", text)

    write_files(WITHOUT_KAFKA, tmp_path, renamed)
    assert len(follow(WITH_KAFKA, tmp_path, renamed)) == 5
