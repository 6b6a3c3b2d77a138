"""Simulates an application once per random seed, and turns the outcomes into a report."""

from __future__ import annotations

import math
import os
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from io import BufferedReader
from pathlib import Path
from textwrap import indent
from typing import Any, Final

import msgspec

from onceflow.environment import env
from onceflow.errors import ConfigError, OnceflowError
from onceflow.operate.records.input_splitting import open_input
from onceflow.operate.simulation.difference_diagnosis import (
    FindingWithAffectedOutputs,
    NondeterminismCauseFinder,
    ResultDifference,
    compare_run_outcomes,
)
from onceflow.operate.simulation.report import (
    Finding,
    FindingKind,
    SimulationReport,
    build_diagnostic_finding,
)
from onceflow.operate.simulation.sandbox_launcher import SandboxLauncher
from onceflow.operate.simulation.sandbox_messages import (
    RECORDS_MAX,
    InputFile,
    InputRecord,
    Inspect,
    Run,
    RunSchedule,
    SandboxTaskOutcome,
    SimulationWorkload,
    StubResponse,
)
from onceflow.simulation.scheduler import START_WALL_S

_INPUT_BYTES_MAX: Final = 1 << 28
"""Ends an endless pipe. An input is held in memory, and only the sandbox can count its records."""

_YEAR_S: Final = 365 * 86_400
_DEFAULT_RECORD_AGE_S: Final = 86_400
"""The age, in seconds, that a simulated input record gets if it has no timestamp.

By default, a partition's idle timeout grows with the age of its records. At this age, the
timeout is far longer than a simulated outage. So an outage does not advance the
watermark, and closes no windows.
"""


@dataclass(frozen=True, slots=True)
class SimulationOptions:
    """The options of a simulation.

    ``on_progress`` is called with the number of runs that have finished. There is one run per seed.
    """

    seeds: Sequence[int]
    workers: int
    jobs: int | None
    responses: list[StubResponse]
    on_progress: Callable[[int], None] | None = None
    accept: Collection[str] = ()


def simulate(  # noqa: PLR0913 - the options of the command
    app: str,
    inputs: Mapping[str, str | Path | Iterable[Any]],
    *,
    key: str | Mapping[str, str] | None = None,
    time: str | None = None,
    seeds: int | Iterable[int] = 10,
    workers: int = 2,
    jobs: int | None = None,
    responses: Iterable[Mapping[str, Any]] = (),
    accept: Iterable[str] = (),
    verbatim: bool = False,
) -> SimulationReport:
    """Run an application under simulated crashes and rebalances, and report its mistakes.

    This is `onceflow simulate` as a function. It needs no Kafka broker, and the application runs in
    subprocesses that cannot reach a database or a service.

    Args:
        app: The application as `MODULE:APP`. It is imported afresh for every simulated worker.
        inputs: Maps each topic name to its input. An input is either the path of a file, as
            for `onceflow try`, or an iterable of values that can be encoded as JSON. The
            limit is 10,000 records in total.
        key: The name of the field that holds each record's key. To use a different field for
            each topic, pass a dict that maps topic names to field names.
        time: The name of the field that holds each record's timestamp.
        seeds: The number of runs with faults, or the seeds of these runs.
        workers: The number of simulated workers.
        jobs: How many seeds run in parallel. The default is the number of processors.
        responses: The responses to HTTP requests, as dicts with the optional keys `url` (a glob
            pattern), `method`, `status`, `json`, `text`, `headers` and `idempotent`. The first
            match applies. Other requests get the status 200 and the body `{}`.
        accept: The names of the topics, tables and sinks whose results may differ between runs.
        verbatim: Whether each line of a file is one record, even if it is an array or invalid JSON.

    Returns:
        A report with the attributes `findings` and `notes`. Its method `assert_no_findings()`
        raises `AssertionError` with the text of the report if there is a finding.

    Raises:
        ConfigError: The application cannot be imported, or an argument is not valid.
        OnceflowError: The application fails even without faults.
    """
    files: list[InputFile] = []
    for topic, source in inputs.items():
        field = key if key is None or isinstance(key, str) else key.get(topic)
        if isinstance(source, str | Path):
            content = read_input_bytes(str(source))
            files.append(InputFile(topic, str(source), content, field, time, is_verbatim=verbatim))
        else:
            content = msgspec.json.Encoder().encode_lines(source)
            name = f"inputs[{topic!r}]"
            files.append(InputFile(topic, name, content, field, time, is_verbatim=True))
    chosen = [*(range(1, seeds + 1) if isinstance(seeds, int) else seeds)]
    options = SimulationOptions(
        chosen,
        workers,
        jobs,
        parse_stub_responses([*responses]),
        accept=[accept] if isinstance(accept, str) else [*accept],
    )
    with SandboxLauncher(app) as launcher:
        return run_simulation(launcher, files, options)


