"""The differences of generated programs that are meant. Any other difference is a fault.

Each rule gets the design, the part in which the difference shows, and its name and description.
"""

from __future__ import annotations

import json
import math
import re

from corpus.generated.traffic import RECOVERY_S, list_inputs

IDLE_AFTER_S = 5
DEAD_LETTERS = "shop-dead-letter"
PRICE = re.compile(r'"price":(?:null|{"n":(\d+))')
TOTAL = re.compile(r'"total": \d+')


def _compare_prices(name, text):
    """Return by how much the first differing result's price has grown. Later prices are higher."""
    prices = [PRICE.search(each) for each in str(text).replace(" ", "").split(",found")]
    if not ("-results" in name and name.endswith(":value") and all(prices)):
        return 0
    expected, found = (int(each[1] or -1) for each in prices)
    return found - expected


def _has_missed_changes(design, part, name, text):
    is_loading = part.reference == "global" and part.traffic == "backlog"
    change = _compare_prices(name, text)
    return (is_loading and change > 0) or (part.reference == "rekeyed" and change != 0)


def _has_seen_future_values(design, part, name, text):
    return part.traffic == "burst" and _compare_prices(name, text) < 0


def _has_read_ahead_of_a_failing_lookup(design, part, name, _):
    """Return whether a second agent of the table's topic got those future values too."""
    is_failing = design.hold_up.target == f"{part.name}-service" and part.traffic == "burst"
    return is_failing and part.neighbour == "reference" and name == f"{part.name}-neighbour:late"


def _has_lost_a_due_timer(design, part, name, text):
    is_forwarded = part.route in {"send", "through", "join"} and part.traffic == "backlog"
    has_fired_more = str(text).startswith("expected [], found") or name.startswith(DEAD_LETTERS)
    return is_forwarded and part.timeout == "timer" and "-timeout" in name and has_fired_more


def _has_run_through_an_outage(design, part, name, text):
    """Return whether the error policy gives up records in an outage, but no further ones."""
    hold_up = design.hold_up
    is_down = (hold_up.kind, hold_up.target) == ("outage", f"{part.name}-service")
    is_concurrent = part.is_ahead or part.is_in_key_order
    gives_up = (part.on_error or design.on_error) != "wait" and part.call_option != "transient"
    is_count = name.startswith(DEAD_LETTERS) and name.endswith(":count")
    has_further = is_count and not text.endswith("found []")
    return is_down and is_concurrent and gives_up and not has_further


def _has_given_up_more_rows_after_a_pause(design, part, name, contrast):
    """Return whether records are now delivered and counted, and none has a worse fate."""
    hold_up, results = design.hold_up, f"{part.name}-results"
    is_refused = (hold_up.kind, hold_up.target) == ("outage", results) and hold_up.has_retry_after
    is_called = part.is_in_key_order and part.output == "function"
    gives_up = (part.on_error or design.on_error) == "dead_letter"
    if not (is_refused and is_called and gives_up and part.call_option != "transient"):
        return False
    if name.startswith(DEAD_LETTERS) and name.endswith(":count"):
        return contrast.endswith("found []")
    if name == f"{results}:count":
        found = iter(TOTAL.sub("", row.value) for row in contrast.found)
        return all(TOTAL.sub("", row.value) in found for row in contrast.expected)
    if name.endswith((f"{part.name}-totals:value", f"{part.name}-totals-changelog:value")):
        totals = {row.key: int(row.value) for row in contrast.found}
        return all(totals.get(row.key, 0) >= int(row.value) for row in contrast.expected)
    return False


def _is_closed_by_the_idle_timeout(design, part, name, delay):
    if not name.replace("-inbox", "").endswith(("-windows:late", "-timeouts:late", "-sums:late")):
        return False
    written_s = [each.written_s for each in list_inputs(design) if each.topic in part.inputs]
    return delay.due_s > max(each for each in written_s if each < delay.due_s) + IDLE_AFTER_S


def _has_misjudged_the_delay(design, part, name, delay):
    """Return whether only the idle timeout closes a window, after records of very unequal age."""
    has_lagged = design.hold_up.kind == "lag" and design.hold_up.target in part.inputs
    is_uneven = part.traffic == "burst" or has_lagged
    return is_uneven and _is_closed_by_the_idle_timeout(design, part, name, delay)


def _has_overtaken_a_failing_predecessor(design, part, name, _):
    is_failing = part is design.parts[0] and design.hold_up.kind in {"outage", "bad key"}
    looks_up = part.call == "ahead by key" and part.has_cache
    return is_failing and looks_up and name == f"{part.name}-service:late"


def _has_unrelated_writer(design):
    return any(each.client == "host" or each.has_reports for each in design.parts)


