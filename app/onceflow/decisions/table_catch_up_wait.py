"""Decides how long a record waits for a table to catch up before its agent receives it.

Take ``@app.agent(orders, after=[prices], wait=5)``, where the table ``prices`` is filled
from a topic. An order is delivered to the agent as soon as one of these is true:

- The table has read all committed changes, and one of them is as new as the order.
- The table has read every change that existed when the order arrived.
- The order has waited for 5 seconds.

Startup is an exception. The table must first read every change that existed when the
worker started, because lookups in an incomplete table would be wrong. Until then, orders
keep waiting, even beyond the 5 seconds.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from itertools import accumulate
from typing import NamedTuple

from onceflow.errors import ConfigError


class TableReadProgress(NamedTuple):
    """How far a table that is filled from a topic has read one partition of that topic.

    An agent's input records can be made to wait until such a table has caught up.

    Fields:
        has_all: Whether the table has read all changes that existed when the waiting records
            arrived.
        has_start: Whether the table has read all changes that existed when the worker started.
        latest_ms: The event time up to which the table is complete, or None if unknown.
    """

    has_all: bool
    has_start: bool
    latest_ms: int | None


def count_deliverable_records(
    times_ms: Sequence[int], tables: Iterable[TableReadProgress], *, has_waited: bool
) -> int:
    """Return how many of an agent's queued records may be delivered now, in queue order.

    An agent's ``after=`` option lists tables that must catch up before the agent receives a
    record. A table has caught up if it has read up to the record's event time, or has read
    all changes that existed when the record arrived.

    Args:
        times_ms: The event times of the queued records.
        tables: How far each listed table has read its own topic.
        has_waited: Whether the wait has timed out. The tables then only need to have read the
            changes that existed when the worker started.
    """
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
    """Raise `ConfigError` if topics would wait for each other in a cycle.

    An agent's ``after=`` option makes its records wait until tables have read their own topics.
    ``waits`` maps each topic to the topics that it waits for.
    """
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
