"""Findings of ``onceflow check``, and the checks of brokers and of an application that make them.

- *Failure*: a worker would not start, would stop, or could lose or double records.
- *Warning*: it works now, but will fail if something else happens. The finding names that.
- *Skipped*: it was not checked. The finding says why.

Every warning and failure says what to do. The checks are pure: facts in, findings out.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import NamedTuple

from onceflow.engine.clients.topic_creation import OUTBOX_CONFIG
from onceflow.engine.runtime.topology_description import TableNode, TopicNode, TopicRole, Topology
from onceflow.engine.stores.topic_materialization import follower_of
from onceflow.errors import ConfigError, Unreachable
from onceflow.kafka.admin import Group
from onceflow.kafka.blocking_requests import OFFSETS
from onceflow.kafka.broker_probe import ClusterFacts, ProbeOutcome, TopicFacts
from onceflow.kafka.features import Feature
from onceflow.kafka.membership import TOO_OLD, TOO_OLD_ACTION, lets_others_join
from onceflow.observe.redaction import redact_text
from onceflow.operate.progress import counted
from onceflow.operate.topology import NeededBy, Resources, ResourceType
from onceflow.settings import GroupProtocol, Settings


class Level(StrEnum):
    """Severity of a finding, from harmless to worst."""

    OK = "ok"
    SKIPPED = "skipped"
    WARNING = "warning"
    FAILURE = "failure"


@dataclass(frozen=True, slots=True)
class Finding:
    """Result of one check."""

    check: str
    subject: str
    level: Level
    message: str
    action: str = ""


class About(NamedTuple):
    """Makes findings of one check, and of one subject if it has several."""

    check: str
    subject: str = ""

    def ok(self, message: str) -> Finding:
        """Return a finding that needs no action."""
        return Finding(*self, Level.OK, message)

    def warning(self, message: str, action: str) -> Finding:
        """Return a finding about something that works now, but may fail later."""
        return Finding(*self, Level.WARNING, message, action)

    def failure(self, message: str, action: str) -> Finding:
        """Return a finding about something that does not work."""
        return Finding(*self, Level.FAILURE, message, action)

    def skipped(self, message: str, action: str = "") -> Finding:
        """Return a finding about something that was not checked."""
        return Finding(*self, Level.SKIPPED, message, action)

    def of_error(self, error: Exception) -> Finding:
        """Return an error as a finding. The message of the error says what to do."""
        is_ours = isinstance(error, ConfigError)
        action = (
            "Fix the configuration as the message describes."
            if is_ours
            else "Fix the cause, then run the check again."
        )
        return self.failure(redact_text(str(error)), action)


class CheckResult(StrEnum):
    """Overall result of all findings."""

    OK = "ok"
    WARNING = "warning"
    FAILURE = "failure"
    UNREACHABLE = "unreachable"


@dataclass(frozen=True, slots=True)
class CheckReport:
    """All findings. The fields are an interface: they are those of the JSON output.

    Attributes:
        app: the application's id; None if the command named no application.
        cluster_id: None if Kafka did not answer.
        traces: what the check created in Kafka, and whether it was deleted.
    """

    app: str | None
    broker: str
    cluster_id: str | None
    outcome: CheckResult
    findings: Sequence[Finding]
    traces: Sequence[str]

    @property
    def exit_code(self) -> int:
        codes = {CheckResult.FAILURE: 1, CheckResult.UNREACHABLE: Unreachable.exit_code}
        return codes.get(self.outcome, 0)


def outcome_of(findings: Iterable[Finding]) -> CheckResult:
    """Return the worst level of all findings, or ``UNREACHABLE`` if Kafka did not answer."""
    failed = {each.check for each in findings if each.level is Level.FAILURE}
    if failed:
        return CheckResult.UNREACHABLE if "kafka" in failed else CheckResult.FAILURE
    has_warning = any(each.level is Level.WARNING for each in findings)
    return CheckResult.WARNING if has_warning else CheckResult.OK


_TXN_OFFSET_COMMIT, _OFFSET_FETCH, _END_TXN, _GROUP_HEARTBEAT = 28, 9, 26, 68
"""Request types (API keys) of Kafka's protocol."""

