"""Defines `ValueOperand`, which lets ``table[key]`` of a table with times stand for its value."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterator
from typing import Any


class ValueOperand:
    """Applies tests, loops, comparisons and formatting to the value that `get_operand` returns."""

    __slots__ = ()

    @abstractmethod
    def get_operand(self) -> Any:
        """Return the value at the current record's time, or else at the wall-clock time."""

    def __bool__(self) -> bool:
        return bool(self.get_operand())

    def __str__(self) -> str:
        return str(self.get_operand())

    def __format__(self, spec: str) -> str:
        return format(self.get_operand(), spec)

    def __len__(self) -> int:
        return len(self.get_operand())

    def __iter__(self) -> Iterator[Any]:
        return iter(self.get_operand())

    def __contains__(self, member: object) -> bool:
        return member in self.get_operand()

    def __lt__(self, other: Any) -> bool:
        return self.get_operand() < other

    def __le__(self, other: Any) -> bool:
        return self.get_operand() <= other

    def __gt__(self, other: Any) -> bool:
        return self.get_operand() > other

    def __ge__(self, other: Any) -> bool:
        return self.get_operand() >= other
