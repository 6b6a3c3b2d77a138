"""Detects a record that overwrites an entry which another record has changed since it read it.

That is a *lost update* if the code only modifies the old value; see `update_inspection`. Otherwise
the program may be right, as when two records fill a cache, and gets advice.

Values are compared, so a write that was rolled back, or that changed nothing, is no conflict.
"""

from __future__ import annotations

from collections.abc import Callable
from numbers import Number
from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast

from faust import Record

from onceflow.engine.execution.record_event import RecordEvent, current_record, get_current_ref
from onceflow.engine.stores.cache_entry import ABSENT
from onceflow.engine.stores.changed_copies import to_hashable
from onceflow.engine.stores.update_inspection import find_modification
from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.observe.source_lines import SourceLine, find_calling_line
from onceflow.serialization.models.type_inspection import get_field_values
from onceflow.serialization.tables.value_snapshots import SCALARS, take_snapshot

if TYPE_CHECKING:
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.execution.gate import RecordDeliveryGate
    from onceflow.engine.stores.table_partition import TablePartition

WATCHED_ACCESSES: Final = 200
"""A worker stops watching a table after so many reads and writes without overlapping records."""

PROBE_COMMITS: Final = 100
"""After so many commits it watches the table again."""

_READS_MAX: Final = 256
"""How many entries of a table are watched for one record."""

_MEANINGS: Final = {
    DiagnosticKind.UPDATE_LOST: "a record read an entry, another record changed it during an "
    "await, and the first one wrote a value computed from the old one. The other record's update is lost",
    DiagnosticKind.ENTRY_OVERWRITTEN: "a record read an entry, another record changed it during an "
    "await, and the first one overwrote it. If that write depends on the read, an update is lost",
}

_Fields = dict[object, object]


class _Read(NamedTuple):
    """A record's last read of an entry.

    ``line`` is None if the record has read the entry before, which may have decided on its write.
    """

    fields: _Fields
    is_missing: bool
    line: SourceLine | None
    turn: int


class _Conflict(NamedTuple):
    key: str
    line: SourceLine | None
    unfinished_records: int


class LostUpdateDetector:
    """Watches the entries that records read from one table.

    Attributes:
        is_watching: Whether the table must report accesses. It turns true only between
            transactions, so a record's earlier read never hides an unseen later one.
    """

    def __init__(self, table: str, context: WorkerContext, gate: RecordDeliveryGate) -> None:
        self.is_watching = False
        self._table, self._context, self._gate = table, context, gate
        self._is_written = self._may_expire = False
        self._diagnostics = context.diagnostics
        self._accesses_left = self._commits = 0
        self._last_reference: Callable[[], Any] | None = None
        self._turn = 0
        """Counts how often an access came from another record than the previous access."""
        self._conflicts: dict[DiagnosticKind, _Conflict] = {}

    def on_first_partition(self, *, is_written: bool, may_expire: bool) -> None:
        """Begin to watch a table, if it ``is_written`` by the application's own code."""
        self._is_written, self._may_expire = is_written, may_expire
        self._start_watching()

    def _start_watching(self) -> None:
        self._accesses_left = WATCHED_ACCESSES
        self.is_watching = self._is_written and self._diagnostics.is_wanted(
            DiagnosticKind.UPDATE_LOST, self._table
        )

    def on_read(self, key: object, value: object, *, is_missing: bool) -> None:
        """Remember the ``value`` that the current record has got, which may be a default."""
        reads, index = self._enter(), to_hashable(key)
        line = None if reads.pop(index, None) else find_calling_line()
        if len(reads) < _READS_MAX and (fields := _try_snapshot_fields(value)) is not None:
            reads[index] = _Read(fields, is_missing, line, self._turn)

    def on_write(self, part: TablePartition) -> None:
        """Note any write. Those to windows and timers can change entries that they do not name."""
        reads = self._enter()
        if not part.is_plain or part.codec.windowed:
            reads.clear()

    def has_reads(self) -> bool:
        return bool(self._enter())

    def forget(self, key: object = ABSENT) -> None:
        """Forget the current record's read of ``key``, or all its reads."""
        if key is ABSENT:
            self._enter().clear()
        else:
            self._enter().pop(to_hashable(key), None)

    def check_overwrite(self, key: object, value: object, find: Callable[[Any], object]) -> None:
        """Check a write that is about to happen. ``find`` returns the current value of a key."""
        read = self._enter().pop(to_hashable(key), None)
        if read is None or read.turn == self._turn:
            return
        if (current := find(key)) is ABSENT:
            if not read.is_missing and value is not ABSENT and not self._may_expire:
                self._add_conflict(DiagnosticKind.ENTRY_OVERWRITTEN, key)
        elif (stored := _try_snapshot_fields(current)) is not None and stored != read.fields:
            # NaN and arrays differ even between two copies of one value.
            again = _try_snapshot_fields(find(key)) or {}
            changed = _find_changed(read.fields, stored) - _find_changed(stored, again)
            if changed and (name := _classify(read, stored, changed, value)):
                self._add_conflict(name, key)

    def on_seal(self) -> None:
        if self._conflicts:
            self._report_conflicts()
        self._commits += 1
        if self._commits % PROBE_COMMITS == 0:
            self._start_watching()

    def _report_conflicts(self) -> None:
        """Report the transaction's conflicts, unless a failure may have undone their writes."""
        for name, meaning in _MEANINGS.items():
            found = self._conflicts.get(name)
            if found and found.unfinished_records == self._diagnostics.unfinished_records:
                self._diagnostics.report(
                    name,
                    table=self._table,
                    key=found.key,
                    code=found.line,
                    meaning=meaning,
                    action="read the entry after the last await before the write. If the call "
                    'needs the entry of a plain table, give the agent in_order="key" and a '
                    "concurrency above 1. See 'onceflow docs key-order'",
                )
                self.is_watching &= name is not DiagnosticKind.UPDATE_LOST
                break
        self._conflicts.clear()

    def on_abort(self) -> None:
        self._conflicts.clear()

    def _add_conflict(self, name: DiagnosticKind, key: object) -> None:
        failures = self._diagnostics.unfinished_records
        self._conflicts[name] = _Conflict(repr(key), find_calling_line(), failures)

    def _enter(self) -> dict[object, _Read]:
        """Count an access of the current record, and return its reads."""
        record = current_record()
        self._accesses_left -= 1
        if self._accesses_left <= 0 and self._context.mode.samples_checks:
            self.is_watching = False
        if (
            record is None
            or not record.live
            or record.batch.attempt_id is not self._gate.attempt_id
        ):
            return {}
        previous = self._last_reference and self._last_reference()
        if previous is not record:
            self._last_reference = get_current_ref(None)
            self._turn += 1
            if isinstance(previous, RecordEvent) and previous.live:
                self._accesses_left = WATCHED_ACCESSES
        if record.table_reads is None:
            record.table_reads = {}
        return record.table_reads.setdefault(self._table, {})


