"""``reference/diagnostics.md``, from the docstrings of the log events that are diagnostics."""

from __future__ import annotations

from onceflow.observe.diagnostics import ADVICE, DIAGNOSTICS, NEVER_ERRORS
from onceflow.observe.log_events import LogEvent
from reference.log_events import described
from reference.markdown import page, paragraphs, sections

FIRSTS = {
    LogEvent.AGENT_REPLACED: "Declarations and topology",
    LogEvent.OUTAGE_NOT_AWAITED: "External services and web views",
    LogEvent.TOO_MANY_PARTITIONS: "Capacity",
    LogEvent.SQLITE_ON_NETWORK_MOUNT: "Targets of sinks",
    LogEvent.VALUE_NOT_ASSIGNED: "Values, windows and lookups",
    LogEvent.TABLE_KEY_SPLIT: "Keys and partitions",
    LogEvent.STATE_ABANDONED: "Changes between deployments",
}

INTRODUCTION = """
# List of diagnostics

This page lists the mistakes that onceflow detects in an application. Their names are stable.
[Diagnostics and strict mode](../diagnostics.md) explains where they appear, and how to silence one.

These diagnostics are [advice](../diagnostics.md#advice), which fails no test and stops no worker:

{advice}
"""


def _describe_effect(name: LogEvent) -> str:
    if name in ADVICE:
        return " It is [advice](../diagnostics.md#advice)."
    return " It remains a warning in strict mode." if name in NEVER_ERRORS else ""


def pages() -> dict[str, str]:
    advice = "\n".join(f"- [`{name}`](#{name})" for name in DIAGNOSTICS if name in ADVICE)
    parts, events = [INTRODUCTION.format(advice=advice)], described()
    for title, names in sections(DIAGNOSTICS, FIRSTS).items():
        parts.append(f"## {title}")
        for name in names:
            _, meaning, action = events[name]
            fix = paragraphs(f"Fix: {action}").replace("Fix:", "**Fix:**", 1)
            parts += [f"### `{name}`", paragraphs(meaning + _describe_effect(name)), fix]
    return {"reference/diagnostics.md": page(*parts)}
