"""Replaces Faust's consumer, table manager and conductor with versions that use the engine.

Faust only says which topics to subscribe to, and learns which partitions are assigned. The engine
fetches records, commits, and restores state. So Faust's own fetcher, commit handler and recovery do
nothing.
"""

from __future__ import annotations

import asyncio
import math
import signal
from collections.abc import Coroutine, Generator, Iterable, Mapping
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from faust.agents import current_agent
from faust.agents.models import ReqRepResponse
from faust.tables.manager import TableManager as FaustTableManager
from faust.transport.conductor import Conductor as FaustConductor
from faust.transport.consumer import Consumer as FaustConsumer
from faust.types import TP, ConsumerMessage, TopicT
from mode import Service
from mode.utils.futures import notify

from onceflow.decisions.commit import state_machine_events as ev
from onceflow.engine.adapter.faust_settings import log_ignored_settings
from onceflow.engine.adapter.opened_subscriptions import opened_subscriptions
from onceflow.engine.adapter.reply_consumer import get_reply_reader
from onceflow.engine.delivery.prepared_txn_resolution import resolve_orphaned_txns_periodically
from onceflow.engine.execution.cursor import SubscriptionCursor
from onceflow.engine.output.background_work import is_background_task, works_for_agent
from onceflow.engine.runtime.fatal_error_handler import RaisingCrashEvent
from onceflow.engine.runtime.runtime import EngineRuntime, get_runtime
from onceflow.engine.tables.global_table import ReplicatedTable
from onceflow.engine.tables.stream_join_table import StreamJoinBufferTable
from onceflow.engine.topology.agent_inspection import get_topic_names
from onceflow.environment import env
from onceflow.errors import OnceflowError
from onceflow.ids import Partition
from onceflow.kafka.admin import KafkaAdmin
from onceflow.kafka.group_membership import PartitionAssignment
from onceflow.limits import OUTAGE_AT_STOP_S, STOP_IN_OUTAGE_S
from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.observe.health import HeartbeatSource
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.observe.source_lines import find_calling_line

if TYPE_CHECKING:
    from onceflow.engine.adapter.topic import Topic

log = EventLogger(__name__)

_NO_SEEK = (
    "Seeking is not supported: input offsets are committed together with state and output, so "
    "moving them by hand would lose or duplicate results. Nothing was changed. To reprocess from "
    "an earlier offset, use a new application id, or stop all workers and reset the offsets with "
    "'onceflow reset'. See 'onceflow docs backfills'."
)


