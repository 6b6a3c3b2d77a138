"""Detects a table value that the application changes in place and does not assign.

A read returns a copy. The watcher takes a snapshot of it, and compares the two when the record has
ended. A write of the same key by that record settles the matter, whatever it writes.

Correct programs also change a copy and then decide against it, as when a withdrawal would overdraw
an account. So a read is not reported if its function has an assignment for it in any branch.
"""

from __future__ import annotations

import ast
from collections.abc import Callable
from functools import cache
from typing import Any, Final, NamedTuple, TypeVar

from onceflow.engine.context.worker_context import WorkerContext
from onceflow.engine.execution.detached_event import DetachedEvent
from onceflow.engine.execution.gate import RecordDeliveryGate
from onceflow.engine.execution.record_event import RecordEvent, get_current_ref
from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.observe.source_lines import SourceLine, find_calling_line, list_function_nodes
from onceflow.serialization.tables.value_snapshots import SCALARS, take_snapshot

T = TypeVar("T")

FIRST_READS: Final = 100
"""How many of a table's first reads a worker watches, so that most mistakes show at once."""

SAMPLING_INTERVAL: Final = 1_009
"""Afterwards it watches one in this many reads. A prime does not fall into step with the agent."""


class _Copy(NamedTuple):
    value: object
    snapshot: object
    line: SourceLine | None
    unfinished_records: int


def _is_detached(reference: Callable[[], Any]) -> bool:
    """Return whether a record is in progress, and may stay so across a commit."""
    return reference().__class__ is DetachedEvent and _is_in_progress(reference)


class ChangedCopyWatcher:
    """Watches the mutable values that one table hands out.

    Attributes:
        watched: The copies, by the weak reference of their record and by their table key.
    """

    __slots__ = ("_context", "_gate", "_reads", "_reads_to_skip", "_table", "is_enabled", "watched")

    def __init__(self, table: str, context: WorkerContext, gate: RecordDeliveryGate) -> None:
        self.watched: dict[Callable[[], Any], dict[object, list[_Copy]]] = {}
        self.is_enabled = True
        self._table = table
        self._context, self._gate = context, gate
        self._reads = self._reads_to_skip = 0

    def watch(self, key: object, value: T) -> T:
        """Return ``value``, which the application has read, and watch it if it is sampled."""
        if value.__class__ not in SCALARS:
            self._reads_to_skip -= 1
            if self._reads_to_skip < 0:
                self._add(key, value)
        return value

    def _add(self, key: object, value: object) -> None:
        diagnostics, reference = self._context.diagnostics, get_current_ref(None)
        if not (
            self.is_enabled
            and diagnostics.is_wanted(DiagnosticKind.VALUE_NOT_ASSIGNED, self._table)
        ):
            self._reads_to_skip = SAMPLING_INTERVAL
            return
        if reference is None or not _is_in_progress(reference):
            return
        record: Any = reference()
        if record.__class__ is RecordEvent and record.batch.attempt_id is not self._gate.attempt_id:
            return  # Its transaction was aborted, so it will not get to its assignment.
        self._reads += 1
        if self._context.mode.samples_checks and self._reads >= FIRST_READS:
            self._reads_to_skip = SAMPLING_INTERVAL - 1
        if reference not in self.watched:
            self.check(keep=_is_in_progress)
        copy = _Copy(
            value, _try_snapshot(value), find_calling_line(), diagnostics.unfinished_records
        )
        self.watched.setdefault(reference, {}).setdefault(to_hashable(key), []).append(copy)

    def on_write(self, key: object, value: object = None) -> None:
        """Stop watching the current record's copies of a key that it assigns or deletes."""
        reference = get_current_ref(None)
        if reference is None or (by_key := self.watched.get(reference)) is None:
            self.check(keep=_is_in_progress)
            return
        copies = by_key.pop(to_hashable(key), [])
        if any(each.value is value for each in copies):  # as in table[key] = table[key]
            self._report_changed([each for each in copies if each.value is not value])

    def check(self, keep: Callable[[Any], bool] = _is_detached) -> None:
        """Report changed copies, and stop watching, except for the records to ``keep``."""
        for reference in [*self.watched]:
            if not keep(reference):
                for copies in [*self.watched.pop(reference, {}).values()]:
                    self._report_changed(copies)

    def _report_changed(self, copies: list[_Copy]) -> None:
        for value, snapshot, line, unfinished_records in copies:
            if (
                unfinished_records == self._context.diagnostics.unfinished_records
                and snapshot is not None
                and _try_snapshot(value) != snapshot
                and not (line and _is_assigned_later(line))
            ):
                self._context.diagnostics.report(
                    DiagnosticKind.VALUE_NOT_ASSIGNED,
                    table=self._table,
                    code=line,
                    meaning="a value was read and changed in place, but not assigned. The table "
                    "returns copies, so the change is lost",
                )


def _is_in_progress(reference: Callable[[], Any]) -> bool:
    record = reference()
    return isinstance(record, RecordEvent) and bool(record.live)


def _try_snapshot(value: object) -> object:
    try:
        return take_snapshot(value)
    except Exception:  # noqa: BLE001 - a check must not fail a record, whatever its value is
        return None


def to_hashable(key: object) -> object:
    try:
        hash(key)
    except TypeError:
        return repr(key)
    return key if key.__class__ in SCALARS or key.__class__ is tuple else repr(key)


@cache
def _is_assigned_later(line: SourceLine) -> bool:
    """Return whether ``line`` reads into a variable that its function later assigns to a table."""
    nodes = list_function_nodes(line)
    expressions = [each for each in nodes if isinstance(each, ast.expr) and line.is_in(each)]
    variables = {
        each.id
        for each in expressions
        if isinstance(each, ast.Name) and isinstance(each.ctx, ast.Store)
    }
    sources = {*map(ast.unparse, expressions)} - variables
    return any(
        isinstance(target, ast.Subscript)
        and (ast.unparse(target.value) in sources or isinstance(node.value, ast.Name))
        and any(isinstance(e, ast.Name) and e.id in variables for e in ast.walk(node.value))
        for node in nodes
        if isinstance(node, ast.Assign) and node.lineno > line.number
        for targets in node.targets
        for target in ast.walk(targets)
    )
