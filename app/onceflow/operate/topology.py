"""An application's topology as a drawing, and the topics, ids and rights that it needs in Kafka.

The drawing is a Mermaid flow chart, which GitHub and many Markdown viewers show.

Operators need the list if applications may not create topics, or if every right is granted
separately. It has the fewest rights that workers need, those that commands need in addition, and
the reason for each. Kafka need not run.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from dataclasses import dataclass, replace
from enum import StrEnum

from onceflow.engine.clients.context import dead_letter_topic, positions_topic
from onceflow.engine.clients.kafka_clients import transactional_id
from onceflow.engine.clients.upgrade_role_writer import roles_id
from onceflow.engine.runtime.topology_description import EdgeKind, TopicNode, TopicRole, Topology
from onceflow.operate.dlq.dead_letters import notes_topic
from onceflow.operate.state_history_cost import PastCost
from onceflow.settings import Settings

_SHAPES = {
    "topic": ('[["', '"]]'),
    "agent": ('("', '")'),
    "table": ('[("', '")]'),
    "sink": ('[/"', '"/]'),
    "join": ('{{"', '"}}'),
}
"""Brackets that give a node its shape: topics as queues, tables as cylinders."""

_ARROWS = {EdgeKind.USES: "<-->", EdgeKind.LOGS: "-.->"}


def mermaid_of(topology: Topology) -> str:
    """Return the flow chart as text that ends with a newline; each join is one node."""
    topology = topology.folded()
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
        kind, _, shown = name.partition(":")
        shown = labels.get(name) or shown
        opening, closing = _SHAPES[kind]
        lines.append(f"    {node}{opening}{_escaped(shown)}{closing}")
    for edge in topology.edges:
        arrow = _ARROWS.get(edge.kind, "-->")
        lines.append(f"    {ids[edge.start]} {arrow}|{edge.kind.value}| {ids[edge.end]}")
    return "\n".join(lines) + "\n"


def _escaped(text: str) -> str:
    """Escape characters that have a meaning in Mermaid."""
    return text.replace("&", "&amp;").replace('"', "&quot;").replace("<", "&lt;")


class ResourceType(StrEnum):
    """Type of the resource that a right applies to."""

    TOPIC = "topic"
    GROUP = "group"
    TRANSACTIONAL_ID = "transactional-id"


class Pattern(StrEnum):
    """Whether a right applies to one name, or to all names that begin with it."""

    LITERAL = "literal"
    PREFIXED = "prefixed"


class NeededBy(StrEnum):
    """Whether workers or only commands need a right."""

    WORKERS = "workers"
    COMMANDS = "commands"
    """Only commands such as ``dlq replay`` need it."""


@dataclass(frozen=True, slots=True)
class Right:
    """A right that the application's principal needs."""

    resource: ResourceType
    name: str
    pattern: Pattern
    operations: tuple[str, ...]
    why: str
    needed_by: NeededBy = NeededBy.WORKERS


@dataclass(frozen=True, slots=True)
class Resources:
    """What an application needs in Kafka; ``past`` is None if that is not kept, or not known."""

    topics: tuple[TopicNode, ...]
    group: str
    transactional_ids: str
    transaction_timeout_ms: int
    rights: tuple[Right, ...]
    past: PastCost | None = None


def resources_of(topology: Topology, settings: Settings) -> Resources:
    """Return the topics, ids and rights that an application needs in Kafka."""
    prefix = transactional_id(topology.app, "")
    notes = [
        replace(
            topic,
            name=notes_topic(topic.name),
            roles=(TopicRole.REPLAYED,),
            partitions=1,
            config={"cleanup.policy": "compact"},
        )
        for topic in topology.topics
        if TopicRole.DEAD_LETTER in topic.roles
    ]
    topics = (*topology.topics, *notes)
    needs = {**_OPERATIONS, **_KEEPING_PAST} if settings.keep_past_ms else _OPERATIONS
    return Resources(
        topics,
        topology.app,
        prefix,
        settings.transaction_timeout_ms,
        (
            *(right for topic in topics for right in _rights_on(topic, needs)),
            Right(
                ResourceType.GROUP,
                topology.app,
                Pattern.LITERAL,
                ("DESCRIBE", "READ"),
                "group membership and transactional offset commits",
            ),
            Right(
                ResourceType.TRANSACTIONAL_ID,
                prefix,
                Pattern.PREFIXED,
                ("DESCRIBE", "WRITE"),
                "transactions, and fencing of failed workers",
            ),
            *(_rights_beside(topology.app, other) if (other := settings.predecessor) else ()),
        ),
    )


_Needs = dict[TopicRole, tuple[tuple[str, ...], str]]
"""Operations on topics, with the reason."""

_OPERATIONS: _Needs = {
    TopicRole.CHANGELOG: (("READ", "WRITE"), "state"),
    TopicRole.REPARTITION: (
        ("READ", "WRITE", "DELETE"),
        "repartitioning; processed records are deleted",
    ),
    TopicRole.OUTBOX: (("READ", "WRITE", "DELETE"), "outbox of a sink; delivered rows are deleted"),
    TopicRole.DEAD_LETTER: (("READ", "WRITE"), "writing and reading dead-letter records"),
    TopicRole.POSITIONS: (("READ", "WRITE"), "offset backup and metadata records"),
    TopicRole.MOMENTS: (("READ", "WRITE", "ALTER_CONFIGS"), "state history for 'onceflow replay'"),
    TopicRole.LEADER: (("READ",), "leader election; not needed with topic_disable_leader"),
    TopicRole.REPLAYED: (("READ", "WRITE"), "'onceflow dlq' tracks replayed records"),
    TopicRole.SOURCE: (("READ",), "input"),
    TopicRole.OUTPUT: (("WRITE",), "output"),
    TopicRole.NAMED: (("READ", "WRITE"), "declared; unknown whether it is input or output"),
}