_LEAST = {_TXN_OFFSET_COMMIT: 3, _OFFSET_FETCH: 7}
"""Lowest version of each request that brokers must support."""

_DAY_MS = 86_400_000
_SKEW_WARNING_S = 2.0
"""With a larger difference, ages of records and times in logs of several machines mislead."""
_SKEW_FAILURE_S = 1_800.0
"""Half of what brokers allow: they refuse timestamps an hour ahead by default."""

INTERNAL_TOPICS = ("__transaction_state", OFFSETS)
"""Topics in which Kafka keeps the outcome of transactions, and the committed offsets."""


def check_versions(versions: Mapping[int, int]) -> Finding:
    """Check which requests the brokers support.

    Kafka 2.5 introduced fencing by group metadata and stable offsets.
    """
    about = About("version")
    if not versions:
        return about.skipped("the client library did not report the brokers' API versions")
    if any(versions.get(request, 0) < least for request, least in _LEAST.items()):
        return about.failure(
            "the brokers are older than Kafka 2.5: they lack stable offsets, which "
            "exactly-once processing requires",
            "Upgrade the brokers.",
        )
    if Feature.TOPIC_IDS.is_missing(versions):
        return about.ok("the requests of Kafka 2.5 or later, before 2.8")
    if versions.get(_END_TXN, 0) >= 5 and _GROUP_HEARTBEAT in versions:  # noqa: PLR2004
        return about.ok("Kafka 4.0 or later")
    return about.ok("Kafka 2.8 or later, before 4.0")


def check_protocol(versions: Mapping[int, int], settings: Settings) -> Iterator[Finding]:
    """Check whether the brokers support the group protocol in our settings."""
    if settings.group_protocol is GroupProtocol.CONSUMER and not lets_others_join(versions):
        yield About("group-protocol").failure(TOO_OLD, TOO_OLD_ACTION)


def check_brokers(cluster: ClusterFacts) -> Finding:
    brokers = ", ".join(f"{each.broker_id} at {each.address}" for each in cluster.brokers)
    return About("kafka").ok(f"cluster {cluster.cluster_id or 'without an id'}, brokers {brokers}")


def check_settings(cluster: ClusterFacts, settings: Settings) -> Iterator[Finding]:
    """Compare the brokers' settings with ours."""
    broker = cluster.settings
    if broker is None:
        yield About("broker-settings").skipped(
            "not authorized to describe the brokers' configuration",
            "Grant DESCRIBE_CONFIGS on the cluster to the principal that runs this command.",
        )
        return
    for check, name, compare in (
        ("transaction-timeout", "transaction.max.timeout.ms", _transaction_timeout),
        ("session-timeout", "group.max.session.timeout.ms", _session_timeout),
        ("offsets-retention", "offsets.retention.minutes", _offsets_retention),
    ):
        if name in broker:
            yield compare(About(check), broker, settings)
        else:  # as in some services
            yield About(check).skipped(
                f"the brokers do not report {name}",
                "Look it up in the documentation of your Kafka service.",
            )
    if settings.group_protocol is GroupProtocol.CONSUMER:
        protocols = broker.get("group.coordinator.rebalance.protocols", "classic")
        if "consumer" not in protocols.split(","):
            yield About("group-protocol").failure(
                f"group_protocol is consumer, but the brokers enable only {protocols}",
                "Set group_protocol=classic, or add consumer to the brokers' "
                "group.coordinator.rebalance.protocols.",
            )


def _transaction_timeout(about: About, broker: Mapping[str, str], settings: Settings) -> Finding:
    ours, most = settings.transaction_timeout_ms, int(broker["transaction.max.timeout.ms"])
    if ours > most:
        return about.failure(
            f"the transaction timeout is {ours} ms, but the brokers allow at most {most} ms "
            "(transaction.max.timeout.ms): no worker can start",
            "Lower record_timeout_s (the transaction timeout is twice its value), or raise "
            "transaction.max.timeout.ms on the brokers.",
        )
    return about.ok(f"{ours} ms; the brokers allow {most} ms")


