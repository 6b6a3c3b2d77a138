"""Compares the results of simulated runs, and finds out why the results differ.

To test a possible cause, the fault-free run is repeated with only that cause changed.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cached_property
from typing import Final, NamedTuple

from msgspec import structs

from onceflow.operate.simulation.report import Finding, FindingKind
from onceflow.operate.simulation.sandbox_messages import (
    NondeterminismCause,
    ObservedResult,
    OperationOrigin,
    Run,
    RunSchedule,
    SandboxTaskOutcome,
    SimulationWorkload,
)

SUSPECTS_MAX: Final = 12
"""The maximum number of possible causes of nondeterminism to test individually.

The limit applies separately to variables, clock reads and random draws.
"""

LIVE_RECORDS_MAX: Final = 200
"""How many records are compared live and as a backlog. Live, each needs its own commits."""

_STAGGERED_SEEDS: Final = (1, 2, 3)
_RESULT_CHARACTERS_MAX: Final = 160
"""Maximum length of a result that is quoted in a finding."""


class _FindingTemplate(NamedTuple):
    kind: FindingKind
    summary: str
    experiment: str
    advice: str


_FINDING_TEMPLATES: Final = {
    NondeterminismCause.VARIABLE: _FindingTemplate(
        FindingKind.VARIABLE,
        "State is kept in the variable {suspect}, and {destinations} on it.",
        "after a restart",
        "Keep this state in a table (app.Table). A variable is lost in a crash, is not rolled back "
        "with a transaction, and does not move to another worker with its partition.",
    ),
    NondeterminismCause.CLOCK: _FindingTemplate(
        FindingKind.CLOCK,
        "The application reads the clock with {suspect}, and {destinations} on it.",
        "at another time",
        "Use the time of the record (faust.current_event().timestamp) or a field of its value. The "
        "clock shows another time when a record is reprocessed.",
    ),
    NondeterminismCause.RANDOM: _FindingTemplate(
        FindingKind.RANDOM,
        "The application draws {suspect}, and {destinations} on it.",
        "with another draw",
        "Derive the value from the record, for example from faust.current_event()."
        "idempotency_key() or with random.Random(key). A reprocessed record draws another value.",
    ),
}


class ResultDifference(NamedTuple):
    """A result that differs between the fault-free run (``expected``) and another run.

    A field is None if its run has no such result.
    """

    expected: ObservedResult | None
    actual: ObservedResult | None

    def describe(self, destination: str, circumstance: str, usual: str = "without faults") -> str:
        return (
            f"{destination} {usual}: {_format_result(self.expected)}\n"
            f"{destination} {circumstance}: {_format_result(self.actual)}"
        )


def compare_run_outcomes(
    reference: SandboxTaskOutcome, other: SandboxTaskOutcome
) -> dict[str, ResultDifference]:
    """Compare the results of two simulated runs, ignoring their order.

    Return one example difference for each destination (topic, sink or table) that differs.
    """
    differences: dict[str, ResultDifference] = {}
    for destination in {**reference.results, **other.results}:
        expected, actual = (each.results.get(destination, []) for each in (reference, other))
        missing, extra = (
            _find_unmatched_results(expected, actual),
            _find_unmatched_results(actual, expected),
        )
        if missing:
            same_key = (each for each in extra if each.key == missing[0].key)
            differences[destination] = ResultDifference(
                missing[0], next(same_key, extra[0] if extra else None)
            )
        elif extra:
            differences[destination] = ResultDifference(None, extra[0])
    return differences


class FindingWithAffectedOutputs(NamedTuple):
    """A mistake found in the application, with the topics, sinks and tables that it affects."""

    finding: Finding
    destinations: frozenset[str]


class NondeterminismCauseFinder:
    """Finds the variables, clock reads and random draws that affect an application's results.

    It repeats the fault-free simulated run (the reference run) with one change at a time.

    Args:
        perform: Executes a simulated run and returns its outcome.
        workload: The input and settings of the reference run.
        reference: The outcome of the reference run.
    """

    def __init__(
        self,
        perform: Callable[[Run], SandboxTaskOutcome],
        workload: SimulationWorkload,
        reference: SandboxTaskOutcome,
    ) -> None:
        self._perform = perform
        self._workload = workload
        self._reference = reference

    @cached_property
    def _unrepeatable_results(self) -> dict[str, ResultDifference]:
        """The results that differ between two identical simulated runs without faults.

        Such a difference comes from a source of nondeterminism that the simulation does not
        control.
        """
        return self._compare_with_reference(self._perform(Run(self._workload)))

    @cached_property
    def timing_dependent_outputs(self) -> frozenset[str]:
        """The topics, sinks and tables whose results depend on when the input arrives."""
        runs = [Run(self._workload, RunSchedule.STAGGERED, seed) for seed in _STAGGERED_SEEDS]
        return frozenset(
            name for run in runs for name in self._compare_with_reference(self._perform(run))
        )

    def compare_live_with_backlog(self) -> dict[str, ResultDifference]:
        """Return the results of the first records that differ if they arrive as a backlog."""
        if self._reference.is_order_independent:
            return {}
        workload = structs.replace(
            self._workload, records=self._workload.records[:LIVE_RECORDS_MAX]
        )
        live = self._perform(Run(workload, RunSchedule.LIVE))
        backlog = self._perform(Run(workload, RunSchedule.BACKLOG))
        return {} if live.error or backlog.error else compare_run_outcomes(live, backlog)

    def find_explanations(self) -> Iterator[FindingWithAffectedOutputs]:
        """Yield a finding for each variable, clock read or random draw that affects a result."""
        for cause, suspects in self._reference.suspects.items():
            names = [*suspects]
            # First change all candidates of a kind together, as a restart does. For example, a
            # cache and its "loaded" flag must be reset together.
            outcome, joint = self._run_experiment(cause, names) if names else (self._reference, {})
            culprits: list[FindingWithAffectedOutputs] = []
            for name in names[:SUSPECTS_MAX] if joint and len(names) > 1 else ():
                alone, differences = self._run_experiment(cause, [name])
                if differences := {
                    each: differences[each] for each in differences if each in joint
                }:
                    culprits.append(self._build_explanation(cause, [name], alone, differences))
            if joint:
                yield from culprits or [self._build_explanation(cause, names, outcome, joint)]

    def _compare_with_reference(self, outcome: SandboxTaskOutcome) -> dict[str, ResultDifference]:
        return {} if outcome.error else compare_run_outcomes(self._reference, outcome)

    def _run_experiment(
        self, cause: NondeterminismCause, names: list[str]
    ) -> tuple[SandboxTaskOutcome, dict[str, ResultDifference]]:
        """Test whether the results depend on certain variables or calls.

        The fault-free run is repeated, with altered values for the variables or calls in
        ``names``. ``cause`` says whether these are variables, clock reads or random numbers.

        Return the outcome of the run, and the results that differ from the original run because of
        the altered values.
        """
        outcome = self._perform(Run(self._workload, cause=cause, suspects=names))
        differences = self._compare_with_reference(outcome)
        excluded = set(self._unrepeatable_results if differences else ())
        if differences and outcome.commit_times != self._reference.commit_times:
            # The change has altered the schedule, as a random delay or an emptied cache does.
            excluded |= self.timing_dependent_outputs
        return outcome, {name: each for name, each in differences.items() if name not in excluded}

    def _build_explanation(
        self,
        cause: NondeterminismCause,
        names: list[str],
        outcome: SandboxTaskOutcome,
        differences: Mapping[str, ResultDifference],
    ) -> FindingWithAffectedOutputs:
        destination, difference = next(iter(differences.items()))
        if cause is NondeterminismCause.VARIABLE:
            origin = outcome.suspects[cause].get(names[0], [OperationOrigin(None)])[0]
            suspect = " or ".join(names)
        else:
            origin = _find_likely_origin(difference, self._reference.suspects[cause][names[0]])
            suspect = names[0].rpartition(" at ")[0] if len(names) == 1 else " or ".join(names)
        wording = _FINDING_TEMPLATES[cause]
        dependents = (
            f"{' and '.join(differences)} {'depends' if len(differences) == 1 else 'depend'}"
        )
        finding = Finding(
            wording.kind,
            wording.summary.format(suspect=suspect, destinations=dependents),
            wording.advice,
            origin.code,
            origin.agent,
            origin.record,
            evidence=difference.describe(destination, wording.experiment),
        )
        return FindingWithAffectedOutputs(finding, frozenset(differences))


def _find_likely_origin(
    difference: ResultDifference, reads: Sequence[OperationOrigin]
) -> OperationOrigin:
    """Return the clock read or random draw that most likely caused a result to differ."""
    result = difference.expected or difference.actual
    if result is None:
        return reads[0]
    return max(reads, key=lambda read: (read.step == result.step, read.key == result.key))


def _find_unmatched_results(
    results: Sequence[ObservedResult], others: Sequence[ObservedResult]
) -> list[ObservedResult]:
    """Return the ``results`` that have no equal counterpart in ``others``, in order."""
    available = Counter((each.key, each.value) for each in others)
    unmatched: list[ObservedResult] = []
    for result in results:
        available[result.key, result.value] -= 1
        if available[result.key, result.value] < 0:
            unmatched.append(result)
    return unmatched


def _format_result(result: ObservedResult | None) -> str:
    if result is None:
        return "(no such result)"
    text = f"{result.key} -> {result.value}" if result.key else result.value
    return text if len(text) <= _RESULT_CHARACTERS_MAX else f"{text[:_RESULT_CHARACTERS_MAX]}..."
