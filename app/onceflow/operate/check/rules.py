"""The rules that ``onceflow check`` applies to brokers and applications.

Each rule returns findings. A finding is either OK or has one of these levels:

- *Failure*: a worker would not start, would stop, or could lose or duplicate records.
- *Warning*: the setup works now, but will fail under a condition that the finding describes.
- *Skipped*: the check did not run. The finding says why.

Every warning and failure says what to do. The rules are pure functions of previously collected
data.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import NamedTuple

from onceflow.decisions.deployment.plan import DeploymentPlan
from onceflow.engine.clients.standby_topic import standby_topic_name
from onceflow.engine.clients.topic_correction import COMPACT_ONLY, plan_changelog_correction
from onceflow.engine.clients.topic_creation import (
    COMPACTION_LAG_CONFIG,
    RETAIN_FOREVER,
    add_compaction_lag,
    can_retention_delete_live_keys,
    format_alter_command,
    format_create_command,
)
from onceflow.engine.context.worker_context import late_topic_name
from onceflow.engine.runtime.topology_description import (
    RETAINED_ROLES,
    TableNode,
    TopicNode,
    TopicRole,
    Topology,
)
from onceflow.engine.stores.topic_materialization import materializer_agent_name
from onceflow.errors import ConfigError, Unreachable
from onceflow.kafka.admin import ConsumerGroupInfo
from onceflow.kafka.blocking_admin_requests import CONSUMER_OFFSETS_TOPIC
from onceflow.kafka.broker_features import BrokerFeature
from onceflow.kafka.cluster_inspection import (
    ClusterInspectionResult,
    TopicInspectionResult,
)
from onceflow.kafka.group_membership import TOO_OLD, TOO_OLD_ACTION, supports_consumer_protocol
from onceflow.kafka.replication import REPLICATION_REMEDY, build_in_sync_config
from onceflow.observe.redaction import redact_text
from onceflow.operate.progress_reporting import pluralize
from onceflow.operate.topology_export import AclNeededBy, AclResourceType, KafkaResources
from onceflow.settings import GroupProtocol, Settings


class FindingLevel(StrEnum):
    """The severity of a finding. The members are in order of increasing severity."""

    OK = "ok"
    SKIPPED = "skipped"
    WARNING = "warning"
    FAILURE = "failure"


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one check, with the suggested action if there is a problem."""

    check: str
    subject: str
    level: FindingLevel
    message: str
    action: str = ""


class CheckFindingFactory(NamedTuple):
    """Creates the findings of one check, optionally for one subject such as a topic."""

    check: str
    subject: str = ""

    def ok(self, message: str) -> Finding:
        """Return a finding that needs no action."""
        return Finding(*self, FindingLevel.OK, message)

    def warning(self, message: str, action: str) -> Finding:
        """Return a finding about something that works now, but may fail later."""
        return Finding(*self, FindingLevel.WARNING, message, action)

    def failure(self, message: str, action: str) -> Finding:
        """Return a finding about something that does not work."""
        return Finding(*self, FindingLevel.FAILURE, message, action)

    def skipped(self, message: str, action: str = "") -> Finding:
        """Return a finding about something that was not checked."""
        return Finding(*self, FindingLevel.SKIPPED, message, action)

    def from_error(self, error: Exception) -> Finding:
        """Convert an error to a failure finding. The error message explains the fix."""
        is_ours = isinstance(error, ConfigError)
        action = (
            "Fix the configuration as the message describes."
            if is_ours
            else "Fix the cause, then run the check again."
        )
        return self.failure(redact_text(str(error)), action)


class OverallCheckResult(StrEnum):
    """Overall result of all findings."""

    OK = "ok"
    WARNING = "warning"
    FAILURE = "failure"
    UNREACHABLE = "unreachable"


