"""Keeps the stored fields that a class does not declare, from a read to the following write.

During a rolling restart or after a rollback, a worker reads objects with fields that only another
version knows. As in Protocol Buffers, such fields belong to the object that was read, and are
written with it. They are not attributes, because output records and sinks would then get them.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextvars import ContextVar
from typing import Any

from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.observe.diagnostics import DiagnosticReporter
from onceflow.observe.source_lines import find_calling_line


class UnknownFieldKeeper:
    """Holds the unknown fields of the objects that one table has decoded in this epoch.

    Args:
        get_record: Returns an object that identifies the record in progress, or None.
    """

    def __init__(
        self, table: str, diagnostics: DiagnosticReporter, get_record: Callable[[], object]
    ) -> None:
        self.detects_renames = False
        """Whether reads must reveal a renamed field, because the manifest lists no fields."""
        self._table = table
        self._diagnostics = diagnostics
        self._get_record = get_record
        self.by_id: dict[int, tuple[object, dict[str, Any]]] = {}
        """Each object, which keeps its id in use, with the stored state of its unknown fields."""
        self._unwritten: dict[tuple[object, type], Collection[str]] = {}
        """The unknown fields that a record has read and not yet written, by record and class."""
        self._bare_classes: set[type] = set()

    def clear(self) -> None:
        self.by_id.clear()
        self._unwritten.clear()

    def encode[T](self, encode: Callable[[Any], T], value: object) -> T:
        """Encode a value with the unknown fields of its objects, and report those that it lacks."""
        if not self.by_id:
            return encode(value)
        self._bare_classes.clear()
        encoded = call_with_keeper(self, encode, value)
        for cls in sorted(self._bare_classes, key=str):
            if names := self._unwritten.pop((self._get_record(), cls), None):
                self._diagnostics.report(
                    DiagnosticKind.FIELD_DROPPED,
                    table=self._table,
                    code=find_calling_line(),
                    meaning=f"a stored {cls.__name__} has {', '.join(names)}, which the class does "
                    "not declare. A new object has replaced it, so that data is erased",
                )
        return encoded

    def on_restored(self, value: object, unknown: dict[str, Any], missing: list[str]) -> None:
        """Remember an object's ``unknown`` fields. Those in ``missing`` have got their defaults."""
        if (record := self._get_record()) is None:
            return
        self.by_id[id(value)] = value, unknown
        self._unwritten[record, value.__class__] = unknown
        if missing and self.detects_renames:
            report_renamed_fields(self._diagnostics, self._table, unknown, missing)

    def get_fields_to_write(self, value: object) -> dict[str, Any]:
        if (found := self.by_id.get(id(value))) is None:
            self._bare_classes.add(value.__class__)
            return {}
        self._unwritten.pop((self._get_record(), value.__class__), None)
        return found[1]


current_keeper: ContextVar[UnknownFieldKeeper | None] = ContextVar("current_keeper", default=None)
"""The keeper of the table whose value is being converted. Tables share the codecs of classes."""


def call_with_keeper[T](
    keeper: UnknownFieldKeeper | None, convert: Callable[[Any], T], argument: object
) -> T:
    token = current_keeper.set(keeper)
    try:
        return convert(argument)
    finally:
        current_keeper.reset(token)


def report_renamed_fields(
    diagnostics: DiagnosticReporter, table: str, removed: Collection[str], added: Collection[str]
) -> None:
    diagnostics.report(
        DiagnosticKind.FIELD_RENAMED,
        table=table,
        meaning=f"the stored values have {', '.join(removed)}, but the class has "
        f"{', '.join(added)} instead, so the stored data is not read",
    )