def _has_failing_callback_sink(design, part):
    target = design.hold_up.target
    return part.outputs.get(target) == "function" and not target.endswith("-results")


def _has_fired_at_another_time_of_the_outage(design, part, name, text):
    """Return whether such a watermark has moved the callbacks into or out of an outage."""
    is_affected = design.hold_up.kind == "outage" and _has_failing_callback_sink(design, part)
    return is_affected and _has_unrelated_writer(design) and name.endswith((":late", ":count"))


def _has_fired_after_a_two_phase_outage(design, part, name, delay):
    """Return whether such a watermark kept callbacks from their sink, so that no input paused."""
    target = design.hold_up.target
    is_down = part.outputs.get(target) == "two_phase" and not target.endswith("-results")
    is_paused = name.endswith(":late") and delay.due_s < RECOVERY_S <= delay.at_s < math.inf
    return is_down and is_paused and _has_unrelated_writer(design)


def _has_given_up_rows_more_slowly(design, part, name, text):
    is_affected = design.hold_up.kind == "outage" and _has_failing_callback_sink(design, part)
    has_further = name.startswith(DEAD_LETTERS) and str(text).startswith("expected [], found")
    has_fewer = name == f"{design.hold_up.target}:count" and str(text).endswith("found []")
    return is_affected and design.on_error == "retry" and (has_further or has_fewer)


def _has_lost_the_timer_before_a_duplicate(part, name, contrast):
    """Return whether the only further result is the timeout that ann's first live record sets.

    It is due at 4 s with its grace. Her record at 3.4 s is a duplicate, and the next is at 5.8 s.
    """
    has_gap = (part.route, part.timeout, part.traffic) == ("deduplicate", "timer", "live")
    if not (has_gap and name == f"{part.name}-timeouts:count"):
        return False
    expected, found = (
        [json.loads(row.value) for row in rows] for rows in (contrast.expected, contrast.found)
    )
    lost = {"user": "ann", "last": 0}
    return found.count(lost) == 1 and [each for each in found if each != lost] == expected


def _has_followed_an_unrelated_topic(design, part, name, text):
    """Return whether an agent was taken for a writer, and the watermark thereby changed."""
    if not _has_unrelated_writer(design):
        return False
    has_fired_more = part.timeout == "timer" and str(text).startswith("expected [], found")
    is_lost_timer = has_fired_more and part.traffic == "backlog" and "-timeouts" in name
    is_lost_timer |= _has_lost_the_timer_before_a_duplicate(part, name, text)
    # The last records are old, so the other topic's short idle timeout ended first.
    is_cut_off = part.traffic == "backlog" and design.hold_up.kind == "silence"
    is_early = is_cut_off and _is_closed_by_the_idle_timeout(design, part, name, text)
    return is_lost_timer or is_early or _has_misjudged_the_delay(design, part, name, text)


def _has_timed_out_during_the_outage(design, part, name, text):
    """Return whether only the release's shorter idle timeout made rows meet a failing function."""
    is_down = design.hold_up.target == f"{part.name}-timeouts" and part.traffic == "burst"
    has_more_rows = "-timeouts" in name and str(text).startswith("expected [], found")
    return is_down and name.endswith(":count") and (has_more_rows or name.startswith(DEAD_LETTERS))


def _gives_up_a_refused_key(design, part, *_):
    """Return whether the times of a key's calls decide which of its records are dead-lettered."""
    hold_up = design.hold_up
    return (
        (hold_up.kind, hold_up.target) == ("bad key", f"{part.name}-service")
        and hold_up.has_retry_after
        and (part.is_ahead or part.is_in_key_order)
        and (part.on_error or design.on_error) == "dead_letter"
        and part.call_option != "transient"
    )


def _has_looked_up_after_a_pause(design, part, name, text):
    """Return whether the release's calls for healthy keys were paused, and saw later prices."""
    hold_up = design.hold_up
    is_refused = (hold_up.kind, hold_up.target) == ("bad key", f"{part.name}-service")
    is_paused = is_refused and hold_up.has_retry_after and part.is_in_key_order
    return is_paused and _compare_prices(name, text) < 0


def _waits_for_a_two_phase_sink(design, part, name, _):
    is_down = design.parts[0].outputs.get(design.hold_up.target) == "two_phase"
    return is_down and "two_phase" in part.outputs.values() and name.endswith(":late")


def _calls_ahead_of_a_two_phase_sink(design, part, name, delay):
    is_concurrent = part.is_ahead or (part.is_in_key_order and part.output == "two_phase")
    is_call = is_concurrent and name.startswith(f"{part.name}-service")
    return is_call and _waits_for_a_two_phase_sink(design, part, name, delay)


