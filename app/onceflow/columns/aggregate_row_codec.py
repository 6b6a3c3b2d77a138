"""The rows of windowed aggregates: store keys, the row codec, and numbers as text.

Layout of a store key: the window's start, then the key's own bytes. The start is 8 bytes big-endian
with the sign bit flipped, so that the order of bytes is the order of time, also before 1970, and
expiry is a range delete.

Layout of a row: words of 8 bytes, little-endian, whatever the machine, because other machines read
the changelog. The first word is ``count * 2 + kind``; it is followed by the sum, minimum and
maximum, if the aggregates need them: int64 if the kind is ``INTEGER``, float64 if it is ``FLOAT``.
A changelog record of a window is the unmodified (store key, row) pair.

All functions here work on whole columns: they use ``array('q')`` strides and Arrow buffers, and
loop over rows in Python only to join or slice ``bytes``.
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
"""A store key that sorts after the keys of all windows."""

GRACE_KEY = WINDOW_KEYS_END * START_BYTES
"""The store key of a metadata row. Windows are closed up to the time in that row."""

NUMBERS_KEY = GRACE_KEY + b"numbers"
"""The store key of a metadata row that names the stored aggregates: sum, min or max.

The length of a window's row is not enough to identify them. For example, a row with a sum is as
long as a row with a maximum.
"""

SIZE_KEY = GRACE_KEY + b"size"
"""Store key of the row that holds the window size."""

_SIGN_BIT = 1 << 63

_TIME_FIRST_BYTE_RANGE = b"\x7f", b"\xa0"
"""The range of values that the first byte of an encoded time can have.

The range also covers times that were given in nanoseconds.
"""


class NumberKind(IntEnum):
    """The numeric type of a window's sum, minimum and maximum.

    ``INTEGER``: every value of the window was a JSON integer; the numbers are exact 64-bit ones.
    ``FLOAT``: at least one value had a fraction or an exponent; the numbers are float64.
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
    """Return the store key prefix of the windows that start at ``start_ms``.

    The prefix sorts before the keys of these windows, and after the keys of all earlier windows.
    """
    return (start_ms + _SIGN_BIT).to_bytes(START_BYTES, "big")


def decode_window_start_ms(store_key: bytes) -> int:
    return int.from_bytes(store_key[:START_BYTES], "big") - _SIGN_BIT


def has_time_prefix(store_key: bytes) -> bool:
    """Return whether a store key starts with an encoded time, as an aggregate's keys do.

    The keys of ordinary tables rarely pass this check.
    """
    return _TIME_FIRST_BYTE_RANGE[0] <= store_key[:1] < _TIME_FIRST_BYTE_RANGE[1]


def column_to_numbers(column: ArrowArray) -> list[Any]:
    """Convert an Arrow column of 64-bit numbers without nulls to a list."""
    # Twenty times faster than to_pylist(), which makes an Arrow scalar of each.
    start = column.offset * WORD_BYTES
    numbers: array[Any] = array("q" if pa.types.is_integer(column.type) else "d")
    numbers.frombytes(memoryview(column.buffers()[1])[start : start + len(column) * WORD_BYTES])
    return numbers.tolist()


def wrap_64bit_array_as_column(words: array[int], arrow_type: ArrowType) -> ArrowArray:
    """Wrap a Python array of 64-bit values in an Arrow column, without copying."""
    return pa.Array.from_buffers(arrow_type, len(words), [None, pa.py_buffer(words)])


def column_to_bytes(column: ArrowArray) -> list[bytes]:
    """Convert a binary Arrow column without nulls to a list."""
    ends = array("i")
    ends.frombytes(memoryview(column.buffers()[1])[column.offset * 4 :][: len(column) * 4 + 4])
    heap = column.buffers()[2]
    data = b"" if heap is None else heap.to_pybytes()
    return [data[start:end] for start, end in pairwise(ends)]


def encode_json_numbers(numbers: Sequence[int | float]) -> list[bytes]:
    """Encode finite 64-bit numbers as JSON, floats in the shortest form that round-trips."""
    return orjson.dumps(numbers)[1:-1].split(b",") if numbers else []


class WindowRowCodec:
    """Converts between the stored rows of windows and columns of numbers.

    Args:
        numbers: which of ``sum``, ``min``, ``max`` a row holds, in that order.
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
        """Unpack stored rows into columns of 64-bit values.

        A missing row is treated as an empty window with numbers of type ``kind``.

        Returns:
            A pair. The first item has the header of each row, which encodes the record count and
            the number type. The second item maps ``sum``, ``min`` and ``max``, where stored, to
            their columns.

        Raises:
            TaskCorrupted: a row has the wrong length for these aggregates.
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
        """Unpack a few stored rows into columns of Python numbers.

        The first column holds the first word of each row, which encodes the count and the number
        kind.
        """
        return list(
            zip(*self._structs[kind].iter_unpack(self._concatenate_rows(rows, kind)), strict=True)
        )

    def unpack_row(self, row: bytes | None) -> tuple[NumberKind, int, list[int | float]]:
        """Return the kind, count and numbers of a row; a missing row is an empty window."""
        packed = self._concatenate_rows([row], NumberKind.INTEGER)
        kind = NumberKind(packed[0] & 1)
        head, *numbers = self._structs[kind].unpack(packed)
        return kind, head >> 1, numbers

    def _concatenate_rows(self, rows: Sequence[bytes | None], kind: NumberKind) -> bytes:
        """Concatenate the rows, with an empty window of ``kind`` for each missing row."""
        nothing = self._empty_rows[kind]
        packed = b"".join([nothing if row is None else row for row in rows])
        if len(packed) != len(rows) * self.row_bytes:
            raise TaskCorrupted(
                f"a stored window does not have the {self.row_bytes} bytes that the aggregates "
                f"(count, {', '.join(self.numbers)}) require: the table was written with "
                "different aggregates. Give the table a new name, or reset the application"
            )
        return packed
