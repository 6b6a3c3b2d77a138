"""``reference/diagnostics.md``, from the table of diagnostics."""

from __future__ import annotations

from onceflow.observe.diagnostic_kinds import DiagnosticKind, Severity
from reference.markdown import page, paragraphs, sections
from reference.source import attribute_docs

FIRSTS = {
    DiagnosticKind.AGENT_REPLACED: "Declarations and topology",
    DiagnosticKind.TOO_MANY_PARTITIONS: "Capacity",
    DiagnosticKind.OVERLAPPING_WINDOWS_ASSIGNED: "Values, windows and lookups",
    DiagnosticKind.TABLE_KEY_SPLIT: "Keys and partitions",
    DiagnosticKind.STATE_ABANDONED: "Changes between deployments",
}

INTRODUCTION = """
# List of diagnostics

This page lists the mistakes that onceflow detects in an application. Their names are stable.
[Diagnostics and strict mode](../diagnostics.md) explains where they appear, and how to silence one.

| Severity | Effect | Diagnostics |
| --- | --- | --- |
{rows}
"""

EFFECTS = {
    Severity.ERROR: "Stops every worker before it commits",
    Severity.SUSPICION: "Stops a strict worker before it commits",
    Severity.ADVICE: "Fails no test, and stops no worker",
}


def _format_row(severity: Severity) -> str:
    links = (f"[`{kind}`](#{kind})" for kind in DiagnosticKind if kind.severity is severity)
    return f"| {severity} | {EFFECTS[severity]} | {', '.join(links)} |"


def _format_labelled(label: str, text: str) -> str:
    return paragraphs(f"{label}: {text}").replace(f"{label}:", f"**{label}:**", 1)


def pages() -> dict[str, str]:
    parts = [INTRODUCTION.format(rows="\n".join(map(_format_row, Severity)))]
    descriptions = attribute_docs(DiagnosticKind)
    for title, kinds in sections(DiagnosticKind, FIRSTS).items():
        parts.append(f"## {title}")
        for kind in kinds:
            parts += [
                f"### `{kind}`",
                _format_labelled("Severity", kind.severity),
                paragraphs(descriptions[kind.name]),
                _format_labelled("Fix", kind.fix),
            ]
    return {"reference/diagnostics.md": page(*parts)}
