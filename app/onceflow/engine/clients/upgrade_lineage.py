"""What a version of an application knows of the versions that were active before it.

Dead letters outlive a cutover. These rules make each record count once in any chain of versions:

- A record that a version dead-lettered while it was *active* had no effect. A standby leaves the
  original out. The replayed copy is ordinary input for every version of the lineage.
- A record that a standby dead-lettered in *shadow mode* has had its output from the active version.
  Its replayed copy is a *repair*: only that standby processes it, and only in shadow mode.
- A dead letter is *obsolete* once a reset has made the application read the original again.

The facts are notes in the offset backup topic. A standby records the former versions before it
becomes active, so an active worker needs no other topic than its own. `upgrade finish` moves the
notes of the version that it deletes to the active one.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import groupby
from typing import Final, TypeAlias

from msgspec import Struct

from onceflow.decisions.commit.marker import KeptPosition
from onceflow.engine.clients.upgrade_metadata import Note, Notes, json_note, read_json_note
from onceflow.ids import Partition

AgentNames: TypeAlias = Mapping[str, str]
"""The agents of another version, each with the name that it has in this one."""

_FORMER: Final = "former version "
_RETIRED: Final = "retired "
_FAILURES: Final = "left out "
_OBSOLETE: Final = "obsolete "
_RESETS: Final = Partition("standby resets ", 0)

_FAILURES_PER_NOTE: Final = 1_000
"""Keeps a note far below Kafka's default limit of 1 MB for a record."""


class Failure(Struct, frozen=True, array_like=True):
    """A dead letter of an agent, without the content of its record.

    Attributes:
        version: the application id whose dead-letter queue has it.
        queue_id: the topic id of that queue.
        place: its partition number and offset there.
        source, offset: where the original record is.
        agents: those that failed, by their names in ``version``.
        is_shadow: whether they failed in shadow mode.
        was_replayed: whether a copy exists; only commands find that out.
    """

    version: str
    queue_id: str
    place: tuple[int, int]
    source: Partition
    offset: int
    agents: tuple[str, ...]
    is_shadow: bool = False
    was_replayed: bool = False


class Lineage:
    """The former versions of the application that this worker runs.

    Attributes:
        former: the other versions that are active or have been.
        repair_id: the address of the repairs for this version.
    """

    def __init__(self) -> None:
        self.former: dict[str, AgentNames] = {}
        self.repair_id = ""
        self._app_id = ""
        self._agents = frozenset[str]()

    def identify(self, app_id: str, agents: Iterable[str], notes: Notes) -> None:
        """Set the id and the agents of this version; ``notes`` are its own."""
        self._app_id, self._agents = app_id, frozenset(agents)
        self.repair_id = repair_id_in(app_id, notes)

    def learn(self, versions: Mapping[str, AgentNames]) -> None:
        """Add versions that are active or have been."""
        self.former |= {name: each for name, each in versions.items() if name != self._app_id}

    def notes(self) -> Iterator[Note]:
        """Yield the notes that record the former versions."""
        return (former_note(*each) for each in self.former.items())

    def heirs(self, version: str | None, agents: Collection[str]) -> frozenset[str]:
        """Return the agents that take the place of agents of a version; None if that is unknown.

        An agent that no longer exists may have been renamed without ``renamed=``. The agents that
        its version did not have take its place; all others have already processed its records.
        """
        if version is None:
            names = {old: new for each in self.former.values() for old, new in each.items()}
        else:
            names = self.former.get(version, {})
        found = frozenset(names.get(each, each) for each in agents)
        if version not in self.former or found <= self._agents:
            return found
        return found | (self._agents - {*names.values()})


def former_note(version: str, agents: AgentNames) -> Note:
    return json_note(Partition(_FORMER + version, 0), agents)


