"""The state machine protocol, and the batches of commands that the log stores.

The application supplies the *state machine*; ``kv.py`` is an example. It sees only bytes. Every
replica applies the same commands in log order, so the result must depend only on the state and the
command, and never on a clock, randomness, set order or the environment. Time comes with the log
(``sessions.StateMachineWithSessions``).

A log entry holds a *batch*: the commands of many clients that a leader proposed together. One
entry, one checksum, one append message and one sync serve all of them, and a batch is decoded by
one call. An entry without data is the empty one that a new leader begins its term with.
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
            log_time_ms: the log time of that entry, see ``sessions.LogTimestampClock``; it never
                decreases. A state machine must use no other clock.
            commands: payloads as clients sent them.

        Returns:
            One response for each command, of ``MAX_RESPONSE_BYTES`` at most: responses are kept
            until their client has seen them.
        """
        ...

    def query(self, question: bytes) -> bytes:
        """Return the response to a query without changing the state."""
        ...

    def take_snapshot(self) -> Iterator[bytes]:
        """Return the present state in chunks of about ``SNAPSHOT_CHUNK_BYTES``.

        The chunks must reflect the state at the time of the call, even if further commands are
        applied, and may be consumed on another thread. The call itself must be cheap, because it
        blocks the event loop.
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
"""One command in a batch, as a tuple.

The items are the kind, the session id, the sequence number, the lowest sequence number without a
response, and the payload. A plain tuple is used for speed: one call decodes a thousand commands,
and they are discarded with their batch.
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
