"""A node's data directory: its log, its state snapshots and the members' addresses.

The directory contains ``log/`` (see ``storage``) and ``state/``. A new cluster starts with a
snapshot at index 1 that lists the initial members. Every initial member creates the same snapshot
by itself.

The state of a snapshot is stored in a *state file*, which is also streamed to peers.
``RaftSnapshot.data`` holds only the file's size and checksum. The log and the messages therefore
stay small, however large the state is.

A state file is a sequence of frames (see ``transport.connection``): a header, the chunks of the
state, and an empty frame that marks the file as complete. The file is written under a temporary
name, synced and renamed. The directory is then synced.
"""

from __future__ import annotations

import os
import re
from collections.abc import Generator, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import BinaryIO

import msgspec

from onceflow_consensus import limits
from onceflow_consensus.errors import FrameRefused, StorageCorrupt, StorageFailed
from onceflow_consensus.quorum.majority import PeerId
from onceflow_consensus.raft.confchange import ConfChange, MembershipChangeOp, create_configuration
from onceflow_consensus.raft.messages import HardState, RaftSnapshot
from onceflow_consensus.server.options import ServerOptions, Start
from onceflow_consensus.sessions import StateMachineWithSessions
from onceflow_consensus.storage import DurableLog, OsDisk, WriteRequest
from onceflow_consensus.storage.record_format import extend_crc32c
from onceflow_consensus.storage.segments import REJOIN_ADVICE
from onceflow_consensus.transport.addresses import (
    MemberAddresses,
    decode_address_book,
    encode_address_book,
)
from onceflow_consensus.transport.connection import FrameReader, encode_frame

_NAME = re.compile(r"state-(\d{20})-(\d{20})\.bin")
_VERSION = 1


class StoredMembership(msgspec.Struct, array_like=True, frozen=True):
    """The members' addresses and the removed node ids, as stored in a snapshot file.

    ``book`` holds the encoded addresses. ``removed`` lists the ids of removed nodes, which must
    never be reused.
    """

    book: bytes
    removed: list[int]


class StateFileHeader(msgspec.Struct, array_like=True, frozen=True):
    """The header of a state file, the file that holds a snapshot of the state machine.

    Fields:
        index, term: the position of the last log entry that the snapshot includes.
        members: the cluster's members as of that entry.
    """

    version: int
    cluster_id: str
    index: int
    term: int
    members: StoredMembership


class StateFileSizeAndChecksum(msgspec.Struct, array_like=True, frozen=True):
    """The size and checksum of a state file, which holds a snapshot of the state machine.

    The log stores only these two values, and not the file's content.
    """

    size_bytes: int
    checksum: int


encode_reference = msgspec.msgpack.Encoder().encode
"""Encode a snapshot file's size and checksum as bytes.

``RaftSnapshot.data`` stores this ``StateFileSizeAndChecksum`` in place of the file's content.
"""

_decode_header = msgspec.msgpack.Decoder(StateFileHeader).decode
_decode_reference = msgspec.msgpack.Decoder(StateFileSizeAndChecksum).decode


def create_state_header(
    cluster_id: str, index: int, term: int, members: StoredMembership
) -> StateFileHeader:
    """Create a state file header with the current format version."""
    return StateFileHeader(_VERSION, cluster_id, index, term, members)


def decode_state_reference(data: bytes) -> StateFileSizeAndChecksum:
    """Return the size and checksum of a snapshot's state file, decoded from ``data``.

    The snapshot carries only this reference to the file, and not the file's content.

    Raises:
        FrameRefused: the data is unreadable, or the size is out of range.
    """
    try:
        reference = _decode_reference(data)
    except msgspec.DecodeError as error:
        raise FrameRefused(f"a snapshot has an unreadable state reference: {error}") from error
    if not 0 < reference.size_bytes <= limits.MAX_STATE_BYTES:
        raise FrameRefused(
            f"a snapshot announces {reference.size_bytes} bytes, but the limit is "
            f"{limits.MAX_STATE_BYTES}"
        )
    return reference


@dataclass(slots=True)
class PartialStateFile:
    """A snapshot file that is still being written, under a temporary name."""

    path: Path
    file: BinaryIO
    size_bytes: int = 0
    checksum: int = 0
    unsynced_bytes: int = 0

    def write(self, data: bytes) -> None:
        self.file.write(data)
        self.size_bytes += len(data)
        self.unsynced_bytes += len(data)
        if self.unsynced_bytes >= limits.STATE_SYNC_BYTES:
            self.file.flush()
            os.fdatasync(self.file.fileno())
            self.unsynced_bytes = 0
        self.checksum = extend_crc32c(self.checksum, data)

    @property
    def reference(self) -> StateFileSizeAndChecksum:
        """The size and checksum of the data written so far."""
        return StateFileSizeAndChecksum(self.size_bytes, self.checksum)

    def abandon(self) -> None:
        """Close and delete the file."""
        self.file.close()
        self.path.unlink(missing_ok=True)


