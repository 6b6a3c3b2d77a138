"""Decides which topics wait for a followed table without ``after=``.

A merge keeps a stream from overtaking a plain table. Versioned and global tables take part in none,
so the records of their readers wait instead.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

from onceflow.decisions.dataflow import AGENT, CALLBACK, Access, Dataflow, find_transitive_closure


class FollowedTable(NamedTuple):
    """A versioned or global table that the agent ``follower`` fills from ``topics``."""

    name: str
    follower: str
    topics: Collection[str]
    is_global: bool


class TableReader(NamedTuple):
    """An agent whose lookups must not miss an older change.

    Fields:
        wait_s: Its ``wait=``.
        awaited: The names of the tables that it waits for anyway.
    """

    wait_s: float
    awaited: Collection[str]


class ImpliedWait(NamedTuple):
    """The records of ``topic`` wait until the agent ``follower`` has read ``followed``."""

    topic: str
    followed: str
    follower: str
    is_global: bool
    wait_s: float


class ImpliedWaits(NamedTuple):
    """The result of `find_implied_waits`.

    Fields:
        awaited: Maps topics to the followed topics of their task, with those of ``after=``.
        cyclic_tables: The tables whose readers would wait for themselves, and must be merged.
    """

    waits: frozenset[ImpliedWait]
    awaited: Mapping[str, Collection[str]]
    cyclic_tables: frozenset[str]


def find_implied_waits(
    flow: Dataflow,
    tables: Sequence[FollowedTable],
    readers: Mapping[str, TableReader],
    declared: Mapping[str, Collection[str]],
) -> ImpliedWaits:
    """``declared`` maps topics to the followed topics that ``after=`` makes them wait for.

    The `WaitGraph` leaves out the waits for global tables that would close a cycle.
    """
    waits: set[ImpliedWait] = set()
    awaited = defaultdict[str, set[str]](set, {topic: {*of} for topic, of in declared.items()})
    cyclic: set[str] = set()
    for table in tables:
        for topic, wait_s in _iter_reading_topics(flow, table, readers):
            if not table.is_global:
                if topic in find_transitive_closure(table.topics, awaited):
                    cyclic.add(table.name)
                    continue
                awaited[topic].update(table.topics)
            for followed in table.topics:
                waits.add(ImpliedWait(topic, followed, table.follower, table.is_global, wait_s))
    return ImpliedWaits(frozenset(waits), {**awaited}, frozenset(cyclic))


def _iter_reading_topics(
    flow: Dataflow, table: FollowedTable, readers: Mapping[str, TableReader]
) -> Iterator[tuple[str, float]]:
    """Yield the topics whose records cause lookups, also in callbacks, each with its timeout."""
    users = {CALLBACK + each: flow.get_processors(Access.USES, each) for each in flow.tables}
    for processor in sorted(find_transitive_closure({CALLBACK + table.name}, users)):
        reader = readers.get(processor.removeprefix(AGENT))
        if reader is None:
            continue
        read = flow.get_targets(processor, Access.READS)
        last = read.difference(*[flow.origins.get(each, ()) for each in read])
        # after= holds the records before a repartition, but the lookup comes behind it.
        if table.name not in reader.awaited or last != read:
            yield from ((topic, reader.wait_s) for topic in sorted(last))
