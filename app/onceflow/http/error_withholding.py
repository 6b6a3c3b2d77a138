"""Removes the text of errors from what the status server shows to a client without a token.

An error's text may quote a record. Every explanation has the form ``own words: error text``, in
which the own words may be the error's class, so only the part before the first colon is shown.
"""

from __future__ import annotations

import re
from dataclasses import replace
from typing import TYPE_CHECKING, Final, cast

from onceflow.observe.diagnostic_kinds import Severity
from onceflow.observe.diagnostics import Diagnostic
from onceflow.observe.health import HealthReason, HealthVerdict
from onceflow.observe.status_page_data import (
    CoordinatorNodeRow,
    DeadLetterCountRow,
    FailingAgentRow,
    TruncatedRows,
    WorkerStatusDocument,
)

if TYPE_CHECKING:
    from onceflow.observe.coordinator_monitoring import NodeStatusDocument

WITHHELD: Final = "(text withheld; read the log, or use http_token_file)"

_ERROR_TEXT: Final = re.compile(r"(: |\n).*", re.DOTALL)

_ERROR_CLASS: Final = re.compile(r"[^\W\d][\w.<>]*(: |\n|$)")

_REASONS_WITHOUT_ERRORS: Final = frozenset({HealthReason.TASK_NOT_RUNNING, HealthReason.WARMING_UP})


def withhold_from_verdict(verdict: HealthVerdict) -> HealthVerdict:
    """Return a worker's health verdict without the text of errors."""
    document = dict(verdict.document)
    for key in document.keys() & {"reasons", "warnings"}:
        document[key] = [  # A coordinator node's reasons are only codes.
            each if isinstance(each, str) else each | {"why": _cut(each["why"], each["reason"])}
            for each in cast("list[str | dict[str, str]]", document[key])
        ]
    return HealthVerdict(verdict.ok, document)


def withhold_from_document(
    document: WorkerStatusDocument | NodeStatusDocument,
) -> WorkerStatusDocument | NodeStatusDocument:
    """Return a status document without the text of errors."""
    if not isinstance(document, WorkerStatusDocument):
        return document  # A coordinator node sees no records, and shows only its own words.
    crew = document.crew
    group = document.group
    return replace(
        document,
        reasons=tuple(replace(each, why=_cut(each.why, each.reason)) for each in document.reasons),
        dead_letters=_cut_last_errors(document.dead_letters),
        failing_agents=_cut_last_errors(document.failing_agents),
        diagnostics=tuple(map(_withhold_from_diagnostic, document.diagnostics)),
        crew=crew and replace(crew, why=crew.why and WITHHELD),
        group=group and replace(group, members=tuple(map(_withhold_from_node, group.members))),
    )


def _cut(text: str, reason: str = "") -> str:
    return text if reason in _REASONS_WITHOUT_ERRORS else _ERROR_TEXT.sub(f": {WITHHELD}", text)


def _keep_class(error: str) -> str:
    return _cut(error) if _ERROR_CLASS.match(error) else WITHHELD


def _cut_last_errors[Row: (DeadLetterCountRow, FailingAgentRow)](
    found: TruncatedRows[Row],
) -> TruncatedRows[Row]:
    rows = (replace(each, last_error=_keep_class(each.last_error)) for each in found.rows)
    return TruncatedRows(found.count, tuple(rows))


def _withhold_from_node(row: CoordinatorNodeRow) -> CoordinatorNodeRow:
    return replace(row, why=row.why and WITHHELD)


def _withhold_from_diagnostic(found: Diagnostic) -> Diagnostic:
    return replace(found, message=WITHHELD) if found.severity == Severity.ERROR else found