class Consumer(FaustConsumer):
    """Faust's consumer service, implemented by the engine."""

    def __init__(self, transport: Any, *args: Any, **options: Any) -> None:
        self.runtime: EngineRuntime = transport.runtime
        self._applying = asyncio.Lock()
        super().__init__(transport, *args, **options)

    def on_init_dependencies(self) -> Iterable[Any]:
        """Return no services to start with the consumer; the app itself starts the producer."""
        return []

    async def on_start(self) -> None:
        """Start the engine, unless the app is in client-only or producer-only mode."""
        app = self.app
        # Only channels in memory use Faust's flow control. It is never stopped, so that they lose
        # no values at a rebalance.
        app.flow_control.resume()
        if app.client_only or app.producer_only:
            return
        if self.runtime.context.is_embedded:
            cast("Any", app)._crashed = RaisingCrashEvent(app)  # noqa: SLF001 - its creation has no hook
        with _exit_on_fatal_error(self.runtime):
            if self.runtime.context.mode.needs_coordinator:
                from onceflow.supervisor.shared_coordinator import start_shared_coordinator  # noqa: PLC0415 - it imports this module

                start_shared_coordinator(app)
            await self.runtime.start_worker()
        if app.should_stop and not self.runtime.sender.in_worker:
            return  # It was stopped during the start-up part of its lifespan.
        log_ignored_settings(self.app)
        self.runtime.epochs.start()

    async def subscribe(self, topics: Iterable[str]) -> None:
        """Subscribe the consumer group to ``topics``, creating any topics that are missing.

        Changelog topics and reply topics are left out.
        """
        if not self.runtime.inbox.is_running:
            return
        changelogs = self.app.tables.changelog_topics
        names = [
            t
            for t in topics
            if t not in changelogs and t not in get_reply_reader(self.app).get_topic_names()
        ]
        with _exit_on_fatal_error(self.runtime):
            clients, describe = self.runtime.clients, partial(self.runtime.describe_topics, names)
            names = await clients.retry_transient_errors(describe, clients.retry_until_s)
            clients.retry_until_s = math.inf  # The worker has started.
            if not names:
                log.info(LogEvent.NOTHING_SUBSCRIBED)
                return
            await self.runtime.join_group(names)

    def on_group_assigned(self, assignment: PartitionAssignment) -> None:
        """Start to apply a new partition assignment to Faust's agents, in the background.

        Use `wait_for_assignment` to wait until the assignment is applied.
        """
        tps = {TP(p.topic, p.number) for p in assignment.partitions}
        if not self.app.rebalancing:
            self.app.on_rebalance_start()
        # An error in a user's handler ends the worker.
        self.add_future(self._apply_assignment(tps))

    async def _apply_assignment(self, tps: set[TP]) -> None:
        app = cast("Any", self.app)
        async with self._applying:
            if self.runtime.inbox.stopped.is_set():
                return  # No further record is delivered, and the agents may have stopped.
            before = app._assignment or set()  # noqa: SLF001 - Faust's own record of it
            app._assignment = tps  # noqa: SLF001
            app.unassigned = not tps
            await app.agents.on_rebalance(before - tps, tps - before)
            await app.topics.on_partitions_assigned(tps)
        await app.on_partitions_assigned.send(tps)
        app.on_rebalance_return()
        if not self.runtime.membership.assigned:
            self.end_rebalance()

    async def wait_for_assignment(self) -> None:
        """Wait until the latest partition assignment is applied to all agents and topics.

        Do not deliver records before then, because no agent would read them.
        """
        async with self._applying:
            return

    async def on_group_revoked(self, partitions: frozenset[Partition]) -> None:
        """Notify Faust that this worker no longer owns these partitions.

        The partitions were either revoked after a final commit, or lost.
        """
        tps = {TP(p.topic, p.number) for p in partitions}
        self.app.on_rebalance_start()
        await self.app.on_partitions_revoked.send(tps)

    def end_rebalance(self) -> bool:
        """Notify Faust that the rebalance is over. Return False if none was in progress."""
        was_rebalancing = self.app.rebalancing
        if was_rebalancing:
            self.app.on_rebalance_end()
        return was_rebalancing

    async def replace_actors(self) -> None:
        for agent in list(self.app.agents.values()):
            await agent.replace_actors()

    def assignment(self) -> set[TP]:
        return {TP(p.topic, p.number) for p in self.runtime.membership.assigned}

    def topic_partitions(self, topic: str) -> int | None:
        return self.runtime.context.topology.partition_counts.get(topic)

    async def wait_empty(self) -> None:
        """Commit and release all partitions when the app stops."""
        if self.runtime.inbox.is_running:
            # The apps of a process stop one after another, in one task.
            self.runtime.bind_log_context()
            if not (self.runtime.context.is_stopping or self.runtime.context.health.is_fatal):
                with _exit_on_fatal_error(self.runtime):
                    await self.runtime.topic_watcher.run_final_check()
            self.runtime.mark_stopping()
            # The next owner repeats records that are not finished within the processing timeout.
            timeout_s = self.runtime.context.settings.record_timeout_s
            if self.runtime.clients.admin.unresponsive_s > OUTAGE_AT_STOP_S:
                timeout_s = min(timeout_s, STOP_IN_OUTAGE_S)
            await self.runtime.epochs.stop(timeout_s)
            await self.runtime.growth.finish_exit()

    async def commit(self, topics: Any = None, start_new_transaction: bool = True) -> bool:  # noqa: ARG002, FBT001, FBT002 - Faust's signature
        """Request a commit of the open transaction. This implements ``app.commit()``.

        Return False if no transaction is open.
        """
        if self.runtime.inbox.is_running and self.runtime.inbox.is_open:
            self.runtime.inbox.post(ev.CommitDue(ev.CommitReason.INTERVAL))
            return True
        return False

    async def on_task_error(self, exc: BaseException) -> None:
        """Do nothing when an agent fails.

        Faust's consumer commits when an agent fails. onceflow does not, because its commits pause
        all agents. Committing here would let one failed agent hold up the others.
        """

    async def on_stop(self) -> None:
        """Leave the group, then stop threads and clients."""
        await self.wait_empty()
        await self.runtime.membership.stop()
        await get_reply_reader(self.app).stop()
        await self.runtime.stop()

    async def _drain_messages(self, fetcher: Any) -> None:
        await fetcher.wait_until_stopped()

    @Service.task
    async def _commit_handler(self) -> None:
        if self.runtime.inbox.is_running:
            await self.runtime.epochs.commit_regularly()

    @Service.task
    async def _commit_livelock_detector(self) -> None:
        """Once a second, check for records that exceed their timeout, and update the metrics.

        This task overrides Faust's livelock detector, and therefore has its name.
        """
        while not self.should_stop and self.runtime.inbox.is_running:
            await asyncio.sleep(1.0)
            # The commit handler sends no heartbeat during a takeover.
            self.runtime.context.health.record_heartbeat(HeartbeatSource.LOOP)
            self.runtime.failures.check_timeouts()
            self.runtime.run_housekeeping()

    @Service.task
    async def _poll_upstream_progress(self) -> None:
        """Once a second, fetch the watermarks of the topics upstream of a ``group_by``.

        The watermark of each repartition topic is derived from them.
        """
        with _exit_on_fatal_error(self.runtime):
            while not self.should_stop and self.runtime.inbox.is_running:
                await asyncio.sleep(1.0)
                await self.runtime.tasks.watermarks.poll_upstream()

    @Service.task
    async def _watch_versions(self) -> None:
        """Watch this version's role in an upgrade, savepoint holds, and idle notices."""

        def on_polled() -> None:
            self.runtime.epochs.hold.check()
            self.runtime.tasks.watermarks.idle.on_metadata_polled()

        if self.runtime.inbox.is_running:
            with _exit_on_fatal_error(self.runtime):
                await self.runtime.upgrade_watcher.run(on_polled)

    @Service.task
    async def _stop_bounded_run(self) -> None:
        """Send SIGTERM to this process once a run with ``--until-end`` has read all its input."""
        bounded_run = self.runtime.bounded_run
        if self.runtime.inbox.is_running and bounded_run.is_unfinished:
            with _exit_on_fatal_error(self.runtime):
                await bounded_run.run_to_end()
            env.signal_self(signal.SIGTERM)

    @Service.task
    async def _scan_branches(self) -> None:
        """Periodically commit or roll back the orphaned *branches* in two-phase sinks.

        A branch is XA's term for a sink's part of a distributed transaction. It is orphaned if
        a worker prepared it but never finished it, for example because of a crash.
        """
        if self.runtime.inbox.is_running and self.runtime.participants.handles:
            with _exit_on_fatal_error(self.runtime):
                await resolve_orphaned_txns_periodically(self.runtime.branches)

    @Service.task
    async def _check_sinks_for_lost_rows(self) -> None:
        if self.runtime.inbox.is_running and self.runtime.participants.handles:
            with _exit_on_fatal_error(self.runtime):
                await self.runtime.sink_losses.check_periodically()

    @Service.task
    async def _check_sink_baselines(self) -> None:
        if self.runtime.inbox.is_running:
            losses = self.runtime.sink_losses
            with _exit_on_fatal_error(self.runtime):
                await losses.baselines.check_periodically(losses.stop_if_rows_are_lost)

    # -- parts of Faust's interface that the engine replaces --

    async def _commit(self, offsets: Mapping[TP, int]) -> bool:
        del offsets
        return False

    async def _getmany(self, active_partitions: Any, timeout: float) -> Any:  # noqa: ASYNC109 - Faust's signature
        del active_partitions, timeout
        return {}

    def _to_message(self, tp: TP, record: Any) -> ConsumerMessage:
        raise NotImplementedError

    def _new_topicpartition(self, topic: str, partition: int) -> TP:
        return TP(topic, partition)

    async def seek_to_committed(self) -> Mapping[TP, int]:
        """Do nothing: the engine seeks to the committed offsets on each assignment."""
        return {}

    async def _seek(self, partition: TP, offset: int) -> None:
        raise NotImplementedError(_NO_SEEK)

    async def seek_wait(self, partitions: Mapping[TP, int]) -> None:
        """Raise `NotImplementedError`: seeking would break exactly-once processing."""
        raise NotImplementedError(_NO_SEEK)

    async def position(self, tp: TP) -> int | None:
        """Return the committed offset of a partition that this worker owns."""
        return self.runtime.inbox.machine.committed_offsets.get(cast("Partition", tp))

    def highwater(self, tp: TP) -> int:
        """Return a partition's end offset from the Kafka client's latest statistics.

        Return 0 if the end offset is not known.
        """
        at = self.runtime.intake.inputs.get(Partition(tp.topic, tp.partition))
        return 0 if at is None else at.end_offset or 0

    async def highwaters(self, *partitions: TP) -> Mapping[TP, int]:
        """Return current end offsets from the brokers."""
        marks = await self.runtime.clients.admin.fetch_watermarks(
            cast("tuple[Partition, ...]", partitions)
        )
        return {TP(p.topic, p.number): mark.high for p, mark in marks.items()}

    async def earliest_offsets(self, *partitions: TP) -> Mapping[TP, int]:
        marks = await self.runtime.clients.admin.fetch_watermarks(
            cast("tuple[Partition, ...]", partitions)
        )
        return {TP(p.topic, p.number): mark.low for p, mark in marks.items()}

    def key_partition(self, topic: str, key: bytes | None, partition: int | None = None) -> int:
        """Return ``partition`` if it is given, otherwise the key's partition."""
        if partition is not None:
            return partition
        return self.app.producer.key_partition(topic, cast("bytes", key)).partition

    async def create_topic(self, *args: Any, **options: Any) -> None:
        await self.app.producer.create_topic(*args, **options)

    def close(self) -> None:
        """Do nothing, because `on_stop` leaves the consumer group and closes the clients."""