def _classify(
    read: _Read, stored: _Fields, changed: set[object], value: object
) -> DiagnosticKind | None:
    """Return the diagnostic for writing ``value``, after others have ``changed`` these fields."""
    line, written = find_calling_line(), _try_snapshot_fields(value) or {}
    is_immutable = value.__class__ in SCALARS
    how = read.line and line and find_modification(read.line, line, is_immutable=is_immutable)
    # A property can set any field, and a class can derive fields from one that both records set.
    if how and how.replaced <= written.keys() and (how.has_addition or not changed & how.replaced):
        if read.is_missing:  # Two defaults can differ, for example in a creation time.
            changed = changed - (read.fields.keys() - _find_changed(read.fields, written))
        for each in changed - how.replaced:
            if _is_lost(read.fields.get(each), stored.get(each), written.get(each)):
                return DiagnosticKind.UPDATE_LOST
    is_same_fill = read.fields == {None: None} and written == stored
    return None if is_same_fill else DiagnosticKind.ENTRY_OVERWRITTEN


def _is_lost(read: Any, stored: Any, written: Any) -> bool:
    """Return whether a modification of ``read`` lacks the change to ``stored``."""
    if all(isinstance(each, frozenset) for each in (read, stored, written)):
        return bool((stored ^ read) & (stored ^ written))
    return isinstance(stored, Number) or (stored != written and not _has_set(written))


def _has_set(snapshot: Any) -> bool:
    cls = snapshot.__class__
    return cls is frozenset or (cls in (list, tuple) and any(map(_has_set, snapshot)))


def _find_changed(before: _Fields, after: _Fields) -> set[object]:
    return {each for each in before | after if before.get(each, ABSENT) != after.get(each, ABSENT)}


def _try_snapshot_fields(value: Any) -> _Fields | None:
    """Return a snapshot of each field. A value that has none counts as the field None."""
    if value.__class__ in SCALARS:
        return {None: value}
    try:
        if isinstance(value, Record):
            return dict(cast("Any", take_snapshot(value)))
        fields: Any = value if value.__class__ is dict else get_field_values(value)
        pairs = [(None, value)] if fields is None else fields.items()
        return {name: take_snapshot(each) for name, each in pairs}
    except Exception:  # noqa: BLE001 - a check must not fail a record, whatever its value is
        return None
