"""What the code of an agent can reach, and when that is not known."""

from __future__ import annotations

import json
import logging
from dataclasses import dataclass
from functools import partial

import faust
import polars as pl
import pytest

import onceflow
from onceflow.engine.topology.agent_inspection import find_reachable_objects

app = onceflow.App("whole")
results = app.topic("results", value_serializer="json")
counts = app.Table("counts", default=int).tumbling(60, grace=0)
by_name = {"counts": counts}
log = logging.getLogger(__name__)


class Total(faust.Record):
    cents: int


@dataclass
class Plain:
    cents: int


class Counter:
    table = counts

    def add(self, key):
        self.table[key] += 1


COUNTER = Counter()


def add(key):
    counts[key] += 1


async def passes_on(stream):
    async for value in stream:
        log.info("%s", json.dumps(value))
        yield Total(cents=Plain(value).cents)


async def sends(stream):
    async for value in stream:
        await results.send(value=value)


async def in_columns(stream):
    async for batch in stream.batches():
        frame = pl.DataFrame(batch.to_arrow())
        await results.send(value=frame.select(pl.col("cents").sum()).item())


async def by_function(stream):
    async for value in stream:
        add(value)


async def by_class(stream):
    async for value in stream:
        Counter().add(value)


async def by_container(stream):
    async for value in stream:
        by_name["counts"][value] += 1


async def by_default(stream, table=counts):
    async for value in stream:
        table[value] += 1


async def by_instance(stream):
    async for value in stream:
        COUNTER.add(value)


async def by_app(stream):
    async for value in stream:
        stream.app.tables["counts"][value] += 1


async def by_import(stream):
    from tests.unit.app.engine.records import test_whole_code  # noqa: PLC0415 - the case

    async for value in stream:
        test_whole_code.add(value)


@pytest.mark.parametrize(
    ("function", "reached"),
    [
        (passes_on, []),
        (sends, [results]),
        (in_columns, [results]),
        (by_function, [counts.table]),
        (by_class, [counts.table]),
        (by_container, [counts.table]),
        (by_default, [counts.table]),
        (by_instance, [counts.table]),
        (by_app, None),
        (by_import, None),
        (partial(by_function), [counts.table]),
    ],
)
def test_tables_are_found_wherever_code_has_them(function, reached):
    found = find_reachable_objects(function, [counts.table])
    assert (found is None) == (reached is None)
    assert {*map(id, found or ())} == {*map(id, reached or ())}