_KEEPING_PAST: _Needs = {
    TopicRole.CHANGELOG: (("READ", "WRITE", "ALTER_CONFIGS"), "state; keep_past delays compaction")
}


def _rights_on(topic: TopicNode, operations_of: _Needs) -> Iterator[Right]:
    needs = [operations_of[role] for role in topic.roles]
    operations = {"DESCRIBE", "DESCRIBE_CONFIGS"}.union(*(each for each, _ in needs))
    user = NeededBy.COMMANDS if TopicRole.REPLAYED in topic.roles else NeededBy.WORKERS
    kind, name, whole = ResourceType.TOPIC, topic.name, Pattern.LITERAL
    yield Right(kind, name, whole, tuple(sorted(operations)), "; ".join(w for _, w in needs), user)
    if TopicRole.SOURCE in topic.roles and "WRITE" not in operations:
        why = "'onceflow dlq replay' writes to the input topic"
        yield Right(kind, name, whole, ("WRITE",), why, NeededBy.COMMANDS)


def _rights_beside(own: str, old: str) -> Iterator[Right]:
    """Yield the rights with which a new version follows an old one, and takes over from it.

    The old version's code is not at hand, so its tables are covered by a prefix.
    """
    kind, literal = ResourceType.TOPIC, Pattern.LITERAL
    every = ("DESCRIBE", "READ", "WRITE")
    yield Right(
        kind,
        positions_topic(old),
        literal,
        every,
        f"blue/green upgrade: whether {own} or {old} is active",
    )
    why = f"blue/green upgrade: dead-letter records of {old}"
    yield Right(kind, dead_letter_topic(old), literal, ("DESCRIBE", "READ"), why)
    why = (
        f"blue/green upgrade: changelogs of {old}. For a rollback, the workers of {old} need the "
        f"same ACL on {own}-, and DESCRIBE on the group {own}"
    )
    yield Right(kind, f"{old}-", Pattern.PREFIXED, ("DESCRIBE", "DESCRIBE_CONFIGS", "READ"), why)
    yield Right(
        ResourceType.GROUP,
        old,
        literal,
        ("DESCRIBE",),
        f"blue/green upgrade: committed offsets of {old}",
    )
    ids, writing = ResourceType.TRANSACTIONAL_ID, ("DESCRIBE", "WRITE")
    for version in (old, own):
        yield Right(
            ids, roles_id(version), literal, writing, "blue/green upgrade: cutover and rollback"
        )
    commands, why = NeededBy.COMMANDS, f"'onceflow upgrade finish' and 'dlq replay --of {old}'"
    yield Right(kind, f"{old}-", Pattern.PREFIXED, ("CREATE", "DELETE", "WRITE"), why, commands)
    yield Right(ResourceType.GROUP, old, literal, ("DELETE",), why, commands)
    yield Right(ids, transactional_id(old, ""), Pattern.PREFIXED, writing, why, commands)


def with_prefixes(resources: Resources) -> Resources:
    """Replace the rights on the application's own topics by one right on their common prefix.

    Tables and sinks that are added later then need no new right.
    """
    prefix = f"{resources.group}-"
    own = {each.name for each in resources.topics if each.is_own and each.name.startswith(prefix)}
    on_own = [each for each in resources.rights if each.name in own]
    together = Right(
        ResourceType.TOPIC,
        prefix,
        Pattern.PREFIXED,
        tuple(sorted({operation for each in on_own for operation in each.operations})),
        "the application's internal topics",
    )
    others = (each for each in resources.rights if each not in on_own)
    return replace(resources, rights=(together, *others))


def commands_of(resources: Resources, principal: str) -> Iterator[str]:
    """Yield shell commands with Kafka's own tools that create the topics and grant the rights.

    They expect the brokers in ``$BOOTSTRAP``. Existing topics are not changed.
    """
    kafka = '--bootstrap-server "$BOOTSTRAP"'
    for topic in resources.topics:
        replication = (
            f" --replication-factor {topic.replication_factor}"
            if topic.replication_factor > 0
            else ""
        )
        config = "".join(
            f" --config {shlex.quote(f'{name}={value}')}"
            for name, value in sorted(topic.config.items())
        )
        yield (
            f"kafka-topics.sh {kafka} --create --if-not-exists --topic {shlex.quote(topic.name)} "
            f"--partitions {topic.partitions}{replication}{config}"
        )
    for right in resources.rights:
        operations = "".join(
            f" --operation {operation.title().replace('_', '')}" for operation in right.operations
        )
        yield (
            f"kafka-acls.sh {kafka} --add --allow-principal {shlex.quote(principal)}{operations} "
            f"--{right.resource} {shlex.quote(right.name)} "
            f"--resource-pattern-type {right.pattern.value}"
        )
