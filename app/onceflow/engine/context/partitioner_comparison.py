"""Finds co-partitioned topics whose producers use different partitioners, or have changed theirs.

Any partitioner gives right results if all topics of a table use it, and always have. So topics are
compared with each other, and with the stored entries, which outlast a restart of the worker.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

from onceflow.kafka.partitioner import PartitionerEvidence
from onceflow.kafka.records import RecordRun
from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.observe.diagnostics import DiagnosticReporter
from onceflow.observe.log_events import LogEvent
from onceflow.schemas.registered_schema import strip_schema_prefix

PARTITIONER_ADVICE: Final = (
    "do not switch a producer to another partitioner, because stored entries stay in their "
    "partitions. Instead, repartition each input of the affected tables by its key with "
    'app.group_by(), give the agents that use them order="time", and rebuild the tables in a '
    "blue/green upgrade. See 'onceflow docs repartitioning#partitioners'"
)

SAMPLE_KEYS: Final = 48
"""The keys sampled from each end of a run, or from a store. They suffice for two partitions."""

_TOPIC_KEYS_PER_S: Final = 400
"""The number of keys after which a topic is not sampled for the rest of a second."""


@dataclass(frozen=True, slots=True)
class CopartitionedGroup:
    """Topics that need the same partitioner, because their records meet in tables.

    ``written`` maps each topic to the tables that its records are known to write.
    """

    written: Mapping[str, Collection[str]]
    tables: Collection[str]


class PartitionerConflict(NamedTuple):
    """A diagnostic about the partitioner of a topic."""

    event: LogEvent
    topic: str
    meaning: str


class PartitionerComparison:
    """Samples the keys of topics and tables, and reports the conflicts within each group."""

    def __init__(self, diagnostics: DiagnosticReporter | None = None) -> None:
        self.topics = defaultdict[str, PartitionerEvidence](PartitionerEvidence)
        self._tables = defaultdict[str, PartitionerEvidence](PartitionerEvidence)
        self._diagnostics = diagnostics
        self._groups: Collection[CopartitionedGroup] = ()
        self._sampled: dict[str, tuple[int, int]] = {}
        """The second in which each topic was last sampled, and the number of keys in it."""
        self._suspects: dict[str, Callable[[], None]] = {}

    def set_groups(self, groups: Collection[CopartitionedGroup]) -> None:
        self._groups = groups
        self._report()

    def sample_run(self, run: RecordRun, count: int) -> None:
        """Examine a few keys of a run, unless its topic has had its share in this second."""
        now_s = int(run.arrived_s)
        last_s, sampled = self._sampled.get(run.topic, (now_s, 0))
        sampled = sampled if last_s == now_s else 0
        if count > 1 and sampled < _TOPIC_KEYS_PER_S:
            keys = run.keys[:SAMPLE_KEYS] + run.keys[max(SAMPLE_KEYS, len(run) - SAMPLE_KEYS) :]
            self._sampled[run.topic] = now_s, sampled + len(keys)
            self._add_record_keys(run.topic, keys, run.number, count)

    def _add_record_keys(
        self, topic: str, keys: Iterable[bytes | None], number: int, count: int
    ) -> None:
        # librdkafka's default partitioner puts an empty key anywhere.
        forms = ((key, strip_schema_prefix(key)) for key in keys if key)
        if self.topics[topic].add(forms, number, count):
            self._report()

    def sample_entries(
        self, table: str, keys: Iterable[tuple[bytes, bytes]], number: int, count: int
    ) -> None:
        """Examine stored keys of a table partition, each in two forms that a record may have."""
        if self._tables[table].add(keys, number, count):
            self._report()

    def suspect(self, run: RecordRun, key: bytes, count: int, report: Callable[[], None]) -> None:
        """Call ``report`` once no partitioner explains the topic of ``run`` and its whole group."""
        self._suspects[run.topic] = report
        self._add_record_keys(run.topic, [key], run.number, count)
        self._report()

    def find_shared_partitioners(self, topic: str) -> set[str]:
        """Return the partitioners that fit all sampled keys of a topic and of its group."""
        group = [name for each in self._groups if topic in each.written for name in each.written]
        return self.topics[topic].fitting.intersection(*[self.topics[e].fitting for e in group])

    def iter_conflicts(self) -> Iterator[PartitionerConflict]:
        for group in self._groups:
            yield from self._iter_changes(group)
            yield from self._iter_differences(group)

    def _iter_changes(self, group: CopartitionedGroup) -> Iterator[PartitionerConflict]:
        for topic, tables in group.written.items():
            found = self.topics[topic].identified
            earlier = found.union(*[self._tables[each].identified for each in tables])
            if found and len(earlier) > 1:
                yield PartitionerConflict(
                    DiagnosticKind.PARTITIONER_CHANGED,
                    topic,
                    f"the records of {topic}, or the entries that they update, were placed by "
                    f"several partitioners ({', '.join(sorted(earlier))}). A key is then in two "
                    f"partitions, so values of {', '.join(group.tables)} are split or stale",
                )

    def _iter_differences(self, group: CopartitionedGroup) -> Iterator[PartitionerConflict]:
        members = {name: self.topics[name].identified for name in group.written}
        members |= {f"table {name}": self._tables[name].identified for name in group.tables}
        used = {name: min(found) for name, found in members.items() if len(found) == 1}
        changed = any(self._iter_changes(group))
        topics = sorted(used.keys() & group.written.keys())
        if topics and not changed and len({*used.values()}) > 1:
            listed = ", ".join(f"{name} has {partitioner}" for name, partitioner in used.items())
            yield PartitionerConflict(
                DiagnosticKind.PARTITIONERS_DIFFER,
                min(topics, key=lambda each: used[each] == "murmur2"),
                f"equal keys are in different partitions, because the partitioners differ "
                f"({listed}). Lookups and joins miss entries of {', '.join(group.tables)}",
            )

    def _report(self) -> None:
        for topic in [each for each in self._suspects if not self.find_shared_partitioners(each)]:
            self._suspects.pop(topic)()
        if self._diagnostics is not None:
            for event, topic, meaning in self.iter_conflicts():
                self._diagnostics.report(
                    event, topic=topic, meaning=meaning, action=PARTITIONER_ADVICE
                )
