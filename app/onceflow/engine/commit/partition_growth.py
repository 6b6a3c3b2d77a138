"""Reacts to partitions that are added to an input topic without ``onceflow rescale``.

Producers then move keys, also between the old partitions, and nothing in a fetch shows that. So a
worker with state confirms the partition counts during each commit. The request begins after the
epoch's last fetch and watermark advance. Counts never decrease, so an unchanged count shows that
the epoch has seen all partitions, and no moved key.

If state depends on the topic's partitioning, the worker aborts, releases its partitions and exits.
Otherwise it *adopts* the count. Counts define the tasks, so it releases all partitions for that
too, and rejoins the group. Its next claim stores the growth as a metadata record.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import suppress
from contextvars import Context
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from onceflow.decisions.commit import state_machine_events as ev
from onceflow.decisions.dataflow import Access
from onceflow.decisions.recreated_topic_detection import (
    RecordedTopicIdentity,
    advise_rescale_of_input,
)
from onceflow.engine.execution.side_effect_guard import mark_attempt_uncommittable
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.values import PartitionAccess
from onceflow.engine.stores.topic_id_check import read_pinned_topics
from onceflow.engine.topology.partition_dependence import PartitionDependence
from onceflow.environment import env
from onceflow.errors import DataAtRisk, OnceflowError, StaleAttempt, Unreachable
from onceflow.ids import NO_TOPIC_ID, is_same_topic
from onceflow.limits import SEND_OFFSETS_S_MAX
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.clients.topic_creation import TopicCreator
    from onceflow.engine.commit.group_membership import GroupMembership
    from onceflow.engine.delivery.outbox_sinks import OutboxSinks
    from onceflow.engine.execution.record_event import RecordEvent
    from onceflow.engine.stores.store_manager import StoreManager
    from onceflow.engine.topology.edge_observer import EdgeObserver
    from onceflow.kafka.admin import TopicDescription

log = EventLogger(__name__)


_CONFIRM_S_MAX: Final = SEND_OFFSETS_S_MAX - 1
"""How long a commit waits for the counts. It must know them before its offsets time out."""

_METADATA_LAG_S: Final = 1.0
"""The time after which a second request should find what only other brokers knew at the first."""

_RULED_OUT_S: Final = 30.0
"""For how long a confirmation of the counts holds for misplaced records."""

_REBALANCING_S: Final = 60.0
"""For how long after a growth the group may still compute assignments from the old count."""


@dataclass(eq=False, kw_only=True)
class PartitionGrowthGuard:
    """Notices added partitions, and either adopts them or stops the worker."""

    dependence: PartitionDependence
    edge_observer: EdgeObserver
    membership: GroupMembership
    topic_creator: TopicCreator
    stores: StoreManager
    outbox_sinks: OutboxSinks
    stop_epochs: Callable[[float], Awaitable[None]]

    def __post_init__(self) -> None:
        self._context, self._clients = self.membership.context, self.membership.clients
        self._backup, self._topology = self.dependence.offset_backup, self._context.topology
        self._grown: dict[str, int] = {}
        """The new counts that the worker has seen, but not adopted."""
        self._adopted_s = -math.inf
        self._adoption: asyncio.Task[None] | None = None
        self._exit: asyncio.Task[None] | None = None
        self._ruled_out_s = -math.inf
        self._ruling_out: asyncio.Task[None] | None = None

    # -- at the start --

    async def check_declared_inputs(self) -> None:
        """Check the known inputs, before other checks mistake a growth for a wrong declaration."""
        edges = self.dependence.graph.map_edges_to_origins()
        await self.admit({each.target for each in edges if each.access is Access.READS})

    async def admit(self, names: Collection[str]) -> None:
        """Look up the partition counts with which to read topics, for the `TopicCreator`.

        Raises:
            DataAtRisk: A topic has grown since the application last ran, and state depends on it.
        """
        admin, sources = self._clients.admin, self.dependence.state.list_state_sources()
        changelogs = [str(each.changelog_topic_name) for each in sources]
        found = await admin.describe_topics([*names, *changelogs])
        if settling := admin.counts.keys() & found.keys():
            for topic in (await admin.fetch_current_topics(settling)).values():
                if error := self._find_growth_during_rescale(topic.name, topic.partition_count):
                    raise error
        counts = {name: each.partition_count for name, each in found.items()}
        for name in sorted(found.keys() & names):
            topic = found[name]
            before = self._load_last_count(topic)
            if topic.partition_count > before:
                if error := self._find_dependence(name, before, counts):
                    raise error
                self._record_growth(name, topic.topic_id, before, topic.partition_count)
            elif topic.topic_id != NO_TOPIC_ID and name not in settling:
                counts[name] = before  # This broker may not know of the last growth yet.
            self.topic_creator.partition_counts[name] = counts[name]

    def _load_last_count(self, topic: TopicDescription) -> int:
        """Load the earlier growths of a topic, and return the count that the application used."""
        name, rescale = topic.name, self._context.rescale
        # A new data directory can have a count that no claim has stored, so Kafka's comes first.
        recorded = {**read_pinned_topics(self.stores.directory), **self._backup.known_topics}
        known = [recorded[name]] if name in recorded else []
        if rescale is not None and (rescaled := rescale.completed_topics.get(name)):
            known.append((rescaled.topic_id, rescaled.count))
        for (key, before), at in self._backup.store.scan(kinds.GROWTH).items():
            if key == name and is_same_topic(at.topic_id, topic.topic_id):
                self._topology.earlier_counts.setdefault(name, set()).add(before)
                known.append(at)
        counts = [count for topic_id, count in known if is_same_topic(topic_id, topic.topic_id)]
        return max(counts, default=topic.partition_count)

    # -- noticing a growth --

    @property
    def guards_commits(self) -> bool:
        """Whether a growth could make a commit wrong: the worker has state, sorts or forwards."""
        dependence = self.dependence
        return self._has_forwarded or bool(
            dependence.state.list_state_sources() or dependence.graph.polled_topics
        )

    @property
    def _has_forwarded(self) -> bool:
        """A record that was placed for a new count looks misrouted under the known one."""
        return self.membership.intake.misrouted.has_forwarded

    @property
    def _waits_for_all_partitions(self) -> bool:
        return self._topology.has_event_time or bool(self.dependence.graph.polled_topics)

    async def confirm_counts(self, described: Mapping[str, TopicDescription]) -> bool:
        """Return whether the partition counts allow the sealed epoch to commit.

        ``described`` has the topics that were already described since the epoch was sealed.
        """
        try:
            if self._exit is None:
                await asyncio.wait_for(self.check_counts(described), _CONFIRM_S_MAX)
        except (TimeoutError, OnceflowError) as error:
            # The periodic check of the topics stops the worker if the cause is permanent.
            cause = str(error) or "Kafka did not respond"
            failure = Unreachable(f"The partition counts could not be confirmed: {cause}")
            self._context.transient_errors.record(failure)
            epoch = self.membership.inbox.machine.commit_epoch
            log.warning(LogEvent.EPOCH_ABORTED, commit_epoch=epoch, error=str(failure))
            return False
        needs_counts = self._waits_for_all_partitions or self._has_forwarded
        return self._exit is None and not (self._grown and needs_counts)

    async def check_counts(self, described: Mapping[str, TopicDescription] | None = None) -> None:
        """Ask Kafka for the partition counts of the inputs, and react to a growth."""
        known = self._backup.topics
        names = [each for each in self._topology.partition_counts if each in known]
        found = {name: described[name] for name in names if described and name in described}
        if len(found) < len(names):
            found |= await self._clients.admin.fetch_current_topics({*names} - found.keys())
        for name in names:
            if name not in found or not is_same_topic(known[name].topic_id, found[name].topic_id):
                raise Unreachable(f"the brokers do not report the topic {name} with its known id")
        self.on_topics_described(found.values())

    def rule_out_growth(self) -> None:
        """Repeat the transaction until the counts are confirmed, before a record is blamed.

        A record that was placed for a new count looks misplaced under the known one.
        """
        if self._exit is None and env.monotonic() - self._ruled_out_s < _RULED_OUT_S:
            return
        inbox, gate = self.membership.inbox, self.membership.intake.gate
        if self._ruling_out is None:
            self._ruling_out = Context().run(inbox.spawn, self._confirm_for_misplaced_record())
        error = StaleAttempt(
            "A record is not in the partition of its key. The transaction is repeated once Kafka "
            "has confirmed that the topic has no new partitions."
        )
        if gate.rejected is None:
            mark_attempt_uncommittable(gate, error)
            inbox.on_send_rejected(error)
        raise error

    async def _confirm_for_misplaced_record(self) -> None:
        await self._clients.retry_transient_errors(self.check_counts)
        self._ruled_out_s = env.monotonic()
        self._ruling_out = None

    def on_topics_described(self, topics: Iterable[TopicDescription]) -> None:
        """React to those inputs among ``topics`` that have grown."""
        counts = self._topology.partition_counts
        for topic in topics:
            name, count = topic.name, topic.partition_count
            if name in self._clients.admin.counts:
                self._stop(self._find_growth_during_rescale(name, count))
            elif count > self._grown.get(name, counts.get(name, count)):
                self._grown[name] = count
        for name in sorted(self._grown):
            present = self.topic_creator.partition_counts | self._grown
            self._stop(self._find_dependence(name, counts[name], present))
        if self._grown and self._adoption is None and not self._context.is_stopping:
            self._adoption = self.membership.inbox.spawn(self._adopt_counts())

    def forget_topic(self, name: str) -> None:
        self._grown.pop(name, None)

    async def explain_assignment(self) -> bool:
        """Return whether a growth explains an assignment that does not fit the known counts."""
        for after_s in (0, _METADATA_LAG_S):
            await asyncio.sleep(after_s)
            await self._clients.retry_transient_errors(self.check_counts)
            if self._grown or self._exit is not None:
                return True
        return env.monotonic() - self._adopted_s < _REBALANCING_S

    def on_partition_access(self, record: RecordEvent, access: Access, target: str) -> None:
        """Note that a record uses its own partition number in a table or topic."""
        channel = record.channel
        if not channel.is_read or target in self._topology.repartition_topics:
            return
        for topic in channel.topics:
            found = PartitionAccess(topic, access, target)
            if self.dependence.observe(channel.cursor.owner, found):
                self._stop(self._find_late_dependence())

    # -- the reasons to stop --

    def _is_accepted(self, topic: str) -> bool:
        accepted = self._context.settings.accept_added_partitions or ""
        return topic in map(str.strip, accepted.split(","))

    def find_tables_keyed_like(self, topic: str) -> list[str]:
        """Return the tables that would depend on a topic if they had its partition count."""
        sources = self.dependence.state.list_state_sources()
        equal = {str(each.changelog_topic_name): 1 for each in sources}
        return (
            []
            if self._is_accepted(topic)
            else self.dependence.find_dependent_state(topic, 1, equal)
        )

    def _find_dependence(
        self, topic: str, before: int, present: Mapping[str, int]
    ) -> DataAtRisk | None:
        state = ", ".join(self.dependence.find_dependent_state(topic, before, present))
        if not state or self._is_accepted(topic):
            return None
        return DataAtRisk(
            f"The topic {topic} had {before} partitions and has {present[topic]} now, so keys no "
            f"longer map to the partitions that hold their state in {state}. "
            "No record that was fetched after all brokers knew of the change was committed. "
            f"{advise_rescale_of_input(topic, present[topic])}"
        )

    def _find_growth_during_rescale(self, topic: str, count: int) -> DataAtRisk | None:
        rescale = self._context.rescale
        if rescale is None or count <= rescale.topics[topic].count:
            return None
        return DataAtRisk(
            f"The topic {topic} is being rescaled to {rescale.topics[topic].count} partitions, but "
            f"has {count} now. This worker has committed no record that it fetched after the "
            f"change. {advise_rescale_of_input(topic, count)}"
        )

    def _find_late_dependence(self) -> DataAtRisk | None:
        """Return an error if records access state that was built for an earlier count."""
        earlier, counts = self._topology.earlier_counts, self.topic_creator.partition_counts
        for topic, before in sorted((name, n) for name in earlier for n in earlier[name]):
            state = ", ".join(self.dependence.find_accessed_state(topic, before, counts))
            if state and not self._is_accepted(topic):
                return DataAtRisk(
                    f"The topic {topic} has grown from {before} partitions, while no state was "
                    f"known to depend on it. Now its records use {state}, where "
                    "their keys are in other partitions. The current transaction was not "
                    "committed. Repartition the topic by its key, with app.group_by(..., "
                    f"partitions={before}). See 'onceflow docs rescaling'."
                )
        return None

    # -- stopping --

    def _stop(self, error: DataAtRisk | None) -> None:
        if error is None or self._exit is not None:
            return
        inbox, self._context.is_stopping = self.membership.inbox, True
        if inbox.is_open:
            inbox.post(ev.RewindRequested(inbox.machine.attempt_id))
        inbox.post(ev.StopRequested())
        # The task must not inherit the record of an agent.
        self._exit = Context().run(asyncio.create_task, self._release_and_exit(error))

    async def _release_and_exit(self, error: DataAtRisk) -> None:
        """Leave nothing unfinished that would make a rescale wait, and exit."""
        membership = self.membership
        try:
            membership.calls.cancel(membership.assigned)
            with suppress(OnceflowError):
                await self.stop_epochs(self._context.settings.record_timeout_s)
                await self.outbox_sinks.drain()
                await membership.stop(must_leave=True)
        finally:
            self._context.fail(error)

    async def finish_exit(self) -> None:
        """Wait for an exit that has begun, so that a shutdown cannot end with success."""
        if self._exit is not None:
            await asyncio.shield(self._exit)

    # -- adopting --

    async def _adopt_counts(self) -> None:
        # Results of calls are worth waiting for only if they can be committed.
        await self.membership.release_all(finishes_calls=not self._waits_for_all_partitions)
        # The last epoch of any worker may have revealed a dependence.
        await self._clients.retry_transient_errors(self._backup.refresh)
        self.edge_observer.load()
        self.on_topics_described(())
        if self._context.is_stopping:
            return
        for name, count in sorted(self._grown.items()):
            before = self._topology.partition_counts[name]
            self._record_growth(name, self._backup.topics[name].topic_id, before, count)
            self.topic_creator.partition_counts[name] = count
            self._topology.set_partition_count(name, count)
        self._grown, self._adoption = {}, None
        self.outbox_sinks.choose_source_topics()
        self.membership.rejoin()

    def _record_growth(self, name: str, topic_id: str, before: int, count: int) -> None:
        self._backup.store.put(kinds.GROWTH, (name, before), RecordedTopicIdentity(topic_id, count))
        self._adopted_s, self.membership.has_new_counts = env.monotonic(), True
        if before not in (earlier := self._topology.earlier_counts.setdefault(name, set())):
            earlier.add(before)
            log.info(
                LogEvent.PARTITIONS_ADDED,
                topic=name,
                before=before,
                partitions=count,
                meaning="some keys have moved, so their unread records in the old partition may "
                "be processed after newer ones",
            )
