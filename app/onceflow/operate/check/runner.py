"""Runs ``onceflow check``: inspects Kafka and this machine, and applies all checks.

The checks run in a fixed order. To test transactions, the command creates a topic
``onceflow-check-...``, commits one record to it, and deletes it again. The report mentions this
topic. Sinks are opened only on request, because opening a sink creates its database tables.

This module also defines the checks for disk space, open files, the HTTP port, sinks, the
coordinator and failing agents. Collecting data and evaluating it are separate functions.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import shutil
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass, field, replace
from enum import Enum
from pathlib import Path
from typing import Any, cast

from onceflow.coordinator.connection_options import options_from_settings
from onceflow.coordinator.transaction_log_client import CoordinatorClient
from onceflow.decisions.deployment.plan import DeploymentPlan
from onceflow.decisions.deployment.rules import Change
from onceflow.decisions.deployment.sink_tables import SinkAlterations, TableMismatchError
from onceflow.engine.adapter.agent import Agent
from onceflow.engine.context.worker_context import wall_ms
from onceflow.engine.runtime.component_wiring import EngineComponents
from onceflow.engine.runtime.runtime import EngineRuntime
from onceflow.engine.runtime.topology_description import (
    SinkNode,
    TopicRole,
    Topology,
    describe_topology,
)
from onceflow.engine.upgrade.table_rebuild_checks import InputBeforeRescaleError
from onceflow.environment import env
from onceflow.errors import OnceflowError, Unreachable
from onceflow.ids import Partition
from onceflow.kafka import cluster_inspection
from onceflow.kafka.admin import KafkaAdmin, describe_group
from onceflow.kafka.blocking_call_thread import BlockingCallThread, CallTimedOut
from onceflow.kafka.broker_features import BrokerFeature
from onceflow.kafka.changelog_reader import read_to_end
from onceflow.kafka.cluster_inspection import ClusterInspectionResult, TopicInspectionResult
from onceflow.kafka.configuration import ClientConfig
from onceflow.limits import CHECKED_DEAD_LETTERS_MAX
from onceflow.localkafka.cluster_config import is_port_free
from onceflow.observe.status_page_data import (
    FailingAgentRow,
    count_agent_failure,
    redact_and_truncate,
)
from onceflow.operate.check import rules
from onceflow.operate.check.broker_features import (
    check_history_retention,
    check_optional_broker_features,
)
from onceflow.operate.check.broker_settings import check_broker_settings, check_poll_interval
from onceflow.operate.check.committed_offsets import check_committed_offsets
from onceflow.operate.check.deployment import PlanRequest, build_deployment_plan, report_plan
from onceflow.operate.check.diagnostics import check_program
from onceflow.operate.check.first_start import predict_first_start
from onceflow.operate.check.key_partitioning import check_input_keys
from onceflow.operate.check.memory_budget import check_memory_budget
from onceflow.operate.check.outbox_history import check_outbox_history
from onceflow.operate.check.partition_growth import check_partition_growth, follows_from_growth
from onceflow.operate.check.patterns import report_patterns
from onceflow.operate.check.rules import (
    AppKafkaState,
    CheckFindingFactory,
    CheckReport,
    Finding,
    FindingLevel,
)
from onceflow.operate.check.schema_compatibility import check_schema_compatibility
from onceflow.operate.check.size_limits import check_size_limits
from onceflow.operate.check.standby_replicas import check_standby_replicas
from onceflow.operate.check.stored_keys import check_stored_keys
from onceflow.operate.check.transaction_probe import check_clock_skew, report_test_transaction
from onceflow.operate.check.worker_count import check_worker_count
from onceflow.operate.dlq.dead_letters import DeadLetter, parse_dead_letters
from onceflow.operate.progress_reporting import pluralize
from onceflow.operate.target_app import CommandTarget
from onceflow.operate.topology_export import list_required_resources
from onceflow.settings import Settings, host_port
from onceflow.sinks import Files, Iceberg
from onceflow.sinks.gid import Scope
from onceflow.sinks.missing_target import MissingTargetError
from onceflow.sinks.outbox import OutboxSink
from onceflow.state.open_file_budget import min_open_file_limit, raise_open_file_limit

_RECENT_MS = 3_600_000


async def check_recent_dead_letters(
    admin: KafkaAdmin, config: ClientConfig, dead_letters: TopicInspectionResult | None
) -> list[Finding]:
    """Return a warning for each agent that dead-lettered records within the last hour."""
    if dead_letters is None:
        return list(report_failing_agents(()))
    report = CheckFindingFactory("agents")
    if dead_letters.is_denied:
        return [report.skipped("not authorized to describe the dead-letter topic")]
    partitions = [Partition(dead_letters.name, n) for n in range(dead_letters.partition_count)]
    try:
        found = await admin.offsets_for_times(dict.fromkeys(partitions, wall_ms() - _RECENT_MS))
        starts = {partition: at for partition, at in found.items() if at is not None}
        ends = await admin.last_stable_offsets(starts) if starts else {}
        records = await asyncio.to_thread(_read_newest_dead_letters, config, starts, ends)
    except OnceflowError as error:
        return [report.skipped(f"the dead-letter topic could not be read: {error}")]
    return list(report_failing_agents(records))


def report_failing_agents(dead_letters: Iterable[DeadLetter]) -> Iterator[Finding]:
    """Yield a warning for each agent or outbox sink that produced these dead letters."""
    rows: dict[str, FailingAgentRow] = {}
    for dead_letter in dead_letters:
        if dead_letter.origin is not None:
            by = dead_letter.agent or dead_letter.sink
            error, at_s = redact_and_truncate(dead_letter.error), dead_letter.timestamp_ms / 1000
            rows[by] = count_agent_failure(rows.get(by), dead_letter.agent, error, at_s)
    for by, row in rows.items():
        yield CheckFindingFactory("agents", by).warning(row.what, row.do[0].upper() + row.do[1:])
    if not rows:
        yield CheckFindingFactory("agents").ok("no agent dead-lettered a record in the last hour")


def _read_newest_dead_letters(
    config: ClientConfig, starts: Mapping[Partition, int], ends: Mapping[Partition, int]
) -> list[DeadLetter]:
    """Read each partition's newest dead letters between two offsets, with blocking I/O."""
    dead_letters: list[DeadLetter] = []
    for partition, start in starts.items():
        end = ends[partition]
        first = max(start, end - CHECKED_DEAD_LETTERS_MAX)
        for runs, progress in read_to_end(config, partition, first):
            dead_letters += [dead_letter for run in runs for dead_letter in parse_dead_letters(run)]
            # Later records belong to open transactions.
            if progress.end - progress.left >= end:
                break
    return dead_letters


