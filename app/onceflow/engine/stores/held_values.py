"""Stores a table value that the application changes in place, as a dict would keep the change.

A record *holds* each mutable value that it reads or assigns, with a snapshot. Further reads of the
entry return the same object. A value that has changed is assigned when the record ends, and before
an operation that depends on it. A record that fails stores nothing.

The exception is a *tentative* change, which the code assigns only on some paths (see `value_flow`).
Such code gets a copy of its own, and the change is discarded on the other paths.

After its record, a value is *kept* for as long as the application refers to it. A change to it then
belongs to no record, and is refused.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Callable, Iterator
from itertools import islice
from marshal import dumps
from types import FrameType
from typing import Any, Final, Protocol
from weakref import ref

from onceflow.engine.execution.detached_event import DetachedEvent
from onceflow.engine.execution.record_event import (
    CurrentRecordWeakRef,
    RecordEvent,
    current_event_ref,
    get_current_ref,
)
from onceflow.engine.stores.appended_values import AppendedValues, is_long
from onceflow.engine.stores.value_flow import (
    SITES,
    Origin,
    Plan,
    Site,
    Unassigned,
    build_plan,
    trace_origin,
)
from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.observe.source_lines import SourceLine
from onceflow.serialization.tables.encoded_items import LONG_ITEMS
from onceflow.serialization.tables.unread_value import COLLECTIONS, UnreadValue
from onceflow.serialization.tables.value_snapshots import (
    MARSHAL_VERSION,
    MUTABILITY,
    SCALARS,
    Mutability,
    is_flat_and_unchanged,
    is_read_back_as,
    is_unchanged,
    retake_general_snapshot,
    take_general_snapshot,
    take_snapshot,
)

KEPT_ENTRIES_MAX: Final = 1_000
"""The most entries of a table whose values stay kept after a commit. Each commit compares them."""

_SWEEP_ENTRIES: Final = 32
"""How many more entries a table keeps before it looks for values that can no longer change."""

_OWN_REFERENCES: Final = 2
"""The reference count of a value to which only a `HeldValue` and `sys.getrefcount` refer."""

_RECORD_CLASSES: Final = (RecordEvent, DetachedEvent)
_NOWHERE: Final = Mutability.NOWHERE
_ATTRIBUTES: Final = Mutability.ATTRIBUTES
_get_frame: Final = sys._getframe  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]

_TWO_COPIES: Final = "two copies of one entry were changed, so one of the changes would be lost"
_UNDECIDED: Final = (
    "a value was changed in place and not assigned. On another path, the table gets it or "
    "something made from it, so the code does not show whether the change is to be stored"
)
_AFTER_RECORD: Final = (
    "a value was kept in a variable, and changed after its record had finished. The change cannot "
    "be committed with that record"
)


class Entry(Protocol):
    """Reads and writes a value in another way than by its key, as for a window."""

    @property
    def load(self) -> Callable[[], Any]: ...

    def store(self, value: Any, line: SourceLine | None, /) -> None: ...


class HeldValue:
    """A mutable value that the application has.

    Attributes:
        snapshot: The state of the value when it was last read or stored.
        origins: The reads, or the assignment, from which the application has it; none after the
            record. They are all needed to decide on a change.
        site: The first of them.
        earlier: Another copy of the entry that the record holds.
        is_outdated: Whether another copy has been stored since the snapshot.
        is_read: Whether the table has returned the value, and was not only given it.
    """

    __slots__ = (
        "__weakref__",
        "earlier",
        "entry",
        "has_attributes",
        "is_outdated",
        "is_read",
        "key",
        "origins",
        "site",
        "snapshot",
        "tracker",
        "value",
    )

    earlier: HeldValue | None
    entry: Entry | None
    has_attributes: bool
    is_outdated: bool
    is_read: bool
    key: Any
    origins: tuple[Origin, ...]
    site: Site | None
    snapshot: Any
    tracker: ValueTracker
    value: Any

    @property
    def is_changed(self) -> bool:
        return not is_unchanged(self.snapshot, self.value.__class__, self.value)

    def take_general_snapshot(self) -> Any:
        """Return the snapshot of a value that `marshal` rejects, when the record gets it."""
        if self.value.__class__ is UnreadValue:
            self.value.holders.append(ref(self))
        return take_general_snapshot(self.value)

    def on_decoded(self, unread: UnreadValue, value: Any) -> None:
        """Hold the real collection in place of its stand-in, which may have changed already."""
        if not self.is_changed:
            self.snapshot = take_snapshot(value)
        elif unread.stored is None:
            self.snapshot = None  # What the record has assigned could not be stored.
        else:
            self.snapshot = take_snapshot(unread.source.decode_items(unread.stored))
        self.value = value

    def list_copies(self) -> list[HeldValue]:
        return [self, *self.earlier.list_copies()] if self.earlier else [self]

    def decide(self) -> Unassigned:
        """Return what happens to a change that has not been assigned."""
        found = {self.tracker.get_plan(each).unassigned for each in self.origins}
        if Unassigned.REFUSED in found:
            return Unassigned.REFUSED
        # Code that is short of its assignment is yet to get there, or was left by an exception.
        if Unassigned.DISCARDED in found or any(self._iter_pending_frames()):
            return Unassigned.DISCARDED
        return Unassigned.STORED

    @property
    def is_about_to_be_assigned(self) -> bool:
        # The garbage collector tracks a frame from its end on, and not while it runs or waits.
        return not all(map(gc.is_tracked, self._iter_pending_frames()))

    def _iter_pending_frames(self) -> Iterator[FrameType]:
        for origin in self.origins:
            plan = self.tracker.get_plan(origin)
            for (frame, site), positions in zip(origin, plan.pending, strict=True):
                if positions:
                    position = site.bytecode.find_position(frame.f_lasti)
                    has_raised = site.bytecode.instructions[position].opname == "RERAISE"
                    if has_raised or position in positions:
                        yield frame


class HeldValues(dict[tuple["ValueTracker", object], HeldValue]):
    """The values that one record holds, by table and key."""

    __slots__ = ()

    def find_changed_tables(self) -> set[str]:
        """Return the names of the tables with a value that was changed and is not stored yet."""
        copies = (held for latest in self.values() for held in latest.list_copies())
        return {each.tracker.table_name for each in copies if each.is_changed}

    def store_changes(self, record: RecordEvent, *, is_final: bool = True) -> None:
        """Store the changed values of a record, unless it has failed.

        With ``is_final``, the record ends. Otherwise its reader only goes on to the next one.
        """
        for latest in [*self.values()]:
            for held in (latest,) if latest.earlier is None else latest.list_copies():
                value = held.value
                try:  # `take_snapshot`, without its call
                    now = dumps(value.__dict__ if held.has_attributes else value, MARSHAL_VERSION)
                except ValueError:
                    now = retake_general_snapshot(held.snapshot, value)
                if now != held.snapshot and not held.tracker.settle(
                    record, held, is_final=is_final
                ):
                    continue
                if is_final:
                    held.origins = ()
                    held.earlier = None
        if is_final:
            record.held_values = None


def _to_index(key: object) -> object:
    """Return a hashable object that is equal for equal keys."""
    if isinstance(key, list | tuple):
        return tuple(map(_to_index, key))  # pyright: ignore[reportUnknownArgumentType]
    is_comparable = key.__class__ in SCALARS or key.__class__.__hash__ not in (
        None,
        object.__hash__,
    )
    try:
        return {key}.pop() if is_comparable else repr(key)
    except TypeError:
        return repr(key)


def _get_holder() -> RecordEvent | None:
    reference = get_current_ref(None)
    record: Any = reference and reference()
    return record if record.__class__ in _RECORD_CLASSES and record.held_values else None


class ValueTracker:
    """Tracks the mutable values that one table hands out or is given.

    Attributes:
        is_enabled: Whether records hold the values. If not, each read gives a private copy.
        is_used: Whether a record has ever held one.
    """

    __slots__ = (
        "_appends",
        "_kept",
        "_last_assigned",
        "_plans",
        "_sweep_at",
        "_table",
        "is_enabled",
        "is_used",
    )

    def __init__(self, table: Any, appends: AppendedValues) -> None:
        self._appends = appends
        self.is_enabled = False
        self.is_used = False
        self._table = table
        self._last_assigned: HeldValue | None = None
        self._plans: dict[tuple[Site, ...], Plan] = {}
        self._kept: dict[tuple[int, object], tuple[HeldValue, ...]] = {}
        """By partition number and key, the oldest value that is referred to, and the newest."""
        self._sweep_at = _SWEEP_ENTRIES

    @property
    def table_name(self) -> str:
        return self._table.name

    def hold[T](  # noqa: C901 - hot path
        self, key: object, value: T, entry: Entry | None = None, *, is_read: bool = True
    ) -> T:
        """Let the current record hold a value that it reads, or is about to assign.

        Return the object that the reader gets. It may be one that the record holds already.
        """
        # Hot path: one function, because a call would cost more than its work.
        reference = get_current_ref(None)
        record: Any = reference and reference()
        mutability = MUTABILITY[value.__class__]
        if not (self.is_enabled and record.__class__ in _RECORD_CLASSES and record.live):
            return value
        if mutability is _NOWHERE:
            if self.is_used and not is_read:
                self.release(key)
            return value
        frame = _get_frame(2)
        site = SITES.get((id(frame.f_code), frame.f_lasti))
        origin = [(frame, site)] if site is not None and site.is_final else trace_origin(frame)
        index = key if key.__class__ is str or key.__class__ is int else _to_index(key)
        values = record.held_values = record.held_values or HeldValues()
        earlier = values.get((self, index))
        if earlier is not None and is_read:
            return self._read_again(record, earlier, origin, value)
        held = values[self, index] = HeldValue()
        held.tracker = self
        held.key = key
        held.value = value
        held.entry = entry
        held.origins = (origin,)
        held.site = origin[0][1] if origin else None
        held.is_read = is_read or (
            earlier is not None and earlier.value is value and earlier.is_read
        )
        held.is_outdated = False
        held.earlier = None
        has_attributes = held.has_attributes = mutability is _ATTRIBUTES
        content: Any = value.__dict__ if has_attributes else value
        try:  # `take_snapshot`, without its call
            held.snapshot = dumps(content, MARSHAL_VERSION)
        except ValueError:
            held.snapshot = held.take_general_snapshot()
        if earlier is not None and (earlier.earlier is not None or earlier.is_outdated):
            self._replace_copies(earlier, held)
        place = record.batch.number, index
        kept = self._kept.get(place, ()) if is_read else ()
        for old in kept:
            may_be_long = value.__class__ in COLLECTIONS and len(content) >= LONG_ITEMS
            self._appends.is_active = self._appends.is_active or (may_be_long and is_long(value))
            try:
                now = dumps(
                    old.value.__dict__ if old.has_attributes else old.value, MARSHAL_VERSION
                )
            except ValueError:
                now = retake_general_snapshot(old.snapshot, old.value)
            if now != old.snapshot:
                self._check_late_change(old)
        is_referred_to = kept and sys.getrefcount(kept[0].value) > _OWN_REFERENCES
        self._kept[place] = (kept[0], held) if kept and is_referred_to else (held,)
        self._last_assigned = self._last_assigned if is_read else held
        self.is_used = True
        if len(self._kept) > self._sweep_at:
            self._sweep_kept_values()
        return value

    def _sweep_kept_values(self) -> None:
        """Forget the unchanged models that the application cannot reach, in whole or in part.

        They need no further check. Making the last one now, and not at the next read or commit,
        finds them still in the processor's cache, and lets the next records reuse their memory.
        """
        for place, kept in [*self._kept.items()]:
            held = kept[0]
            if (
                held.has_attributes
                and held is kept[-1]
                and not held.origins
                and sys.getrefcount(held.value) <= _OWN_REFERENCES
                and sys.getrefcount(held.value.__dict__) <= _OWN_REFERENCES
                and is_flat_and_unchanged(held.snapshot, held.value)
                and self._kept.get(place) is kept  # A thread of a record may have read the entry.
            ):
                self._kept.pop(place, None)
        self._sweep_at = 2 * len(self._kept) + _SWEEP_ENTRIES

    def has_real_value(self, key: object) -> bool:
        """Return whether the current record holds an entry's value itself, and no stand-in."""
        record = _get_holder()
        latest = record and record.held_values.get((self, _to_index(key)))
        return latest is not None and latest.value.__class__ is not UnreadValue

    def resolve(self, key: object, unread: UnreadValue) -> Any:
        """Return what to assign for a stand-in: itself, only if it goes back to its own entry."""
        reference = get_current_ref(None)
        record: Any = reference and reference()
        kept = record.__class__ is RecordEvent and self._kept.get(
            (record.batch.number, _to_index(key))
        )
        return unread if kept and kept[-1].value is unread else unread.decode()

    def _read_again[T](self, record: RecordEvent, latest: HeldValue, origin: Origin, fresh: T) -> T:
        """Return the object for another read of an entry, whose stored value is ``fresh``."""
        plan = self.get_plan(origin)
        if latest.value.__class__ is UnreadValue:
            is_current = isinstance(fresh, UnreadValue) and fresh.base is latest.value.stored
            if is_current and self._try_share(record, latest, origin, plan):
                return latest.value
            latest.value.decode()
        found: Any = fresh
        fresh = found.decode() if found.__class__ is UnreadValue else found
        copies = latest.list_copies()
        for held in copies:
            cls = held.value.__class__
            is_current = not held.is_outdated and (
                is_unchanged(held.snapshot, cls, fresh)
                or (not held.is_changed and is_read_back_as(held.value, fresh))
            )
            if is_current and self._try_share(record, held, origin, plan):
                held.is_read = True
                return held.value
        if self._store_certain_changes(record, copies):
            fresh = latest.entry.load() if latest.entry else self._table.found(latest.key)
        if MUTABILITY[fresh.__class__] is not _NOWHERE:
            self._add_copy(latest, origin, fresh)
        return fresh

    def _try_share(self, record: RecordEvent, held: HeldValue, origin: Origin, plan: Plan) -> bool:
        """Return whether a read of ``origin`` can have the object of ``held``, and note it then."""
        plans = [plan, *map(self.get_plan, held.origins)]
        is_tentative = any(each.unassigned is not Unassigned.STORED for each in plans)
        if held.is_about_to_be_assigned:
            if not plan.has_assignment and any(each.is_conditional for each in plans):
                return False
            if is_tentative and plan.has_assignment and self._is_backup(held, origin):
                return False
            if origin not in held.origins:
                held.origins += (origin,)
            return True
        if is_tentative or held.decide() is not Unassigned.STORED:
            return False
        if plan.has_assignment:  # An exception may yet discard the reader's own changes.
            self._store_certain_changes(record, [held])
        held.origins = (origin,)
        return True

    def _is_backup(self, held: HeldValue, origin: Origin) -> bool:
        """Return whether code reads one key twice on purpose, and not two that happen to be equal.

        It then chooses which of the two copies to assign.
        """
        key = self.get_plan(origin).key
        site = origin[0][1]
        return held.site is not site and key in {self.get_plan(e).key for e in held.origins} - {
            None
        }

    def _add_copy(self, latest: HeldValue, origin: Origin, value: object) -> None:
        """Hold another copy of an entry, and let go of those that were discarded."""
        added = HeldValue()
        for name in HeldValue.__slots__[1:]:
            setattr(added, name, getattr(latest, name))
        added.value = value
        added.snapshot = take_snapshot(value)
        added.has_attributes = MUTABILITY[value.__class__] is _ATTRIBUTES
        added.origins = (origin,)
        added.site = origin[0][1] if origin else None
        added.is_read = True
        added.is_outdated = False
        others = latest.list_copies()[1:]
        _link([latest, added, *(each for each in others if _is_needed(each))])

    def _replace_copies(self, latest: HeldValue, assigned: HeldValue) -> None:
        """Keep the other copies of an entry if ``assigned`` is one of them: a dict has only one."""
        copies = latest.list_copies()
        for own in [each for each in copies if each.value is assigned.value]:
            if own.is_outdated and own.is_changed:
                self._refuse(own, _TWO_COPIES)
            others = [each for each in copies if each is not own and _is_needed(each)]
            for each in others:
                each.is_outdated = True
            _link([assigned, *others])

    def get_plan(self, origin: Origin) -> Plan:
        sites = tuple(site for _, site in origin)
        if (plan := self._plans.get(sites)) is None:
            plan = self._plans[sites] = build_plan(origin, self._table.is_accessed_through)
        return plan

    def store_changes(self, key: object) -> bool:
        """Store the current record's certain changes to an entry; return whether it had any."""
        record = _get_holder()
        latest = record and record.held_values.get((self, _to_index(key)))
        return bool(record and latest and self._store_certain_changes(record, latest.list_copies()))

    def store_all_changes(self) -> None:
        """Store the current record's certain changes to the table."""
        if record := _get_holder():
            for (tracker, _), latest in [*record.held_values.items()]:
                if tracker is self:
                    self._store_certain_changes(record, latest.list_copies())

    def release(self, key: object) -> None:
        """Let go of the values of an entry that the current record replaces or deletes."""
        reference = get_current_ref(None)
        record: Any = reference and reference()
        if record.__class__ in _RECORD_CLASSES:
            index = _to_index(key)
            self._kept.pop((record.batch.number, index), None)
            if record.held_values:
                record.held_values.pop((self, index), None)

    def outdate(self, key: object) -> None:
        """Note that the table itself is about to update an entry, as ``apply`` does."""
        record = _get_holder()
        latest = record and record.held_values.get((self, _to_index(key)))
        for each in latest.list_copies() if latest else ():
            each.is_outdated = True

    def _store_certain_changes(self, record: RecordEvent, copies: list[HeldValue]) -> bool:
        changed = [e for e in copies if e.decide() is Unassigned.STORED and e.is_changed]
        for held in changed:
            self._store(record, held)
        return bool(changed)

    def settle(self, record: RecordEvent, held: HeldValue, *, is_final: bool) -> bool:
        """Handle a value whose snapshot differs. Return whether the value is as it is stored."""
        gate = self._table.gate
        is_aborted = (
            record.__class__ is RecordEvent and record.batch.attempt_id is not gate.attempt_id
        )
        if is_aborted or not record.live or record in gate.excluded_records:
            return False
        if not held.is_changed:
            return True
        decision = held.decide()
        if decision is Unassigned.STORED:
            self._store(record, held)
        elif decision is Unassigned.REFUSED and is_final:
            self._refuse(held, _UNDECIDED)
        return decision is Unassigned.STORED

    def _store(self, record: RecordEvent, held: HeldValue) -> None:
        if held.is_outdated:
            self._refuse(held, _TWO_COPIES)
            return
        values = record.held_values
        index = _to_index(held.key)
        kept = self._kept.get((record.batch.number, index), ())
        reference = get_current_ref(None)
        is_current = reference is not None and reference() is record
        token = current_event_ref.set(reference if is_current else CurrentRecordWeakRef(record))
        record.held_values = None  # The application has not made this assignment.
        try:
            if held.entry is None:
                self._table.store_changed_value(held.key, held.value)
            else:
                held.entry.store(held.value, held.site and held.site.line)
        finally:
            record.held_values = values
            current_event_ref.reset(token)
        held.snapshot = take_snapshot(held.value)
        self._kept[record.batch.number, index] = (*kept[:-1], held)
        for each in values[self, index].list_copies():
            each.is_outdated = each is not held

    def _refuse(self, held: HeldValue, meaning: str, action: str | None = None) -> None:
        self._table.context.diagnostics.refuse(
            DiagnosticKind.VALUE_NOT_ASSIGNED,
            table=self._table.name,
            code=held.site and held.site.line,
            meaning=meaning,
            action=action,
        )

    def check_kept_values(self) -> None:
        """Report a value that has changed since its record, and forget the unreachable ones."""
        reachable: dict[tuple[int, object], tuple[HeldValue, ...]] = {}
        for place, kept in [*self._kept.items()]:
            for held in kept:
                value = held.value
                try:  # `take_snapshot`, without its call
                    now = dumps(value.__dict__ if held.has_attributes else value, MARSHAL_VERSION)
                except ValueError:
                    now = retake_general_snapshot(held.snapshot, value)
                del value
                if now != held.snapshot:
                    self._check_late_change(held)
                elif not held.origins and sys.getrefcount(held.value) > _OWN_REFERENCES:
                    reachable.setdefault(place, (held,))
        self._kept = dict(islice(reachable.items(), KEPT_ENTRIES_MAX))
        self._sweep_at = 2 * len(self._kept) + _SWEEP_ENTRIES

    def _check_late_change(self, held: HeldValue) -> None:
        # With origins, its record is in progress, has failed, or has discarded the change.
        if held.origins or not held.is_changed:
            return
        # The application may only fill one object again and again, and assign it.
        last = self._last_assigned
        if not held.is_read and last is not None and last is not held and last.value is held.value:
            return
        self._table.context.diagnostics.report(
            DiagnosticKind.VALUE_NOT_ASSIGNED,
            table=self._table.name,
            code=held.site and held.site.line,
            meaning=_AFTER_RECORD,
            action="Read the entry from the table for each record. To keep or to share a value, "
            "use copy.deepcopy(value).",
        )

    def forget_kept_values(self) -> None:
        self._kept = {}


def _is_needed(held: HeldValue) -> bool:
    """Return whether a copy can still be assigned, or have a change that must not get lost."""
    if sys.getrefcount(held.value) <= _OWN_REFERENCES and not held.is_changed:
        return False
    return held.decide() is not Unassigned.DISCARDED or held.is_about_to_be_assigned


def _link(copies: list[HeldValue]) -> None:
    for held, earlier in zip(copies, [*copies[1:], None], strict=True):
        held.earlier = earlier
