"""The result of simulating an application."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from textwrap import fill, indent
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from onceflow.observe.diagnostics import Diagnostic


class FindingKind(StrEnum):
    """The kind of mistake that a `Finding` describes."""

    VARIABLE = "state_in_variable"
    CLOCK = "depends_on_clock"
    RANDOM = "depends_on_random"
    REPEATED_CALL = "repeated_call"
    UNSTABLE_KEY = "unstable_idempotency_key"
    DIFFERENCE = "results_differ"
    BACKLOG = "depends_on_backlog"
    FAILURE = "worker_failed"
    BLOCKED = "blocked_operation"
    DIAGNOSTIC = "diagnostic"
    NOTHING_PROCESSED = "nothing_processed"


@dataclass(frozen=True, slots=True)
class RecordPosition:
    """The topic, partition and offset of a record in a simulation.

    The attribute ``input`` is the file and line that the record came from. It is None if the
    application produced the record.
    """

    topic: str
    partition: int
    offset: int
    input: str | None = None

    def __str__(self) -> str:
        position = f"{self.topic}[{self.partition}] offset {self.offset}"
        return position if self.input is None else f"{position} ({self.input})"


@dataclass(frozen=True, slots=True)
class Finding:
    """A mistake that the simulation found in an application.

    Attributes:
        kind: The kind of mistake, as a string such as `"state_in_variable"`.
        summary: One sentence that states the mistake.
        advice: How to fix the mistake.
        code: The source file and line of the mistake, if they are known.
        agent: The agent that ran this code. None in callbacks and at import time.
        record: The record that was being processed, with the attributes `topic`, `partition`,
            `offset` and `input` (file and line).
        seed: The first random seed whose run shows the mistake. None if the mistake was found
            without a crash.
        evidence: The results or HTTP calls that differed between runs or attempts.
    """

    kind: FindingKind
    summary: str
    advice: str
    code: str | None = None
    agent: str | None = None
    record: RecordPosition | None = None
    seed: int | None = None
    evidence: str = ""

    def __str__(self) -> str:
        fields = {"code": self.code, "agent": self.agent, "record": self.record, "seed": self.seed}
        lines = [f"{name + ':':8}{value}" for name, value in fields.items() if value is not None]
        details = [*lines, *self.evidence.splitlines(), _wrap_text(f"{'fix:':8}{self.advice}", 8)]
        title = _wrap_text(f"{self.kind}: {self.summary}", 2)
        return f"{title}\n" + indent("\n".join(details), "  ")


def build_diagnostic_finding(found: Diagnostic) -> Finding:
    summary = f"{found.selector}: {found.message}."
    return Finding(FindingKind.DIAGNOSTIC, summary, f"{found.fix}.", found.code)


@dataclass(frozen=True, slots=True)
class SimulationReport:
    """The result of `simulate`.

    Attributes:
        findings: One `Finding` per mistake.
        notes: Warnings of possible mistakes, other observations, and limits of what was checked.
        seeds: The number of seeds that were run.
        records: The number of input records.
        faults: How often each kind of fault was injected.
    """

    findings: list[Finding]
    notes: list[str]
    seeds: int
    records: int
    faults: dict[str, int]

    def assert_no_findings(self) -> None:
        """Raise `AssertionError` with the text of this report if it has a finding."""
        __tracebackhide__ = True
        if self.findings:
            raise AssertionError(str(self))

    def __str__(self) -> str:
        faults = ", ".join(f"{kind}: {count}" for kind, count in sorted(self.faults.items()))
        total = (
            f"{_format_count(len(self.findings), 'finding') if self.findings else 'No findings'} "
            f"in {_format_count(self.seeds, 'seed')} with {_format_count(self.records, 'record')}."
        )
        notes = [f"Note: {note}" for note in self.notes]
        injected = f" Injected faults: {faults}." if faults else ""
        return "\n\n".join([*map(str, self.findings), *notes, total + injected])


def _wrap_text(text: str, indentation: int) -> str:
    margin = " " * indentation
    return fill(text, 98, subsequent_indent=margin, break_long_words=False, break_on_hyphens=False)


def _format_count(count: int, noun: str) -> str:
    return f"{count:,} {noun}{'' if count == 1 else 's'}"