_MIB = 1024 * 1024
_FREE_FAILURE_BYTES = 256 * _MIB
_FREE_WARNING_BYTES = 2048 * _MIB


def find_existing_ancestor(directory: Path) -> Path:
    """Return ``directory`` if it exists, or else its nearest existing ancestor."""
    existing_dir = directory.absolute()
    while not existing_dir.exists():
        existing_dir = existing_dir.parent
    return existing_dir


def check_data_directory_disk(directory: Path, free_bytes: int, *, is_writable: bool) -> Finding:
    free = f"{free_bytes / _MIB / 1024:.1f} GiB free"
    report = CheckFindingFactory("disk", str(directory))
    if not is_writable:
        return report.failure(
            "the current user cannot write to this directory",
            "Change the directory's owner, or set datadir.",
        )
    if free_bytes < _FREE_FAILURE_BYTES:
        return report.failure(
            f"{free}: a worker stops when its disk is full", "Free up disk space, or move datadir."
        )
    if free_bytes < _FREE_WARNING_BYTES:
        return report.warning(free, "Monitor the free space: state grows with the number of keys.")
    return report.ok(free)


def check_open_file_limit(limit: int, stores_max: int) -> Finding:
    """Check that the open-file limit suffices for a worker that owns every partition.

    ``stores_max`` is the number of state stores that such a worker has.
    """
    needed = min_open_file_limit(stores_max)
    report = CheckFindingFactory("open-files")
    if limit < needed:
        return report.warning(
            f"the open-file limit is {limit}, but a worker that owns every partition "
            f"({pluralize(stores_max, 'state store')}) may need {needed}",
            f"Raise the limit with ulimit -n {needed}, or with LimitNOFILE= in the systemd unit.",
        )
    return report.ok(f"the limit is {limit}; a worker needs up to {needed}")


