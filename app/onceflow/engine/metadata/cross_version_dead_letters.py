"""Tracks an application's earlier versions, and the records that they dead-lettered.

One version may dead-letter a record, and an operator may replay the record after a
blue/green upgrade has replaced that version.

During an upgrade, the *active* version emits output. The *standby* version processes the
same input in *shadow mode*, in which its output is discarded. Three rules ensure that each
input record counts exactly once across all versions:

- If the active version dead-lettered a record, the record had no effect. The standby skips
  the original record too. The replayed copy is ordinary input for every version.
- If only the standby dead-lettered a record, the active version has already emitted the
  record's output. The replayed copy is then a *repair*: only that standby processes it, and
  only in shadow mode.
- If ``onceflow reset`` has made the application read the original record again, the
  dead-letter record is *obsolete*.

Each version stores the data for these rules as metadata records in its offset backup topic.
Before a standby becomes active, it lists the earlier versions in its own backup topic. So an
active worker needs to read only that topic. When `upgrade finish` deletes a version, the
metadata records of the deleted version move to the active version.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import groupby
from typing import Final

from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.records import MetadataRecord
from onceflow.engine.metadata.store import MetadataRecords
from onceflow.engine.metadata.values import DeadLetterLocation, DeadLetterRange

type AgentNames = Mapping[str, str]
"""Maps agent names in another application version to the names in this version.

An agent may be renamed in a blue/green upgrade.
"""


_FAILURES_PER_RECORD: Final = 1_000
"""One metadata record in Kafka lists at most this many dead-letter records.