def _session_timeout(about: About, broker: Mapping[str, str], settings: Settings) -> Finding:
    ours = settings.session_timeout_ms
    least = int(broker.get("group.min.session.timeout.ms", 6_000))
    most = int(broker["group.max.session.timeout.ms"])
    if not least <= ours <= most:
        return about.failure(
            f"session_timeout_ms is {ours}, but the brokers allow {least} to {most}: no worker "
            "can join the consumer group",
            "Set session_timeout_ms within that range.",
        )
    return about.ok(f"{ours} ms; the brokers allow {least} to {most} ms")


def _offsets_retention(about: About, broker: Mapping[str, str], _settings: Settings) -> Finding:
    """Check how long Kafka keeps committed offsets. `decisions.commit.marker` describes the time
    after.
    """
    minutes = int(broker["offsets.retention.minutes"])
    days = minutes / 1_440
    if days < 1:
        return about.warning(
            f"the brokers delete the offsets of an empty consumer group after {minutes} min. "
            "After a longer outage, an application that was shut down gracefully resumes from its "
            "offset backup, but one whose workers were killed while processing exits with code 4 "
            "until its offsets are set",
            "Raise offsets.retention.minutes above the longest outage.",
        )
    return about.ok(f"offsets are kept for {_days(days)} after the last worker leaves the group")


def _days(days: float) -> str:
    return "1 day" if days == 1 else f"{days:g} days"


def check_poll_interval(settings: Settings) -> Finding:
    """Compare the longest time between two polls with the session timeout and a slow record."""
    interval_ms, bound_ms = settings.max_poll_interval_ms, round(settings.record_bound_s * 1000)
    is_classic = settings.group_protocol is GroupProtocol.CLASSIC
    about = About("poll-interval")
    if is_classic and interval_ms < settings.session_timeout_ms:
        return about.failure(
            f"kafka.max.poll.interval.ms is {interval_ms}, below session_timeout_ms "
            f"({settings.session_timeout_ms}): the Kafka client will not start",
            "Remove kafka.max.poll.interval.ms, or raise it above the session timeout.",
        )
    if interval_ms <= bound_ms:
        return about.failure(
            f"kafka.max.poll.interval.ms is {interval_ms}, but a record may take {bound_ms} ms "
            "(record_timeout_s): a slow record would get its worker removed from the consumer "
            "group",
            "Raise kafka.max.poll.interval.ms, or lower record_timeout_s.",
        )
    return about.ok(f"{interval_ms} ms; the processing timeout is {bound_ms} ms")


def check_internal(
    topics: Mapping[str, TopicFacts], configs: Mapping[str, Mapping[str, str] | None]
) -> Iterator[Finding]:
    """Check the replication of Kafka's own topics for transactions and offsets."""
    for name in INTERNAL_TOPICS:
        topic, about = topics.get(name), About("replication", name)
        if topic is None:
            yield about.skipped("the topic does not exist yet; Kafka creates it on first use")
        elif topic.is_denied:
            yield about.skipped("not authorized to describe the topic")
        else:
            yield check_replication(topic, configs.get(name))


def check_replication(topic: TopicFacts, config: Mapping[str, str] | None) -> Finding:
    """Check whether a topic survives the loss of brokers."""
    name, replicas = topic.name, topic.replicas_min
    about = About("replication", name)
    if topic.leaderless:
        return about.failure(
            f"no leader for {_numbers(topic.leaderless)}: reads and writes fail there",
            "Restart the brokers that host the replicas.",
        )
    copies = counted(replicas, "replica")
    in_sync = int((config or {}).get("min.insync.replicas", 1))
    if in_sync > replicas:
        return about.failure(
            f"min.insync.replicas is {in_sync} with only {copies}: every write is rejected",
            "Lower min.insync.replicas, or add replicas.",
        )
    if (config or {}).get("unclean.leader.election.enable") == "true":
        return about.warning(
            "unclean.leader.election.enable is true: after a failure, an out-of-sync replica can "
            "become the leader, and acknowledged records are lost",
            "Set unclean.leader.election.enable=false.",
        )
    if topic.under_replicated:
        return about.warning(
            f"under-replicated {_numbers(topic.under_replicated)}",
            "Check that all brokers are running and keeping up with replication.",
        )
    if replicas < 2 or in_sync < 2:  # noqa: PLR2004 - one copy is none
        return about.warning(
            f"{copies}, min.insync.replicas {in_sync}: a disk failure on one broker can lose "
            "acknowledged records, and a restart can leave a transaction hanging",
            "In production use 3 replicas and min.insync.replicas=2.",
        )
    return about.ok(f"{copies}, min.insync.replicas {in_sync}")


