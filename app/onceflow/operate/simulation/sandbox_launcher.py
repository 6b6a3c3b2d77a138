"""Runs simulation tasks in sandboxed subprocesses, and interprets results and crashes."""

from __future__ import annotations

import re
import signal
import tempfile
from collections.abc import Generator, Iterable, Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import Any, Final, Self

import msgspec

from onceflow.observe.logs import LIBRARY_PATHS
from onceflow.operate.simulation.report import Finding, FindingKind
from onceflow.operate.simulation.sandbox import BLOCKED_TEXT, START_THREAD
from onceflow.operate.simulation.sandbox_messages import (
    Inspect,
    OperationOrigin,
    Run,
    SandboxTaskOutcome,
    SandboxTaskRequest,
)
from onceflow.simulation.runner import CrashedRunResult, run_in_subprocesses

PRELOAD_VARIABLE: Final = "SIMULATION_PRELOADED_MODULES"

_ENTRY_POINT: Final = "onceflow.operate.simulation.sandbox_main:perform"
_TRACEBACK_FRAME: Final = re.compile(r'File "([^"<]+)", line (\d+)')


class SandboxLauncher:
    """A context manager that runs each simulation task in a new sandboxed process.

    Attributes:
        preload: The modules to import once before `run_all_in_parallel` forks its processes, so
            that each process need not import them.
    """

    def __init__(self, app_path: str) -> None:
        self.preload: Sequence[str] = ()
        self._app_path = app_path
        self._cleanup = ExitStack()
        self._directory = Path(self._cleanup.enter_context(tempfile.TemporaryDirectory()))
        self._numbers = count()
        self._waiting: list[Inspect | Run] = []
        serial = self._run_on_fork_servers(iter(self._waiting.pop, None), jobs=1)
        self._serial = self._cleanup.enter_context(closing(serial))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._cleanup.close()

    def perform(self, task: Inspect | Run) -> SandboxTaskOutcome:
        """Run one simulation task in a new sandboxed process, and return its outcome.

        Successive calls fork their processes from the same fork server.
        """
        self._waiting.append(task)
        return next(self._serial)[1]

    def run_all_in_parallel(
        self, runs: Sequence[Run], jobs: int
    ) -> Generator[tuple[Run, SandboxTaskOutcome]]:
        """Execute simulated runs in parallel, and yield (run, outcome) as each run finishes."""
        if min(jobs, len(runs)) == 1:  # a new server would take longer than a small run
            return ((run, self.perform(run)) for run in runs)
        return self._run_on_fork_servers(runs, jobs)

    def _run_on_fork_servers(
        self, tasks: Iterable[Inspect | Run], jobs: int
    ) -> Generator[tuple[Any, SandboxTaskOutcome]]:
        running: dict[str, Inspect | Run] = {}

        def encode_request(task: Inspect | Run) -> object:
            file = str(self._directory / str(next(self._numbers)))
            running[file] = task
            return msgspec.to_builtins(SandboxTaskRequest(self._app_path, task, file))

        variables = {PRELOAD_VARIABLE: " ".join(self.preload)}
        responses = run_in_subprocesses(
            _ENTRY_POINT,
            map(encode_request, tasks),
            jobs=jobs,
            runs_per_child=1,
            variables=variables,
        )
        with closing(responses):
            for sent, response in responses:
                file = sent["traceback_file"]
                yield running.pop(file), _parse_sandbox_task_outcome(response, Path(file))


def build_blocked_operation_finding(operation: str, origin: OperationOrigin) -> Finding:
    """Return the finding for an operation that the sandbox has blocked."""
    if operation == START_THREAD:
        why = "A thread that the simulation does not schedule would make runs unrepeatable."
        advice = "Use asyncio.to_thread() or a task."
    else:
        why = "It was blocked, because a simulation must not reach real systems."
        advice = "Write to databases through a sink, and call services over HTTP."
    return Finding(
        FindingKind.BLOCKED,
        f"The application tried to {operation}. {why}",
        f"{advice} Or simulate a module that replaces this code; see 'onceflow docs simulation'.",
        origin.code,
        origin.agent,
        origin.record,
    )


def _parse_sandbox_task_outcome(response: Any, traceback_file: Path) -> SandboxTaskOutcome:
    operation = "open a connection or run a program from a C library"
    if isinstance(response, CrashedRunResult):
        if not response.message.endswith(f"code {-signal.SIGSYS}."):
            return SandboxTaskOutcome(error=response.message)
        # The dump lists the frames of each thread from the inside out.
        _, _, calling_thread = traceback_file.read_text().rpartition("Current thread")
        lines = _find_app_locations(calling_thread.partition("\n\n")[0])
        finding = build_blocked_operation_finding(
            operation, OperationOrigin(lines[0] if lines else None)
        )
        return SandboxTaskOutcome(error=finding.summary, findings=[finding])
    outcome = msgspec.convert(response, SandboxTaskOutcome)
    for error in [outcome.error or "", *outcome.dead_letters]:
        if outcome.has_kernel_sandbox and BLOCKED_TEXT in error:
            lines = _find_app_locations(error)
            finding = build_blocked_operation_finding(
                operation, OperationOrigin(lines[-1] if lines else None)
            )
            outcome.findings.append(replace(finding, evidence=error))
            outcome.error = finding.summary
            break
    return outcome


def _find_app_locations(traceback: str) -> list[str]:
    """Return ``file:line`` for the frames of a traceback that belong to the application."""
    return [
        f"{file.removeprefix(f'{Path.cwd()}/')}:{number}"
        for file, number in _TRACEBACK_FRAME.findall(traceback)
        if not file.startswith(LIBRARY_PATHS)
    ]
