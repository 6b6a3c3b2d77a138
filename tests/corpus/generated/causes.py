"""Confirms the cause of a diagnostic from a program's design, without asking the engine.

A diagnostic that the release does not report is a fault, unless its rule in `CAUSES` holds. A rule
gets the design, the part that the diagnostic is about, and the name of the table, topic or agent.
"""

from __future__ import annotations


def _reads_forwarded_records(design, part, topic):
    """Return whether state that depends on the order gets records that the part has sent on."""
    is_forwarded = part.route not in {None, "deduplicate"} or part.call == "key order"
    has_lookup = part.reader in {"agent", "after"}
    needs_order = has_lookup or part.timeout or part.window or part.count == "shared"
    is_rekeyed = part.reference == "rekeyed"
    return is_rekeyed or (is_forwarded and (needs_order or part.is_ordered))


def _asks_for_impossible_concurrency(design, part, agent):
    return part.call == "key order" and not part.is_in_key_order


CAUSES = {
    "concurrency_ignored": _asks_for_impossible_concurrency,
    "order_not_guaranteed": _reads_forwarded_records,
}
"""The rule for each name. No generated program has the cause of any other diagnostic."""


def has_cause(design, selector):
    """Return whether a design has what a diagnostic such as ``name:subject`` reports."""
    name, _, subject = selector.partition(":")
    parts = [each for each in design.parts if each.name in subject or not subject]
    return name in CAUSES and any(CAUSES[name](design, part, subject) for part in parts)