def _numbers(numbers: tuple[int, ...]) -> str:
    return ("partition " if len(numbers) == 1 else "partitions ") + ", ".join(map(str, numbers))


def check_probe(outcome: ProbeOutcome, what: str) -> Iterator[Finding]:
    """Report the result of the test transaction."""
    about = About("transactions")
    if outcome.error is not None and outcome.failed_at is not None:
        message = (
            f"the test transaction failed at the {outcome.failed_at.value} step: {outcome.error}"
        )
        yield about.failure(
            message,
            f"Grant WRITE and DESCRIBE on the transactional ids with the prefix {what!r}, and "
            "check that the brokers that host __transaction_state are running.",
        )
        return
    took = ", ".join(f"{step.value} {s * 1000:.0f} ms" for step, s in outcome.took_s.items())
    yield about.ok(f"test succeeded: {took}")


def check_clock(outcome: ProbeOutcome) -> Finding:
    """Compare the clocks of this machine and of a broker."""
    about = About("clock")
    if outcome.skew_s is None:
        return about.skipped("no test record with a broker timestamp was written")
    by_s, unsure_s = abs(outcome.skew_s), outcome.skew_error_s
    ahead = "ahead of" if outcome.skew_s > 0 else "behind"
    shown = f"the broker's clock is {by_s:.2f} s {ahead} this machine's (+/- {unsure_s:.2f} s)"
    if by_s - unsure_s <= _SKEW_WARNING_S:
        return about.ok(shown)
    action = "Synchronize all machines with the same NTP servers."
    if by_s - unsure_s <= _SKEW_FAILURE_S:
        return about.warning(f"{shown}: record ages and log timestamps are misleading", action)
    return about.failure(
        f"{shown}: brokers reject records with future timestamps, and windows close at the wrong "
        "time",
        action,
    )


def check_unreachable(error: Exception) -> Finding:
    """Return the finding for a Kafka that does not answer."""
    return About("kafka").failure(
        str(error),
        "Start the brokers, or fix the address. 'onceflow kafka status' shows a local cluster.",
    )


_MAKE_TOPICS = "onceflow topology MODULE:APP -o commands"
_TOMBSTONES_LEAST_MS = 3_600_000
"""Least ``delete.retention.ms`` of a changelog. A store can be reused for half of this time after a
stop; below half an hour, nearly every restart would need a full restore."""


@dataclass(frozen=True, slots=True)
class AppFacts:
    """An application, and the state of its topics and group in Kafka.

    Attributes:
        topology, resources: the parts of the application, and what it needs in Kafka.
        may_make_topics: whether it creates missing topics itself (``topic_allow_declare``).
        topics: topics of the application that exist, by name.
        configs: settings of these topics; None without the right to describe them.
        group: None if the brokers do not support DescribeGroups.
        forbidden: missing topics that we may not make.
        timed: topics whose event times are in the records.
    """

    topology: Topology
    resources: Resources
    may_make_topics: bool
    topics: Mapping[str, TopicFacts]
    configs: Mapping[str, Mapping[str, str] | None]
    group: Group | None
    forbidden: frozenset[str] = frozenset()
    timed: frozenset[str] = frozenset()


_TO_KEEP = frozenset({TopicRole.REPARTITION, TopicRole.OUTBOX, TopicRole.DEAD_LETTER})
"""Topics whose records are needed until the application, or a person, has deleted them."""

