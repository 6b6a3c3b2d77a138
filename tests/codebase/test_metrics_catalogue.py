"""Every catalogued metric is updated somewhere in the code, with as many labels as it has.

A metric that nobody sets reads as "all is well" on a dashboard.
"""

from __future__ import annotations

import ast
from typing import TYPE_CHECKING

from codebase.sources import Module, dotted, expect_none, nodes, parse, production
from onceflow.observe import metric_definitions
from onceflow.observe.metric_definitions import CATALOGUE

if TYPE_CHECKING:
    from collections.abc import Iterator

NAMES = {name: spec for name, spec in vars(metric_definitions).items() if spec in CATALOGUE}
"""The catalogue's metrics by the names that code uses."""


def updates(module: Module) -> Iterator[tuple[str, str]]:
    """Yield the metric of each ``update`` call, and what is wrong with the call."""
    for node in nodes(module):
        if not isinstance(node, ast.Call) or not node.args:
            continue
        name = dotted(node.args[0]).removeprefix("metric_definitions.")
        called = node.func.attr if isinstance(node.func, ast.Attribute) else dotted(node.func)
        if called == "update" and name in NAMES:
            given, wanted = node.args[2:], len(NAMES[name].labels)
            is_known = not any(isinstance(each, ast.Starred) for each in given)
            is_wrong = is_known and len(given) != wanted
            fault = f"{module.path}:{node.lineno}: {name} has {wanted} labels" if is_wrong else ""
            yield name, fault


def test_each_metric_is_updated_with_its_labels() -> None:
    found = [each for module in production() for each in updates(module)]
    expect_none(fault for _, fault in found if fault)
    expect_none(NAMES.keys() - {name for name, _ in found} - {"SERIES_REFUSED"})


def test_updates_are_recognised() -> None:
    sample = parse(
        "self.metrics.update(metric_definitions.OFFSET_LAG, 1, topic)\n"
        "update(metric_definitions.STALL_SECONDS, 1)\n"
        "update(metric_definitions.TIME_LAG, 1, *partition)\n"
        "print(metric_definitions.DEAD_LETTERS)\n"
    )
    assert list(updates(sample)) == [
        ("OFFSET_LAG", "sample.py:1: OFFSET_LAG has 2 labels"),
        ("STALL_SECONDS", ""),
        ("TIME_LAG", ""),
    ]