def former_versions_in(notes: Notes) -> dict[str, AgentNames]:
    """Return the former versions that a version has recorded; release c43723ae records none."""
    return {
        key.topic.removeprefix(_FORMER): read_json_note(notes, key, dict[str, str]) or {}
        for key in notes
        if key.topic.startswith(_FORMER)
    }


def repair_id_in(app_id: str, notes: Notes) -> str:
    """Return the address of a version's repairs. A reset changes it, which voids earlier ones."""
    return f"{app_id} in shadow mode {_resets_in(notes)}"


def standby_reset_note(notes: Notes) -> Note:
    """Return the note that gives a version with these notes another `repair_id_in`."""
    return json_note(_RESETS, _resets_in(notes) + 1)


def _resets_in(notes: Notes) -> int:
    return read_json_note(notes, _RESETS, int) or 0


def retired_note(version: str, active: str) -> Note:
    """Return the note that `upgrade finish` has removed a version in favour of ``active``."""
    return json_note(Partition(_RETIRED + version, 0), active)


def retired_in(notes: Notes) -> dict[str, str]:
    """Return the ids of the retired versions, each with the version that was active then."""
    return {
        key.topic.removeprefix(_RETIRED): read_json_note(notes, key, str) or ""
        for key in notes
        if key.topic.startswith(_RETIRED)
    }


def failure_notes(version: str, failures: Sequence[Failure]) -> Iterator[Note]:
    """Yield the notes that stand in for the dead-letter queue of a retired version."""
    for number, first in enumerate(range(0, len(failures), _FAILURES_PER_NOTE)):
        part = failures[first : first + _FAILURES_PER_NOTE]
        yield json_note(Partition(_FAILURES + version, number), part)


def failures_in(notes: Notes) -> Iterator[Failure]:
    """Yield the dead letters of retired versions."""
    for key in notes:
        if key.topic.startswith(_FAILURES):
            yield from read_json_note(notes, key, list[Failure]) or ()


def bequest_in(notes: Notes) -> dict[Partition, KeptPosition]:
    """Return the notes that remain valid when the version that has them is retired."""
    lasting = _RETIRED, _FAILURES, _OBSOLETE
    return {key: note for key, note in notes.items() if key.topic.startswith(lasting)}


def obsolete_notes(failures: Iterable[Failure], obsolete: Collection[Failure]) -> Iterator[Note]:
    """Yield a note for each range of obsolete ones among ``failures``, which are in queue order."""
    ranges = groupby(failures, lambda f: (f.version, f.queue_id, f.place[0], f in obsolete))
    for (version, queue_id, number, is_obsolete), members in ranges:
        if is_obsolete:
            offsets = [each.place[1] for each in members]
            key = Partition(f"{_OBSOLETE}{version} {queue_id} {offsets[0]}-{offsets[-1]}", number)
            yield key, KeptPosition("", 0, "", is_last=False)


class ObsoleteLetters:
    """The dead letters whose original records were processed again after a reset."""

    def __init__(self, notes: Notes) -> None:
        self._ranges: dict[tuple[str, str, int], list[tuple[int, int]]] = {}
        for name, number in notes:
            if name.startswith(_OBSOLETE):
                version, queue_id, span = name.removeprefix(_OBSOLETE).split(" ")
                first, last = map(int, span.split("-"))
                self._ranges.setdefault((version, queue_id, number), []).append((first, last))
        for ranges in self._ranges.values():
            ranges.sort()

    def has(self, version: str, queue_id: str, place: tuple[int, int]) -> bool:
        """Return whether the dead letter at a place in the queue of a version is obsolete."""
        number, offset = place
        ranges = self._ranges.get((version, queue_id, number), [])
        # The ranges do not overlap: a reset leaves out the dead letters that are already obsolete.
        index = bisect_right(ranges, offset, key=lambda each: each[0])
        return index > 0 and offset <= ranges[index - 1][1]

    def __contains__(self, failure: Failure) -> bool:
        return self.has(failure.version, failure.queue_id, failure.place)
