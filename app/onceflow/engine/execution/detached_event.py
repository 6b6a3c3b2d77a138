"""The event of a record that runs outside any transaction, and the buffer for its effects.

Tables, topics and sinks recognize this class, and leave the transaction alone. `engine.calls`
applies the buffer later.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NoReturn

from msgspec import Struct

from onceflow.engine.execution.record_event import RecordEvent, get_current_ref
from onceflow.errors import OutsideRecord

type EntryId = tuple[str, bytes]
"""The name of a table, and a store key."""


class TableEntry(Struct, frozen=True):
    """An entry with its encoded value, which is None if the entry is absent."""

    table: Any
    key: Any
    row: bytes | None


class BufferedEffects(Struct, eq=False):
    """What one run of a record has read, and what it wants to happen.

    Fields:
        sends: Functions that produce into the open transaction.
        rows: The values for the agent's two-phase-commit and outbox sinks.
        is_void: Whether the run could not read its tables, and has to be repeated.
    """

    reads: dict[EntryId, TableEntry] = {}
    writes: dict[EntryId, TableEntry] = {}
    sends: list[Callable[[], object]] = []
    rows: list[Any] = []
    is_void: bool = False

    @property
    def tables(self) -> set[str]:
        return {name for name, _ in (*self.reads, *self.writes)}


class DetachedEvent(RecordEvent[Any]):
    """The event that `faust.current_event()` returns in an agent with ``in_order="key"``.

    Attributes:
        checked_tables: The tables that the agent's records are known to be allowed to use.
        earlier_offset: The offset that the record had before a restore, if any.
        find_buffered: Returns an entry that a finished record is about to write, if any.
        is_owned: Returns whether this worker has the record's partition at the moment.
        reject: Ends the run, because it attempts an operation that cannot be buffered.
    """

    agent: str
    checked_tables: dict[str, object]
    earlier_offset: int | None = None
    effects: BufferedEffects
    find_buffered: Callable[[int, EntryId], TableEntry | None]
    is_owned: Callable[[], bool]
    reject: Callable[[str], NoReturn]

    def ack(self) -> bool:
        """Do nothing: the record is finished when the agent asks for the next one."""
        return False

    def _find_origin(self) -> tuple[int, int]:
        earlier = self.earlier_offset
        return super()._find_origin() if earlier is None else (self.batch.number, earlier)

    def get_effects(self, effect: str) -> BufferedEffects:
        """Return the buffer for ``effect``, unless the record has finished."""
        if not self.live:
            raise OutsideRecord(
                f"{effect} happened after its input record had finished or timed out, and was "
                "rejected. Await the work before the agent takes the next record."
            )
        return self.effects


def current_detached_record() -> DetachedEvent | None:
    reference = get_current_ref(None)
    event = None if reference is None else reference()
    return event if type(event) is DetachedEvent else None
