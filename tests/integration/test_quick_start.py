"""The quick start, followed as written: its files, commands and documented output."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from harness.databases.server_process import is_alive, list_process_tree
from harness.waiting import until

GUIDE = (Path(__file__).parents[2] / "app/docs/quick-start.md").read_text("utf-8")
(PROGRAM,) = re.findall(r"```python\n(.*?)```", GUIDE, re.DOTALL)
COMMANDS = [
    line.partition("  #")[0].removeprefix("$ ").rstrip()
    for block in re.findall(r"```console\n(.*?)```", GUIDE, re.DOTALL)
    for line in block.splitlines()
    if line.startswith("$ ")
]
SPENT = "onceflow state get shop:app spent customer-0"
WORKERS = "onceflow worker shop:app --processes 2"
SEND = "onceflow topic send shop:app orders --key customer < orders.jsonl"
REFUSAL = re.compile(r"        if order.cents < 0:\n            raise .*\n")

pytestmark = [pytest.mark.kafka, pytest.mark.long]


class Desk:
    """A directory with the guide's files, and names of topics that are this test's own."""

    def __init__(self, directory: Path, bootstrap: str, app_id: str) -> None:
        self.directory = directory
        program = PROGRAM.replace("localhost:9092", bootstrap).replace('"shop"', f'"{app_id}"')
        self.orders = f"{app_id}-orders"
        program = program.replace('"orders"', f'"{self.orders}"')
        (directory / "shop.py").write_text(program.replace('"totals"', f'"{app_id}-totals"'))
        # Partitions of killed workers are given up as soon as Kafka allows.
        own = {"ONCEFLOW_SESSION_TIMEOUT_MS": "6000"}
        self.environ = {
            **os.environ,
            **own,
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        }
        self.workers: subprocess.Popen | None = None

    def start(self, command: str) -> None:
        assert command in COMMANDS
        with (self.directory / "log").open("ab") as log:
            self.workers = subprocess.Popen(
                command.split(), cwd=self.directory, env=self.environ, stdout=log, stderr=log
            )

    def stop(self) -> None:
        assert self.workers is not None
        self.workers.send_signal(signal.SIGINT)
        assert self.workers.wait() == 0, (self.directory / "log").read_text()[-3000:]

    def run(self, command: str, more: str = "") -> str:
        """Run a command as the guide has it; ``more`` are options behind it."""
        assert command in COMMANDS
        done = subprocess.run(
            command.replace("shop:app orders", f"shop:app {self.orders}") + more,
            shell=True,
            cwd=self.directory,
            env=self.environ,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def kill_workers(self) -> int:
        assert self.workers is not None
        found = [
            pid
            for pid in list_process_tree(self.workers.pid)
            if b"onceflow.supervisor.worker_process" in Path(f"/proc/{pid}/cmdline").read_bytes()
        ]
        for pid in found:
            os.kill(pid, signal.SIGKILL)
        until(lambda: not any(map(is_alive, found)))
        return len(found)

    def spent(self) -> int | None:
        assert SPENT in COMMANDS
        done = subprocess.run(
            [*SPENT.split(), "-o", "json"],
            cwd=self.directory,
            env=self.environ,
            capture_output=True,
            text=True,
            check=False,
        )
        rows = json.loads(done.stdout)["rows"] if done.returncode == 0 else []
        return rows[0]["value"] if rows else None

    def wait_for(self, look, wanted) -> None:
        until(lambda: look() == wanted, lambda: (self.directory / "log").read_text()[-3000:])

    def letters(self) -> int:
        document = json.loads(self.run("onceflow dlq list shop:app", " -o json"))
        return len(document["letters"])


@pytest.fixture
def desk(tmp_path, kafka, unique):
    made = Desk(tmp_path, kafka.bootstrap, unique("shop"))
    yield made
    if made.workers is not None and made.workers.poll() is None:
        made.workers.kill()
        made.workers.wait()


def test_the_quick_start_gives_the_documented_result(desk):
    for command in COMMANDS[COMMANDS.index("onceflow --version") + 1 :][:2]:
        desk.run(command)
    tried = desk.run("onceflow try shop:app few.jsonl --key customer")
    assert tried.splitlines()[-1].split()[-2:] == ["customer-1", "300"]

    desk.start(WORKERS)
    ready = (desk.directory / "log").read_text
    desk.wait_for(lambda: ready().count("http_listening") >= 2, True)
    desk.wait_for(lambda: "partitions_assigned" in ready(), True)
    desk.run(SEND)
    desk.wait_for(desk.spent, 500_000)
    assert '"lag"' in desk.run("onceflow lag shop:app", " -o json")

    assert desk.kill_workers() == 3  # one of them forks the others
    desk.run(SEND)
    desk.wait_for(desk.spent, 1_000_000)

    (refund,) = (each for each in COMMANDS if each.startswith("echo"))
    desk.run(refund)
    desk.wait_for(desk.letters, 1)
    desk.stop()
    program = desk.directory / "shop.py"
    mended, count = REFUSAL.subn("", program.read_text())
    assert count == 1
    program.write_text(mended)
    desk.start(WORKERS)
    desk.run("onceflow dlq replay shop:app --all")
    assert desk.spent() == 1_000_000, "a replay is a dry run unless it is told otherwise"
    desk.run("onceflow dlq replay shop:app --all --execute")
    desk.wait_for(desk.spent, 999_500)
    desk.stop()
