"""What a member has in its directory: its log, its state, and the addresses it knows.

A directory holds ``log/`` (see ``storage``) and ``state/``. An empty one is given the beginning of
the group: a snapshot at index 1 that names the founders. All founders make the same one, so that it
is as if it had been replicated.

A snapshot in the log refers to a file with the state, which is also what is streamed. The file is a
sequence of frames, as in ``transport.connection``: a header, the pieces, an empty frame that tells
a whole file from one that was cut off. It is written beside, synced, renamed, and its directory
synced. ``RaftSnapshot.data`` holds size and checksum of the whole file, so that neither the log nor
a message ever holds a state, however large.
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
from onceflow_consensus.raft.confchange import ChangeOp, ConfChange, configuration_of
from onceflow_consensus.raft.messages import HardState, RaftSnapshot
from onceflow_consensus.server.options import ServerOptions, Start
from onceflow_consensus.sessions import ReplicatedState
from onceflow_consensus.storage import DurableLog, OsDisk, WriteRequest
from onceflow_consensus.storage.records import extend_crc32c
from onceflow_consensus.storage.segments import REJOIN
from onceflow_consensus.transport.addresses import MemberAddresses, decode_book, encode_book
from onceflow_consensus.transport.connection import FrameReader, encode_frame

_NAME = re.compile(r"state-(\d{20})-(\d{20})\.bin")
_VERSION = 1


class MemberRecord(msgspec.Struct, array_like=True, frozen=True):
    """Addresses of the members (``addresses.encode_book``), and ids that are never used again."""

    book: bytes
    removed: list[int]


class StateHeader(msgspec.Struct, array_like=True, frozen=True):
    """First frame of a state file.

    index, term: the last entry that the state reflects. members: who belongs to the group there.
    """

    version: int
    cluster_id: str
    index: int
    term: int
    members: MemberRecord


class StateReference(msgspec.Struct, array_like=True, frozen=True):
    """What a snapshot in the log says about its file."""

    size_bytes: int
    checksum: int


encode_reference = msgspec.msgpack.Encoder().encode
"""Returns what ``RaftSnapshot.data`` holds of a ``StateReference``."""

_decode_header = msgspec.msgpack.Decoder(StateHeader).decode
_decode_reference = msgspec.msgpack.Decoder(StateReference).decode


def new_header(cluster_id: str, index: int, term: int, members: MemberRecord) -> StateHeader:
    """Return the header of a state of this version's format."""
    return StateHeader(_VERSION, cluster_id, index, term, members)


def decode_reference(data: bytes) -> StateReference:
    """Return what a snapshot refers to."""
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
class PartialState:
    """A state file that is being written under a name of its own."""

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
    def reference(self) -> StateReference:
        """Return size and checksum of what was written."""
        return StateReference(self.size_bytes, self.checksum)

    def abandon(self) -> None:
        """Remove what was written."""
        self.file.close()
        self.path.unlink(missing_ok=True)


class StateFiles:
    """The state files of one member. Methods block; call them where that is allowed."""

    def __init__(self, directory: Path) -> None:
        """Open the directory and remove what interrupted writes left."""
        self._directory = directory
        with _doing("open", directory):
            directory.mkdir(parents=True, exist_ok=True)
            for leftover in directory.glob("*.tmp"):
                leftover.unlink()

    def begin(self, purpose: str) -> PartialState:
        """Begin a file; ``purpose`` tells apart what may be written at the same time."""
        path = self._directory / f"{purpose}.tmp"
        with _doing("create", path):
            return PartialState(path, path.open("wb"))

    def finish(self, partial: PartialState, index: int, term: int) -> None:
        """Make a file durable under its name."""
        with _doing("finish", partial.path):
            partial.file.flush()
            os.fsync(partial.file.fileno())
            partial.file.close()
            partial.path.rename(self.path_of(index, term))
            self._sync_directory()

    def write(self, header: StateHeader, pieces: Iterable[bytes]) -> StateReference:
        """Write a whole state; when this returns it is durable."""
        partial = self.begin("own")
        with _doing("write", partial.path):
            for data in encode_state(header, pieces):
                partial.write(data)
        self.finish(partial, header.index, header.term)
        return partial.reference

    def path_of(self, index: int, term: int) -> Path:
        """Return where the state of a snapshot is."""
        return self._directory / f"state-{index:020d}-{term:020d}.bin"

    def drop_old(self, newest_index: int) -> None:
        """Remove what lies below the snapshot of ``newest_index``, but for the last before it.

        That one may still be on its way to a peer. What lies above is about to be made known to
        the log.
        """
        names = sorted(path.name for path in self._directory.iterdir())
        found = [match for match in map(_NAME.fullmatch, names) if match is not None]
        older = [match[0] for match in found if int(match[1]) < newest_index]
        with _doing("remove", self._directory):
            for name in older[:-1]:
                (self._directory / name).unlink(missing_ok=True)

    def _sync_directory(self) -> None:
        directory_fd = os.open(self._directory, os.O_RDONLY | os.O_DIRECTORY)
        try:
            os.fsync(directory_fd)
        finally:
            os.close(directory_fd)


