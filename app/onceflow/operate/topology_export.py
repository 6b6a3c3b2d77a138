"""Draws an application's topology, and lists the Kafka resources that it needs.

The drawing is a Mermaid flow chart, which GitHub and many Markdown viewers render.

The resources are topics, the consumer group, transactional ids and ACLs. Operators need this list
if applications may not create topics, or if every ACL is granted separately. The list has the
minimal ACLs for workers, the additional ACLs for commands, and the reason for each ACL. Kafka need
not be running.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from dataclasses import dataclass, replace
from enum import StrEnum

from onceflow.engine.clients.kafka_clients import transactional_id
from onceflow.engine.clients.size_limit_inheritance import (
    BROKER_DEFAULT_BYTES,
    compute_limit_for_producer,
)
from onceflow.engine.clients.standby_topic import STANDBY_TOPIC_CONFIG, standby_topic_name
from onceflow.engine.clients.upgrade_role_writer import role_writer_txn_id
from onceflow.engine.context.worker_context import dead_letter_topic_name, offset_backup_topic_name
from onceflow.engine.failures.dead_letter_receipts import receipt_topic_name
from onceflow.engine.runtime.topology_description import (
    RETAINED_ROLES,
    EdgeKind,
    TopicNode,
    TopicRole,
    Topology,
)
from onceflow.kafka.record_size import TOPIC_LIMIT_CONFIG
from onceflow.kafka.replication import build_in_sync_config
from onceflow.operate.state_history_cost import StateHistoryCost
from onceflow.settings import Settings

_SHAPES = {
    "topic": ('[["', '"]]'),
    "agent": ('("', '")'),
    "table": ('[("', '")]'),
    "sink": ('[/"', '"/]'),
    "join": ('{{"', '"}}'),
}
"""The Mermaid brackets for each kind of node: topics look like queues, tables like cylinders."""

_ARROWS = {EdgeKind.USES: "<-->", EdgeKind.LOGS: "-.->"}


def render_mermaid(topology: Topology) -> str:
    """Render a topology as a Mermaid flow chart, with each join collapsed into one node."""
    topology = topology.with_joins_collapsed()
    names = [
        *(f"topic:{each.name}" for each in topology.topics),
        *(f"agent:{each.name}" for each in topology.agents),
        *(f"table:{each.name}" for each in topology.tables),
        *(f"sink:{each.name}" for each in topology.sinks),
        *(f"join:{each.name}" for each in topology.joins),
    ]
    ids = {name: f"n{index}" for index, name in enumerate(names)}
    labels = {f"sink:{each.name}": each.called for each in topology.sinks}
    lines = ["flowchart LR"]
    for name, node in ids.items():
        kind, _, label = name.partition(":")
        label = labels.get(name) or label
        opening, closing = _SHAPES[kind]
        lines.append(f"    {node}{opening}{_escape_mermaid(label)}{closing}")
    for edge in topology.edges:
        arrow = _ARROWS.get(edge.kind, "-->")
        lines.append(f"    {ids[edge.start]} {arrow}|{edge.kind.value}| {ids[edge.end]}")
    return "\n".join(lines) + "\n"


def _escape_mermaid(text: str) -> str:
    """Escape characters that have a meaning in Mermaid."""
    return text.replace("&", "&amp;").replace('"', "&quot;").replace("<", "&lt;")


class AclResourceType(StrEnum):
    """The type of resource that an ACL applies to."""

    TOPIC = "topic"
    GROUP = "group"
    TRANSACTIONAL_ID = "transactional-id"


class AclPatternType(StrEnum):
    """How a Kafka ACL matches resource names: exactly (literal) or by prefix."""

    LITERAL = "literal"
    PREFIXED = "prefixed"


class AclNeededBy(StrEnum):
    """The component that needs a Kafka ACL: the workers, or only CLI commands."""

    WORKERS = "workers"
    COMMANDS = "commands"
    """Only commands such as ``dlq replay`` need the ACL; workers do not."""


@dataclass(frozen=True, slots=True)
class RequiredAcl:
    """An ACL that the application's principal needs."""

    resource: AclResourceType
    name: str
    pattern: AclPatternType
    operations: tuple[str, ...]
    why: str
    needed_by: AclNeededBy = AclNeededBy.WORKERS


@dataclass(frozen=True, slots=True)
class KafkaResources:
    """The topics, consumer group, transactional ids and ACLs that an application needs.

    ``past`` is the estimated cost of keeping old table values (state history). It is None if the
    history is disabled or its cost is unknown.
    """

    topics: tuple[TopicNode, ...]
    group: str
    transactional_ids: str
    transaction_timeout_ms: int
    rights: tuple[RequiredAcl, ...]
    past: StateHistoryCost | None = None


