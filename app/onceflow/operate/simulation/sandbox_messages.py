"""The messages between the parent process and the processes that run the application."""

from __future__ import annotations

from enum import StrEnum
from typing import Any

from msgspec import UNSET, Struct, field

from onceflow.operate.simulation.report import Finding, RecordPosition


class StubResponse(Struct, forbid_unknown_fields=True):
    """The response to the HTTP requests that match a method and a URL pattern."""

    url: str = "*"
    method: str | None = None
    status: int = 200
    json: Any = UNSET
    text: str | None = None
    headers: dict[str, str] = field(default_factory=dict[str, str])
    idempotent: bool = False


class InputFile(Struct):
    """The numbered input lines for one topic, and the options for parsing them."""

    topic: str
    name: str
    lines: list[tuple[int, str]]
    key: str | None = None
    time: str | None = None
    separator: str | None = None
    null: str | None = None
    has_headers: bool | None = None


class InputRecord(Struct, array_like=True):
    """An encoded input record. ``source`` is its file and line."""

    topic: str
    key: bytes | None
    value: bytes | None
    timestamp_ms: int | None
    headers: list[tuple[str, bytes | None]]
    source: str


class NondeterminismCause(StrEnum):
    """A source of nondeterminism: a variable, the clock or random numbers."""

    VARIABLE = "variable"
    CLOCK = "clock"
    RANDOM = "random"


class RunSchedule(StrEnum):
    """The way in which a run receives its input, and whether faults are injected."""

    REFERENCE = "reference"
    """One worker, no faults. The records of a step arrive together."""
    STAGGERED = "staggered"
    """One worker and no faults, but partitions receive their records at different times."""
    FAULTS = "faults"
    """Several workers, with crashes and rebalances."""


class Inspect(Struct, tag=True):
    """A task that imports the application, lists its input topics and encodes the input lines."""

    responses: list[StubResponse]
    files: list[InputFile] = field(default_factory=list[InputFile])


class SimulationWorkload(Struct):
    """The input, start time (Unix seconds) and settings shared by all runs of a simulation."""

    records: list[InputRecord]
    start_s: float
    workers: int
    responses: list[StubResponse]


class Run(Struct, tag=True):
    """A sandbox task that simulates one run of the application.

    If ``cause`` is set, the run is an experiment. An experiment changes the variables, clock reads
    or random draws that are listed in ``suspects``.
    """

    workload: SimulationWorkload
    schedule: RunSchedule = RunSchedule.REFERENCE
    seed: int = 0
    cause: NondeterminismCause | None = None
    suspects: list[str] = field(default_factory=list[str])


class SandboxTaskRequest(Struct):
    """A task for a sandboxed process.

    If the seccomp filter kills the process, the traceback is written to ``traceback_file``.
    """

    app_path: str
    task: Inspect | Run
    traceback_file: str


class OperationOrigin(Struct, frozen=True):
    """The line of code, agent, record and input step at which an operation occurred."""

    code: str | None
    agent: str | None = None
    record: RecordPosition | None = None
    key: str = ""
    step: int = -1


class ObservedResult(Struct, frozen=True, array_like=True):
    """An output record, sink row, dead-letter record or table entry, as text."""

    key: str
    value: str
    step: int


class SandboxTaskOutcome(Struct):
    """The observations that a sandboxed task returns to the parent process.

    Attributes:
        error: Why the task did not complete. ``exit_code`` is the exit code for this error.
        results: The observed results by destination, such as ``topic totals``.
        suspects: The origins of the clock reads, random draws and changes of variables. They are
            keyed first by cause, and then by name.
        commit_times: The virtual times of all commits. Runs with equal times had the same schedule.
        is_order_independent: Whether the structure of the application rules out results that
            depend on timing.
        dead_letters: The errors of the records that failed.
        unanswered: The HTTP requests that no configured response matched.
        modules: The modules of onceflow that the task has imported.
    """

    error: str | None = None
    exit_code: int = 1
    findings: list[Finding] = field(default_factory=list[Finding])
    topics: list[str] = field(default_factory=list[str])
    records: list[InputRecord] = field(default_factory=list[InputRecord])
    results: dict[str, list[ObservedResult]] = field(
        default_factory=dict[str, list[ObservedResult]]
    )
    suspects: dict[NondeterminismCause, dict[str, list[OperationOrigin]]] = field(
        default_factory=dict[NondeterminismCause, Any]
    )
    commit_times: list[float] = field(default_factory=list[float])
    is_order_independent: bool = False
    dead_letters: list[str] = field(default_factory=list[str])
    unanswered: list[str] = field(default_factory=list[str])
    faults: dict[str, int] = field(default_factory=dict[str, int])
    modules: list[str] = field(default_factory=list[str])
    has_kernel_sandbox: bool = False
