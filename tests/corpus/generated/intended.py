"""The differences of generated programs that are meant. Any other difference is a fault.

Each rule gets the design, the part in which the difference shows, and its name and description.
"""

from __future__ import annotations


def _waits_for_a_two_phase_sink(design, part, name, _):
    is_down = design.parts[0].outputs.get(design.hold_up.target) == "two_phase"
    return is_down and "two_phase" in part.outputs.values() and name.endswith(":late")


def _is_time_of_a_sorted_send(design, part, name, text):
    return part.route == "send" and _is_time_of_a_send(design, part, name, text)


def _is_time_of_a_send(design, part, name, text):
    sends_to_itself = part.route == "send" or "agent" in part.outputs.values()
    return sends_to_itself and name.endswith(":timestamp") and "expected ['wall clock']" in text


def _is_kept_late_record(design, part, name, text):
    return "-late " in name and name.endswith(":count") and "expected []" in text


def _waits_for_an_outage(design, part, *_):
    """Return whether a service or function of the part fails, and its caller has the default."""
    target = design.hold_up and design.hold_up.target
    if target not in part.services and part.outputs.get(target) != "function":
        return False
    if not target.endswith(("-service", "-results")):
        return design.on_error == "retry"
    return (part.on_error or design.on_error) == "retry" and part.call_option != "transient"


CHANGES = {
    "Records wait for an unavailable service by default": _waits_for_an_outage,
    "A late record was kept nowhere": _is_kept_late_record,
    "Sends to a sorted topic inherit the event time of their input": _is_time_of_a_sorted_send,
}
"""Maps a quotation from an upgrade step of the changelog to the rule for its differences."""

DEPENDENCES = {
    "The two-phase sinks of an application wait for each other.": _waits_for_a_two_phase_sink,
    "Sends inherit the event time if any part has event time.": _is_time_of_a_send,
}
"""How a part may depend on another. The README's limits must name each wait."""


def explain_change(design, name, difference):
    """Return the upgrade step that announces a difference from the last release, or None."""
    return _find_reason(CHANGES, design, name, difference)


def explain_dependence(design, name, difference):
    """Return why a part depends on the part that is held up, or None."""
    return _find_reason(DEPENDENCES, design, name, difference)


def _find_reason(rules, design, name, difference):
    for part in design.parts:
        for reason, applies in rules.items():
            if part.name in name and applies(design, part, name, difference):
                return reason
    return None
