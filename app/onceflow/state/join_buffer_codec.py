"""Encodes the records that a stream-stream join buffers, and the join's results.

Each encoding starts with a header line that gives the length of each value. The serialized values
follow unchanged. So the join does not need to deserialize the values, and people can read the data.
"""

from __future__ import annotations

import orjson

type BufferedRecord = "tuple[int, str, bytes]"
"""A record that a stream-stream join has buffered: (timestamp in ms, timer name, value).

The value is serialized. The named timer emits the record if no match arrives. The timer name is
empty if the record has a match or needs no timer.
"""


class BufferedRecordBlock(list[BufferedRecord]):
    """A list of records that a stream-stream join has buffered, in order of arrival.

    All records have the same key, come from the same side of the join, and fall in the same time
    interval.
    """

    __slots__ = ("size_bytes",)

    size_bytes: int


def pack_buffered_records(block: BufferedRecordBlock) -> bytes:
    """Encode a list of buffered join records as one value for the state store.

    The first line is JSON, with one item per record: ``[[time, timer name, length], ...]``.
    The records' serialized values follow, and ``length`` is the size of each in bytes.
    """
    if len(block) == 1 and not block[0][1]:  # the most common case
        at_ms, _, value = block[0]
        return b'[[%d,"",%d]]\n%b' % (at_ms, len(value), value)
    head = orjson.dumps([(at_ms, timer_name, len(value)) for at_ms, timer_name, value in block])
    return b"".join([head, b"\n", *[value for _, _, value in block]])


def unpack_buffered_records(row: bytes) -> BufferedRecordBlock:
    """Decode a value from the state store into a list of buffered join records."""
    head, _, values = row.partition(b"\n")
    block = BufferedRecordBlock()
    start = 0
    for at_ms, timer_name, size in orjson.loads(head):
        block.append((at_ms, timer_name, values[start : start + size]))
        start += size
    block.size_bytes = start
    return block


def strip_timer_names(row: bytes) -> bytes:
    """Return a row of the join buffer with the timer name of each record cleared.

    In an outer join, a buffered record can name the timer that emits it if no match arrives.
    The name is valid only in the record's partition, so a rescale clears it before moving the
    row.
    """
    if b"/" not in row.partition(b"\n")[0]:  # every timer name contains a slash
        return row
    block = unpack_buffered_records(row)
    block[:] = [(at_ms, "", value) for at_ms, _, value in block]
    return pack_buffered_records(block)


def pack_joined_values(left: bytes | None, right: bytes | None) -> bytes:
    """Encode the left and right values of a join result.

    The first line has the two lengths, with ``-`` for a missing value. The two values follow.
    """
    if left is None:
        return b"- %d\n%b" % (len(right or b""), right or b"")
    if right is None:
        return b"%d -\n%b" % (len(left), left)
    return b"%d %d\n%b%b" % (len(left), len(right), left, right)


def unpack_joined_values(value: bytes) -> tuple[bytes | None, bytes | None]:
    """Decode a join result into its left and right values. A missing value is None."""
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