def read_input_bytes(file: str | None) -> bytes:
    """Return the content of a file, or of the standard input."""
    name = file or "The input"
    try:
        with BufferedReader(open_input(file)) as source:
            content = source.read(_INPUT_BYTES_MAX + 1)
    except OSError as error:
        raise ConfigError(
            f"{name} cannot be read: {error.strerror}. Check the path and its permissions."
        ) from error
    if len(content) > _INPUT_BYTES_MAX:
        raise ConfigError(
            f"{name} has more than {_INPUT_BYTES_MAX >> 20} MiB. Nothing was simulated. Use a "
            "sample; a few hundred records are enough."
        )
    return content


def parse_stub_responses(raw: object) -> list[StubResponse]:
    """Validate the user's stub HTTP responses, and convert them to `StubResponse` objects."""
    try:
        return msgspec.convert(raw, list[StubResponse])
    except msgspec.ValidationError as error:
        raise ConfigError(
            f"The responses are not valid: {error}. Nothing was simulated. Pass a list of objects "
            f"with any of the fields {', '.join(StubResponse.__struct_fields__)}."
        ) from error


def run_simulation(
    launcher: SandboxLauncher, files: Sequence[InputFile], options: SimulationOptions
) -> SimulationReport:
    """Simulate the application with and without faults, and return a report of its mistakes."""
    if not options.seeds or options.workers < 1 or (options.jobs or 1) < 1:
        raise ConfigError("seeds, workers and jobs must be at least 1. Nothing was simulated.")
    inspected = raise_if_task_failed(launcher.perform(Inspect(options.responses, [*files])))
    count = len(inspected.records)
    if inspected.error is not None:
        return SimulationReport(inspected.findings, [], 0, count, {})
    if not 0 < count <= RECORDS_MAX:
        raise ConfigError(
            f"The input has {f'more than {RECORDS_MAX:,}' if count else 'no'} records. Nothing was "
            f"simulated. Use a sample of 1 to {RECORDS_MAX:,} records; a few hundred are enough."
        )
    workload = _build_workload(inspected.records, options)
    reference = raise_if_task_failed(launcher.perform(Run(workload)))
    if reference.error is not None:
        return SimulationReport(reference.findings, [], 0, count, {})
    launcher.preload = reference.modules
    sweep = _SeedOutcomeCollector(
        reference, NondeterminismCauseFinder(launcher.perform, workload, reference), options.accept
    )
    runs = [Run(workload, RunSchedule.FAULTS, seed) for seed in options.seeds]
    jobs = options.jobs or os.cpu_count() or 1
    with closing(launcher.run_all_in_parallel(runs, jobs)) as outcomes:
        for finished, (run, outcome) in enumerate(outcomes, 1):
            sweep.add(run.seed, outcome)
            if options.on_progress is not None:
                options.on_progress(finished)
    findings, notes = sweep.build_findings_and_notes()
    return SimulationReport(findings, notes, len(runs), count, dict(sweep.faults))


def raise_if_task_failed(outcome: SandboxTaskOutcome) -> SandboxTaskOutcome:
    """Raise the error of a failed simulation task, or else return the task's outcome.

    A task may fail because of a mistake in the application, such as an operation that the
    sandbox blocks. The outcome then lists the mistake in ``findings``. Such an outcome is
    returned despite its error, so that the report can show the findings.
    """
    if outcome.error is not None and not outcome.findings:
        is_usage = outcome.exit_code == ConfigError.exit_code
        raise (ConfigError if is_usage else OnceflowError)(outcome.error)
    return outcome


