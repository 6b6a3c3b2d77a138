"""Refuses equal keys that ``group_by`` sends to different partitions, such as 1.5 and 1.50.

Text keys are written in one form, but JSON keys and typed keys as they are spelled. Hashing one
form instead would part them from what is placed by their spelling: the state of Faust and of other
releases, the entries that a rescale moves or an import adds, and co-partitioned topics.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, cast
from zlib import crc32

from onceflow.decisions.key_sightings import KeySightings, SplitKey
from onceflow.kafka.partitioner import partition_for
from onceflow.limits import WATCHED_KEYS_MAX
from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.serialization.tables.key_equality import (
    KeyEncodingCount,
    count_equal_key_encodings,
    encode_canonical_key,
)

if TYPE_CHECKING:
    from onceflow.engine.runtime.runtime import EngineRuntime
    from onceflow.serialization.tables.ambiguous_keys import AmbiguousKeyWarnings


class KeyFormWatch:
    """Collects the partitions of a repartition topic's keys, by their canonical form.

    Integers, UUIDs and the like have one form each. They only wait in memory, until a key appears
    that can have several.
    """

    def __init__(self, runtime: EngineRuntime, topic: str, warnings: AmbiguousKeyWarnings) -> None:
        self._runtime = runtime
        self._topic = topic
        self._warnings = warnings
        self._known: dict[bytes, Any] = {}
        """The recent keys, by their bytes in the topic."""
        self._sightings: KeySightings | None = None
        self._has_new_keys = False

    @property
    def _count(self) -> int:
        return self._runtime.topic_creator.partition_counts.get(self._topic, 1)

    def add(self, key: Any, raw: bytes) -> None:
        """Note a key that is sent as ``raw``."""
        self._has_new_keys = True
        if raw in self._known:
            return
        if len(self._known) >= WATCHED_KEYS_MAX:
            self._known.clear()
        self._known[raw] = key
        if self._sightings is not None:
            self._add_sighting(self._sightings, key, raw)
        elif count_equal_key_encodings(key) is KeyEncodingCount.MANY:
            self._restart_sightings()

    def _restart_sightings(self) -> KeySightings:
        self._sightings = KeySightings(f"{self._topic} {self._count}")
        for raw, key in self._known.items():
            self._add_sighting(self._sightings, key, raw)
        return self._sightings

    def _add_sighting(self, sightings: KeySightings, key: Any, raw: bytes) -> None:
        number = partition_for(raw, self._count) or 0
        sightings.add(encode_canonical_key(key, order=sorted), number, crc32(raw))

    @property
    def has_keys(self) -> bool:
        sightings = self._sightings
        # Evidence is judged at each commit, because state may turn out to depend on the topic.
        return sightings is not None and (self._has_new_keys or sightings.split is not None)

    def collect(self) -> KeySightings:
        self._has_new_keys = False
        sightings = self._sightings
        is_current = sightings is not None and sightings.layout == f"{self._topic} {self._count}"
        return cast("KeySightings", sightings) if is_current else self._restart_sightings()

    def report(self, split: SplitKey) -> None:
        runtime = self._runtime
        key = split.key and split.key.decode(errors="backslashreplace")
        counts = runtime.topic_creator.partition_counts
        if state := runtime.dependence.find_dependent_state(self._topic, self._count, counts):
            first, second = sorted(split.partitions)
            runtime.context.diagnostics.report(
                DiagnosticKind.GROUP_KEY_SPLIT,
                topic=self._topic,
                key=key,
                meaning="the key function returns equal keys in several forms, such as 1.5 and "
                f"1.50. One goes to the partitions {first} and {second}, which would split its "
                f"state in {', '.join(state)}",
            )
        else:
            self._warnings.warn_split(key)


def get_key_form_watch(
    runtime: EngineRuntime, topic: str, warnings: AmbiguousKeyWarnings
) -> KeyFormWatch:
    """Return the watch that all senders to a repartition topic share."""
    new = KeyFormWatch(runtime, topic, warnings)
    return cast("KeyFormWatch", runtime.sightings.watches.setdefault(f"topic {topic}", new))
