"""Collects the data for the status page on request; see ``observe.status_page_data``.

The list of workers comes from describing the consumer group periodically in the background. That
information is only displayed, and processing never waits for it or depends on it.
"""

from __future__ import annotations

import asyncio
import os
import platform
import shlex
from collections.abc import Collection, Iterator, Mapping
from datetime import UTC, datetime
from importlib.metadata import version
from itertools import chain
from types import MappingProxyType
from typing import TYPE_CHECKING

from onceflow.coordinator.connection_options import DEFAULT_CLUSTER, options_from_settings
from onceflow.decisions.rescale_plan import SECOND_RUN_ADVICE
from onceflow.decisions.upgrade.cutover import UpgradeStage
from onceflow.engine.clients.optional_broker_requests import DENIED_BACKOFF_S
from onceflow.engine.context.worker_context import wall_ms
from onceflow.engine.execution.commit_event_queue import EpochEnded, EpochListener
from onceflow.engine.execution.consumer_lag_tracker import compute_lag
from onceflow.engine.execution.input_partition import DeliveryWaitReason, InputPartition
from onceflow.engine.runtime.topology_description import TopicRole, Topology, describe_topology
from onceflow.engine.runtime.wait_chain import find_order_wait
from onceflow.engine.watermarks.watermark_status import iter_watermark_statuses
from onceflow.environment import env
from onceflow.errors import ConfigError, OnceflowError
from onceflow.ids import EMPTY_TOPIC_SUFFIXES, Partition, TaskId
from onceflow.kafka.admin import ConsumerGroupInfo, GroupMember, describe_group
from onceflow.kafka.configuration import librdkafka_version
from onceflow.limits import CLUSTER_POLL_TIMEOUT_S, PAGE_NODES_MAX, PAGE_PARTITIONS_MAX
from onceflow.observe import metric_definitions
from onceflow.observe.health import ROLE_NAMES, TaskState, format_task_name
from onceflow.observe.status_page_data import (
    ConsumerGroupRow,
    CoordinatorClusterRow,
    DiagramEdge,
    DiagramNode,
    DiagramNodeKind,
    GroupMemberStatusRow,
    InDoubtTransactionRow,
    PartitionState,
    PartitionStatusRow,
    TopologyDiagram,
    WorkerIdentity,
    WorkerStatusValues,
    redact_and_truncate,
    truncate_rows,
)

if TYPE_CHECKING:
    from onceflow.coordinator.connection_options import ClientOptions
    from onceflow.coordinator.transaction_log_client import CoordinatorClusterStatus
    from onceflow.engine.queries.query_service import QueryService
    from onceflow.engine.runtime.component_wiring import EngineComponents

CLUSTER_POLL_INTERVAL_S = 5.0
"""How often a worker fetches the state of the coordinator nodes for its status page."""


_GROUP_POLL_S = 10.0
"""How often, in seconds, a worker fetches the consumer group's description.

The interval is long because every worker makes this request, and the group rarely changes.
"""

_EMPTY_GROUP_POLL_S = 1.0
"""How often a worker describes the consumer group while the group still has no members."""

_STABLE = "stable"

_ROLES = {
    UpgradeStage.ACTIVE: "active",
    UpgradeStage.DRAINING: "draining",
    UpgradeStage.SHADOW: "in shadow mode",
    UpgradeStage.READY: "about to become active",
    UpgradeStage.INACTIVE: "inactive",
}

_PARTITION_STATES = {
    TaskState.RUNNING: (PartitionState.RUNNING, ""),
    TaskState.RESTORING: (
        PartitionState.RESTORING,
        "its state is being restored from the changelogs",
    ),
    TaskState.TAKING_OVER: (
        PartitionState.TAKING_OVER,
        "the previous owner is being fenced, or the partition is being claimed",
    ),
}