def _build_workload(records: list[InputRecord], options: SimulationOptions) -> SimulationWorkload:
    """Choose the simulation's start time, and the order in which the records arrive."""
    known_ms = [each.timestamp_ms for each in records if each.timestamp_ms is not None]
    # Whole years, so that a seed repeats exactly on the following days.
    latest_s = max([env.time(), *(each / 1000 for each in known_ms)]) + _DEFAULT_RECORD_AGE_S
    start_s = START_WALL_S + _YEAR_S * max(0, math.ceil((latest_s - START_WALL_S) / _YEAR_S))
    if len(known_ms) == len(records):
        records = _merge_by_timestamp(records)
    for index, record in enumerate(records):
        if record.timestamp_ms is None:
            record.timestamp_ms = int(start_s - _DEFAULT_RECORD_AGE_S) * 1000 + index
    return SimulationWorkload(records, start_s, options.workers, options.responses)


def _merge_by_timestamp(records: Sequence[InputRecord]) -> list[InputRecord]:
    """Interleave the topics by timestamp, and keep the order within each topic."""
    latest_ms: dict[str, int] = {}
    arrivals: list[tuple[int, int]] = []
    for index, record in enumerate(records):
        latest_ms[record.topic] = max(latest_ms.get(record.topic, 0), record.timestamp_ms or 0)
        arrivals.append((latest_ms[record.topic], index))
    return [records[index] for _, index in sorted(arrivals)]


