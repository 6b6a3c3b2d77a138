"""Collects the data of the status page when it is read; see ``observe.status_snapshot``.

At intervals Kafka is asked which workers the application has. Nothing waits for the answer or is
decided by it.
"""

from __future__ import annotations

import asyncio
import os
import platform
from collections.abc import Collection, Iterator, Mapping
from datetime import UTC, datetime
from importlib.metadata import version
from itertools import chain
from types import MappingProxyType
from typing import TYPE_CHECKING

from onceflow.coordinator.connection_options import DEFAULT_CLUSTER, client_options
from onceflow.decisions.upgrade.cutover import Stage
from onceflow.engine.clients.broker_features import REFUSAL_S
from onceflow.engine.clients.context import wall_ms
from onceflow.engine.execution.epoch_inbox import EndsWithEpoch, EpochEnded
from onceflow.engine.execution.input_partition import HeldBy, Input
from onceflow.engine.execution.read_progress import waiting
from onceflow.engine.runtime.topology_description import TopicRole, Topology, topology_of
from onceflow.environment import env
from onceflow.errors import ConfigError, OnceflowError
from onceflow.ids import LEADER_SUFFIX, Partition, TaskId
from onceflow.kafka.admin import Group, Member, describe_group
from onceflow.kafka.configuration import librdkafka_version
from onceflow.limits import GROUP_LOOK_S, GROUP_LOOK_TRY_S, PAGE_NODES_MAX, PAGE_PARTITIONS_MAX
from onceflow.observe import catalogue
from onceflow.observe.health import ROLE_NAMES, TaskState, task_name
from onceflow.observe.status_snapshot import (
    CrewRow,
    Diagram,
    Edge,
    GroupRow,
    Identity,
    InDoubtRow,
    Node,
    NodeKind,
    PartitionRow,
    PartitionState,
    WorkerFacts,
    WorkerRow,
    first_of,
    shortened,
)

if TYPE_CHECKING:
    from onceflow.coordinator.client import GroupSeen
    from onceflow.coordinator.connection_options import ClientOptions
    from onceflow.engine.runtime.query_service import Queries
    from onceflow.engine.runtime.wiring import Parts

_EVERY_S = 10.0
"""Interval of these requests: workers seldom come and go, and each of them sends them."""

_SOON_S = 1.0
"""The interval while Kafka knows no worker: this one is about to join."""

_STABLE = "stable"

_ROLES = {
    Stage.SPEAKS: "active",
    Stage.FINISHES: "draining",
    Stage.FOLLOWS: "in shadow mode",
    Stage.READY: "about to become active",
    Stage.RESTS: "inactive",
}

