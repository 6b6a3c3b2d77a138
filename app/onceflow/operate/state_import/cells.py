"""The rows that the readers of files return, and the cells that are more than a plain value."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

Row = dict[str, Any]


class RowError(Exception):
    """A file cannot be read from the line or the row ``number`` on."""

    def __init__(self, number: int, cause: str) -> None:
        super().__init__(cause)
        self.number = number


@dataclass(frozen=True, slots=True)
class LiteralText:
    """Text that looks like a missing value, but that the file marks as text, as in ``""``."""

    text: str


@dataclass(frozen=True, slots=True)
class AmbiguousCell:
    """A cell with several readings, which is reported only if they give different entries.

    Attributes:
        readings: The cell's values, by the option that selects each. The first is the usual one.
    """

    readings: Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class UnreadableCell:
    """A cell that is an error only if its column is imported."""

    cause: str


@lru_cache(1024)
def normalize_name(name: str) -> str:
    """Return a column's name without the differences between ``Account ID`` and ``account_id``."""
    return re.sub(r"[\s_-]", "", name).casefold()


def find_column(row: Row, name: str) -> str | None:
    """Return the column of a row that ``name`` stands for, or None."""
    if name in row:
        return name
    found = [each for each in row if normalize_name(each) == normalize_name(name)]
    if len(found) > 1:
        message = f"{name!r} may mean the column {found[0]!r} or {found[1]!r}"
        raise ValueError(message)
    return found[0] if found else None
