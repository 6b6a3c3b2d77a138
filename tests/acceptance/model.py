"""The input of an application, the results that its oracle expects, and what a run observed.

Times are Unix times in seconds. Keys are strings, and values are JSON.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from typing import Any, NamedTuple

APP_ID = "acceptance"
DEAD_LETTERS = f"{APP_ID}-dead-letter"
DATABASE = "database"
"""The output whose results are the successive versions of a table's rows. All others are topics."""


class Record(NamedTuple):
    """An input record, which is written to Kafka ``delay_s`` after its timestamp."""

    time_s: float
    topic: str
    key: str
    value: Any
    delay_s: float = 0.0

    @property
    def written_s(self) -> float:
        return self.time_s + self.delay_s


class Expected(NamedTuple):
    """A result, and the earliest time at which the program can know it or start its call."""

    output: str
    key: str
    value: Any
    due_s: float
    needs_call: bool = False


class Result(NamedTuple):
    output: str
    key: str
    value: Any
    committed_s: float


class Downtime(NamedTuple):
    """A period in which no result can be expected, or none that needs the service or database."""

    start_s: float
    end_s: float
    is_partial: bool = False


@dataclass
class Observations:
    results: list[Result] = field(default_factory=list)
    dead_letters: list[str] = field(default_factory=list)
    """The error of each dead letter."""
    calls: Counter[int] = field(default_factory=Counter)
    """How often the service has accepted each request."""
    warnings: dict[str, str] = field(default_factory=dict)
    """The first message of each event that was logged as a warning or an error."""
    exits: list[str] = field(default_factory=list)
    """The causes of the workers' unrequested exits."""