_OF_TASKS = {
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


def crew_of(
    group: Group,
    subscribed: Collection[Partition],
    own: Collection[Partition],
    worker_id: str | None,
    urls: Mapping[str, str] = MappingProxyType({}),
) -> CrewRow:
    """Describe a consumer group for the status page."""

    def row_of(member: Member) -> WorkerRow:
        is_named = worker_id is not None and member.instance_id == worker_id
        return WorkerRow(
            worker_id=member.instance_id or "",
            client_id=member.client_id,
            host=member.host.removeprefix("/"),
            partitions=sum(partition in subscribed for partition in member.partitions),
            is_own=is_named or any(partition in own for partition in member.partitions),
            url=urls.get(member.instance_id or "", ""),
        )

    rows = sorted(map(row_of, group.members), key=lambda row: (row.worker_id, row.host))
    left = set[Partition]()
    if group.state == _STABLE:  # else some partitions are moving from one worker to another
        left = {*subscribed}.difference(*(member.partitions for member in group.members))
    return CrewRow(
        state=group.state,
        workers=first_of(rows),
        without_worker=first_of(f"{topic}[{number}]" for topic, number in sorted(left)),
    )


class StatusCollector(EndsWithEpoch):
    """Collects the status of one worker; changes nothing in the other parts."""

    def __init__(self, runtime: Parts, queries: Queries) -> None:
        self._runtime = runtime
        self._queries = queries
        self.crew: CrewRow | None = None
        self.group: GroupSeen | None = None
        self._watching: list[asyncio.Task[None]] = []
        self._committing: tuple[int, float] | None = None
        self._role_labels: dict[str, str] = {}

    def identify(self) -> None:
        """Publish the worker's identity early: people need it most if the worker cannot start."""
        runtime = self._runtime
        runtime.context.board.identify(
            Identity(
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
        """Show the role of this version in the health checks, on the page and as a metric."""
        runtime, role = self._runtime, self._runtime.context.succession.role
        runtime.context.health.role(role)
        first_version = (runtime.app.conf.id, *runtime.context.succession.ancestors)[-1]
        labels = {"role": ROLE_NAMES[role.stage], "lineage": first_version, "other": role.other}
        runtime.context.metrics.update(catalogue.UPGRADE_ROLE, 1, *labels.values())
        if self._role_labels and self._role_labels != labels:
            runtime.context.metrics.forget(**self._role_labels)
        self._role_labels = labels

    def start(self) -> None:
        """Watch the other workers and the group, if the status page is served."""
        runtime = self._runtime
        if runtime.context.settings.http_address is None:
            return
        self._watching.append(asyncio.create_task(self._watch_workers()))
        options = client_options(runtime.context.settings, GROUP_LOOK_TRY_S)
        if options is not None:
            self._watching.append(asyncio.create_task(self._watch_group(options)))

    async def stop(self) -> None:
        for task in self._watching:
            task.cancel()
        await asyncio.gather(*self._watching, return_exceptions=True)

    async def _watch_workers(self) -> None:
        runtime = self._runtime
        while True:
            try:
                group = await describe_group(runtime.clients.admin, runtime.app.conf.id, _EVERY_S)
                await self._queries.look()
            except OnceflowError as error:
                self.crew = CrewRow(why=shortened(str(error)))
                if isinstance(error, ConfigError):  # The brokers lack or deny the request.
                    await asyncio.sleep(REFUSAL_S)
            else:
                subscribed = runtime.context.subscribed
                subscribed = {each for each in subscribed if not each.topic.endswith(LEADER_SUFFIX)}
                urls = {at.name: at.url for at in self._queries.directory.workers.values()}
                own = runtime.membership.assigned
                self.crew = crew_of(
                    group, subscribed, own, runtime.context.settings.worker_id, urls
                )
            await asyncio.sleep(_EVERY_S if self.crew.workers.count else _SOON_S)

    async def _watch_group(self, options: ClientOptions) -> None:
        from onceflow.coordinator.client import look  # noqa: PLC0415 - few name a group

        scope = self._runtime.ledger.scope
        while True:
            self.group = await look(options, "" if scope is None else scope.scope)
            await asyncio.sleep(GROUP_LOOK_S)

    def committed(self, ended: EpochEnded) -> None:
        """Count what the epoch has sent, and note when its tasks were committed."""
        runtime = self._runtime
        self.aborted(ended)
        runtime.context.health.committed()
        runtime.context.trouble.has_committed = True
        for task in runtime.tasks.open:
            runtime.context.metrics.update(catalogue.LAST_COMMIT, wall_ms() / 1000, task_name(task))

    def aborted(self, ended: EpochEnded) -> None:
        """Count what the epoch has sent."""
        del ended
        for topic, records in self._runtime.sender.take_produced():
            self._runtime.context.metrics.update(catalogue.RECORDS_PRODUCED, records, topic)
            self._runtime.produced.add(topic)

    def sample(self) -> None:
        """Add the number of records that wait to the trend."""
        lags = [lag for _, lag in self._lags()]
        known = [each[0] for each in lags if each is not None]
        self._runtime.context.board.sample(sum(known), len(lags) - len(known))

    def measure(self) -> None:
        runtime = self._runtime
        rows = sorted(self._partitions(), key=_worst_first)
        runtime.context.board.draw(diagram_of(runtime))
        runtime.context.board.publish(
            WorkerFacts(
                partitions=first_of(rows, PAGE_PARTITIONS_MAX),
                held_partitions=sum(
                    row.state in {PartitionState.HELD, PartitionState.RETRYING} for row in rows
                ),
                offset_lag=sum(row.offset_lag or 0 for row in rows),
                time_lag_s=max((row.time_lag_s or 0.0 for row in rows), default=0.0),
                commit_for_s=round(self._commit_for_s(), 3),
                commit_interval_s=round(runtime.epochs.pace.interval_s, 3),
                unmeasured_partitions=sum(row.offset_lag is None for row in rows),
                in_doubt=first_of([*self._own_in_doubt(), *self._recorded_in_doubt()]),
                group=self._group(),
                crew=self.crew,
            )
        )

    def _commit_for_s(self) -> float:
        """Return how long the present epoch has been committing, all its records being done."""
        gate, now_s = self._runtime.gate, env.monotonic()
        if not gate.closed or not gate.is_drained():
            self._committing = None
            return 0.0
        number = self._runtime.inbox.machine.commit_epoch
        if self._committing is None or self._committing[0] != number:
            self._committing = number, now_s
        return now_s - self._committing[1]

    def _lags(self) -> Iterator[tuple[Input, tuple[int, float] | None]]:
        """Yield the partitions that are shown, each with the records that wait and their age."""
        runtime = self._runtime
        committed, inputs = runtime.inbox.machine.committed_offsets, runtime.inflow.inputs
        for partition in runtime.membership.assigned:
            # Else it is just subscribed, or the leader topic.
            if partition.topic in runtime.context.partition_counts and not partition.topic.endswith(
                LEADER_SUFFIX
            ):
                known = inputs.get(partition) or Input(partition)
                yield known, waiting(known, committed.get(partition))

    def _partitions(self) -> Iterator[PartitionRow]:
        runtime = self._runtime
        committed = runtime.inbox.machine.committed_offsets
        states = runtime.context.health.task_states()
        clocks = {shown.partition: shown for shown in runtime.tasks.clocks.shown()}
        for known, waits in self._lags():
            partition = known.partition
            task = TaskId(runtime.context.partition_counts[partition.topic], partition.number)
            state, why = self._state(known, states.get(task, TaskState.TAKING_OVER))
            at, end = committed.get(partition), known.end_offset
            lag, behind_s = waits or (None, None)
            clock = clocks.get(partition)
            yield PartitionRow(
                topic=partition.topic,
                partition=partition.number,
                task=task_name(task),
                state=state,
                why=why,
                committed_offset=at,
                end_offset=end if at is None or end is None else max(end, at),
                offset_lag=lag,
                time_lag_s=None if behind_s is None else round(behind_s, 3),
                event_time_unix_s=(
                    self._event_time_s(partition, task) if clock is None else clock.clock_s
                ),
                event_time_waits_for="" if clock is None else clock.waits_for,
            )

    def _state(self, at: Input, of_task: TaskState) -> tuple[PartitionState, str]:
        """Return the state of a partition, and why it waits."""
        if at.is_refused:
            return PartitionState.HELD, "a sink is not accepting its rows"
        if at.retry is not None:
            return PartitionState.RETRYING, _why_it_is_tried_again(at)
        if at.held_by is HeldBy.SUSPECTS:
            return (
                PartitionState.RETRYING,
                "a record failed; records are being retried one at a time",
            )
        if at.partition in self._runtime.membership.incomplete:
            return (
                PartitionState.TAKING_OVER,
                "waiting for the other partitions of its task to be assigned",
            )
        why = ""
        if at.held_by is HeldBy.TABLES:
            awaited = self._runtime.inflow.waits.awaited(at.partition)
            names = ", ".join([f"{each.topic}[{each.number}]" for each in awaited])
            why = f"waiting for a table materialized from {names}"
        elif at.held_by is HeldBy.PAUSED:
            names = ", ".join(sorted(self._runtime.inflow.paused))
            return PartitionState.HELD, f"paused by 'onceflow agent pause': {names}"
        elif at.held_by is HeldBy.SCHEMAS:
            why = "its next record is waiting for its schema from the Schema Registry"
        elif at.held_by is HeldBy.CALLS:
            why = "its next record is waiting for an async I/O call (ahead=)"
        elif at.held_by is HeldBy.OTHER_VERSION:
            role = self._runtime.context.succession.role
            why = (
                f"blue/green upgrade with {role.other}: this version is {_ROLES[role.stage]} "
                f"(role '{role.stage}')"
            )
        return (PartitionState.RUNNING, why) if why else _OF_TASKS[of_task]

    def _event_time_s(self, partition: Partition, task: TaskId) -> float | None:
        """Return the latest event time in the task's windows, or else in the partition."""
        seen_s: list[float] = []
        for source in self._runtime.state_registry.sources():
            part = source.parts.get(task.number)
            if source.partition_count == task.partition_count and part is not None:
                seen_s.append(part.event_time_s or 0.0)
        latest_s = max(seen_s, default=0.0)
        if latest_s > 0:
            return latest_s
        return self._runtime.inflow.progress.last_timestamp_s(partition)

    def _own_in_doubt(self) -> Iterator[InDoubtRow]:
        runtime, now_s = self._runtime, env.monotonic()
        for number, begun_s in sorted(runtime.epochs.two_phase.in_doubt.items()):
            shown_id = f"{number}@{runtime.context.incarnation}"
            yield InDoubtRow(
                id=shown_id,
                worker=runtime.context.settings.worker_id or runtime.context.incarnation,
                is_own=True,
                state="not ended",
                age_s=round(now_s - begun_s, 3),
                participants=runtime.participants.names,
                command=f"onceflow txn show {shown_id} {self._reach()}".strip(),
            )

    def _recorded_in_doubt(self) -> Iterator[InDoubtRow]:
        """Yield the register's transactions in doubt of other workers."""
        if self.group is None or self._runtime.ledger.scope is None:
            return
        from onceflow.coordinator.client import recorded_row  # noqa: PLC0415 - see above

        for row in self.group.in_doubt:
            if row.transaction.incarnation != self._runtime.context.incarnation:
                yield recorded_row(row, wall_ms(), self._reach())

    def _reach(self) -> str:
        """Return the command-line options that connect to the coordinator."""
        settings = self._runtime.context.settings
        if settings.coordinator is None:
            return ""
        reach = f"--endpoints {settings.coordinator}"
        if settings.coordinator_cluster != DEFAULT_CLUSTER:
            reach += f" --cluster {settings.coordinator_cluster}"
        return reach

    def _group(self) -> GroupRow | None:
        records, seen = self._runtime.ledger.records, self.group
        if records is None or seen is None:
            return None
        return GroupRow(
            cluster=self._runtime.context.settings.coordinator_cluster,
            is_connected=records.is_connected,
            waiting=records.waiting,
            lost=records.dropped + records.refused,
            term=seen.term,
            members=seen.members,
        )


def _why_it_is_tried_again(at: Input) -> str:
    """Return why a partition rests between two attempts."""
    if not at.failed or at.fails_since_ms is None:
        return "a record failed and will be retried after a backoff"
    (_, agent), tried = min(at.failed.items())
    since = datetime.fromtimestamp(at.fails_since_ms / 1000, UTC)
    times = "once" if tried == 1 else f"{tried} times"
    return (
        f"{agent} has been retrying since {since:%H:%M:%S} UTC: its next record has failed {times}"
    )


def _worst_first(row: PartitionRow) -> tuple[bool, int, str, int]:
    """Sort key: partitions that are not running first, then by lag, the longest first."""
    return row.state is PartitionState.RUNNING, -(row.offset_lag or 0), row.topic, row.partition


def diagram_of(runtime: Parts) -> Diagram:
    """Return the topics, agents, tables and sinks of an app, and the flow of records between them.

    Internal topics are left out, except repartition topics that an agent reads now.
    """
    found = topology_of(runtime)
    topology, joined = found.folded(), found.joined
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
    # Sorted by agent, so that a cut diagram shows connected nodes.
    edges = sorted(ways | read_now, key=lambda way: (min(way), way))
    details = _details(topology, runtime.declarations.partition_counts)
    parts = (each for each in details if not each.startswith("topic:"))
    nodes = list(dict.fromkeys(chain(*edges, parts)))
    shown = dict.fromkeys(nodes[:PAGE_NODES_MAX])
    labels = {f"sink:{sink.name}": sink.label for sink in topology.sinks}
    return Diagram(
        len(nodes),
        tuple(_node(each, details.get(each, ""), labels.get(each, "")) for each in shown),
        tuple(Edge(*way) for way in edges if shown.keys() >= {*way}),
    )


def _node(node_id: str, detail: str, label: str) -> Node:
    kind, _, name = node_id.partition(":")
    return Node(node_id, NodeKind(kind), name, detail, label)


def _details(topology: Topology, partition_counts: dict[str, int]) -> dict[str, str]:
    """Return the text below the name of each node, by node id."""
    details = {
        f"agent:{each.name}": f"{each.concurrency} actors" if each.concurrency > 1 else ""
        for each in topology.agents
    }
    for table in topology.tables:
        is_aggregate = table.kind == "WindowedAggregate"
        details[f"table:{table.name}"] = "windowed aggregate" if is_aggregate else table.kind
    for join in topology.joins:
        details[f"join:{join.name}"] = f"{join.how} join by {join.by}"
    for sink in topology.sinks:
        details[f"sink:{sink.name}"] = f"{sink.system}, {sink.delivery.replace('_', '-')}"
    for name, count in partition_counts.items():
        details[f"topic:{name}"] = f"{count} partition{'s' if count > 1 else ''}"
    return details
