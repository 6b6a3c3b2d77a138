"""The messages between ``onceflow simulate`` and its sandboxed subprocesses."""

from __future__ import annotations

from enum import StrEnum
from typing import Any, Final

from msgspec import UNSET, Struct, field

from onceflow.observe.diagnostics import Diagnostic
from onceflow.operate.simulation.report import Finding, RecordPosition

RECORDS_MAX: Final = 10_000
"""The maximum number of input records of a simulation.

The whole input is processed once per random seed. A few hundred records usually exercise as much
code as a larger input.
"""


class StubResponse(Struct, forbid_unknown_fields=True):
    """A canned response for simulated HTTP requests that match ``method`` and ``url``.

    ``url`` is a glob pattern.
    """

    url: str = "*"
    method: str | None = None
    status: int = 200
    json: Any = UNSET
    text: str | None = None
    headers: dict[str, str] = field(default_factory=dict[str, str])
    idempotent: bool = False


class InputFile(Struct):
    """The input for one topic, and the options for parsing it."""

    topic: str
    name: str
    content: bytes
    key: str | None = None
    time: str | None = None
    separator: str | None = None
    null: str | None = None
    has_headers: bool | None = None
    is_verbatim: bool = False


class InputRecord(Struct, array_like=True):
    """An encoded Kafka record for the simulation's input.

    The attribute ``source`` is the input file and line that the record came from.
    """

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
    """The way in which a simulated run receives its input, and whether faults are injected."""

    REFERENCE = "reference"
    """The baseline run, with one worker and no faults.

    The input is fed in groups, and all records of a group arrive at the same time.
    """
    STAGGERED = "staggered"
    """One worker and no faults, but partitions receive their records at different times."""
    LIVE = "live"
    """One worker finishes each record before the next one arrives."""
    BACKLOG = "backlog"
    """All records arrive while the worker is paused."""
    FAULTS = "faults"
    """Several workers, with crashes and rebalances."""


class Inspect(Struct, tag=True):
    """Asks the sandboxed process to prepare the input of a simulation.

    The process finds the application's input topics, and encodes the input lines as records.
    """

    responses: list[StubResponse]
    files: list[InputFile] = field(default_factory=list[InputFile])


class SimulationWorkload(Struct):
    """The input, start time (Unix seconds) and settings shared by all runs of a simulation."""

    records: list[InputRecord]
    start_s: float
    workers: int
    responses: list[StubResponse]


class Run(Struct, tag=True):
    """A task for the sandboxed process: simulate the application once.

    Some runs look for nondeterminism: they alter certain values, to see whether the results change.
    ``cause`` says what is altered: variables, clock reads or random numbers. ``suspects`` names the
    individual variables or calls.
    """

    workload: SimulationWorkload
    schedule: RunSchedule = RunSchedule.REFERENCE
    seed: int = 0
    cause: NondeterminismCause | None = None
    suspects: list[str] = field(default_factory=list[str])


class SandboxTaskRequest(Struct):
    """Asks a sandboxed process to inspect or run an application.

    The sandbox's seccomp filter kills the process if the process opens a TCP socket. The
    traceback of that call is then written to ``traceback_file``.
    """

    app_path: str
    task: Inspect | Run
    traceback_file: str


class OperationOrigin(Struct, frozen=True):
    """Where a simulated application performed an operation, such as reading the clock.

    The input is fed in numbered groups of records. ``step`` is the number of the current group.
    """

    code: str | None
    agent: str | None = None
    record: RecordPosition | None = None
    key: str = ""
    step: int = -1


class ObservedResult(Struct, frozen=True, array_like=True):
    """One result of a simulated run, as text.

    A result is an output record, a sink row, a dead-letter record or a table entry.
    """

    key: str
    value: str
    step: int


class SandboxTaskOutcome(Struct):
    """The observations that a sandboxed simulation task returns to the parent process.

    Attributes:
        error: Why the task did not complete. ``exit_code`` is the exit code for this error.
        results: Maps each destination, such as ``topic totals``, to the results that were observed
            there.
        suspects: Where the application read the clock, drew a random number or changed a variable.
            The outer key is the kind of operation, and the inner key is the name of the call or
            variable.
        commit_times: The simulated times of all commits. Two runs with equal commit times were
            scheduled identically.
        is_order_independent: Whether the application's structure guarantees that its results do not
            depend on timing.
        dead_letters: The errors of the records that failed.
        failed_topics: The topics on all of whose records an agent has failed, or that none reads.
        unanswered: The HTTP requests that no configured response matched.
        modules: The modules of onceflow, Faust and mode that the task has imported.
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
    declares_order: bool = False
    dead_letters: list[str] = field(default_factory=list[str])
    failed_topics: list[str] = field(default_factory=list[str])
    diagnostics: list[Diagnostic] = field(default_factory=list[Diagnostic])
    unanswered: list[str] = field(default_factory=list[str])
    faults: dict[str, int] = field(default_factory=dict[str, int])
    modules: list[str] = field(default_factory=list[str])
    has_kernel_sandbox: bool = False
