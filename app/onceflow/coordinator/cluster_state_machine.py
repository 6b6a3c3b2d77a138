"""Combines the key-value store and the transaction log into one replicated state machine.

The store and the log are independent. The first byte of a command or query selects which of them
handles it. A snapshot contains the store and the log, and each chunk has a prefix byte that
distinguishes them.

Snapshots from older nodes contain only the key-value store, and can still be read. An older node
rejects a combined snapshot, with an error that names this state machine.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, groupby

import msgspec

from onceflow.coordinator.messages import MAGIC_BYTE
from onceflow.coordinator.transaction_log_state_machine import TxnLogStateMachine
from onceflow_consensus.errors import SnapshotUnreadable
from onceflow_consensus.kv import KeyValueMachine

MACHINE = "onceflow group"
STATE_VERSION = 1


class _ClusterSnapshotHeader(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The header of a snapshot that holds the key-value store and the transaction log.

    It has the fields of the header of a snapshot with only the key-value store, so one decoder
    reads both. ``writes`` and ``keys`` are otherwise unused.
    """

    machine: str
    version: int
    writes: int = 0
    keys: int = 0


_HEADERS = msgspec.msgpack.Decoder(_ClusterSnapshotHeader)
_KEYS = b"k"
_TXN_LOG = b"r"


class ClusterStateMachine:
    """The replicated state of a coordinator node: a key-value store and a transaction log.

    The class implements the interface in ``onceflow_consensus.state_machine``.
    """

    def __init__(self) -> None:
        self._keys = KeyValueMachine()
        self._txn_log = TxnLogStateMachine()

    def apply_batch(self, index: int, log_time_ms: int, commands: Sequence[bytes]) -> list[bytes]:
        """Apply commands in order; see ``StateMachine``."""
        responses: list[bytes] = []
        for is_txn_log, some in groupby(commands, key=_is_txn_log_message):
            machine = self._txn_log if is_txn_log else self._keys
            responses += machine.apply_batch(index, log_time_ms, [*some])
        return responses

    def query(self, question: bytes) -> bytes:
        """Execute a query; see ``StateMachine``."""
        return (self._txn_log if _is_txn_log_message(question) else self._keys).query(question)

    def collect_metrics(self) -> dict[str, float]:
        """Return the transaction log's metrics for alerting."""
        return self._txn_log.collect_metrics()

    def take_snapshot(self) -> Iterator[bytes]:
        """Return a snapshot of the current state, in chunks; see ``StateMachine``."""
        header = msgspec.msgpack.encode(_ClusterSnapshotHeader(MACHINE, STATE_VERSION))
        return chain(
            [header],
            map(_KEYS.__add__, self._keys.take_snapshot()),
            map(_TXN_LOG.__add__, self._txn_log.take_snapshot()),
        )

    def restore(self, chunks: Iterable[bytes]) -> None:
        """Restore the state from a snapshot; see ``StateMachine``."""
        source = iter(chunks)
        first = next(source, b"")
        keys, txn_log = KeyValueMachine(), TxnLogStateMachine()
        if _is_combined_snapshot(first):
            parts = groupby(source, key=lambda chunk: chunk[:1])
            keys.restore(_read_snapshot_section(parts, _KEYS))
            txn_log.restore(_read_snapshot_section(parts, _TXN_LOG))
            if next(parts, None) is not None:
                raise SnapshotUnreadable(
                    "it contains data that this onceflow version does not support"
                )
        else:
            keys.restore(chain([first], source))
        self._keys, self._txn_log = keys, txn_log


def _is_txn_log_message(payload: bytes) -> bool:
    return payload[:1] == MAGIC_BYTE


def _is_combined_snapshot(first: bytes) -> bool:
    """Return whether a snapshot holds both the key-value store and the transaction log.

    ``first`` is the snapshot's first chunk. Any other snapshot has only the key-value store.
    """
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


def _read_snapshot_section(
    parts: Iterator[tuple[bytes, Iterator[bytes]]], prefix: bytes
) -> Iterator[bytes]:
    """Yield the chunks of the next snapshot section in ``parts``, without their prefix.

    Raise `SnapshotUnreadable` if that section does not have the expected ``prefix``.
    """
    found, chunks = next(parts, (b"", iter(())))
    if found != prefix:
        raise SnapshotUnreadable("a part of it is missing")
    for chunk in chunks:
        yield chunk[len(prefix) :]
