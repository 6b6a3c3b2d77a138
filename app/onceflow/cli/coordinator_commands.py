"""``onceflow meta``: runs coordinator nodes, shows their status, and adds or removes nodes.

The consensus modules are imported only when a command runs, so that ``--help`` is fast.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import orjson
import typer

from onceflow.cli import coordinator_kv
from onceflow.cli.console_output import print_result, print_table, print_text
from onceflow.cli.coordinator_options import (
    CoordinatorConnectionOptions,
    CoordinatorNodeOptions,
    parse_member,
)
from onceflow.cli.shared_options import OutputOption, with_dataclass_options

if TYPE_CHECKING:
    from onceflow_consensus.transport.codec import ChangeMemberRequest

app = typer.Typer(
    description="Run and manage the coordinator cluster (Raft or Multi-Paxos). The coordinator "
    "stores a log of the transactions of two-phase-commit sinks, and a small key-value store. Its "
    "nodes are called members. See 'onceflow docs in-doubt'.",
    no_args_is_help=True,
    epilog="Exit codes: 0 success; 1 failure; 2 usage or configuration error; 3 the coordinator "
    "cluster is unreachable; 4 data at risk (find the cause before you restart).",
)
app.add_typer(coordinator_kv.app, name="kv")


@app.command()
@with_dataclass_options(CoordinatorNodeOptions)
def serve(serving: CoordinatorNodeOptions) -> None:
    """Run a coordinator node until SIGTERM or Ctrl-C.

    Without --member, the node forms a single-node cluster, for development. A
    cluster of three nodes tolerates the loss of one node, and a cluster of
    five tolerates the loss of two. Beyond loopback, a node needs TLS and a token.

    Example: onceflow meta serve --id 1 --dir data/meta --member 1=10.0.0.1:7400,10.0.0.1:7401
    --member 2=10.0.0.2:7400,10.0.0.2:7401 --member 3=10.0.0.3:7400,10.0.0.3:7401
    --peer-tls tls/peers --client-tls tls/clients --token-file token
    """
    from onceflow.cli.coordinator_serve import run_node

    options = serving.to_server_options()
    serving.check_exposure(options.listen)
    run_node(options, serving.http, serving.build_http_security(), serving.trace)


@app.command()
@with_dataclass_options(CoordinatorConnectionOptions)
def status(connection: CoordinatorConnectionOptions, output: OutputOption = "table") -> None:
    """Show the status of the first node that responds, and its view of the cluster.

    The exit code is 3 if no node responds.

    Example: onceflow meta status --endpoints 10.0.0.1:7401 -o json
    """
    node_status = fetch_node_status(connection)
    lines = [
        f"{name:<16}{node_status[name]}"
        for name in node_status
        if name not in ("members", "metrics")
    ]
    print_result(node_status, output, "\n".join(lines))
    if output == "table":
        _print_members(node_status["members"])


@app.command()
@with_dataclass_options(CoordinatorConnectionOptions)
def transfer(
    connection: CoordinatorConnectionOptions,
    peer_id: Annotated[
        int, typer.Argument(metavar="ID", ge=1, description="Node id of the new leader.")
    ],
    output: OutputOption = "table",
) -> None:
    """Transfer leadership to another node. This takes milliseconds and loses no data.

    Example: onceflow meta transfer 2
    """
    from onceflow.cli.coordinator_requests import run_with_coordinator_client
    from onceflow_consensus.transport.codec import TransferLeadershipRequest

    run_with_coordinator_client(
        connection,
        lambda client: client.ask(lambda number: TransferLeadershipRequest(number, peer_id)),
    )
    print_result({"leader": peer_id}, output, f"node {peer_id} is now the leader")


@app.command()
@with_dataclass_options(CoordinatorConnectionOptions)
def backup(
    connection: CoordinatorConnectionOptions,
    file: Annotated[Path, typer.Argument(description="File to write. It must not exist.")],
    *,
    stale: Annotated[
        bool,
        typer.Option(
            "--stale",
            description="Back up the first node that responds, even if the cluster has no leader. "
            "The latest changes may be missing.",
        ),
    ] = False,
    output: OutputOption = "table",
) -> None:
    """Back up the cluster's state to a file. If the backup fails, no file is created.

    Example: onceflow meta backup meta-2026-11-24.bin
    """
    from onceflow.cli.coordinator_backup import back_up_coordinator_state

    result = back_up_coordinator_state(connection, file, is_stale_enough=stale)
    summary = f"{file}: {result['bytes']} bytes, state at log index {result['index']}"
    print_result(result, output, summary)


@app.command()
@with_dataclass_options(CoordinatorNodeOptions)
def restore(
    serving: CoordinatorNodeOptions,
    file: Annotated[Path, typer.Argument(description="A file written by 'meta backup'.")],
) -> None:
    """Restore a backup into the empty data directory of one node of a new cluster.

    Run this command for each node of the new cluster, with the same file and
    the same --member list. Give the cluster a new name with --cluster. Then
    start the nodes with the same options.

    Example: onceflow meta restore meta.bin --id 1 --dir data/meta --cluster onceflow-2
    """
    from onceflow.cli.coordinator_backup import restore_backup

    index = restore_backup(serving.to_server_options(), file)
    print_text(
        f"Restored node {serving.peer_id} of cluster {serving.cluster!r} at log index {index}. "
        "Restore the other nodes in the same way, then start all nodes."
    )


_COLUMNS = ("id", "role", "is_leader", "is_connected", "peer_address", "client_address")

members = typer.Typer(
    description="""List, add, promote or remove the nodes of the cluster.

    Example: onceflow meta members -o json
    """,
    invoke_without_command=True,
)

MemberId = Annotated[int, typer.Argument(metavar="ID", ge=1, description="The node id.")]


@members.callback()
@with_dataclass_options(CoordinatorConnectionOptions)
def show_members(
    connection: CoordinatorConnectionOptions, ctx: typer.Context, output: OutputOption = "table"
) -> None:
    """List the nodes, as seen by the first node that responds."""
    if ctx.invoked_subcommand is None:
        print_result(fetch_node_status(connection)["members"], output, _print_members)


@members.command()
@with_dataclass_options(CoordinatorConnectionOptions)
def add(
    connection: CoordinatorConnectionOptions,
    member: Annotated[
        str,
        typer.Argument(
            metavar="ID=PEER,CLIENT",
            description="The node's id, its peer address (for other nodes) and its client address.",
        ),
    ],
) -> None:
    """Add a node as a learner, which receives the log but does not vote.

    First start the node with 'meta serve --join'. Its id must be new: never
    reuse the id of another node. Promote the node once it has caught up.

    Example: onceflow meta members add 4=10.0.0.4:7400,10.0.0.4:7401
    """
    peer_id, addresses = parse_member(member)
    _change_cluster_membership(connection, "ADD_LEARNER", peer_id, addresses.peer, addresses.client)
    print_text(f"Added node {peer_id} as a learner. Promote it when it has caught up.")


@members.command()
@with_dataclass_options(CoordinatorConnectionOptions)
def promote(connection: CoordinatorConnectionOptions, peer_id: MemberId) -> None:
    """Promote a learner to a voting node.

    Example: onceflow meta members promote 4
    """
    _change_cluster_membership(connection, "ADD_VOTER", peer_id)
    print_text(f"node {peer_id} is now a voter")


@members.command()
@with_dataclass_options(CoordinatorConnectionOptions)
def remove(connection: CoordinatorConnectionOptions, peer_id: MemberId) -> None:
    """Remove a node permanently. Its id must never be reused.

    If the node is still running, stop it only after this command has succeeded.

    Example: onceflow meta members remove 2
    """
    _change_cluster_membership(connection, "REMOVE", peer_id)
    print_text(f"Removed node {peer_id}. Stop it and delete its data directory.")


def _change_cluster_membership(
    connection: CoordinatorConnectionOptions,
    op: str,
    peer_id: int,
    peer: object = "",
    client: object = "",
) -> None:
    from onceflow.cli.coordinator_requests import run_with_coordinator_client
    from onceflow_consensus.raft.confchange import MembershipChangeOp
    from onceflow_consensus.transport.codec import ChangeMemberRequest

    def build_request(number: int) -> ChangeMemberRequest:
        return ChangeMemberRequest(
            number, MembershipChangeOp[op].value, peer_id, str(peer), str(client)
        )

    run_with_coordinator_client(connection, lambda group: group.ask(build_request))


def fetch_node_status(connection: CoordinatorConnectionOptions) -> dict[str, Any]:
    """Return the status of the first node that responds."""
    from onceflow.cli.coordinator_requests import run_with_coordinator_client
    from onceflow.coordinator.transaction_log_client import ROLES
    from onceflow_consensus.transport.codec import StatusRequest

    response = run_with_coordinator_client(connection, lambda client: client.ask(StatusRequest))
    node_status: dict[str, Any] = orjson.loads(response.body)
    return node_status | {"role": ROLES.get(node_status["role"], node_status["role"])}


def _print_members(nodes: list[dict[str, Any]]) -> None:
    """Print the cluster's nodes as a table."""
    print_table({name.replace("_", " "): each[name] for name in _COLUMNS} for each in nodes)


app.add_typer(members, name="members")
