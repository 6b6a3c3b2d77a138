"""Client sessions, which make a retried command take effect only once.

See the Raft thesis, section 6.3. ``StateMachineWithSessions`` sits between the log and the state
machine. The sessions are replicated: only log entries change them, and they are part of each
snapshot.

A client registers and gets a session id. It numbers its commands 1, 2, 3, ... and resends a command
with the same number until it gets a response. The session checks each number:

- The next number: the command is applied, and its result is stored.
- An earlier number: the stored result is returned, and nothing is applied.
- A later number: the command is rejected. The client resends from the missing command.

A session's commands thus take effect in order. Each command also carries the lowest number for
which the client has no response. The stored results below that number are dropped.

A session ends when it is closed, or when it has been inactive for its timeout. The client then does
not know the outcome of its pending commands.

Timeouts use *log time*: the highest timestamp that a leader has put into a log entry. A new leader
continues from the current log time, using its monotonic clock. Log time therefore never jumps, and
no session expires while there is no leader (as in LogCabin).

Only ``apply``, ``restore`` and ``forget_sessions`` change the state. All replicas must use the same
session limits, or their states diverge.
"""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Iterable, Iterator
from enum import IntEnum
from typing import cast

import msgspec

from onceflow_consensus import limits
from onceflow_consensus.errors import SnapshotUnreadable, invariant
from onceflow_consensus.state_machine import (
    CommandKind,
    SessionCommand,
    StateMachine,
    decode_command_batch,
)

RESTORED_SESSION_STRIDE = 1 << 32
"""How many session ids are skipped when a backup is restored.

The old cluster may have issued further ids after the backup was taken. New sessions must not reuse
them.
"""


class CommandStatus(IntEnum):
    """The status of a command. It is the first byte of the command's encoded result."""

    OK = 0
    """The command was applied exactly once.

    In the encoded result, this status byte is followed by the state machine's response.
    """
    SESSION_EXPIRED = 1
    """The session ended. Register again; the outcome of pending commands is unknown."""
    SESSION_UNKNOWN = 2
    """The cluster does not know this session id.

    The id may come from another cluster. Register again. The outcome of pending commands is
    unknown.
    """
    SEQUENCE_GAP = 3
    """Not applied, because an earlier command is missing. Resend all pending commands."""
    ALREADY_ANSWERED = 4
    """The command is a late duplicate, and the client already has its response.

    The client should ignore this status.
    """
    TOO_MANY_UNANSWERED = 5
    """The command was not applied, because too many earlier results are still stored.

    The cluster stores a result until the client acknowledges it. Wait for the responses to earlier
    commands, and then retry.
    """
    TOO_MANY_SESSIONS = 6
    """The session was not registered, because too many sessions are open.

    Close some sessions, or wait for sessions to expire.
    """
    BAD_REQUEST = 7
    """The command was not applied, because it is invalid. Do not retry.

    The client has a bug: it sent a malformed registration, an unknown kind of command, or
    inconsistent sequence numbers.
    """


class _SessionRegistration(msgspec.Struct, array_like=True, frozen=True, gc=False):
    timeout_ms: int


_REFUSALS = {status: bytes([status]) for status in CommandStatus if status is not CommandStatus.OK}
_OK = bytes([CommandStatus.OK])
_COMMAND = int(CommandKind.COMMAND)
_BLOCK = struct.Struct(">I")
_STATE_VERSION = 1


def split_status_and_response(outcome: bytes) -> tuple[CommandStatus, bytes]:
    return CommandStatus(outcome[0]), outcome[1:]


def encode_registration(timeout_ms: int) -> bytes:
    """Encode a request to open a client session with an inactivity timeout of ``timeout_ms``."""
    return msgspec.msgpack.encode(_SessionRegistration(timeout_ms))


def decode_session_id(response: bytes) -> int:
    return msgspec.msgpack.decode(response, type=int)


class LogTimestampClock:
    """The clock that a leader uses to timestamp log entries.

    Each new leader creates its own clock. The clock starts at the highest timestamp of any
    entry that the leader has applied, and advances with the leader's monotonic clock. So the
    timestamps do not depend on any node's wall clock.
    """

    def __init__(self, log_time_ms: int, monotonic_ms: int) -> None:
        """Start at ``log_time_ms`` when the leader's monotonic clock shows ``monotonic_ms``."""
        self._shift_ms = log_time_ms - monotonic_ms

    def to_log_time(self, monotonic_ms: int) -> int:
        """Convert a reading of the monotonic clock into a timestamp for a log entry."""
        return self._shift_ms + monotonic_ms


