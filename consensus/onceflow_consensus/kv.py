"""A small replicated key-value store, used for administration and correctness tests.

Keys and values are bytes. Each write gives its key a *version*: the store's total number of writes
so far. A version is therefore never reused, even if a key is deleted and written again.

The entries are sharded into many small dicts by the key's checksum. Snapshots are copy-on-write: a
shard is copied when it is first written after a snapshot. Taking a snapshot thus costs the same for
any number of keys. Scans use a separate sorted index of the keys, which changes only when a key is
added or removed.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Callable, Iterable, Iterator, Sequence
from zlib import crc32

import msgspec

from onceflow_consensus import limits
from onceflow_consensus.errors import SnapshotUnreadable

Version = int
"""The version of a key: the store's total number of writes when the key was last set.

A key that does not exist has version 0.
"""

Value = tuple[bytes, Version]
Row = tuple[bytes, bytes, Version]
"""An entry in a scan result: key, value and version."""


class Put(msgspec.Struct, array_like=True, tag=1, frozen=True, gc=False):
    """A command that sets the value of a key."""

    key: bytes
    value: bytes


class PutIfVersionMatches(msgspec.Struct, array_like=True, tag=2, frozen=True, gc=False):
    """A command that sets a key only if the key has the expected version.

    An expected version of 0 means that the key must not exist.
    """

    key: bytes
    expected: Version
    value: bytes


class PutIfValueMatches(msgspec.Struct, array_like=True, tag=3, frozen=True, gc=False):
    """A command that sets a key only if the key has the expected value.

    An expected value of None means that the key must not exist.
    """

    key: bytes
    expected: bytes | None
    value: bytes


class DeleteKeyCommand(msgspec.Struct, array_like=True, tag=4, frozen=True, gc=False):
    """A command that deletes a key. Deleting a missing key is not an error."""

    key: bytes


class Get(msgspec.Struct, array_like=True, tag=1, frozen=True, gc=False):
    """A query for the value of a key."""

    key: bytes


class PrefixScanQuery(msgspec.Struct, array_like=True, tag=2, frozen=True, gc=False):
    """A query for one page of the keys that begin with ``prefix``, in sorted order.

    ``after`` is the last key of the previous page, or empty for the first page. A page may have
    fewer than ``max_entries`` entries, because the store also limits the page size.
    """

    prefix: bytes
    after: bytes = b""
    max_entries: int = limits.MAX_SCAN_PAGE_ENTRIES


class KeyWrittenResponse(msgspec.Struct, array_like=True, tag=1, frozen=True, gc=False):
    """The response to a successful write. ``version`` is the key's new version."""

    version: Version


class CompareFailedResponse(msgspec.Struct, array_like=True, tag=2, frozen=True, gc=False):
    """The response to a conditional write whose condition was false. Nothing changed.

    ``version`` is the key's current version, or 0 if the key does not exist.
    """

    version: Version


class KeyDeletedResponse(msgspec.Struct, array_like=True, tag=3, frozen=True, gc=False):
    """The response to a command that deletes a key.

    ``version`` is the key's last version, or 0 if the key did not exist.
    """

    version: Version


class InvalidRequestResponse(msgspec.Struct, array_like=True, tag=4, frozen=True, gc=False):
    """The response to a request that is invalid or exceeds a limit.

    Nothing was changed. Do not retry the request.
    """

    reason: str


class GetValueResponse(msgspec.Struct, array_like=True, tag=5, frozen=True, gc=False):
    """The response to a ``Get`` query, with the key's value and version.

    The version is 0 if the key does not exist.
    """

    value: bytes
    version: Version


class ScanPageResponse(msgspec.Struct, array_like=True, tag=6, frozen=True, gc=False):
    """The response to a prefix scan: one page of entries.

    ``more`` is true if further keys follow the entries in ``rows``.
    """

    rows: list[Row]
    more: bool


Command = Put | PutIfVersionMatches | PutIfValueMatches | DeleteKeyCommand
Query = Get | PrefixScanQuery
Response = (
    KeyWrittenResponse
    | CompareFailedResponse
    | KeyDeletedResponse
    | InvalidRequestResponse
    | GetValueResponse
    | ScanPageResponse
)

_ENCODER = msgspec.msgpack.Encoder()
_COMMANDS = msgspec.msgpack.Decoder(Command)
_QUERIES = msgspec.msgpack.Decoder(Query)
_RESPONSES = msgspec.msgpack.Decoder(Response)

_SHARDS = 1024
_KEYS_PER_LIST = 512
_STATE_VERSION = 1


class _KvSnapshotHeader(msgspec.Struct, array_like=True, frozen=True, gc=False):
    machine: str
    version: int
    writes: int
    keys: int


