"""Keeps the stored fields that a class does not declare, from a read to the following write.

During a rolling restart or after a rollback, a worker reads objects with fields that only another
version knows. As in Protocol Buffers, such fields belong to the object that was read, and are
written with it. A new object inherits them from the stored object whose place it takes, whether or
not that was read. They are not attributes, because output records and sinks would get them.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextvars import ContextVar
from typing import Any, NamedTuple

from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.observe.diagnostics import DiagnosticReporter
from onceflow.serialization.tables.replaced_objects import Fields, ReplacementMatcher

type _RecordRef = Callable[[], Any]
"""A weak reference to a record."""


class _DecodedObject(NamedTuple):
    value: object
    """The object, which keeps its id in use."""
    fields: Fields
    reader: _RecordRef | None


class UnknownFieldKeeper:
    """Holds the unknown fields of the objects that one table has decoded in this epoch.

    Args:
        get_record: Returns a weak reference to the record in progress, or None.
    """

    def __init__(
        self,
        table: str,
        diagnostics: DiagnosticReporter,
        get_record: Callable[[], _RecordRef | None],
    ) -> None:
        self.first_fields = frozenset[str]()
        """The fields whose renaming only a read can reveal; see `TableRecord.first_fields`."""
        self.has_found_any = False
        """Whether this process has ever decoded an unknown field of the table."""
        self._table = table
        self._diagnostics = diagnostics
        self._get_record = get_record
        self.by_id: dict[int, _DecodedObject] = {}
        self._inherited: dict[int, Fields] = {}
        """The fields of the new objects in the value that is being encoded."""
        self._is_isolated = False

    def forget_finished_records(self) -> None:
        """Forget what was read, except by the records that go on after the end of an epoch."""
        if self.by_id:
            self.by_id = {
                at: each
                for at, each in self.by_id.items()
                if each.reader is not None and getattr(each.reader(), "live", False)
            }

    @property
    def should_inherit(self) -> bool:
        """Whether new objects inherit unknown fields."""
        return not self._diagnostics.is_silenced(DiagnosticKind.FIELD_DROPPED, self._table)

    @property
    def has_fields_to_write(self) -> bool:
        """Whether an object of the value that is being encoded may have unknown fields."""
        return bool(self.by_id or self._inherited)

    def finds_fields(self, decode: Callable[[bytes], object], row: bytes) -> bool:
        """Return whether a stored value has unknown fields. An unreadable value has none."""

        def has_fields(row: bytes) -> bool:
            decode(row)
            return bool(self.by_id)

        try:
            return self.call_isolated(has_fields, row)
        except Exception:  # noqa: BLE001 - its class may raise anything, and overwriting repairs it
            return False

    def encode[T](self, encode: Callable[[Any], T], value: object) -> T:
        """Encode a value with the unknown fields of its objects."""
        return call_with_keeper(self, encode, value) if self.by_id else encode(value)

    def encode_replacement[T](
        self, encode: Callable[[Any], T], value: object, decode_replaced: Callable[[], object]
    ) -> T:
        """Encode a value whose new objects inherit from those of the value that it replaces.

        Raises:
            ConfigError: it is unclear which objects are replaced.
        """
        read = self.by_id

        def get_fields(part: object) -> Fields:
            found = self.by_id.get(id(part)) or read.get(id(part))
            return {} if found is None else found.fields

        # The record may have changed the value that it has read, so the entry is decoded again.
        matcher = self.call_isolated(
            lambda new: ReplacementMatcher(decode_replaced(), new, get_fields), value
        )
        for cls, names in matcher.unmatched.items():
            self._diagnostics.refuse(
                DiagnosticKind.FIELD_DROPPED,
                table=self._table,
                meaning=f"a stored {cls.__name__} has {', '.join(sorted(names))}, which the class "
                "does not declare. Its list or set has lost that item and gained another, and it "
                "is unclear whether the new item is to keep the data",
            )
        self._inherited = matcher.inherited
        try:
            return call_with_keeper(self, encode, value)
        finally:
            self._inherited = {}

    def call_isolated[T](self, convert: Callable[[Any], T], argument: object) -> T:
        """Keep the fields of the objects that ``convert`` decodes, but only until it returns."""
        outer = self.by_id, self._is_isolated
        self.by_id = {}
        self._is_isolated = True
        try:
            return call_with_keeper(self, convert, argument)
        finally:
            self.by_id, self._is_isolated = outer

    def on_restored(self, value: object, unknown: Fields, missing: list[str]) -> None:
        """Remember an object's ``unknown`` fields. Those in ``missing`` have got their defaults."""
        self.has_found_any = True
        reader = None if self._is_isolated else self._get_record()
        if reader is None and not self._is_isolated:
            return
        self.by_id[id(value)] = _DecodedObject(value, unknown, reader)
        self.check_not_renamed(unknown, missing)

    def check_not_renamed(self, unknown: Collection[str], missing: Collection[str]) -> None:
        """Report an entry that has another field instead of one of `first_fields`."""
        added = [name for name in missing if name in self.first_fields]
        if added and (removed := [name for name in unknown if name not in self.first_fields]):
            report_renamed_fields(self._diagnostics, self._table, removed, added)

    def get_fields_to_write(self, value: object) -> Fields:
        found = self.by_id.get(id(value))
        return self._inherited.get(id(value), {}) if found is None else found.fields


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
