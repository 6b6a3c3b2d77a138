"""Encoded values of records, one after the other, behind a line with their lengths.

So a join need not decode them, and people can still read the stored rows and sent records.
"""

from __future__ import annotations

from typing import TypeAlias

import orjson

Waiting: TypeAlias = "tuple[int, str, bytes]"
"""A record that waits for partners: its time in ms, the timer that fires if it finds none (empty if
it has one, or needs none), and its encoded value."""


class Block(list[Waiting]):
    """Records of one key and side that wait in the same stretch of time, in order of arrival."""

    __slots__ = ("size_bytes",)

    size_bytes: int


def pack_block(block: Block) -> bytes:
    """Encode a block: ``[[time, timer, bytes], ...]`` as a line, and the values."""
    if len(block) == 1 and not block[0][1]:  # most of them
        at_ms, _, value = block[0]
        return b'[[%d,"",%d]]\n%b' % (at_ms, len(value), value)
    head = orjson.dumps([(at_ms, alone, len(value)) for at_ms, alone, value in block])
    return b"".join([head, b"\n", *[value for _, _, value in block]])


def unpack_block(row: bytes) -> Block:
    """Decode what `pack_block` returned."""
    head, _, values = row.partition(b"\n")
    block = Block()
    start = 0
    for at_ms, alone, size in orjson.loads(head):
        block.append((at_ms, alone, values[start : start + size]))
        start += size
    block.size_bytes = start
    return block


def without_timers(row: bytes) -> bytes:
    """Return a block in which no record waits for its first partner."""
    if b"/" not in row.partition(b"\n")[0]:  # it is in the names of all timers
        return row
    block = unpack_block(row)
    block[:] = [(at_ms, "", value) for at_ms, _, value in block]
    return pack_block(block)


def pack_pair(left: bytes | None, right: bytes | None) -> bytes:
    """Encode two values: their lengths, ``-`` for what is missing, and the values."""
    if left is None:
        return b"- %d\n%b" % (len(right or b""), right or b"")
    if right is None:
        return b"%d -\n%b" % (len(left), left)
    return b"%d %d\n%b%b" % (len(left), len(right), left, right)


def unpack_pair(value: bytes) -> tuple[bytes | None, bytes | None]:
    """Decode what `pack_pair` returned."""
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