@dataclass(frozen=True, slots=True)
class CheckReport:
    """The result of ``onceflow check``. Its fields are the JSON output, a public interface.

    Attributes:
        app: the application's id; None if the command named no application.
        cluster_id: the Kafka cluster's id; None if Kafka did not respond.
        traces: one line for each temporary Kafka resource that the check created, such as its test
            topic. The line says whether the resource was deleted.
        plan: how to deploy the code; None without an application, or if Kafka could not be read.
    """

    app: str | None
    broker: str
    cluster_id: str | None
    outcome: OverallCheckResult
    findings: Sequence[Finding]
    traces: Sequence[str]
    plan: DeploymentPlan | None = None

    @property
    def exit_code(self) -> int:
        codes = {
            OverallCheckResult.FAILURE: 1,
            OverallCheckResult.UNREACHABLE: Unreachable.exit_code,
        }
        return codes.get(self.outcome, 0)


def compute_overall_result(findings: Iterable[Finding]) -> OverallCheckResult:
    """Return the worst level of all findings, or ``UNREACHABLE`` if Kafka did not answer."""
    failed = {each.check for each in findings if each.level is FindingLevel.FAILURE}
    if failed:
        return OverallCheckResult.UNREACHABLE if "kafka" in failed else OverallCheckResult.FAILURE
    has_warning = any(each.level is FindingLevel.WARNING for each in findings)
    return OverallCheckResult.WARNING if has_warning else OverallCheckResult.OK


_TXN_OFFSET_COMMIT, _OFFSET_FETCH, _END_TXN, _GROUP_HEARTBEAT = 28, 9, 26, 68
"""The API keys of TxnOffsetCommit, OffsetFetch, EndTxn and ConsumerGroupHeartbeat."""

_MIN_API_VERSIONS = {_TXN_OFFSET_COMMIT: 3, _OFFSET_FETCH: 7}
"""The minimum API version that the brokers must support, by request type."""

_DAY_MS = 86_400_000

INTERNAL_TOPICS = ("__transaction_state", CONSUMER_OFFSETS_TOPIC)
"""Kafka's internal topics for transaction state and committed offsets."""


def check_api_versions(versions: Mapping[int, int]) -> Finding:
    """Check that the brokers support the API versions of Kafka 2.5 or later."""
    report = CheckFindingFactory("version")
    if not versions:
        return report.skipped("the client library did not report the brokers' API versions")
    # Exactly-once processing needs fencing by consumer group metadata, and stable offset fetches.
    if any(versions.get(request, 0) < minimum for request, minimum in _MIN_API_VERSIONS.items()):
        return report.failure(
            "the brokers are older than Kafka 2.5: they lack stable offsets, which "
            "exactly-once processing requires",
            "Upgrade the brokers.",
        )
    if BrokerFeature.TOPIC_IDS.is_missing(versions):
        return report.ok("the requests of Kafka 2.5 or later, before 2.8")
    if versions.get(_END_TXN, 0) >= 5 and _GROUP_HEARTBEAT in versions:  # noqa: PLR2004
        return report.ok("Kafka 4.0 or later")
    return report.ok("Kafka 2.8 or later, before 4.0")


def check_group_protocol(versions: Mapping[int, int], settings: Settings) -> Iterator[Finding]:
    """Check that the brokers support the configured consumer group protocol."""
    if settings.group_protocol is GroupProtocol.CONSUMER and not supports_consumer_protocol(
        versions
    ):
        yield CheckFindingFactory("group-protocol").failure(TOO_OLD, TOO_OLD_ACTION)


def report_reachable_brokers(cluster: ClusterInspectionResult) -> Finding:
    brokers = ", ".join(f"{each.broker_id} at {each.address}" for each in cluster.brokers)
    return CheckFindingFactory("kafka").ok(
        f"cluster {cluster.cluster_id or 'without an id'}, brokers {brokers}"
    )