def _meets_its_own_failing_callback(design, part, name, delay):
    """Return whether at most one result per partition shares the epoch of a failing callback."""
    is_failing = _has_failing_callback_sink(design, part)
    return is_failing and name.endswith(":late") and delay.count < design.partitions


def _looks_up_without_order(design, part, name, text):
    """Return whether such a wait changes lookups for which workers advise ``order="time"``."""
    is_unsorted = part.route not in {None, "deduplicate"} and not part.is_ordered
    is_waiting = _waits_for_a_two_phase_sink(design, part, ":late", None)
    return is_unsorted and is_waiting and _compare_prices(name, text) > 0


def _is_time_of_a_send(design, part, name, text):
    sends_to_itself = part.route == "send" or "agent" in part.outputs.values()
    return sends_to_itself and name.endswith(":timestamp") and "expected ['wall clock']" in text


CHANGES = {
    "Lookups did not wait for a global table's load, nor keep order with a rekeyed table.": (
        _has_missed_changes,
        ("0.3.0",),
    ),
    "The idle timeout ignored the age of a record that had to wait in the worker.": (
        _has_misjudged_the_delay,
        ("0.3.0",),
    ),
    "Lookups saw future values if the table's topic was empty at the first start.": (
        _has_seen_future_values,
        ("0.3.0", "0.4.0", "0.5.0"),
    ),
    "That topic was not merged then, so its other agents did not wait for the lookups either.": (
        _has_read_ahead_of_a_failing_lookup,
        ("0.3.0", "0.4.0", "0.5.0"),
    ),
    "A call looked up its table before the previous record of its key was processed.": (
        _has_overtaken_a_failing_predecessor,
        ("0.3.0",),
    ),
    "The watermark of a table followed the topic of an unrelated agent.": (
        _has_followed_an_unrelated_topic,
        ("0.4.0", "0.5.0"),
    ),
    "That watermark let callbacks run at another time of their function's outage.": (
        _has_fired_at_another_time_of_the_outage,
        ("0.4.0", "0.5.0"),
    ),
    "That watermark delayed callbacks until their two-phase sink was available again.": (
        _has_fired_after_a_two_phase_outage,
        ("0.4.0", "0.5.0"),
    ),
    "Retries of a callback's rows aborted transactions, so an outage dead-lettered fewer.": (
        _has_given_up_rows_more_slowly,
        ("0.4.0", "0.5.0"),
    ),
    "Too short an idle timeout let callbacks run, and fail, before the end of an outage.": (
        _has_timed_out_during_the_outage,
        ("0.3.0",),
    ),
    "An outage of a service dead-lettered more records, or others, without probe calls.": (
        _has_run_through_an_outage,
        ("0.3.0", "0.4.0", "0.5.0"),
    ),
    "So did an outage of the function in sink= of an agent in key order, after a Retry-After.": (
        _has_given_up_more_rows_after_a_pause,
        ("0.4.0", "0.5.0"),
    ),
    "Behind send(), through() or a join, a record could replace a timer that was due before it.": (
        _has_lost_a_due_timer,
        ("0.3.0",),
    ),
    "A Retry-After paused all calls, so a key that stayed refused was given up more slowly.": (
        _gives_up_a_refused_key,
        ("0.4.0", "0.5.0"),
    ),
    "During that pause, tables changed, so healthy keys looked up values from their future.": (
        _has_looked_up_after_a_pause,
        ("0.4.0", "0.5.0"),
    ),
    "Retries of a callback's rows did not yield, so a partition could pause one record later.": (
        _meets_its_own_failing_callback,
        ("0.4.0", "0.5.0"),
    ),
    "A partition with rows for a failed two-phase sink stalled its worker, and made calls then.": (
        _calls_ahead_of_a_two_phase_sink,
        ("0.3.0", "0.4.0", "0.5.0"),
    ),
}
"""The faults of releases, each with its rule and its releases. CHANGELOG.md must name them too."""

DEPENDENCES = {
    "The two-phase sinks of an application wait for each other.": _waits_for_a_two_phase_sink,
    "That wait changes lookups with the advice order_not_guaranteed.": _looks_up_without_order,
    "Sends inherit the event time if any part has event time.": _is_time_of_a_send,
}
"""How a part may depend on another. The README's limits must name each wait."""


def explain_change(release, design, name, difference):
    """Return the fault of ``release`` that a difference is due to, or None."""
    rules = {fault: rule for fault, (rule, releases) in CHANGES.items() if release in releases}
    return _find_reason(rules, design, name, difference)


def explain_dependence(design, name, difference):
    """Return why a part depends on the part that is held up, or None."""
    return _find_reason(DEPENDENCES, design, name, difference)


def _find_reason(rules, design, name, difference):
    for part in design.parts:
        for reason, applies in rules.items():
            if part.name in name and applies(design, part, name, difference):
                return reason
    return None