def summarize_consumer_group(
    group: ConsumerGroupInfo,
    subscribed: Collection[Partition],
    own: Collection[Partition],
    worker_id: str | None,
    urls: Mapping[str, str] = MappingProxyType({}),
) -> ConsumerGroupRow:
    """Describe a consumer group for the status page."""

    def build_worker_row(member: GroupMember) -> GroupMemberStatusRow:
        is_named = worker_id is not None and member.instance_id == worker_id
        return GroupMemberStatusRow(
            worker_id=member.instance_id or "",
            client_id=member.client_id,
            host=member.host.removeprefix("/"),
            partitions=sum(partition in subscribed for partition in member.partitions),
            is_own=is_named or any(partition in own for partition in member.partitions),
            url=urls.get(member.instance_id or "", ""),
        )

    rows = sorted(map(build_worker_row, group.members), key=lambda row: (row.worker_id, row.host))
    left = set[Partition]()
    if group.state == _STABLE:  # else some partitions are moving from one worker to another
        left = {*subscribed}.difference(*(member.partitions for member in group.members))
    return ConsumerGroupRow(
        state=group.state,
        workers=truncate_rows(rows),
        without_worker=truncate_rows(f"{topic}[{number}]" for topic, number in sorted(left)),
    )


class StatusCollector(EpochListener):
    """Collects one worker's status for the status page, health checks and metrics.

    It does not change how the other components behave.
    """

    def __init__(self, runtime: EngineComponents, queries: QueryService) -> None:
        self._runtime = runtime
        self._queries = queries
        self.consumer_group: ConsumerGroupRow | None = None
        self.coordinator_view: CoordinatorClusterStatus | None = None
        self._watching: list[asyncio.Task[None]] = []
        self._committing: tuple[int, float] | None = None
        self._last_commit: tuple[float, list[TaskId]] = 0.0, []
        self._role_labels: dict[str, str] = {}

    def publish_identity(self) -> None:
        """Publish the worker's identity early, so it is visible even if startup fails."""
        runtime = self._runtime
        runtime.context.status_board.set_identity(
            WorkerIdentity(
                app=runtime.app.conf.id,
                worker_id=runtime.context.settings.worker_id or "",
                incarnation=runtime.context.incarnation,
                host=env.hostname(),
                pid=os.getpid(),
                brokers=runtime.clients.config.bootstrap_servers,
                version=version("onceflow"),
                python=platform.python_version(),
                librdkafka=librdkafka_version(),
            )
        )

    def apply_role(self) -> None:
        """Show this version's blue/green upgrade role in health checks, status page and metrics."""
        runtime, role = self._runtime, self._runtime.context.upgrade.role
        runtime.context.health.role(role)
        first_version = (runtime.app.conf.id, *runtime.context.upgrade.ancestors)[-1]
        labels = {"role": ROLE_NAMES[role.stage], "lineage": first_version, "other": role.other}
        runtime.context.metrics.update(metric_definitions.UPGRADE_ROLE, 1, *labels.values())
        if self._role_labels and self._role_labels != labels:
            runtime.context.metrics.remove_gauges(**self._role_labels)
        self._role_labels = labels

    def start(self) -> None:
        """Start polling the consumer group and the coordinator, if the status page is served."""
        runtime = self._runtime
        if runtime.context.settings.http_address is None:
            return
        self._watching.append(asyncio.create_task(self._watch_workers()))
        options = options_from_settings(runtime.context.settings, CLUSTER_POLL_TIMEOUT_S)
        if options is not None:
            self._watching.append(asyncio.create_task(self._watch_coordinator(options)))

    async def stop(self) -> None:
        for task in self._watching:
            task.cancel()
        await asyncio.gather(*self._watching, return_exceptions=True)

    async def _watch_workers(self) -> None:
        runtime = self._runtime
        while True:
            try:
                group = await describe_group(
                    runtime.clients.admin, runtime.app.conf.id, _GROUP_POLL_S
                )
                await self._queries.refresh_directory()
            except OnceflowError as error:
                self.consumer_group = ConsumerGroupRow(why=redact_and_truncate(str(error)))
                if isinstance(error, ConfigError):  # The brokers lack or deny the request.
                    await asyncio.sleep(DENIED_BACKOFF_S)
            else:
                subscribed = runtime.context.topology.subscribed_partitions
                subscribed = {
                    each for each in subscribed if not each.topic.endswith(EMPTY_TOPIC_SUFFIXES)
                }
                urls = {at.name: at.url for at in self._queries.directory.workers.values()}
                own = runtime.membership.assigned
                self.consumer_group = summarize_consumer_group(
                    group, subscribed, own, runtime.context.settings.worker_id, urls
                )
            await asyncio.sleep(
                _GROUP_POLL_S if self.consumer_group.workers.count else _EMPTY_GROUP_POLL_S
            )

    async def _watch_coordinator(self, options: ClientOptions) -> None:
        from onceflow.coordinator.transaction_log_client import fetch_coordinator_cluster_status  # noqa: PLC0415 - rarely configured

        scope = self._runtime.coordinator_reports.scope
        while True:
            self.coordinator_view = await fetch_coordinator_cluster_status(
                options, "" if scope is None else scope.scope
            )
            await asyncio.sleep(CLUSTER_POLL_INTERVAL_S)

    def on_commit(self, ended: EpochEnded) -> None:
        """Update the health status and the metrics after a commit.

        Each task's last commit time is only noted. `measure` publishes it.
        """
        runtime = self._runtime
        self.on_abort(ended)
        runtime.context.health.committed()
        runtime.context.transient_errors.has_committed = True
        self._last_commit = wall_ms() / 1000, [*runtime.tasks.open]

    def on_abort(self, ended: EpochEnded) -> None:
        """Add the records produced in the ended transaction to the per-topic metric.

        Committed transactions count in the same way, so `on_commit` calls this method too.
        """
        del ended
        for topic, records in self._runtime.sender.take_produced_counts():
            self._runtime.context.metrics.update(
                metric_definitions.RECORDS_PRODUCED, records, topic
            )
            self._runtime.produced.add(topic)

    def sample_lag(self) -> None:
        """Add the current total lag to the trend on the status page."""
        lags = [lag for _, lag in self._iter_partition_lags()]
        known = [each[0] for each in lags if each is not None]
        self._runtime.context.status_board.sample_lag(sum(known), len(lags) - len(known))

    def measure(self) -> None:
        runtime = self._runtime
        at_s, tasks = self._last_commit
        for name in [format_task_name(each) for each in tasks if each in runtime.tasks.open]:
            runtime.context.metrics.update(metric_definitions.LAST_COMMIT, at_s, name)
        rows = sorted(self._build_partition_rows(), key=_partition_sort_key)
        runtime.context.status_board.set_topology(build_topology_diagram(runtime))
        runtime.context.status_board.publish(
            WorkerStatusValues(
                partitions=truncate_rows(rows, PAGE_PARTITIONS_MAX),
                held_partitions=sum(
                    row.state in {PartitionState.HELD, PartitionState.RETRYING} for row in rows
                ),
                offset_lag=sum(row.offset_lag or 0 for row in rows),
                time_lag_s=max((row.time_lag_s or 0.0 for row in rows), default=0.0),
                commit_for_s=round(self._measure_commit_duration(), 3),
                commit_interval_s=round(runtime.epochs.pacer.interval_s, 3),
                unmeasured_partitions=sum(row.offset_lag is None for row in rows),
                in_doubt=truncate_rows(
                    [
                        *self._iter_local_in_doubt_transactions(),
                        *self._iter_remote_in_doubt_transactions(),
                    ]
                ),
                group=self._build_coordinator_row(),
                crew=self.consumer_group,
            )
        )

    def _measure_commit_duration(self) -> float:
        """Return how many seconds the commit in progress has taken so far, or 0 if there is none.

        The wait for the agents to finish their records is not included.
        """
        gate, now_s = self._runtime.gate, env.monotonic()
        if not gate.closed or not gate.is_drained():
            self._committing = None
            return 0.0
        number = self._runtime.inbox.machine.commit_epoch
        if self._committing is None or self._committing[0] != number:
            self._committing = number, now_s
        return now_s - self._committing[1]

    def _iter_partition_lags(self) -> Iterator[tuple[InputPartition, tuple[int, float] | None]]:
        """Yield each assigned partition that the status shows, together with its lag.

        The lag is a pair ``(records, seconds)``, or None if it is unknown.
        """
        runtime = self._runtime
        committed, inputs = runtime.inbox.machine.committed_offsets, runtime.intake.inputs
        for partition in runtime.membership.assigned:
            # Skip the leader topic, and topics that were only just subscribed.
            if (
                partition.topic in runtime.context.topology.partition_counts
                and not partition.topic.endswith(EMPTY_TOPIC_SUFFIXES)
            ):
                known = inputs.get(partition) or InputPartition(partition)
                yield known, compute_lag(known, committed.get(partition))

    def _build_partition_rows(self) -> Iterator[PartitionStatusRow]:
        runtime = self._runtime
        committed = runtime.inbox.machine.committed_offsets
        states = runtime.context.health.get_task_states()
        watermarks = {
            status.partition: status for status in iter_watermark_statuses(runtime.tasks.watermarks)
        }
        for known, waits in self._iter_partition_lags():
            partition = known.partition
            task = TaskId(
                runtime.context.topology.partition_counts[partition.topic], partition.number
            )
            state, why = self._describe_partition_state(
                known, states.get(task, TaskState.TAKING_OVER)
            )
            at, end = committed.get(partition), known.end_offset
            lag, behind_s = waits or (None, None)
            watermark = watermarks.get(partition)
            yield PartitionStatusRow(
                topic=partition.topic,
                partition=partition.number,
                task=format_task_name(task),
                state=state,
                why=why,
                committed_offset=at,
                end_offset=end if at is None or end is None else max(end, at),
                offset_lag=lag,
                time_lag_s=None if behind_s is None else round(behind_s, 3),
                event_time_unix_s=(
                    self._latest_event_time_s(partition, task)
                    if watermark is None
                    else watermark.watermark_s
                ),
                event_time_waits_for="" if watermark is None else watermark.waits_for,
            )

    def describe_wait(self, at: InputPartition) -> str:
        """Return what holds back a partition, or "" if nothing does."""
        count = self._runtime.context.topology.partition_counts[at.partition.topic]
        states = self._runtime.context.health.get_task_states()
        state = states.get(TaskId(count, at.partition.number), TaskState.TAKING_OVER)
        return self._describe_partition_state(at, state)[1]

    def _describe_partition_state(
        self, at: InputPartition, of_task: TaskState
    ) -> tuple[PartitionState, str]:
        """Return a partition's state for the status page, and a text that explains any wait.

        ``of_task`` is the state of the partition's task. It decides the result if nothing is
        holding back the partition itself.
        """
        if at.is_held_by_sink:
            return PartitionState.HELD, "a sink is not accepting its rows"
        if at.retry is not None:
            return PartitionState.RETRYING, _describe_retry(at)
        if at.held_by is DeliveryWaitReason.SUSPECTS:
            return (
                PartitionState.RETRYING,
                "a record failed; records are being retried one at a time",
            )
        if at.partition in self._runtime.membership.incomplete:
            return (
                PartitionState.TAKING_OVER,
                "waiting for the other partitions of its task to be assigned",
            )
        wait = find_order_wait(self._runtime.intake, at)
        why = wait.reason if wait else ""
        if at.held_by is DeliveryWaitReason.PAUSED:
            return PartitionState.HELD, self._describe_pause()
        if at.held_by is DeliveryWaitReason.SCHEMAS:
            why = "its next record is waiting for its schema from the Schema Registry"
        elif at.held_by is DeliveryWaitReason.COLUMNS:
            why = DeliveryWaitReason.COLUMNS.value
        elif at.held_by is DeliveryWaitReason.CALLS:
            cause = self._runtime.calls.describe_wait(at.partition)
            why = f"its next record is waiting for {cause}"
        elif at.held_by is DeliveryWaitReason.OTHER_VERSION:
            role = self._runtime.context.upgrade.role
            why = (
                f"blue/green upgrade with {role.other}: this version is {_ROLES[role.stage]}; "
                "see 'onceflow upgrade status'"
            )
        return (PartitionState.RUNNING, why) if why else _PARTITION_STATES[of_task]

    def _describe_pause(self) -> str:
        if self._runtime.context.is_shuffle_settling:
            return f"a rescale is not finished: {SECOND_RUN_ADVICE}"
        if names := ", ".join(sorted(self._runtime.set_up.paused_by_operator)):
            return f"paused by 'onceflow agent pause': {names}"
        return "waiting for the set-up of an agent"

    def _latest_event_time_s(self, partition: Partition, task: TaskId) -> float | None:
        """Return the latest event time in the task's windowed tables, in Unix seconds.

        If the tables have no event time, return the event time of the partition's last delivered
        record, or None.
        """
        seen_s: list[float] = []
        for source in self._runtime.state_registry.list_state_sources():
            part = source.parts.get(task.number)
            if source.partition_count == task.partition_count and part is not None:
                seen_s.append(part.event_time_s or 0.0)
        latest_s = max(seen_s, default=0.0)
        if latest_s > 0:
            return latest_s
        return self._runtime.intake.progress.get_last_event_time_s(partition)

    def _iter_local_in_doubt_transactions(self) -> Iterator[InDoubtTransactionRow]:
        runtime, now_s = self._runtime, env.monotonic()
        for number, begun_s in sorted(runtime.epochs.two_phase.in_doubt.items()):
            txn_id = f"{number}@{runtime.context.incarnation}"
            yield InDoubtTransactionRow(
                id=txn_id,
                worker=runtime.context.settings.worker_id or runtime.context.incarnation,
                is_own=True,
                state="not ended",
                age_s=round(now_s - begun_s, 3),
                participants=runtime.participants.names,
                command=f"onceflow txn show {txn_id} {self._format_coordinator_flags()}".strip(),
            )

    def _iter_remote_in_doubt_transactions(self) -> Iterator[InDoubtTransactionRow]:
        """Yield the in-doubt transactions that the coordinator lists for other workers."""
        if self.coordinator_view is None or self._runtime.coordinator_reports.scope is None:
            return
        from onceflow.coordinator.transaction_log_client import build_in_doubt_row  # noqa: PLC0415 - see above

        for row in self.coordinator_view.in_doubt:
            if row.transaction.incarnation != self._runtime.context.incarnation:
                yield build_in_doubt_row(row, wall_ms(), self._format_coordinator_flags())

    def _format_coordinator_flags(self) -> str:
        """Return the command-line options that connect to the coordinator."""
        settings = self._runtime.context.settings
        if settings.coordinator is None:
            return ""
        flags = f"--endpoints {settings.coordinator}"
        if settings.coordinator_cluster != DEFAULT_CLUSTER:
            flags += f" --cluster {settings.coordinator_cluster}"
        if settings.coordinator_token_file is not None:
            flags += (
                f" --token-file {shlex.quote(os.path.realpath(settings.coordinator_token_file))}"
            )
        return flags

    def _build_coordinator_row(self) -> CoordinatorClusterRow | None:
        reporter, view = self._runtime.coordinator_reports.reporter, self.coordinator_view
        if reporter is None or view is None:
            return None
        return CoordinatorClusterRow(
            cluster=self._runtime.context.settings.coordinator_cluster,
            is_connected=reporter.is_connected,
            waiting=reporter.waiting,
            lost=reporter.dropped + reporter.rejected,
            term=view.term,
            members=view.members,
        )


