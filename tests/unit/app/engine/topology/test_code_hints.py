"""What the code of an agent names."""

from __future__ import annotations

import json
import logging
import sys
from collections import ChainMap
from dataclasses import dataclass
from functools import partial, wraps
from types import SimpleNamespace

import faust
import polars as pl
import pytest

import onceflow
from onceflow.engine.topology.code_hints import find_reachable_objects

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
    from hinted_module import add  # noqa: PLC0415 - the case

    async for value in stream:
        add(value)


def traced(function):
    @wraps(function)
    def call(*arguments):
        return function(*arguments)

    return call


class Service:
    def __init__(self):
        self.app, self.table, self.results = app, counts, results

    @property
    def windows(self):
        return self.table

    def counts_by_property(self, key):
        self.windows[key] += 1

    def send(self, key):
        self.table[key] += 1

    on_sale = __call__ = send
    decorated = traced(send)

    def dispatches(self, kind, key):
        getattr(self, f"on_{kind}")(key)

    def passes_itself(self, key):
        Counter.add(self, key)

    async def unrelated(self, order):
        await self.app.send("archive", value=order.table, headers=faust.current_event().headers)
        await self.results.send(value=order.windows)


SERVICE = Service()
REGISTRY = {"counts": counts, "results": results}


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
        (by_app, [counts.table]),
        (by_import, [counts.table]),
        (SERVICE.counts_by_property, [counts.table]),
        (SERVICE.dispatches, [counts.table]),
        (SERVICE.decorated, [counts.table]),
        (SERVICE.passes_itself, [counts.table]),
        (SERVICE.unrelated, [results]),
        (SERVICE, [counts.table]),
        (lambda kind: getattr(COUNTER, kind), [counts.table]),
        (partial(list, ChainMap(by_name)), [counts.table]),
        (lambda: REGISTRY.get("results"), [results]),
        (lambda model: (model.eval(), model.tables, "counts"), []),
        (partial(by_function), [counts.table]),
    ],
)
def test_tables_are_found_wherever_code_has_them(function, reached, monkeypatch):
    monkeypatch.setitem(sys.modules, "hinted_module", SimpleNamespace(add=add, results=results))
    found = find_reachable_objects(function, [counts.table])
    assert {*map(id, found)} == {*map(id, reached)}


def test_a_module_that_an_agent_imports_lazily_is_read_but_not_run(tmp_path, monkeypatch):
    (tmp_path / "hinted_module.py").write_text("from hinted_core import counts\nraise SystemExit")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setitem(sys.modules, "hinted_core", SimpleNamespace(counts=counts, results=results))
    assert [*map(id, find_reachable_objects(by_import, [counts.table]))] == [id(counts.table)]
