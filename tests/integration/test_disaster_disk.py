"""Follows "A lost or damaged disk" of the disaster recovery guide, with real files and Kafka."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections import Counter
from contextlib import contextmanager
from pathlib import Path

import pytest

from harness.workers.app_workers import Program

pytestmark = [pytest.mark.kafka, pytest.mark.long]

GUIDE = Path(__file__).parents[2] / "app/docs/disaster-recovery.md"
SECTION = GUIDE.read_text().partition("## A lost or damaged disk")[2].partition("\n## ")[0]
KEYS = [b"customer-%05d" % n for n in range(3000)]
APP = """
    import contextlib, os, onceflow

    app = onceflow.App(os.environ["APP"], topic_partitions=1, http="off", worker_id="w")
    totals = app.topic(f"{app.conf.id}-out", value_serializer="json")
    counts = app.Table("counts", default=int)

    @app.agent(app.topic(f"{app.conf.id}-in", key_type=str, value_serializer="json"))
    async def count(stream):
        async for key, _ in stream.items():
            total = "failed"
            with contextlib.suppress(Exception):
                total = counts[key] = counts[key] + 1
            await totals.send(key=key, value=total)
"""


@pytest.fixture
def program(tmp_path, kafka, unique):
    made = Program(tmp_path, APP, bootstrap=kafka.bootstrap, app_id=unique("disk"))
    (tmp_path / "program.py").rename(tmp_path / "shop.py")
    return made


@contextmanager
def run_worker(program, disk, before=""):
    """Run the guide's command, with ``disk`` in the place of its new disk."""
    [command] = re.findall(r"\$ (.+)", SECTION)
    environ = {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "APP": program.app_id,
        "ONCEFLOW_BROKER": program.bootstrap,
    }
    with subprocess.Popen(
        ["/bin/sh", "-c", f"{before}exec env {command.replace('new-disk', str(disk))}"],
        cwd=program.directory,
        env=os.environ | environ,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    ) as process:
        try:
            yield process
        finally:
            process.kill()


def count_once_more(program, disk, times):
    """Have a new worker count each key, check all totals, and return the worker's log."""
    with run_worker(program, disk) as process:
        log = ""
        while "task_running" not in log:
            line = process.stdout.readline()
            assert line, log
            log += line
        program.send(f"{program.app_id}-in", [(key, b"1", 0, None) for key in KEYS])
        rows = program.wait_values(f"{program.app_id}-out", times * len(KEYS))
        process.terminate()
        log += process.stdout.read()
        assert process.wait() == 0, log
    expected = {b"%d" % (n + 1): len(KEYS) for n in range(times)}
    assert Counter(value for *_, value in rows) == expected
    assert "record_failed" not in log
    return log


def test_totals_stay_exact_on_a_damaged_disk_and_on_its_replacement(program, tmp_path):
    old = tmp_path / "old"
    count_once_more(program, old, 1)
    largest = max(old.rglob("*.sst"), key=lambda each: each.stat().st_size)
    content = bytearray(largest.read_bytes())
    content[len(content) // 2] ^= 1
    largest.write_bytes(content)
    next(old.rglob("topics.json")).write_bytes(b"")

    log = count_once_more(program, old, 2)
    for event in ("store_damaged", "store_rebuilt", "data_file_damaged"):
        assert event in log
        assert event in SECTION

    count_once_more(program, tmp_path / "new", 3)


def test_a_start_without_space_names_the_directory(program, tmp_path):
    with run_worker(program, tmp_path / "full", "ulimit -f 0; ") as process:
        log = process.stdout.read()
        assert process.wait() == 1
    assert str(tmp_path / "full") in log
    assert "Free up space" in " ".join(log.split())
    assert "Traceback" not in log
