"""Runs one member of the replicated group in this process, until it is stopped or fails.

Status page, metrics and health are served over HTTP; the member's event loop supplies the data.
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

from onceflow.cli.meta_options import HTTP_OFF, told
from onceflow.cli.printing import say
from onceflow.coordinator.client import LEARNER, recorded_row
from onceflow.coordinator.cluster_state_machine import GroupMachine
from onceflow.coordinator.messages import (
    ListTransactions,
    Transactions,
    TxnStanding,
    decode_answer,
    encode_query,
)
from onceflow.errors import ConfigError
from onceflow.http.access_control import Protection
from onceflow.http.server import AddressOrigin, HttpAddress, HttpServer, Served
from onceflow.limits import PAGE_ROWS_MAX
from onceflow.observe.node_monitoring import (
    Durations,
    MemberFacts,
    MemberIdentity,
    MemberRole,
    MemberSeen,
    MemberView,
)
from onceflow.observe.status_snapshot import InDoubtRow, MemberRow, Rows
from onceflow.state.directory import require_writable
from onceflow_consensus.limits import KEPT_LOG_ENTRIES
from onceflow_consensus.replica import Replica, start_replica
from onceflow_consensus.server import ServerOptions, run_process, start_member
from onceflow_consensus.server.member import Member

Show = Callable[[Member], None]

SERVING_OBJECTS_MAX = 700
"""New objects after which a member collects garbage: Python's default. Rarer collections take
longer, and would delay the member's answers to the others."""

_PUBLISH_S = 0.2
"""How often a member updates its metrics and page, and reports a new leader."""


def run_member(
    options: ServerOptions, http: str | None, protection: Protection, trace: Path | None
) -> None:
    """Run a member until SIGTERM or Ctrl-C, or until it fails.

    ``http`` is ``HTTP_OFF``, or None for the first free port. ``trace`` gets a line for every state
    transition and message, see ``tracing``.

    Raises:
        StorageFailed: the disk refuses writes. This member stopped; the others continue.
    """
    gc.set_threshold(SERVING_OBJECTS_MAX)
    machine = GroupMachine()
    with told(), _traced(trace) as start, _watched(http, protection, machine, options) as show:
        run_process(_run(options, machine, show, start))


@contextmanager
def _traced(trace: Path | None) -> Generator[Callable[..., Replica]]:
    if trace is None:
        yield start_replica
        return
    from onceflow_consensus.tracing.factory import TraceFile, start_traced_replica

    try:
        file = TraceFile(trace)
    except OSError as error:
        raise ConfigError(
            f"Cannot write the trace file {trace} ({error}). The node was not started. Check the "
            "path given with --trace."
        ) from error
    with closing(file):
        yield partial(start_traced_replica, trace=file)


def _watched(
    http: str | None, protection: Protection, machine: GroupMachine, options: ServerOptions
) -> AbstractContextManager[Show]:
    if http == HTTP_OFF:
        return nullcontext(lambda _member: None)
    address = HttpAddress() if http is None else HttpAddress.parse(http, AddressOrigin.EXPLICIT)
    return serve_http(address, protection, machine, options)


async def _run(
    options: ServerOptions, machine: GroupMachine, show: Show, start: Callable[..., Replica]
) -> None:
    require_writable(options.directory, "--dir")
    ended = asyncio.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, ended.set)
    try:
        member = await start_member(options, machine, start)
    except OSError as error:
        raise ConfigError(
            f"Cannot listen on {options.listen.peer} or {options.listen.client} ({error}). The "
            "node was not started. Stop the process that uses the port, or change the addresses."
        ) from error
    say(
        f"node {options.peer_id} of cluster {options.cluster_id!r} ({options.engine.value}) is "
        f"listening for clients on {options.listen.client}"
    )
    publishing = asyncio.create_task(_publish(member, show))
    ending = asyncio.create_task(ended.wait())
    try:
        await asyncio.wait([ending, member.failed], return_when=asyncio.FIRST_COMPLETED)
    finally:
        publishing.cancel()
        ending.cancel()
        await member.stop()
    if member.failed.done():
        member.failed.result()


