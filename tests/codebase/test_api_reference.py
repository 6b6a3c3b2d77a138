"""The Python API reference covers every public name and argument, and its examples run."""

from __future__ import annotations

import inspect
import re
from importlib import import_module

import pytest

import onceflow
from codebase.sources import expect_none
from onceflow.settings import SETTING_NAMES
from onceflow.testing import TopologyDriver
from reference import api, docstrings

PACKAGES = ("onceflow", "onceflow.sinks", "onceflow.testing")


DOCUMENTED = {
    **{name: import_module(name) for name in PACKAGES},
    **{each.name: each.value for each in api.CLASSES},
    **{name: member for each in api.CLASSES for name, member in api.members(each).items()},
}
PARSED = {name: docstrings.parse(each.__doc__) for name, each in DOCUMENTED.items()}
EXAMPLES = {
    name: each.sections["Example"].removeprefix("```python").removesuffix("```")
    for name, each in PARSED.items()
    if "Example" in each.sections
}


def described_members(kind: type) -> set[str]:
    """The members that the reference describes for a class or one of its bases."""
    names: set[str] = set()
    for each in api.CLASSES:
        if each.value in kind.__mro__:
            docstring = PARSED[each.name]
            names |= {*each.members.split(), *docstring.entries("Attributes")}
            names |= docstring.entries("Args").keys()
    return names


def undescribed(call: object) -> set[str]:
    """Parameters without a description, and descriptions without a parameter."""
    entries = docstrings.parse(call.__doc__).entries("Args")
    settings = SETTING_NAMES if call is onceflow.App else ()  # they have a page of their own
    described = {name for name, text in entries.items() if text}
    return described ^ (docstrings.parameters(call).keys() - settings)


def test_every_exported_name_is_in_the_reference():
    exported = {f"{package}.{name}" for package in PACKAGES for name in DOCUMENTED[package].__all__}
    exported -= {f"onceflow.{name}" for name in api.ALIASES}
    expect_none(exported - {f"{each.module}.{each.name}" for each in api.CLASSES})


def test_every_parameter_is_described():
    calls = {each.name: each.value for each in api.CLASSES if each.has_constructor}
    calls |= {name: each for name, each in DOCUMENTED.items() if inspect.isroutine(each)}
    expect_none(f"{name}: {each}" for name, call in calls.items() for each in undescribed(call))


def test_missing_and_stale_descriptions_are_recognised():
    def function(kept, added, **options):
        """Do nothing.

        Args:
            kept: A description that continues
                on a second line: with a colon.
            removed: A description.
            **options: A description.
        """

    assert undescribed(function) == {"added", "removed"}


def test_members_that_are_said_to_come_from_faust_exist():
    expect_none(
        f"{each.name}.{entry}"
        for each in api.CLASSES
        for entry in PARSED[each.name].entries("Inherited from Faust")
        if not hasattr(each.value, entry.partition("(")[0])
    )


def test_members_that_the_reference_mentions_are_documented():
    mentioned = set(re.findall(r"`([A-Z]\w+)\.(\w+)`", "".join(api.pages().values())))
    expect_none(
        f"{owner}.{member}"
        for owner, member in mentioned
        if owner in DOCUMENTED and member not in described_members(DOCUMENTED[owner])
    )


@pytest.mark.parametrize("name", EXAMPLES)
async def test_an_example_runs_on_its_own(name, tmp_path):
    namespace = {"__name__": "example"}
    source = tmp_path / "example.py"  # Stream.deduplicate() reads it.
    source.write_text(EXAMPLES[name], "utf-8")
    exec(compile(EXAMPLES[name], source, "exec"), namespace)
    for test in [each for name, each in namespace.items() if name.startswith("test_")]:
        await test(tmp_path)
    if isinstance(namespace.get("app"), onceflow.App):
        async with TopologyDriver(namespace["app"], tmp_path) as driver:
            await driver.settle()