def check_http_port(settings: Settings, *, is_free: bool) -> Finding:
    address = settings.http_address
    if address is None:
        return CheckFindingFactory("http").warning(
            "the HTTP server is disabled, so there are no metrics and no health probes",
            "Set http (ONCEFLOW_HTTP) to enable it.",
        )
    where = host_port(address.host, address.port)
    report = CheckFindingFactory("http", where)
    if is_free:
        return report.ok("the port is free")
    if settings.is_explicit("http"):
        return report.warning(
            "the port is in use, by a running worker or another process; a new worker cannot "
            "start on it",
            "Find the process with 'ss -ltnp', or set ONCEFLOW_HTTP to another address.",
        )
    return report.ok("the port is in use; a worker will use the next free port")


async def check_coordinator_health(settings: Settings, timeout_s: float) -> Finding:
    """Check that onceflow's coordinator cluster responds, if a cluster is configured.

    The cluster responds only if a majority of its nodes is running.
    """
    options = options_from_settings(settings, timeout_s)
    if options is None:
        return CheckFindingFactory("coordinator").ok(
            "not configured; if a sink needs a coordinator, the workers run a single node"
        )
    where = settings.coordinator or ""
    report = CheckFindingFactory("coordinator", where)
    try:
        async with CoordinatorClient(options) as client:
            contradictions, total = await client.fetch_alarms()
    except OnceflowError as error:
        return report.failure(
            str(error),
            "Run 'onceflow meta status'. Workers continue without the coordinator, but in-doubt "
            "transactions are not recorded.",
        )
    if total:
        return report.warning(
            f"reachable, but {pluralize(total, 'report')} contradicted a recorded commit or abort "
            "decision; the last came from "
            f"{contradictions[-1].by if contradictions else 'an unknown sender'}",
            "Run 'onceflow txn list -o json' for details.",
        )
    return report.ok("a majority of the nodes is available")


async def _check_sink_opens(
    sink: Any,
    label: str,
    scope: Scope,
    timeout_s: float,
    runtime: EngineRuntime | None = None,
    changes: list[Change] | None = None,
) -> Finding:
    """Check that a sink can be opened. Opening a sink creates its missing database tables.

    With ``runtime``, also compare the target of an outbox sink with its earlier deliveries.
    ``changes`` receives the alterations that the sink's table needs.
    """
    report = CheckFindingFactory("sinks", sink.name)
    if isinstance(sink, Files):
        return report.skipped(
            "only workers open a file sink, because opening it starts rolling its files", ""
        )
    try:
        await _open_sink(sink, scope, timeout_s)
    except CallTimedOut, TimeoutError:
        return report.failure(
            f"no response within {timeout_s:g} s", "Check that the sink's target is available."
        )
    except MissingTargetError as missing:
        found = await check_outbox_history(runtime, sink, has_target=False) if runtime else None
        return found or await asyncio.to_thread(_check_table_creation, missing, label, report)
    except OnceflowError as error:
        if isinstance(error, TableMismatchError) and changes is not None:
            is_outbox = isinstance(sink, OutboxSink)
            changes += SinkAlterations(
                sink.name, label, is_outbox, error.alterations
            ).iter_changes()
        return report.from_error(error)
    finding = report.ok(f"{label}: opened and closed successfully")
    if isinstance(sink, Iceberg):
        finding = await asyncio.to_thread(check_iceberg_table, sink, label)
    await asyncio.to_thread(sink.close)
    found = await check_outbox_history(runtime, sink, has_target=True) if runtime else None
    return found or finding