@contextmanager
def _exit_on_fatal_error(runtime: EngineRuntime) -> Generator[None]:
    """Stop the worker if the ``with`` block raises an `OnceflowError`, and re-raise the error.

    The worker exits with the error's exit code. Faust on its own would always exit with 1.
    """
    try:
        yield
    except OnceflowError as error:
        runtime.context.fail(error)
        raise


class TableManager(FaustTableManager):
    """Faust's registry of tables, without Faust's state recovery.

    The engine restores the state itself whenever the worker is assigned partitions.
    """

    async def on_start(self) -> None:
        """Create the changelog topics, and start the tables.

        The worker subscribes to its input topics only after this method has finished.
        """
        runtime = get_runtime(self.app)
        with _exit_on_fatal_error(runtime):
            await self.add_leftover_outer_join_timers(runtime.clients.admin)
            self._tables_finalized.set()
            sources = runtime.graph.map_tables_to_input_topics()
            await runtime.topic_creator.check_table_topics(
                runtime.state_registry.list_state_sources(),
                sources,
                {each.name for each in self.values() if isinstance(each, ReplicatedTable)},
                {each.name for each in self.values() if isinstance(each, StreamJoinBufferTable)},
                runtime.graph.guess_table_input_topics(),
            )
            if runtime.inbox.is_running:
                await runtime.declare_topics()
            for table in self.values():
                await table.maybe_start()
            for aggregate in runtime.state_registry.aggregates:
                await aggregate.changelog_topic.maybe_declare()
            for join in runtime.state_registry.table_joins:
                await join.create_topics(sources)
        if runtime.inbox.is_running:
            await runtime.replicas.start(
                [each.replica_spec for each in self.values() if isinstance(each, ReplicatedTable)]
            )
        self._tables_registered.set()

    async def add_leftover_outer_join_timers(self, admin: KafkaAdmin) -> None:
        """Register the timer tables that outer joins left behind when they became inner joins.

        An outer join keeps a table of timers, which emit its unmatched records. After a change
        to an inner join, a record's timer must still be cancelled when the record finds a
        match. Otherwise, changing back to an outer join would emit the record as unmatched.

        A timer table is registered only if its changelog topic still exists.
        """
        joins = {
            f"{self.app.conf.id}-{each.name}-alone-changelog": each
            for each in self.values()
            if isinstance(each, StreamJoinBufferTable) and each.unmatched_timers is None
        }
        for topic in await admin.describe_topics(joins) if joins else ():
            timers = joins[topic].unmatched_timers = joins[topic].former_timers()
            self.add(timers)

    async def on_stop(self) -> None:
        """Stop processing, and then the tables. Faust stops the agents next.

        Faust has already stopped processing only if the worker had partitions and
        ``stream_wait_empty`` is set.
        """
        await self.app.consumer.wait_empty()
        for table in self.values():
            await table.stop()

    def on_partitions_revoked(self, revoked: set[TP]) -> None:
        """Do nothing, because the engine closes a partition's state after its last commit."""

    async def on_rebalance(
        self, assigned: set[TP], revoked: set[TP], newly_assigned: set[TP], generation_id: int = 0
    ) -> None:
        """Do nothing: the engine itself opens and restores the state of new partitions."""

    async def wait_until_recovery_completed(self) -> bool:
        """Wait until record processing starts. Return True if the app stopped instead."""
        runtime = get_runtime(self.app)
        if not runtime.inbox.is_running:
            return self.app.should_stop
        events = [runtime.epochs.ready]
        # A web server listens only after this call, and may have more processes than partitions.
        if runtime.context.is_embedded or cast("Any", self.app)._web_server_service is not None:  # noqa: SLF001 - set by `app.web_server`
            events.append(runtime.membership.joined_without_partitions)
        await asyncio.ensure_future(self.wait_first(*(each.wait() for each in events)))
        if runtime.context.ended is not None:
            raise cast("BaseException", self.app.crash_reason)
        return self.should_stop


