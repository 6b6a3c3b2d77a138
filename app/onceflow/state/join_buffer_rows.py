"""The row format of join buffers: a header line with lengths, followed by the encoded values.

So a join need not decode them, and people can still read the stored rows and sent records.
"""

from __future__ import annotations

from typing import TypeAlias

import orjson

BufferedRecord: TypeAlias = "tuple[int, str, bytes]"
"""A record in a join's buffer, as (timestamp in ms, timer name, encoded value).

The timer emits the record if it stays unmatched. The name is empty if the record has a match or
needs no timer.
"""


class BufferedRecordBlock(list[BufferedRecord]):
    """The buffered records of one key and side in one block of time, in arrival order."""

    __slots__ = ("size_bytes",)

    size_bytes: int


def pack_block(block: BufferedRecordBlock) -> bytes:
    """Encode a block as a line ``[[time, timer name, length], ...]``, followed by the values."""
    if len(block) == 1 and not block[0][1]:  # the most common case
        at_ms, _, value = block[0]
        return b'[[%d,"",%d]]\n%b' % (at_ms, len(value), value)
    head = orjson.dumps([(at_ms, timer_name, len(value)) for at_ms, timer_name, value in block])
    return b"".join([head, b"\n", *[value for _, _, value in block]])


def unpack_block(row: bytes) -> BufferedRecordBlock:
    """Decode the output of `pack_block`."""
    head, _, values = row.partition(b"\n")
    block = BufferedRecordBlock()
    start = 0
    for at_ms, timer_name, size in orjson.loads(head):
        block.append((at_ms, timer_name, values[start : start + size]))
        start += size
    block.size_bytes = start
    return block


def strip_timer_names(row: bytes) -> bytes:
    """Return an encoded block with the timer names of all its records removed."""
    if b"/" not in row.partition(b"\n")[0]:  # every timer name contains a slash
        return row
    block = unpack_block(row)
    block[:] = [(at_ms, "", value) for at_ms, _, value in block]
    return pack_block(block)


def pack_pair(left: bytes | None, right: bytes | None) -> bytes:
    """Encode two values: a line with their lengths (``-`` for a missing value), then the values."""
    if left is None:
        return b"- %d\n%b" % (len(right or b""), right or b"")
    if right is None:
        return b"%d -\n%b" % (len(left), left)
    return b"%d %d\n%b%b" % (len(left), len(right), left, right)


def unpack_pair(value: bytes) -> tuple[bytes | None, bytes | None]:
    """Decode the output of `pack_pair`."""
    head, _, values = value.partition(b"\n")
    first, second = head.split(b" ")
    if first == b"-":
        return None, values
    if second == b"-":
        return values, None
    size = int(first)
    if len(values) != size + int(second):
        raise ValueError("the lengths stored in a join result do not match its values")
    return values[:size], values[size:]