def check_system_topic_replication(
    topics: Mapping[str, TopicInspectionResult],
    configs: Mapping[str, Mapping[str, str] | None],
    brokers: str,
) -> Iterator[Finding]:
    """Check the replication of Kafka's internal topics for transactions and offsets."""
    for name in INTERNAL_TOPICS:
        topic, report = topics.get(name), CheckFindingFactory("replication", name)
        if topic is None:
            yield report.skipped("the topic does not exist yet; Kafka creates it on first use")
        elif topic.is_denied:
            yield report.skipped("not authorized to describe the topic")
        else:
            yield check_replication(topic, configs.get(name), brokers)


def check_replication(
    topic: TopicInspectionResult, config: Mapping[str, str] | None, brokers: str
) -> Finding:
    """Check that a topic is available, and would survive the loss of a broker."""
    name, replicas = topic.name, topic.replicas_min
    report = CheckFindingFactory("replication", name)
    if topic.leaderless:
        return report.failure(
            f"no leader for {_format_partitions(topic.leaderless)}: reads and writes fail there",
            "Restart the brokers that host the replicas.",
        )
    copies = pluralize(replicas, "replica")
    in_sync = int((config or {}).get("min.insync.replicas", 1))
    if in_sync > replicas:
        return report.failure(
            f"min.insync.replicas is {in_sync} with only {copies}: every write is rejected",
            "Lower min.insync.replicas, or add replicas.",
        )
    if (config or {}).get("unclean.leader.election.enable") == "true":
        return report.warning(
            "unclean.leader.election.enable is true: after a failure, an out-of-sync replica can "
            "become the leader, and acknowledged records are lost",
            "Set unclean.leader.election.enable=false.",
        )
    if topic.under_replicated:
        return report.warning(
            f"under-replicated {_format_partitions(topic.under_replicated)}",
            "Check that all brokers are running and keeping up with replication.",
        )
    if replicas < 2 or in_sync < 2:  # noqa: PLR2004 - one copy is none
        wanted = build_in_sync_config(replicas, config)
        return report.warning(
            f"{copies}, min.insync.replicas {in_sync}: a disk failure on one broker can lose "
            "acknowledged records, and a restart can leave a transaction hanging",
            format_alter_command(brokers, name, wanted)
            if wanted
            else "In production use 3 replicas and min.insync.replicas=2.",
        )
    return report.ok(f"{copies}, min.insync.replicas {in_sync}")


def format_days(days: float) -> str:
    return "1 day" if days == 1 else f"{round(days, 4):.15g} days"


def _format_partitions(numbers: tuple[int, ...]) -> str:
    return ("partition " if len(numbers) == 1 else "partitions ") + ", ".join(map(str, numbers))


def report_kafka_unreachable(error: Exception) -> Finding:
    """Return the finding that reports an unreachable Kafka cluster."""
    return CheckFindingFactory("kafka").failure(
        str(error),
        "Start the brokers, or fix the address. 'onceflow kafka status' shows a local cluster.",
    )


_TOPOLOGY_COMMAND = "onceflow topology MODULE:APP -o commands"
_TOMBSTONE_RETENTION_MIN_MS = 3_600_000
"""``onceflow check`` warns if a changelog's ``delete.retention.ms`` is below this value.

A worker that was down for over half of ``delete.retention.ms`` needs a full restore.
"""


@dataclass(frozen=True, slots=True)
class AppKafkaState:
    """An application's definition, and the state of its topics and group in Kafka.

    Attributes:
        topology: the application's topics, agents, tables and sinks.
        resources: the topics, ids and ACLs that the application needs in Kafka.
        may_make_topics: whether the application creates missing topics (``topic_allow_declare``).
        topics: the application's existing topics, by name.
        configs: the settings of each topic; None if the ACL to describe them is missing.
        group: the consumer group; None if the brokers do not support DescribeGroups.
        brokers: the brokers' addresses, for the commands that findings recommend.
        forbidden: the missing topics that this principal may not create.
        timed: the topics whose event times are extracted from the records' contents.
    """

    topology: Topology
    resources: KafkaResources
    may_make_topics: bool
    topics: Mapping[str, TopicInspectionResult]
    configs: Mapping[str, Mapping[str, str] | None]
    group: ConsumerGroupInfo | None
    brokers: str
    forbidden: frozenset[str] = frozenset()
    timed: frozenset[str] = frozenset()


