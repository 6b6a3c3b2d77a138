"""Pieces of Markdown that render the same on GitHub and in MkDocs."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterable, Sequence

WIDTH = 100
CODE = re.compile(r"(`[^`]*`)")


def inline(text: str) -> str:
    """Turn a docstring or help text into one line of Markdown."""
    parts = CODE.split(" ".join(text.replace("``", "`").split()))
    parts[::2] = [part.replace("<", "&lt;").replace("*", r"\*") for part in parts[::2]]
    return "".join(parts)


def paragraphs(text: str) -> str:
    """Turn the paragraphs of a docstring or help text into wrapped Markdown."""
    return "\n\n".join(
        textwrap.fill(inline(each), WIDTH, break_long_words=False, break_on_hyphens=False)
        for each in re.split(r"\n\s*\n", text.strip())
    )


def table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a table of cells that are Markdown already."""
    lines = [head, ["---"] * len(head), *rows]
    return "\n".join(
        "| " + " | ".join(cell.replace("|", r"\|") for cell in line) + " |" for line in lines
    )


def page(*parts: str) -> str:
    """Join headings, paragraphs and tables; empty parts are left out."""
    return "\n\n".join(part.strip() for part in parts if part.strip())