class _ClientSession:
    """The replicated state of one client session.

    Attributes:
        next_sequence: the sequence number that the next command must have.
        outcomes: the results of recent commands, which are stored in case the client retries.
        first_kept: the sequence number of the first result in ``outcomes``. After each log entry,
            ``first_kept + len(outcomes) == next_sequence``.
    """

    __slots__ = ("first_kept", "heard_ms", "next_sequence", "outcomes", "timeout_ms")

    def __init__(self, timeout_ms: int, heard_ms: int) -> None:
        self.timeout_ms = timeout_ms
        self.heard_ms = heard_ms
        self.next_sequence = 1
        self.first_kept = 1
        self.outcomes: deque[bytes] = deque()


class _SessionSnapshot(msgspec.Struct, array_like=True, frozen=True, gc=False):
    session_id: int
    timeout_ms: int
    heard_ms: int
    first_kept: int
    outcomes: list[bytes]


class _SessionTableSnapshot(msgspec.Struct, array_like=True, frozen=True, gc=False):
    version: int
    applied_index: int
    log_time_ms: int
    next_sweep_ms: int
    next_session_id: int
    sessions: list[_SessionSnapshot]


_HEADER_DECODER = msgspec.msgpack.Decoder(_SessionTableSnapshot)


class StateMachineWithSessions:
    """Wraps a state machine with client sessions, so that retried commands apply only once.

    Attributes:
        applied_index: the index of the last applied entry.
        log_time_ms: the highest timestamp of any applied entry. Session timeouts are measured
            against this time, not against the local clock.
    """

    def __init__(self, machine: StateMachine) -> None:
        """Start without any sessions. ``machine`` must not have applied any commands yet."""
        self._machine = machine
        self._sessions: dict[int, _ClientSession] = {}
        self.applied_index = 0
        self.log_time_ms = 0
        self._next_sweep_ms = 0
        self._next_session_id = 1
        self._kept_outcomes = 0
        # The current entry's outcomes, and its commands that are buffered for the machine.
        self._outcomes: list[bytes] = []
        self._payloads: list[bytes] = []
        self._waiting: list[tuple[int, _ClientSession]] = []

    @property
    def session_count(self) -> int:
        """The number of sessions, including expired sessions that are not yet removed."""
        return len(self._sessions)

    def query(self, question: bytes) -> bytes:
        return self._machine.query(question)

    def apply(self, index: int, data: bytes) -> list[bytes]:
        """Apply the batch of client commands in a log entry.

        The entry must not be a membership change.

        Returns:
            One result per command: a ``CommandStatus`` byte, followed by the response.
        """
        invariant(
            index > self.applied_index,
            "INV-SESSION-2: an entry is applied once, in order",
            index=index,
            applied=self.applied_index,
        )
        self.applied_index = index
        if not data:
            return []
        batch = decode_command_batch(data)
        self.log_time_ms = max(self.log_time_ms, batch.log_time_ms)
        if self.log_time_ms >= self._next_sweep_ms:
            self._remove_expired_sessions()
        return self._apply_commands(batch.commands)

    def _apply_commands(self, commands: list[SessionCommand]) -> list[bytes]:
        # The hot loop of a replica: the fast path for a new command is inlined.
        self._outcomes = outcomes = [b""] * len(commands)
        sessions, now_ms = self._sessions, self.log_time_ms
        payloads, waiting = self._payloads, self._waiting
        for position, command in enumerate(commands):
            kind, session_id, sequence, first_unanswered, payload = command
            session = sessions.get(session_id)
            if (
                kind != _COMMAND
                or session is None
                or sequence != session.next_sequence
                or now_ms - session.heard_ms > session.timeout_ms
                or not session.first_kept <= first_unanswered <= sequence
                or sequence - first_unanswered >= limits.MAX_UNANSWERED_COMMANDS
                or self._kept_outcomes >= limits.MAX_KEPT_OUTCOMES
            ):
                outcomes[position] = self._apply_special_case_command(command)
                continue
            if first_unanswered > session.first_kept:
                self._drop_acked_outcomes(session, first_unanswered)
            session.heard_ms = now_ms
            session.next_sequence = sequence + 1
            payloads.append(payload)
            waiting.append((position, session))
        self._apply_buffered_commands()
        return outcomes

    def _apply_buffered_commands(self) -> None:
        """Apply the buffered commands to the state machine, and store their outcomes."""
        if not self._waiting:
            return
        responses = self._machine.apply_batch(self.applied_index, self.log_time_ms, self._payloads)
        invariant(
            len(responses) == len(self._waiting),
            "INV-SESSION-3: a state machine gives one response for each command",
            commands=len(self._waiting),
            responses=len(responses),
        )
        invariant(
            max(map(len, responses)) <= limits.MAX_RESPONSE_BYTES,
            "INV-SESSION-4: a response is small enough to be kept",
            allowed_bytes=limits.MAX_RESPONSE_BYTES,
        )
        outcomes = self._outcomes
        for (position, session), response in zip(self._waiting, responses, strict=True):
            outcome = _OK + response
            outcomes[position] = outcome
            session.outcomes.append(outcome)
        self._kept_outcomes += len(responses)
        self._payloads.clear()
        self._waiting.clear()

    def _apply_special_case_command(self, command: SessionCommand) -> bytes:
        """Apply one command that cannot be batched with others, and return its result.

        Examples are session requests, duplicate commands, and commands of an expired session.
        """
        # The code below reads and counts outcomes, so they must be complete.
        self._apply_buffered_commands()
        kind, session_id, sequence, first_unanswered, payload = command
        if kind == CommandKind.REGISTER:
            return self._register_session(payload)
        session = self._sessions.get(session_id)
        if session is None or self._is_session_expired(session):
            known = 0 < session_id < self._next_session_id
            return _REFUSALS[
                CommandStatus.SESSION_EXPIRED if known else CommandStatus.SESSION_UNKNOWN
            ]
        if kind == CommandKind.CLOSE:
            self._end_session(session_id)
            return _OK
        if kind == CommandKind.KEEP_ALIVE:
            return self._keep_session_alive(session, first_unanswered)
        if kind != CommandKind.COMMAND:
            return _REFUSALS[CommandStatus.BAD_REQUEST]
        return self._check_sequence_and_apply(session, sequence, first_unanswered, payload)

    def _check_sequence_and_apply(
        self, session: _ClientSession, sequence: int, first_unanswered: int, payload: bytes
    ) -> bytes:
        session.heard_ms = self.log_time_ms
        if sequence > session.next_sequence:
            return _REFUSALS[CommandStatus.SEQUENCE_GAP]
        if first_unanswered > sequence or sequence < 1:
            return _REFUSALS[CommandStatus.BAD_REQUEST]
        self._drop_acked_outcomes(session, first_unanswered)
        if sequence < session.first_kept:
            return _REFUSALS[CommandStatus.ALREADY_ANSWERED]
        if sequence < session.next_sequence:
            return session.outcomes[sequence - session.first_kept]
        is_full = len(session.outcomes) >= limits.MAX_UNANSWERED_COMMANDS
        if is_full or self._kept_outcomes >= limits.MAX_KEPT_OUTCOMES:
            return _REFUSALS[CommandStatus.TOO_MANY_UNANSWERED]
        return self._apply_single_command(session, payload)

    def _apply_single_command(self, session: _ClientSession, payload: bytes) -> bytes:
        """Apply one new command immediately, outside the batch, and return its outcome."""
        outcomes, self._outcomes = self._outcomes, [b""]
        session.next_sequence += 1
        self._payloads.append(payload)
        self._waiting.append((0, session))
        self._apply_buffered_commands()
        self._outcomes, taken = outcomes, self._outcomes
        return taken[0]

    def _drop_acked_outcomes(self, session: _ClientSession, first_unanswered: int) -> None:
        if session.first_kept + len(session.outcomes) < first_unanswered:
            # The client acknowledges a command that is still buffered. Odd, but well defined.
            self._apply_buffered_commands()
        outcomes = session.outcomes
        while session.first_kept < first_unanswered and outcomes:
            outcomes.popleft()
            session.first_kept += 1
            self._kept_outcomes -= 1

    def _register_session(self, payload: bytes) -> bytes:
        try:
            timeout_ms = msgspec.msgpack.decode(payload, type=_SessionRegistration).timeout_ms
        except msgspec.DecodeError:
            return _REFUSALS[CommandStatus.BAD_REQUEST]
        if not limits.MIN_SESSION_TIMEOUT_MS <= timeout_ms <= limits.MAX_SESSION_TIMEOUT_MS:
            return _REFUSALS[CommandStatus.BAD_REQUEST]
        if len(self._sessions) >= limits.MAX_SESSIONS:
            self._remove_expired_sessions()
        if len(self._sessions) >= limits.MAX_SESSIONS:
            return _REFUSALS[CommandStatus.TOO_MANY_SESSIONS]
        session_id = self._next_session_id
        self._next_session_id += 1
        self._sessions[session_id] = _ClientSession(timeout_ms, self.log_time_ms)
        return _OK + msgspec.msgpack.encode(session_id)

    def _keep_session_alive(self, session: _ClientSession, first_unanswered: int) -> bytes:
        if first_unanswered > session.next_sequence:
            return _REFUSALS[CommandStatus.BAD_REQUEST]
        session.heard_ms = self.log_time_ms
        self._drop_acked_outcomes(session, first_unanswered)
        return _OK

    def _is_session_expired(self, session: _ClientSession) -> bool:
        return self.log_time_ms - session.heard_ms > session.timeout_ms

    def _end_session(self, session_id: int) -> None:
        self._kept_outcomes -= len(self._sessions.pop(session_id).outcomes)

    def _remove_expired_sessions(self) -> None:
        """Remove the expired sessions to free their memory.

        An expired session already rejects commands before it is removed.
        """
        self._next_sweep_ms = self.log_time_ms + limits.SESSION_SWEEP_MS
        expired = [
            each for each, session in self._sessions.items() if self._is_session_expired(session)
        ]
        for session_id in expired:
            self._end_session(session_id)

    def take_snapshot(self) -> Iterator[bytes]:
        """Return a snapshot of the sessions and the state machine, as chunks of bytes.

        The chunks reflect the state at the time of the call, and may be consumed on another thread.
        """
        header = _SessionTableSnapshot(
            _STATE_VERSION,
            self.applied_index,
            self.log_time_ms,
            self._next_sweep_ms,
            self._next_session_id,
            [
                _SessionSnapshot(
                    key, each.timeout_ms, each.heard_ms, each.first_kept, [*each.outcomes]
                )
                for key, each in self._sessions.items()
            ],
        )
        return _encode_snapshot_blocks(
            msgspec.msgpack.encode(header), self._machine.take_snapshot()
        )

    def restore(self, pieces: Iterable[bytes]) -> None:
        """Replace the state, including ``applied_index``, with a snapshot.

        Raises:
            SnapshotUnreadable: the snapshot is damaged, truncated or of another version. Nothing
                was changed.
        """
        blocks = _read_snapshot_blocks(pieces)
        header = _decode_snapshot_header(next(blocks, b""))
        self._machine.restore(blocks)
        self.applied_index = header.applied_index
        self.log_time_ms = header.log_time_ms
        self._next_sweep_ms = header.next_sweep_ms
        self._next_session_id = header.next_session_id
        self._sessions = {image.session_id: _restore_session(image) for image in header.sessions}
        self._kept_outcomes = sum(len(image.outcomes) for image in header.sessions)

    def forget_sessions(self) -> None:
        """End all client sessions, after a backup was restored into a new cluster.

        Call this before any log entry is applied. Clients of the old cluster are then rejected, and
        their session ids are not reused; see ``RESTORED_SESSION_STRIDE``.
        """
        self._sessions = {}
        self._kept_outcomes = 0
        self._next_session_id += RESTORED_SESSION_STRIDE


