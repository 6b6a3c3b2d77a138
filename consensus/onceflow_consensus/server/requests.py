"""Requests of clients: commands on their way through the log, and queries.

**Commands** that arrive in one turn of the loop become one entry. A few entries are under way at a
time; while they are, further commands gather and make the next entry larger. So the cost of an
entry (messages, sync, bookkeeping) is shared by more commands the more there are, and a single
command waits for nobody. An entry is known again by index and term when it is applied: the two name
one entry for ever.

**Queries** share *rounds*. A round asks the engine for an index at which a read is linearizable.
All reads that came before a round begins share it; those that come meanwhile share the next. When
the round's index is applied here, the state reflects everything that was answered before the round
began. The same rounds bound staleness without comparing clocks: a state that reflects a round which
began at most ``max_age`` ago is no older than that.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

from onceflow_consensus import limits
from onceflow_consensus.errors import DropReason, ProposalDropped, ReadDropped
from onceflow_consensus.replica import Replica
from onceflow_consensus.server.client_connection import Conversation, Counters
from onceflow_consensus.state_machine import CommandKind, SessionCommand, encode_batch
from onceflow_consensus.transport.codec import (
    Consistency,
    Read,
    ReadAnswered,
    Refusal,
    Submit,
    Submitted,
    TendSession,
)

_COMMAND = int(CommandKind.COMMAND)
_OVERHEAD_BYTES = 32
"""What a command costs in an entry beside its payload, about."""

_OVERLOAD = frozenset({DropReason.UNCOMMITTED_BOUND, DropReason.TRANSFERRING})


@dataclass(slots=True)
class _Submission:
    conversation: Conversation
    request_id: int
    commands: list[SessionCommand]
    size_bytes: int


@dataclass(slots=True)
class _UnderWay:
    term: int
    submissions: list[_Submission]


class Proposals:
    """Commands that were taken and not answered."""

    def __init__(self, counters: Counters) -> None:
        self._counters = counters
        self._waiting: deque[_Submission] = deque()
        self._waiting_bytes = 0
        self._under_way: dict[int, _UnderWay] = {}

    @property
    def waiting_bytes(self) -> int:
        """Bytes of commands that wait to be proposed."""
        return self._waiting_bytes

    def take(self, conversation: Conversation, submit: Submit) -> None:
        """Take commands of a session, or refuse them all."""
        commands = submit.commands
        size_bytes = sum(map(len, commands)) + _OVERHEAD_BYTES * len(commands)
        session, first_unanswered = submit.session, submit.first_unanswered
        if not commands or max(map(len, commands)) > limits.MAX_COMMAND_BYTES:
            detail = f"a command must have at most {limits.MAX_COMMAND_BYTES} bytes"
            conversation.refuse(submit.request_id, Refusal.BAD_REQUEST, 0, detail)
            return
        packed: list[SessionCommand] = [
            (_COMMAND, session, sequence, first_unanswered, command)
            for sequence, command in enumerate(commands, submit.first_sequence)
        ]
        self._add(_Submission(conversation, submit.request_id, packed, size_bytes))

    def take_tending(self, conversation: Conversation, tend: TendSession) -> None:
        """Take a request to open, keep or close a session, or refuse it."""
        if tend.kind == _COMMAND or len(tend.payload) > limits.MAX_COMMAND_BYTES:
            conversation.refuse(tend.request_id, Refusal.BAD_REQUEST)
            return
        command = (tend.kind, tend.session, 0, tend.first_unanswered, tend.payload)
        size_bytes = len(tend.payload) + _OVERHEAD_BYTES
        self._add(_Submission(conversation, tend.request_id, [command], size_bytes))

    def _add(self, submission: _Submission) -> None:
        count = len(submission.commands)
        conversation = submission.conversation
        is_over = (
            conversation.outstanding + count > limits.MAX_OUTSTANDING_COMMANDS
            or self._waiting_bytes + submission.size_bytes > limits.MAX_WAITING_BYTES
        )
        if is_over:
            conversation.refuse(submission.request_id, Refusal.OVERLOADED)
            return
        conversation.outstanding += count
        self._waiting.append(submission)
        self._waiting_bytes += submission.size_bytes

    def propose(self, replica: Replica, log_time_ms: int) -> None:
        """Propose what waits, as far as the pipeline has room."""
        while self._waiting and len(self._under_way) < limits.MAX_PIPELINED_ENTRIES:
            submissions = self._next_submissions()
            commands = (
                submissions[0].commands
                if len(submissions) == 1
                else [command for each in submissions for command in each.commands]
            )
            try:
                replica.propose(encode_batch(log_time_ms, commands))
            except ProposalDropped as dropped:
                self._counters.proposals_dropped_total += 1
                is_overload = dropped.reason in _OVERLOAD
                refusal = Refusal.OVERLOADED if is_overload else Refusal.NOT_LEADER
                _refuse(submissions, refusal)
                continue
            status = replica.status
            self._under_way[status.last_index] = _UnderWay(status.term, submissions)

    def _next_submissions(self) -> list[_Submission]:
        taken: list[_Submission] = []
        size_bytes = 0
        while self._waiting:
            size_bytes += self._waiting[0].size_bytes
            if taken and size_bytes > limits.MAX_BATCH_ENTRY_BYTES:
                break
            taken.append(self._waiting.popleft())
        self._waiting_bytes -= sum(each.size_bytes for each in taken)
        return taken

    def applied(self, index: int, term: int, outcomes: list[bytes]) -> None:
        """Answer the commands of an entry that was applied, if they were proposed here."""
        under_way = self._under_way.pop(index, None)
        if under_way is None:
            return
        if under_way.term != term:
            # Another leader's entry took the place: ours is not in the log.
            _refuse(under_way.submissions, Refusal.NOT_LEADER)
            return
        start = 0
        for each in under_way.submissions:
            count = len(each.commands)
            answer = Submitted(each.request_id, index, outcomes[start : start + count])
            each.conversation.answer(answer, count)
            start += count
        self._counters.commands_total += start

    def refuse_all(self, refusal: Refusal) -> None:
        """Refuse everything: this member cannot tell any more what becomes of it."""
        _refuse([*self._waiting], refusal)
        for under_way in self._under_way.values():
            _refuse(under_way.submissions, refusal)
        self._waiting.clear()
        self._waiting_bytes = 0
        self._under_way.clear()


def _refuse(submissions: list[_Submission], refusal: Refusal) -> None:
    for each in submissions:
        each.conversation.refuse(each.request_id, refusal, len(each.commands))


ROUND_TIMEOUT_S = 0.5
"""After this a round counts as lost, like any message, and its reads are refused: their clients ask
again, at another member if this one is cut off."""

_CONTEXT_BYTES = 8


@dataclass(slots=True)
class _Round:
    number: int
    began_s: float
    reads: list[_Waiting]


@dataclass(slots=True)
class _Waiting:
    conversation: Conversation
    read: Read


@dataclass(order=True, slots=True)
class _Parked:
    """Reads that wait until ``index`` is applied; ``round_began_s`` is set if a round told it."""

    index: int
    parked_s: float
    round_began_s: float = field(compare=False)
    reads: list[_Waiting] = field(compare=False)


class Reads:
    """Reads that were taken and not answered.

    fresh_s: the state reflects a round that began then, by the loop's clock.
    """

    def __init__(
        self, counters: Counters, clock: Callable[[], float], query: Callable[[bytes], bytes]
    ) -> None:
        self._counters = counters
        self._clock = clock
        self._query = query
        self._applied_index = 0
        self._gathered: list[_Waiting] = []
        self._round: _Round | None = None
        self._round_number = 0
        self._parked: list[_Parked] = []
        self._fresh_s = float("-inf")

    def take(self, conversation: Conversation, read: Read) -> None:
        """Take queries: answer them, or let them wait for what their consistency asks for."""
        count = len(read.queries)
        if not count or max(map(len, read.queries)) > limits.MAX_COMMAND_BYTES:
            detail = f"a query must have at most {limits.MAX_COMMAND_BYTES} bytes"
            conversation.refuse(read.request_id, Refusal.BAD_REQUEST, 0, detail)
            return
        if conversation.outstanding + count > limits.MAX_OUTSTANDING_COMMANDS:
            conversation.refuse(read.request_id, Refusal.OVERLOADED)
            return
        conversation.outstanding += count
        waiting = _Waiting(conversation, read)
        if self._needs_round(read):
            self._gathered.append(waiting)
        elif read.min_index > self._applied_index:
            parked = _Parked(read.min_index, self._clock(), float("-inf"), [waiting])
            heapq.heappush(self._parked, parked)
        else:
            self._answer(waiting)

    def _needs_round(self, read: Read) -> bool:
        if read.consistency is Consistency.LINEARIZABLE:
            return True
        if read.consistency is Consistency.SESSION or not read.max_age_ms:
            return False
        return self._clock() - self._fresh_s > read.max_age_ms / 1000

    def begin_round(self, replica: Replica) -> None:
        """Ask for confirmation of the reads that gathered, unless a round is under way."""
        if self._round is not None or not self._gathered:
            return
        self._round_number += 1
        reads, self._gathered = self._gathered, []
        self._round = _Round(self._round_number, self._clock(), reads)
        try:
            replica.read_index(self._round_number.to_bytes(_CONTEXT_BYTES, "big"))
        except ReadDropped:
            self._round = None
            self._refuse(reads)

    def confirmed(self, context: bytes, index: int) -> None:
        """Take the engine's answer to a round; those to rounds that were given up do nothing."""
        current = self._round
        if current is None or int.from_bytes(context, "big") != current.number:
            return
        self._round = None
        self._counters.read_rounds_total += 1
        parked = _Parked(index, current.began_s, current.began_s, current.reads)
        heapq.heappush(self._parked, parked)

    def applied(self, index: int) -> None:
        """Answer the reads that waited for an index up to ``index``."""
        self._applied_index = index
        while self._parked and self._parked[0].index <= index:
            parked = heapq.heappop(self._parked)
            self._fresh_s = max(self._fresh_s, parked.round_began_s)
            for waiting in parked.reads:
                self._answer(waiting)

    def tick(self) -> None:
        """Give up what waits for too long."""
        late_s = self._clock() - ROUND_TIMEOUT_S
        if self._round is not None and self._round.began_s < late_s:
            reads, self._round = self._round.reads, None
            self._refuse(reads)
        if self._parked and min(each.parked_s for each in self._parked) < late_s:
            late = [each for each in self._parked if each.parked_s < late_s]
            self._parked = [each for each in self._parked if each.parked_s >= late_s]
            heapq.heapify(self._parked)
            for each in late:
                self._refuse(each.reads)

    def refuse_all(self, refusal: Refusal) -> None:
        """Refuse everything that waits."""
        reads = self._gathered
        self._gathered = []
        if self._round is not None:
            reads.extend(self._round.reads)
            self._round = None
        for each in self._parked:
            reads.extend(each.reads)
        self._parked = []
        for waiting in reads:
            read = waiting.read
            waiting.conversation.refuse(read.request_id, refusal, len(read.queries))

    def _refuse(self, reads: list[_Waiting]) -> None:
        for waiting in reads:
            read = waiting.read
            is_linearizable = read.consistency is Consistency.LINEARIZABLE
            refusal = Refusal.NOT_LEADER if is_linearizable else Refusal.TOO_STALE
            waiting.conversation.refuse(read.request_id, refusal, len(read.queries))

    def _answer(self, waiting: _Waiting) -> None:
        read = waiting.read
        results = [self._query(question) for question in read.queries]
        self._counters.queries_total += len(results)
        answer = ReadAnswered(read.request_id, self._applied_index, results)
        waiting.conversation.answer(answer, len(results))
