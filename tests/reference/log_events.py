"""``reference/log-events.md``, from the docstrings of `onceflow.observe.log_events.LogEvent`."""

from __future__ import annotations

from typing import NamedTuple

from onceflow.observe.diagnostic_kinds import DiagnosticKind, Severity
from onceflow.observe.log_events import LogEvent
from reference.markdown import page, paragraphs, sections
from reference.source import attribute_docs

FIRSTS = {
    LogEvent.LIBRARY_LOG: "Libraries and your program",
    LogEvent.HTTP_LISTENING: "HTTP servers",
    LogEvent.WORKER_STARTED: "Worker lifecycle",
    LogEvent.PARTITIONS_ASSIGNED: "Partitions and tasks",
    LogEvent.DATA_FILE_DAMAGED: "State, keys and windows",
    LogEvent.EPOCH_ABORTED: "Kafka topics and transactions",
    LogEvent.PARTICIPANTS_OPENED: "Sinks",
    LogEvent.COORDINATOR_CONNECTED: "Coordinator",
    LogEvent.RECORD_FAILED: "Failed and unprocessed records",
}
"""The titles of sections, by the event with which they begin."""


INTRODUCTION = """
# Log events

This page lists every event that a onceflow worker logs, with its level, its meaning and the action
to take. Event names are stable, so you can filter and alert by them. To start from a symptom
instead, see [Troubleshooting](../troubleshooting.md).

A worker writes one JSON object per line to standard output. On a terminal it writes short lines for
people instead: there an event name has spaces in place of underscores, and the routine events of
every start and stop appear only with `--log-level debug`. The setting
[`log_format`](settings.md#log_format) overrides the choice of format. Secrets are masked in both.

| Key | Content |
| --- | --- |
| `ts`, `level`, `logger` | The time in UTC, the log level, and the name of the Python logger. |
| `event` | One of the names on this page. |
| `app`, `worker_id` | The application id and the name of the worker, once they are known. |
| `incarnation` | A random id of the worker instance, which is one start of a worker process. |
| `task`, `topic`, `partition`, `offset` | The task or record that the event concerns, if any. |
| `commit_epoch` | The number of the epoch (Kafka transaction) that the event concerns, if any. |
| `error`, `meaning`, `action` | The cause, the effect on your data, and what to do, if known. |
| `exception`, `stack` | A Python traceback, if there is one. |

Keys that end in `_s` are durations in seconds. Related guides:
[error handling](../error-handling.md), [partitions and state](../concepts/partitions-and-state.md),
[in-doubt transactions](../in-doubt.md), [rescaling](../rescaling.md) and
[ACLs](kafka.md#acls).
"""


class Described(NamedTuple):
    levels: list[str]
    meaning: str
    action: str


def described() -> dict[LogEvent, Described]:
    """Return the parts of each event's docstring: ``level: meaning``, then ``Action: ...``."""
    docs, found = attribute_docs(LogEvent), {}
    for event in LogEvent:
        first, _, action = docs[event.name].partition("\n\nAction:")
        levels, _, meaning = first.partition(": ")
        found[event] = Described(levels.split(" or "), meaning, action.strip())
    return found


def pages() -> dict[str, str]:
    parts, events = [INTRODUCTION], described()
    for title, names in sections(events, FIRSTS).items():
        parts.append(f"## {title}")
        for name in names:
            levels, meaning, action = events[name]
            parts += [f"### `{name}`", f"**Level:** {' or '.join(levels)}", paragraphs(meaning)]
            if action:
                parts.append(paragraphs(f"Action: {action}").replace("Action:", "**Action:**", 1))
    parts.append("## Diagnostics")
    for kind in DiagnosticKind:
        level = "An error" if kind.severity is Severity.ERROR else "A warning"
        parts += [f"### `{kind}`", f"{level}; see [its diagnostic](diagnostics.md#{kind})."]
    return {"reference/log-events.md": page(*parts)}
