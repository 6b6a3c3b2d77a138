"""The differences of generated programs that are meant. Any other difference is a fault.

Each rule gets the design, the part in which the difference shows, and its name and description.
"""

from __future__ import annotations

import re

PRICE = re.compile(r'"price":(?:null|{"n":(\d+))')


def _compare_prices(name, text):
    """Return by how much the first differing result's price has grown. Later prices are higher."""
    prices = [PRICE.search(each) for each in str(text).replace(" ", "").split(",found")]
    if not ("-results" in name and name.endswith(":value") and all(prices)):
        return 0
    expected, found = (int(each[1] or -1) for each in prices)
    return found - expected


def _waits_for_a_two_phase_sink(design, part, name, _):
    is_down = design.parts[0].outputs.get(design.hold_up.target) == "two_phase"
    return is_down and "two_phase" in part.outputs.values() and name.endswith(":late")


def _looks_up_without_order(design, part, name, text):
    """Return whether such a wait changes lookups for which workers advise ``order="time"``."""
    is_unsorted = part.route not in {None, "deduplicate"} and not part.is_ordered
    is_waiting = _waits_for_a_two_phase_sink(design, part, ":late", None)
    return is_unsorted and is_waiting and _compare_prices(name, text) > 0


def _is_time_of_a_send(design, part, name, text):
    sends_to_itself = part.route == "send" or "agent" in part.outputs.values()
    return sends_to_itself and name.endswith(":timestamp") and "expected ['wall clock']" in text


CHANGES = {}
"""Maps a quotation from an upgrade step of the changelog to the rule for its differences."""

DEPENDENCES = {
    "The two-phase sinks of an application wait for each other.": _waits_for_a_two_phase_sink,
    "That wait changes lookups with the advice order_not_guaranteed.": _looks_up_without_order,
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
