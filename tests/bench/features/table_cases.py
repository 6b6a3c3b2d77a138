"""Values of tables, and reading many entries."""

from __future__ import annotations

import inspect
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import onceflow
from bench.features.case import Case, Program, Run
from bench.features.models import Item, ItemModel, ItemRecord
from onceflow.testing import TopologyDriver

HAS_PREFIX_SCAN = "prefix" in inspect.signature(onceflow.Table.keys).parameters
"""False on a baseline whose agents must filter all keys."""


def count(run: Run) -> Program:
    run.count_into(run.app.Table("t", default=int))
    return Program(run.has_counts)


def store_models(run: Run, model: Any) -> Program:
    table = run.app.Table("t", value_type=model)

    def add(key: str, value: dict[str, Any]) -> None:
        before = table.get(key)
        table[key] = model(id=value["id"], cents=1 + (before.cents if before else 0), customer=key)

    def is_right(driver: TopologyDriver) -> bool:
        return {key: each.cents for key, each in driver.table("t").items()} == run.counts

    run.call_per_record(run.source, add)
    return Program(is_right)


def grow_value(
    run: Run, kind: type, make: Callable[[dict[str, Any]], Any], value_type: Any = None
) -> Program:
    table = run.app.Table("t", default=kind, value_type=value_type)

    def grow(key: str, value: dict[str, Any]) -> None:
        held = table[key]
        if kind is list:
            held.append(make(value))
        elif kind is set:
            held.add(make(value))
        else:
            held.update(dict([make(value)]))
        table[key] = held

    expected = kind(make(order.value) for order in run.orders)
    run.call_per_record(run.source, grow)
    return Program(lambda driver: driver.table("t") == {"k0": expected})


def grow_value_elsewhere(run: Run) -> Program:
    """The function that gets the list could read it, so each record decodes all its items."""
    table = run.app.Table("t", default=list)

    def add(held: list[Any], value: dict[str, Any]) -> None:
        held.append(dict(value))

    run.call_per_record(run.source, lambda key, value: add(table[key], value))
    return Program(lambda driver: driver.table("t") == {"k0": [e.value for e in run.orders]})


def add_to_sets(run: Run) -> Program:
    table = run.app.SetTable("t")
    sizes: dict[str, int] = {}

    def add(key: str, value: dict[str, Any]) -> None:
        table[key].add(value["id"])
        sizes[key] = len(table[key])

    run.call_per_record(run.source, add)
    return Program(lambda _: sizes == run.counts)


def delete_entries(run: Run) -> Program:
    table = run.app.Table("t")

    def toggle(key: str, value: dict[str, Any]) -> None:
        if table.pop(key, None) is None:
            table[key] = value["id"]

    run.call_per_record(run.source, toggle)
    expected = {order.key: order.number for order in run.orders if run.counts[order.key] % 2}
    return Program(lambda driver: driver.table("t") == expected)


def read_table(
    run: Run, read: Callable[[Any, int], object], is_right: Callable[[Run, list[Any]], bool]
) -> Program:
    table = run.app.Table("t", default=int)
    seen: list[Any] = []

    def count_and_read(key: str, value: dict[str, Any]) -> None:
        table[key] += 1
        seen.append(read(table, value["id"]))

    run.call_per_record(run.source, count_and_read)
    return Program(lambda driver: run.has_counts(driver) and is_right(run, seen))


def has_lengths(run: Run, seen: list[int]) -> bool:
    return seen == [min(order.number + 1, len(run.counts)) for order in run.orders]


def has_keys(run: Run, seen: list[str]) -> bool:
    return len(seen) == len(run.orders) and set(seen) <= run.counts.keys()


def sum_every_100(table: Any, number: int) -> int | None:
    return None if number % 100 else sum(count for _, count in table.items())


def has_sums(run: Run, seen: list[int | None]) -> bool:
    return seen == [None if order.number % 100 else order.number + 1 for order in run.orders]


def count_with_prefix(table: Any, prefix: str) -> int:
    if HAS_PREFIX_SCAN:
        return len(table.keys(prefix=prefix))
    return sum(key.startswith(prefix) for key in table)


def scan_prefixes(run: Run) -> Program:
    table = run.app.Table("t", default=int)
    found = Counter[str]()

    def add_and_scan(key: str, value: dict[str, Any]) -> None:
        table[f"{key}/{value['id']}"] += 1
        found[key] = count_with_prefix(table, f"{key}/")

    run.call_per_record(run.source, add_and_scan)
    return Program(lambda _: found == run.counts)


PLAIN = Case("plain", "an agent that counts in one table", count)
_GROWING = Case("", "", grow_value, size=200, is_hot=True)
# Code sees all entries of a table only if the table has one partition.
_READING = Case("", "", read_table, size=500, partitions=1)

CASES = (
    *PLAIN.with_hot(),
    Case("table_of_dataclass", "a table of dataclasses", partial(store_models, model=Item)),
    Case("table_of_pydantic", "a table of pydantic models", partial(store_models, model=ItemModel)),
    Case("table_of_record", "a table of Faust records", partial(store_models, model=ItemRecord)),
    Case("table_pop", "adding and deleting entries", delete_entries),
    _GROWING.vary(
        "list_hot",
        "appending numbers to one list",
        kind=list,
        make=lambda value: value["id"],
    ),
    _GROWING.vary(
        "list_of_dicts_hot",
        "appending dicts to one list",
        kind=list,
        make=dict,
    ),
    _GROWING.vary(
        "list_of_pydantic_hot",
        "appending pydantic models to one list",
        kind=list,
        make=lambda value: ItemModel(**value),
        value_type=list[ItemModel],
    ),
    _GROWING.vary(
        "set_hot",
        "adding numbers to one set",
        kind=set,
        make=lambda value: value["id"],
    ),
    _GROWING.vary(
        "dict_hot",
        "adding keys to one dict",
        kind=dict,
        make=lambda value: (str(value["id"]), 1),
    ),
    replace(
        _GROWING,
        name="list_passed_on_hot",
        title="passing one list to a function that appends",
        declare=grow_value_elsewhere,
    ),
    *Case("set_table", "a set table", add_to_sets).with_hot(),
    _READING.vary(
        "len_per_record", "len(table)", read=lambda table, _: len(table), is_right=has_lengths
    ),
    _READING.vary(
        "first_key_per_record",
        "the first key of a table",
        read=lambda table, _: next(iter(table)),
        is_right=has_keys,
    ),
    replace(_READING, name="prefix_scan_per_record", title="a prefix scan", declare=scan_prefixes),
    replace(_READING, may_be_quadratic=True).vary(
        "items_per_100", "all entries, every 100 records", read=sum_every_100, is_right=has_sums
    ),
)