def _restore_session(image: _SessionSnapshot) -> _ClientSession:
    session = _ClientSession(image.timeout_ms, image.heard_ms)
    session.first_kept = image.first_kept
    session.next_sequence = image.first_kept + len(image.outcomes)
    session.outcomes.extend(image.outcomes)
    return session


def _decode_snapshot_header(block: bytes) -> _SessionTableSnapshot:
    try:
        header = _HEADER_DECODER.decode(block)
    except msgspec.DecodeError as error:
        raise SnapshotUnreadable(f"its header cannot be read: {error}") from error
    if header.version != _STATE_VERSION:
        raise SnapshotUnreadable(
            f"it has format {header.version}, but this version reads format {_STATE_VERSION}"
        )
    return header


def _encode_snapshot_blocks(header: bytes, chunks: Iterator[bytes]) -> Iterator[bytes]:
    yield _BLOCK.pack(len(header)) + header
    for chunk in chunks:
        if chunk:
            yield _BLOCK.pack(len(chunk))
            yield chunk
    # The terminator distinguishes a complete stream from one that was truncated between blocks.
    yield _BLOCK.pack(0)


def _read_snapshot_blocks(pieces: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the length-prefixed blocks of a snapshot stream.

    The stream may arrive in chunks of any size.
    """
    held = bytearray()
    for piece in pieces:
        held += piece
        start = 0
        while (end := _find_block_end(held, start)) is not None:
            content = start + _BLOCK.size
            if content == end:
                return
            yield bytes(held[content:end])
            start = end
        del held[:start]
    raise SnapshotUnreadable("it is truncated")


def _find_block_end(held: bytearray, start: int) -> int | None:
    """Return the offset at which the length-prefixed block at ``start`` ends.

    Return None if the buffer ``held`` does not yet contain the whole block.
    """
    content = start + _BLOCK.size
    if len(held) < content:
        return None
    (content_bytes,) = cast("tuple[int]", _BLOCK.unpack_from(held, start))
    end = content + content_bytes
    return end if len(held) >= end else None
