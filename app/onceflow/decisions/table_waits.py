"""When records that wait for tables may go: ``@app.agent(orders, after=[prices], wait=5)``.

A table is ready for a record once it has read changes up to the record's time, or every change that
was there when the record came. A record whose time limit is over goes without. But it always waits
until the table has what was in its topic when the worker started: an empty table is no answer.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from itertools import accumulate
from typing import NamedTuple

from onceflow.errors import ConfigError


class Followed(NamedTuple):
    """How far a table has read one partition that it follows.

    Fields:
        has_all: whether it has everything that was there when the records came.
        has_start: whether it has everything that was there when the worker started.
        latest_ms: the largest event time that it has read; None if it is not known.
    """

    has_all: bool
    has_start: bool
    latest_ms: int | None


def going(times_ms: Sequence[int], followed: Iterable[Followed], *, has_waited: bool) -> int:
    """Return how many records may go, from the first one on."""
    reached_ms = float("inf")
    for each in followed:
        if each.has_all:
            continue
        if not each.has_start:
            return 0
        if not has_waited:
            latest_ms = float("-inf") if each.latest_ms is None else each.latest_ms
            reached_ms = min(reached_ms, latest_ms)
    return bisect_right([*accumulate(times_ms, max)], reached_ms)


def check_waits(waits: Mapping[str, AbstractSet[str]]) -> None:
    """Refuse topics that wait for each other."""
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