_AS_IT_CAME = "windows use each record's arrival time instead of its event time"
_OWN_TIME = {"message.timestamp.type": "CreateTime"}
_WRONG = {
    "cleanup.policy": "Kafka deletes records that are still needed, or rejects records without a "
    "key",
    "retention.ms": "Kafka deletes records that are still needed",
    "retention.bytes": "Kafka deletes records that are still needed",
    "message.timestamp.type": _AS_IT_CAME,
    "message.timestamp.before.max.ms": "the topic rejects old records",
    "message.timestamp.after.max.ms": "the topic rejects records with future timestamps",
}
"""What happens if a topic of ours has other settings than a worker would give it."""


def check_app(facts: AppFacts) -> Iterator[Finding]:
    """Check topics, co-partitioning, changelogs, retention, rights and the group."""
    for topic in facts.topology.topics:
        yield from _topic(facts, topic)
        if topic.roles[0] in _TO_KEEP:
            yield from _own_settings(facts, topic)
    for table in facts.topology.tables:
        yield _copartitioning(facts, table)
        yield _changelog(facts, table)
        yield from _window_sources(facts, table)
    for topic in facts.topology.topics:
        if TopicRole.SOURCE in topic.roles:
            yield from _source_retention(facts, topic.name)
    yield _rights(facts)
    yield _group(facts)


def _topic(facts: AppFacts, topic: TopicNode) -> Iterator[Finding]:
    found = facts.topics.get(topic.name)
    if found is None:
        yield _missing(facts, topic)
        return
    if found.is_denied:
        return
    is_counted = topic.is_own and topic.roles[0] is not TopicRole.DEAD_LETTER
    about = About("topics", topic.name)
    if is_counted and found.partition_count != topic.partitions:
        yield about.failure(
            f"the topic has {counted(found.partition_count, 'partition')}, but the application "
            f"needs {topic.partitions}: workers will not start, because keys would map to "
            "different partitions",
            "Configure the table, group_by() or sink that uses the topic with "
            f"{counted(found.partition_count, 'partition')}, or rename it, in which case it "
            "starts empty.",
        )
        return
    yield about.ok(f"{counted(found.partition_count, 'partition')}")
    yield check_replication(found, facts.configs.get(topic.name))


def _own_settings(facts: AppFacts, topic: TopicNode) -> Iterator[Finding]:
    """Compare the settings of a topic that others made, or brokers with other defaults."""
    config = facts.configs.get(topic.name) or {}
    wrong = {
        name: wanted for name, wanted in topic.config.items() if config.get(name, wanted) != wanted
    }
    if wrong:
        has = ", ".join(f"{name}={config[name]}" for name in wrong)
        follows = "; ".join(dict.fromkeys(_WRONG[name] for name in wrong))
        yield About("topic-settings", topic.name).failure(
            f"the topic has {has}: {follows}", _alter(topic.name, wrong)
        )


def _alter(topic: str, settings: Mapping[str, str]) -> str:
    wanted = ",".join(f"{name}={value}" for name, value in settings.items())
    return (
        f"kafka-configs.sh --alter --entity-type topics --entity-name {topic} --add-config {wanted}"
    )


def _missing(facts: AppFacts, topic: TopicNode) -> Finding:
    about = About("topics", topic.name)
    if not facts.may_make_topics:
        return about.failure(
            "the topic does not exist, and topic_allow_declare is off",
            f"Create the topic; '{_MAKE_TOPICS}' prints the command.",
        )
    if topic.name in facts.forbidden:
        return about.warning(
            "the topic does not exist, and this principal is not authorized to create it",
            f"Create the topic, or grant CREATE on it; '{_MAKE_TOPICS}' prints the commands.",
        )
    return about.ok(f"a worker will create the topic with {counted(topic.partitions, 'partition')}")


def _partitions(facts: AppFacts, name: str) -> int:
    """Return how many partitions a topic has, or will have when it is created."""
    found = facts.topics.get(name)
    if found is not None and not found.is_denied:
        return found.partition_count
    return next(each.partitions for each in facts.topology.topics if each.name == name)


