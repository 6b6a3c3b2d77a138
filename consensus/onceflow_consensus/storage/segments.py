"""Files of the log: segments, and the snapshots that stand for removed ones.

Batches are written one after the other, each only after the one before was synced. A batch that is
not whole is therefore a torn tail, never acknowledged, if and only if nothing that was written
later is whole. Anything whole behind it proves that it was acknowledged: that is damage, and
cutting it off would take back a promise. A later segment proves the same, since it is begun only
when the one before is synced.

A snapshot is written beside, synced, then put in place under its name. Its file holds a header, the
members (JSON) and the state, each with a CRC32C. It either has its final name and is whole, or it
is a leftover that is removed at the next start.
"""

from __future__ import annotations

import re
import struct
from dataclasses import dataclass
from typing import cast

from onceflow_consensus.errors import StorageCorrupt, StorageUnknown
from onceflow_consensus.limits import KEPT_SNAPSHOTS
from onceflow_consensus.raft.messages import RaftSnapshot
from onceflow_consensus.storage.disk import Disk
from onceflow_consensus.storage.records import (
    BATCH_HEADER_BYTES,
    BATCH_MAGIC,
    FORMAT_VERSION,
    DamagedError,
    Record,
    crc32c,
    decode_configuration,
    encode_configuration,
    read_batch,
    read_records,
)

_MAGIC = b"OFLOGSEG"
_HEADER = struct.Struct("<8sIIQ16sI")
SALT_BYTES = 16
SEGMENT_HEADER_BYTES = _HEADER.size
_PREFIX, _SUFFIX = "log-", ".seg"

REJOIN = (
    "Do not delete or truncate the files to make the node start: it would lose votes and entries "
    "that it has acknowledged. Remove this node from the cluster, give it an empty directory and "
    "a new id, and add it as a learner; it then receives a snapshot. See "
    "consensus/docs/operating.md."
)
"""What an operator has to do with a damaged replica."""


@dataclass(frozen=True, slots=True)
class SegmentHeader:
    """Begins a segment: its place in the log, and the salt of all checksums in it."""

    number: int
    first_sequence: int
    salt: bytes


def segment_name(number: int) -> str:
    """Return the file name of a segment; names sort as numbers do."""
    return f"{_PREFIX}{number:016d}{_SUFFIX}"


def segment_names(disk: Disk) -> list[str]:
    """Return the segments of a directory in order."""
    return [name for name in disk.names() if name.startswith(_PREFIX) and name.endswith(_SUFFIX)]


def encode_header(header: SegmentHeader) -> bytes:
    """Return the first bytes of a segment."""
    fields = (_MAGIC, FORMAT_VERSION, header.number, header.first_sequence, header.salt)
    body = _HEADER.pack(*fields, 0)[:-4]
    return body + crc32c(body).to_bytes(4, "little")


def read_header(data: bytes) -> SegmentHeader | None:
    """Return a segment's header, None if it is not whole."""
    if len(data) < _HEADER.size:
        return None
    magic, version, number, first_sequence, salt, checksum = cast(
        "tuple[bytes, int, int, int, bytes, int]", _HEADER.unpack_from(data)
    )
    if magic != _MAGIC or checksum != crc32c(data[: _HEADER.size - 4]):
        return None
    if version != FORMAT_VERSION:
        raise StorageUnknown(
            f"the log has format {version}, but this version writes format {FORMAT_VERSION}; "
            "nothing was changed. Start the node with the version that wrote the log."
        )
    return SegmentHeader(number, first_sequence, salt)


@dataclass(slots=True)
class ReadSegment:
    """What a segment holds: its records, and where the next batch belongs.

    ``torn_bytes`` lie behind ``end_offset`` and were never acknowledged.
    """

    name: str
    header: SegmentHeader
    records: list[Record]
    next_sequence: int
    end_offset: int
    torn_bytes: int


def read_segments(disk: Disk) -> list[ReadSegment]:
    """Return the segments of a directory in order, whole but for a torn tail.

    A last segment that was begun and never finished is removed.

    Raises:
        StorageUnknown: another version wrote it.
    """
    names = segment_names(disk)
    segments: list[ReadSegment] = []
    for position, name in enumerate(names):
        data = disk.read(name)
        is_last = position == len(names) - 1
        header = read_header(data)
        if header is None:
            if is_last and BATCH_MAGIC not in data:
                # Its header never became durable, so that nothing was written behind it.
                disk.remove(name)
                disk.sync_directory()
                break
            raise _corrupt(name, 0, "the segment's header is damaged")
        if segments:
            _check_follows(segments[-1], header, name)
        segment = _read_batches(name, header, data)
        if segment.torn_bytes and not is_last:
            raise _corrupt(name, segment.end_offset, "a later segment follows a damaged batch")
        segments.append(segment)
    return segments


def _check_follows(before: ReadSegment, header: SegmentHeader, name: str) -> None:
    if header.salt != before.header.salt:
        raise _corrupt(name, 0, "the segment belongs to another log")
    if header.number != before.header.number + 1 or header.first_sequence != before.next_sequence:
        raise _corrupt(name, 0, f"batches from {before.next_sequence} on are missing before it")


