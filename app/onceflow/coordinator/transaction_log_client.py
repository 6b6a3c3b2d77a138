"""Clients that read and write the coordinator's transaction log.

`CoordinatorClient` waits for each response. Callers that must not wait use
``commit_reporter`` instead.

The outcome of a command can be unknown, for example after a lost session. The client
then resends the command until the call times out. A duplicate is harmless, because a
command only reports what has already happened.

`fetch_coordinator_cluster_status` provides data for the status page. It queries each
coordinator node separately, so that the page can show which nodes are unreachable. It
starts with the configured nodes, and learns of further nodes from their responses. The
result is only for display, and no other work waits for it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from typing import Self, cast

import msgspec

from onceflow.coordinator.connection_options import translate_cluster_errors
from onceflow.coordinator.messages import (
    AlarmsPage,
    CommandResults,
    ConflictingDecisionAlarm,
    ListAlarmsQuery,
    ListOffsetsQuery,
    ListTransactionsQuery,
    ListWorkersQuery,
    Observed,
    OffsetEntry,
    OffsetsPage,
    QueryResponse,
    RejectionResponse,
    ShowTransactionQuery,
    TransactionRow,
    TransactionsPage,
    TxnCategory,
    TxnLogChangeResult,
    TxnLogCommand,
    TxnLogQuery,
    WorkersResponse,
    decode_query_response,
    decode_response,
    encode_command,
    encode_query,
)
from onceflow.errors import OnceflowError, Unreachable
from onceflow.limits import CLUSTER_POLL_TIMEOUT_S, PAGE_ROWS_MAX
from onceflow.observe.status_page_data import (
    CoordinatorNodeRow,
    InDoubtTransactionRow,
    redact_and_truncate,
)
from onceflow_consensus.client import ClientOptions, GroupClient
from onceflow_consensus.errors import ConsensusError, SessionLost
from onceflow_consensus.transport.addresses import Address, parse_address
from onceflow_consensus.transport.codec import QueryConsistencyLevel, StatusRequest


class CoordinatorRejected(OnceflowError):  # noqa: N818 - named by what happened
    """The coordinator permanently rejected a command or query. Do not retry it."""


class CoordinatorClient:
    """An asyncio client of the coordinator cluster; use it as an async context manager.

    All of its calls raise:
        Unreachable: no majority of the nodes responded in time; the command may still take effect.
        ConfigError: the cluster permanently rejects this client.
        CoordinatorRejected: the command or query exceeds a limit; nothing changed.
        OnceflowError: the cluster has no transaction log, or an incompatible version of it.
    """

    def __init__(self, options: ClientOptions) -> None:
        """Create a client; ``options.timeout_s`` is the timeout of each call."""
        self._options = options
        self._stack = AsyncExitStack()
        self._group: GroupClient | None = None

    async def __aenter__(self) -> Self:
        with translate_cluster_errors():
            self._group = await self._stack.enter_async_context(GroupClient(self._options))
        return self

    async def __aexit__(self, *_: object) -> None:
        self._group = None
        await self._stack.aclose()

    async def submit_changes(self, changes: TxnLogCommand) -> list[TxnLogChangeResult]:
        """Write a batch of reports to the transaction log, and return one result per report.

        The call returns after a majority of the coordinator nodes have stored the batch.
        """
        command = encode_command(changes)
        with translate_cluster_errors():
            try:
                async with asyncio.timeout(self._options.timeout_s):
                    response = decode_response(await self._submit_with_retry(command))
            except TimeoutError:
                raise Unreachable(
                    "The coordinator cluster did not respond in time. The request may still take "
                    "effect. Check that a majority of its nodes are running and can reach each "
                    "other."
                ) from None
            except msgspec.DecodeError as error:
                raise _bad_response_error(error) from error
        if not isinstance(response, CommandResults):
            raise _rejection_error(response)
        return response.outcomes

    async def _submit_with_retry(self, command: bytes) -> bytes:
        while True:
            try:
                return await self._require_open_client.submit(command)
            except SessionLost:
                # It may have taken effect; a repetition changes nothing.
                continue

    async def advance_log_time(self, scope: str, app: str) -> None:
        """Advance the coordinator's clock by sending a command that changes nothing else.

        That clock advances only when an entry is added to the replicated log. Without new
        entries, the leases of dead workers would never expire.
        """
        await self.submit_changes(TxnLogCommand(scope, app, 0, [Observed()]))

    async def transactions(
        self,
        of: str,
        standing: TxnCategory,
        consistency: QueryConsistencyLevel = QueryConsistencyLevel.LINEARIZABLE,
        rows_max: int = 10_000,
    ) -> list[TransactionRow]:
        """Fetch the transactions of one category from the coordinator's log.

        The result is ordered by application, then by sequence number.

        Args:
            of: the application's name or unique id (scope).
            standing: the category: open, heuristic (a sink may disagree with Kafka) or ended.
            consistency: how current the coordinator's answer must be.
            rows_max: the maximum number of transactions to return.
        """
        rows: list[TransactionRow] = []
        after = ("", 0)
        while len(rows) < rows_max:
            query = ListTransactionsQuery(of, standing, after, rows_max - len(rows))
            page = await self._run_query(query, TransactionsPage, consistency)
            rows += page.rows
            if not page.more:
                break
            after = (rows[-1].scope, rows[-1].transaction.sequence)
        return rows

    async def fetch_transaction(
        self,
        of: str,
        incarnation: str,
        commit_epoch: int,
        consistency: QueryConsistencyLevel = QueryConsistencyLevel.LINEARIZABLE,
    ) -> TransactionsPage:
        """Look up a transaction by its worker instance (incarnation) and number (epoch).

        ``of`` is an application's name or its unique id (scope). If several applications have
        that name, all of them are searched.
        """
        query = ShowTransactionQuery(of, incarnation, commit_epoch)
        return await self._run_query(query, TransactionsPage, consistency)

    async def fetch_offsets(
        self, scope: str, consistency: QueryConsistencyLevel = QueryConsistencyLevel.LINEARIZABLE
    ) -> list[OffsetEntry]:
        """Return each partition's last reported offset. For display only; never resume from it."""
        rows: list[OffsetEntry] = []
        after = ("", -1)
        while True:
            page = await self._run_query(ListOffsetsQuery(scope, after), OffsetsPage, consistency)
            rows += page.rows
            if not page.more:
                return rows
            after = (rows[-1].topic, rows[-1].number)

    async def workers(
        self, of: str, consistency: QueryConsistencyLevel = QueryConsistencyLevel.LINEARIZABLE
    ) -> WorkersResponse:
        """Fetch an application's live workers, which are those whose leases have not expired.

        The argument ``of`` is the application's name or unique id (scope).
        """
        return await self._run_query(ListWorkersQuery(of), WorkersResponse, consistency)

    async def fetch_alarms(
        self, consistency: QueryConsistencyLevel = QueryConsistencyLevel.LINEARIZABLE
    ) -> tuple[list[ConflictingDecisionAlarm], int]:
        """Return the stored alarms, and the number of alarms ever raised.

        An alarm is raised when a report contradicts a recorded commit or abort decision.
        """
        rows: list[ConflictingDecisionAlarm] = []
        after = 0
        while True:
            page = await self._run_query(ListAlarmsQuery(after), AlarmsPage, consistency)
            rows += page.rows
            if not page.more:
                return rows, page.total
            after = rows[-1].sequence

    async def _run_query[ResponseT: QueryResponse](
        self, query: TxnLogQuery, kind: type[ResponseT], consistency: QueryConsistencyLevel
    ) -> ResponseT:
        with translate_cluster_errors():
            payload = await self._require_open_client.query(encode_query(query), consistency)
        try:
            response = decode_query_response(payload)
        except msgspec.DecodeError as error:
            raise _bad_response_error(error) from error
        if isinstance(response, kind):
            return response
        raise _rejection_error(response)

    @property
    def _require_open_client(self) -> GroupClient:
        if self._group is None:
            raise OnceflowError(
                "The coordinator client is not open. Use it in an 'async with' block."
            )
        return self._group


