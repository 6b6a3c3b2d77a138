"""``reference/diagnostics.md``, from the docstrings of the log events that are diagnostics."""

from __future__ import annotations

from onceflow.observe.diagnostics import DIAGNOSTICS, NEVER_ERRORS
from onceflow.observe.log_events import LogEvent
from reference.log_events import described
from reference.markdown import page, paragraphs, sections

FIRSTS = {
    LogEvent.AGENT_REPLACED: "Declarations and topology",
    LogEvent.VALUE_NOT_ASSIGNED: "Values, windows and lookups",
    LogEvent.TABLE_KEY_SPLIT: "Keys and partitions",
    LogEvent.STATE_ABANDONED: "Changes between deployments",
}

INTRODUCTION = """
# List of diagnostics

This page lists the mistakes that onceflow detects in an application. Their names are stable.
[Diagnostics and strict mode](../diagnostics.md) explains where they appear, and how to silence one.
"""


def pages() -> dict[str, str]:
    parts, events = [INTRODUCTION], described()
    for title, names in sections(DIAGNOSTICS, FIRSTS).items():
        parts.append(f"## {title}")
        for name in names:
            _, meaning, action = events[name]
            note = " It remains a warning in strict mode." if name in NEVER_ERRORS else ""
            fix = paragraphs(f"Fix: {action}").replace("Fix:", "**Fix:**", 1)
            parts += [f"### `{name}`", paragraphs(meaning + note), fix]
    return {"reference/diagnostics.md": page(*parts)}