def _read_batches(name: str, header: SegmentHeader, data: bytes) -> ReadSegment:
    records: list[Record] = []
    offset, sequence = SEGMENT_HEADER_BYTES, header.first_sequence
    while True:
        try:
            found, payload = read_batch(header.salt, data, offset)
        except DamagedError as damage:
            torn_bytes = _torn_bytes(name, header, data, offset, damage)
            return ReadSegment(name, header, records, sequence, offset, torn_bytes)
        if found != sequence:
            raise _corrupt(name, offset, f"found batch {found} where batch {sequence} was expected")
        try:
            records.extend(read_records(payload))
        except DamagedError as damage:
            raise _corrupt(name, offset, str(damage)) from damage
        offset += BATCH_HEADER_BYTES + len(payload)
        sequence += 1


def _torn_bytes(
    name: str, header: SegmentHeader, data: bytes, offset: int, damage: DamagedError
) -> int:
    """Return how many bytes behind ``offset`` are a torn tail; zero if nothing was written."""
    written = len(data[offset:].rstrip(b"\0"))
    candidate = data.find(BATCH_MAGIC, offset + 1)
    while candidate >= 0:
        try:
            later, _ = read_batch(header.salt, data, candidate)
        except DamagedError:
            candidate = data.find(BATCH_MAGIC, candidate + 1)
            continue
        raise _corrupt(name, offset, f"{damage}, but the later batch {later} is intact")
    return written


def _corrupt(name: str, offset: int, what: str) -> StorageCorrupt:
    return StorageCorrupt(f"{name} at byte {offset}: {what}. {REJOIN}")


_SNAPSHOT_MAGIC = b"OFSNAPSH"
_SNAPSHOT_HEADER = struct.Struct("<8sIIIQII")
_CRC_BYTES = 4
_NAME = re.compile(r"snap-(\d{20})-(\d{20})\.snap")
_LEFTOVER = "snap.tmp"


class SnapshotStore:
    """The snapshots of one replica, the newest few."""

    def __init__(self, disk: Disk) -> None:
        """Open the store and remove what an interrupted write left."""
        self._disk = disk
        if _LEFTOVER in disk.names():
            disk.remove(_LEFTOVER)
            disk.sync_directory()

    def positions(self) -> list[tuple[int, int]]:
        """Return index and term of each snapshot, the newest first."""
        found = (_NAME.fullmatch(name) for name in self._disk.names())
        return sorted(((int(m[1]), int(m[2])) for m in found if m is not None), reverse=True)

    def save(self, raft_snapshot: RaftSnapshot) -> None:
        """Write a snapshot durably. Older ones beyond a few are removed."""
        meta = encode_configuration(raft_snapshot.configuration)
        state = raft_snapshot.data
        fields = (len(meta), crc32c(meta), len(state), crc32c(state))
        header = _SNAPSHOT_HEADER.pack(_SNAPSHOT_MAGIC, FORMAT_VERSION, *fields, 0)[:-_CRC_BYTES]
        header += crc32c(header).to_bytes(_CRC_BYTES, "little")
        disk = self._disk
        disk.create(_LEFTOVER, 0)
        disk.write(_LEFTOVER, 0, header + meta + state)
        disk.sync(_LEFTOVER)
        disk.rename(_LEFTOVER, _name(raft_snapshot.index, raft_snapshot.term))
        disk.sync_directory()
        for position in self.positions()[KEPT_SNAPSHOTS:]:
            disk.remove(_name(*position))

    def load(self, index: int, term: int) -> RaftSnapshot:
        name = _name(index, term)
        data = self._disk.read(name)
        try:
            meta, state = _read(data)
            return RaftSnapshot(index, term, decode_configuration(meta), state)
        except DamagedError as damage:
            raise StorageCorrupt(f"{name}: {damage}. {REJOIN}") from damage


def _name(index: int, term: int) -> str:
    return f"snap-{index:020d}-{term:020d}.snap"


def _read(data: bytes) -> tuple[bytes, bytes]:
    if len(data) < _SNAPSHOT_HEADER.size:
        raise DamagedError("the header is truncated")
    magic, version, meta_bytes, meta_crc, state_bytes, state_crc, header_crc = cast(
        "tuple[bytes, int, int, int, int, int, int]", _SNAPSHOT_HEADER.unpack_from(data)
    )
    # Before the version is believed: a damaged one must not send anybody to look for a program.
    if magic != _SNAPSHOT_MAGIC or header_crc != crc32c(data[: _SNAPSHOT_HEADER.size - _CRC_BYTES]):
        raise DamagedError("the header is damaged")
    if version != FORMAT_VERSION:
        raise StorageUnknown(
            f"the snapshot has format {version}, but this version reads format {FORMAT_VERSION}; "
            "nothing was changed. Start the node with the version that wrote the snapshot."
        )
    end = _SNAPSHOT_HEADER.size + meta_bytes
    meta, state = data[_SNAPSHOT_HEADER.size : end], data[end:]
    if crc32c(meta) != meta_crc or len(state) != state_bytes or crc32c(state) != state_crc:
        raise DamagedError("the content failed its checksum")
    return meta, state