_SIZED_ROLES = RETAINED_ROLES | {TopicRole.CHANGELOG}
"""The topics that must accept the largest record that the application can send."""


def list_required_resources(topology: Topology, settings: Settings) -> KafkaResources:
    """Return the topics, ids and ACLs that an application needs in Kafka."""
    prefix = transactional_id(topology.app, "")
    receipt_topics = [
        replace(
            topic,
            name=receipt_topic_name(topic.name),
            roles=(TopicRole.REPLAYED,),
            partitions=1,
            config={"cleanup.policy": "compact"},
        )
        for topic in topology.topics
        if TopicRole.DEAD_LETTER in topic.roles
    ]
    standby_topics = [
        replace(
            each,
            name=standby_topic_name(topology.app),
            roles=(TopicRole.STANDBYS,),
            config=STANDBY_TOPIC_CONFIG,
        )
        for each in receipt_topics
        if settings.standby_replicas
    ]
    limit_bytes = compute_limit_for_producer(settings.kafka)
    raised = {TOPIC_LIMIT_CONFIG: str(limit_bytes)} if limit_bytes > BROKER_DEFAULT_BYTES else {}
    sized = [
        replace(each, config={**raised, **each.config}) if each.roles[0] in _SIZED_ROLES else each
        for each in topology.topics
    ]
    topics = (*sized, *receipt_topics, *standby_topics)
    needs = {**_OPERATIONS, **_HISTORY_OPERATIONS} if settings.state_history_ms else _OPERATIONS
    return KafkaResources(
        topics,
        topology.app,
        prefix,
        settings.transaction_timeout_ms,
        (
            *(acl for topic in topics for acl in _list_topic_acls(topic, needs)),
            RequiredAcl(
                AclResourceType.GROUP,
                topology.app,
                AclPatternType.LITERAL,
                ("DESCRIBE", "READ"),
                "group membership and transactional offset commits",
            ),
            RequiredAcl(
                AclResourceType.TRANSACTIONAL_ID,
                prefix,
                AclPatternType.PREFIXED,
                ("DESCRIBE", "WRITE"),
                "transactions, and fencing of failed workers",
            ),
            *(_list_upgrade_acls(topology.app, other) if (other := settings.predecessor) else ()),
        ),
    )


_OperationsByRole = dict[TopicRole, tuple[tuple[str, ...], str]]
"""Maps a topic's role, such as changelog, to the ACL operations it needs and the reason."""

_OPERATIONS: _OperationsByRole = {
    TopicRole.CHANGELOG: (("READ", "WRITE"), "state"),
    TopicRole.REPARTITION: (
        ("READ", "WRITE", "DELETE"),
        "repartitioning; processed records are deleted",
    ),
    TopicRole.OUTBOX: (("READ", "WRITE", "DELETE"), "outbox of a sink; delivered rows are deleted"),
    TopicRole.DEAD_LETTER: (("READ", "WRITE"), "writing and reading dead-letter records"),
    TopicRole.LATE: (("READ", "WRITE"), "writing and reading late records"),
    TopicRole.POSITIONS: (("READ", "WRITE"), "offset backup and metadata records"),
    TopicRole.MOMENTS: (("READ", "WRITE", "ALTER_CONFIGS"), "state history for 'onceflow replay'"),
    TopicRole.LEADER: (("READ",), "leader election; not needed with topic_disable_leader"),
    TopicRole.REPLAYED: (("READ", "WRITE"), "'onceflow dlq' tracks replayed records"),
    TopicRole.STANDBYS: (("READ", "WRITE"), "placement of standby replicas"),
    TopicRole.PATTERN: (("READ",), "placeholder of a topic pattern"),
    TopicRole.SOURCE: (("READ",), "input"),
    TopicRole.OUTPUT: (("WRITE",), "output"),
    TopicRole.NAMED: (("READ", "WRITE"), "declared; unknown whether it is input or output"),
}


_HISTORY_OPERATIONS: _OperationsByRole = {
    TopicRole.CHANGELOG: (
        ("READ", "WRITE", "ALTER_CONFIGS"),
        "state; state_history delays compaction",
    )
}


def _list_topic_acls(topic: TopicNode, operations_of: _OperationsByRole) -> Iterator[RequiredAcl]:
    roles = (TopicRole.PATTERN,) if TopicRole.PATTERN in topic.roles else topic.roles
    needs = [operations_of[role] for role in roles]
    operations = {"DESCRIBE", "DESCRIBE_CONFIGS"}.union(*(each for each, _ in needs))
    user = AclNeededBy.COMMANDS if TopicRole.REPLAYED in topic.roles else AclNeededBy.WORKERS
    kind, name, literal = AclResourceType.TOPIC, topic.name, AclPatternType.LITERAL
    yield RequiredAcl(
        kind, name, literal, tuple(sorted(operations)), "; ".join(w for _, w in needs), user
    )
    if TopicRole.SOURCE in roles and "WRITE" not in operations:
        why = "'onceflow dlq replay' writes to the input topic"
        yield RequiredAcl(kind, name, literal, ("WRITE",), why, AclNeededBy.COMMANDS)


