"""Hidden imports, calls that abort and duplicated lines, each with proof that it can fail."""

from __future__ import annotations

import ast
import re
from typing import TYPE_CHECKING

import pytest

from codebase.sources import (
    FunctionNode,
    Module,
    expect_none,
    nodes,
    parse,
    production,
    suite,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

IDENTICAL_LINES = 6
COMMENT = re.compile(r"(^|\s)#\s.*")


def silent_fallbacks(module: Module) -> Iterator[str]:
    for node in nodes(module):
        imports = isinstance(node, ast.Try) and any(
            isinstance(inner, ast.Import | ast.ImportFrom) for inner in node.body
        )
        # An error that names the extra to install hides nothing.
        if imports and not all(isinstance(each.body[-1], ast.Raise) for each in node.handlers):
            yield f"{module.path}:{node.lineno}: an import in try hides what is not installed"


def aborting_calls(module: Module) -> Iterator[str]:
    """Yield calls by which librdkafka aborts the process while no broker lives."""
    for node in nodes(module):
        if isinstance(node, ast.Attribute) and node.attr == "describe_cluster":
            yield f"{module.path}:{node.lineno}: may abort the process; ask Client.metadata()"


def repeated_lines(modules: tuple[Module, ...]) -> Iterator[str]:
    """Yield the places where six consecutive lines of code are duplicated."""
    seen: dict[tuple[str, ...], tuple[str, int]] = {}
    for module in modules:
        lines = _code_lines(module)
        last_reported = 0
        for start in range(len(lines) - IDENTICAL_LINES + 1):
            window = lines[start : start + IDENTICAL_LINES]
            key = tuple(text for _, text in window)
            here = (module.path, window[0][0])
            first = seen.setdefault(key, here)
            if first != here and start >= last_reported:
                yield f"{here[0]}:{here[1]}: the same six lines as {first[0]}:{first[1]}"
                last_reported = start + IDENTICAL_LINES


def _code_lines(module: Module) -> list[tuple[int, str]]:
    """Numbered lines without comments, doc-strings, imports, signatures and blank lines.

    Signatures are left out, because a base class or a protocol dictates them.
    """
    skipped: set[int] = set()
    for node in nodes(module):
        is_text = isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
        if is_text or isinstance(node, ast.Import | ast.ImportFrom):
            skipped.update(range(node.lineno, (node.end_lineno or node.lineno) + 1))
        if isinstance(node, FunctionNode):
            first = min([node.lineno, *(each.lineno for each in node.decorator_list)])
            skipped.update(range(first, node.body[0].lineno))
    # The formatter has seen to it that equal code is laid out equally.
    lines = enumerate((COMMENT.sub("", line).strip() for line in module.text.splitlines()), 1)
    return [(number, line) for number, line in lines if line and number not in skipped]


def test_nothing_falls_back_silently():
    expect_none([finding for module in production() for finding in silent_fallbacks(module)])


def test_no_call_aborts_the_process():
    every = (*production(), *suite())
    expect_none([finding for module in every for finding in aborting_calls(module)])


def test_no_six_lines_are_duplicated():
    expect_none(list(repeated_lines(production())))


@pytest.mark.parametrize(
    ("check", "bad", "good"),
    [
        (silent_fallbacks, "try:\n    import a\nexcept ImportError:\n    a = 1", "import a"),
        (
            silent_fallbacks,
            "try:\n    import a\nexcept ImportError:\n    pass",
            "try:\n    import a\nexcept ImportError as error:\n    raise ConfigError from error",
        ),
        (aborting_calls, "client.describe_cluster()", "client.metadata(OFFSETS, 1.0)"),
    ],
)
def test_detector_finds_a_violation_and_nothing_else(
    check: Callable[[Module], Iterator[object]], bad: str, good: str
):
    assert list(check(parse(bad)))
    assert not list(check(parse(good)))


def test_repetition_detector_ignores_comments_and_layout():
    lines = "".join(f"x{n} = {n}\n" for n in range(6))
    with_comments = lines.replace("\n", "  # why\n\n")
    found = list(repeated_lines((parse(lines, path="a.py"), parse(with_comments, path="b.py"))))
    assert found == ["b.py:1: the same six lines as a.py:1"]
    assert not list(repeated_lines((parse(lines), parse(lines.replace("x3", "y3")))))
