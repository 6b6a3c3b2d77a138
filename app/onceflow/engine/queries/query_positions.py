"""Formats the positions that queries return, and waits for the positions in ``after=``.

A position that lists all inputs of a task proves that a worker's state is recent enough: a former
owner that lacks a commit also lacks one of the offsets. That proof fails if the list is cut short,
or if a topic was deleted or recreated, because its offsets no longer describe the state that its
records have left. Such a position is *inconclusive*.

A query with an inconclusive position waits for the records that still exist, and then runs as a
strong read without a position. A strong read includes every earlier commit, and thus whatever an
earlier response has shown. The URL with which it is forwarded is short, and names no topic.

A client's own record may reach the table through other topics; see `indirect_effects`. A response
has not shown such effects, so its position must not wait for them. It therefore marks the items
concerned by repeating their partition with the offset -1, which demands nothing else.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from itertools import pairwise
from typing import TYPE_CHECKING, Final

from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.first_topic_ids import OTHER_TOPICS
from onceflow.errors import Unanswered
from onceflow.http.query_api import InputPosition, StateQuery
from onceflow.ids import LEADER_SUFFIX, Partition, is_same_topic

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.clients.offset_backup import OffsetBackup
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.execution.commit_event_queue import CommitEventInbox, EpochEnded
    from onceflow.engine.queries.commit_marker_reader import CommitMarkerReader
    from onceflow.engine.queries.indirect_effects import IndirectEffects

CONCLUSIVE_CHARACTERS_MAX: Final = 1_000
"""A returned position ends with the item that exceeds this length, which shows that it may be cut.

Percent-encoded, it then fits the request line of any proxy.
"""

_RECHECK_S: Final = 0.25
"""A record counts as deleted only if Kafka still lacks it after this time.

