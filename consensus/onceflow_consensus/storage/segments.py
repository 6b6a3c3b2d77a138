"""Reads the log's segment files, and stores the snapshots that replace old segments.

Recovery must distinguish an interrupted write from corruption. A batch is written only after the
previous batch was synced. An invalid batch at the very end of the log is therefore an interrupted
write (a *torn tail*), which was never acknowledged. If an intact batch or another segment follows,
the invalid batch had been acknowledged. That is corruption, and truncating it could lose
acknowledged data.

A snapshot file holds a header, the members (as JSON) and the state, each with a CRC32C. It is
written under a temporary name, synced and renamed. A leftover temporary file is deleted at the next
start.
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
from onceflow_consensus.storage.record_format import (
    BATCH_HEADER_BYTES,
    BATCH_MAGIC,
    FORMAT_VERSION,
    CorruptDataError,
    Record,
    crc32c,
    decode_configuration,
    encode_configuration,
    read_record_batch,
    read_records,
)

_MAGIC = b"OFLOGSEG"
_HEADER = struct.Struct("<8sIIQ16sI")
SALT_BYTES = 16
SEGMENT_HEADER_BYTES = _HEADER.size
_PREFIX, _SUFFIX = "log-", ".seg"

REJOIN_ADVICE = (
    "Do not delete or truncate the files to make the node start: it would lose votes and entries "
    "that it has acknowledged. Remove this node from the cluster, give it an empty directory and "
    "a new id, and add it as a learner; it then receives a snapshot. See "
    "'onceflow docs consensus/operating#a-damaged-log'."
)
"""Instructions for the operator of a corrupt replica."""


@dataclass(frozen=True, slots=True)
class SegmentHeader:
    """The header of a segment file.

    It holds the segment's number, the sequence number of its first batch, and the salt for
    checksums.
    """

    number: int
    first_sequence: int
    salt: bytes


def format_segment_name(number: int) -> str:
    """Return the file name of a segment. The names sort in numeric order."""
    return f"{_PREFIX}{number:016d}{_SUFFIX}"


def list_segments(disk: Disk) -> list[str]:
    """Return the names of the segment files, oldest first."""
    return [name for name in disk.names() if name.startswith(_PREFIX) and name.endswith(_SUFFIX)]


def encode_segment_header(header: SegmentHeader) -> bytes:
    """Encode a segment header with its checksum."""
    fields = (_MAGIC, FORMAT_VERSION, header.number, header.first_sequence, header.salt)
    body = _HEADER.pack(*fields, 0)[:-4]
    return body + crc32c(body).to_bytes(4, "little")


def decode_segment_header(data: bytes) -> SegmentHeader | None:
    """Return a segment's header, or None if it is truncated or corrupt."""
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
class ParsedSegment:
    """The content of one segment file, and the offset at which its valid data ends.

    A crash may have left an incomplete, unacknowledged write after ``end_offset``. ``torn_bytes``
    is its length.
    """

    name: str
    header: SegmentHeader
    records: list[Record]
    next_sequence: int
    end_offset: int
    torn_bytes: int


def read_segments(disk: Disk) -> list[ParsedSegment]:
    """Read and verify all segment files of the log, oldest first.

    An interrupted write at the end of the log is tolerated. If the last segment's header was never
    completely written, that segment is deleted.

    Raises:
        StorageCorrupt: the log has any other damage.
        StorageUnknown: the log has another format version.
    """
    names = list_segments(disk)
    segments: list[ParsedSegment] = []
    for position, name in enumerate(names):
        data = disk.read(name)
        is_last = position == len(names) - 1
        header = decode_segment_header(data)
        if header is None:
            if is_last and BATCH_MAGIC not in data:
                # Its header never became durable, so nothing was written after it.
                disk.remove(name)
                disk.sync_directory()
                break
            raise _corruption_error(name, 0, "the segment's header is damaged")
        if segments:
            _check_segment_continuity(segments[-1], header, name)
        segment = _parse_segment_batches(name, header, data)
        if segment.torn_bytes and not is_last:
            raise _corruption_error(
                name, segment.end_offset, "a later segment follows a damaged batch"
            )
        segments.append(segment)
    return segments


def _check_segment_continuity(before: ParsedSegment, header: SegmentHeader, name: str) -> None:
    if header.salt != before.header.salt:
        raise _corruption_error(name, 0, "the segment belongs to another log")
    if header.number != before.header.number + 1 or header.first_sequence != before.next_sequence:
        raise _corruption_error(
            name, 0, f"batches from {before.next_sequence} on are missing before it"
        )


def _parse_segment_batches(name: str, header: SegmentHeader, data: bytes) -> ParsedSegment:
    records: list[Record] = []
    offset, sequence = SEGMENT_HEADER_BYTES, header.first_sequence
    while True:
        try:
            found, payload = read_record_batch(header.salt, data, offset)
        except CorruptDataError as damage:
            torn_bytes = _measure_torn_tail(name, header, data, offset, damage)
            return ParsedSegment(name, header, records, sequence, offset, torn_bytes)
        if found != sequence:
            raise _corruption_error(
                name, offset, f"found batch {found} where batch {sequence} was expected"
            )
        try:
            records.extend(read_records(payload))
        except CorruptDataError as damage:
            raise _corruption_error(name, offset, str(damage)) from damage
        offset += BATCH_HEADER_BYTES + len(payload)
        sequence += 1


