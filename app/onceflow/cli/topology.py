"""``onceflow topology``: shows an application's topology, or the Kafka resources that it needs."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from onceflow.cli.console_output import print_json, print_message, print_table, print_text
from onceflow.cli.target_app_options import (
    AppPath,
    KafkaConnectionOptions,
    adopt_existing_topic_names,
)
from onceflow.errors import OnceflowError

if TYPE_CHECKING:
    from onceflow.engine.runtime.runtime import EngineRuntime
    from onceflow.engine.runtime.topology_description import TableNode, TopicNode, Topology
    from onceflow.operate.state_history_cost import StateHistoryCost
    from onceflow.operate.topology_export import KafkaResources

app = typer.Typer()

_BROKER_WAIT_S = 3.0


@app.command(epilog="Exit codes: 0 ok, 2 usage or configuration error.")
def topology(
    app_path: AppPath,
    *,
    resources: Annotated[
        bool,
        typer.Option(
            "--resources",
            description="Show the Kafka resources that the application needs instead of its "
            "topology: topics, consumer group, transactional ids and ACLs.",
        ),
    ] = False,
    principal: Annotated[
        str,
        typer.Option(
            "--principal", description="With -o commands: the principal that is granted the ACLs."
        ),
    ] = "User:onceflow",
    rules: Annotated[
        Literal["literal", "prefixed"],
        typer.Option(
            "--rules",
            description="ACL pattern for the internal topics: one ACL per topic (literal), or one "
            "ACL for all names that begin with the application id and '-' (prefixed).",
        ),
    ] = "literal",
    output: Annotated[
        Literal["table", "json", "mermaid", "commands"],
        typer.Option(
            "--output",
            "-o",
            description="Output format. mermaid: a diagram of the topology. commands: the "
            "kafka-topics.sh and kafka-acls.sh commands that create the topics and ACLs.",
        ),
    ] = "table",
) -> None:
    """Show an application's topics, agents, tables and sinks, and how they are connected.

    The command needs no running broker. If one responds, the result includes
    the edges that the application's workers have observed.

    If the application sets state_history, then --resources also estimates the
    size of the state history. This estimate does query Kafka.

    Example: onceflow topology shop:app -o mermaid

    Example: onceflow topology shop:app --resources -o commands --principal User:shop
    """
    from onceflow.engine.runtime.runtime import get_runtime
    from onceflow.engine.runtime.topology_description import describe_topology
    from onceflow.operate.topology_export import (
        format_setup_commands,
        list_required_resources,
        render_mermaid,
        use_prefixed_acls,
    )

    target = KafkaConnectionOptions().resolve_app_and_cluster(app_path, _BROKER_WAIT_S)
    runtime = adopt_existing_topic_names(get_runtime(target.app))
    _load_observed_edges(runtime)
    described = describe_topology(runtime)
    needed = list_required_resources(described, runtime.context.settings)
    if resources and (keep_ms := runtime.context.settings.state_history_ms):
        needed = replace(needed, past=_estimate_history_cost(app_path, described, keep_ms))
    if rules == "prefixed":
        needed = use_prefixed_acls(needed)
    match output:
        case "commands":
            print_text("\n".join(format_setup_commands(needed, principal)))
        case "mermaid":
            print_text(render_mermaid(described).removesuffix("\n"))
        case "json":
            print_json(needed if resources else described)
        case "table" if resources:
            print_resources(needed)
        case "table":
            print_topology(described)
    for note in described.notes:
        print_message(note)
    for each in described.patterns if resources else ():
        print_message(f"Future topics that match {each.pattern} need the ACLs of an input too.")


def _load_observed_edges(runtime: EngineRuntime) -> None:
    from onceflow.engine.runtime.repartition_topic_names import load_stored_topology
    from onceflow.kafka.errors import check_local_broker_listens

    try:
        check_local_broker_listens(runtime.clients.config.bootstrap_servers)
        runtime.clients.admin.timeout_s = _BROKER_WAIT_S
        load_stored_topology(runtime)
    except OnceflowError:
        print_message("Kafka is unavailable: this is the topology of a first start.")


def _estimate_history_cost(
    app_path: str, described: Topology, keep_ms: int
) -> StateHistoryCost | None:
    """Estimate the storage and restore time that ``keep_ms`` of state history would need.

    If the estimate fails, print the reason and return None.
    """
    from onceflow.operate.state_history_cost import estimate_history_cost

    try:
        config = KafkaConnectionOptions().connect_to_app_and_cluster(app_path).config
        return estimate_history_cost(config, [each.changelog for each in described.tables], keep_ms)
    except OnceflowError as error:
        print_message(f"Cannot estimate the cost of state_history: {error}")
        return None


def print_topology(topology: Topology) -> None:
    """Print the agents with their connections, then edges, joins, topics, tables and sinks."""
    topology = topology.with_joins_collapsed()
    labels = {f"sink:{each.name}": each.called for each in topology.sinks}
    print_text(f"application {topology.app}")

    def format_outputs(agent: str, *kinds: str) -> str:
        edges = (edge for edge in topology.edges if edge.start == f"agent:{agent}")
        return _format_node_names(edge.end for edge in edges if edge.kind in kinds)

    print_table(
        (
            {
                "agent": agent.name,
                "concurrency": agent.concurrency,
                "reads": _format_node_names(
                    e.start for e in topology.edges if e.end == f"agent:{agent.name}"
                ),
                "tables": format_outputs(agent.name, "uses"),
                "sends to": format_outputs(agent.name, "sends", "repartitions"),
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
    edges = (
        {
            "from": e.start.replace(":", " ", 1),
            "edge": e.kind,
            "to": _format_node_names([e.end]),
            "origin": e.origin,
        }
        for e in topology.edges
        if e.kind in ("uses", "sends")
    )
    print_table(edges, title="edges")
    _print_joins_and_patterns(topology)
    _print_topics(topology.topics)
    print_table(
        (
            {
                "table": table.name,
                "kind": ", ".join(filter(None, [table.kind, table.describe_ttl()])),
                "windows": _format_windows(table),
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


def _print_joins_and_patterns(topology: Topology) -> None:
    joins = (
        {
            "join": j.name,
            "left": _format_node_names(j.left),
            "right": _format_node_names(j.right),
            "how": j.how,
            "by": j.by,
        }
        for j in topology.joins
    )
    print_table(joins, title="joins")
    patterns = (
        {"pattern": e.pattern, "reads": ", ".join(e.topics) or "nothing"} for e in topology.patterns
    )
    print_table(patterns, title="patterns")


def print_resources(resources: KafkaResources) -> None:
    """Print the topics, ACLs and ids that the application needs in Kafka."""
    _print_topics(resources.topics)
    print_table(
        (
            {
                "resource": acl.resource,
                "name": f"{acl.name}*" if acl.pattern == "prefixed" else acl.name,
                "operations": ", ".join(acl.operations),
                "needed by": acl.needed_by,
                "purpose": acl.why,
            }
            for acl in resources.rights
        ),
        title="ACLs",
    )
    print_text(
        f"consumer group {resources.group}; transactional ids begin with "
        f"{resources.transactional_ids}; transaction timeout {resources.transaction_timeout_ms} ms"
    )
    if (history_cost := resources.past) is not None:
        print_text(
            "state_history, estimated from the last hour: the changelogs retain "
            f"{history_cost.writes:,} table writes, or {history_cost.size_bytes / 1e9:,.1f} GB per "
            f"replica before compression; a worker needs {history_cost.restore_s / 60:,.0f} min to "
            "restore them"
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


def _format_windows(table: TableNode) -> str:
    if table.windows is None:
        return ""
    shape = table.windows
    step = "" if shape.step_s == shape.size_s else f" every {shape.step_s:.15g} s"
    retention = "forever" if shape.expires_s is None else f"{shape.expires_s:.15g} s past the end"
    unit, zone, offset_s = (getattr(shape, each, None) for each in ("unit", "zone", "offset_s"))
    size = f"1 {unit} in {zone}" if unit else f"{shape.size_s:.15g} s"
    offset = f", offset {offset_s:.15g} s" if offset_s else ""
    return f"{size}{step}{offset}, kept {retention}"


def _format_node_names(nodes: Iterable[str]) -> str:
    return ", ".join(sorted({node.partition(":")[2] for node in nodes}))
