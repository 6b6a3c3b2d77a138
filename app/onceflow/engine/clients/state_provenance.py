"""Notes on where an application's state comes from, apart from the input that Kafka still has.

An upgrade that rebuilds a table needs them to tell whether the input can reproduce that table:

- The *first offset* of a partition is where the application began to read it. The first claim of
  the partition records it. It is unknown if that claim was made by an earlier release.
- A *correction* is an entry that an operator set or deleted. The transaction that changes the entry
  records it, and a cutover passes it on to the version that carries the table.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import msgspec

from onceflow.decisions.commit.marker import KeptPosition
from onceflow.decisions.upgrade.manifest import StandbyPlan
from onceflow.engine.clients.upgrade_metadata import Note, Notes, json_note
from onceflow.ids import Partition

_FIRST_OFFSET: Final = "first offset "
_CORRECTION: Final = "correction "


class Correction(msgspec.Struct, frozen=True):
    """The last manual change of an entry.

    Attributes:
        key: the store key of the entry.
        at_ms: the Unix time of the change.
        role_number: the `Role.number` that the application had then.
    """

    key: bytes
    at_ms: int
    role_number: int = 0


def first_offset_note(partition: Partition, offset: int) -> Note:
    key = Partition(_FIRST_OFFSET + partition.topic, partition.number)
    return key, KeptPosition("", offset, "", is_last=False)


def first_offset_in(notes: Notes, partition: Partition) -> int | None:
    """Return the offset at which the application began to read a partition; None if unknown."""
    note = notes.get(Partition(_FIRST_OFFSET + partition.topic, partition.number))
    return None if note is None else note.offset


def first_offset_keys(notes: Notes) -> Iterator[Partition]:
    """Yield the keys of the notes with first offsets; every reset must delete them."""
    return (key for key in notes if key.topic.startswith(_FIRST_OFFSET))


def correction_note(table: str, correction: Correction) -> Note:
    return json_note(Partition(f"{_CORRECTION}{correction.key.hex()} {table}", 0), correction)


def correction_keys(notes: Notes) -> Iterator[Partition]:
    """Yield the keys of the notes with corrections; a reset that empties tables deletes them."""
    return (key for key in notes if key.topic.startswith(_CORRECTION))


def corrections_in(notes: Notes, table: str) -> list[Correction]:
    """Return the corrections that have gone into a table, also in earlier versions."""
    return [
        msgspec.json.decode(notes[key].metadata, type=Correction)
        for key in correction_keys(notes)
        if key.topic.split(" ", 2)[2] == table
    ]


def inherited_corrections(active: Notes, plan: StandbyPlan) -> Iterator[Note]:
    """Yield the notes that a cutover writes for the standby, whose carried tables contain them."""
    for name, table in plan.carried.items():
        for correction in corrections_in(active, table.source):
            yield correction_note(name, correction)
