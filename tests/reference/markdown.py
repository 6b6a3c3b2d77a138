"""Pieces of Markdown that render the same on GitHub and in MkDocs."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterable, Sequence

WIDTH = 100
CODE = re.compile(r"(`[^`]*`)")
LIST_ITEM = re.compile(r"(?:-|\d+\.) ")


def inline(text: str) -> str:
    """Turn a docstring or help text into one line of Markdown."""
    parts = CODE.split(" ".join(text.replace("``", "`").split()))
    parts[::2] = [part.replace("<", "&lt;").replace("*", r"\*") for part in parts[::2]]
    return "".join(parts)


def paragraphs(text: str) -> str:
    """Turn the paragraphs of a docstring or help text into wrapped Markdown."""
    return "\n\n".join(wrapped_block(each) for each in re.split(r"\n\s*\n", text.strip()))


def wrapped_block(text: str) -> str:
    """Wrap one paragraph, or each item of a bulleted or numbered list."""
    is_list = LIST_ITEM.match(text) is not None
    wrapper = textwrap.TextWrapper(
        WIDTH,
        subsequent_indent="    " if is_list else "",
        break_long_words=False,
        break_on_hyphens=False,
    )
    items = re.split(rf"\n(?={LIST_ITEM.pattern})", text) if is_list else [text]
    return "\n".join(wrapper.fill(inline(each)) for each in items)


def table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a table of cells that are Markdown already."""
    lines = [head, ["---"] * len(head), *rows]
    return "\n".join(
        "| " + " | ".join(cell.replace("|", r"\|") for cell in line) + " |" for line in lines
    )


def page(*parts: str) -> str:
    """Join headings, paragraphs and tables; empty parts are left out."""
    return "\n\n".join(part.strip() for part in parts if part.strip())


NAME = re.compile(
    r"""
    (?<![\w/.-])(?:
        "(?P<quoted>[^"]+)"                            # a value: "retry"
      | '(?P<command>[a-z\[][^']*)'(?!\w)              # a command: 'onceflow lag'
      | (?P<name>
            --[a-z][a-z-]*                             # a flag
          | /[a-z][a-z./]*[a-z/]                       # a path of the HTTP server
          | [a-z]\w*=(?:\w+|"\w+")?(?![\w=])           # an argument: grace=
          | [a-z]+(?:\.[a-z]+){2,}(?::\w+)?            # max.poll.interval.ms
          | [a-z]+\.(?:crt|key|level)                  # ca.crt
          | [A-Za-z]\w*_\w+                            # a setting or a variable
        )
    )
    """,
    re.VERBOSE,
)


def with_code(text: str) -> str:
    """Put the names in a text that is written for a terminal between backticks."""
    parts = CODE.split(text.replace("``", "`"))
    parts[::2] = [NAME.sub(lambda found: f"`{found[found.lastindex]}`", p) for p in parts[::2]]
    return "".join(parts)


def sections(items: Iterable[str], firsts: dict[str, str]) -> dict[str, list[str]]:
    """Divide names into sections; ``firsts`` has the title at the first name of each."""
    found: dict[str, list[str]] = {}
    section: list[str] | None = None
    for item in items:
        if item in firsts:
            section = found.setdefault(firsts[item], [])
        if section is None:
            raise LookupError(f"{item} stands before the first section")
        section.append(item)
    if missing := set(firsts.values()) - set(found):
        raise LookupError(f"The first names of these sections are gone: {sorted(missing)}")
    return found
