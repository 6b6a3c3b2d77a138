"""``onceflow topology``: shows the parts of an application, or what it needs in Kafka."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from onceflow.cli.printing import print_json, print_table, print_text, say
from onceflow.cli.target import AppPath, TargetOptions, runtime_at, with_names
from onceflow.errors import OnceflowError

if TYPE_CHECKING:
    from onceflow.engine.runtime.topology_description import TableNode, TopicNode, Topology
    from onceflow.operate.state_history_cost import PastCost
    from onceflow.operate.topology import Resources

app = typer.Typer()


@app.command(epilog="Exit codes: 0 ok, 2 usage or configuration error.")
def topology(
    app_path: AppPath,
    *,
    resources: Annotated[
        bool,
        typer.Option(
            "--resources",
            help="Show the Kafka resources that the application needs instead of its topology: "
            "topics, consumer group, transactional ids and ACLs.",
        ),
    ] = False,
    principal: Annotated[
        str,
        typer.Option(
            "--principal", help="With -o commands: the principal that is granted the ACLs."
        ),
    ] = "User:onceflow",
    rules: Annotated[
        Literal["literal", "prefixed"],
        typer.Option(
            "--rules",
            help="ACL pattern for the internal topics: one ACL per topic (literal), or one ACL for "
            "all names that begin with the application id and '-' (prefixed).",
        ),
    ] = "literal",
    output: Annotated[
        Literal["table", "json", "mermaid", "commands"],
        typer.Option(
            "--output",
            "-o",
            help="Output format. mermaid: a diagram of the topology. commands: the kafka-topics.sh "
            "and kafka-acls.sh commands that create the topics and ACLs.",
        ),
    ] = "table",
) -> None:
    """Show an application's topics, agents, tables and sinks, and how they are connected.

    The command needs no running broker. It finds an agent's output topics by
    looking for their variable names in the agent's code. With state_history,
    --resources also queries Kafka to estimate the size of the state history.

    Example: onceflow topology shop:app -o mermaid

    Example: onceflow topology shop:app --resources -o commands --principal User:shop
    """
    from onceflow.engine.runtime.topology_description import topology_of
    from onceflow.operate.topology import commands_of, mermaid_of, resources_of, with_prefixes

    runtime = with_names(runtime_at(app_path))
    found = topology_of(runtime)
    needed = resources_of(found, runtime.context.settings)
    if resources and (keep_ms := runtime.context.settings.keep_past_ms):
        needed = replace(needed, past=_cost(app_path, found, keep_ms))
    if rules == "prefixed":
        needed = with_prefixes(needed)
    match output:
        case "commands":
            print_text("\n".join(commands_of(needed, principal)))
        case "mermaid":
            print_text(mermaid_of(found).removesuffix("\n"))
        case "json":
            print_json(needed if resources else found)
        case "table" if resources:
            print_resources(needed)
        case "table":
            print_parts(found)
    for note in found.notes:
        say(note)


def _cost(app_path: str, found: Topology, keep_ms: int) -> PastCost | None:
    """Return what the kept past costs; say why if Kafka does not answer."""
    from onceflow.operate.state_history_cost import past_cost

    try:
        config = TargetOptions().answering(app_path).config
        return past_cost(config, [each.changelog for each in found.tables], keep_ms)
    except OnceflowError as error:
        say(f"Cannot estimate the cost of keep_past: {error}")
        return None


def print_parts(topology: Topology) -> None:
    """Print the agents with their inputs and outputs, then joins, topics, tables and sinks."""
    topology = topology.folded()
    labels = {f"sink:{each.name}": each.called for each in topology.sinks}
    print_text(f"application {topology.app}")

    def out_of(agent: str, *kinds: str) -> str:
        edges = (edge for edge in topology.edges if edge.start == f"agent:{agent}")
        return _names(edge.end for edge in edges if edge.kind in kinds)

    print_table(
        (
            {
                "agent": agent.name,
                "concurrency": agent.concurrency,
                "reads": _names(e.start for e in topology.edges if e.end == f"agent:{agent.name}"),
                "tables": out_of(agent.name, "uses"),
                "sends to": out_of(agent.name, "sends", "repartitions"),
                "sinks": ", ".join(
                    labels[e.end]
                    for e in topology.edges
                    if e.start == f"agent:{agent.name}" and e.end in labels
                ),
                "on error": agent.on_error,
            }
            for agent in topology.agents
        ),
        title="agents",
    )
    joins = (
        {"join": j.name, "left": _names(j.left), "right": _names(j.right), "how": j.how, "by": j.by}
        for j in topology.joins
    )
    print_table(joins, title="joins")
    _print_topics(topology.topics)
    print_table(
        (
            {
                "table": table.name,
                "kind": table.kind,
                "windows": _windows(table),
                "partitions": table.partitions,
                "changelog": table.changelog,
            }
            for table in topology.tables
        ),
        title="tables",
    )
    sinks = (
        {"sink": each.called, "name": each.name, "delivery": each.delivery}
        for each in topology.sinks
    )
    print_table(sinks, title="sinks")


def print_resources(resources: Resources) -> None:
    """Print the topics, rights and ids that the application needs in Kafka."""
    _print_topics(resources.topics)
    print_table(
        (
            {
                "resource": right.resource,
                "name": f"{right.name}*" if right.pattern == "prefixed" else right.name,
                "operations": ", ".join(right.operations),
                "needed by": right.needed_by,
                "purpose": right.why,
            }
            for right in resources.rights
        ),
        title="ACLs",
    )
    print_text(
        f"consumer group {resources.group}; transactional ids begin with "
        f"{resources.transactional_ids}; transaction timeout {resources.transaction_timeout_ms} ms"
    )
    if (past := resources.past) is not None:
        print_text(
            f"keep_past, estimated from the last hour: the changelogs retain {past.writes:,} "
            f"table writes, or {past.size_bytes / 1e9:,.1f} GB per replica before compression; a "
            f"worker needs {past.restore_s / 60:,.0f} min to restore them"
        )


def _print_topics(topics: Iterable[TopicNode]) -> None:
    print_table(
        (
            {
                "topic": topic.name,
                "purpose": ", ".join(role.replace("_", " ") for role in topic.roles),
                "partitions": topic.partitions,
                "replicas": max(topic.replication_factor, 0) or "broker default",
                "settings": ", ".join(
                    f"{key}={value}" for key, value in sorted(topic.config.items())
                ),
            }
            for topic in topics
        ),
        title="topics",
    )


def _windows(table: TableNode) -> str:
    if table.windows is None:
        return ""
    shape = table.windows
    step = "" if shape.step_s == shape.size_s else f" every {shape.step_s:g} s"
    kept = "forever" if shape.expires_s is None else f"{shape.expires_s:g} s"
    return f"{shape.size_s:g} s{step}, kept {kept}"


def _names(nodes: Iterable[str]) -> str:
    return ", ".join(sorted({node.partition(":")[2] for node in nodes}))