The limit keeps the metadata record far below Kafka's size limit of 1 MB.
"""


class VersionLineage:
    """Tracks the other versions of this application that are active or have been active.

    A blue/green upgrade may rename agents. So to replay another version's dead-letter record, this
    version has to find out which of its own agents corresponds to the agent that failed.

    Attributes:
        former: The agent names of the other versions, as ``{application id: {agent name in that
            version: agent name in this version}}``.
        repair_id: The id that marks a replayed dead-letter record as meant only for this version.
            It is used while this version is the standby of a blue/green upgrade (shadow mode).
    """

    def __init__(self) -> None:
        self.former: dict[str, AgentNames] = {}
        self.repair_id = ""
        self._app_id = ""
        self._agents = frozenset[str]()

    def set_identity(self, app_id: str, agents: Iterable[str], metadata: MetadataRecords) -> None:
        """Store this application version's id and agent names, and compute its ``repair_id``.

        A record that is replayed from the dead-letter queue can be addressed to ``repair_id``, so
        that only this version processes it. ``repair_id`` includes the number of times that this
        version has been reset, so each reset gives a new id. That number is read from
        ``metadata``, the contents of this version's offset backup topic.
        """
        self._app_id, self._agents = app_id, frozenset(agents)
        self.repair_id = get_shadow_replay_id(app_id, metadata)

    def add_former_versions(self, versions: Mapping[str, AgentNames]) -> None:
        """Add earlier application versions to ``self.former``.

        ``versions`` maps each version's application id to
        ``{agent name in that version: agent name in this version}``. An entry for this version
        itself is ignored.
        """
        self.former |= {name: each for name, each in versions.items() if name != self._app_id}

    def build_records(self) -> Iterator[MetadataRecord]:
        """Yield one metadata record for each application version in ``self.former``.

        The record stores how that version's agent names map to the names in this version.
        """
        return (kinds.FORMER_VERSION.encode(*each) for each in self.former.items())

    def find_successor_agents(self, version: str | None, agents: Collection[str]) -> frozenset[str]:
        """Return this version's agents that correspond to ``agents`` of an earlier version.

        ``version`` is the application id of the earlier version, or None if it is unknown.
        """
        if version is None:
            names = {old: new for each in self.former.values() for old, new in each.items()}
        else:
            names = self.former.get(version, {})
        found = frozenset(names.get(each, each) for each in agents)
        # An agent that was renamed without renamed= has no known counterpart, so add all new
        # agents. Agents that exist in both versions have already processed the records.
        if version not in self.former or found <= self._agents:
            return found
        return found | (self._agents - {*names.values()})


def get_shadow_replay_id(app_id: str, metadata: MetadataRecords) -> str:
    """Return the id that marks a replayed dead letter as meant only for the standby.

    In a blue/green upgrade, the standby version (``app_id``) runs in shadow mode next to the
    active version. Both versions read the topic to which a dead letter is replayed, so the
    record must name its recipient.

    The id includes the number of times that the standby has been reset. After a reset, the
    standby therefore ignores the records that were replayed before.
    """
    return f"{app_id} in shadow mode {_get_reset_count(metadata)}"


def build_standby_reset_record(metadata: MetadataRecords) -> MetadataRecord:
    """Return the metadata record that increments a blue/green standby's reset count.

    A dead letter that is replayed for the standby carries an id, which includes this count
    (see `get_shadow_replay_id`). A new count gives a new id, so the standby ignores the
    records that were replayed before the reset.
    """
    return kinds.STANDBY_RESETS.encode(None, _get_reset_count(metadata) + 1)


def _get_reset_count(metadata: MetadataRecords) -> int:
    return metadata.get(kinds.STANDBY_RESETS) or 0


def build_dead_letter_records(
    version: str, failures: Sequence[DeadLetterLocation]
) -> Iterator[MetadataRecord]:
    """Yield metadata records that list which input records ``version`` has dead-lettered.

    `upgrade finish` deletes the old application version together with its dead-letter queue. These
    metadata records preserve the list, ``failures``, after the queue is gone.
    """
    for number, first in enumerate(range(0, len(failures), _FAILURES_PER_RECORD)):
        part = failures[first : first + _FAILURES_PER_RECORD]
        yield kinds.RETIRED_DEAD_LETTERS.encode((version, number), [*part])


def iter_retired_dead_letters(metadata: MetadataRecords) -> Iterator[DeadLetterLocation]:
    """Yield the locations of the dead-lettered records of old, deleted app versions.

    `upgrade finish` deletes an old version together with its dead-letter queue. The command
    saves the locations in ``metadata``, so that they are not lost.
    """
    for part in metadata.scan(kinds.RETIRED_DEAD_LETTERS).values():
        yield from part


def build_obsolete_dead_letter_records(
    failures: Iterable[DeadLetterLocation], obsolete: Collection[DeadLetterLocation]
) -> Iterator[MetadataRecord]:
    """Yield metadata records that declare the given dead letters ``obsolete``.

    After ``onceflow reset``, the application may read a failed input record again. The dead
    letter from the earlier failure is then obsolete.

    Each metadata record covers a range of consecutive obsolete dead letters. To find these
    ranges, the function needs ``failures``: all dead letters in queue order, obsolete or not.
    """
    ranges = groupby(failures, lambda f: (f.version, f.queue_id, f.place[0], f in obsolete))
    for (version, queue_id, number, is_obsolete), members in ranges:
        if is_obsolete:
            offsets = [each.place[1] for each in members]
            key = DeadLetterRange(version, queue_id, number, offsets[0], offsets[-1])
            yield kinds.OBSOLETE_DEAD_LETTERS.encode(key, value=True)


class ObsoleteDeadLetters:
    """The set of dead-letter records that a reset of the application has made obsolete.

    A reset can rewind the input to before a record that was dead-lettered. The application then
    reads that input record again, so its copy in the dead-letter queue is obsolete.
    """

    def __init__(self, metadata: MetadataRecords) -> None:
        self._ranges: dict[tuple[str, str, int], list[tuple[int, int]]] = {}
        for each in sorted(metadata.scan(kinds.OBSOLETE_DEAD_LETTERS)):
            ranges = self._ranges.setdefault((each.version, each.queue_id, each.number), [])
            # After a restore, a range can lie within an earlier one, whose end it then takes over.
            ranges.append((each.first, max(each.last, ranges[-1][1] if ranges else 0)))

    def is_obsolete(self, version: str, queue_id: str, position: tuple[int, int]) -> bool:
        """Return whether a reset has made a dead-letter record obsolete.

        A reset can make the application read the failed input record again. Replaying the
        dead-letter record as well would then process that input twice.

        ``version`` and ``queue_id`` identify the dead-letter queue. ``position`` is the record's
        (partition number, offset) in that queue.
        """
        number, offset = position
        ranges = self._ranges.get((version, queue_id, number), [])
        index = bisect_right(ranges, offset, key=lambda each: each[0])
        return index > 0 and offset <= ranges[index - 1][1]

    def __contains__(self, failure: DeadLetterLocation) -> bool:
        return self.is_obsolete(failure.version, failure.queue_id, failure.place)