A broker may not know a new topic yet, and a record with ``acks=1`` may be above the high watermark.
"""


@dataclass(eq=False, kw_only=True)
class QueryPositions:
    """Converts between this worker's committed offsets and the positions of queries."""

    context: WorkerContext
    clients: KafkaClients
    offset_backup: OffsetBackup
    inbox: CommitEventInbox
    latest: CommitMarkerReader
    effects: IndirectEffects
    wait_for_epoch_end: Callable[[float], Awaitable[bool]]

    def __post_init__(self) -> None:
        self._advanced: dict[Partition, int | None] = {}
        """The offsets of the partitions that had records, the most recently advanced one last."""

    def on_commit(self, ended: EpochEnded) -> None:
        for each in ended.inputs:
            offset = ended.offsets.get(each.partition)
            if self._advanced.get(each.partition) != offset:
                self._advanced.pop(each.partition, None)
                self._advanced[each.partition] = offset
        if len(self._advanced) > len(ended.offsets):
            self._advanced = {p: at for p, at in self._advanced.items() if p in ended.offsets}

    def format_committed(self, inputs: Collection[Partition]) -> str:
        """Return the ``after=`` value for the last committed records of a task's ``inputs``.

        An example is ``orders:0:41,refunds:0:7``. Partitions without committed records are left
        out. A long list keeps those that have advanced last, which a worker that lags, such as
        one of the other version of an upgrade, is most likely to lack.
        """
        committed = self.inbox.machine.committed_offsets
        items = {
            each: str(InputPosition(*each, committed[each] - 1))
            + (f",{InputPosition(*each, -1)}" if self.effects.has_hops(each.topic) else "")
            for each in sorted(inputs)
            if committed.get(each, 0) > 0 and not each.topic.endswith(LEADER_SUFFIX)
        }
        if not items:
            # Deleted topics may have left state, and an empty position would demand nothing.
            placeholders = sorted(p for p in inputs if p.topic in self.context.topology.patterns)
            return ",".join(str(InputPosition(*each, -1)) for each in placeholders[:1])
        complete = ",".join(items.values())
        if len(complete) <= CONCLUSIVE_CHARACTERS_MAX or not self.offset_backup.is_enabled:
            return complete
        recent = {each: items[each] for each in reversed(self._advanced) if each in items}
        text = " ".join((recent | items).values()) + " "  # An item stays with its mark.
        return text[: text.index(" ", CONCLUSIVE_CHARACTERS_MAX + 1)].replace(" ", ",")

    def check_topics(self, query: StateQuery) -> None:
        """Raise `Unanswered` for a topic that the query cannot wait for, such as a misspelling."""
        topology = self.context.topology
        other_version = self.context.upgrade.role.other
        for each in query.after:
            if not (
                each.topic in topology.partition_counts
                or topology.find_patterns(each.topic)
                or self._was_read(each)
                or (other_version and each.topic.startswith(f"{other_version}-"))
            ):
                raise Unanswered(
                    400, "after= specifies a topic that the application does not read."
                )
        if topics := _find_unmarked_topics(query.after):
            self.effects.check_joins(query.table, topics)

    def is_indirect(self, query: StateQuery) -> bool:
        """Return whether a client's own record may reach the table through another topic."""
        topics = _find_unmarked_topics(query.after)
        return bool(topics and self.effects.find_first_hops(query.table, topics))

    def is_inconclusive(self, query: StateQuery) -> bool:
        """Return whether a query must run as a strong read because of its position."""
        after = query.after
        if not (after and self.offset_backup.is_enabled):
            return False
        topology = self.context.topology
        return (
            bool(topology.patterns)
            or self.is_indirect(query)
            or len(",".join(map(str, after))) > CONCLUSIVE_CHARACTERS_MAX
            or any(
                each.topic not in topology.partition_counts or self._is_recreated(each.topic)
                for each in after
            )
        )

    async def wait_until_committed(self, query: StateQuery, until_s: float) -> bool:
        """Wait until a query's records are committed or no longer exist; return False on timeout.

        Then wait for their indirect effects, which raises `Unanswered` on timeout.
        """
        await self._check_partitions(query.after)
        pending = await self._find_pending(query.after)
        void = await self._find_void(pending)
        left = pending.keys() - void
        while left and await self.wait_for_epoch_end(until_s):
            left = {*await self._find_pending(left)}
        if not left and (topics := _find_unmarked_topics(query.after)):
            ids = tuple(map(self.context.topology.matched_ids.get, sorted(topics)))
            # Another record may yet get the position of one that no longer exists.
            records = None if void else (query.after, ids)
            await self.effects.wait(query, topics, until_s, records)
        return not left

    async def _check_partitions(self, after: Iterable[InputPosition]) -> None:
        """Raise `Unanswered` for a partition that its topic lacks, unless a namesake had it."""
        counts = self.context.topology.partition_counts
        unknown = {
            Partition(each.topic, each.number)
            for each in after
            if each.number not in range(counts.get(each.topic, 0))
            and (each.number < 0 or not (self._was_read(each) or self._is_recreated(each.topic)))
        }
        for delay_s in (0, _RECHECK_S):  # The topic may have grown.
            if not unknown:
                return
            await asyncio.sleep(delay_s)
            existing = await self.clients.admin.list_partitions()
            topics = {each.topic for each in existing}
            unknown = {each for each in unknown - existing if each.topic in topics}
        if unknown:
            topic, number = min(unknown)
            raise Unanswered(400, f"after= is invalid: topic {topic} has no partition {number}.")

    async def _find_pending(
        self, after: Iterable[InputPosition]
    ) -> dict[InputPosition, int | None]:
        """Return the uncommitted records, each with the committed offset of its partition."""
        topology, own = self.context.topology, self.inbox.machine.committed_offsets
        partitions = {each: Partition(each.topic, each.number) for each in after}
        # A topic of a pattern may have been recreated since the worker committed its offset.
        offsets: dict[Partition, int | None] = {
            each: own[each]
            for each in partitions.values()
            if each in own and each.topic not in topology.matched_ids
        }
        read = {each for each in partitions.values() if each.topic in topology.partition_counts}
        if others := read - offsets.keys():
            # A stable read would wait for another worker's transaction, and delay strong queries.
            found = await self.latest.read(others)
            offsets |= {each: found[each].offset for each in others}
        committed = {each: offsets.get(partition) for each, partition in partitions.items()}
        return {each: at for each, at in committed.items() if (at or 0) <= each.offset}

    async def _find_void(self, pending: Mapping[InputPosition, int | None]) -> set[InputPosition]:
        """Return the records whose topic was deleted, recreated or removed from the program."""
        topology = self.context.topology
        removed = {
            each
            for each in pending
            if each.topic not in topology.partition_counts
            and not topology.find_patterns(each.topic)
        }
        suspects = {
            each
            for each, committed in pending.items()
            if self._is_recreated(each.topic) or (committed is None and self._was_read(each))
        }
        if deleted := await self._find_missing(suspects - removed):
            await asyncio.sleep(_RECHECK_S)
            deleted = await self._find_missing(deleted)
        # An agent may yet open the topic, and a standby lags behind the version that reads it.
        may_lack_effects = topology.starting_agents or self.context.upgrade_policy.is_shadow
        return deleted if may_lack_effects else deleted | removed

    async def _find_missing(self, records: Collection[InputPosition]) -> set[InputPosition]:
        """Return the records whose partition does not exist, or ends before them."""
        if not records:
            return set()
        partitions = {each: Partition(each.topic, each.number) for each in records}
        # Unlike a description, the list is no error if the ACLs were deleted with the topic.
        existing = (await self.clients.admin.list_partitions()).intersection(partitions.values())
        ends = await self.clients.admin.fetch_end_offsets(existing) if existing else {}
        return {each for each, at in partitions.items() if ends.get(at, 0) <= each.offset}

    def _was_read(self, record: InputPosition) -> bool:
        """Return whether the application, or an earlier version, has read the record's topic."""
        store = self.offset_backup.store
        return store.get(kinds.POSITION, Partition(record.topic, record.number)) is not None or (
            record.topic not in self.context.topology.partition_counts
            and store.get(kinds.FIRST_TOPIC_ID, record.topic) is not None
        )

    def _is_recreated(self, topic: str) -> bool:
        """Return whether the application may have read another topic of this name."""
        store = self.offset_backup.store
        ids = (store.get(kinds.FIRST_TOPIC_ID, name) for name in (topic, OTHER_TOPICS))
        first_id = next(filter(None, ids), None)
        current = self.offset_backup.topics.get(topic)
        return bool(first_id and current and not is_same_topic(first_id, current.topic_id))


def _find_unmarked_topics(after: Iterable[InputPosition]) -> set[str]:
    """Return the topics of the records whose indirect effects a query must include."""
    return {
        each.topic
        for each, following in pairwise([*after, None])
        if each and each.offset >= 0 and following != each._replace(offset=-1)
    }