_MACHINE = "onceflow kv"
_HEADERS = msgspec.msgpack.Decoder(_KvSnapshotHeader)
_ROWS = msgspec.msgpack.Decoder(list[Row])


encode_command: Callable[[Command], bytes] = _ENCODER.encode
"""Encode a command."""

encode_query: Callable[[Query], bytes] = _ENCODER.encode
"""Encode a query."""

decode_response: Callable[[bytes], Response] = _RESPONSES.decode
"""Decode the response to a command or query. Raises ``msgspec.DecodeError`` if it is malformed."""


class KeyValueMachine:
    """The key-value store of one replica. It implements ``state_machine.StateMachine``."""

    def __init__(self) -> None:
        self._shards: list[dict[bytes, Value]] = [{} for _ in range(_SHARDS)]
        # Shards that a snapshot may still read: copied before they are written to.
        self._frozen = bytearray(_SHARDS)
        self._keys = _SortedKeys(())
        self._writes = 0

    @property
    def key_count(self) -> int:
        return sum(map(len, self._shards))

    def apply_batch(
        self,
        index: int,  # noqa: ARG002 - unused, like the log time
        log_time_ms: int,  # noqa: ARG002
        commands: Sequence[bytes],
    ) -> list[bytes]:
        """Apply commands in order; see ``StateMachine``."""
        decode, encode = _COMMANDS.decode, _ENCODER.encode
        responses: list[bytes] = []
        for payload in commands:
            try:
                command = decode(payload)
            except msgspec.DecodeError:
                responses.append(
                    encode(InvalidRequestResponse("not a command of the key-value store"))
                )
                continue
            shard_index = crc32(command.key) % _SHARDS
            shard = self._shards[shard_index]
            # Inlined fast path for the most common command: overwriting an existing key.
            if (
                type(command) is Put
                and command.key in shard
                and not self._frozen[shard_index]
                and len(command.value) <= limits.MAX_VALUE_BYTES
            ):
                self._writes = version = self._writes + 1
                shard[command.key] = (command.value, version)
                responses.append(encode(KeyWrittenResponse(version)))
            else:
                responses.append(encode(self._apply_command(command, shard_index)))
        return responses

    def _apply_command(self, command: Command, shard_index: int) -> Response:
        key = command.key
        if not 0 < len(key) <= limits.MAX_KEY_BYTES:
            return InvalidRequestResponse(f"a key must have 1 to {limits.MAX_KEY_BYTES} bytes")
        found = self._shards[shard_index].get(key)
        if isinstance(command, DeleteKeyCommand):
            return self._delete_key(shard_index, key, found)
        if len(command.value) > limits.MAX_VALUE_BYTES:
            return InvalidRequestResponse(
                f"a value must have at most {limits.MAX_VALUE_BYTES} bytes"
            )
        if not isinstance(command, Put) and not _has_expected_version_or_value(command, found):
            return CompareFailedResponse(0 if found is None else found[1])
        if self._frozen[shard_index]:
            self._copy_shard_before_write(shard_index)
        self._writes = version = self._writes + 1
        self._shards[shard_index][key] = (command.value, version)
        if found is None:
            self._keys.add(key)
        return KeyWrittenResponse(version)

    def _delete_key(self, shard_index: int, key: bytes, found: Value | None) -> Response:
        if found is None:
            return KeyDeletedResponse(0)
        if self._frozen[shard_index]:
            self._copy_shard_before_write(shard_index)
        self._writes += 1
        del self._shards[shard_index][key]
        self._keys.remove(key)
        return KeyDeletedResponse(found[1])

    def _copy_shard_before_write(self, shard_index: int) -> None:
        self._shards[shard_index] = self._shards[shard_index].copy()
        self._frozen[shard_index] = 0

    def query(self, question: bytes) -> bytes:
        """Execute a query and return the encoded response; see ``StateMachine``."""
        try:
            query = _QUERIES.decode(question)
        except msgspec.DecodeError:
            return _ENCODER.encode(InvalidRequestResponse("not a query of the key-value store"))
        if isinstance(query, Get):
            value, version = self._shards[crc32(query.key) % _SHARDS].get(query.key, (b"", 0))
            return _ENCODER.encode(GetValueResponse(value, version))
        return _ENCODER.encode(self._scan_page(query))

    def _scan_page(self, query: PrefixScanQuery) -> ScanPageResponse:
        max_entries = max(1, min(query.max_entries, limits.MAX_SCAN_PAGE_ENTRIES))
        rows: list[Row] = []
        page_bytes = 0
        for key in self._keys.iter_keys_after(query.prefix, query.after):
            if not key.startswith(query.prefix):
                break
            if len(rows) >= max_entries or page_bytes >= limits.MAX_SCAN_PAGE_BYTES:
                return ScanPageResponse(rows, more=True)
            value, version = self._shards[crc32(key) % _SHARDS][key]
            rows.append((key, value, version))
            page_bytes += len(key) + len(value)
        return ScanPageResponse(rows, more=False)

    def take_snapshot(self) -> Iterator[bytes]:
        """Return a snapshot of the store as chunks of bytes; see ``StateMachine``."""
        header = _KvSnapshotHeader(_MACHINE, _STATE_VERSION, self._writes, self.key_count)
        self._frozen = bytearray(b"\1") * _SHARDS
        return _encode_snapshot_chunks(header, list(self._shards))

    def restore(self, chunks: Iterable[bytes]) -> None:
        """Replace the state with a snapshot; see ``StateMachine``."""
        source = iter(chunks)
        shards: list[dict[bytes, Value]] = [{} for _ in range(_SHARDS)]
        keys: list[bytes] = []
        try:
            header = _HEADERS.decode(next(source, b""))
            if (header.machine, header.version) != (_MACHINE, _STATE_VERSION):
                raise SnapshotUnreadable(
                    f"it holds {header.machine!r} of format {header.version}, not {_MACHINE!r} "
                    f"of format {_STATE_VERSION}"
                )
            for chunk in source:
                for key, value, version in _ROWS.decode(chunk):
                    shards[crc32(key) % _SHARDS][key] = (value, version)
                    keys.append(key)
        except msgspec.DecodeError as error:
            raise SnapshotUnreadable(f"it is damaged: {error}") from error
        if len(keys) != header.keys:
            raise SnapshotUnreadable(f"it has {len(keys)} of {header.keys} keys")
        keys.sort()
        self._shards, self._keys, self._writes = shards, _SortedKeys(keys), header.writes
        self._frozen = bytearray(_SHARDS)