def encode_state(header: StateHeader, pieces: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the bytes of a state file, about a chunk at a time."""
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


def open_state(path: Path) -> tuple[StateHeader, Iterator[bytes]]:
    """Return header and pieces of a state file; the pieces are read as they are taken."""
    frames = _frames(path)
    body = next(frames, b"")
    try:
        header = _decode_header(body)
    except msgspec.DecodeError as error:
        raise StorageCorrupt(f"{path.name} has no header ({error}). {REJOIN}") from error
    if header.version != _VERSION:
        raise StorageCorrupt(
            f"{path.name} has format {header.version}, but this version reads format {_VERSION}; "
            "nothing was changed. Start the node with the version that wrote the file."
        )
    return header, frames


def _frames(path: Path) -> Iterator[bytes]:
    """Yield the frames up to the empty one, which has to be there."""
    reader = FrameReader(limits.MAX_FRAME_BYTES)
    try:
        with path.open("rb") as file:
            while data := file.read(limits.SNAPSHOT_CHUNK_BYTES):
                bodies = reader.feed(data)
                yield from filter(None, bodies)
                if bodies and not bodies[-1]:
                    return
    except (OSError, FrameRefused) as error:
        raise StorageCorrupt(f"{path.name} cannot be read: {error}. {REJOIN}") from error
    raise StorageCorrupt(f"{path.name} is truncated. {REJOIN}")


@contextmanager
def _doing(action: str, path: Path) -> Generator[None]:
    try:
        yield
    except OSError as error:
        raise StorageFailed(
            f"cannot {action} {path.name}: {error.strerror or error}; the node stops. Check the "
            "disk and its free space, then start it again."
        ) from error


FIRST_INDEX, FIRST_TERM = 1, 1
"""Where the log of a group begins: at the snapshot that its founders made."""


@dataclass(slots=True)
class MemberData:
    """What a member has on its disk and in memory.

    applied_index: the last log index that ``state`` reflects, membership changes included.
    book: addresses of the members as of there. removed: ids of members that were removed, which
        are never given out again.
    """

    disk: OsDisk
    log: DurableLog
    files: StateFiles
    state: ReplicatedState
    applied_index: int = 0
    book: dict[PeerId, MemberAddresses] = field(default_factory=dict[int, MemberAddresses])
    removed: set[PeerId] = field(default_factory=set[int])

    def load(self, received: RaftSnapshot) -> None:
        """Replace the state by that of a snapshot whose file is here."""
        path = self.files.path_of(received.index, received.term)
        try:
            expected = decode_reference(received.data)
        except FrameRefused as refusal:
            raise StorageCorrupt(f"{path.name}: {refusal}. {REJOIN}") from refusal
        if not path.exists() or path.stat().st_size != expected.size_bytes:
            raise StorageCorrupt(f"{path.name} is missing or has the wrong size. {REJOIN}")
        header, pieces = open_state(path)
        self.state.restore(pieces)
        self.applied_index = received.index
        self.book = decode_book(header.members.book)
        self.removed = set(header.members.removed)

    def encode_members(self) -> MemberRecord:
        """Return what a state file says about the members."""
        return MemberRecord(encode_book(self.book), sorted(self.removed))

    def apply_change(self, change: ConfChange) -> None:
        """Keep addresses and removed ids with a membership change that took effect."""
        self.book.update(decode_book(change.context))
        for each in change.changes:
            if each.op is ChangeOp.REMOVE:
                self.removed.add(each.peer_id)
                self.book.pop(each.peer_id, None)


def open_member(options: ServerOptions, state: ReplicatedState) -> MemberData:
    """Open a member's directory, or begin one.

    Raises:
        StorageError: it cannot be used; see the kinds of it.
        SnapshotUnreadable: the state machine cannot read its state; do not start.
    """
    with ExitStack() as undone:
        disk = OsDisk(options.directory / "log")
        undone.callback(disk.close)
        log = DurableLog(disk)
        data = MemberData(disk, log, StateFiles(options.directory / "state"), state)
        if log.newest_snapshot.index == 0 and options.start is Start.FOUND:
            found_group(data, options)
        if log.newest_snapshot.index > 0:
            data.load(log.newest_snapshot)
        undone.pop_all()
        return data


def found_group(data: MemberData, options: ServerOptions, index: int = FIRST_INDEX) -> None:
    """Make the snapshot that a group begins with, of the state as it is."""
    members = MemberRecord(encode_book(options.members), [])
    header = new_header(options.cluster_id, index, FIRST_TERM, members)
    reference = data.files.write(header, data.state.take_snapshot())
    founding = RaftSnapshot(
        index,
        FIRST_TERM,
        configuration_of(frozenset(options.members)),
        encode_reference(reference),
    )
    hard_state = HardState(FIRST_TERM, 0, index)
    request = WriteRequest(hard_state=hard_state, raft_snapshot=founding)
    data.log.persist([request])
    data.log.taken(request)