class Conductor(FaustConductor):
    """Faust's registry of topic subscriptions, adapted to deliver records in batches."""

    # Every change of the subscription is a rebalance, so changes within this time are combined.
    _resubscribe_sleep_lock_seconds = 0.5

    def __post_init__(self) -> None:
        self.subscribing = asyncio.Lock()
        """Held while the subscription, or the topics of a pattern, are being changed."""
        self.changes = 0
        """Rises whenever the result of `get_cursors` may change."""

    async def on_partitions_assigned(self, assigned: set[TP]) -> None:
        self.changes += 1
        await super().on_partitions_assigned(assigned)

    @Service.task
    async def _subscriber(self) -> None:
        """Subscribe to the topics once the agents have started, and whenever the topics change.

        This task replaces Faust's version, which loses changes that are made during a rebalance.
        """
        app = self.app
        if not (app.client_only or app.producer_only):
            await app.agents.wait_until_agents_started()
            await app.tables.wait_until_tables_registered()
            runtime = get_runtime(app)
            await runtime.set_up.wait_before_joining()
            self._spawn(runtime.set_up.watch_merges())
            if runtime.context.topology.awaited_agents:
                self._spawn(runtime.set_up.wait_after_joining())
        changed = self._subscription_changed = asyncio.Event()
        while not self.should_stop:
            changed.clear()
            async with self.subscribing:
                await app.consumer.subscribe(await self._update_indices())
            notify(self._subscription_done)
            await changed.wait()
            await self.sleep(self._resubscribe_sleep_lock_seconds)
            while app.rebalancing and not self.should_stop:
                await self.sleep(self._resubscribe_sleep_lock_seconds)

    async def subscribe_again(self) -> None:
        """Subscribe to the new topics of the patterns. The caller must hold ``subscribing``."""
        cast("Any", self.app.agents).update_topic_index()
        await self.app.consumer.subscribe(await self._update_indices())

    def _spawn(self, job: Coroutine[Any, Any, None]) -> None:
        # mode never awaits the coroutine if the service stops before its task has begun.
        self.add_future(job).add_done_callback(lambda _: job.close())

    async def _update_indices(self) -> Iterable[str]:
        """Rebuild Faust's index of subscribed topics, and return the topics to subscribe to."""
        await super()._update_indices()
        # Faust would unsubscribe an isolated agent that has no partitions here. That would break
        # co-partitioning: the range assignor needs all members to subscribe to the same topics.
        for agent in self.app.agents.values():
            if agent.isolated_partitions:
                for name in get_topic_names(agent.channel):
                    self._topic_name_index.setdefault(name, set())
        for placeholder, pattern in get_runtime(self.app).context.topology.patterns.items():
            for name in (placeholder, *(pattern.forwarded or ())):
                self._topic_name_index.setdefault(name, set())
        return self._topic_name_index

    def add(self, topic: TopicT) -> None:
        """Register a subscription to a topic.

        A topic for agents' replies is handed to the reply consumer, which is outside the consumer
        group.
        """
        if topic.value_type is ReqRepResponse:
            get_reply_reader(self.app).subscribe(cast("Topic", topic))
            return
        self.changes += 1
        is_late = topic not in self._topics
        super().add(topic)
        if (opened := opened_subscriptions.get(None)) is not None:
            opened.add(cast("Topic", topic), has_existed=not is_late)
        if (agent := current_agent()) is not None:
            get_runtime(self.app).set_up.on_topics_opened(agent.name, topic.topics)
        if is_late and topic.active_partitions is None:
            self._add_late_reader(cast("Topic", topic))

    def _add_late_reader(self, topic: Topic) -> None:
        """Register a new subscription to a topic whose partitions are already assigned.

        Where the subscription starts depends on the partition:

        - If the partition has other subscriptions, the new one misses the earlier records. If there
          are any, the worker stops.
        - Otherwise the records that arrived without a subscriber are fetched again.

        Commits do not wait for the new subscription until it has received a record.
        """
        unread: set[Partition] = set()
        for tp in cast("Any", self.app)._assignment or ():  # noqa: SLF001 - Faust's record of it
            if tp.topic in topic.topics:
                if cursors := self.get_cursors(tp):
                    self._refuse_if_records_missed(Partition(tp.topic, tp.partition), cursors)
                else:
                    unread.add(Partition(tp.topic, tp.partition))
                self._tp_index[tp].add(topic)
        if unread:
            get_runtime(self.app).epochs.refetch_unread_records(unread)

    def _refuse_if_records_missed(
        self, partition: Partition, others: Iterable[SubscriptionCursor]
    ) -> None:
        runtime, reader = get_runtime(self.app), current_agent()
        agent = "" if reader is None else reader.name
        at = runtime.intake.inputs.get(partition)
        # An abandoned stream is often closed only after its successor has been opened.
        is_overlapping = any(each.owner == agent for each in others)
        has_missed = at and at.undelivered.has_missed(agent) and not is_overlapping
        # A web view can only mean the records that follow its request.
        if has_missed and (works_for_agent() or is_background_task()):
            runtime.context.diagnostics.report(
                DiagnosticKind.SUBSCRIBED_LATE,
                topic=partition.topic,
                agent=agent,
                code=find_calling_line(),
                meaning="this stream was opened while the topic was already being read, so it "
                "has missed records that the other readers have received",
            )

    def remove_subscription(self, topic: Topic) -> None:
        """Remove a subscription that has no readers, so that commits do not wait for it."""
        self.changes += 1
        cursor = topic.cursor
        for partition, at in get_runtime(self.app).intake.inputs.items():
            if partition.topic in topic.topics:
                unread = next(cursor.iter_unfinished_batches(partition), None)
                offset = None if unread is None else unread.run.offsets[0]
                at.undelivered.on_unsubscribed(cursor.owner, offset)
        self._topics.discard(topic)
        for channels in self._tp_index.values():
            channels.discard(topic)
        get_runtime(self.app).gate.discard(topic.cursor)
        topic.cursor.reset()
        topic.forget_cursor()

    def get_cursors(self, partition: Partition) -> list[SubscriptionCursor]:
        """Return the read position (cursor) of each subscription to ``partition``."""
        index: Any = self._tp_index
        return [each.cursor for each in [*index.get(partition, ())] if each.is_iterator]
