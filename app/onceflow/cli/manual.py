"""``onceflow docs``: prints the manual that is installed with the package."""

from __future__ import annotations

import re
from collections.abc import Collection
from difflib import get_close_matches
from pathlib import Path
from typing import Annotated

import typer

from onceflow.cli.console_output import print_text
from onceflow.errors import ConfigError

app = typer.Typer()

_CODE_BLOCK_OR_HEADING = re.compile(
    r"^ *```(?s:.*?)^ *```|^(?P<level>#+) (?P<title>.*)", re.MULTILINE
)
"""Matches code blocks too, so that their comments are not mistaken for headings."""


@app.command(epilog="Exit codes: 0 success; 2 unknown page or section.")
def docs(
    page: Annotated[
        str | None,
        typer.Argument(
            metavar="PAGE", description="The name of a page, or PAGE#SECTION for one section."
        ),
    ] = None,
) -> None:
    """Print a page of the manual as Markdown. Without PAGE, list the pages.

    The manual is installed with onceflow, and describes the installed release.
    PAGE can also be the page's path in the repository, as in the runbook link
    of an alert.

    Example: onceflow docs sinks

    Example: onceflow docs troubleshooting#exit-code-4
    """
    print_text(_format_page_list() if page is None else read_manual(page))


def read_manual(reference: str) -> str:
    """Return the text of ``PAGE`` or ``PAGE#SECTION``, or raise `ConfigError` if it is unknown."""
    path, _, anchor = reference.partition("#")
    name = path.removeprefix("app/docs/").removeprefix("../").removesuffix(".md")
    name = name.replace("consensus/docs/", "consensus/")
    # The name is looked up and never joined to a path, so it cannot lead out of the manual.
    pages = _find_pages()
    if name not in pages:
        raise ConfigError(
            f"The manual has no page {name!r}. {_suggest(name, pages)}"
            "'onceflow docs' lists the pages."
        )
    text = pages[name].read_text("utf-8")
    if not anchor:
        return text.rstrip()
    sections = split_sections(text)
    if anchor.lower() not in sections:
        raise ConfigError(
            f"The page {name} has no section {anchor!r}. {_suggest(anchor, sections)}"
            "Omit the section to print the whole page."
        )
    return sections[anchor.lower()]


def split_sections(text: str) -> dict[str, str]:
    """Return each section with its subsections, by the anchor that links use for its heading."""
    headings = [each for each in _CODE_BLOCK_OR_HEADING.finditer(text) if each["level"]]
    sections: dict[str, str] = {}
    for following, heading in enumerate(headings, 1):
        depth = len(heading["level"])
        ends = (each.start() for each in headings[following:] if len(each["level"]) <= depth)
        anchor = re.sub(r"\]\([^)]*\)|[^\w -]", "", heading["title"]).lower().replace(" ", "-")
        sections.setdefault(anchor, text[heading.start() : next(ends, None)].rstrip())
    return sections


def _find_pages() -> dict[str, Path]:
    package = Path(__file__).parents[1]
    # A wheel has all pages inside the package. A checkout has them next to each of its packages.
    roots = {"": package / "docs"}
    if not roots[""].is_dir():
        roots = {"": package.with_name("docs"), "consensus/": package.parents[1] / "consensus/docs"}
    return {
        prefix + path.relative_to(root).with_suffix("").as_posix(): path
        for prefix, root in roots.items()
        for path in root.rglob("*.md")
    }


def _format_page_list() -> str:
    pages = _find_pages()
    width = max(map(len, pages), default=0)
    return "\n".join(
        f"{name:{width}}  {path.read_text('utf-8').splitlines()[0].removeprefix('# ')}"
        for name, path in sorted(pages.items())
    )


def _suggest(typed: str, names: Collection[str]) -> str:
    typed = typed.lower()
    containing = sorted(name for name in names if typed and typed in name.lower())
    similar = sorted(containing, key=len)[:3] or get_close_matches(typed, names)
    return f"Did you mean {' or '.join(similar)}? " if similar else ""