def _copartitioning(facts: AppFacts, table: TableNode) -> Finding:
    sources = {name: _partitions(facts, name) for name in facts.topology.sources_of(table)}
    wrong = {name: count for name, count in sources.items() if count != table.partitions}
    # A table that is only read in an agent may be written by another, on another topic.
    about = About("co-partitioning", table.name)
    if wrong and len(wrong) == len(sources):
        names = ", ".join(f"{name} has {count}" for name, count in sorted(wrong.items()))
        exists = table.changelog in facts.topics
        anew = " and rename it, because its changelog already exists" if exists else ""
        return about.failure(
            f"the table has {counted(table.partitions, 'partition')}, but {names}: a key's state "
            "and its records would be on different workers",
            f"Set the table's partitions= to the partition count of its input{anew}; or "
            f"repartition the stream with group_by(..., partitions={table.partitions}).",
        )
    return about.ok(f"{counted(table.partitions, 'partition')}, the same as its input")


def _changelog(facts: AppFacts, table: TableNode) -> Finding:
    name = table.changelog
    about = About("changelog", name)
    if name not in facts.topics:
        return about.ok("a worker will create the topic")
    config = facts.configs.get(name)
    if config is None:
        return about.skipped("not authorized to describe the topic's configuration, or unsupported")
    policies = set(config.get("cleanup.policy", "delete").split(","))
    cuts_off = {config.get("retention.ms", "-1"), config.get("retention.bytes", "-1")} != {"-1"}
    wanted = OUTBOX_CONFIG if table.is_log_of_operations else {"cleanup.policy": "compact"}
    if table.is_log_of_operations and "compact" in policies:
        return about.failure(
            "the topic is compacted, but a set table needs every operation in its changelog: "
            "after a restore, members can be missing or reappear",
            _alter(name, wanted),
        )
    if "delete" in policies and cuts_off:
        return about.warning(
            "retention deletes entries, by age or size, that the table still contains: the next "
            "restore would lose them",
            _alter(name, wanted),
        )
    kept_ms = int(config.get("delete.retention.ms", _DAY_MS))
    if "compact" in policies and kept_ms < _TOMBSTONES_LEAST_MS:
        return about.warning(
            f"delete.retention.ms is {kept_ms}: a state store that has been offline for half of "
            "that time needs a full restore",
            f"Raise delete.retention.ms to one day ({_DAY_MS}).",
        )
    return about.ok(f"cleanup.policy {','.join(sorted(policies))}")


def _window_sources(facts: AppFacts, table: TableNode) -> Iterator[Finding]:
    """Check whether records have their own time, and are kept for the length of a window."""
    if table.windows is None:
        return
    needed_s = table.windows.size_s + (table.windows.expires_s or 0)
    own = {topic.name for topic in facts.topology.topics if topic.is_own}
    for source in sorted(facts.topology.sources_of(table)):
        times = (facts.configs.get(source) or {}).get("message.timestamp.type")
        if times == "LogAppendTime" and source not in own | facts.timed:
            yield About("event-time", source).warning(
                f"the topic has message.timestamp.type=LogAppendTime: {_AS_IT_CAME}",
                f"To use event time, specify the field that contains it: app.topic({source!r}, "
                "time=...). Or, if producers set it as the record timestamp: "
                f"{_alter(source, _OWN_TIME)}",
            )
        kept_ms = _kept_ms(facts, source)
        if kept_ms is not None and kept_ms < needed_s * 1000:
            yield About("retention", source).warning(
                f"the topic retains records for {kept_ms / 1000:g} s, but a window of "
                f"{table.name} is kept for {needed_s:g} s: deleted records cannot be reprocessed, "
                "or read by a worker that lags behind",
                f"Raise the topic's retention.ms above {needed_s:g} s.",
            )


def _source_retention(facts: AppFacts, name: str) -> Iterator[Finding]:
    config = facts.configs.get(name)
    if config is None:
        return
    followers = [each for each in facts.topology.tables if name in each.follows]
    if followers:
        yield _changes_retention(facts, name, followers)
        readers = {each.end for each in facts.topology.edges if each.start == f"topic:{name}"}
        if readers <= {f"agent:{follower_of(each.name)}" for each in followers}:
            return
    about = About("retention", name)
    if "compact" in config.get("cleanup.policy", "delete").split(","):
        yield about.warning(
            "the topic is compacted: a record is never processed if compaction removes it before "
            "it is read",
            "Use cleanup.policy=delete if every record matters, with retention.ms=-1 if a table "
            "is materialized from the topic.",
        )
        return
    kept_ms = _kept_ms(facts, name)
    if kept_ms is not None and kept_ms < _DAY_MS:
        yield about.warning(
            f"the topic retains records for {kept_ms / 1000:g} s: an application that is stopped "
            "for longer loses records",
            "Raise retention.ms above the longest expected outage.",
        )
        return
    kept = "forever" if kept_ms is None else f"for {_days(kept_ms / _DAY_MS)}"
    yield about.ok(f"records are kept {kept}")


