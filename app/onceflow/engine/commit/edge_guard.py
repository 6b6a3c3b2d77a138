"""Prevents the commit of an effect over an edge that event time has not accounted for.

Most edges are known from the start. Any other edge is observed when a record first uses it:

1. If the edge changes what the open epoch should have done, the epoch is aborted and repeated.
2. The next epoch stores the *horizon* of each new `WatermarkLink`: the time that the table may have
   reached without waiting for that link. Usually there is none, because the first record reveals
   the edge. Each task stores its own horizons, so they survive a change of owner.
3. A record behind a horizon may belong to a window that was closed too early, or may have had to
   cancel a timer that has fired. The worker then stops, and names the ``uses=`` to add.

Workers read each other's edges about once a second, but records over a new edge can arrive sooner.
That matters in two cases, in which a worker reads the manifest before it commits: the records give
their partition its first watermark, or they are behind the watermark of a table.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Final, NoReturn

from onceflow.decisions.dataflow import (
    AGENT,
    CALLBACK,
    STREAM,
    Access,
    Dataflow,
    Edge,
    WatermarkLink,
    describe_processor,
)
from onceflow.decisions.order.order_plan import DisorderCause
from onceflow.engine.clients.offset_backup import OffsetBackup
from onceflow.engine.delivery.callback_row_batch import CallbackRowBatch
from onceflow.engine.event_time.window_and_timer_callbacks import CallbackBatch
from onceflow.engine.execution.callback_requests import is_in_flight
from onceflow.engine.execution.side_effect_guard import mark_attempt_uncommittable
from onceflow.engine.metadata import kinds
from onceflow.engine.ordering.order_reports import report_disorder
from onceflow.engine.punctuation.punctuation import DueCallbackPunctuator, has_timers_or_ttl
from onceflow.engine.stores.state_source import StateSource
from onceflow.engine.stores.table_base import StoredTable
from onceflow.engine.watermarks.per_record_watermarks import UNKNOWN_MS
from onceflow.engine.watermarks.window_timing_settings import has_sessions
from onceflow.environment import env
from onceflow.errors import OnceflowError, StaleAttempt, TopologyError
from onceflow.ids import MIN_OFFSET, Partition
from onceflow.observe.diagnostic_kinds import DiagnosticKind

if TYPE_CHECKING:
    from onceflow.decisions.order.order_plan import OrderPlan
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.execution.gate import RecordDeliveryGate
    from onceflow.engine.execution.record_event import RecordEvent
    from onceflow.engine.stores.task import Task
    from onceflow.engine.tasks.task_manager import TaskManager
    from onceflow.engine.topology.dataflow_graph import DataflowGraph
    from onceflow.engine.topology.edge_observer import EdgeObserver
    from onceflow.engine.topology.pattern_resolver import PatternResolver


_REPEATED: Final = (
    "A table or topic was used in a new way, which affects the order of records. The transaction "
    "is repeated once. No action is needed."
)

_PATTERN_CHANGED: Final = (
    "The topics of a pattern have changed. The transaction is repeated after a rebalance. No "
    "action is needed."
)


@dataclass(eq=False, kw_only=True)
class EdgeGuard:
    """Applies new edges to a worker's event time, and checks each epoch before its commit."""

    context: WorkerContext
    clients: KafkaClients
    offset_backup: OffsetBackup
    graph: DataflowGraph
    observer: EdgeObserver
    gate: RecordDeliveryGate
    tasks: TaskManager
    punctuator: DueCallbackPunctuator
    patterns: PatternResolver

    def __post_init__(self) -> None:
        self._watermarks = self.tasks.watermarks
        self._applied: Dataflow | None = None
        """The graph with which the current epoch began."""
        self._merges: object = None
        self._unexpected: list[WatermarkLink] = []
        self._horizons_ms: dict[tuple[WatermarkLink, int], int] = {}
        self._times_ms: dict[Partition, list[list[int]]] = {}
        """The event times of the records that the epoch commits."""
        self._caught_up: set[Partition] = set()
        """The partitions that the last epoch read to their end."""

    @property
    def _has_all_partitions(self) -> bool:
        owned = sum([len(each.partitions) for each in self.tasks.open.values()])
        return owned == sum(self.context.topology.partition_counts.values())

    # -- new edges --

    def on_first_access(self, record: RecordEvent, access: Access, target: str) -> None:
        """Add the edge over which ``record`` is about to access a table or topic."""
        if self.gate.is_committing or not is_in_flight(self.gate, record):
            return
        channel, before, order = record.channel, self.graph.flow, self.graph.order
        if isinstance(record.batch, CallbackBatch):
            processor = CALLBACK + record.batch.table.name
            if access is not Access.SENDS:
                record.batch.prepare_tables()
        elif isinstance(record.batch, CallbackRowBatch):
            processor = AGENT + record.batch.agent
        else:
            owner = channel.cursor.owner if channel.is_read else ""
            processor = AGENT + owner if owner else STREAM + record.batch.partition.topic
            for topic in sorted(before.get_targets(processor, Access.READS).union(channel.topics)):
                self.observer.observe(Edge(processor, Access.READS, topic))
        self.observer.observe(Edge(processor, access, target))
        if access is not Access.SENDS:
            self.gate.hooks.on_partition_access(record, access, target)
            self.gate.hooks.on_table_used(record, target)
        (channel.output_topics if access is Access.SENDS else channel.used_tables).add(target)
        if access is Access.WRITES:
            channel.written_tables.add(target)
        self._repeat_epoch_if_affected(order)
        if access is not Access.SENDS and self.graph.order.merges != order.merges:
            self._refuse_if_merged_late(record, processor, target)
        self._report_new_waits(order, record, processor, target)
        if self._has_new_table_waits(order):
            self._abort(_REPEATED)  # The record must not act on a table that is still loading.

    def _has_new_table_waits(self, before: OrderPlan) -> bool:
        now = self.graph.order
        is_implied = not now.implied_waits <= before.implied_waits
        return is_implied or now.graph.has_new_loads(before.graph)

    def _report_new_waits(
        self, before: OrderPlan, record: RecordEvent, processor: str, target: str
    ) -> None:
        """Refuse to go on if records that had to wait for ``record`` have been committed."""
        order = self.graph.order
        record_ms = record.batch.run.event_times[record.index]
        has_lag = record.channel.is_read and record.batch.partition not in self._caught_up
        for topic in order.graph.list_new_waits(before.graph):
            is_overtaken = topic in order.sorted_topics and any(
                at.partition.topic in order.graph.peers.get(topic, {topic})
                and (at.unfinished.committed_ms or 0) > record_ms
                for at in self._watermarks.progress.inputs.values()
            )
            report_disorder(
                self.context.diagnostics,
                topic,
                DisorderCause.UNDECLARED,
                meaning=f"that {describe_processor(processor)} uses {target} was observed only "
                "now, so earlier records have not waited for it",
                action=f"give it a uses= with {target} before you reprocess the input",
                is_refused=has_lag and is_overtaken,
            )

    def _refuse_if_merged_late(self, record: RecordEvent, processor: str, table: str) -> None:
        """Stop if a topic that now shares ``table`` has overtaken ``record``, and is committed."""
        run, inputs = record.batch.run, self._watermarks.progress.inputs
        if run.partition in self._caught_up:
            return  # The record arrived late, so a merge would not have waited for it either.
        for topic in sorted({e.topic for e in self.graph.order.merges.get(run.topic, ())}):
            at = inputs.get(Partition(topic, run.number))
            if at and (at.unfinished.committed_ms or 0) > run.event_times[record.index]:
                self.context.diagnostics.report(
                    DiagnosticKind.EDGE_OBSERVED_LATE,
                    table=table,
                    meaning=f"Records of {run.topic} reach table {table}, but that was observed "
                    f"only after newer records of {topic} had been processed",
                    action=f"give {describe_processor(processor)} a uses= with that table. To "
                    "correct the earlier results, reprocess the input",
                )

    def _repeat_epoch_if_affected(self, order: OrderPlan) -> None:
        before, after = order.flow, self.graph.flow
        if after is before:
            return
        self.punctuator.on_graph_changed()
        is_affected = not after.has_same_callback_order(before) or (
            self._merges is not None and self._merges != self.graph.order.merges
        )
        is_affected |= self._has_new_table_waits(order)
        is_affected |= bool(self.graph.order.graph.list_new_waits(order.graph))
        # Nobody reads a new send before the commit, but another worker may have committed one.
        is_affected |= after.sources != before.sources and not self._has_all_partitions
        if self._watermarks.closing is not None and after.links != before.links:
            self._watermarks.closing, is_affected = None, True
        if is_affected:
            env.reach("edge_repeats_epoch")
            mark_attempt_uncommittable(self.gate, StaleAttempt(_REPEATED))

    def on_epoch_opened(self) -> None:
        """Apply the edges that this and other workers have observed since the last epoch."""
        self.context.tables_with_late_records.clear()
        if self._watermarks.closing is None:
            self.graph.narrow_possible_edges()
        before, self._merges = self.graph.order, None
        self.observer.load()
        self._repeat_epoch_if_affected(before)
        self._merges = self.graph.order.merges
        previous, flow = self._applied, self.graph.flow
        if flow is not previous:
            self._applied, self._unexpected = flow, sorted(self.graph.find_unexpected_links())
            self.punctuator.on_graph_changed()
        for link, task, table in self._iter_links(self._unexpected):
            if self._find_horizon_ms(link, task.id.number) is None:
                self._store_horizon(
                    link, task.id.number, self._compute_horizon_ms(link, task, table)
                )
        for link in filter(self._is_indirect, self._unexpected):
            self._store_topic_horizons(link._replace(table=""))
        if held := self._watermarks.stages.update(self.graph.order):
            self.tasks.reopen_tables(held)  # Their scans may have passed the new watermarks.
            self._watermarks.opened()
        if previous not in (None, flow) and (changed := flow.links ^ previous.links):
            self._recompute_watermarks(sorted(changed))

    def _recompute_watermarks(self, links: list[WatermarkLink]) -> None:
        """Derive the watermarks of some tables from their inputs again, as a restart does."""
        outdated: set[str] = set()
        for _, task, table in self._iter_links(links):
            feeds = self._watermarks.feeding_topics(table, task)
            kept = {k: v for k, v in task.watermarks.table_watermarks.items() if k != feeds}
            task.watermarks = replace(task.watermarks, table_watermarks=kept)
            outdated.update(
                each.name
                for each, _ in self._watermarks.event_time_tables(task)
                if self._watermarks.feeding_topics(each, task) == feeds
            )
        self.tasks.reopen_tables(outdated)
        self._watermarks.opened()

    def _iter_links(
        self, links: Iterable[WatermarkLink]
    ) -> Iterator[tuple[WatermarkLink, Task, Any]]:
        """Yield each link with its table, once for each of this worker's tasks that has it."""
        for link in links:
            for task in self._watermarks.tasks_with_watermarks():
                for table, _ in self._watermarks.event_time_tables(task):
                    if table.name == link.table:
                        yield link, task, table

    def _find_horizon_ms(self, link: WatermarkLink, number: int) -> int | None:
        if (link, number) not in self._horizons_ms:
            if (stored_ms := self.offset_backup.store.get(kinds.HORIZON, (link, number))) is None:
                return None
            self._horizons_ms[link, number] = stored_ms
        return self._horizons_ms[link, number]

    def _store_horizon(self, link: WatermarkLink, number: int, horizon_ms: int) -> None:
        if joined_ms := self.context.topology.joined_ms.get(link.source):
            edges = self.graph.find_unexpected_edges()
            if all(e.observed_ms < joined_ms for e in self.graph.stored if e.edge.as_use in edges):
                horizon_ms = UNKNOWN_MS  # The table has waited for the topic ever since it joined.
        self._horizons_ms[link, number] = horizon_ms
        self.offset_backup.store.put(kinds.HORIZON, (link, number), horizon_ms)

    def _is_indirect(self, link: WatermarkLink) -> bool:
        """Return whether further topics lie between the link's target and its table."""
        return bool(link.target and self._find_entry_topics(link) - {link.target})

    def _store_topic_horizons(self, link: WatermarkLink) -> None:
        """Store the watermarks of the link's target, which may not have reached the table yet."""
        for task in self._watermarks.tasks_with_watermarks():
            at = task.watermarks.inputs.get(Partition(link.target, task.id.number))
            if at is not None and self._find_horizon_ms(link, task.id.number) is None:
                self._store_horizon(link, task.id.number, at.watermark_ms or UNKNOWN_MS)

    def _get_table_horizon_ms(self, link: WatermarkLink, number: int) -> float:
        own_ms = self._find_horizon_ms(link, number) or UNKNOWN_MS
        if not self._is_indirect(link):
            return own_ms
        numbers = range(self.context.topology.partition_counts[link.target])
        upstream_ms = [self._find_horizon_ms(link._replace(table=""), each) for each in numbers]
        return max(own_ms, max(filter(None, upstream_ms), default=math.inf))

    def _compute_horizon_ms(self, link: WatermarkLink, task: Task, table: StateSource) -> int:
        feeds = self._watermarks.feeding_topics(table, task)
        ahead = self._find_entry_topics(link) if link.target else feeds - {link.source}
        inputs = task.watermarks.inputs.items()
        times_ms = [at.watermark_ms for p, at in inputs if p.topic in ahead and at.watermark_ms]
        if times_ms and not _accepts_old_records(table):  # A bounded run overtakes the inputs.
            times_ms += task.watermarks.table_watermarks.values()
        return max(times_ms, default=UNKNOWN_MS)

    def _find_entry_topics(self, link: WatermarkLink) -> set[str]:
        """Return the inputs of the link's table on which the link's records arrive."""
        flow = self.graph.flow
        if not link.target:
            return {link.source}
        return {
            e for e in flow.get_feeds(link.table) if link.target in flow.find_upstream_topics({e})
        }

    # -- the check of an epoch --

    def on_drained(self, offsets: Mapping[Partition, int]) -> None:
        """Note the event times of the records below ``offsets``, which the epoch commits."""
        self._times_ms = {
            at.partition: [
                times_ms if count == len(times_ms) else times_ms[:count]
                for run, times_ms, _ in at.event_times.runs
                if (count := bisect_left(run, offsets.get(at.partition, MIN_OFFSET)))
            ]
            for at in self._watermarks.progress.inputs.busy
        }
        self._caught_up = {
            partition
            for partition, at in self._watermarks.progress.inputs.items()
            if at.progress.at_end_s > -math.inf
            and at.progress.reached <= offsets.get(partition, MIN_OFFSET)
        }

    async def check_epoch(self) -> None:
        """Check that the epoch has accounted for all edges over which it got records.

        Raises:
            StaleAttempt: The epoch must be repeated.
            TopologyError: An edge was observed too late.
        """
        if self.context.topology.patterns:
            await self._read_manifest()
            if self.patterns.is_outdated():
                self._abort(_PATTERN_CHANGED)
        if not self.context.topology.has_event_time:
            return
        if self.offset_backup.is_enabled and not self._has_all_partitions and self._needs_edges():
            await self._read_manifest()
        before = self.graph.order
        self.observer.load()
        self._repeat_epoch_if_affected(before)
        is_outdated = self.graph.flow.sources != before.flow.sources
        has_new_links = self._applied is not None and self.graph.flow.links != self._applied.links
        if is_outdated or self.gate.rejected or (has_new_links and self._has_old_records()):
            self._abort(_REPEATED)
        for link, task, table in self._iter_links(self._unexpected):
            if self._has_record_behind_horizon(link, task, table):
                self._report_late_edge(link)

    def _abort(self, reason: str) -> NoReturn:
        error = StaleAttempt(reason)
        mark_attempt_uncommittable(self.gate, error)
        raise error

    def _needs_edges(self) -> bool:
        """Return whether an edge that only another worker knows could make this epoch wrong."""
        return self._has_old_records() or any(
            at.watermark_ms is not None and task.watermarks.inputs[partition].watermark_ms is None
            for task in self.tasks.open.values()
            if task.pending is not None
            for partition, at in task.pending.inputs.items()
            if partition.topic not in self.graph.origins
        )

    def _has_old_records(self) -> bool:
        """Return whether a record was late, or may have missed an entry that was due."""
        for task in self._watermarks.tasks_with_watermarks():
            for table, _ in self._watermarks.event_time_tables(task):
                if not _accepts_old_records(table):
                    continue
                feeds = self._watermarks.feeding_topics(table, task)
                due_ms = (task.watermarks.table_watermark_ms(feeds) or 0) - table.callback_delay_ms
                runs = [
                    r for e in feeds for r in self._times_ms.get(Partition(e, task.id.number), ())
                ]
                if any(min(times_ms) < due_ms for times_ms in runs):
                    return True
        return bool(self.context.tables_with_late_records)

    async def _read_manifest(self) -> None:
        backup, partition = self.offset_backup, Partition(self.offset_backup.topic, 0)
        try:
            end = (await self.clients.admin.fetch_end_offsets([partition]))[partition]
            if backup.end_offset < end:
                await backup.read_stable_metadata()
        except OnceflowError as error:
            self.context.transient_errors.record_or_raise(error)
            self._abort(f"The manifest is unavailable, so the transaction is repeated. {error}")
        if backup.end_offset < end:
            self._abort(
                f"Another worker's open transaction blocks {backup.topic}, which may have new "
                "edges. This transaction is repeated until that one ends. No action is needed."
            )

    def _has_record_behind_horizon(
        self, link: WatermarkLink, task: Task, table: StateSource
    ) -> bool:
        horizon_ms = self._get_table_horizon_ms(link, task.id.number)
        is_late = table.name in self.context.tables_with_late_records
        if horizon_ms == UNKNOWN_MS or not (
            is_late or _accepts_old_records(table) or self._is_read_only(link)
        ):
            return False
        grace_ms, topics, flow = (
            table.callback_delay_ms,
            self._find_entry_topics(link),
            self.graph.flow,
        )
        users = flow.get_processors(Access.USES, table.name)
        for partition, at in task.watermarks.inputs.items():
            # Behind a new send, the partition's own watermark may itself be too far ahead.
            own_ms = 0 if link.target else at.watermark_ms or 0
            if partition.topic not in topics or own_ms >= horizon_ms:
                continue
            if is_late and users.isdisjoint(flow.get_processors(Access.READS, partition.topic)):
                return True  # A callback was late, not a record.
            runs = self._times_ms.get(partition, ())
            if any(own_ms <= at_ms + grace_ms < horizon_ms for run in runs for at_ms in run):
                return True
        return False

    def _is_read_only(self, link: WatermarkLink) -> bool:
        """Return whether the link's records only read the table, which never makes them late."""
        writers = [
            e.edge.processor for e in self.graph.stored if e.edge[1:] == (Access.WRITES, link.table)
        ]
        return not (
            link.target or any(link.source in self.graph.flow.get_inputs(e) for e in writers)
        )

    def _report_late_edge(self, link: WatermarkLink) -> None:
        flow = self.graph.flow
        upstream = flow.find_upstream_topics(flow.get_feeds(link.table))
        processors = {each.processor for each in self.graph.find_unexpected_edges()}
        additions = ", and ".join(
            f"uses={sorted(flow.get_targets(e, Access.USES) | flow.get_targets(e, Access.SENDS))} "
            f"to {describe_processor(e)}"
            for e in sorted(processors)
            if flow.get_inputs(e) & upstream and not e.startswith(STREAM)
        )
        problem = (
            f"Records of {link.source} reach table {link.table}, but that was observed only after "
            "the table's watermark had passed them, so windows may have closed or timers fired "
            "too early."
        )
        advice = (
            f"Add {additions or 'an agent with uses= in place of the stream'}. The table's policy "
            "for late records then applies; to count them, reprocess the input with 'onceflow "
            "reset'. See 'onceflow docs topology'."
        )
        if additions:
            raise TopologyError(f"{problem} The current transaction was not committed. {advice}")
        self.context.diagnostics.report(
            DiagnosticKind.EDGE_OBSERVED_LATE,
            table=link.table,
            meaning=problem.rstrip("."),
            action=advice.rstrip("."),
        )


def _accepts_old_records(table: StateSource) -> bool:
    """Return whether a record can miss an entry that was due, without being late.

    For example, it can start a second session instead of extending one that has closed.
    """
    if not isinstance(table, StoredTable):
        return has_sessions(table)
    return table.fed_by is None and (has_timers_or_ttl(table) or bool(table.kind.window_type.name))
