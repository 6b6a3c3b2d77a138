"""Runs ``onceflow savepoint`` in the simulation, and finds its cut in the broker's commit log."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Iterable
from pathlib import Path
from types import SimpleNamespace

import pytest
import typer

import onceflow
from onceflow import cli
from onceflow.cli.transaction_log_connection import CoordinatorCliOptions
from onceflow.ids import Partition
from onceflow.kafka.committed_offsets import OffsetAndMetadata
from onceflow.operate.savepoint.files import open_savepoint
from onceflow.simulation.kafka import CommittedTransaction
from onceflow.simulation.simulation import Simulation

REPEATS = "--accept", "repeated_rows", "--accept", "repeated_calls"
"""The options of a restore whose caller takes back the rows and calls since the cut."""


def run_savepoint_command(
    simulation: Simulation,
    make_app: Callable[[], onceflow.App],
    list_in_doubt: Callable[[], Iterable],
    command: str,
    *arguments: object,
) -> tuple[int, str]:
    """Run the command line on a machine of its own; return its exit code and its last message.

    The simulation has no coordinator, so the caller lists the in-doubt transactions.
    """
    lines, scheduler = [""], simulation.scheduler
    words = ["savepoint", command, "MODULE:APP", *map(str, arguments), "--output", "json"]

    def echo(text: str, *, err: bool = False) -> None:
        if err:
            lines.append(text.replace(str(simulation.directory), ""))
            scheduler.trace(command, lines[-1])

    def ask_coordinator(*_) -> dict:
        return {"transactions": [{"id": str(each)} for each in list_in_doubt()]}

    def main() -> int:
        simulation.kafka.network.unstalled_processes.add(scheduler.current)
        app = make_app()
        app.conf.datadir = simulation.directory / "operator"
        patch.setitem(sys.modules, "MODULE", SimpleNamespace(APP=app))
        with pytest.raises(SystemExit) as ended:
            cli.main([*words, "--broker", "simulated.invalid:9092"])
        return ended.value.code

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(typer, "echo", echo)
        patch.setattr(CoordinatorCliOptions, "run_request", ask_coordinator)
        return simulation.run_command(lambda: asyncio.to_thread(main)), lines[-1]


def read_saved_offsets(location: Path) -> dict[Partition, OffsetAndMetadata]:
    inputs = open_savepoint(str(location)).manifest.inputs
    return {each.partition: OffsetAndMetadata(each.offset, each.marker) for each in inputs}


def count_commits_before_cut(commits: list[CommittedTransaction], location: Path) -> int:
    """Return the length of the commit log up to the last transaction that a savepoint includes.

    A commit marker names one transaction, also if its offset has not moved.
    """
    saved = read_saved_offsets(location).items()
    return max((n for n, e in enumerate(commits, 1) if saved & e.offsets.items()), default=0)
