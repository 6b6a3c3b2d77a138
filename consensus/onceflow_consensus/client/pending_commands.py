"""Numbers a client's commands, and tracks them until the cluster responds.

Commands are numbered and sent in the order in which they were added. After a reconnect, a rejection
or a sequence gap, all pending commands are resent in order. That is safe because the cluster
applies each sequence number only once. A command is still resent after its caller has timed out,
because the cluster cannot skip a sequence number.

The module does no I/O: it resolves futures but sends nothing.
"""

from __future__ import annotations

import asyncio
from collections import deque
from dataclasses import dataclass

from onceflow_consensus.errors import GroupUnreachable, RequestRefused, SessionLost
from onceflow_consensus.limits import MAX_UNANSWERED_COMMANDS
from onceflow_consensus.sessions import CommandStatus
from onceflow_consensus.transport.codec import SubmitRequest

_FRAME_BYTES = 128 * 1024
"""The maximum total size of the commands that are sent in one network message (frame).

A single larger command is still sent. The limit splits a burst of commands into several frames, so
the cluster can process one frame while the client handles earlier responses.
"""

_OK = int(CommandStatus.OK)
_RETRIABLE_STATUSES = frozenset({CommandStatus.SEQUENCE_GAP, CommandStatus.TOO_MANY_UNANSWERED})
_SESSION_LOST_STATUSES = frozenset({CommandStatus.SESSION_EXPIRED, CommandStatus.SESSION_UNKNOWN})
_WINDOW = MAX_UNANSWERED_COMMANDS // 2
"""The maximum number of commands that a client has in flight.

The value is half of the cluster's limit per client. The other half leaves room for finished
commands, because the cluster keeps each result until the client acknowledges it.
"""


@dataclass(slots=True)
class WaitingCommand:
    """A command that waits for its response.

    ``future`` receives the response. ``deadline_s`` is a time on the event loop's clock.
    """

    command: bytes
    future: asyncio.Future[bytes]
    deadline_s: float


class PendingCommands:
    """The commands of a client that have no response yet.

    Attributes:
        session: the session id, or zero before registration.
    """

    def __init__(self) -> None:
        self.session = 0
        self._next_sequence = 1
        self._unsent_sequence = 1
        self._in_flight: dict[int, WaitingCommand] = {}
        self._backlog: deque[WaitingCommand] = deque()

    @property
    def has_unsent(self) -> bool:
        """Whether any command that has a sequence number still needs to be sent."""
        return self._unsent_sequence < self._next_sequence

    @property
    def is_idle(self) -> bool:
        """Whether no command is waiting for a response."""
        return not self._in_flight

    def add(self, waiting: WaitingCommand) -> None:
        """Queue a command for sending.

        The command gets a sequence number as soon as fewer than ``_WINDOW`` commands are in flight.
        """
        if self._backlog or len(self._in_flight) >= _WINDOW:
            self._backlog.append(waiting)
        else:
            self._assign_sequence(waiting)

    def _assign_sequence(self, waiting: WaitingCommand) -> None:
        self._in_flight[self._next_sequence] = waiting
        self._next_sequence += 1

    @property
    def first_unanswered(self) -> int:
        """The lowest sequence number that has no response."""
        return next(iter(self._in_flight), self._next_sequence)

    def mark_all_unsent(self) -> None:
        """Mark all pending commands as unsent, so that they are resent in order."""
        self._unsent_sequence = self.first_unanswered

    def take_next_request(self, request_id: int) -> SubmitRequest | None:
        """Return a request with the next unsent commands, or None if there are none."""
        first = self._unsent_sequence
        commands: list[bytes] = []
        size_bytes = 0
        in_flight = self._in_flight
        while self._unsent_sequence < self._next_sequence:
            waiting = in_flight[self._unsent_sequence]
            size_bytes += len(waiting.command)
            if commands and size_bytes > _FRAME_BYTES:
                break
            commands.append(waiting.command)
            self._unsent_sequence += 1
        if not commands:
            return None
        return SubmitRequest(request_id, self.session, self.first_unanswered, first, commands)

    def resolve_outcomes(self, first_sequence: int, outcomes: list[bytes]) -> bool:
        """Pass the cluster's results (``outcomes``) to the callers that wait for them.

        The results belong to consecutive commands, starting at sequence number ``first_sequence``.
        Return False if a command was rejected temporarily. The client must then resend the pending
        commands.
        """
        in_flight = self._in_flight
        is_complete = True
        for sequence, outcome in enumerate(outcomes, first_sequence):
            if outcome[0] != _OK:
                is_complete = self._handle_failed_outcome(sequence, outcome) and is_complete
                continue
            waiting = in_flight.pop(sequence, None)
            if waiting is not None and not waiting.future.done():
                waiting.future.set_result(outcome[1:])
        self._unsent_sequence = max(self._unsent_sequence, self.first_unanswered)
        while self._backlog and len(in_flight) < _WINDOW:
            self._assign_sequence(self._backlog.popleft())
        return is_complete

    def _handle_failed_outcome(self, sequence: int, outcome: bytes) -> bool:
        status = CommandStatus(outcome[0])
        if status in _SESSION_LOST_STATUSES:
            lost = SessionLost(
                "the session ended, so it is unknown which of its pending commands took effect; "
                "check the state, then open a new session"
            )
            self.fail_all(lost)
            raise lost
        if status in _RETRIABLE_STATUSES:
            return False
        waiting = self._in_flight.pop(sequence, None)
        if waiting is not None and not waiting.future.done():
            waiting.future.set_exception(
                RequestRefused(f"the cluster rejected a command: {status}")
            )
        return True

    def fail_timed_out_commands(self, now_s: float) -> None:
        """Raise a timeout error to the callers whose commands are past their deadline.

        The commands stay queued and are still resent, because the cluster cannot skip a sequence
        number.
        """
        for waiting in (*self._in_flight.values(), *self._backlog):
            if waiting.deadline_s > now_s:
                break
            if not waiting.future.done():
                waiting.future.set_exception(
                    GroupUnreachable(
                        "no node responded in time; the command may still take effect, at most "
                        "once. Check the addresses and that the nodes are running."
                    )
                )

    def fail_all(self, error: Exception) -> None:
        """Fail all waiting commands, discard the session and restart the sequence numbers."""
        for waiting in (*self._in_flight.values(), *self._backlog):
            if not waiting.future.done():
                waiting.future.set_exception(error)
        self._in_flight.clear()
        self._backlog.clear()
        self.session = 0
        self._next_sequence = self._unsent_sequence = 1
