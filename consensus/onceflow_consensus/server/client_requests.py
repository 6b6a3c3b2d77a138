"""Handles client requests: batches commands into log entries, and serves queries.

**Commands** that arrive in one event loop iteration become one log entry. Only a few
entries are in flight at a time, and further commands wait for the next entry. Batches
therefore grow with the load, while a single command is not delayed. An applied entry is
matched to its proposal by index and term.

**Queries** are batched into *rounds*. In a round, the node asks the engine for one read
index on behalf of all waiting queries. Queries that arrive later wait for the next round.
The round is complete when the node has applied the log up to the read index. The state
then includes every operation that finished before the round started.

A query may accept stale data, up to an age of ``max_age_ms``. The age of the state is
measured from the start of the last complete round. If the state is recent enough, the
query needs no new round. The node uses only its own clock for this check.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

from onceflow_consensus import limits
from onceflow_consensus.errors import ProposalDropped, ReadDropped, RequestDropReason
from onceflow_consensus.replica import Replica
from onceflow_consensus.server.client_connection import ClientConnection, NodeCounters
from onceflow_consensus.state_machine import CommandKind, SessionCommand, encode_batch
from onceflow_consensus.transport.codec import (
    QueryConsistencyLevel,
    ReadRequest,
    ReadResponse,
    RefusalReason,
    SessionRequest,
    SubmitRequest,
    SubmitResponse,
)

_COMMAND = int(CommandKind.COMMAND)
_OVERHEAD_BYTES = 32
"""The approximate bytes that a command takes in a log entry in addition to its payload."""

_OVERLOAD = frozenset({RequestDropReason.UNCOMMITTED_BOUND, RequestDropReason.TRANSFERRING})


@dataclass(slots=True)
class _SubmittedCommands:
    conversation: ClientConnection
    request_id: int
    commands: list[SessionCommand]
    size_bytes: int


@dataclass(slots=True)
class _ProposedLogEntry:
    term: int
    submissions: list[_SubmittedCommands]


class ProposalQueue:
    """Batches client commands into log entries, and responds when they are applied."""

    def __init__(self, counters: NodeCounters) -> None:
        self._counters = counters
        self._waiting: deque[_SubmittedCommands] = deque()
        self._waiting_bytes = 0
        self._in_flight: dict[int, _ProposedLogEntry] = {}

    @property
    def waiting_bytes(self) -> int:
        """Bytes of commands that wait to be proposed."""
        return self._waiting_bytes

    def enqueue_commands(self, connection: ClientConnection, submit: SubmitRequest) -> None:
        """Queue a session's commands, or reject all of them."""
        commands = submit.commands
        size_bytes = sum(map(len, commands)) + _OVERHEAD_BYTES * len(commands)
        session, first_unanswered = submit.session, submit.first_unanswered
        if not commands or max(map(len, commands)) > limits.MAX_COMMAND_BYTES:
            detail = f"a command must have at most {limits.MAX_COMMAND_BYTES} bytes"
            connection.send_refusal(submit.request_id, RefusalReason.BAD_REQUEST, 0, detail)
            return
        packed: list[SessionCommand] = [
            (_COMMAND, session, sequence, first_unanswered, command)
            for sequence, command in enumerate(commands, submit.first_sequence)
        ]
        self._enqueue(_SubmittedCommands(connection, submit.request_id, packed, size_bytes))

    def enqueue_session_request(
        self, connection: ClientConnection, request: SessionRequest
    ) -> None:
        """Queue or reject a request to open, keep alive or close a session."""
        if request.kind == _COMMAND or len(request.payload) > limits.MAX_COMMAND_BYTES:
            connection.send_refusal(request.request_id, RefusalReason.BAD_REQUEST)
            return
        command = (request.kind, request.session, 0, request.first_unanswered, request.payload)
        size_bytes = len(request.payload) + _OVERHEAD_BYTES
        self._enqueue(_SubmittedCommands(connection, request.request_id, [command], size_bytes))

    def _enqueue(self, submission: _SubmittedCommands) -> None:
        count = len(submission.commands)
        connection = submission.conversation
        is_over = (
            connection.outstanding + count > limits.MAX_OUTSTANDING_COMMANDS
            or self._waiting_bytes + submission.size_bytes > limits.MAX_WAITING_BYTES
        )
        if is_over:
            connection.send_refusal(submission.request_id, RefusalReason.OVERLOADED)
            return
        connection.outstanding += count
        self._waiting.append(submission)
        self._waiting_bytes += submission.size_bytes

    def propose(self, replica: Replica, log_time_ms: int) -> None:
        """Propose the queued commands as log entries, up to the limit on entries in flight."""
        while self._waiting and len(self._in_flight) < limits.MAX_PIPELINED_ENTRIES:
            submissions = self._take_next_batch()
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
                refusal = RefusalReason.OVERLOADED if is_overload else RefusalReason.NOT_LEADER
                _reject_submissions(submissions, refusal)
                continue
            status = replica.status
            self._in_flight[status.last_index] = _ProposedLogEntry(status.term, submissions)

    def _take_next_batch(self) -> list[_SubmittedCommands]:
        taken: list[_SubmittedCommands] = []
        size_bytes = 0
        while self._waiting:
            size_bytes += self._waiting[0].size_bytes
            if taken and size_bytes > limits.MAX_BATCH_ENTRY_BYTES:
                break
            taken.append(self._waiting.popleft())
        self._waiting_bytes -= sum(each.size_bytes for each in taken)
        return taken

    def on_entry_applied(self, index: int, term: int, outcomes: list[bytes]) -> None:
        """Send clients the results of their commands, after the entry at ``index`` was applied.

        ``outcomes`` has one result per command in the entry. Do nothing if this node proposed no
        commands at that index.
        """
        in_flight = self._in_flight.pop(index, None)
        if in_flight is None:
            return
        if in_flight.term != term:
            # Another leader's entry replaced ours at this index.
            _reject_submissions(in_flight.submissions, RefusalReason.NOT_LEADER)
            return
        start = 0
        for each in in_flight.submissions:
            count = len(each.commands)
            response = SubmitResponse(each.request_id, index, outcomes[start : start + count])
            each.conversation.send_response(response, count)
            start += count
        self._counters.commands_total += start

    def reject_pending_commands(self, refusal: RefusalReason) -> None:
        """Reject all queued and in-flight commands.

        It is called when this node can no longer report their outcomes, for example after losing
        leadership.
        """
        _reject_submissions([*self._waiting], refusal)
        for in_flight in self._in_flight.values():
            _reject_submissions(in_flight.submissions, refusal)
        self._waiting.clear()
        self._waiting_bytes = 0
        self._in_flight.clear()


