"""Runs one coordinator node in this process, until the node is stopped or fails.

The node also serves its status page, metrics and health checks over HTTP. The node's event loop
supplies the data for these pages.
"""

from __future__ import annotations

import asyncio
import gc
import signal
import time
from collections.abc import Callable, Generator
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext
from functools import partial
from importlib.metadata import version
from pathlib import Path
from typing import Any, cast

from onceflow.cli.console_output import print_message
from onceflow.cli.coordinator_options import HTTP_OFF, translate_cluster_errors
from onceflow.coordinator.cluster_state_machine import ClusterStateMachine
from onceflow.coordinator.messages import (
    ListTransactionsQuery,
    TransactionsPage,
    TxnCategory,
    decode_query_response,
    encode_query,
)
from onceflow.coordinator.transaction_log_client import LEARNER, build_in_doubt_row
from onceflow.errors import ConfigError
from onceflow.http.access_control import HttpSecurity
from onceflow.http.server import HttpDataSources, HttpServer, ListenAddress, ListenAddressOrigin
from onceflow.limits import PAGE_ROWS_MAX
from onceflow.observe.coordinator_monitoring import (
    NodeIdentity,
    NodeMonitor,
    NodeRole,
    NodeStatusDetails,
    NodeStatusReport,
    WriteLatencyHistogram,
)
from onceflow.observe.status_page_data import (
    CoordinatorNodeRow,
    InDoubtTransactionRow,
    TruncatedRows,
)
from onceflow.state.store_directory import require_writable_directory
from onceflow_consensus.limits import KEPT_LOG_ENTRIES
from onceflow_consensus.replica import Replica, start_replica
from onceflow_consensus.server import ServerOptions, run_process, start_member
from onceflow_consensus.server.cluster_node import ClusterNode

PublishStatus = Callable[[ClusterNode], None]

NODE_GC_THRESHOLD = 700
"""The garbage collection threshold (``gc.set_threshold``) of a coordinator node.

The value is Python's default. With a higher threshold, each collection would take longer and delay
responses to other nodes.
"""

_PUBLISH_INTERVAL_S = 0.2
"""How often a node updates its metrics and status page, and checks for a new leader."""


def run_node(
    options: ServerOptions, http: str | None, security: HttpSecurity, trace: Path | None
) -> None:
    """Run a coordinator node until SIGTERM or Ctrl-C, or until the node fails.

    Args:
        options: the node's configuration.
        http: the address of the status page. None picks the first free port, and ``HTTP_OFF``
            disables the page.
        security: the TLS and token settings of the status page.
        trace: an optional file in which every state transition and message is logged. See
            ``onceflow_consensus.tracing``.

    Raises:
        StorageFailed: a disk write failed. This node has stopped, and the other nodes keep running.
    """
    gc.set_threshold(NODE_GC_THRESHOLD)
    machine = ClusterStateMachine()
    with (
        translate_cluster_errors(),
        _open_replica_factory(trace) as start,
        _serve_http_if_enabled(http, security, machine, options) as publish_status,
    ):
        run_process(_run_node_until_stopped(options, machine, publish_status, start))


@contextmanager
def _open_replica_factory(trace: Path | None) -> Generator[Callable[..., Replica]]:
    if trace is None:
        yield start_replica
        return
    from onceflow_consensus.tracing.traced_replica_factory import TraceFile, start_traced_replica

    try:
        file = TraceFile(trace)
    except OSError as error:
        raise ConfigError(
            f"Cannot write the trace file {trace} ({error}). The node was not started. Check the "
            "path given with --trace."
        ) from error
    with closing(file):
        yield partial(start_traced_replica, trace=file)


def _serve_http_if_enabled(
    http: str | None, security: HttpSecurity, machine: ClusterStateMachine, options: ServerOptions
) -> AbstractContextManager[PublishStatus]:
    if http == HTTP_OFF:
        return nullcontext(lambda _member: None)
    address = (
        ListenAddress() if http is None else ListenAddress.parse(http, ListenAddressOrigin.EXPLICIT)
    )
    return serve_http(address, security, machine, options)


async def _run_node_until_stopped(
    options: ServerOptions,
    machine: ClusterStateMachine,
    publish_status: PublishStatus,
    start: Callable[..., Replica],
) -> None:
    require_writable_directory(options.directory, "--dir")
    stop_requested = asyncio.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, stop_requested.set)
    try:
        member = await start_member(options, machine, start)
    except OSError as error:
        raise ConfigError(
            f"Cannot listen on {options.listen.peer} or {options.listen.client} ({error}). The "
            "node was not started. Stop the process that uses the port, or change the addresses."
        ) from error
    print_message(
        f"node {options.peer_id} of cluster {options.cluster_id!r} ({options.engine.value}) is "
        f"listening for clients on {options.listen.client}"
    )
    publishing = asyncio.create_task(_publish_status_loop(member, publish_status))
    stop_waiter = asyncio.create_task(stop_requested.wait())
    try:
        await asyncio.wait([stop_waiter, member.failed], return_when=asyncio.FIRST_COMPLETED)
    finally:
        publishing.cancel()
        stop_waiter.cancel()
        await member.stop()
    if member.failed.done():
        member.failed.result()