async def _open_sink(sink: Any, scope: Scope, timeout_s: float) -> None:
    thread = BlockingCallThread(f"onceflow-{sink.name}")
    try:
        await thread.run(sink.open, scope, timeout_s=timeout_s, has_advanced=env.watch_imports())
    finally:
        thread.stop()


def _check_table_creation(
    missing: MissingTargetError, label: str, report: CheckFindingFactory
) -> Finding:
    try:
        missing.check()
    except OnceflowError as error:
        return report.from_error(error)
    return report.warning(
        f"{label}: the table does not exist, so write access was not checked",
        "Start a worker, which creates it.",
    )


def check_iceberg_table(sink: Iceberg, label: str) -> Finding:
    """Check the retention and the last update of an open sink's table, with blocking I/O."""
    report = CheckFindingFactory("sinks", sink.name)
    opened = f"{label}: the catalog responds, and the table is writable"
    try:
        warnings = sink.find_table_warnings()
    except OnceflowError as error:
        return report.warning(
            f"{opened}, but its retention could not be read: {error}", "Run the check again."
        )
    if not warnings:
        return report.ok(opened)
    return report.warning(
        f"{opened}, but {'; '.join(each.problem for each in warnings)}",
        " ".join(each.advice for each in warnings)
        + " See 'onceflow docs sinks-iceberg#table-maintenance'.",
    )


def report_skipped_sinks(sinks: Iterable[SinkNode], why: str) -> Iterator[Finding]:
    for sink in sinks:
        yield CheckFindingFactory("sinks", sink.name).skipped(
            f"{sink.called}: {why}", "Add --sinks to open it."
        )


class OptionalPreflightCheck(Enum):
    """A check of ``onceflow check`` that is optional, because it has side effects."""

    TRANSACTION = "transaction"
    """Commits a test transaction to a temporary topic."""
    SINKS = "sinks"
    """Opens the sinks, which creates their tables if they are missing."""


async def run_preflight_checks(
    target: CommandTarget,
    probes: Collection[OptionalPreflightCheck],
    timeout_s: float,
    request: PlanRequest | None = None,
) -> CheckReport:
    """Check everything that a worker depends on, and return all findings.

    ``probes`` are optional checks with side effects. ``timeout_s`` applies to each request.
    """
    topology = None if target.runtime is None else describe_topology(target.runtime)
    return await _PreflightCheckRunner(
        target, probes, timeout_s, topology, request or PlanRequest()
    ).run()