_ARRIVAL_TIME_WARNING = "windows use each record's arrival time instead of its event time"
_CREATE_TIME_CONFIG = {"message.timestamp.type": "CreateTime"}
_MISCONFIGURATION_EFFECTS = {
    "cleanup.policy": "Kafka deletes records that are still needed, or rejects records without a "
    "key",
    "retention.ms": "Kafka deletes records that are still needed",
    "retention.bytes": "Kafka deletes records that are still needed",
    "message.timestamp.type": _ARRIVAL_TIME_WARNING,
    "message.timestamp.before.max.ms": "the topic rejects old records",
    "message.timestamp.after.max.ms": "the topic rejects records with future timestamps",
}
"""Maps a topic setting to a message about what goes wrong if it is misconfigured."""


def check_app_kafka_resources(facts: AppKafkaState) -> Iterator[Finding]:
    """Check topics, co-partitioning, changelogs, retention, ACLs and the consumer group."""
    for topic in facts.topology.topics:
        yield from _check_app_topic_layout(facts, topic)
        if topic.roles[0] in RETAINED_ROLES or _is_queue(facts, topic):
            yield from _check_internal_topic_config(facts, topic)
        elif topic.roles[0] in {TopicRole.POSITIONS, TopicRole.REPLAYED}:
            yield from _check_bookkeeping_retention(facts, topic.name)
    for table in facts.topology.tables:
        yield _check_copartitioning(facts, table)
        yield _check_changelog_cleanup(facts, table)
        yield from _check_windowed_input_topics(facts, table)
    for topic in facts.topology.topics:
        if TopicRole.SOURCE in topic.roles:
            yield from _check_source_retention(facts, topic.name)
    yield _check_acls(facts)
    yield _check_consumer_group(facts)


def _check_app_topic_layout(facts: AppKafkaState, topic: TopicNode) -> Iterator[Finding]:
    topic_facts = facts.topics.get(topic.name)
    if topic_facts is None:
        yield _check_missing_topic(facts, topic)
        return
    if topic_facts.is_denied:
        create = format_create_command(facts.brokers, topic.name, topic.partitions, topic.config)
        if TopicRole.LATE in topic.roles:
            yield CheckFindingFactory("topics", topic.name).warning(
                "this principal has no ACLs on the late topic: workers start, but an input with a "
                "late record waits until they may use the topic",
                f"{create}; then grant the ACLs, whose commands '{_TOPOLOGY_COMMAND}' prints.",
            )
        return
    # A rescale stores its state in a second partition of the offset backup topic.
    any_count = {TopicRole.DEAD_LETTER, TopicRole.LATE, TopicRole.POSITIONS}
    is_counted = topic.is_own and topic.roles[0] not in any_count
    report = CheckFindingFactory("topics", topic.name)
    if is_counted and topic_facts.partition_count != topic.partitions:
        yield report.failure(
            f"the topic has {pluralize(topic_facts.partition_count, 'partition')}, but the "
            f"application needs {topic.partitions}: workers will not start, because keys would map "
            "to different partitions",
            "Configure the table, group_by() or sink that uses the topic with "
            f"{pluralize(topic_facts.partition_count, 'partition')}, or rename it, in which case "
            "it starts empty.",
        )
        return
    yield report.ok(f"{pluralize(topic_facts.partition_count, 'partition')}")
    yield _check_replicas_match_input(facts, topic) or check_replication(
        topic_facts, facts.configs.get(topic.name), facts.brokers
    )


