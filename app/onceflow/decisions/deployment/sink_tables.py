"""Describes what must change in the table of a database sink before new code can start."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from onceflow.decisions.deployment.rules import Change, ChangeKind
from onceflow.errors import ConfigError


class TableAlteration(NamedTuple):
    """One difference between a sink's declaration and its table.

    Fields:
        problem: A phrase whose subject is the table.
        statement: The SQL that removes the difference; "" if the database has none.
        suits_former_rows: Whether the running version can go on writing to the altered table.
    """

    problem: str
    statement: str
    suits_former_rows: bool = False


class TableMismatchError(ConfigError):
    """Raised when a sink is opened whose table needs ``alterations``."""

    def __init__(self, message: str, alterations: Sequence[TableAlteration] = ()) -> None:
        super().__init__(message)
        self.alterations = alterations


class SinkAlterations(NamedTuple):
    """The alterations that the sink ``sink`` demands. ``label`` names its table for readers."""

    sink: str
    label: str
    is_outbox: bool
    alterations: Sequence[TableAlteration]

    def iter_changes(self) -> Iterator[Change]:
        """Yield a change for each alteration, with its statement in ``new``."""
        other = ChangeKind.OUTBOX_TABLE_CHANGED if self.is_outbox else ChangeKind.SINK_TABLE_CHANGED
        for each in self.alterations:
            kind = ChangeKind.SINK_COLUMN_ADDED if each.suits_former_rows else other
            yield Change(kind, self.sink, f"{self.label} {each.problem}", new=(each.statement,))