def _has_expected_version_or_value(
    command: PutIfVersionMatches | PutIfValueMatches, found: Value | None
) -> bool:
    if isinstance(command, PutIfVersionMatches):
        return command.expected == (0 if found is None else found[1])
    return command.expected == (None if found is None else found[0])


def _encode_snapshot_chunks(
    header: _KvSnapshotHeader, shards: list[dict[bytes, Value]]
) -> Iterator[bytes]:
    yield _ENCODER.encode(header)
    rows: list[Row] = []
    chunk_bytes = 0
    for shard in shards:
        for key, (value, version) in shard.items():
            rows.append((key, value, version))
            chunk_bytes += len(key) + len(value)
            if chunk_bytes >= limits.SNAPSHOT_CHUNK_BYTES:
                yield _ENCODER.encode(rows)
                rows, chunk_bytes = [], 0
    if rows:
        yield _ENCODER.encode(rows)


class _SortedKeys:
    """A sorted set of keys, split into short lists so that inserts and deletes are cheap.

    Invariant: no list is empty, and the concatenated lists are sorted.
    """

    def __init__(self, ordered: Sequence[bytes]) -> None:
        half = _KEYS_PER_LIST // 2
        self._lists = [list(ordered[at : at + half]) for at in range(0, len(ordered), half)]
        self._lasts = [each[-1] for each in self._lists]

    def add(self, key: bytes) -> None:
        if not self._lists:
            self._lists, self._lasts = [[key]], [key]
            return
        at = min(bisect_left(self._lasts, key), len(self._lists) - 1)
        keys = self._lists[at]
        insort(keys, key)
        self._lasts[at] = keys[-1]
        if len(keys) > _KEYS_PER_LIST:
            half = len(keys) // 2
            self._lists[at : at + 1] = [keys[:half], keys[half:]]
            self._lasts[at : at + 1] = [keys[half - 1], keys[-1]]

    def remove(self, key: bytes) -> None:
        at = bisect_left(self._lasts, key)
        keys = self._lists[at]
        del keys[bisect_left(keys, key)]
        if keys:
            self._lasts[at] = keys[-1]
        else:
            del self._lists[at], self._lasts[at]

    def iter_keys_after(self, prefix: bytes, after: bytes) -> Iterator[bytes]:
        """Yield the keys that are ``>= prefix`` and ``> after``, in sorted order.

        The keys need not start with ``prefix``. A caller that wants only matching keys must
        stop at the first key that does not match.
        """
        first = max(prefix, after)
        at = bisect_left(self._lasts, first)
        if at == len(self._lists):
            return
        for key in self._lists[at][bisect_left(self._lists[at], first) :]:
            if key != after:
                yield key
        for keys in self._lists[at + 1 :]:
            yield from keys
