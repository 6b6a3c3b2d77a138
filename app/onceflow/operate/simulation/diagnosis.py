"""Compares the results of runs, and finds the causes of differences by experiments."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cached_property
from typing import Final, NamedTuple

from onceflow.operate.simulation.protocol import (
    Cause,
    Origin,
    Outcome,
    Result,
    Run,
    Schedule,
    Workload,
)
from onceflow.operate.simulation.report import Finding, FindingKind

SUSPECTS_MAX: Final = 12
"""How many suspects of one cause get an experiment of their own."""

_STAGGERED_SEEDS: Final = (1, 2, 3)
_SHOWN_MAX: Final = 160
"""The characters of a result that a finding shows."""


class _Wording(NamedTuple):
    kind: FindingKind
    summary: str
    experiment: str
    advice: str


_WORDINGS: Final = {
    Cause.VARIABLE: _Wording(
        FindingKind.VARIABLE,
        "State is kept in the variable {suspect}, and {destinations} on it.",
        "after a restart",
        "Keep this state in a table (app.Table). A variable is lost in a crash, is not rolled back "
        "with a transaction, and does not move to another worker with its partition.",
    ),
    Cause.CLOCK: _Wording(
        FindingKind.CLOCK,
        "The application reads the clock with {suspect}, and {destinations} on it.",
        "at another time",
        "Use the time of the record (faust.current_event().timestamp) or a field of its value. The "
        "clock shows another time when a record is reprocessed.",
    ),
    Cause.RANDOM: _Wording(
        FindingKind.RANDOM,
        "The application draws {suspect}, and {destinations} on it.",
        "with another draw",
        "Derive the value from the record, for example from faust.current_event()."
        "idempotency_key() or with random.Random(key). A reprocessed record draws another value.",
    ),
}


class Difference(NamedTuple):
    """An example of how the results in one destination differ from those of the reference run."""

    expected: Result | None
    actual: Result | None

    def describe(self, destination: str, circumstance: str) -> str:
        return (
            f"{destination} without faults: {_shown(self.expected)}\n"
            f"{destination} {circumstance}: {_shown(self.actual)}"
        )


def differences(reference: Outcome, other: Outcome) -> dict[str, Difference]:
    """Compare the results of two runs as multisets, and return a difference by destination."""
    found: dict[str, Difference] = {}
    for destination in {**reference.results, **other.results}:
        expected, actual = (each.results.get(destination, []) for each in (reference, other))
        missing, extra = _unmatched(expected, actual), _unmatched(actual, expected)
        if missing:
            same_key = (each for each in extra if each.key == missing[0].key)
            found[destination] = Difference(missing[0], next(same_key, extra[0] if extra else None))
        elif extra:
            found[destination] = Difference(None, extra[0])
    return found


class Explanation(NamedTuple):
    """A finding, and the destinations whose results its cause affects."""

    finding: Finding
    destinations: frozenset[str]


class Diagnosis:
    """Repeats the reference run with single changes.

    Args:
        perform: Performs a run.
        workload: That of the reference run.
        reference: The outcome of the reference run.
    """

    def __init__(
        self, perform: Callable[[Run], Outcome], workload: Workload, reference: Outcome
    ) -> None:
        self._perform = perform
        self._workload = workload
        self._reference = reference

    @cached_property
    def _unrepeatable(self) -> dict[str, Difference]:
        """The differences of an identical run, whose causes the simulation does not control."""
        return self._differences(self._perform(Run(self._workload)))

    @cached_property
    def _timing_dependent(self) -> frozenset[str]:
        """The destinations whose results change with the arrival times of the input alone."""
        runs = [Run(self._workload, Schedule.STAGGERED, seed) for seed in _STAGGERED_SEEDS]
        return frozenset(name for run in runs for name in self._differences(self._perform(run)))

    def explanations(self) -> Iterator[Explanation]:
        """Yield an explanation for each suspect of the reference run that affects a result.

        All suspects of a cause are first changed together, as a restart changes them. Only if that
        has an effect are they changed one by one, since a cache and its flag must be reset
        together.
        """
        for cause, suspects in self._reference.suspects.items():
            names = [*suspects]
            outcome, joint = self._experiment(cause, names) if names else (self._reference, {})
            culprits: list[Explanation] = []
            for name in names[:SUSPECTS_MAX] if joint and len(names) > 1 else ():
                alone, found = self._experiment(cause, [name])
                if found := {each: found[each] for each in found if each in joint}:
                    culprits.append(self._explain(cause, [name], alone, found))
            if joint:
                yield from culprits or [self._explain(cause, names, outcome, joint)]

    def _differences(self, outcome: Outcome) -> dict[str, Difference]:
        return {} if outcome.error else differences(self._reference, outcome)

    def _experiment(self, cause: Cause, names: list[str]) -> tuple[Outcome, dict[str, Difference]]:
        """Change some suspects, and return the differences that only this change can explain."""
        outcome = self._perform(Run(self._workload, cause=cause, suspects=names))
        found = self._differences(outcome)
        excluded = set(self._unrepeatable if found else ())
        if found and outcome.commit_times != self._reference.commit_times:
            # The change has altered the schedule, as a random delay or an emptied cache does.
            excluded |= self._timing_dependent
        return outcome, {name: each for name, each in found.items() if name not in excluded}

    def _explain(
        self, cause: Cause, names: list[str], outcome: Outcome, found: Mapping[str, Difference]
    ) -> Explanation:
        destination, difference = next(iter(found.items()))
        if cause is Cause.VARIABLE:
            origin = outcome.suspects[cause].get(names[0], [Origin(None)])[0]
            suspect = " or ".join(names)
        else:
            origin = _origin_of(difference, self._reference.suspects[cause][names[0]])
            suspect = names[0].rpartition(" at ")[0] if len(names) == 1 else " or ".join(names)
        wording = _WORDINGS[cause]
        dependents = f"{' and '.join(found)} {'depends' if len(found) == 1 else 'depend'}"
        finding = Finding(
            wording.kind,
            wording.summary.format(suspect=suspect, destinations=dependents),
            wording.advice,
            origin.code,
            origin.agent,
            origin.record,
            evidence=difference.describe(destination, wording.experiment),
        )
        return Explanation(finding, frozenset(found))


def _origin_of(difference: Difference, reads: Sequence[Origin]) -> Origin:
    """Return the read that most likely led to a result: one of its step, and with its key."""
    result = difference.expected or difference.actual
    if result is None:
        return reads[0]
    return max(reads, key=lambda read: (read.step == result.step, read.key == result.key))


def _unmatched(results: Sequence[Result], others: Sequence[Result]) -> list[Result]:
    """Return the results that have no counterpart, in their order."""
    available = Counter((each.key, each.value) for each in others)
    unmatched: list[Result] = []
    for result in results:
        available[result.key, result.value] -= 1
        if available[result.key, result.value] < 0:
            unmatched.append(result)
    return unmatched


def _shown(result: Result | None) -> str:
    if result is None:
        return "(no such result)"
    text = f"{result.key} -> {result.value}" if result.key else result.value
    return text if len(text) <= _SHOWN_MAX else f"{text[:_SHOWN_MAX]}..."