async def _publish(member: Member, show: Show) -> None:
    told_of: tuple[int, int | None] | None = None
    while True:
        status = member.replica.status
        raft_leader = status.raft_leader or None
        show(member)
        if told_of != (status.term, raft_leader):
            told_of = (status.term, raft_leader)
            leads = "no leader" if raft_leader is None else f"node {raft_leader} is the leader"
            say(f"term {status.term}: {leads}")
        await asyncio.sleep(_PUBLISH_S)


@contextmanager
def serve_http(
    address: HttpAddress, protection: Protection, machine: GroupMachine, options: ServerOptions
) -> Generator[Callable[[Member], None]]:
    """Serve HTTP on a separate thread. Call the yielded function to update the data."""
    identity = MemberIdentity(
        options.cluster_id, str(options.peer_id), options.engine.value, version("onceflow")
    )
    view = MemberView(identity, max_lag_entries=KEPT_LOG_ENTRIES)

    def show(member: Member) -> None:
        at_s = time.time()
        view.publish(facts_of(member, machine, at_s), at_s)

    with HttpServer(address, Served(view, view, view), protection):
        yield show


def facts_of(member: Member, machine: GroupMachine, now_unix_s: float) -> MemberFacts:
    """Collect the current metrics of a member and its state machine, and the data of its page."""
    status, appends = member.replica.status, member.writes.durations
    numbers = member.metrics() | machine.numbers()
    return MemberFacts(
        numbers=numbers,
        raft_leader=status.raft_leader or None,
        lag_entries=status.commit_index - member.data.applied_index,
        role=MemberRole[member.role.name],
        appends=Durations(tuple(appends.counts), appends.total_s),
        seen=_seen(member, machine, numbers, now_unix_s),
    )


def _seen(
    member: Member, machine: GroupMachine, numbers: dict[str, float], now_unix_s: float
) -> MemberSeen:
    status = member.administration.status()
    role = member.role.name.lower().replace("_", " ")
    own_id, term = member.options.peer_id, int(numbers["term"])
    rows = [
        MemberRow(
            id=each["id"],
            role=_role_of(each, own_id, role),
            is_leader=each["is_leader"],
            is_reachable=each["is_connected"],
            address=each["client_address"],
            term=term if each["id"] == own_id else None,
            applied_index=int(numbers["applied_index"]) if each["id"] == own_id else None,
            why=each["refusal"] or "",
        )
        for each in cast("list[dict[str, Any]]", status["members"])
    ]
    return MemberSeen(
        id=own_id,
        cluster=member.options.cluster_id,
        engine=member.options.engine.value,
        version=version("onceflow"),
        role=role,
        term=term,
        raft_leader=cast("int | None", status["leader"]),
        commit_index=int(numbers["commit_index"]),
        applied_index=int(numbers["applied_index"]),
        first_index=cast("int", status["first_index"]),
        last_index=cast("int", status["last_index"]),
        is_joint=cast("bool", status["is_joint"]),
        sessions=int(numbers["sessions"]),
        clients=int(numbers["clients"]),
        members=tuple(rows),
        in_doubt=Rows(int(numbers["open_transactions"]), _in_doubt(member, machine, now_unix_s)),
        heuristic=int(numbers["heuristic_transactions"]),
        contradicted=int(numbers["contradicted_decisions_total"]),
        workers=int(numbers["recorded_workers"]),
    )


def _role_of(member: dict[str, Any], own_id: int, own_role: str) -> str:
    """Return the role of a member, as far as this member knows it."""
    if member["role"] == LEARNER:
        return LEARNER
    if member["id"] == own_id:
        return own_role
    return "leader" if member["is_leader"] else "voter"


def _in_doubt(member: Member, machine: GroupMachine, now_unix_s: float) -> tuple[InDoubtRow, ...]:
    question = ListTransactions("", TxnStanding.OPEN, ("", 0), PAGE_ROWS_MAX)
    answer = decode_answer(machine.query(encode_query(question)))
    if not isinstance(answer, Transactions):
        return ()
    endpoint = member.known_addresses[member.options.peer_id].client
    reach = f"--endpoints {endpoint} --cluster {member.options.cluster_id}"
    return tuple(recorded_row(row, int(now_unix_s * 1000), reach) for row in answer.rows)
