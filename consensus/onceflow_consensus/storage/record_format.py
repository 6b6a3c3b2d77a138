"""The on-disk format of log records and record batches.

A batch is written to disk with a single sync::

    magic (4) | CRC32C (4) | payload length (4) | zero (4) | sequence (8) | payload

The payload is a series of records, each in this format::

    CRC32C (4) | length (4) | kind (1) | body (length)

Sizes are in bytes, and all numbers are little-endian.

Each log has its own *salt*, a value that is mixed into the checksum of every batch. So
bytes from another log, or from a user's data, are never mistaken for a batch of this log.

Sequence numbers are consecutive across the log's segment files, so a missing batch is
detected. Each segment's header holds the salt and the version of the format.

No other module of this package imports google-crc32c.
"""

from __future__ import annotations

import json
import struct
from collections.abc import Callable, Iterator
from enum import Enum
from typing import cast

import google_crc32c
import msgspec

from onceflow_consensus.limits import MAX_RECORD_BYTES
from onceflow_consensus.quorum.majority import JointVoters
from onceflow_consensus.raft.confchange import MembershipConfiguration
from onceflow_consensus.raft.messages import Entry, EntryKind, HardState

# The library's functions carry no types.
extend_crc32c = cast("Callable[[int, bytes], int]", google_crc32c.extend)  # pyright: ignore[reportUnknownMemberType]
"""Extend a CRC32C checksum: ``extend_crc32c(checksum so far, further bytes)``."""


def crc32c(*parts: bytes) -> int:
    """Return the CRC32C checksum of the concatenated parts."""
    checksum = 0
    for part in parts:
        checksum = extend_crc32c(checksum, part)
    return checksum


FORMAT_VERSION = 1
BATCH_MAGIC = b"OFB\x01"

_BATCH = struct.Struct("<4sIIIQ")
_CHECKED_OF_BATCH = struct.Struct("<IIQ")
_RECORD = struct.Struct("<IIB")
_CHECKED_OF_RECORD = struct.Struct("<IB")
_ENTRY = struct.Struct("<QQB")
_HARD_STATE = struct.Struct("<QQQ")
_BASE = struct.Struct("<QQB")

_ENTRY_KIND = 1
_HARD_STATE_KIND = 2
_BASE_KIND = 3
_CLOSED_KIND = 4

_KINDS = tuple(EntryKind)
_KIND_NUMBERS = {kind: number for number, kind in enumerate(_KINDS)}

BATCH_HEADER_BYTES = _BATCH.size


class LogBaseKind(Enum):
    """Specifies how recovery treats earlier log entries when it reads a ``LogBase`` record.

    A ``LogBase`` record stores a position in the log.

    - DROPPED: drop the entries up to that position, because they were compacted.
    - RESET: drop all entries, because a snapshot has replaced the log.
    - FLOOR: drop nothing. The position is where the log ended when the record's segment file was
      started. Recovery needs it if the earlier segments have been deleted.
    """

    DROPPED = 0
    RESET = 1
    FLOOR = 2


class LogBase(msgspec.Struct, frozen=True, gc=False):
    """A log record that stores where the log starts after compaction or a snapshot.

    ``index`` and ``term`` identify the entry just before the first retained entry. See
    ``LogBaseKind`` for the variants.
    """

    index: int
    term: int
    kind: LogBaseKind = LogBaseKind.DROPPED


class CleanCloseRecord(msgspec.Struct, frozen=True, gc=False):
    """A log record that marks a clean shutdown.

    All data before this record was completely written and acknowledged.
    """


Record = Entry | HardState | LogBase | CleanCloseRecord


class CorruptDataError(Exception):
    """Stored bytes are truncated or corrupt.

    The code that catches this error decides whether it is real corruption, or only a write that was
    interrupted by a crash.
    """


def encode_record(record: Record) -> bytes:
    if isinstance(record, Entry):
        kind, number = _ENTRY_KIND, _KIND_NUMBERS[record.kind]
        body = _ENTRY.pack(record.term, record.index, number) + record.data
    elif isinstance(record, HardState):
        kind = _HARD_STATE_KIND
        body = _HARD_STATE.pack(record.term, record.vote, record.commit_index)
    elif isinstance(record, LogBase):
        kind = _BASE_KIND
        body = _BASE.pack(record.index, record.term, record.kind.value)
    else:
        kind, body = _CLOSED_KIND, b""
    checked = _CHECKED_OF_RECORD.pack(len(body), kind) + body
    return crc32c(checked).to_bytes(4, "little") + checked