def _check_replicas_match_input(facts: AppKafkaState, topic: TopicNode) -> Finding | None:
    """Report a topic for state or records that has one replica beside a replicated input."""
    is_durable = topic.roles[0] in {*RETAINED_ROLES, TopicRole.CHANGELOG, TopicRole.POSITIONS}
    if not is_durable or topic.replication_factor == 1 or facts.topics[topic.name].replicas_min > 1:
        return None
    for each in facts.topology.topics:
        found = facts.topics.get(each.name)
        if TopicRole.SOURCE in each.roles and not each.is_own and found and found.replicas_min > 1:
            return CheckFindingFactory("replication", topic.name).failure(
                f"1 replica, but the input {each.name} has {found.replicas_min}: workers will not "
                "start, because the loss of one broker would lose the topic's records",
                REPLICATION_REMEDY,
            )
    return None


def _check_internal_topic_config(facts: AppKafkaState, topic: TopicNode) -> Iterator[Finding]:
    """Check that one of the application's internal topics has the required settings.

    Another tool may have created the topic, or the broker's defaults may differ.
    """
    config = facts.configs.get(topic.name) or {}
    wrong = {
        name: wanted
        for name, wanted in topic.config.items()
        # The program may declare other settings, and another retention.
        if name in _MISCONFIGURATION_EFFECTS and RETAIN_FOREVER.get(name, wanted) == wanted
        if config.get(name, wanted) != wanted
    }
    if not wrong:
        return
    actual = ", ".join(f"{name}={config[name]}" for name in wrong)
    effects = "; ".join(dict.fromkeys(_MISCONFIGURATION_EFFECTS[name] for name in wrong))
    report = CheckFindingFactory("topic-settings", topic.name)
    limits = {"retention.ms", "retention.bytes"}
    if wrong.keys() <= (RETAIN_FOREVER.keys() if _is_queue(facts, topic) else limits):
        yield _report_correction(facts, report, topic.name, wrong, effects)
    else:
        command = format_alter_command(facts.brokers, topic.name, wrong)
        yield report.failure(f"the topic has {actual}: {effects}", command)


def _is_queue(facts: AppKafkaState, topic: TopicNode) -> bool:
    """Return whether this is the dead-letter or default late topic, which a program may read."""
    is_queue = not {TopicRole.DEAD_LETTER, TopicRole.LATE}.isdisjoint(topic.roles)
    return is_queue or topic.name == late_topic_name(facts.topology.app)


def _check_bookkeeping_retention(facts: AppKafkaState, name: str) -> Iterator[Finding]:
    config = facts.configs.get(name) or {}
    if wanted := plan_changelog_correction(config, {}, is_log_of_operations=False):
        report = CheckFindingFactory("topic-settings", name)
        effect = _MISCONFIGURATION_EFFECTS["retention.ms"]
        yield _report_correction(facts, report, name, wanted, effect)


def _report_correction(
    facts: AppKafkaState,
    report: CheckFindingFactory,
    name: str,
    wanted: Mapping[str, str],
    effect: str,
) -> Finding:
    """Report settings that onceflow corrects itself, provided that it has the ACL."""
    config = facts.configs.get(name) or {}
    actual = ", ".join(f"{each}={config[each]}" for each in wanted)
    found = facts.topics.get(name)
    if found is not None and "ALTER_CONFIGS" in (found.operations or ()):
        return report.ok(f"the topic has {actual}, which onceflow will correct")
    return report.failure(
        f"the topic has {actual}: {effect}", format_alter_command(facts.brokers, name, wanted)
    )


