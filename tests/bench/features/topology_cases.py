"""Applications with many topics, partitions, tables or agents."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from bench.features.case import Case, Order, Program, Run, feed_order
from onceflow.testing import TopologyDriver

COMMITS = 20


def count_over_topics(run: Run, *, is_pattern: bool = True, **options: Any) -> Program:
    """Count the records of as many topics as the size, in one agent."""
    names = [f"in.{number}" for number in range(run.size)]
    codecs = {"key_type": str, "value_serializer": "json"}
    source = (
        run.app.topic(pattern="in[.]", **codecs) if is_pattern else run.app.topic(*names, **codecs)
    )
    table = run.app.Table("t", default=int)

    def count(key: str, value: object) -> None:
        if value:
            table[key] += 1

    async def create_topics(driver: TopologyDriver) -> None:
        for name in names:
            await driver.feed(name, {}, key="k0", timestamp=run.orders[0].timestamp_s - 1)

    async def feed(driver: TopologyDriver, order: Order) -> None:
        await feed_order(driver, order, names[order.number * 7 % len(names)])

    run.call_per_record(source, count, **options)
    return Program(run.has_counts, feed, create_topics)


def count_over_partitions(run: Run) -> Program:
    source = run.topic("in", partitions=run.size)
    run.count_into(run.app.Table("t", default=int, partitions=run.size), source)
    return Program(run.has_counts)


def count_beside_idle_agents(run: Run) -> Program:
    run.count_into(run.app.Table("t", default=int))
    for number in range(1, run.size):
        run.count_into(run.app.Table(f"t{number}", default=int), run.topic(f"idle{number}"))
    return Program(run.has_counts)


def count_in_one_of_many_tables(run: Run) -> Program:
    tables = [run.app.Table(f"t{number or ''}", default=int) for number in range(run.size)]
    run.count_into(tables[0])
    return Program(run.has_counts)


_TOPICS = Case(
    "many_topics",
    "3,000 records in many topics",
    count_over_topics,
    size=10,
    grows="topics",
    records=3_000,
    records_per_commit=3_000,
    partitions=1,
)
_COMMITS = replace(_TOPICS, size=20, records=COMMITS, records_per_commit=1)

CASES = (
    _TOPICS,
    _TOPICS.vary("many_topics_arrival", 'the same, order="arrival"', order="arrival"),
    replace(_TOPICS, size=15, records=None).vary("many_topics_one_each", "one record per topic"),
    replace(
        _TOPICS,
        name="many_partitions",
        title="3,000 records in many partitions",
        declare=count_over_partitions,
        size=4,
        grows="partitions",
    ),
    _COMMITS.vary("commit_topics", "a commit of one record, many topics of a pattern"),
    _COMMITS.vary("commit_named_topics", "the same with named topics", is_pattern=False),
    replace(
        _COMMITS,
        name="commit_partitions",
        title="a commit of one record, many partitions",
        declare=count_over_partitions,
        size=10,
        grows="partitions",
    ),
    replace(
        _COMMITS,
        name="commit_tables",
        title="a commit of one record, many idle tables",
        declare=count_in_one_of_many_tables,
        size=5,
        grows="tables",
    ),
    replace(
        _COMMITS,
        name="commit_agents",
        title="a commit of one record, many idle agents with tables",
        declare=count_beside_idle_agents,
        size=5,
        grows="agents",
    ),
)