def _bad_response_error(error: Exception) -> OnceflowError:
    return OnceflowError(
        f"The coordinator cluster sent an unexpected response ({error}). Its nodes may run an "
        "onceflow version that has no transaction log. Upgrade the nodes first, then the workers."
    )


def _rejection_error(response: object) -> CoordinatorRejected:
    reason = (
        response.reason
        if isinstance(response, RejectionResponse)
        else f"unexpected response {response}"
    )
    return CoordinatorRejected(f"The coordinator rejected the request: {reason}.")


ROLES = {
    "StateLeader": "leader",
    "StateFollower": "follower",
    "StateCandidate": "candidate",
    "StatePreCandidate": "candidate",
}
"""Maps the Raft library's role names to display names."""

LEARNER = "learner"


class _ClusterMemberInfo(msgspec.Struct, frozen=True):
    id: int
    role: str
    is_leader: bool
    is_connected: bool
    client_address: str


class _NodeStatus(msgspec.Struct, frozen=True):
    """The part of a coordinator node's status response that this client reads.

    See ``administration.build_status`` for the full response.
    """

    id: int
    role: str
    term: int
    applied_index: int
    members: list[_ClusterMemberInfo]


_decode = msgspec.json.Decoder(_NodeStatus).decode


@dataclass(frozen=True, slots=True)
class CoordinatorClusterStatus:
    """The coordinator cluster's state as of the last poll."""

    term: int | None = None
    members: tuple[CoordinatorNodeRow, ...] = ()
    in_doubt: tuple[TransactionRow, ...] = ()