def _check_missing_topic(facts: AppKafkaState, topic: TopicNode) -> Finding:
    report = CheckFindingFactory("topics", topic.name)
    if TopicRole.LATE in topic.roles and (
        topic.name in facts.forbidden or not facts.may_make_topics
    ):
        return report.warning(
            "the late topic does not exist, and workers may not create it: they start, but an "
            "input with a late record waits until the topic exists",
            format_create_command(facts.brokers, topic.name, topic.partitions, topic.config),
        )
    if not facts.may_make_topics:
        return report.failure(
            "the topic does not exist, and topic_allow_declare is off",
            f"Create the topic; '{_TOPOLOGY_COMMAND}' prints the command.",
        )
    if topic.name in facts.forbidden:
        return report.warning(
            "the topic does not exist, and this principal is not authorized to create it",
            f"Create the topic, or grant CREATE on it; '{_TOPOLOGY_COMMAND}' prints the commands.",
        )
    return report.ok(
        f"a worker will create the topic with {pluralize(topic.partitions, 'partition')}"
    )


def _get_partition_count(facts: AppKafkaState, name: str) -> int:
    """Return how many partitions a topic has, or will have when it is created."""
    topic_facts = facts.topics.get(name)
    if topic_facts is not None and not topic_facts.is_denied:
        return topic_facts.partition_count
    return next(each.partitions for each in facts.topology.topics if each.name == name)


def _check_copartitioning(facts: AppKafkaState, table: TableNode) -> Finding:
    sources = {
        name: _get_partition_count(facts, name)
        for name in facts.topology.get_table_source_topics(table)
    }
    wrong = {name: count for name, count in sources.items() if count != table.partitions}
    # A table that is only read in an agent may be written by another, on another topic.
    report = CheckFindingFactory("co-partitioning", table.name)
    if wrong and len(wrong) == len(sources):
        names = ", ".join(f"{name} has {count}" for name, count in sorted(wrong.items()))
        exists = table.changelog in facts.topics
        rename_hint = " and rename it, because its changelog already exists" if exists else ""
        return report.failure(
            f"the table has {pluralize(table.partitions, 'partition')}, but {names}: a key's state "
            "and its records would be on different workers",
            f"Set the table's partitions= to the partition count of its input{rename_hint}; or "
            f"repartition the stream with group_by(..., partitions={table.partitions}).",
        )
    same = ", ".join(sorted(sources.keys() - wrong.keys())) or "its input"
    return report.ok(f"{pluralize(table.partitions, 'partition')}, the same as {same}")


def _check_changelog_cleanup(facts: AppKafkaState, table: TableNode) -> Finding:
    name = table.changelog
    report = CheckFindingFactory("changelog", name)
    if name not in facts.topics:
        return report.ok("a worker will create the topic")
    config = facts.configs.get(name)
    if config is None:
        return report.skipped(
            "not authorized to describe the topic's configuration, or unsupported"
        )
    policies = set(config.get("cleanup.policy", "delete").split(","))
    if table.is_log_of_operations and "compact" in policies:
        return report.failure(
            "the topic is compacted, but a set table needs every operation in its changelog: "
            "after a restore, members can be missing or reappear",
            format_alter_command(facts.brokers, name, RETAIN_FOREVER),
        )
    if can_retention_delete_live_keys(config):
        return _report_changelog_retention(facts, table, config)
    retention_ms = int(config.get("delete.retention.ms", _DAY_MS))
    if "compact" in policies and retention_ms < _TOMBSTONE_RETENTION_MIN_MS:
        return report.warning(
            f"delete.retention.ms is {retention_ms}: a state store that has been offline for half "
            "of that time needs a full restore",
            f"Raise delete.retention.ms to one day ({_DAY_MS}).",
        )
    return report.ok(f"cleanup.policy {','.join(sorted(policies))}")


