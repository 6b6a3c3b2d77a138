"""Clients of the register: for commands that may wait for an answer, and for the status page.

A command may be repeated, because each states a fact and asks for no action. So if it is doubtful
whether a command took effect, also after a lost session, the client sends it again, until the time
limit of the call. ``records`` is for callers that must not wait.

The status page asks each member separately, so that it shows a member that does not answer. Members
that the settings do not name are found by the addresses that the others know. Nothing waits for
these answers or is decided by them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from typing import Self, TypeVar, cast

import msgspec

from onceflow.coordinator.connection_options import told
from onceflow.coordinator.messages import (
    Alarm,
    Alarms,
    Answer,
    ChangeResult,
    Declined,
    ListAlarms,
    ListOffsets,
    ListTransactions,
    ListWorkers,
    Observed,
    OffsetNote,
    Offsets,
    Outcomes,
    Query,
    ShowTransaction,
    Told,
    TransactionRow,
    Transactions,
    TxnStanding,
    Workers,
    decode_answer,
    decode_response,
    encode_command,
    encode_query,
)
from onceflow.errors import OnceflowError, Unreachable
from onceflow.limits import GROUP_LOOK_TRY_S, PAGE_ROWS_MAX
from onceflow.observe.status_snapshot import InDoubtRow, MemberRow, shortened
from onceflow_consensus.client import ClientOptions, GroupClient
from onceflow_consensus.errors import ConsensusError, SessionLost
from onceflow_consensus.transport.addresses import Address, parse_address
from onceflow_consensus.transport.codec import Consistency, GetStatus

AnswerKind = TypeVar("AnswerKind", bound=Answer)


class RecordDeclines(OnceflowError):  # noqa: N818 - named by what happened
    """The register does not take a command or query, or never will. Reaction: do not repeat it."""


class CoordinatorClient:
    """A client in the running loop, to be used as an asynchronous context manager.

    All of its calls raise:
        Unreachable: no majority of the group answered in time; the command may still take effect.
        ConfigError: the group refuses this client for good, and says why.
        RecordDeclines: the command or query is out of bounds; nothing changed.
        OnceflowError: the group does not keep a register, or keeps it in another version.
    """

    def __init__(self, options: ClientOptions) -> None:
        """Make a client; ``options.timeout_s`` bounds each call."""
        self._options = options
        self._stack = AsyncExitStack()
        self._group: GroupClient | None = None

    async def __aenter__(self) -> Self:
        with told():
            self._group = await self._stack.enter_async_context(GroupClient(self._options))
        return self

    async def __aexit__(self, *_: object) -> None:
        self._group = None
        await self._stack.aclose()

    async def tell(self, changes: Told) -> list[ChangeResult]:
        """Record changes; return what became of each. Recorded by a majority when it returns."""
        command = encode_command(changes)
        with told():
            try:
                async with asyncio.timeout(self._options.timeout_s):
                    response = decode_response(await self._submit(command))
            except TimeoutError:
                raise Unreachable(
                    "The coordinator cluster did not respond in time. The request may still take "
                    "effect. Check that a majority of its nodes are running and can reach each "
                    "other."
                ) from None
            except msgspec.DecodeError as error:
                raise _not_a_record(error) from error
        if not isinstance(response, Outcomes):
            raise _declined(response)
        return response.outcomes

    async def _submit(self, command: bytes) -> bytes:
        while True:
            try:
                return await self._opened.submit(command)
            except SessionLost:
                # It may have taken effect; a repetition changes nothing.
                continue

    async def observe(self, scope: str, app: str) -> None:
        """Advance the time of the log, so that leases of workers that are gone run out."""
        await self.tell(Told(scope, app, 0, [Observed()]))

    async def transactions(
        self,
        of: str,
        standing: TxnStanding,
        consistency: Consistency = Consistency.LINEARIZABLE,
        rows_max: int = 10_000,
    ) -> list[TransactionRow]:
        """Return transactions of one standing, by application, in the order in which they came."""
        rows: list[TransactionRow] = []
        after = ("", 0)
        while len(rows) < rows_max:
            question = ListTransactions(of, standing, after, rows_max - len(rows))
            page = await self._ask(question, Transactions, consistency)
            rows += page.rows
            if not page.more:
                break
            after = (rows[-1].scope, rows[-1].transaction.sequence)
        return rows

    async def transaction(
        self,
        of: str,
        incarnation: str,
        commit_epoch: int,
        consistency: Consistency = Consistency.LINEARIZABLE,
    ) -> Transactions:
        """Return what is recorded of one transaction, in each application called ``of``."""
        question = ShowTransaction(of, incarnation, commit_epoch)
        return await self._ask(question, Transactions, consistency)

    async def offsets(
        self, scope: str, consistency: Consistency = Consistency.LINEARIZABLE
    ) -> list[OffsetNote]:
        """Return the last recorded offset of each partition; for people, never to resume from."""
        rows: list[OffsetNote] = []
        after = ("", -1)
        while True:
            page = await self._ask(ListOffsets(scope, after), Offsets, consistency)
            rows += page.rows
            if not page.more:
                return rows
            after = (rows[-1].topic, rows[-1].number)

    async def workers(
        self, of: str, consistency: Consistency = Consistency.LINEARIZABLE
    ) -> Workers:
        """Return the workers whose leases have not run out by the time of the log."""
        return await self._ask(ListWorkers(of), Workers, consistency)

    async def alarms(
        self, consistency: Consistency = Consistency.LINEARIZABLE
    ) -> tuple[list[Alarm], int]:
        """Return the contradicted decisions that are kept, and how many there ever were."""
        rows: list[Alarm] = []
        after = 0
        while True:
            page = await self._ask(ListAlarms(after), Alarms, consistency)
            rows += page.rows
            if not page.more:
                return rows, page.total
            after = rows[-1].sequence

    async def _ask(
        self, question: Query, kind: type[AnswerKind], consistency: Consistency
    ) -> AnswerKind:
        with told():
            answered = await self._opened.query(encode_query(question), consistency)
        try:
            answer = decode_answer(answered)
        except msgspec.DecodeError as error:
            raise _not_a_record(error) from error
        if isinstance(answer, kind):
            return answer
        raise _declined(answer)

    @property
    def _opened(self) -> GroupClient:
        if self._group is None:
            raise OnceflowError(
                "The coordinator client is not open. Use it in an 'async with' block."
            )
        return self._group


def _not_a_record(error: Exception) -> OnceflowError:
    return OnceflowError(
        f"The coordinator cluster sent an unexpected response ({error}). Its nodes may run an "
        "onceflow version that has no transaction log. Upgrade the nodes first, then the workers."
    )


def _declined(answer: object) -> RecordDeclines:
    reason = answer.reason if isinstance(answer, Declined) else f"unexpected response {answer}"
    return RecordDeclines(f"The coordinator rejected the request: {reason}.")


ROLES = {
    "StateLeader": "leader",
    "StateFollower": "follower",
    "StateCandidate": "candidate",
    "StatePreCandidate": "candidate",
}
"""Roles as people know them, by the engine's names."""

