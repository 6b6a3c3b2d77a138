"""Defines how windowed aggregates are stored as keys and values in the state store.

The store has one entry per window and grouping key. The entry's value is called a row. The
changelog record of a window contains the same store key and row, unmodified.

A store key is the window's start time, followed by the bytes of the grouping key. The start time
takes 8 big-endian bytes, with the sign bit flipped. Store keys therefore sort by time, even before
1970, and one range delete removes the expired windows.

A row is a sequence of 8-byte numbers. They are little-endian on every machine, because other
machines read the changelog. The first number is ``count * 2 + kind``, where ``kind`` is a
`NumberKind`. The sum, minimum and maximum follow, if the aggregates need them. They are int64 for
the kind ``INTEGER`` and float64 for the kind ``FLOAT``.

The module also encodes numbers as JSON text. Its functions work on whole columns, using
``array('q')`` strides and Arrow buffers.
"""

from __future__ import annotations

import struct
import sys
from array import array
from collections.abc import Mapping, Sequence
from enum import IntEnum
from itertools import pairwise
from typing import Any

import orjson

from onceflow.columns.lazy_pyarrow import ArrowArray, ArrowType, pa
from onceflow.errors import TaskCorrupted

WORD_BYTES = 8
START_BYTES = 8
"""The number of bytes at the start of a store key that hold the window's start time."""

WINDOW_KEYS_END = b"\xff"
"""A state store key that sorts after the key of every window. It marks the end of their range."""

GRACE_KEY = WINDOW_KEYS_END * START_BYTES
"""The state store key of a metadata entry that shows which windows are closed.

The entry holds a time. The aggregate's windows are closed up to that time.
"""

NUMBERS_KEY = GRACE_KEY + b"numbers"
"""The state store key of a metadata entry that names the numbers stored in each window.

The possible names are sum, min and max. A window's bytes do not show which numbers are present,
because all three have the same size.
"""

SIZE_KEY = GRACE_KEY + b"size"
"""The state store key of a metadata entry that holds an aggregate's window size."""

_SIGN_BIT = 1 << 63

_TIME_FIRST_BYTE_RANGE = b"\x7f", b"\xa0"
"""The values that the first byte of an encoded time can have, as a half-open range.

The range is used to recognize state store keys that start with a time. It is wide enough even for
timestamps in nanoseconds.
"""


class NumberKind(IntEnum):
    """The numeric type of a window's sum, minimum and maximum.

    ``INTEGER``: every value in the window was a JSON integer. The results are exact 64-bit
    integers.

    ``FLOAT``: at least one value had a fraction or an exponent. The results are 64-bit floats.
    """

    INTEGER = 0
    FLOAT = 1


_IDENTITY_VALUES: dict[NumberKind, dict[str, int | float]] = {
    NumberKind.INTEGER: {"sum": 0, "min": (1 << 63) - 1, "max": -(1 << 63)},
    NumberKind.FLOAT: {"sum": 0.0, "min": float("inf"), "max": float("-inf")},
}
"""The sum, minimum and maximum of an empty window.

Merging these values into another window leaves that window unchanged.
"""


def arrow_type_for_kind(kind: NumberKind) -> ArrowType:
    """Return the Arrow type for numbers of this kind."""
    return pa.int64() if kind is NumberKind.INTEGER else pa.float64()


def encode_window_key_prefix(start_ms: int) -> bytes:
    """Return the state store key prefix of all windows that start at ``start_ms``.

    Prefixes sort in time order.
    """
    return (start_ms + _SIGN_BIT).to_bytes(START_BYTES, "big")


def decode_window_start_ms(store_key: bytes) -> int:
    return int.from_bytes(store_key[:START_BYTES], "big") - _SIGN_BIT


def has_time_prefix(store_key: bytes) -> bool:
    """Return whether a state store key appears to start with an encoded time.

    This is a heuristic to distinguish the state of a windowed aggregate from that of an ordinary
    table. An aggregate's window keys always pass, and an ordinary table's keys rarely do.
    """
    return _TIME_FIRST_BYTE_RANGE[0] <= store_key[:1] < _TIME_FIRST_BYTE_RANGE[1]


def column_to_numbers(column: ArrowArray) -> list[Any]:
    """Convert an Arrow column of 64-bit numbers to a list. The column must have no nulls."""
    # Twenty times faster than to_pylist(), which makes an Arrow scalar of each.
    start = column.offset * WORD_BYTES
    numbers: array[Any] = array("q" if pa.types.is_integer(column.type) else "d")
    numbers.frombytes(memoryview(column.buffers()[1])[start : start + len(column) * WORD_BYTES])
    return numbers.tolist()


def wrap_64bit_array_as_column(words: array[int], arrow_type: ArrowType) -> ArrowArray:
    """Wrap a Python array of 64-bit values in an Arrow column, without copying."""
    return pa.Array.from_buffers(arrow_type, len(words), [None, pa.py_buffer(words)])