def _report_changelog_retention(
    facts: AppKafkaState, table: TableNode, config: Mapping[str, str]
) -> Finding:
    name = table.changelog
    is_log = table.is_log_of_operations
    report = CheckFindingFactory("changelog", name)
    effect = "retention deletes entries, by age or size, that the next restore would need"
    declared = next(each.config for each in facts.topology.topics if each.name == name)
    wanted = plan_changelog_correction(config, declared, is_log_of_operations=is_log)
    if wanted and ("Global" not in table.kind or "cleanup.policy" in declared):
        return _report_correction(facts, report, name, wanted, effect)
    return report.warning(
        f"{effect}, and workers leave this topic's settings alone",
        "Remove any retention that the program declares, and run: "
        + format_alter_command(facts.brokers, name, RETAIN_FOREVER if is_log else COMPACT_ONLY),
    )


def _check_windowed_input_topics(facts: AppKafkaState, table: TableNode) -> Iterator[Finding]:
    """Check that a windowed table's inputs have event times and sufficient retention."""
    if table.windows is None:
        return
    needed_s = table.windows.size_s + (table.windows.expires_s or 0)
    own = {topic.name for topic in facts.topology.topics if topic.is_own}
    for source in sorted(facts.topology.get_table_source_topics(table)):
        times = (facts.configs.get(source) or {}).get("message.timestamp.type")
        if times == "LogAppendTime" and source not in own | facts.timed:
            yield CheckFindingFactory("event-time", source).warning(
                f"the topic has message.timestamp.type=LogAppendTime: {_ARRIVAL_TIME_WARNING}",
                f"To use event time, specify the field that contains it: app.topic({source!r}, "
                "time=...). Or, if producers set it as the record timestamp: "
                f"{format_alter_command(facts.brokers, source, _CREATE_TIME_CONFIG)}",
            )
        retention_ms = _get_retention_ms(facts, source)
        if retention_ms is not None and retention_ms < needed_s * 1000:
            yield CheckFindingFactory("retention", source).warning(
                f"the topic retains records for {retention_ms} ms, but a window of "
                f"{table.name} is kept for {needed_s * 1000:.0f} ms: deleted records cannot be "
                "reprocessed, or read by a worker that lags behind",
                f"Raise the topic's retention.ms above {needed_s * 1000:.0f}.",
            )


def _check_source_retention(facts: AppKafkaState, name: str) -> Iterator[Finding]:
    config = facts.configs.get(name)
    if config is None:
        return
    materialized = [each for each in facts.topology.tables if name in each.follows]
    if materialized:
        yield _check_materialized_topic_retention(facts, name, materialized)
        readers = {each.end for each in facts.topology.edges if each.start == f"topic:{name}"}
        if readers <= {f"agent:{materializer_agent_name(each.name)}" for each in materialized}:
            return
    report = CheckFindingFactory("retention", name)
    if "compact" in config.get("cleanup.policy", "delete").split(","):
        yield report.warning(
            "the topic is compacted: a record is never processed if compaction removes it before "
            "it is read",
            "Use cleanup.policy=delete if every record matters, with retention.ms=-1 if a table "
            "is materialized from the topic.",
        )
        return
    retention_ms = _get_retention_ms(facts, name)
    if retention_ms is not None and retention_ms < _DAY_MS:
        yield report.warning(
            f"the topic retains records for {retention_ms} ms: an application that is "
            "stopped for longer loses records",
            "Raise retention.ms above the longest expected outage.",
        )
        return
    retention = "forever" if retention_ms is None else f"for {format_days(retention_ms / _DAY_MS)}"
    yield report.ok(f"records are kept {retention}")