LEARNER = "learner"


class _Member(msgspec.Struct, frozen=True):
    id: int
    role: str
    is_leader: bool
    is_connected: bool
    client_address: str


class _Status(msgspec.Struct, frozen=True):
    """The fields of a member's status that are used here; see ``administration.status``."""

    id: int
    role: str
    term: int
    applied_index: int
    members: list[_Member]


_decode = msgspec.json.Decoder(_Status).decode


@dataclass(frozen=True, slots=True)
class GroupSeen:
    """What the last look showed."""

    term: int | None = None
    members: tuple[MemberRow, ...] = ()
    in_doubt: tuple[TransactionRow, ...] = ()


async def look(options: ClientOptions, scope: str) -> GroupSeen:
    """Ask every member that the options name or another member knows."""
    asked: dict[str, _Status | str] = {}
    unasked = {str(address): address for address in options.addresses}
    while unasked:
        answers = await asyncio.gather(*(_ask(options, each) for each in unasked.values()))
        asked |= dict(zip(unasked, answers, strict=True))
        known = _members_in(asked.values())
        told_of = [parse_address(each.client_address) for each in known if each.client_address]
        unasked = {str(each): each for each in told_of if str(each) not in asked}
    seen = _seen(asked)
    if seen.term is None:
        return seen
    return replace(seen, in_doubt=await _in_doubt(options, scope))


