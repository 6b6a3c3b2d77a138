"""Delays an agent's records until its tables have caught up: those in ``after=``, and implied ones.

The records wait in the queues of `RecordIntake`, and `decisions.table_catch_up_wait` decides when
they are delivered. The agent cannot do the waiting itself. It would keep the transaction open, and
the table updates that it needs could not arrive.

A partition's first record waits for a global table even if its agents accept arrival order.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from copy import deepcopy
from typing import TYPE_CHECKING, Final, NamedTuple

from onceflow.decisions.event_time.watermarks import summarize_timestamps
from onceflow.decisions.order.sort_state import LAST_KEY, get_key_time_ms
from onceflow.decisions.progress.tracker import Scope
from onceflow.decisions.table_catch_up_wait import (
    TableReadProgress,
    check_circular_waits,
    count_deliverable_records,
)
from onceflow.engine.context.component_registry import get_component_registry
from onceflow.engine.context.worker_context import WorkerContext, wall_ms
from onceflow.engine.execution.input_partition import ArrivalTime
from onceflow.environment import env
from onceflow.errors import TopologyError
from onceflow.ids import Partition
from onceflow.kafka.records import RecordRun
from onceflow.observe import metric_definitions
from onceflow.observe.diagnostic_kinds import DiagnosticKind

if TYPE_CHECKING:
    from faust.types import AppT

    from onceflow.decisions.order.order_plan import OrderPlan
    from onceflow.engine.execution.cursor import SubscriptionCursor
    from onceflow.engine.execution.gate import RecordDeliveryGate
    from onceflow.engine.ordering.global_table_wait import GlobalTableProgress
    from onceflow.engine.ordering.merged_inputs import MergedInputs
    from onceflow.engine.ordering.progress_poller import ProgressPoller
    from onceflow.engine.ordering.sorted_inputs import SortedInputs
    from onceflow.engine.topology.dataflow_graph import DataflowGraph

_POLL_MS: Final = 2_000
"""The time in which polls show that a table without lag has caught up."""

_COMMIT_MS_MAX: Final = 1_000
"""How much of one commit counts towards a timeout. No table can catch up during a commit."""

_ASKED_WAIT_S: Final = 1.0
"""How long a request of ``ask()`` waits while its sender holds up a commit, and so the table."""


class TableWaitRule(NamedTuple):
    """Specifies which tables must catch up before a topic's records are delivered.

    Fields:
        materializers: maps each source topic of the tables to the agents that materialize it.
        wait_ms: the timeout of a record's wait. It may be infinite. Even after the timeout, the
            tables must first read the changes that existed when the worker started.
    """

    materializers: Mapping[str, frozenset[str]]
    wait_ms: float


class _WaitRules:
    """The waits of all topics.

    Attributes:
        local: Maps each topic to the tables of its task that it waits for.
        global_ms: Maps topics to those of the global tables that they wait for, with the timeouts.
    """

    def __init__(self) -> None:
        self.local: dict[str, TableWaitRule] = {}
        self.global_ms: dict[str, dict[str, float]] = {}

    def add_local(self, topic: str, rule: TableWaitRule) -> None:
        """If the topic has a rule already, unite the tables, and keep the longer timeout."""
        known = self.local.get(topic, TableWaitRule({}, 0))
        materializers = {**known.materializers}
        for followed, agents in rule.materializers.items():
            materializers[followed] = agents.union(materializers.get(followed, ()))
        self.local[topic] = TableWaitRule(materializers, max(rule.wait_ms, known.wait_ms))

    def add_global(self, topic: str, followed: str, wait_ms: float) -> None:
        known = self.global_ms.setdefault(topic, {})
        known[followed] = max(wait_ms, known.get(followed, 0))


class TableWaitTracker:
    """Holds back an agent's records until the tables that it waits for have caught up."""

    def __init__(  # noqa: PLR0913 - collaborators
        self,
        context: WorkerContext,
        graph: DataflowGraph,
        poller: ProgressPoller,
        sorts: SortedInputs,
        merges: MergedInputs,
        global_tables: GlobalTableProgress,
        *,
        cursors: Callable[[Partition], list[SubscriptionCursor]],
        changed: Callable[[], None],
        gate: RecordDeliveryGate,
    ) -> None:
        """Create the tracker for records that wait until a table has caught up (``after=``).

        ``changed`` is called whenever such a table has applied more records from its topic,
        because waiting records may then be ready for delivery.
        """
        self._declared = _WaitRules()
        self._planned: tuple[OrderPlan, _WaitRules] | None = None
        self._gate = gate
        self._paused_ms: int | None = None
        self._uncounted_ms = 0
        self._sorted, self._merged, self._global_tables = sorts, merges, global_tables
        self._context = context
        self._graph, self._poller = graph, poller
        self._cursors = cursors
        self._on_progress = changed
        self._progress = poller.tracker.partitions
        self._first_asked: dict[Partition, ArrivalTime] = {}
        self._timed_out_s: dict[Partition, float] = {}

    def add_wait_rule(
        self,
        topic: str,
        materializers: Mapping[str, frozenset[str]],
        global_topics: Iterable[str],
        wait_ms: float,
    ) -> None:
        """Make the records of ``topic`` wait for the tables of an ``after=``.

        ``materializers`` maps the topics of the local tables to the agents that fill them.
        """
        declared = self._declared
        self._planned = None
        declared.add_local(topic, TableWaitRule(materializers, wait_ms))
        for followed in sorted(global_topics):
            declared.add_global(topic, followed, wait_ms)
        check_circular_waits({name: e.materializers.keys() for name, e in declared.local.items()})

    @property
    def _rules(self) -> _WaitRules:
        """The waits of ``after=``, and those that the current plan implies."""
        plan = self._graph.order
        if self._planned is None or self._planned[0] is not plan:
            rules = deepcopy(self._declared)
            for topic, followed, follower, is_global, wait_s in sorted(plan.implied_waits):
                if is_global:
                    rules.add_global(topic, followed, wait_s * 1000)
                else:
                    materializers = {followed: frozenset({follower})}
                    rules.add_local(topic, TableWaitRule(materializers, wait_s * 1000))
            self._planned = plan, rules
        return self._planned[1]

    @property
    def waits(self) -> Mapping[str, TableWaitRule]:
        """Maps each topic to the tables of its task that its records wait for."""
        return self._rules.local

    def get_depth(self, topic: str) -> int:
        """Return the length of the longest chain of topics that ``topic`` waits for."""
        awaited = self.waits[topic].materializers if topic in self.waits else ()
        return max([self.get_depth(each) + 1 for each in awaited if each != topic], default=0)

    @property
    def joined_topics(self) -> set[str]:
        """The topics with ``after=``, and the topics of those tables."""
        declared = self._declared.local
        return {*declared}.union(*[each.materializers for each in declared.values()])

    def check_copartitioning(self, partition_counts: Mapping[str, int]) -> None:
        """Raise `TopologyError` if a stream-table join is not co-partitioned.

        A topic's records may wait for a table that is materialized from another topic. The two
        topics must have the same partition count, or a key's entry could be on another worker.
        """
        for topic, wait in self._declared.local.items():
            for other in wait.materializers.keys() & partition_counts.keys():
                here, there = partition_counts.get(topic), partition_counts[other]
                if here is not None and here != there:
                    raise TopologyError(
                        f"{topic} is joined with a table materialized from {other}, but the topics "
                        f"are not co-partitioned (partition counts {here} and {there}), so a key's "
                        "entry could be on another worker. No records were processed. Repartition "
                        "the records first with group_by(..., topic=...), through a topic whose "
                        f"partition count is {there}. See 'onceflow docs joins'."
                    )

    def process_ms(self) -> int:
        """Return the time by which waits time out: the clock's, less the excess of slow commits."""
        now_ms = self._context.mode.clock.process_ms()
        if self._paused_ms is not None:
            now_ms = min(now_ms, self._paused_ms + _COMMIT_MS_MAX)
        return now_ms - self._uncounted_ms

    def on_commit_begun(self) -> None:
        if self._paused_ms is None:
            self._paused_ms = self._context.mode.clock.process_ms()

    def on_epoch_opened(self) -> None:
        if self._paused_ms is not None:
            took_ms = self._context.mode.clock.process_ms() - self._paused_ms
            self._uncounted_ms += max(0, took_ms - _COMMIT_MS_MAX)
            self._paused_ms = None

    def get_arrival_time(self) -> ArrivalTime:
        """Return the current time as an `ArrivalTime`, to mark when records began to wait."""
        return ArrivalTime(self.process_ms(), env.monotonic())

    def on_table_updated(self, agent: str, partition: Partition, times_ms: Sequence[int]) -> None:
        """Record how far, in event time, the table of ``agent`` has read ``partition``.

        ``times_ms`` holds the event times of the changes that the table has just applied. Records
        that wait for the table because of ``after=`` may then become deliverable.
        """
        limit_ms = wall_ms() + self._context.settings.clock_ahead_ms
        latest_ms = summarize_timestamps(times_ms, limit_ms).latest_ms
        if latest_ms is not None and partition in self._progress:
            known_ms = self._progress[partition].materialized_ms
            known_ms[agent] = max(latest_ms, known_ms.get(agent, latest_ms))
        self._on_progress()

    def on_abort(self) -> None:
        """Forget the highest event time that the tables have read from each partition.

        The abort has undone the tables' latest updates, so the tables may no longer be caught up
        to that time.
        """
        for at in self._progress.values():
            at.materialized_ms.clear()

    def count_deliverable(self, run: RecordRun, arrival: ArrivalTime) -> int:
        """Return how many records can be delivered now, counted from the start of ``run``.

        An agent's ``after=`` option makes records wait until the listed tables have caught up.
        ``arrival`` says when the records arrived, and so when their wait began.
        """
        if self.find_awaited_global_topic(run, arrival) is not None:
            return 0
        wait = self.waits.get(run.topic)
        if wait is None:
            return len(run)
        tables = self._list_tables(run, arrival)

        def count_records(*, has_waited: bool) -> int:
            counts = [
                max(exempt, count_deliverable_records(run.event_times, [at], has_waited=has_waited))
                for _, exempt, at in tables
            ]
            return min(counts, default=len(run))

        count = count_records(has_waited=False)
        if count == len(run) or not self._has_timed_out(run, arrival, wait.wait_ms):
            return count
        late = (
            len(run) if self._is_blocking_commit(run) else count_records(has_waited=True)
        ) - count
        if late and wait.wait_ms:
            self._report_timeout(run, wait.materializers, late)
        return count + late

    def _is_blocking_commit(self, run: RecordRun) -> bool:
        """Return whether a commit waits for an agent that has asked the reader of ``run``."""
        is_asked = self._gate.closed and run.topic in self._gate.awaited_topics
        return is_asked and env.monotonic() >= run.arrived_s + _ASKED_WAIT_S

    def _has_timed_out(self, run: RecordRun, arrival: ArrivalTime, wait_ms: float) -> bool:
        """A run may have spent its timeout behind others, so its first poll gets some time too."""
        asked, now_ms = self._first_asked.get(run.partition), self.process_ms()
        if asked is None or asked.monotonic_s < arrival.monotonic_s:
            asked = self._first_asked[run.partition] = self.get_arrival_time()
        return self._is_blocking_commit(run) or now_ms >= max(
            arrival.process_ms + wait_ms, asked.process_ms + min(wait_ms, _POLL_MS)
        )

    def _list_tables(
        self, run: RecordRun, arrival: ArrivalTime
    ) -> list[tuple[Partition, int, TableReadProgress]]:
        """Return each table's partition, how many records need not wait, and its progress."""
        wait = self.waits.get(run.topic)
        counts = self._context.topology.partition_counts
        followers = [
            (Partition(topic, run.number), agent)
            for topic, agents in (wait.materializers.items() if wait else ())
            if self._context.upgrade.should_consume_topic(topic)  # else a standby copies the table
            if counts.get(topic) == counts.get(run.topic)  # else the lookup itself is refused
            for agent in agents
        ]
        return [
            (partition, exempt, self._get_table_progress(partition, agent, run, arrival))
            for partition, agent in followers
            if (exempt := self._merged.count_records_before_table(run, partition, agent)) < len(run)
        ]

    def find_awaited_partition(self, run: RecordRun, arrival: ArrivalTime) -> Partition | None:
        """Return the partition of a table that the first record of ``run`` waits for."""
        for partition, exempt, at in self._list_tables(run, arrival):
            if not (exempt or count_deliverable_records(run.event_times, [at], has_waited=False)):
                return partition
        return None

    def find_awaited_global_topic(self, run: RecordRun, arrival: ArrivalTime) -> str | None:
        """Return the topic of a global table that ``run`` waits for."""
        if not (topics := self._graph.order.graph.loads.get(run.topic)):
            return None
        has_input_at, waits_ms = (
            self._global_tables.has_input_at,
            self._rules.global_ms.get(run.topic, {}),
        )
        first_s, late = self._progress[run.partition].first_arrival_s, list[str]()
        for topic in sorted(topics):
            if not has_input_at(topic, first_s):
                return topic
            if waits_ms.get(topic) and not has_input_at(topic, run.arrived_s):
                if not self._has_timed_out(run, arrival, waits_ms[topic]):
                    return topic
                late.append(topic)
        if late and self._timed_out_s.get(run.partition) != run.arrived_s:
            self._timed_out_s[run.partition] = run.arrived_s
            self._report_timeout(run, late, len(run))
        return None

    def _report_timeout(self, run: RecordRun, followed: Iterable[str], records: int) -> None:
        self._context.metrics.update(metric_definitions.TABLE_WAITS_EXPIRED, records, run.topic)
        cause = "wait= has passed"
        if self._is_blocking_commit(run):
            cause = "the agent that has asked holds up the commit that the tables need"
        self._context.diagnostics.report(
            DiagnosticKind.TABLE_WAIT_OVER,
            topic=run.topic,
            meaning=f"records are processed although the tables of {', '.join(sorted(followed))} "
            f"may lack changes up to their event time, because {cause}",
        )

    def _get_table_progress(
        self, partition: Partition, agent: str, run: RecordRun, arrival: ArrivalTime
    ) -> TableReadProgress:
        position = next(
            (c.get_position(partition) for c in self._cursors(partition) if c.owner == agent), None
        )
        if position is None:
            return TableReadProgress(has_all=False, has_start=False, latest_ms=None)
        poller, topic, since_s = self._poller, partition.topic, arrival.monotonic_s
        scope = poller.get_scope(topic, Scope.WRITTEN)
        key = self._sorted.find_frontier(partition, scope, position, since_s)
        at = self._progress[partition]
        if at.first_end is None:
            at.first_end = poller.find_end(partition, poller.get_scope(topic), at.restarted_s)
        is_held = scope is Scope.UPSTREAM and at.has_records_from(position)
        read = position if is_held else at.skip_markers(position)
        latest_ms = at.materialized_ms.get(agent)
        if scope is Scope.UPSTREAM:  # Another source may have older changes than those applied.
            is_sorted = topic in self._graph.order.sorted_topics
            latest_ms = max(latest_ms or 0, get_key_time_ms(key) - 1) if is_sorted else None
        elif key != LAST_KEY and latest_ms is not None and latest_ms >= run.event_times[0]:
            # Any unread change may be backdated. Only those of open transactions are passed.
            has_committed = self._sorted.find_frontier(
                partition, Scope.COMMITTED, position, since_s
            )
            latest_ms = latest_ms if has_committed == LAST_KEY else None
        return TableReadProgress(
            has_all=key == LAST_KEY,
            has_start=at.first_end is not None and read >= at.first_end,
            latest_ms=latest_ms,
        )


def get_table_wait_tracker(app: AppT) -> TableWaitTracker:
    """Return the `TableWaitTracker` of an app whose broker is ``onceflow://``."""
    return get_component_registry(app)[TableWaitTracker]
