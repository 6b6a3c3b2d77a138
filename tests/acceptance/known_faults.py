"""The cells that fail today, by the fault of the engine that makes them fail.

The list is strict. A listed cell must show the first symptom of each of its faults, and may show
their other symptoms, but no further one. Remove a fault when you fix it.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple


class Fault(NamedTuple):
    reason: str
    cells: dict[str, tuple[str, ...]]
    """The symptoms in each cell."""


KNOWN_FAULTS: tuple[Fault, ...] = ()


def list_reasons(cell: str) -> list[str]:
    return [fault.reason for fault in KNOWN_FAULTS if cell in fault.cells]


def find_surprises(cell: str, symptoms: Collection[str], *, is_timed: bool = True) -> list[str]:
    """Return how a cell's symptoms differ from the list. Only a timed run shows late results."""
    known = {fault.reason: fault.cells[cell] for fault in KNOWN_FAULTS if cell in fault.cells}
    explained = {symptom for each in known.values() for symptom in each}
    return [
        *(f"Unexpected: {each}" for each in symptoms if each not in explained),
        *(
            f"No longer seen, so update known_faults.py: {reason}"
            for reason, (first, *_) in known.items()
            if first not in symptoms and (is_timed or not first.startswith("late"))
        ),
    ]
