"""Decides when a record that waits for a table may be delivered to its agent.

An agent requests this with ``@app.agent(orders, after=[prices], wait=5)``.

A table is ready for a record once it has read changes up to the record's time, or every change that
existed when the record arrived. A record whose wait has timed out is delivered anyway. But it
always waits until the table has read all records that its topic had when the worker started: a
lookup in a still empty table would be wrong.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from itertools import accumulate
from typing import NamedTuple

from onceflow.errors import ConfigError


class TableReadProgress(NamedTuple):
    """How far a materialized table has read one partition of its source topic.

    Fields:
        has_all: whether the table has read all changes that existed when the records arrived.
        has_start: whether it has read all changes that existed when the worker started.
        latest_ms: the largest event time that it has read; None if it is not known.
    """

    has_all: bool
    has_start: bool
    latest_ms: int | None


def count_deliverable_records(
    times_ms: Sequence[int], tables: Iterable[TableReadProgress], *, has_waited: bool
) -> int:
    """Return how many records at the head of the queue may be delivered."""
    reached_ms = float("inf")
    for each in tables:
        if each.has_all:
            continue
        if not each.has_start:
            return 0
        if not has_waited:
            latest_ms = float("-inf") if each.latest_ms is None else each.latest_ms
            reached_ms = min(reached_ms, latest_ms)
    return bisect_right([*accumulate(times_ms, max)], reached_ms)


def check_circular_waits(waits: Mapping[str, AbstractSet[str]]) -> None:
    """Raise `ConfigError` if ``after=`` makes topics wait for each other."""
    for topic in sorted(waits):
        found, before = set[str](), {topic}
        while before:
            before = {each for name in before for each in waits.get(name, ())} - found
            found |= before
        if topic in found:
            raise ConfigError(
                f"after= creates a circular dependency: records of {topic} wait, directly or "
                "through other agents, for a table that follows the same topic. No records were "
                "processed. Remove the table from after= in one of these agents."
            )
