"""Runs ``onceflow check``: collects facts and passes them to the checks, in a fixed order.

Nothing stays in Kafka. The probe creates a topic ``onceflow-check-...``, commits one record to it
in a transaction, and deletes the topic; the report says so. Sinks are opened only on request,
because this creates their tables.

The checks of this machine and its connections (disk, open files, HTTP port, sinks, the register)
and those of failing agents stand here. Functions that collect a fact and functions that make a
finding of it are separate.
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

from onceflow.coordinator.client import CoordinatorClient
from onceflow.coordinator.connection_options import client_options
from onceflow.engine.adapter.agent import Agent
from onceflow.engine.clients.context import wall_ms
from onceflow.engine.runtime.topology_description import SinkNode, TopicRole, Topology, topology_of
from onceflow.engine.runtime.wiring import Parts
from onceflow.errors import OnceflowError, Unreachable
from onceflow.ids import Partition
from onceflow.kafka import broker_probe
from onceflow.kafka.admin import Admin, describe_group
from onceflow.kafka.broker_probe import ClusterFacts, TopicFacts
from onceflow.kafka.changelog_reader import read_to_end
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.features import Feature
from onceflow.limits import CHECKED_LETTERS_MAX
from onceflow.localkafka.cluster_config import is_free
from onceflow.observe.status_snapshot import FailingAgentRow, shortened, with_one_more
from onceflow.operate.check import rules
from onceflow.operate.check.broker_features import check_features, look_at_history
from onceflow.operate.check.key_placement import look_at_keys
from onceflow.operate.check.rules import About, AppFacts, CheckReport, Finding
from onceflow.operate.check.schemas import check_schemas
from onceflow.operate.dlq.dead_letters import Letter, letters_of
from onceflow.operate.progress import counted
from onceflow.operate.target import Target
from onceflow.operate.topology import resources_of
from onceflow.settings import Settings, host_port
from onceflow.sinks import Files
from onceflow.sinks.gid import Scope
from onceflow.state.open_file_budget import files_needed, raise_limit

_RECENT_MS = 3_600_000


async def look_at_agents(
    admin: Admin, config: ClientConfig, dead_letters: TopicFacts | None
) -> list[Finding]:
    """Return a warning for each agent that gave up records within the last hour."""
    if dead_letters is None:
        return list(check_agents(()))
    about = About("agents")
    if dead_letters.is_denied:
        return [about.skipped("not authorized to describe the dead-letter topic")]
    every = [Partition(dead_letters.name, n) for n in range(dead_letters.partition_count)]
    try:
        found = await admin.offsets_for_times(dict.fromkeys(every, wall_ms() - _RECENT_MS))
        starts = {partition: at for partition, at in found.items() if at is not None}
        ends = await admin.last_stable_offsets(starts) if starts else {}
        letters = await asyncio.to_thread(_read, config, starts, ends)
    except OnceflowError as error:
        return [about.skipped(f"the dead-letter topic could not be read: {error}")]
    return list(check_agents(letters))


def check_agents(letters: Iterable[Letter]) -> Iterator[Finding]:
    """Return a warning for each agent, and each outbox sink, that these letters are from."""
    rows: dict[str, FailingAgentRow] = {}
    for letter in letters:
        if letter.origin is not None:
            by = letter.agent or letter.sink
            error, at_s = shortened(letter.error), letter.timestamp_ms / 1000
            rows[by] = with_one_more(rows.get(by), letter.agent, error, at_s)
    for by, row in rows.items():
        yield About("agents", by).warning(row.what, row.do[0].upper() + row.do[1:])
    if not rows:
        yield About("agents").ok("no agent dead-lettered a record in the last hour")


def _read(
    config: ClientConfig, starts: Mapping[Partition, int], ends: Mapping[Partition, int]
) -> list[Letter]:
    """Return the letters from ``starts`` to ``ends``, of each partition the newest. Blocks.

    Letters behind ``ends`` belong to open transactions.
    """
    letters: list[Letter] = []
    for partition, start in starts.items():
        end = ends[partition]
        first = max(start, end - CHECKED_LETTERS_MAX)
        for runs, progress in read_to_end(config, partition, first):
            letters += [letter for run in runs for letter in letters_of(run)]
            if progress.end - progress.left >= end:
                break
    return letters


_MIB = 1024 * 1024
_FREE_FAILURE_BYTES = 256 * _MIB
_FREE_WARNING_BYTES = 2048 * _MIB


def existing(directory: Path) -> Path:
    """Return a directory, or its nearest parent if it does not exist yet."""
    place = directory.absolute()
    while not place.exists():
        place = place.parent
    return place


def check_disk(directory: Path, free_bytes: int, *, is_writable: bool) -> Finding:
    free = f"{free_bytes / _MIB / 1024:.1f} GiB free"
    about = About("disk", str(directory))
    if not is_writable:
        return about.failure(
            "the current user cannot write to this directory",
            "Change the directory's owner, or set datadir.",
        )
    if free_bytes < _FREE_FAILURE_BYTES:
        return about.failure(
            f"{free}: a worker stops when its disk is full", "Free up disk space, or move datadir."
        )
    if free_bytes < _FREE_WARNING_BYTES:
        return about.warning(free, "Monitor the free space: state grows with the number of keys.")
    return about.ok(free)


def check_open_files(limit: int, stores_max: int) -> Finding:
    """Check the limit of open files for a worker that owns every partition."""
    needed = files_needed(stores_max)
    about = About("open-files")
    if limit < needed:
        return about.warning(
            f"the open-file limit is {limit}, but a worker that owns every partition "
            f"({counted(stores_max, 'state store')}) may need {needed}",
            f"Raise the limit with ulimit -n {needed}, or with LimitNOFILE= in the systemd unit.",
        )
    return about.ok(f"the limit is {limit}; a worker needs up to {needed}")


def check_http(settings: Settings, *, is_free: bool) -> Finding:
    address = settings.http_address
    if address is None:
        return About("http").warning(
            "the HTTP server is disabled, so there are no metrics and no health probes",
            "Set http (ONCEFLOW_HTTP) to enable it.",
        )
    where = host_port(address.host, address.port)
    about = About("http", where)
    if is_free:
        return about.ok("the port is free")
    if settings.is_explicit("http"):
        return about.warning(
            "the port is in use, by a running worker or another process; a new worker cannot "
            "start on it",
            "Find the process with 'ss -ltnp', or set ONCEFLOW_HTTP to another address.",
        )
    return about.ok("the port is in use; a worker will use the next free port")


async def check_group(settings: Settings, timeout_s: float) -> Finding:
    """Check the group with the transaction register. It answers only if a majority runs."""
    options = client_options(settings, timeout_s)
    if options is None:
        return About("coordinator").ok(
            "not configured; if a sink needs a coordinator, 'onceflow worker' runs a single node"
        )
    where = settings.coordinator or ""
    about = About("coordinator", where)
    try:
        async with CoordinatorClient(options) as client:
            alarms, total = await client.alarms()
    except OnceflowError as error:
        return about.failure(
            str(error),
            "Run 'onceflow meta status'. Workers continue without the coordinator, but in-doubt "
            "transactions are not recorded.",
        )
    if total:
        return about.warning(
            f"reachable, but {counted(total, 'report')} contradicted a recorded commit or abort "
            f"decision; the last came from {alarms[-1].by if alarms else 'an unknown sender'}",
            "Run 'onceflow txn list -o json' for details.",
        )
    return about.ok("a majority of the nodes is available")


async def _open_sink(sink: Any, called: str, scope: Scope, timeout_s: float) -> Finding:
    """Open a sink as a worker does when it starts. This creates its tables if they are missing."""
    about = About("sinks", sink.name)
    if isinstance(sink, Files):
        return about.skipped(
            "only workers open a file sink, because opening it starts rolling its files", ""
        )
    try:
        async with asyncio.timeout(timeout_s):
            await asyncio.to_thread(sink.open, scope)
    except TimeoutError:
        return about.failure(
            f"no response within {timeout_s:g} s", "Check that the sink's database is running."
        )
    except OnceflowError as error:
        return about.of_error(error)
    await asyncio.to_thread(sink.close)
    return about.ok(f"{called}: opened and closed successfully")


def skip_sinks(sinks: Iterable[SinkNode], why: str) -> Iterator[Finding]:
    for sink in sinks:
        yield About("sinks", sink.name).skipped(f"{sink.called}: {why}", "Add --sinks to open it.")


class Attempt(Enum):
    """What a check may try for real, which leaves traces."""

    TRANSACTION = "transaction"
    """A topic is made for it, and deleted."""
    SINKS = "sinks"
    """Opening them makes their tables if they are missing."""


async def run_checks(
    target: Target, attempts: Collection[Attempt], timeout_s: float
) -> CheckReport:
    """Check everything that a worker depends on, and return all findings.

    ``timeout_s`` is the longest wait for each answer.
    """
    topology = None if target.runtime is None else topology_of(target.runtime)
    return await _Checking(target, attempts, timeout_s, topology).run()


@dataclass(slots=True)
class _Checking:
    target: Target
    attempts: Collection[Attempt]
    timeout_s: float
    topology: Topology | None
    findings: list[Finding] = field(default_factory=list[Finding])
    traces: list[str] = field(default_factory=list[str])

    async def run(self) -> CheckReport:
        cluster_id = None
        with closing(Admin(self.target.config, self.timeout_s)) as admin:
            try:
                cluster = await broker_probe.examine_cluster(admin)
            except OnceflowError as error:
                self.findings.append(rules.check_unreachable(error))
                self.findings.append(About("brokers").skipped("requires a Kafka connection"))
            else:
                cluster_id = cluster.cluster_id
                await self._kafka(admin, cluster)
        if self.target.runtime is not None:
            self.findings += await asyncio.to_thread(check_schemas, self.target.runtime)
        await self._local(cluster_id)
        return CheckReport(
            None if self.topology is None else self.topology.app,
            self.target.config.bootstrap_servers,
            cluster_id,
            rules.outcome_of(self.findings),
            merged(self.findings),
            self.traces,
        )

    async def _kafka(self, admin: Admin, cluster: ClusterFacts) -> None:
        settings, bound_s = self.target.settings, min(self.timeout_s, 5.0)
        versions = await asyncio.to_thread(
            broker_probe.supported_requests, self.target.config, bound_s
        )
        self.findings += [
            rules.check_brokers(cluster),
            rules.check_versions(versions),
            *rules.check_protocol(versions, settings),
            *rules.check_settings(cluster, settings),
            rules.check_poll_interval(settings),
        ]
        try:
            await self._transactions(admin, cluster)
            topics, configs = await self._topics(admin, frozenset(rules.INTERNAL_TOPICS))
            self.findings += rules.check_internal(topics, configs)
            facts = (
                None if self.topology is None else await self._app(admin, self.topology, versions)
            )
            self.findings += check_features(versions, settings, facts)
            if facts is not None and settings.keep_past_ms:
                self.findings.append(await look_at_history(admin, facts, settings.keep_past_ms))
        except OnceflowError as error:
            self.findings.append(About("brokers").of_error(error))

    async def _topics(
        self, admin: Admin, names: frozenset[str]
    ) -> tuple[Mapping[str, TopicFacts], Mapping[str, Mapping[str, str] | None]]:
        topics = await broker_probe.examine_topics(admin, names)
        seen = [name for name, facts in topics.items() if not facts.is_denied]
        found = await asyncio.gather(*(broker_probe.examine_settings(admin, name) for name in seen))
        return topics, dict(zip(seen, found, strict=True))

    async def _app(self, admin: Admin, topology: Topology, versions: Mapping[int, int]) -> AppFacts:
        resources = resources_of(topology, self.target.settings)
        names = frozenset(each.name for each in resources.topics)
        topics, configs = await self._topics(admin, names)
        # Where the app names no partition counts, topics keep those that they have.
        runtime = cast("Parts", self.target.runtime)
        runtime.declarations.partition_counts.update(
            {name: each.partition_count for name, each in topics.items() if not each.is_denied}
        )
        topology = topology_of(runtime)
        may_make_topics = bool(self.target.app.conf.topic_allow_declare)
        missing = names - topics.keys() if may_make_topics else frozenset[str]()
        has_groups = not Feature.DESCRIBE_GROUPS.is_missing(versions)
        facts = AppFacts(
            topology,
            resources,
            may_make_topics,
            topics,
            configs,
            await describe_group(admin, topology.app) if has_groups else None,
            await broker_probe.examine_creation(admin, missing),
            frozenset(runtime.topic_registry.times),
        )
        self.findings += rules.check_app(facts)
        if topology.tables or topology.joins:
            read = [each.name for each in topology.topics if each.roles[0] is TopicRole.SOURCE]
            sources = [topics[name] for name in read if name in topics]
            self.findings += await look_at_keys(admin, self.target.config, sources)
        dead_letters = topics.get(runtime.context.dead_letter_topic)
        self.findings += await look_at_agents(admin, self.target.config, dead_letters)
        return facts

    # -- a transaction, tried --

    async def _transactions(self, admin: Admin, cluster: ClusterFacts) -> None:
        if Attempt.TRANSACTION not in self.attempts:
            self.findings += [
                About("transactions").skipped("not tested (--no-probe)"),
                About("clock").skipped("not compared (--no-probe)"),
            ]
            return
        name = broker_probe.PROBE_PREFIX + secrets.token_hex(4)
        prefix = "onceflow" if self.topology is None else self.topology.app
        topic, is_stamped = await self._make_topic(admin, cluster, name)
        try:
            outcome = await asyncio.to_thread(
                broker_probe.probe_transaction,
                self.target.config,
                f"{prefix}.{name}",
                self.target.settings.transaction_timeout_ms,
                topic,
                self.timeout_s,
            )
        finally:
            if topic is not None:
                await self._remove_topic(admin, topic)
        self.traces.append(
            f"transactional id {prefix}.{name}: expires after transactional.id.expiration.ms"
        )
        self.findings += rules.check_probe(outcome, f"{prefix}.")
        # A time that we wrote ourselves says nothing of the broker's clock.
        compared = outcome if is_stamped else replace(outcome, skew_s=None)
        self.findings.append(rules.check_clock(compared))

    async def _make_topic(
        self, admin: Admin, cluster: ClusterFacts, name: str
    ) -> tuple[str | None, bool]:
        """Create the topic of the probe. Return None if this is forbidden or cannot be undone.

        Returns:
            The name, and whether the broker sets the timestamps. Some brokers refuse to do so.
        """
        may_delete = (cluster.settings or {}).get("delete.topic.enable") != "false"
        why = (
            None
            if may_delete
            else "delete.topic.enable is false, so the topic could not be deleted again"
        )
        for config in ({"message.timestamp.type": "LogAppendTime"}, {}) if why is None else ():
            kept = {**config, "retention.ms": "3600000"}
            try:
                await admin.create_topic(name, 1, config=kept)
            except Unreachable:
                raise
            except OnceflowError as error:
                why = str(error)
            else:
                return name, bool(config)
        self.findings.append(
            About("probe").warning(
                "the test topic was not created, so only the start of a transaction was tested: "
                f"{why}",
                "This is expected if only administrators may create topics.",
            )
        )
        return None, False

    async def _remove_topic(self, admin: Admin, name: str) -> None:
        try:
            await admin.delete_topics([name])
        except OnceflowError as error:
            self.traces.append(
                f"topic {name}: created, but NOT deleted ({error}); delete it manually"
            )
            return
        self.traces.append(f"topic {name}: created and deleted")
        self.findings.append(
            About("probe").ok("a test topic was created, written to in a transaction, and deleted")
        )

    # -- this machine --

    async def _local(self, cluster_id: str | None) -> None:
        settings, runtime = self.target.settings, self.target.runtime
        place = existing(Path() if runtime is None else Path(runtime.app.conf.datadir))
        is_writable = os.access(place, os.W_OK | os.X_OK)
        free_bytes = shutil.disk_usage(place).free
        self.findings.append(check_disk(place, free_bytes, is_writable=is_writable))
        if self.topology is not None:
            stores = sum({table.partitions for table in self.topology.tables})
            self.findings.append(check_open_files(raise_limit(), stores))
        address = settings.http_address
        may_listen = address is not None and is_free(address.port, address.host)
        self.findings.append(check_http(settings, is_free=may_listen))
        self.findings.append(await check_group(settings, self.timeout_s))
        sinks = () if self.topology is None else self.topology.sinks
        if Attempt.SINKS not in self.attempts:
            why = "not opened, because opening it creates any missing tables"
            self.findings += skip_sinks(sinks, why)
        elif cluster_id is None or self.topology is None:
            self.findings += skip_sinks(sinks, "requires a Kafka connection")
        else:
            scope = Scope.of(cluster_id, self.topology.app)
            called = {sink.name: sink.called for sink in sinks}
            for sink in self._sinks():
                opened = await _open_sink(sink, called[sink.name], scope, self.timeout_s)
                self.findings.append(opened)

    def _sinks(self) -> Collection[Any]:
        """Return the sinks of onceflow. Each appears once."""
        agents = cast("dict[str, Any]", self.target.app.agents).values()
        ours = [agent for agent in agents if isinstance(agent, Agent)]
        sinks = [sink for agent in ours for sink in (*agent.participants, *agent.outbox_sinks)]
        return {id(sink): sink for sink in sinks}.values()


def merged(findings: Iterable[Finding]) -> list[Finding]:
    """Merge equal findings about several subjects, at the place of the first."""
    subjects: dict[Finding, list[str]] = {}
    for each in findings:
        subjects.setdefault(replace(each, subject=""), []).append(each.subject)
    return [replace(e, subject=", ".join(dict.fromkeys(on))) for e, on in subjects.items()]
