"""How two outcomes of a design are compared: by their results, and by the times of those."""

from __future__ import annotations

import json
import math
import re
from collections import defaultdict
from typing import NamedTuple

from corpus.comparison import BOOKKEEPING, WALL_CLOCK, stable_headers
from corpus.comparison import observable_differences as find_content_differences
from corpus.generated.outcome import compact
from corpus.generated.outside import RETRY_AFTER_S
from corpus.generated.runner import RUN_S_MAX
from corpus.generated.traffic import RECOVERY_S
from corpus.results import Row

TOLERANCE_S = 3
"""How much later a result may appear: an idle worker's commit interval. A hold-up is longer."""
BACKOFF_S_MAX = 5
"""After the recovery, the time of the next retry is chance."""
FRESH_MS = 900
"""A timestamp that is younger at its commit comes from the wall clock, since input is older."""
EVENT_TIME_STEP_MS = 50
TIMED_HEADERS = {"onceflow-order", "onceflow-offset", "onceflow-log-offset", "onceflow-late-offset"}
"""The values of these headers have offsets, which depend on where commits fall."""
IDENTIFYING_FIELD = re.compile(r'"(n|user|start|last)": ?([^,}]+)')

WRONG_RESULTS = {"field_dropped", "records_left_behind", "update_lost"}
"""The diagnostics that a release reports only after a record, an update or a field was lost."""

ONLY_LOGGED = {
    *("ambiguous_key", "deduplication_late", "implausible_window_time", "late_after_silence"),
    *("private_fields_omitted", "ttl_time_ahead", "value_changes_in_transit"),
    "window_bounds_conflict",
}
"""The advice that the last release only logs, so that its driver cannot show it."""

_KEY_SCOPE = re.compile(r"\.[0-9a-f]{12}(?=-)")
"""The hash of the application and agent in an idempotency key, which 0.6.0 lacks."""


def list_results(outcome):
    """Map each topic, database, service and table to its rows, each with its time or None."""
    if outcome.error:
        return {"error": [(Row(value=outcome.error), None)]}
    found = {name: [(row, None) for row in rows] for name, rows in outcome.tables.items()}
    for name, records in outcome.records.items():
        if name.endswith("-changelog"):
            entries = sorted(compact(records).items())
            found[name] = [(Row(*place, value), None) for place, value in entries]
        elif not name.endswith((*BOOKKEEPING, "-rows")):
            for record in records:
                row = _to_row(record)
                named = dict(row.headers)
                source = named.get("onceflow-topic", named.get("onceflow-late-table", b"")).decode()
                found.setdefault(f"{name} {source}".strip(), []).append((row, record[-1]))
    for name, rows in outcome.rows.items():
        found[name] = [(Row(value=_to_text(row)), at_s) for at_s, row in rows]
    for name, requests in outcome.requests.items():
        # Calls are made at least once, and in any order.
        first = {
            Row(key=key and _KEY_SCOPE.sub("", key), value=_to_text(body)): at_s
            for at_s, body, key in requests[::-1]
        }
        found[name] = sorted(first.items(), key=repr)
    return {name: sorted(rows, key=_get_order_scope) for name, rows in found.items()}


def _to_text(value):
    return json.dumps(value, ensure_ascii=False, sort_keys=True)


def _read_fields(row):
    """Return the fields that say which record, window or timeout a result belongs to."""
    text = row.value.decode(errors="replace") if isinstance(row.value, bytes) else row.value or ""
    return dict(IDENTIFYING_FIELD.findall(text)[::-1])


def _identify(row):
    """Return what stays the same if a result has another value."""
    return row.key, frozenset(_read_fields(row).items()) or row.value


def _get_order_scope(result):
    """Only the results of one user keep their order, since partitions run independently."""
    row, _ = result
    return str(row.key or ""), _read_fields(row).get("user", "")


def _to_row(record):
    key, value, time_ms, headers, partition, committed_s = record
    # A record can inherit a time that an earlier one has got from the wall clock.
    is_event_time = (time_ms + 1) % EVENT_TIME_STEP_MS <= 1
    timestamp = time_ms if is_event_time and committed_s * 1000 - time_ms > FRESH_MS else WALL_CLOCK
    kept = [(name, None if name in TIMED_HEADERS else text) for name, text in headers]
    return Row(partition, key, value, timestamp, stable_headers(kept))


