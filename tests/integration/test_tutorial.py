"""The tutorial, followed step by step: its files, its commands, and the output that it shows."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from harness.commands.tutorials import follow, write_files

TUTORIAL = (Path(__file__).parents[2] / "app/docs/tutorial.md").read_text("utf-8")
WITHOUT_KAFKA, _, WITH_KAFKA = TUTORIAL.partition("\n## 8. ")


def test_the_steps_without_kafka_print_what_the_tutorial_shows(tmp_path):
    commands = follow(WITHOUT_KAFKA, tmp_path)
    assert [command.split()[1] for command in commands] == ["try", "try", "try", "-q", "try", "-q"]


@pytest.mark.kafka
@pytest.mark.long
def test_the_last_step_prints_what_the_tutorial_shows(tmp_path, kafka, unique):
    app_id = unique("stores")
    topics = "orders|payments|revenue|large-orders|unpaid|review-requests"

    def renamed(text):
        text = text.replace("localhost:9092", kafka.bootstrap).replace('"stores"', f'"{app_id}"')
        text = text.replace("stores-late", f"{app_id}-late")
        return re.sub(rf'("|:app |sent to )({topics})(?=[" :\n])', rf"\1{app_id}-\2", text)

    write_files(WITHOUT_KAFKA, tmp_path, renamed)
    assert len(follow(WITH_KAFKA, tmp_path, renamed)) == 6