def column_to_bytes(column: ArrowArray) -> list[bytes]:
    """Convert a binary Arrow column to a list of ``bytes``. The column must have no nulls."""
    ends = array("i")
    ends.frombytes(memoryview(column.buffers()[1])[column.offset * 4 :][: len(column) * 4 + 4])
    heap = column.buffers()[2]
    data = b"" if heap is None else heap.to_pybytes()
    return [data[start:end] for start, end in pairwise(ends)]


def encode_json_numbers(numbers: Sequence[int | float]) -> list[bytes]:
    """Return the JSON text of each number. The numbers must be finite and fit in 64 bits.

    A float is written with the fewest digits that parse back to the same value.
    """
    return orjson.dumps(numbers)[1:-1].split(b",") if numbers else []


class WindowRowCodec:
    """Encodes and decodes the stored value (row) of each window, many windows at a time.

    A row holds the window's record count, and optionally its sum, minimum and maximum.

    Args:
        numbers: the names of the stored numbers: any of ``sum``, ``min`` and ``max``, in that
            order.
    """

    def __init__(self, numbers: tuple[str, ...]) -> None:
        self.numbers = numbers
        self._words = 1 + len(numbers)
        self.row_bytes = self._words * WORD_BYTES
        self._structs = {
            NumberKind.INTEGER: struct.Struct("<q" + "q" * len(numbers)),
            NumberKind.FLOAT: struct.Struct("<q" + "d" * len(numbers)),
        }
        self._empty_rows = {
            kind: self._structs[kind].pack(
                kind, *(_IDENTITY_VALUES[kind][name] for name in numbers)
            )
            for kind in NumberKind
        }

    def pack(
        self, kind: NumberKind, counts: list[int], numbers: Mapping[str, Sequence[int | float]]
    ) -> list[bytes]:
        mark = int(kind)
        heads = [count * 2 + mark for count in counts]
        columns = [numbers[name] for name in self.numbers]
        return list(map(self._structs[kind].pack, heads, *columns))

    def unpack(
        self, rows: Sequence[bytes | None], kind: NumberKind
    ) -> tuple[array[int], dict[str, array[int]]]:
        """Decode the stored values (rows) of windows into arrays with one element per window.

        A row that is None is decoded as an empty window with the number type ``kind`` (integer or
        float).

        Returns:
            A pair. The first item is an array of each window's record count and number type,
            packed as ``count * 2 + number_type``. The second maps each stored aggregate, such as
            ``sum``, to an array of its raw 64-bit values.

        Raises:
            TaskCorrupted: a row has the wrong length, so it was written with different
                aggregates.
        """
        words = array("q")
        words.frombytes(self._concatenate_rows(rows, kind))
        if sys.byteorder == "big":
            words.byteswap()
        return words[0 :: self._words], {
            name: words[position :: self._words] for position, name in enumerate(self.numbers, 1)
        }

    def unpack_to_python_numbers(
        self, rows: Sequence[bytes | None], kind: NumberKind
    ) -> list[tuple[Any, ...]]:
        """Decode the stored values of a few windows into columns of Python numbers.

        Each column is a tuple with one item per window:

        - The first column holds ``count * 2 + kind``. ``count`` is the window's number of records,
          and ``kind`` says whether its aggregates are integers or floats.
        - Each further column holds one stored aggregate, such as ``sum``.
        """
        return list(
            zip(*self._structs[kind].iter_unpack(self._concatenate_rows(rows, kind)), strict=True)
        )

    def unpack_row(self, row: bytes | None) -> tuple[NumberKind, int, list[int | float]]:
        """Decode the row of one window into ``(number kind, record count, aggregates)``.

        There is one aggregate for each name in ``self.numbers``, such as the sum or the minimum.
        If ``row`` is None, the result describes an empty window.
        """
        packed = self._concatenate_rows([row], NumberKind.INTEGER)
        kind = NumberKind(packed[0] & 1)
        head, *numbers = self._structs[kind].unpack(packed)
        return kind, head >> 1, numbers

    def _concatenate_rows(self, rows: Sequence[bytes | None], kind: NumberKind) -> bytes:
        """Concatenate the stored values of several windows. Each value has ``row_bytes`` bytes.

        A None in ``rows`` stands for a window that is not stored yet. It is replaced by an empty
        window, whose numbers are integers or floats according to ``kind``.
        """
        nothing = self._empty_rows[kind]
        packed = b"".join([nothing if row is None else row for row in rows])
        if len(packed) != len(rows) * self.row_bytes:
            raise TaskCorrupted(
                f"a stored window does not have the {self.row_bytes} bytes that the aggregates "
                f"(count, {', '.join(self.numbers)}) require: the table was written with "
                "different aggregates. Give the table a new name, or reset the application"
            )
        return packed
