"""Tracks the versions of an application that were active before this one.

Dead letters outlive a cutover. These rules make each record count once in any chain of versions:

- A record that a version dead-lettered while it was *active* had no effect. A standby leaves the
  original out. The replayed copy is ordinary input for every version of the lineage.
- A record that a standby dead-lettered in *shadow mode* has had its output from the active version.
  Its replayed copy is a *repair*: only that standby processes it, and only in shadow mode.
- A dead letter is *obsolete* once a reset has made the application read the original again.

These facts are metadata records in the offset backup topic. A standby records the former versions
before it becomes active, so an active worker needs no other topic than its own. `upgrade finish`
moves the records of the version that it deletes to the active one.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import groupby
from typing import Final, TypeAlias

from msgspec import Struct

from onceflow.decisions.commit.commit_marker import OffsetBackupRecord
from onceflow.engine.clients.upgrade_metadata import (
    MetadataRecord,
    MetadataRecords,
    build_json_record,
    read_json_record,
)
from onceflow.ids import Partition

AgentNames: TypeAlias = Mapping[str, str]
"""Maps the agent names of another version to their names in this version."""

_FORMER: Final = "former version "
_RETIRED: Final = "retired "
_FAILURES: Final = "left out "
_OBSOLETE: Final = "obsolete "
_RESETS: Final = Partition("standby resets ", 0)

_FAILURES_PER_RECORD: Final = 1_000
"""The number of dead letters per metadata record; far below Kafka's 1 MB size limit."""


class DeadLetterLocation(Struct, frozen=True, array_like=True):
    """A reference to a dead letter, without the content of its record.

    Attributes:
        version: the id of the application whose dead-letter queue holds it.
        queue_id: the topic id of that queue.
        place: its partition number and offset in that queue.
        source, offset: the partition and offset of the original record.
        agents: the agents that failed, by their names in ``version``.
        is_shadow: whether the agents failed in shadow mode.
        was_replayed: whether a replayed copy exists; only commands determine this.
    """

    version: str
    queue_id: str
    place: tuple[int, int]
    source: Partition
    offset: int
    agents: tuple[str, ...]
    is_shadow: bool = False
    was_replayed: bool = False


class VersionLineage:
    """The other versions of this application that are or were active in an upgrade.

    Attributes:
        former: the other versions that are active or have been.
        repair_id: the id under which this version receives replayed dead letters in shadow mode.
    """

    def __init__(self) -> None:
        self.former: dict[str, AgentNames] = {}
        self.repair_id = ""
        self._app_id = ""
        self._agents = frozenset[str]()

    def set_identity(self, app_id: str, agents: Iterable[str], metadata: MetadataRecords) -> None:
        """Set the id and the agents of this version, given its own metadata records."""
        self._app_id, self._agents = app_id, frozenset(agents)
        self.repair_id = get_shadow_replay_id(app_id, metadata)

    def add_former_versions(self, versions: Mapping[str, AgentNames]) -> None:
        """Add other versions that are or were active."""
        self.former |= {name: each for name, each in versions.items() if name != self._app_id}

    def build_records(self) -> Iterator[MetadataRecord]:
        """Yield the metadata records that list the former versions."""
        return (build_former_version_record(*each) for each in self.former.items())

    def find_successor_agents(self, version: str | None, agents: Collection[str]) -> frozenset[str]:
        """Return this version's agents that correspond to ``agents`` of an earlier version.

        ``version`` is the id of the earlier version, or None if it is unknown. If one of ``agents``
        no longer exists, it may have been renamed without ``renamed=``. All agents that are new
        since that version then take its place. The remaining agents have already processed its
        records.
        """
        if version is None:
            names = {old: new for each in self.former.values() for old, new in each.items()}
        else:
            names = self.former.get(version, {})
        found = frozenset(names.get(each, each) for each in agents)
        if version not in self.former or found <= self._agents:
            return found
        return found | (self._agents - {*names.values()})


def build_former_version_record(version: str, agents: AgentNames) -> MetadataRecord:
    return build_json_record(Partition(_FORMER + version, 0), agents)


def find_former_versions(metadata: MetadataRecords) -> dict[str, AgentNames]:
    """Return the former versions that a version has recorded; release c43723ae records none."""
    return {
        key.topic.removeprefix(_FORMER): read_json_record(metadata, key, dict[str, str]) or {}
        for key in metadata
        if key.topic.startswith(_FORMER)
    }