class StateFileStore:
    """The directory of a node's state machine snapshots. All methods do blocking I/O."""

    def __init__(self, directory: Path) -> None:
        """Open the directory, and delete the temporary files of interrupted writes."""
        self._directory = directory
        with _convert_os_errors("open", directory):
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            for leftover in directory.glob("*.tmp"):
                leftover.unlink()

    def create_partial_file(self, purpose: str) -> PartialStateFile:
        """Create a temporary file for a snapshot.

        ``purpose`` becomes the file's name, so concurrent writers must pass different values.
        """
        path = self._directory / f"{purpose}.tmp"
        with _convert_os_errors("create", path):
            return PartialStateFile(path, path.open("wb"))

    def finish(self, partial: PartialStateFile, index: int, term: int) -> None:
        """Sync a temporary snapshot file, and rename it durably to its final name.

        The name is formed from the snapshot's log ``index`` and ``term``.
        """
        with _convert_os_errors("finish", partial.path):
            partial.file.flush()
            os.fsync(partial.file.fileno())
            partial.file.close()
            partial.path.rename(self.get_path(index, term))
            self._sync_directory()

    def write(self, header: StateFileHeader, pieces: Iterable[bytes]) -> StateFileSizeAndChecksum:
        """Write and sync a complete state file, and return its size and checksum."""
        partial = self.create_partial_file("own")
        with _convert_os_errors("write", partial.path):
            for data in encode_state_file(header, pieces):
                partial.write(data)
        self.finish(partial, header.index, header.term)
        return partial.reference

    def get_path(self, index: int, term: int) -> Path:
        """Return the path of a snapshot's state file."""
        return self._directory / f"state-{index:020d}-{term:020d}.bin"

    def delete_old_files(self, newest_index: int) -> None:
        """Delete old snapshot files.

        Files at or after the log index ``newest_index`` are kept, and so is the last file before
        that index.
        """
        names = sorted(path.name for path in self._directory.iterdir())
        found = [match for match in map(_NAME.fullmatch, names) if match is not None]
        # Newer files are about to be recorded in the log.
        older = [match[0] for match in found if int(match[1]) < newest_index]
        with _convert_os_errors("remove", self._directory):
            # A peer may still be receiving the most recent of the older files.
            for name in older[:-1]:
                (self._directory / name).unlink(missing_ok=True)

    def _sync_directory(self) -> None:
        directory_fd = os.open(self._directory, os.O_RDONLY | os.O_DIRECTORY)
        try:
            os.fsync(directory_fd)
        finally:
            os.close(directory_fd)


