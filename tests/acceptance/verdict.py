"""Compares what a run observed with what a user expects: the right results, in time."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator

from acceptance.model import DATABASE, Downtime, Expected, Observations, Result

SLACK_S = 15
"""How long a result may take once it is due. That covers commits, rebalances and idle timeouts."""

Finding = tuple[str, str]
"""A symptom, such as "late alarms", and an example."""


def schedule(
    expected: Iterable[Expected], downtimes: list[Downtime], call_s: float
) -> list[Expected]:
    """Postpone the results that downtime interrupts, and those that wait for calls.

    Only the calls for one key wait for each other.
    """
    scheduled, free_s = [], {}
    for each in expected:
        due_s = max(each.due_s, free_s.get(each.key, 0)) if each.needs_call else each.due_s
        is_dependent = each.needs_call or each.output == DATABASE
        for start_s, end_s, is_partial in sorted(downtimes):
            if start_s - SLACK_S < due_s < end_s and (is_dependent or not is_partial):
                due_s = end_s
        if each.needs_call:
            due_s = free_s[each.key] = due_s + call_s
        scheduled.append(each._replace(due_s=due_s))
    return scheduled


def find_symptoms(
    expected: list[Expected], seen: Observations, true_warnings: Collection[str]
) -> dict[str, list[str]]:
    """Return the examples of each symptom. A run without symptoms has passed."""
    findings = [
        *_compare_outputs(expected, seen.results),
        *(("dead letter", error) for error in seen.dead_letters),
        *(("repeated call", f"{each}: {n} calls") for each, n in seen.calls.items() if n > 1),
        *((f"warning {e}", text) for e, text in seen.warnings.items() if e not in true_warnings),
        *(("worker exit", cause) for cause in seen.exits),
    ]
    symptoms = defaultdict(list)
    for symptom, example in findings:
        symptoms[symptom].append(example)
    return dict(sorted(symptoms.items()))


def describe(symptoms: dict[str, list[str]]) -> str:
    return "\n".join(f"  {name} ({len(each)}): {each[0]}" for name, each in symptoms.items())


def _compare_outputs(expected: list[Expected], results: list[Result]) -> Iterator[Finding]:
    by_key = defaultdict(lambda: ([], []))
    for each in (*expected, *results):
        by_key[each.output, each.key][isinstance(each, Result)].append(each)
    for (output, _), (wanted, found) in by_key.items():
        yield from (_compare_row if output == DATABASE else _compare_records)(wanted, found)


def _compare_records(expected: list[Expected], results: list[Result]) -> Iterator[Finding]:
    """Check that a key has each expected record once, and no other."""
    left = [*results]
    for each in expected:
        result = next((result for result in left if result.value == each.value), None)
        if result is not None:
            left.remove(result)
        yield from _check_arrival(each, result)
    yield from (_report("wrong", result) for result in left)


def _compare_row(expected: list[Expected], results: list[Result]) -> Iterator[Finding]:
    """Check the versions of a row. An upsert may skip a version, but never go back to one."""
    versions, reached = [each.value for each in expected], 0
    for result in results:
        if result.value in versions[reached:]:
            following = versions.index(result.value, reached) + 1
            for each in expected[reached:following]:
                yield from _check_arrival(each, result)
            reached = following
        elif result.value in versions:
            yield _report("stale", result, f" replaced {json.dumps(versions[reached - 1])}")
        else:
            yield _report("wrong", result)
    yield from (_report("missing", each) for each in expected[reached:])


def _check_arrival(expected: Expected, result: Result | None) -> Iterator[Finding]:
    if result is None:
        yield _report("missing", expected)
    elif (delay_s := result.committed_s - expected.due_s) > SLACK_S:
        yield _report("late", expected, f" came {delay_s:.1f} s after it was due")


def _report(kind: str, result: Expected | Result, remark: str = "") -> Finding:
    return f"{kind} {result.output}", f"{result.key}: {json.dumps(result.value)}{remark}"
