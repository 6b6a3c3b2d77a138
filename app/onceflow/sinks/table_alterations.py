"""Builds the statements that make the table of an SQL sink match the sink's declaration."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import Final

from onceflow.decisions.deployment.sink_tables import TableAlteration, TableMismatchError

_REQUIRED: Final = re.compile(r"\b(NOT\s+NULL|PRIMARY\s+KEY)\b", re.IGNORECASE)
_FILLED: Final = re.compile(r"\b(DEFAULT|GENERATED|AUTO_INCREMENT)\b", re.IGNORECASE)

SHARED_KEYS_HINT: Final = (
    "the key must identify a row: if stored rows share it, choose other columns, or first delete "
    "the outdated rows"
)
"""For the alteration that adds a unique index, which fails on such rows."""


def plan_added_column(
    table: str, column: str, definition: str, quote: Callable[[str], str]
) -> TableAlteration:
    """Return the alteration that adds a column. ``table`` is quoted already."""
    problem = f"lacks the column {column!r} that create_table declares"
    is_optional = not _REQUIRED.search(definition) or bool(_FILLED.search(definition))
    if not is_optional:
        problem += " (if the table has rows, first give the column a DEFAULT in create_table)"
    statement = f"ALTER TABLE {table} ADD COLUMN {quote(column)} {definition}"
    return TableAlteration(problem, statement, suits_former_rows=is_optional)


def build_mismatch_error(label: str, alterations: Sequence[TableAlteration]) -> TableMismatchError:
    """Return the error for the table that ``label`` names, with all statements that it needs."""
    problems = "; it ".join(each.problem for each in alterations)
    statements = " ".join(f"{each.statement};" for each in alterations if each.statement)
    remedy = f"run: {statements}" if statements else "the table."
    return TableMismatchError(
        f"{label} {problems}. No records were processed. Change the sink's arguments, or {remedy}",
        alterations,
    )