def _list_upgrade_acls(own: str, old: str) -> Iterator[RequiredAcl]:
    """Yield the ACLs that the application ``own`` needs for a blue/green upgrade from ``old``."""
    kind, literal = AclResourceType.TOPIC, AclPatternType.LITERAL
    operations = ("DESCRIBE", "READ", "WRITE")
    yield RequiredAcl(
        kind,
        offset_backup_topic_name(old),
        literal,
        operations,
        f"blue/green upgrade: whether {own} or {old} is active",
    )
    why = f"blue/green upgrade: dead-letter records of {old}"
    yield RequiredAcl(kind, dead_letter_topic_name(old), literal, ("DESCRIBE", "READ"), why)
    # The names of the old version's changelogs are unknown without its code, so use a prefixed ACL.
    why = (
        f"blue/green upgrade: changelogs of {old}. For a rollback, the workers of {old} need the "
        f"same ACL on {own}-, and DESCRIBE on the group {own}"
    )
    yield RequiredAcl(
        kind, f"{old}-", AclPatternType.PREFIXED, ("DESCRIBE", "DESCRIBE_CONFIGS", "READ"), why
    )
    yield RequiredAcl(
        AclResourceType.GROUP,
        old,
        literal,
        ("DESCRIBE",),
        f"blue/green upgrade: committed offsets of {old}",
    )
    ids, writing = AclResourceType.TRANSACTIONAL_ID, ("DESCRIBE", "WRITE")
    for version in (old, own):
        yield RequiredAcl(
            ids,
            role_writer_txn_id(version),
            literal,
            writing,
            "blue/green upgrade: cutover and rollback",
        )
    commands, why = AclNeededBy.COMMANDS, f"'onceflow upgrade finish' and 'dlq replay --of {old}'"
    yield RequiredAcl(
        kind, f"{old}-", AclPatternType.PREFIXED, ("CREATE", "DELETE", "WRITE"), why, commands
    )
    yield RequiredAcl(AclResourceType.GROUP, old, literal, ("DELETE",), why, commands)
    yield RequiredAcl(
        ids, transactional_id(old, ""), AclPatternType.PREFIXED, writing, why, commands
    )


def use_prefixed_acls(resources: KafkaResources) -> KafkaResources:
    """Replace the ACLs on the application's internal topics with one ACL on their common prefix.

    Tables and sinks that are added later then need no new ACL.
    """
    prefix = f"{resources.group}-"
    own = {each.name for each in resources.topics if each.is_own and each.name.startswith(prefix)}
    on_own = [each for each in resources.rights if each.name in own]
    together = RequiredAcl(
        AclResourceType.TOPIC,
        prefix,
        AclPatternType.PREFIXED,
        tuple(sorted({operation for each in on_own for operation in each.operations})),
        "the application's internal topics",
    )
    others = (each for each in resources.rights if each not in on_own)
    return replace(resources, rights=(together, *others))


def format_setup_commands(resources: KafkaResources, principal: str) -> Iterator[str]:
    """Yield shell commands that create the topics and grant the ACLs with Kafka's own tools.

    They expect the brokers in ``$BOOTSTRAP``. Existing topics are not changed.
    """
    kafka = '--bootstrap-server "$BOOTSTRAP"'
    for topic in resources.topics:
        replication = (
            f" --replication-factor {topic.replication_factor}"
            if topic.replication_factor > 0
            else ""
        )
        in_sync = build_in_sync_config(topic.replication_factor)
        config = "".join(
            f" --config {shlex.quote(f'{name}={value}')}"
            for name, value in sorted({**in_sync, **topic.config}.items())
        )
        yield (
            f"kafka-topics.sh {kafka} --create --if-not-exists --topic {shlex.quote(topic.name)} "
            f"--partitions {topic.partitions}{replication}{config}"
        )
    for acl in resources.rights:
        operations = "".join(
            f" --operation {operation.title().replace('_', '')}" for operation in acl.operations
        )
        yield (
            f"kafka-acls.sh {kafka} --add --allow-principal {shlex.quote(principal)}{operations} "
            f"--{acl.resource} {shlex.quote(acl.name)} "
            f"--resource-pattern-type {acl.pattern.value}"
        )
