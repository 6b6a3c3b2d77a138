"""The differences of generated programs that are meant. Any other difference is a fault."""

from __future__ import annotations

from corpus.generated.traffic import list_inputs

IDLE_AFTER_S = 5
INLINE = ("inline", "after a write")


def explain_change(release, design, name, difference):
    """Return why a result is meant to differ from that of ``release``, or None.

    CHANGELOG.md must name each of these too.
    """
    part = _find_part(design, name)
    if part is None:
        return None
    if (
        name == f"{part.name}-service:late"
        and part.is_ahead
        and _lacks_two_phase_sink(design, part)
    ):
        return "A partition that waits for a two-phase sink pauses at once, and so do its calls."
    if release != "0.3.0" and _may_give_up_refused_records(design, part):
        return "Without the pause after a Retry-After, a refused key uses up its attempts sooner."
    if release != "0.3.0":
        is_empty_at_first = part.traffic == "burst" and part.reference == "plain"
        if (
            is_empty_at_first
            and name.startswith(f"{part.name}-results")
            and name.endswith(":value")
        ):
            return "Lookups saw future values if the table's topic was empty at the first start."
        return None
    if name.endswith(":value") and _has_missed_a_loading_table(part, difference):
        return "Lookups missed the entries of a global or rekeyed table that was still loading."
    if name.endswith(":late") and _is_closed_after_a_misjudged_delay(
        design, part, name, difference
    ):
        return "The idle timeout was too short if an epoch ended before a record was processed."
    return None


def explain_dependence(design, name, _):
    """Return the documented rule by which a part depends on the part that is held up, or None."""
    part = _find_part(design, name)
    if part and name.endswith(":late") and _lacks_two_phase_sink(design, part):
        return "The two-phase sinks of an application wait for each other (README, Limits)."
    if name.endswith(("-relayed:timestamp", "-inbox:timestamp")):
        return "Sends inherit the event time if any part of the application has event time."
    return None


def _find_part(design, name):
    return next((each for each in design.parts if each.name in name), None)


def _lacks_two_phase_sink(design, part):
    is_down = design.parts[0].outputs.get(design.hold_up.target) == "two_phase"
    return is_down and "two_phase" in part.outputs.values()


def _may_give_up_refused_records(design, part):
    """Return whether it depends on the times of a key's calls which records are dead-lettered."""
    hold_up = design.hold_up
    is_refused = hold_up.has_retry_after and hold_up.target == f"{part.name}-service"
    is_final = (
        part.on_error or design.on_error
    ) == "dead_letter" and part.call_option != "transient"
    return is_refused and is_final and hold_up.kind == "bad key" and part.call not in INLINE


def _has_missed_a_loading_table(part, text):
    is_loading = part.traffic == "backlog" and part.reference in {"global", "rekeyed"}
    expected, _, found = text.replace(" ", "").partition(",found")
    return is_loading and '"price":null' in expected and '"price":null' not in found


def _is_closed_after_a_misjudged_delay(design, part, name, delay):
    """Return whether only the idle timeout closes a window, after records of very unequal age."""
    written_s = [each.written_s for each in list_inputs(design) if each.topic in part.inputs]
    is_idle = delay.due_s > max(each for each in written_s if each < delay.due_s) + IDLE_AFTER_S
    has_lagged = design.hold_up.kind == "lag" and design.hold_up.target in part.inputs
    is_callback = any(each in name for each in ("-windows", "-timeouts", "-sums"))
    return is_callback and is_idle and (part.traffic == "burst" or has_lagged)