class Delay(NamedTuple):
    """The first of the results that have appeared too late, and their number."""

    due_s: float
    at_s: float
    value: bytes | str | None
    count: int = 1

    def __str__(self):
        times = f"at {self.at_s:.1f} s instead of {self.due_s:.1f} s"
        return f"{self.count} results, the first {times}: {self.value}"


class Contrast(str):
    """The description of a difference, with all the rows of both runs."""

    __slots__ = ("expected", "found")


def find_differences(expected, found, is_compared=lambda name, row: True):
    """Describe how ``found`` differs, by names such as ``orders-results:late``.

    The names are those of `corpus.comparison.differences`. In addition, ``:late`` has a `Delay`. No
    result is too early. If a run is incomplete, the results that it lacks are still to come.
    """
    before, after = (
        {
            name: [each for each in results if name == "error" or is_compared(name, each[0])]
            for name, results in list_results(outcome).items()
        }
        for outcome in (expected, found)
    )
    missing_s = None if found.is_complete or found.error else math.inf
    delays = {
        f"{name}:late": delay
        for name, results in before.items()
        if (delay := _find_delay(results, after.get(name, ()), missing_s))
    }
    for outcome, results in (expected, before), (found, after):
        if not (outcome.is_complete or found.error):
            before, after = _keep_reached(before, results), _keep_reached(after, results)
    rows = [{name: [row for row, _ in each[name]] for name in each} for each in (before, after)]
    contrasts = {name: Contrast(text) for name, text in find_content_differences(*rows).items()}
    for name, contrast in contrasts.items():
        contrast.expected, contrast.found = (each.get(name.rpartition(":")[0], []) for each in rows)
    return contrasts | delays


def _keep_reached(results, incomplete):
    """Leave out the final state, and the results to which an incomplete run did not get."""
    reached = {(name, _identify(row)) for name in incomplete for row, _ in incomplete[name]}
    return {
        name: [(r, at_s) for r, at_s in rows if at_s and (name, _identify(r)) in reached]
        for name, rows in results.items()
    }


def _find_delay(expected, found, missing_s):
    times = defaultdict(list)
    for row, at_s in found:
        times[_identify(row)].append(at_s)
    late = []
    for row, due_s in expected:
        candidates = times[_identify(row)]
        at_s = candidates.pop(0) if candidates else missing_s
        if due_s and at_s:
            retry_s = BACKOFF_S_MAX + RETRY_AFTER_S if due_s >= RECOVERY_S else 0
            if min(at_s, RUN_S_MAX) > due_s + TOLERANCE_S + retry_s:
                late.append(Delay(due_s, at_s, row.value))
    return min(late, key=lambda each: each.due_s)._replace(count=len(late)) if late else None


def find_diagnostic_differences(expected, found, has_cause=lambda selector: False):
    """Describe the changes of ``driver.diagnostics``, and new advice that has no cause.

    A diagnostic may become advice. A cause excuses no new diagnostic that is only a suspicion.
    """
    confirmed = {*filter(has_cause, found.diagnostics | found.advice)}
    wrong_results = {each for each in confirmed if each.partition(":")[0] in WRONG_RESULTS}
    advice = {each for each in found.advice if each.partition(":")[0] not in ONLY_LOGGED}
    # The late topic has the records that one reported as dropped, and outages are awaited.
    removed = "late_records_dropped", "outage_not_awaited"
    kept = {each for each in expected.diagnostics if not each.startswith(removed)}
    changes = {
        "diagnostics:new": found.diagnostics - expected.diagnostics - wrong_results,
        "diagnostics:missing": kept - found.diagnostics - found.advice,
        "advice:new": advice - expected.advice - expected.diagnostics - confirmed,
    }
    return {
        f"{change} {each.partition(':')[0]}": each
        for change, selectors in changes.items()
        for each in selectors
        if not (expected.error or found.error)
    }