def _describe_retry(at: InputPartition) -> str:
    """Return the status page's text for a partition that waits to retry a failed record."""
    if not at.failed or at.fails_since_ms is None:
        return "a record failed and will be retried after a backoff"
    (_, agent), tried = min(at.failed.items())
    since = datetime.fromtimestamp(at.fails_since_ms / 1000, UTC)
    times = "once" if tried == 1 else f"{tried} times"
    return (
        f"{agent} has been retrying since {since:%H:%M:%S} UTC: its next record has failed {times}"
    )


def _partition_sort_key(row: PartitionStatusRow) -> tuple[bool, int, str, int]:
    """Return the sort key of a partition on the status page.

    Partitions that are not running come first. Within each group, the largest lag comes first.
    """
    return row.state is PartitionState.RUNNING, -(row.offset_lag or 0), row.topic, row.partition


def build_topology_diagram(runtime: EngineComponents) -> TopologyDiagram:
    """Build the status page's diagram of an app's topics, agents, tables and sinks.

    Internal topics are left out, except for repartition topics that an agent is currently reading.
    """
    found = describe_topology(runtime)
    topology, joined = found.with_joins_collapsed(), found.joined
    own = {f"topic:{topic.name}": topic.roles[0] for topic in topology.topics if topic.is_own}
    ways = {(e.start, e.end) for e in topology.edges if e.start not in own and e.end not in own}
    read = {
        (f"topic:{partition.topic}", f"agent:{cursor.owner}")
        for cursor in runtime.gate.cursors
        if cursor.owner
        for partition in cursor.done
        if own.get(f"topic:{partition.topic}") in {None, TopicRole.REPARTITION}
    }
    read_now = {(joined.get(topic, topic), joined.get(agent, agent)) for topic, agent in read}
    read_now = {way for way in read_now if way[0] != way[1]}
    # A topic that an agent both writes and reads gets only the edge for reading.
    ways -= {(agent, topic) for topic, agent in read_now - ways}
    # Sorted by agent, so that a truncated diagram shows connected nodes.
    edges = sorted(ways | read_now, key=lambda way: (min(way), way))
    details = _build_node_details(topology, runtime.topic_creator.partition_counts)
    parts = (each for each in details if not each.startswith("topic:"))
    nodes = list(dict.fromkeys(chain(*edges, parts)))
    visible = dict.fromkeys(nodes[:PAGE_NODES_MAX])
    labels = {f"sink:{sink.name}": sink.label for sink in topology.sinks}
    return TopologyDiagram(
        len(nodes),
        tuple(
            _build_diagram_node(each, details.get(each, ""), labels.get(each, ""))
            for each in visible
        ),
        tuple(DiagramEdge(*way) for way in edges if visible.keys() >= {*way}),
    )


def _build_diagram_node(node_id: str, detail: str, label: str) -> DiagramNode:
    kind, _, name = node_id.partition(":")
    return DiagramNode(node_id, DiagramNodeKind(kind), name, detail, label)


def _build_node_details(topology: Topology, partition_counts: dict[str, int]) -> dict[str, str]:
    """Map each node id of the topology diagram to its subtitle, such as "4 partitions"."""
    details = {
        f"agent:{each.name}": f"{each.concurrency} actors" if each.concurrency > 1 else ""
        for each in topology.agents
    }
    for table in topology.tables:
        is_aggregate = table.kind == "WindowedAggregate"
        kind = "windowed aggregate" if is_aggregate else table.kind
        details[f"table:{table.name}"] = ", ".join(filter(None, [kind, table.describe_ttl()]))
    for join in topology.joins:
        details[f"join:{join.name}"] = f"{join.how} join by {join.by}"
    for sink in topology.sinks:
        details[f"sink:{sink.name}"] = f"{sink.system}, {sink.delivery.replace('_', '-')}"
    for name, count in partition_counts.items():
        details[f"topic:{name}"] = f"{count} partition{'s' if count > 1 else ''}"
    return details