def _changes_retention(facts: AppFacts, name: str, followers: list[TableNode]) -> Finding:
    """Check that a topic still has all that its followers need if they are created anew."""
    config, tables = facts.configs.get(name) or {}, ", ".join(each.name for each in followers)
    kept_ms = _kept_ms(facts, name)
    about = About("retention", name)
    if kept_ms is not None:
        return about.warning(
            f"the topic is materialized into {tables}, but retains records for only "
            f"{kept_ms / 1000:g} s: keys that were last updated before then are missing from a "
            "new table, and after a reset",
            "Use cleanup.policy=compact, or retention.ms=-1 if other consumers need every record.",
        )
    history_ms = round(max([each.history_s or 0 for each in followers]) * 1000)
    is_compacted = "compact" in config.get("cleanup.policy", "delete").split(",")
    if is_compacted and int(config.get("min.compaction.lag.ms", 0)) < history_ms:
        return about.warning(
            f"the topic is compacted, but feeds a versioned table ({tables}): compaction may "
            "remove earlier values before they are read",
            f"Set min.compaction.lag.ms to at least {history_ms}.",
        )
    return about.ok(f"the topic retains the latest value of each key for {tables}")


def _kept_ms(facts: AppFacts, name: str) -> int | None:
    """Return how long a topic keeps records, in ms; None: for ever, or unknown."""
    config = facts.configs.get(name) or {}
    if "delete" not in config.get("cleanup.policy", "delete").split(","):
        return None
    kept_ms = int(config.get("retention.ms", -1))
    return kept_ms if kept_ms >= 0 else None


def _rights(facts: AppFacts) -> Finding:
    action = "Grant the ACLs; 'onceflow topology MODULE:APP -o commands' prints the commands."
    about = About("rights")
    if lacking := _lacking(facts, NeededBy.WORKERS):
        return about.failure(f"missing ACLs: {lacking}", action)
    if lacking := _lacking(facts, NeededBy.COMMANDS):
        message = f"'onceflow dlq' is missing ACLs: {lacking}"
        return about.warning(message, f"{action} Workers do not need these ACLs.")
    return about.ok("the ACLs on the existing topics and the consumer group are sufficient")


def _lacking(facts: AppFacts, user: NeededBy) -> str:
    """Return the missing rights of workers or of commands as text; empty if none is missing."""
    held: dict[tuple[ResourceType, str], frozenset[str] | None] = {
        (ResourceType.TOPIC, name): frozenset() if found.is_denied else found.operations
        for name, found in facts.topics.items()
    }
    held[ResourceType.GROUP, facts.topology.app] = facts.group and facts.group.operations
    optional = {feature.operation for feature in Feature}  # `check_features` reports these.
    lacking: list[str] = []
    for right in facts.resources.rights:
        known = held.get((right.resource, right.name))
        missing = [] if known is None else sorted(set(right.operations) - known - optional)
        if missing and right.needed_by is user:
            lacking.append(f"{', '.join(missing)} on {right.resource.value} {right.name}")
    return "; ".join(lacking)


def _group(facts: AppFacts) -> Finding:
    about = About("group")
    if facts.group is None:
        return about.skipped("the brokers do not support DescribeGroups")
    members, state = facts.group.members, facts.group.state.replace("_", " ")
    if not members:
        return about.ok(f"{facts.topology.app} is {state} and has no members")
    hosts = ", ".join(sorted({each.host for each in members}))
    return about.ok(
        f"{facts.topology.app} is {state}, {counted(len(members), 'member')} from {hosts}"
    )
