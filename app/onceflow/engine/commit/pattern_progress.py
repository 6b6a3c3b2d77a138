"""Lets the workers prove that a deleted topic of a pattern was processed to its end.

Kafka deletes a topic's committed offsets with it. So each worker remembers how far it has got with
its partitions, and publishes that when it finds the topic gone. A deletion is a loss unless these
reports cover every partition, so a crash or a restart cannot hide one.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, Final, NamedTuple

from onceflow.decisions.topic_patterns import ReadProgress
from onceflow.engine.metadata import kinds
from onceflow.environment import env
from onceflow.ids import Partition

if TYPE_CHECKING:
    from onceflow.engine.commit.group_membership import GroupMembership
    from onceflow.engine.topology.pattern_resolver import PatternResolver

_WATCHED_WITHIN_S: Final = 30.0
"""How long a look at a partition counts. It spans a few scans, or a rebalance."""


class _Look(NamedTuple):
    offset: int
    end: int
    at_s: float


class PatternProgressTracker:
    """Knows the committed offset and the end of each partition that this worker has had."""

    def __init__(self, resolver: PatternResolver, membership: GroupMembership) -> None:
        self._resolver = resolver
        self._membership = membership
        self._looks: dict[Partition, _Look] = {}
        self._takeover_ends: dict[Partition, tuple[int, float]] = {}
        """The end of each partition that has yet to be claimed, and when it was read."""
        self._published: dict[str, ReadProgress] = {}

    def get_ends(self) -> dict[Partition, int]:
        """Return the ends that the consumer has seen. They may be those of a recreated topic."""
        inputs = self._membership.intake.inputs
        return {
            partition: max(at.end_offset or 0, at.progress.reached, at.progress.polled_to)
            for partition in self._membership.inbox.machine.committed_offsets
            if partition.topic in self._resolver.joined and (at := inputs.get(partition))
        }

    def accept_ends(
        self, ends: Mapping[Partition, int], gone: Collection[str], names: Collection[str]
    ) -> None:
        """Accept ``ends``, which were taken before a lookup of the topics.

        ``gone`` are the topics that lacked their known ids, and ``names`` those that existed.
        """
        owned, now_s = self._membership.inbox.machine.committed_offsets, env.monotonic()
        self.on_committed(owned)
        for partition, end in ends.items():
            look = self._looks.get(partition)
            if partition.topic not in gone and (look or partition in owned):
                look = look or _Look(owned[partition], end, now_s)
                self._looks[partition] = _Look(look.offset, max(look.end, end), now_s)
            elif look and partition.topic not in names:
                self._looks[partition] = look._replace(end=max(look.end, end))

    def accept_takeover_ends(self, ends: Mapping[Partition, int]) -> None:
        """Let the claim of these partitions count as a look, because no scan may follow in time."""
        self._takeover_ends |= {each: (end, env.monotonic()) for each, end in ends.items()}

    def on_committed(self, offsets: Mapping[Partition, int]) -> None:
        for partition in offsets.keys() & self._takeover_ends.keys():
            end, at_s = self._takeover_ends.pop(partition)
            look = self._looks.get(partition, _Look(offsets[partition], end, at_s))
            self._looks[partition] = _Look(look.offset, max(look.end, end), max(look.at_s, at_s))
        for partition in offsets.keys() & self._looks.keys():
            look = self._looks[partition]
            self._looks[partition] = look._replace(offset=max(look.offset, offsets[partition]))

    async def publish(self, deleted: Collection[str]) -> bool:
        """Store the progress in deleted topics, without a transaction. Return if any is new."""
        resolver, has_published = self._resolver, False
        for name in deleted:
            if (progress := self._build_report(name)) in (None, self._published.get(name)):
                continue
            key = f"{name} {progress.topic_id} {resolver.context.incarnation}"
            record, topic = kinds.PATTERN_PROGRESS.encode(key, progress), resolver.backup.topic
            producer = resolver.clients.get_plain_producer(topic)
            await producer.send(topic, record.value, record.key, 0)
            self._published[name] = progress
            has_published = True
        return has_published

    def _build_report(self, name: str) -> ReadProgress | None:
        topic, before = self._resolver.joined.get(name), self._published.get(name)
        since_s = env.monotonic() - _WATCHED_WITHIN_S
        reported = {each[0] for each in before.partitions} if before else set[int]()
        partitions = tuple(
            (p.number, look.offset, look.end)
            for p, look in sorted(self._looks.items())
            if p.topic == name and (p.number in reported or look.at_s > since_s)
        )
        if topic is None or not partitions:
            return None
        count = self._resolver.context.topology.partition_counts.get(name, topic.partition_count)
        return ReadProgress(name, topic.topic_id, count, partitions)

    def forget_topic(self, name: str) -> None:
        self._looks = {p: look for p, look in self._looks.items() if p.topic != name}
        self._takeover_ends = {p: at for p, at in self._takeover_ends.items() if p.topic != name}
        self._published.pop(name, None)
