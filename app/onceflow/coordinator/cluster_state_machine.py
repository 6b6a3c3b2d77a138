"""What the members of a group replicate: the key-value space and the coordinator's register.

Neither knows of the other; the first byte of a command or query says which of the two it is for. A
snapshot holds both, each chunk behind a byte that says whose it is. A snapshot of an older member,
which holds the key-value space alone, can be read as well; such a member refuses our snapshots, and
says which machine wrote them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, groupby

import msgspec

from onceflow.coordinator.messages import LEAD
from onceflow.coordinator.state_machine import CoordinatorMachine
from onceflow_consensus.errors import SnapshotUnreadable
from onceflow_consensus.kv import KeyValueMachine

MACHINE = "onceflow group"
STATE_VERSION = 1


class _Header(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """Has the shape of the key-value machine's header, counts included.

    So a program that knows only the key-value machine can say whose state it was given.
    """

    machine: str
    version: int
    writes: int = 0
    keys: int = 0


_HEADERS = msgspec.msgpack.Decoder(_Header)
_KEYS = b"k"
_RECORD = b"r"


class GroupMachine:
    """Key-value space and register of one replica; see ``onceflow_consensus.state_machine``."""

    def __init__(self) -> None:
        self._keys = KeyValueMachine()
        self._record = CoordinatorMachine()

    def apply_batch(self, index: int, log_time_ms: int, commands: Sequence[bytes]) -> list[bytes]:
        """Apply commands in order; see ``StateMachine``."""
        responses: list[bytes] = []
        for is_of_record, some in groupby(commands, key=_is_of_record):
            machine = self._record if is_of_record else self._keys
            responses += machine.apply_batch(index, log_time_ms, [*some])
        return responses

    def query(self, question: bytes) -> bytes:
        """Answer a query; see ``StateMachine``."""
        return (self._record if _is_of_record(question) else self._keys).query(question)

    def numbers(self) -> dict[str, float]:
        """Return the register's numbers that alarms need; see ``CoordinatorMachine.numbers``."""
        return self._record.numbers()

    def take_snapshot(self) -> Iterator[bytes]:
        """Return the present state in chunks; see ``StateMachine``."""
        header = msgspec.msgpack.encode(_Header(MACHINE, STATE_VERSION))
        return chain(
            [header],
            map(_KEYS.__add__, self._keys.take_snapshot()),
            map(_RECORD.__add__, self._record.take_snapshot()),
        )

    def restore(self, chunks: Iterable[bytes]) -> None:
        """Replace the state by that of a snapshot; see ``StateMachine``."""
        source = iter(chunks)
        first = next(source, b"")
        keys, record = KeyValueMachine(), CoordinatorMachine()
        if _reads_both(first):
            parts = groupby(source, key=lambda chunk: chunk[:1])
            keys.restore(_part_of(parts, _KEYS))
            record.restore(_part_of(parts, _RECORD))
            if next(parts, None) is not None:
                raise SnapshotUnreadable(
                    "it contains data that this onceflow version does not support"
                )
        else:
            keys.restore(chain([first], source))
        self._keys, self._record = keys, record


def _is_of_record(payload: bytes) -> bool:
    return payload[:1] == LEAD


def _reads_both(first: bytes) -> bool:
    """Whether the first chunk begins a state of this machine; else the key-value space reads it."""
    try:
        header = _HEADERS.decode(first)
    except msgspec.DecodeError:
        return False
    if header.machine != MACHINE:
        return False
    if header.version != STATE_VERSION:
        raise SnapshotUnreadable(
            f"it has format {header.version}, but this onceflow version reads format "
            f"{STATE_VERSION}. Nothing was changed. Start the node with the version that wrote it."
        )
    return True


def _part_of(parts: Iterator[tuple[bytes, Iterator[bytes]]], whose: bytes) -> Iterator[bytes]:
    """Yield the chunks of the next part, which must belong to ``whose``."""
    found, chunks = next(parts, (b"", iter(())))
    if found != whose:
        raise SnapshotUnreadable("a part of it is missing")
    for chunk in chunks:
        yield chunk[len(whose) :]
