"""What a run of a program leaves behind."""

from __future__ import annotations

import pickle
from dataclasses import dataclass, field
from enum import Enum
from typing import NamedTuple

FILE = "result.pickle"
COMPLETES = "all input is processed"
"""The milestone that every progress program has."""


class Part(Enum):
    """The part of its input that a program gets in one run, as a range of quarters."""

    WHOLE = (0, 4)
    FIRST_QUARTER = (0, 1)
    SECOND_QUARTER = (1, 2)
    FIRST_HALF = (0, 2)
    SECOND_HALF = (2, 4)


class Row(NamedTuple):
    """A record of a topic, a row of a sink or an entry of a table.

    In a changelog, ``notes`` has the whitespace that encodes Python types, and ``value`` the rest.
    """

    partition: int | None = None
    key: bytes | str | None = None
    value: bytes | str | None = None
    timestamp: float | str | None = None
    headers: tuple = ()
    notes: bytes = b""


@dataclass
class Log:
    """The content of Kafka: partition counts and settings, records, and committed offsets."""

    topics: dict = field(default_factory=dict)
    records: dict = field(default_factory=dict)
    offsets: dict = field(default_factory=dict)
    keyless: int = 0
    """The number of records without a key so far, which selects the partition of the next one."""


@dataclass
class Result:
    """The outcome of a run; after an ``error``, the log and the sinks are empty."""

    started_s: float
    error: str | None = None
    first_half: Log = field(default_factory=Log)
    log: Log = field(default_factory=Log)
    sinks: dict = field(default_factory=dict)
    tables: dict = field(default_factory=dict)
    missed: frozenset = frozenset()
    """The milestones that a progress program has not reached."""

    def failures(self):
        """The error that ended the run, or those of its dead letters."""
        letters = self.log.records.get("shop-dead-letter", ())
        errors = [dict(headers)["onceflow-error"].decode() for _, _, _, headers, *_ in letters]
        return [self.error] if self.error else sorted({*errors})


def save(directory, result):
    (directory / FILE).write_bytes(pickle.dumps(result))


def load(directory):
    return pickle.loads((directory / FILE).read_bytes())
