"""Runs the real command line, and checks that refusals and dry runs change nothing."""

from __future__ import annotations

import asyncio
import json
import shlex
import sys
from collections.abc import Callable
from types import SimpleNamespace
from typing import NamedTuple

import onceflow
from harness.commands.command_line import run_command
from onceflow.simulation.kafka.producer_sender import RecordSender
from onceflow.simulation.simulation import Simulation
from simulation.metadata_writes import MetadataWriteLog
from simulation.operations.ledger import require
from simulation.operations.wallet import Surroundings

REFUSAL_CODES = (2, 4)


class Result(NamedTuple):
    """A command, its exit code, its JSON output if it has any, and its messages."""

    line: str
    code: int
    document: dict
    messages: str

    @property
    def error(self) -> str:
        return self.messages.rpartition("onceflow: ")[2].strip()


class Terminal:
    """The operator's terminal."""

    def __init__(self, simulation: Simulation, surroundings: Surroundings, patch) -> None:
        self._simulation, self._databases = simulation, surroundings.databases
        self._metadata_writes = MetadataWriteLog(simulation.scheduler, patch)
        self._process, self._written = None, set[str]()
        enqueue = RecordSender.enqueue

        def note_and_enqueue(sender, topic, queued):
            if simulation.scheduler.current is self._process:
                self._written.add(topic)
            enqueue(sender, topic, queued)

        patch.setattr(RecordSender, "enqueue", note_and_enqueue)
        patch.setitem(sys.modules, "MODULE", SimpleNamespace())

    def run(self, line: str, make_app: Callable[[], onceflow.App]) -> Result:
        """Run a command, in which ``MODULE:APP`` is the application that ``make_app`` returns."""
        scheduler = self._simulation.scheduler

        def main():
            self._process, self._written = scheduler.current, set()
            self._metadata_writes.watch(line)
            sys.modules["MODULE"].APP = make_app()
            return run_command(*shlex.split(line), "--output", "json")

        self._trace("$ onceflow", line)
        is_stopped = all(each.process is None for each in self._simulation.workers)
        before = self._observe(is_stopped=is_stopped)
        code, output, messages = self._simulation.run_command(lambda: asyncio.to_thread(main))
        self._trace(f"exit code {code}", messages + output)
        self._metadata_writes.check()
        if code in REFUSAL_CODES or not ("--execute" in line or "savepoint create" in line):
            after = self._observe(is_stopped=is_stopped)
            changed = self._written | {e for e in before | after if before.get(e) != after.get(e)}
            if code and "dead-lettered" in messages and line.startswith("upgrade"):
                # A record can fail while the versions drain. Their roles are then changed back.
                changed = {each for each in changed if not each.endswith("-onceflow-positions")}
            require(not changed, "a refusal or a dry run wrote", line, sorted(changed), messages)
        return Result(line, code, json.loads(output or "{}"), messages)

    def _trace(self, title: str, text: str) -> None:
        self._simulation.scheduler.trace(title, text.replace(str(self._simulation.directory), ""))

    def _observe(self, *, is_stopped: bool) -> dict[str, object]:
        """Return all that only a command can change: much less while workers are running."""
        kafka = self._simulation.kafka
        topics = kafka._broker.topics
        found: dict[str, object] = {
            name: (each.topic_id, len(each.logs), dict(each.config))
            for name, each in topics.items()
        }
        if is_stopped:
            for name, each in topics.items():
                found[f"{name} records"] = (
                    [log.start_offset for log in each.logs],
                    len(each.committed_records),
                )
            offsets = {f"group {each}": kafka.committed(each) for each in [*kafka._broker.offsets]}
            found |= {name: each for name, each in offsets.items() if each}
            for name, database in self._databases.items():
                tables = database._take_snapshot().tables.values()
                used = [e for e in tables if e.prepared or e.markers or e.progress]
                found[f"sink {name}"] = len(database.rows), used
        return found