@dataclass(slots=True)
class _PreflightCheckRunner:
    target: CommandTarget
    attempts: Collection[OptionalPreflightCheck]
    timeout_s: float
    topology: Topology | None
    request: PlanRequest
    plan: DeploymentPlan | None = None
    plan_error: str = "an earlier check failed"
    can_plan: bool = False
    sink_changes: list[Change] = field(default_factory=list[Change])
    findings: list[Finding] = field(default_factory=list[Finding])
    traces: list[str] = field(default_factory=list[str])

    async def run(self) -> CheckReport:
        cluster_id, brokers = None, 1
        with closing(KafkaAdmin(self.target.config, self.timeout_s)) as admin:
            try:
                cluster = await cluster_inspection.examine_cluster(admin)
            except OnceflowError as error:
                self.findings.append(rules.report_kafka_unreachable(error))
                self.findings.append(
                    CheckFindingFactory("brokers").skipped("requires a Kafka connection")
                )
            else:
                cluster_id, brokers = cluster.cluster_id, max(1, len(cluster.brokers))
                await self._check_brokers_and_topics(admin, cluster)
        if self.target.runtime is not None:
            self.findings += await asyncio.to_thread(
                check_schema_compatibility, self.target.runtime
            )
        self.findings += check_memory_budget(self.target.settings, self.target.runtime, brokers)
        await self._check_local_machine(cluster_id)
        if self.topology is not None:
            await self._plan_deployment(self.topology)
            self.findings.append(report_plan(self.plan, self.request, self.plan_error))
        return CheckReport(
            None if self.topology is None else self.topology.app,
            self.target.config.bootstrap_servers,
            cluster_id,
            rules.compute_overall_result(self.findings),
            merge_duplicate_findings(self.findings),
            self.traces,
            self.plan,
        )

    async def _check_brokers_and_topics(
        self, admin: KafkaAdmin, cluster: ClusterInspectionResult
    ) -> None:
        settings, timeout_s = self.target.settings, min(self.timeout_s, 5.0)
        versions = await asyncio.to_thread(
            cluster_inspection.fetch_api_versions, self.target.config, timeout_s
        )
        self.findings += [
            rules.report_reachable_brokers(cluster),
            rules.check_api_versions(versions),
            *rules.check_group_protocol(versions, settings),
            *check_broker_settings(cluster, settings),
            check_poll_interval(settings),
        ]
        try:
            await self._check_transactions(admin, cluster)
            topics, configs = await self._describe_topics(admin, frozenset(rules.INTERNAL_TOPICS))
            self.findings += rules.check_system_topic_replication(
                topics, configs, self.target.config.bootstrap_servers
            )
            facts = (
                None
                if self.topology is None
                else await self._check_app_resources(admin, self.topology, versions)
            )
            runtime = self.target.runtime
            if runtime is not None and facts is not None:
                late, options = runtime.context.topology.late_topics, self.target.config.options
                self.findings += check_size_limits(facts, late, options, cluster.settings or {})
            self.findings += check_optional_broker_features(versions, settings, facts)
            if facts is not None and settings.state_history_ms:
                self.findings.append(
                    await check_history_retention(admin, facts, settings.state_history_ms)
                )
        except OnceflowError as error:
            self.findings.append(CheckFindingFactory("brokers").from_error(error))

    async def _describe_topics(
        self, admin: KafkaAdmin, names: frozenset[str]
    ) -> tuple[Mapping[str, TopicInspectionResult], Mapping[str, Mapping[str, str] | None]]:
        topics = await cluster_inspection.examine_topics(admin, names)
        seen = [name for name, facts in topics.items() if not facts.is_denied]
        found = await asyncio.gather(
            *(cluster_inspection.examine_topic_configs(admin, name) for name in seen)
        )
        return topics, dict(zip(seen, found, strict=True))

    async def _check_app_resources(
        self, admin: KafkaAdmin, topology: Topology, versions: Mapping[int, int]
    ) -> AppKafkaState:
        resources = list_required_resources(topology, self.target.settings)
        names = frozenset(each.name for each in resources.topics)
        topics, configs = await self._describe_topics(admin, names)
        # Topics without a declared partition count keep their existing count.
        runtime = cast("EngineComponents", self.target.runtime)
        runtime.topic_creator.partition_counts.update(
            {name: each.partition_count for name, each in topics.items() if not each.is_denied}
        )
        has_backup = runtime.offset_backup.topic in configs
        growth = await check_partition_growth(runtime, self.timeout_s) if has_backup else []
        topology = describe_topology(runtime)
        # A worker replaces these topics of a rejected start, so they count as missing.
        unused = {
            e.name: e.partitions for e in topology.topics if e.name in runtime.topic_creator.unused
        }
        topics = {n: e for n, e in topics.items() if unused.get(n) in (None, e.partition_count)}
        may_make_topics = bool(self.target.app.conf.topic_allow_declare)
        missing = names - topics.keys() if may_make_topics else frozenset[str]()
        has_groups = not BrokerFeature.DESCRIBE_GROUPS.is_missing(versions)
        facts = AppKafkaState(
            topology,
            resources,
            may_make_topics,
            topics,
            configs,
            await describe_group(admin, topology.app) if has_groups else None,
            self.target.config.bootstrap_servers,
            await cluster_inspection.find_uncreatable_topics(admin, missing),
            frozenset(runtime.topic_registry.time_extractors),
        )
        self.findings += rules.check_app_kafka_resources(facts)
        self.findings += report_patterns(topology)
        self.findings += await check_committed_offsets(self.target.config, topology, self.timeout_s)
        running = len(facts.group.members) if facts.group else 0
        self.findings += check_worker_count(runtime, topology, running)
        if self.target.settings.standby_replicas:
            self.findings.append(check_standby_replicas(self.target.settings, facts))
        if topology.tables or topology.joins:
            read = [each.name for each in topology.topics if each.roles[0] is TopicRole.SOURCE]
            sources = [topics[name] for name in read if name in topics]
            self.findings += await check_input_keys(runtime, admin, sources)
            self.findings += await check_stored_keys(runtime, admin, topics)
        dead_letters = topics.get(runtime.context.dead_letter_topic)
        self.findings += await check_recent_dead_letters(admin, self.target.config, dead_letters)
        first_start = await predict_first_start(runtime, facts, self.timeout_s)
        self.findings += first_start
        self.findings += await check_program(runtime, self.timeout_s)
        if any(each.level is not FindingLevel.SKIPPED for each in growth):
            is_stopped = growth[0].level is FindingLevel.FAILURE
            others = [e for e in self.findings if not (is_stopped and follows_from_growth(e))]
            self.findings = others + growth
            self.plan_error = "the partition count of an input has changed"
            return facts
        self.findings += growth
        if any(each.level is FindingLevel.FAILURE for each in first_start):
            self.plan_error = "the stored data needs an upgrade step first"
            return facts
        self.can_plan = True
        return facts

    async def _plan_deployment(self, topology: Topology) -> None:
        if not self.can_plan:
            return
        runtime = cast("EngineComponents", self.target.runtime)
        is_unknown = topology.sinks and OptionalPreflightCheck.SINKS not in self.attempts
        request = replace(self.request, sink_changes=None if is_unknown else self.sink_changes)
        try:
            self.plan = await build_deployment_plan(runtime, request, self.timeout_s)
        except InputBeforeRescaleError as error:
            self.findings.append(CheckFindingFactory("co-partitioning").from_error(error))
        except OnceflowError as error:
            self.plan_error = str(error)

    # -- test transaction --

    async def _check_transactions(
        self, admin: KafkaAdmin, cluster: ClusterInspectionResult
    ) -> None:
        if OptionalPreflightCheck.TRANSACTION not in self.attempts:
            self.findings += [
                CheckFindingFactory("transactions").skipped("not tested (--no-probe)"),
                CheckFindingFactory("clock").skipped("not compared (--no-probe)"),
            ]
            return
        name = cluster_inspection.PROBE_PREFIX + secrets.token_hex(4)
        prefix = "onceflow" if self.topology is None else self.topology.app
        topic, has_broker_time = await self._create_probe_topic(admin, cluster, name)
        try:
            outcome = await asyncio.to_thread(
                cluster_inspection.probe_transaction,
                self.target.config,
                f"{prefix}.{name}",
                self.target.settings.transaction_timeout_ms,
                topic,
                self.timeout_s,
            )
        finally:
            if topic is not None:
                await self._delete_probe_topic(admin, topic)
        self.traces.append(
            f"transactional id {prefix}.{name}: expires after transactional.id.expiration.ms"
        )
        self.findings += report_test_transaction(outcome, f"{prefix}.")
        # A timestamp set by the producer says nothing about the broker's clock.
        compared = outcome if has_broker_time else replace(outcome, skew_s=None)
        self.findings.append(check_clock_skew(compared))

    async def _create_probe_topic(
        self, admin: KafkaAdmin, cluster: ClusterInspectionResult, name: str
    ) -> tuple[str | None, bool]:
        """Create a temporary topic for testing a transaction. Add a warning if that fails.

        Returns:
            The topic's name (None if it was not created), and whether it uses ``LogAppendTime``.
        """
        may_delete = (cluster.settings or {}).get("delete.topic.enable") != "false"
        why = (
            None
            if may_delete
            else "delete.topic.enable is false, so the topic could not be deleted again"
        )
        # Some brokers do not allow LogAppendTime.
        for config in ({"message.timestamp.type": "LogAppendTime"}, {}) if why is None else ():
            topic_config = {**config, "retention.ms": "3600000"}
            try:
                await admin.create_topic(name, 1, config=topic_config)
            except Unreachable:
                raise
            except OnceflowError as error:
                why = str(error)
            else:
                return name, bool(config)
        self.findings.append(
            CheckFindingFactory("probe").warning(
                "the test topic was not created, so only the start of a transaction was tested: "
                f"{why}",
                "This is expected if only administrators may create topics.",
            )
        )
        return None, False

    async def _delete_probe_topic(self, admin: KafkaAdmin, name: str) -> None:
        try:
            await admin.delete_topics([name])
        except OnceflowError as error:
            self.traces.append(
                f"topic {name}: created, but NOT deleted ({error}); delete it manually"
            )
            return
        self.traces.append(f"topic {name}: created and deleted")
        self.findings.append(
            CheckFindingFactory("probe").ok(
                "a test topic was created, written to in a transaction, and deleted"
            )
        )

    # -- this machine --

    async def _check_local_machine(self, cluster_id: str | None) -> None:
        settings, runtime = self.target.settings, self.target.runtime
        existing_dir = find_existing_ancestor(
            Path() if runtime is None else Path(runtime.app.conf.datadir)
        )
        is_writable = os.access(existing_dir, os.W_OK | os.X_OK)
        free_bytes = shutil.disk_usage(existing_dir).free
        self.findings.append(
            check_data_directory_disk(existing_dir, free_bytes, is_writable=is_writable)
        )
        if self.topology is not None:
            stores = sum({table.partitions for table in self.topology.tables})
            self.findings.append(check_open_file_limit(raise_open_file_limit(), stores))
        address = settings.http_address
        may_listen = address is not None and is_port_free(address.port, address.host)
        self.findings.append(check_http_port(settings, is_free=may_listen))
        self.findings.append(await check_coordinator_health(settings, self.timeout_s))
        sinks = () if self.topology is None else self.topology.sinks
        if OptionalPreflightCheck.SINKS not in self.attempts:
            why = "not opened, because opening it may create tables or files"
            self.findings += report_skipped_sinks(sinks, why)
        elif cluster_id is None or self.topology is None:
            self.findings += report_skipped_sinks(sinks, "requires a Kafka connection")
        else:
            scope = Scope.of(cluster_id, self.topology.app)
            label = {sink.name: sink.called for sink in sinks}
            for sink in self._list_sinks():
                runtime = self.target.runtime if isinstance(sink, OutboxSink) else None
                opened = await _check_sink_opens(
                    sink, label[sink.name], scope, self.timeout_s, runtime, self.sink_changes
                )
                self.findings.append(opened)

    def _list_sinks(self) -> Collection[Any]:
        """Return the application's two-phase and outbox sinks, without duplicates."""
        agents = cast("dict[str, Any]", self.target.app.agents).values()
        ours = [agent for agent in agents if isinstance(agent, Agent)]
        sinks = [sink for agent in ours for sink in (*agent.participants, *agent.outbox_sinks)]
        return {id(sink): sink for sink in sinks}.values()


def merge_duplicate_findings(findings: Iterable[Finding]) -> list[Finding]:
    """Merge check results that differ only in their subject, such as a topic. Keep the order."""
    subjects: dict[Finding, list[str]] = {}
    for each in findings:
        subjects.setdefault(replace(each, subject=""), []).append(each.subject)
    return [replace(e, subject=", ".join(dict.fromkeys(on))) for e, on in subjects.items()]