def _check_materialized_topic_retention(
    facts: AppKafkaState, name: str, materialized: list[TableNode]
) -> Finding:
    """Check that the topic ``name`` keeps enough records to rebuild the tables that it feeds."""
    config, tables = facts.configs.get(name) or {}, ", ".join(each.name for each in materialized)
    retention_ms = _get_retention_ms(facts, name)
    report = CheckFindingFactory("retention", name)
    history_ms = round(max([each.history_s or 0 for each in materialized]) * 1000)
    lag_ms = int(config.get(COMPACTION_LAG_CONFIG, 0))
    wanted = add_compaction_lag(COMPACT_ONLY, history_ms and max(history_ms, lag_ms))
    if retention_ms is not None:
        return report.warning(
            f"the topic is materialized into {tables}, but retains records for only "
            f"{retention_ms} ms: keys that were last updated before then are missing from "
            "a new table, and after a reset",
            "Use retention.ms=-1 if other consumers need every record. Otherwise compact the "
            f"topic: {format_alter_command(facts.brokers, name, wanted)}",
        )
    is_compacted = "compact" in config.get("cleanup.policy", "delete").split(",")
    if is_compacted and lag_ms < history_ms:
        return report.warning(
            f"the topic is compacted, but feeds a versioned table ({tables}): compaction may "
            "remove earlier values before they are read",
            f"Set {COMPACTION_LAG_CONFIG} to at least {history_ms}: "
            f"{format_alter_command(facts.brokers, name, wanted)}",
        )
    return report.ok(f"the topic retains the latest value of each key for {tables}")


def _get_retention_ms(facts: AppKafkaState, name: str) -> int | None:
    """Return a topic's retention in ms, or None if it is unlimited or unknown."""
    config = facts.configs.get(name) or {}
    if "delete" not in config.get("cleanup.policy", "delete").split(","):
        return None
    retention_ms = int(config.get("retention.ms", -1))
    return retention_ms if retention_ms >= 0 else None


def _check_acls(facts: AppKafkaState) -> Finding:
    action = "Grant the ACLs; 'onceflow topology MODULE:APP -o commands' prints the commands."
    report = CheckFindingFactory("rights")
    if lacking := _format_missing_acls(facts, AclNeededBy.WORKERS):
        return report.failure(f"missing ACLs: {lacking}", action)
    if lacking := _format_missing_acls(facts, AclNeededBy.COMMANDS):
        message = f"'onceflow dlq' is missing ACLs: {lacking}"
        return report.warning(message, f"{action} Workers do not need these ACLs.")
    return report.ok("the ACLs on the existing topics and the consumer group are sufficient")


def _format_missing_acls(facts: AppKafkaState, user: AclNeededBy) -> str:
    """List the ACLs that ``user`` (workers or CLI commands) lacks, or return "" if none."""
    granted: dict[tuple[AclResourceType, str], frozenset[str] | None] = {
        (AclResourceType.TOPIC, name): frozenset()
        if topic_facts.is_denied
        else topic_facts.operations
        for name, topic_facts in facts.topics.items()
    }
    granted[AclResourceType.GROUP, facts.topology.app] = facts.group and facts.group.operations
    # `check_optional_broker_features` reports these.
    optional = {feature.operation for feature in BrokerFeature}
    lacking: list[str] = []
    reported = {standby_topic_name(facts.topology.app)}  # These have checks of their own.
    for topic in [each.name for each in facts.topology.topics if TopicRole.LATE in each.roles]:
        if topic in facts.topics and facts.topics[topic].is_denied:
            reported.add(topic)
    for acl in [each for each in facts.resources.rights if each.name not in reported]:
        known = granted.get((acl.resource, acl.name))
        missing = [] if known is None else sorted(set(acl.operations) - known - optional)
        if missing and acl.needed_by is user:
            lacking.append(f"{', '.join(missing)} on {acl.resource.value} {acl.name}")
    return "; ".join(lacking)


def _check_consumer_group(facts: AppKafkaState) -> Finding:
    report = CheckFindingFactory("group")
    if facts.group is None:
        return report.skipped("the brokers do not support DescribeGroups")
    members, state = facts.group.members, facts.group.state.replace("_", " ")
    if not members:
        return report.ok(f"{facts.topology.app} is {state} and has no members")
    hosts = ", ".join(sorted({each.host for each in members}))
    return report.ok(
        f"{facts.topology.app} is {state}, {pluralize(len(members), 'member')} from {hosts}"
    )