def get_shadow_replay_id(app_id: str, metadata: MetadataRecords) -> str:
    """Return the id under which a version in shadow mode gets replayed dead letters.

    A reset of the application changes the id, so dead letters that were replayed earlier are
    ignored.
    """
    return f"{app_id} in shadow mode {_get_reset_count(metadata)}"


def build_standby_reset_record(metadata: MetadataRecords) -> MetadataRecord:
    """Return the metadata record that counts one more reset of a standby. The new count changes the
    result of `get_shadow_replay_id`.
    """
    return build_json_record(_RESETS, _get_reset_count(metadata) + 1)


def _get_reset_count(metadata: MetadataRecords) -> int:
    return read_json_record(metadata, _RESETS, int) or 0


def build_retired_version_record(version: str, active: str) -> MetadataRecord:
    """Return the metadata record that marks a version as removed by `upgrade finish`.

    ``active`` is the version that replaced it.
    """
    return build_json_record(Partition(_RETIRED + version, 0), active)


def find_retired_versions(metadata: MetadataRecords) -> dict[str, str]:
    """Map each retired version to the version that was active when it was retired."""
    return {
        key.topic.removeprefix(_RETIRED): read_json_record(metadata, key, str) or ""
        for key in metadata
        if key.topic.startswith(_RETIRED)
    }


def build_dead_letter_records(
    version: str, failures: Sequence[DeadLetterLocation]
) -> Iterator[MetadataRecord]:
    """Yield the metadata records that replace the dead-letter queue of a retired version."""
    for number, first in enumerate(range(0, len(failures), _FAILURES_PER_RECORD)):
        part = failures[first : first + _FAILURES_PER_RECORD]
        yield build_json_record(Partition(_FAILURES + version, number), part)


def iter_retired_dead_letters(metadata: MetadataRecords) -> Iterator[DeadLetterLocation]:
    """Yield the dead letters of retired versions."""
    for key in metadata:
        if key.topic.startswith(_FAILURES):
            yield from read_json_record(metadata, key, list[DeadLetterLocation]) or ()


def select_records_kept_after_retirement(
    metadata: MetadataRecords,
) -> dict[Partition, OffsetBackupRecord]:
    """Return the metadata records that remain valid after their version is retired."""
    prefixes = _RETIRED, _FAILURES, _OBSOLETE
    return {key: record for key, record in metadata.items() if key.topic.startswith(prefixes)}


def build_obsolete_dead_letter_records(
    failures: Iterable[DeadLetterLocation], obsolete: Collection[DeadLetterLocation]
) -> Iterator[MetadataRecord]:
    """Yield a record for each range of obsolete dead letters; ``failures`` are in queue order."""
    ranges = groupby(failures, lambda f: (f.version, f.queue_id, f.place[0], f in obsolete))
    for (version, queue_id, number, is_obsolete), members in ranges:
        if is_obsolete:
            offsets = [each.place[1] for each in members]
            key = Partition(f"{_OBSOLETE}{version} {queue_id} {offsets[0]}-{offsets[-1]}", number)
            yield key, OffsetBackupRecord("", 0, "", is_last=False)


class ObsoleteDeadLetters:
    """The dead letters whose original records were processed again after a reset."""

    def __init__(self, metadata: MetadataRecords) -> None:
        self._ranges: dict[tuple[str, str, int], list[tuple[int, int]]] = {}
        for name, number in metadata:
            if name.startswith(_OBSOLETE):
                version, queue_id, span = name.removeprefix(_OBSOLETE).split(" ")
                first, last = map(int, span.split("-"))
                self._ranges.setdefault((version, queue_id, number), []).append((first, last))
        for ranges in self._ranges.values():
            ranges.sort()

    def is_obsolete(self, version: str, queue_id: str, position: tuple[int, int]) -> bool:
        """Return whether the dead letter at this position of a queue is obsolete."""
        number, offset = position
        ranges = self._ranges.get((version, queue_id, number), [])
        # The ranges do not overlap: a reset leaves out the dead letters that are already obsolete.
        index = bisect_right(ranges, offset, key=lambda each: each[0])
        return index > 0 and offset <= ranges[index - 1][1]

    def __contains__(self, failure: DeadLetterLocation) -> bool:
        return self.is_obsolete(failure.version, failure.queue_id, failure.place)