class _SeedOutcomeCollector:
    """Collects the outcomes of the simulated runs with faults, one run per seed.

    A mistake that several runs show is reported once, with the lowest seed.
    """

    def __init__(
        self,
        reference: SandboxTaskOutcome,
        diagnosis: NondeterminismCauseFinder,
        accepted: Collection[str],
    ) -> None:
        self._accepted = accepted
        self.faults = Counter[str]()
        self._reference = reference
        self._diagnosis = diagnosis
        self._findings: list[Finding] = []
        self._differences: dict[str, dict[int, ResultDifference]] = {}

    def add(self, seed: int, outcome: SandboxTaskOutcome) -> None:
        self.faults.update(outcome.faults)
        self._findings += [replace(each, seed=seed) for each in outcome.findings]
        if outcome.error is None:
            for destination, difference in compare_run_outcomes(self._reference, outcome).items():
                self._differences.setdefault(destination, {})[seed] = difference
        elif not outcome.findings:
            summary = "A worker failed in a run with faults, but not in the run without faults."
            advice = (
                "Check for code that fails after a restart or a rebalance. If the error does not "
                "come from the application, report it as a bug in onceflow."
            )
            failure = Finding(FindingKind.FAILURE, summary, advice, evidence=outcome.error)
            self._findings.append(replace(failure, seed=seed))

    def build_findings_and_notes(self) -> tuple[list[Finding], list[str]]:
        """Return the mistakes (findings) and the other observations (notes) for the report.

        This call performs further simulated runs, to find out why results differ.
        """
        unique: dict[object, Finding] = {}
        for finding in sorted(self._findings, key=lambda each: each.seed or 0):
            unique.setdefault((finding.kind, finding.code), finding)
        explanations = [*self._diagnosis.find_explanations()]
        findings = [*map(self._attach_first_seed_to_finding, explanations), *unique.values()]
        notes = _list_report_caveats(self._reference)
        self._add_reference_findings(findings, notes)
        explained = frozenset[str]().union(*(each.destinations for each in explanations))
        backlog = self._diagnosis.compare_live_with_backlog()
        differing = self._differences.keys() - explained
        expected = {each for each in differing if self._is_expected_to_differ(each, backlog)}
        if unexplained := sorted(differing - expected):
            finding = self._build_unexplained_finding(unexplained)
            if self._reference.is_order_independent:
                findings.append(finding)
            else:  # The cause may be a timing that the runs without faults did not have.
                findings.append(finding)
        if names := sorted(expected):
            seeds = {seed for each in names for seed in self._differences[each]}
            notes.append(
                f"The results in {', '.join(names)} differed in {len(seeds)} of the seeds. They "
                "were accepted, or depend on the order between partitions or on commit boundaries "
                f"even without faults. For example, in seed {min(self._differences[names[0]])}:\n"
                + indent(self._describe_first_difference(names[0]), "  ")
            )
        if not (names := sorted(backlog.keys() - explained)):
            return findings, notes
        finding = Finding(
            FindingKind.BACKLOG,
            f"The results in {', '.join(names)} differ between live processing and a backlog.",
            'If they depend on the order of records, remove order="arrival", or give an agent '
            'without tables order="time". Lookups in a global table depend on timing even then. '
            "See 'onceflow docs record-order'.",
            evidence=backlog[names[0]].describe(names[0], "as a backlog", "live"),
        )
        # Some right results depend on commits. With order=, a program states what it expects.
        if self._reference.declares_order and not all(map(self._is_accepted, names)):
            return [*findings, finding], notes
        return findings, [*notes, str(finding)]

    def _is_accepted(self, destination: str) -> bool:
        return destination.partition(" ")[2] in self._accepted

    def _is_expected_to_differ(self, destination: str, backlog: Collection[str]) -> bool:
        """Return whether a difference is accepted, or timing alone has been seen to cause one."""
        if self._is_accepted(destination) or destination in backlog:
            return True
        is_possible = not self._reference.is_order_independent
        return is_possible and destination in self._diagnosis.timing_dependent_outputs

    def _add_reference_findings(self, findings: list[Finding], notes: list[str]) -> None:
        """Add what the run without faults has shown by itself."""
        reference = self._reference
        for each in reference.diagnostics:
            finding = build_diagnostic_finding(each)
            if each.is_error_if_strict:
                findings.append(finding)
            else:
                notes.append(str(finding))
        if topics := reference.failed_topics:
            finding = Finding(
                FindingKind.NOTHING_PROCESSED,
                f"Every record of {', '.join(topics)} failed or was not read.",
                "Fix the error or the input, so that the simulation reaches your code. "
                "'onceflow try' shows what happens to each record.",
            )
            findings.append(finding)

    def _attach_first_seed_to_finding(self, explanation: FindingWithAffectedOutputs) -> Finding:
        seeds = [s for each in explanation.destinations for s in self._differences.get(each, ())]
        return replace(explanation.finding, seed=min(seeds, default=None))

    def _build_unexplained_finding(self, destinations: Sequence[str]) -> Finding:
        return Finding(
            FindingKind.DIFFERENCE,
            f"The results in {', '.join(destinations)} depend on something other than the input.",
            "Look for state in a library object, a generator or a file, and for a clock or random "
            "numbers in a C library such as NumPy. Keep state in a table. If the difference is "
            "intended, name the topic, table or sink in --accept.",
            seed=min(self._differences[destinations[0]]),
            evidence=self._describe_first_difference(destinations[0]),
        )

    def _describe_first_difference(self, destination: str) -> str:
        by_seed = self._differences[destination]
        return by_seed[min(by_seed)].describe(destination, "with faults")


def _list_report_caveats(reference: SandboxTaskOutcome) -> list[str]:
    """Return notes about the limits of what the simulation has checked."""
    notes: list[str] = []
    if reference.dead_letters:
        notes.append(
            f"Without faults, {len(reference.dead_letters)} of the records went to the dead-letter "
            f"queue. The first error was:\n{indent(reference.dead_letters[0], '  ')}"
        )
    if reference.unanswered:
        notes.append(
            "These requests got the default response, status 200 with the body {}: "
            f"{', '.join(reference.unanswered)}. Supply responses if the application reads them."
        )
    if not reference.has_kernel_sandbox:
        notes.append(
            "This system has no seccomp filter, so only the connections of Python code were "
            "blocked. A C library that the application calls directly can reach the network."
        )
    return notes