async def fetch_coordinator_cluster_status(
    options: ClientOptions, scope: str
) -> CoordinatorClusterStatus:
    """Fetch the status of all coordinator nodes, and an application's open transactions.

    ``scope`` is the application's id in the transaction log. ``options`` need not list
    every node, because each node that responds reports the addresses of the other nodes.
    """
    responses: dict[str, _NodeStatus | str] = {}
    pending = {str(address): address for address in options.addresses}
    while pending:
        statuses = await asyncio.gather(
            *(_fetch_node_status(options, each) for each in pending.values())
        )
        responses |= dict(zip(pending, statuses, strict=True))
        known = _merge_node_lists(responses.values())
        discovered = [parse_address(each.client_address) for each in known if each.client_address]
        pending = {str(each): each for each in discovered if str(each) not in responses}
    seen = _build_cluster_status(responses)
    if seen.term is None:
        return seen
    return replace(seen, in_doubt=await _fetch_open_transactions(options, scope))


async def _fetch_node_status(options: ClientOptions, address: Address) -> _NodeStatus | str:
    """Return the status of the node at ``address``, or an error message if the request fails."""
    one = replace(options, addresses=[address], timeout_s=CLUSTER_POLL_TIMEOUT_S)
    try:
        async with GroupClient(one) as client:
            done = await client.ask(StatusRequest)
        return _decode(done.body)
    except (ConsensusError, msgspec.DecodeError) as error:
        return str(error)


async def _fetch_open_transactions(
    options: ClientOptions, scope: str
) -> tuple[TransactionRow, ...]:
    try:
        async with CoordinatorClient(replace(options, timeout_s=CLUSTER_POLL_TIMEOUT_S)) as client:
            rows = await client.transactions(
                scope, TxnCategory.OPEN, QueryConsistencyLevel.STALE, rows_max=PAGE_ROWS_MAX
            )
    except OnceflowError:
        return ()  # the nodes are still displayed without a transaction log
    return tuple(rows)


def _merge_node_lists(responses: Iterable[_NodeStatus | str]) -> list[_ClusterMemberInfo]:
    """Merge the member lists that the nodes reported into one list.

    If two responses describe the same member, the response with the higher Raft term is used.
    """
    found: dict[int, _ClusterMemberInfo] = {}
    statuses = [each for each in responses if isinstance(each, _NodeStatus)]
    for status in sorted(statuses, key=lambda each: each.term):
        found |= {each.id: each for each in status.members}
    return list(found.values())


def _build_cluster_status(responses: dict[str, _NodeStatus | str]) -> CoordinatorClusterStatus:
    statuses = {each.id: each for each in responses.values() if isinstance(each, _NodeStatus)}
    if not statuses:
        unreachable = [
            CoordinatorNodeRow(
                0, "unknown", is_leader=False, is_reachable=False, address=at, why=str(why)
            )
            for at, why in responses.items()
        ]
        return CoordinatorClusterStatus(None, tuple(unreachable))
    rows: list[CoordinatorNodeRow] = []
    for member in sorted(_merge_node_lists(responses.values()), key=lambda each: each.id):
        own = statuses.get(member.id)
        why = (
            ""
            if own is not None
            else responses.get(member.client_address, "its address is unknown")
        )
        rows.append(
            CoordinatorNodeRow(
                member.id,
                _format_role(member, own),
                is_leader=own is not None and own.role == "StateLeader",
                is_reachable=own is not None,
                address=member.client_address,
                term=None if own is None else own.term,
                applied_index=None if own is None else own.applied_index,
                why=redact_and_truncate(cast("str", why)),
            )
        )
    return CoordinatorClusterStatus(max(each.term for each in statuses.values()), tuple(rows))


def _format_role(member: _ClusterMemberInfo, own: _NodeStatus | None) -> str:
    if member.role == LEARNER:
        return LEARNER
    return "unknown" if own is None else ROLES.get(own.role, own.role)


def build_in_doubt_row(row: TransactionRow, now_ms: int, reach: str) -> InDoubtTransactionRow:
    """Convert a transaction from the coordinator's log into a row of the status page.

    The row suggests an ``onceflow txn show`` command. ``reach`` holds the connection options to
    append to that command.
    """
    recorded = row.transaction
    display_id = f"{recorded.commit_epoch}@{recorded.incarnation}"
    age_s = max(0, now_ms - recorded.begun_unix_ms) / 1000 if recorded.begun_unix_ms else None
    return InDoubtTransactionRow(
        id=display_id,
        worker=recorded.incarnation,
        is_own=False,
        state=recorded.state.name.lower(),
        age_s=age_s,
        participants=tuple(recorded.participants),
        command=f"onceflow txn show {display_id} {reach}".strip(),
    )