def encode_state_file(header: StateFileHeader, pieces: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the bytes of a snapshot file, in blocks of about one snapshot chunk.

    ``pieces`` is the serialized state of the state machine.
    """
    yield encode_frame(msgspec.msgpack.encode(header))
    gathered: list[bytes] = []
    gathered_bytes = 0
    for piece in pieces:
        gathered.append(piece)
        gathered_bytes += len(piece)
        if gathered_bytes >= limits.SNAPSHOT_CHUNK_BYTES:
            yield encode_frame(b"".join(gathered))
            gathered, gathered_bytes = [], 0
    if gathered:
        yield encode_frame(b"".join(gathered))
    yield encode_frame(b"")


def open_state_file(path: Path) -> tuple[StateFileHeader, Iterator[bytes]]:
    """Return a state file's header, and a lazy iterator over its chunks."""
    frames = _read_frames(path)
    body = next(frames, b"")
    try:
        header = _decode_header(body)
    except msgspec.DecodeError as error:
        raise StorageCorrupt(f"{path.name} has no header ({error}). {REJOIN_ADVICE}") from error
    if header.version != _VERSION:
        raise StorageCorrupt(
            f"{path.name} has format {header.version}, but this version reads format {_VERSION}; "
            "nothing was changed. Start the node with the version that wrote the file."
        )
    return header, frames


def _read_frames(path: Path) -> Iterator[bytes]:
    """Yield the frames of a state file.

    A complete file ends with an empty frame. Raise an error if that frame is missing.
    """
    reader = FrameReader(limits.MAX_FRAME_BYTES)
    try:
        with path.open("rb") as file:
            while data := file.read(limits.SNAPSHOT_CHUNK_BYTES):
                bodies = reader.feed(data)
                yield from filter(None, bodies)
                if bodies and not bodies[-1]:
                    return
    except (OSError, FrameRefused) as error:
        raise StorageCorrupt(f"{path.name} cannot be read: {error}. {REJOIN_ADVICE}") from error
    raise StorageCorrupt(f"{path.name} is truncated. {REJOIN_ADVICE}")


@contextmanager
def _convert_os_errors(action: str, path: Path) -> Generator[None]:
    try:
        yield
    except OSError as error:
        raise StorageFailed(
            f"cannot {action} {path.name}: {error.strerror or error}; the node stops. Check the "
            "disk and its free space, then start it again."
        ) from error


FIRST_INDEX, FIRST_TERM = 1, 1
"""The log index (``FIRST_INDEX``) and term (``FIRST_TERM``) of a new cluster's first snapshot."""


@dataclass(slots=True)
class NodeStorage:
    """A node's data: its log, its snapshot files, its state machine and the membership.

    Fields:
        applied_index: the index of the last applied log entry, which may be a membership change.
        book: maps each member's id to its addresses, as of ``applied_index``.
        removed: the ids of removed members, which are never reused.
    """

    disk: OsDisk
    log: DurableLog
    files: StateFileStore
    state: StateMachineWithSessions
    applied_index: int = 0
    book: dict[PeerId, MemberAddresses] = field(default_factory=dict[int, MemberAddresses])
    removed: set[PeerId] = field(default_factory=set[int])

    def load_snapshot(self, received: RaftSnapshot) -> None:
        """Replace the state with a snapshot whose state file is already on disk."""
        path = self.files.get_path(received.index, received.term)
        try:
            expected = decode_state_reference(received.data)
        except FrameRefused as refusal:
            raise StorageCorrupt(f"{path.name}: {refusal}. {REJOIN_ADVICE}") from refusal
        if not path.exists() or path.stat().st_size != expected.size_bytes:
            raise StorageCorrupt(f"{path.name} is missing or has the wrong size. {REJOIN_ADVICE}")
        header, pieces = open_state_file(path)
        self.state.restore(pieces)
        self.applied_index = received.index
        self.book = decode_address_book(header.members.book)
        self.removed = set(header.members.removed)

    def encode_members(self) -> StoredMembership:
        """Return the members' addresses and the ids of removed nodes, to store in a snapshot."""
        return StoredMembership(encode_address_book(self.book), sorted(self.removed))

    def apply_membership_change(self, change: ConfChange) -> None:
        """Update the members' addresses and the ids of removed nodes after a membership change."""
        self.book.update(decode_address_book(change.context))
        for each in change.changes:
            if each.op is MembershipChangeOp.REMOVE:
                self.removed.add(each.peer_id)
                self.book.pop(each.peer_id, None)


def open_member_directory(options: ServerOptions, state: StateMachineWithSessions) -> NodeStorage:
    """Open a node's data directory, or initialise it if it is empty.

    Raises:
        StorageError: the directory cannot be used; the subclass gives the reason.
        SnapshotUnreadable: the state machine cannot read its state; do not start.
    """
    with ExitStack() as cleanup:
        disk = OsDisk(options.directory / "log")
        cleanup.callback(disk.close)
        log = DurableLog(disk)
        data = NodeStorage(disk, log, StateFileStore(options.directory / "state"), state)
        if log.newest_snapshot.index == 0 and options.start is Start.FOUND:
            bootstrap_cluster(data, options)
        if log.newest_snapshot.index > 0:
            data.load_snapshot(log.newest_snapshot)
        cleanup.pop_all()
        return data


def bootstrap_cluster(data: NodeStorage, options: ServerOptions, index: int = FIRST_INDEX) -> None:
    """Initialize a node of a new cluster by writing its first snapshot.

    The snapshot holds the initial members and the state machine's current state.
    """
    members = StoredMembership(encode_address_book(options.members), [])
    header = create_state_header(options.cluster_id, index, FIRST_TERM, members)
    reference = data.files.write(header, data.state.take_snapshot())
    founding = RaftSnapshot(
        index,
        FIRST_TERM,
        create_configuration(frozenset(options.members)),
        encode_reference(reference),
    )
    hard_state = HardState(FIRST_TERM, 0, index)
    request = WriteRequest(hard_state=hard_state, raft_snapshot=founding)
    data.log.persist([request])
    data.log.taken(request)
