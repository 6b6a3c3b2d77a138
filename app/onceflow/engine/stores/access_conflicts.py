"""Checks that records which overlap use a table as they would one at a time.

This is timestamp ordering. Each record has a place in a serial order, the sequence number of its
`Turn`. Two accesses of an entry *depend* on each other unless both are reads. If they happen
against that order, there is a *conflict*: an update may be lost, or a value that was read is not
the one that the record would have got. The transaction is then repeated, with records that take
turns; see `calls.turn_planning`.

A record whose order does not matter avoids a conflict by moving to the end of the serial order.
It can do so until another record depends on it.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, Protocol

from onceflow.engine.execution.record_turns import Turn, next_sequence
from onceflow.serialization.tables.key_equality import encode_canonical_key

if TYPE_CHECKING:
    from onceflow.engine.execution.record_event import RecordEvent

ALL_KEYS: Final[Any] = object()
"""Stands for the key of an access that may concern any entry of the partition, such as a scan."""

_SOME_KEY: Final = object()
"""Collects the accesses of single entries, on which one of `ALL_KEYS` depends."""


class ConflictListener(Protocol):
    """Reacts to what a `ConflictDetector` finds."""

    def on_conflict(self, table: str, record: RecordEvent) -> None: ...

    def on_background_access(self, record: RecordEvent) -> None:
        """Note that work on an unacknowledged record goes on after its reader has passed it."""


@dataclass(slots=True)
class _Accesses:
    """The records that have read, or have written, one entry.

    Fields:
        last: The last one in the serial order, of those whose place is fixed.
        movable: The others.
    """

    last: Turn | None = None
    movable: list[Turn] = field(default_factory=list[Turn])

    def add(self, turn: Turn) -> None:
        if turn.is_movable:
            if turn not in self.movable[-1:]:
                self.movable.append(turn)
        elif self.last is None or turn.sequence > self.last.sequence:
            self.last = turn

    def fix_others(self, own: Turn) -> Turn | None:
        """Fix the places of all records but ``own``, and return the last that has a fixed place."""
        if self.movable:
            turns, self.movable = self.movable, []
            for turn in turns:
                turn.is_movable &= turn is own
                self.add(turn)
        return self.last


class ConflictDetector:
    """Watches the accesses of one table during a transaction.

    Attributes:
        is_watching: Whether the table must report accesses, because its records can overlap.
        is_exclusive: Whether its records take turns with their whole task, and so cannot conflict.
        has_due_entries: Whether an entry can become due between two records, as a timer does.
    """

    def __init__(self, table: str, has_nested_keys: Callable[[], bool]) -> None:
        """``has_nested_keys`` tells whether keys may be paired with a window or a set's member."""
        self.is_watching = False
        self.is_exclusive = False
        self.has_due_entries = False
        self._table = table
        self._has_nested_keys = has_nested_keys
        self._listener: ConflictListener
        self._reads = defaultdict[tuple[int, object], _Accesses](_Accesses)
        self._writes = defaultdict[tuple[int, object], _Accesses](_Accesses)

    def watch(self, listener: ConflictListener) -> None:
        self.is_watching = True
        self._listener = listener

    def clear(self) -> None:
        """Forget all accesses. No record may be in flight."""
        self._reads.clear()
        self._writes.clear()

    def on_access(self, record: RecordEvent, key: object, *, is_write: bool) -> None:
        """Note that ``record`` is about to read or write ``key``, which may be `ALL_KEYS`."""
        channel = record.channel
        # A callback has no subscription, and overlaps with no record.
        if not (record.live and channel.is_read):
            return
        if record.batch.attempt_id is not channel.cursor.gate.attempt_id:
            return
        turn = record.turn = record.turn or Turn(is_movable=True)
        if turn.is_passed:
            self._listener.on_background_access(record)
        if self.is_exclusive:
            return
        number, entry = record.batch.number, self._identify(key)
        depends_on = ALL_KEYS, _SOME_KEY if entry is ALL_KEYS else entry
        if not self._try_follow(turn, [(number, each) for each in depends_on], is_write=is_write):
            self._listener.on_conflict(self._table, record)
        own = self._writes if is_write else self._reads
        own[number, entry].add(turn)
        own[number, _SOME_KEY].add(turn)

    def _try_follow(self, turn: Turn, places: list[tuple[int, object]], *, is_write: bool) -> bool:
        """Put ``turn`` behind the records that it depends on, and return whether that worked."""
        for accesses in (self._writes, self._reads) if is_write else (self._writes,):
            for each in filter(None, map(accesses.get, places)):
                if (last := each.fix_others(turn)) is None or last is turn:
                    continue
                if last.sequence > turn.sequence:
                    if not turn.is_movable:
                        return False
                    turn.sequence = next_sequence()
                elif self.has_due_entries and last.keys and not last.is_passed:
                    return False  # The entry may have been due in between.
        return True

    def _identify(self, key: Any) -> object:
        """Return a value that is equal for all keys that share an entry."""
        if key.__class__ is str or key is ALL_KEYS:
            return key
        while isinstance(key, tuple | list) and key and self._has_nested_keys():
            key = key[0]  # pyright: ignore[reportUnknownVariableType]
        try:
            text = encode_canonical_key(key, order=sorted)
        except Exception:  # noqa: BLE001 - the table itself decides whether it accepts the key
            return ALL_KEYS
        return json.loads(text) if text.startswith(b'"') else text