async def _publish_status_loop(member: ClusterNode, publish_status: PublishStatus) -> None:
    last_reported: tuple[int, int | None] | None = None
    while True:
        status = member.replica.status
        raft_leader = status.raft_leader or None
        publish_status(member)
        if last_reported != (status.term, raft_leader):
            last_reported = (status.term, raft_leader)
            leads = "no leader" if raft_leader is None else f"node {raft_leader} is the leader"
            print_message(f"term {status.term}: {leads}")
        await asyncio.sleep(_PUBLISH_INTERVAL_S)


@contextmanager
def serve_http(
    address: ListenAddress,
    security: HttpSecurity,
    machine: ClusterStateMachine,
    options: ServerOptions,
) -> Generator[Callable[[ClusterNode], None]]:
    """Serve a coordinator node's status page, metrics and health checks on a separate thread.

    This context manager yields a function. Call that function with the node to refresh the data
    that is served.
    """
    identity = NodeIdentity(
        options.cluster_id, str(options.peer_id), options.engine.value, version("onceflow")
    )
    view = NodeMonitor(identity, max_lag_entries=KEPT_LOG_ENTRIES)

    def publish_status(member: ClusterNode) -> None:
        at_s = time.time()
        view.publish(collect_node_report(member, machine, at_s), at_s)

    with HttpServer(address, HttpDataSources(view, view, view), security):
        yield publish_status


def collect_node_report(
    member: ClusterNode, machine: ClusterStateMachine, now_unix_s: float
) -> NodeStatusReport:
    """Collect a node's current metrics and the data for its status page."""
    status, appends = member.replica.status, member.writes.durations
    metrics = member.metrics() | machine.collect_metrics()
    return NodeStatusReport(
        numbers=metrics,
        raft_leader=status.raft_leader or None,
        lag_entries=status.commit_index - member.data.applied_index,
        role=NodeRole[member.role.name],
        appends=WriteLatencyHistogram(tuple(appends.counts), appends.total_s),
        seen=_build_status_page_data(member, machine, metrics, now_unix_s),
    )


def _build_status_page_data(
    member: ClusterNode, machine: ClusterStateMachine, metrics: dict[str, float], now_unix_s: float
) -> NodeStatusDetails:
    status = member.administration.build_status()
    role = member.role.name.lower().replace("_", " ")
    own_id, term = member.options.peer_id, int(metrics["term"])
    rows = [
        CoordinatorNodeRow(
            id=each["id"],
            role=_get_node_role(each, own_id, role),
            is_leader=each["is_leader"],
            is_reachable=each["is_connected"],
            address=each["client_address"],
            term=term if each["id"] == own_id else None,
            applied_index=int(metrics["applied_index"]) if each["id"] == own_id else None,
            why=each["refusal"] or "",
        )
        for each in cast("list[dict[str, Any]]", status["members"])
    ]
    return NodeStatusDetails(
        id=own_id,
        cluster=member.options.cluster_id,
        engine=member.options.engine.value,
        version=version("onceflow"),
        role=role,
        term=term,
        raft_leader=cast("int | None", status["leader"]),
        commit_index=int(metrics["commit_index"]),
        applied_index=int(metrics["applied_index"]),
        first_index=cast("int", status["first_index"]),
        last_index=cast("int", status["last_index"]),
        is_joint=cast("bool", status["is_joint"]),
        sessions=int(metrics["sessions"]),
        clients=int(metrics["clients"]),
        members=tuple(rows),
        in_doubt=TruncatedRows(
            int(metrics["open_transactions"]), _list_in_doubt_rows(member, machine, now_unix_s)
        ),
        heuristic=int(metrics["heuristic_transactions"]),
        contradicted=int(metrics["contradicted_decisions_total"]),
        workers=int(metrics["recorded_workers"]),
    )


def _get_node_role(member: dict[str, Any], own_id: int, own_role: str) -> str:
    """Return the role to show for the node ``member`` on the coordinator's status page.

    ``own_id`` and ``own_role`` describe the node that serves the page. The result is "learner" if
    ``member`` does not vote. Otherwise it is ``own_role`` for the serving node, and "leader" or
    "voter" for any other node.
    """
    if member["role"] == LEARNER:
        return LEARNER
    if member["id"] == own_id:
        return own_role
    return "leader" if member["is_leader"] else "voter"


def _list_in_doubt_rows(
    member: ClusterNode, machine: ClusterStateMachine, now_unix_s: float
) -> tuple[InDoubtTransactionRow, ...]:
    query = ListTransactionsQuery("", TxnCategory.OPEN, ("", 0), PAGE_ROWS_MAX)
    response = decode_query_response(machine.query(encode_query(query)))
    if not isinstance(response, TransactionsPage):
        return ()
    endpoint = member.known_addresses[member.options.peer_id].client
    connect_args = f"--endpoints {endpoint} --cluster {member.options.cluster_id}"
    return tuple(
        build_in_doubt_row(row, int(now_unix_s * 1000), connect_args) for row in response.rows
    )