async def _ask(options: ClientOptions, address: Address) -> _Status | str:
    """Return the status of the member at an address, or why there is none."""
    one = replace(options, addresses=[address], timeout_s=GROUP_LOOK_TRY_S)
    try:
        async with GroupClient(one) as client:
            done = await client.ask(GetStatus)
        return _decode(done.body)
    except (ConsensusError, msgspec.DecodeError) as error:
        return str(error)


async def _in_doubt(options: ClientOptions, scope: str) -> tuple[TransactionRow, ...]:
    try:
        async with CoordinatorClient(replace(options, timeout_s=GROUP_LOOK_TRY_S)) as client:
            rows = await client.transactions(
                scope, TxnStanding.OPEN, Consistency.STALE, rows_max=PAGE_ROWS_MAX
            )
    except OnceflowError:
        return ()  # members without a register are shown as they are
    return tuple(rows)


def _members_in(answers: Iterable[_Status | str]) -> list[_Member]:
    """Return the members as the answers describe them; the answer with the highest term counts."""
    found: dict[int, _Member] = {}
    statuses = [each for each in answers if isinstance(each, _Status)]
    for status in sorted(statuses, key=lambda each: each.term):
        found |= {each.id: each for each in status.members}
    return list(found.values())


def _seen(asked: dict[str, _Status | str]) -> GroupSeen:
    statuses = {each.id: each for each in asked.values() if isinstance(each, _Status)}
    if not statuses:
        silent = [
            MemberRow(0, "unknown", is_leader=False, is_reachable=False, address=at, why=str(why))
            for at, why in asked.items()
        ]
        return GroupSeen(None, tuple(silent))
    rows: list[MemberRow] = []
    for member in sorted(_members_in(asked.values()), key=lambda each: each.id):
        own = statuses.get(member.id)
        why = "" if own is not None else asked.get(member.client_address, "its address is unknown")
        rows.append(
            MemberRow(
                member.id,
                _role(member, own),
                is_leader=own is not None and own.role == "StateLeader",
                is_reachable=own is not None,
                address=member.client_address,
                term=None if own is None else own.term,
                applied_index=None if own is None else own.applied_index,
                why=shortened(cast("str", why)),
            )
        )
    return GroupSeen(max(each.term for each in statuses.values()), tuple(rows))


def _role(member: _Member, own: _Status | None) -> str:
    if member.role == LEARNER:
        return LEARNER
    return "unknown" if own is None else ROLES.get(own.role, own.role)


def recorded_row(row: TransactionRow, now_ms: int, reach: str) -> InDoubtRow:
    """Return what is shown of a transaction that the register holds."""
    recorded = row.transaction
    shown_id = f"{recorded.commit_epoch}@{recorded.incarnation}"
    age_s = max(0, now_ms - recorded.begun_unix_ms) / 1000 if recorded.begun_unix_ms else None
    return InDoubtRow(
        id=shown_id,
        worker=recorded.incarnation,
        is_own=False,
        state=recorded.state.name.lower(),
        age_s=age_s,
        participants=tuple(recorded.participants),
        command=f"onceflow txn show {shown_id} {reach}".strip(),
    )