def encode_batch(salt: bytes, sequence: int, payload: bytes) -> bytes:
    """Encode a batch of log records, which is written to disk with a single sync.

    ``salt`` is specific to one log. It is mixed into the checksum, so that foreign bytes never pass
    as a valid batch.
    """
    checked = _CHECKED_OF_BATCH.pack(len(payload), 0, sequence)
    checksum = crc32c(salt, checked, payload).to_bytes(4, "little")
    return BATCH_MAGIC + checksum + checked + payload


def read_record_batch(salt: bytes, data: bytes, offset: int) -> tuple[int, bytes]:
    """Return the sequence number and the payload of the record batch at ``offset``.

    Raise ``CorruptDataError`` if no intact batch begins there. ``salt`` is a per-log value that is
    mixed into the checksum.
    """
    if offset + _BATCH.size > len(data):
        raise CorruptDataError("a batch's header is truncated")
    magic, checksum, length, _, sequence = cast(
        "tuple[bytes, int, int, int, int]", _BATCH.unpack_from(data, offset)
    )
    start = offset + _BATCH.size
    if magic != BATCH_MAGIC or start + length > len(data):
        raise CorruptDataError("no batch begins here, or it is truncated")
    payload = data[start : start + length]
    if checksum != crc32c(salt, data[offset + 8 : start], payload):
        raise CorruptDataError(f"batch {sequence} failed its checksum")
    return sequence, payload


def read_records(payload: bytes) -> Iterator[Record]:
    offset = 0
    while offset < len(payload):
        if offset + _RECORD.size > len(payload):
            raise CorruptDataError("a record's header is truncated")
        checksum, length, kind = cast("tuple[int, int, int]", _RECORD.unpack_from(payload, offset))
        end = offset + _RECORD.size + length
        if length > MAX_RECORD_BYTES or end > len(payload):
            raise CorruptDataError("a record is truncated")
        if checksum != crc32c(payload[offset + 4 : end]):
            raise CorruptDataError("a record failed its checksum")
        yield _decode_record(kind, payload[offset + _RECORD.size : end])
        offset = end


def _decode_record(kind: int, body: bytes) -> Record:
    try:
        if kind == _ENTRY_KIND:
            term, index, number = cast("tuple[int, int, int]", _ENTRY.unpack_from(body))
            return Entry(term, index, _KINDS[number], body[_ENTRY.size :])
        if kind == _HARD_STATE_KIND:
            return HardState(*cast("tuple[int, int, int]", _HARD_STATE.unpack(body)))
        if kind == _BASE_KIND:
            index, term, number = cast("tuple[int, int, int]", _BASE.unpack(body))
            return LogBase(index, term, LogBaseKind(number))
    except (struct.error, IndexError, ValueError) as error:
        raise CorruptDataError(f"a record of kind {kind} is malformed") from error
    if kind == _CLOSED_KIND and not body:
        return CleanCloseRecord()
    raise CorruptDataError(f"a record has the unknown kind {kind}")


def encode_configuration(configuration: MembershipConfiguration) -> bytes:
    """Encode a configuration as JSON, which is readable when a disk is examined."""
    return json.dumps(
        {
            "incoming": sorted(configuration.voters.incoming),
            "outgoing": sorted(configuration.voters.outgoing),
            "learners": sorted(configuration.learners),
            "learners_next": sorted(configuration.learners_next),
            "auto_leave": configuration.auto_leave,
        }
    ).encode()


def decode_configuration(data: bytes) -> MembershipConfiguration:
    """Return the configuration that ``encode_configuration`` wrote."""
    try:
        fields = cast("dict[str, list[int]]", json.loads(data))
        voters = JointVoters(frozenset(fields["incoming"]), frozenset(fields["outgoing"]))
        return MembershipConfiguration(
            voters,
            frozenset(fields["learners"]),
            frozenset(fields["learners_next"]),
            bool(fields["auto_leave"]),
        )
    except (ValueError, KeyError, TypeError) as error:
        raise CorruptDataError("a configuration is malformed") from error
