"""``reference/exceptions.md``, from the classes of `onceflow.errors`."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator

from onceflow import errors
from reference.markdown import inline, page, paragraphs, table

INTRODUCTION = """
# Exceptions

This page lists the exception classes of onceflow, which are in the module `onceflow.errors`. The
message of an exception says what happened, what it means for your data, and what to do. If an
exception ends a worker or a command, its class determines the [exit code](cli.md#exit-codes).
[Error handling](../error-handling.md) explains what happens when your own code raises.

## Class hierarchy
"""


def classes() -> list[type[Exception]]:
    return [
        each
        for each in vars(errors).values()
        if isinstance(each, type) and issubclass(each, Exception)
    ]


def below(base: type, depth: int = 0) -> Iterator[tuple[int, type[Exception]]]:
    """Yield the classes that derive from ``base``, each before its own subclasses."""
    for error in classes():
        if error.__base__ is base:
            yield depth, error
            yield from below(error, depth + 1)


def link(error: type) -> str:
    name = error.__name__
    return f"[`{name}`](#{name.lower()})" if error in classes() else f"`{name}`"


def section(error: type[Exception]) -> str:
    text, _, attributes = inspect.cleandoc(error.__doc__).partition("\nAttributes:\n")
    rows = [
        (f"`{name}`", inline(meaning[0].upper() + meaning[1:]))
        for name, meaning in re.findall(r"^ {4}(\w+): (.*(?:\n {8}.*)*)", attributes, re.MULTILINE)
    ]
    return page(
        f"### `{error.__name__}`",
        f"**Base class:** {link(error.__base__)}. **Exit code:** {error.exit_code}.",
        paragraphs(text),
        table(("Attribute", "Meaning"), rows) if rows else "",
    )


def pages() -> dict[str, str]:
    tree = list(below(Exception))
    hierarchy = "\n".join(f"{'    ' * depth}- {link(error)}" for depth, error in tree)
    described = (section(error) for _, error in tree)
    return {"reference/exceptions.md": page(INTRODUCTION, hierarchy, "## Classes", *described)}