def _measure_torn_tail(
    name: str, header: SegmentHeader, data: bytes, offset: int, damage: CorruptDataError
) -> int:
    """Return the length of the interrupted write that begins at ``offset`` in a segment.

    Raise ``StorageCorrupt`` if an intact batch of records follows, because only the last write can
    have been interrupted.
    """
    written = len(data[offset:].rstrip(b"\0"))
    candidate = data.find(BATCH_MAGIC, offset + 1)
    while candidate >= 0:
        try:
            later, _ = read_record_batch(header.salt, data, candidate)
        except CorruptDataError:
            candidate = data.find(BATCH_MAGIC, candidate + 1)
            continue
        # A later batch proves that the damaged data was completely written and acknowledged.
        raise _corruption_error(name, offset, f"{damage}, but the later batch {later} is intact")
    return written


def _corruption_error(name: str, offset: int, problem: str) -> StorageCorrupt:
    return StorageCorrupt(f"{name} at byte {offset}: {problem}. {REJOIN_ADVICE}")


_SNAPSHOT_MAGIC = b"OFSNAPSH"
_SNAPSHOT_HEADER = struct.Struct("<8sIIIQII")
_CRC_BYTES = 4
_NAME = re.compile(r"snap-(\d{20})-(\d{20})\.snap")
_LEFTOVER = "snap.tmp"


class SnapshotStore:
    """Stores the most recent snapshots of one replica."""

    def __init__(self, disk: Disk) -> None:
        """Open the store, and delete the temporary file of an interrupted write."""
        self._disk = disk
        if _LEFTOVER in disk.names():
            disk.remove(_LEFTOVER)
            disk.sync_directory()

    def list_snapshot_positions(self) -> list[tuple[int, int]]:
        """Return index and term of each snapshot, the newest first."""
        found = (_NAME.fullmatch(name) for name in self._disk.names())
        return sorted(((int(m[1]), int(m[2])) for m in found if m is not None), reverse=True)

    def save(self, raft_snapshot: RaftSnapshot) -> None:
        """Write a snapshot durably, and delete all but the newest ``KEPT_SNAPSHOTS``."""
        meta = encode_configuration(raft_snapshot.configuration)
        state = raft_snapshot.data
        fields = (len(meta), crc32c(meta), len(state), crc32c(state))
        header = _SNAPSHOT_HEADER.pack(_SNAPSHOT_MAGIC, FORMAT_VERSION, *fields, 0)[:-_CRC_BYTES]
        header += crc32c(header).to_bytes(_CRC_BYTES, "little")
        disk = self._disk
        disk.create(_LEFTOVER, 0)
        disk.write(_LEFTOVER, 0, header + meta + state)
        disk.sync(_LEFTOVER)
        disk.rename(_LEFTOVER, _format_snapshot_name(raft_snapshot.index, raft_snapshot.term))
        disk.sync_directory()
        for position in self.list_snapshot_positions()[KEPT_SNAPSHOTS:]:
            disk.remove(_format_snapshot_name(*position))

    def load(self, index: int, term: int) -> RaftSnapshot:
        name = _format_snapshot_name(index, term)
        data = self._disk.read(name)
        try:
            meta, state = _decode_snapshot_file(data)
            return RaftSnapshot(index, term, decode_configuration(meta), state)
        except CorruptDataError as damage:
            raise StorageCorrupt(f"{name}: {damage}. {REJOIN_ADVICE}") from damage


def _format_snapshot_name(index: int, term: int) -> str:
    return f"snap-{index:020d}-{term:020d}.snap"


def _decode_snapshot_file(data: bytes) -> tuple[bytes, bytes]:
    if len(data) < _SNAPSHOT_HEADER.size:
        raise CorruptDataError("the header is truncated")
    magic, version, meta_bytes, meta_crc, state_bytes, state_crc, header_crc = cast(
        "tuple[bytes, int, int, int, int, int, int]", _SNAPSHOT_HEADER.unpack_from(data)
    )
    # Verify the checksum first, so that a corrupt version field is not reported as a version
    # mismatch.
    if magic != _SNAPSHOT_MAGIC or header_crc != crc32c(data[: _SNAPSHOT_HEADER.size - _CRC_BYTES]):
        raise CorruptDataError("the header is damaged")
    if version != FORMAT_VERSION:
        raise StorageUnknown(
            f"the snapshot has format {version}, but this version reads format {FORMAT_VERSION}; "
            "nothing was changed. Start the node with the version that wrote the snapshot."
        )
    end = _SNAPSHOT_HEADER.size + meta_bytes
    meta, state = data[_SNAPSHOT_HEADER.size : end], data[end:]
    if crc32c(meta) != meta_crc or len(state) != state_bytes or crc32c(state) != state_crc:
        raise CorruptDataError("the content failed its checksum")
    return meta, state
