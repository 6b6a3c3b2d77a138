"""The interface for replicated state machines, and the format of commands in the log.

The application supplies the state machine; ``kv.py`` is an example. Commands and responses are
bytes. Every replica applies the same commands in log order, so the result must depend only on the
state and the command. It must not depend on a clock, randomness, set order or the environment. For
the time, use the timestamp of the log entry; see ``sessions.StateMachineWithSessions``.

A log entry holds a *batch*: the commands of many clients, which the leader proposed together. The
commands of a batch share one checksum, one message, one sync and one decoding call. A new leader
begins its term with an entry that has no data.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from enum import IntEnum
from typing import Protocol

import msgspec

from onceflow_consensus.errors import InvariantViolation, invariant

BATCH_VERSION = 1
"""The format version of a command batch. A replica stops if it reads another version."""


class StateMachine(Protocol):
    """A deterministic state machine that is driven by the log, from a single thread.

    No method may raise because of client input: an invalid command gets an error response. Any
    exception stops the replica.
    """

    def apply_batch(self, index: int, log_time_ms: int, commands: Sequence[bytes]) -> list[bytes]:
        """Apply commands in order.

        Args:
            index: the index of the log entry that contains the commands. It never decreases.
            log_time_ms: the timestamp of that entry; see ``sessions.LogTimestampClock``. It never
                decreases. A state machine must use no other clock.
            commands: payloads as clients sent them.

        Returns:
            One response for each command. A response must not exceed ``MAX_RESPONSE_BYTES``,
            because responses are stored until their client has seen them.
        """
        ...

    def query(self, question: bytes) -> bytes:
        """Return the response to a query without changing the state."""
        ...

    def take_snapshot(self) -> Iterator[bytes]:
        """Return the present state in chunks of about ``SNAPSHOT_CHUNK_BYTES``.

        The caller may read the chunks on another thread, while further commands are applied. The
        chunks must still reflect the state at the time of the call. The call itself must be
        cheap, because it blocks the event loop.
        """
        ...

    def restore(self, chunks: Iterable[bytes]) -> None:
        """Replace the state with the snapshot in ``chunks``, as produced by `take_snapshot`.

        Raises:
            SnapshotUnreadable: the snapshot is truncated or belongs to another state machine. The
                state is unchanged.
        """
        ...


class CommandKind(IntEnum):
    """The type of a command in a batch: a regular command or a session operation."""

    COMMAND = 0
    """A regular command. Its payload is applied exactly once; see ``sessions``."""
    REGISTER = 1
    """Open a session.

    The payload is the result of ``encode_registration``. The command's other fields are zero.
    """
    KEEP_ALIVE = 2
    """Keep the session open, and drop the responses that the client has acknowledged."""
    CLOSE = 3
    """End the session, and drop its retained responses."""


SessionCommand = tuple[int, int, int, int, bytes]
"""One client command in a log entry, with the fields that deduplicate retries.

The tuple is ``(kind, session_id, sequence, first_unanswered, payload)``. ``first_unanswered`` is
the lowest sequence number for which the client has no response. A plain tuple is used for speed,
because a batch can have a thousand short-lived commands.
"""


class CommandBatch(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The client commands that one log entry contains.

    ``log_time_ms`` is the time at which the leader proposed the entry; see
    ``sessions.LogTimestampClock``.
    """

    version: int
    log_time_ms: int
    commands: list[SessionCommand]


_ENCODER = msgspec.msgpack.Encoder()
_DECODER = msgspec.msgpack.Decoder(CommandBatch)


def encode_batch(log_time_ms: int, commands: list[SessionCommand]) -> bytes:
    """Encode commands as the data of one log entry."""
    return _ENCODER.encode(CommandBatch(BATCH_VERSION, log_time_ms, commands))


def decode_command_batch(data: bytes) -> CommandBatch:
    """Decode the command batch in a log entry's data."""
    try:
        batch = _DECODER.decode(data)
    except msgspec.DecodeError as error:
        raise InvariantViolation(
            f"INV-SESSION-1: a batch in the log is whole ({len(data)} bytes: {error})"
        ) from error
    invariant(
        batch.version == BATCH_VERSION,
        "INV-SESSION-1: a batch in the log is of a known format; install a program that knows it",
        version=batch.version,
    )
    return batch