def _reject_submissions(submissions: list[_SubmittedCommands], refusal: RefusalReason) -> None:
    for each in submissions:
        each.conversation.send_refusal(each.request_id, refusal, len(each.commands))


ROUND_TIMEOUT_S = 0.5
"""How long a read may wait for the leader's confirmation, or for the log to be applied.

The read is then rejected, so that the client can retry on another node.
"""

_CONTEXT_BYTES = 8


@dataclass(slots=True)
class _ReadIndexRound:
    number: int
    began_s: float
    reads: list[_WaitingRead]


@dataclass(slots=True)
class _WaitingRead:
    conversation: ClientConnection
    read: ReadRequest


@dataclass(order=True, slots=True)
class _ReadsAwaitingApply:
    """Reads that wait until the state machine has applied the log entry at ``index``.

    Either the client supplied ``index``, or this node asked the leader for it. If the node
    asked, ``round_began_s`` is the time of that request. Once the entry is applied, the node's
    state is known to be at least as recent as that time. If the client supplied the index,
    ``round_began_s`` is negative infinity.
    """

    index: int
    parked_s: float
    round_began_s: float = field(compare=False)
    reads: list[_WaitingRead] = field(compare=False)


class QueryScheduler:
    """Delays client queries until the local state is recent enough, then serves them.

    To catch up, the node asks the leader for its commit index (the *read index*), and waits until
    that index is applied. The local state then includes everything that was committed before the
    node asked.

    Once a read index has been applied, ``_fresh_s`` is set to the event loop time at which
    the node asked for that index. The local state is at least as recent as ``_fresh_s``.
    """

    def __init__(
        self, counters: NodeCounters, clock: Callable[[], float], query: Callable[[bytes], bytes]
    ) -> None:
        self._counters = counters
        self._clock = clock
        self._query = query
        self._applied_index = 0
        self._awaiting_round: list[_WaitingRead] = []
        self._round: _ReadIndexRound | None = None
        self._round_number = 0
        self._awaiting_apply: list[_ReadsAwaitingApply] = []
        self._fresh_s = float("-inf")

    def handle_read(self, connection: ClientConnection, read: ReadRequest) -> None:
        """Serve a read immediately, or queue it until its consistency level is satisfied."""
        count = len(read.queries)
        if not count or max(map(len, read.queries)) > limits.MAX_COMMAND_BYTES:
            detail = f"a query must have at most {limits.MAX_COMMAND_BYTES} bytes"
            connection.send_refusal(read.request_id, RefusalReason.BAD_REQUEST, 0, detail)
            return
        if connection.outstanding + count > limits.MAX_OUTSTANDING_COMMANDS:
            connection.send_refusal(read.request_id, RefusalReason.OVERLOADED)
            return
        connection.outstanding += count
        waiting = _WaitingRead(connection, read)
        if self._needs_read_index(read):
            self._awaiting_round.append(waiting)
        elif read.min_index > self._applied_index:
            parked = _ReadsAwaitingApply(read.min_index, self._clock(), float("-inf"), [waiting])
            heapq.heappush(self._awaiting_apply, parked)
        else:
            self._serve_read(waiting)

    def _needs_read_index(self, read: ReadRequest) -> bool:
        if read.consistency is QueryConsistencyLevel.LINEARIZABLE:
            return True
        if read.consistency is QueryConsistencyLevel.SESSION or not read.max_age_ms:
            return False
        return self._clock() - self._fresh_s > read.max_age_ms / 1000

    def request_read_index(self, replica: Replica) -> None:
        """Ask the engine which log index must be applied before the queued reads are served.

        One request covers all queued reads. Do nothing if a request is already in progress.
        """
        if self._round is not None or not self._awaiting_round:
            return
        self._round_number += 1
        reads, self._awaiting_round = self._awaiting_round, []
        self._round = _ReadIndexRound(self._round_number, self._clock(), reads)
        try:
            replica.read_index(self._round_number.to_bytes(_CONTEXT_BYTES, "big"))
        except ReadDropped:
            self._round = None
            self._reject_reads(reads)

    def on_read_index_confirmed(self, context: bytes, index: int) -> None:
        """Handle the engine's response to `request_read_index`.

        ``context`` identifies the batch of reads that the request was for. Those reads now
        wait until the log is applied up to ``index``. A response to an outdated request is
        ignored.
        """
        current = self._round
        if current is None or int.from_bytes(context, "big") != current.number:
            return
        self._round = None
        self._counters.read_rounds_total += 1
        parked = _ReadsAwaitingApply(index, current.began_s, current.began_s, current.reads)
        heapq.heappush(self._awaiting_apply, parked)

    def on_index_applied(self, index: int) -> None:
        """Serve the reads that waited for ``index`` or an earlier index."""
        self._applied_index = index
        while self._awaiting_apply and self._awaiting_apply[0].index <= index:
            parked = heapq.heappop(self._awaiting_apply)
            self._fresh_s = max(self._fresh_s, parked.round_began_s)
            for waiting in parked.reads:
                self._serve_read(waiting)

    def tick(self) -> None:
        """Reject the reads that have timed out."""
        late_s = self._clock() - ROUND_TIMEOUT_S
        if self._round is not None and self._round.began_s < late_s:
            reads, self._round = self._round.reads, None
            self._reject_reads(reads)
        if self._awaiting_apply and min(each.parked_s for each in self._awaiting_apply) < late_s:
            late = [each for each in self._awaiting_apply if each.parked_s < late_s]
            self._awaiting_apply = [
                each for each in self._awaiting_apply if each.parked_s >= late_s
            ]
            heapq.heapify(self._awaiting_apply)
            for each in late:
                self._reject_reads(each.reads)

    def reject_pending_reads(self, refusal: RefusalReason) -> None:
        """Reject all pending reads."""
        reads = self._awaiting_round
        self._awaiting_round = []
        if self._round is not None:
            reads.extend(self._round.reads)
            self._round = None
        for each in self._awaiting_apply:
            reads.extend(each.reads)
        self._awaiting_apply = []
        for waiting in reads:
            read = waiting.read
            waiting.conversation.send_refusal(read.request_id, refusal, len(read.queries))

    def _reject_reads(self, reads: list[_WaitingRead]) -> None:
        for waiting in reads:
            read = waiting.read
            is_linearizable = read.consistency is QueryConsistencyLevel.LINEARIZABLE
            refusal = RefusalReason.NOT_LEADER if is_linearizable else RefusalReason.TOO_STALE
            waiting.conversation.send_refusal(read.request_id, refusal, len(read.queries))

    def _serve_read(self, waiting: _WaitingRead) -> None:
        read = waiting.read
        results = [self._query(query) for query in read.queries]
        self._counters.queries_total += len(results)
        response = ReadResponse(read.request_id, self._applied_index, results)
        waiting.conversation.send_response(response, len(results))
