"""Prints command output: results to standard output, and messages to standard error.

Most output passes through this module. It escapes control characters, so that untrusted text cannot
control the terminal. The Rich library is imported inside functions, so that ``--help`` is fast.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterable, Mapping
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

import typer

from onceflow.cli.shared_options import OutputOption
from onceflow.serialization.json_parsing import encode_plain_json
from onceflow.text_sanitizing import escape_controls, format_json, format_one_line

if TYPE_CHECKING:
    from rich.console import Console


def print_result(
    document: Any, output: OutputOption, render: str | Callable[[Any], object]
) -> None:
    """Print a command's result, ``document``, as JSON or in human-readable form.

    ``output`` selects the form. For the human-readable form, ``render`` is either the text to
    print, or a function that prints ``document``.
    """
    if output == "json":
        print_json(document)
    elif isinstance(render, str):
        print_text(render)
    else:
        render(document)


def print_json(document: object) -> None:
    typer.echo(format_json(document))


def print_lossless_json(document: object) -> None:
    """Print a document as JSON, leaving very large integers and deep nesting intact.

    Use this function for output that contains the keys or values of Kafka records.
    """
    print_text(encode_plain_json(document).decode())


def print_text(text: str) -> None:
    """Print a plain-text result to standard output."""
    typer.echo(escape_controls(text))


def print_message(text: str) -> None:
    """Print a human-readable message to standard error."""
    typer.echo(escape_controls(text), err=True)


def print_table(rows: Iterable[Mapping[str, object]], *, title: str | None = None) -> None:
    """Print rows as a table. The keys of the first row are the column names.

    Empty columns are omitted. If the terminal is too narrow, each row wraps over several lines. No
    text is truncated.

    If there are no rows, a table without a title prints "none", and a table with a title prints
    nothing.
    """
    from rich.cells import cell_len
    from rich.table import Table
    from rich.text import Text

    texts = [
        {name: "" if value is None else format_one_line(value) for name, value in row.items()}
        for row in rows
    ]
    if not texts:
        if title is None:
            print_text("none")
        return
    first, *others = texts[0]
    columns = [first, *(name for name in others if any(row.get(name) for row in texts))]
    widths = [max(map(cell_len, [name, *(row.get(name, "") for row in texts)])) for name in columns]
    console = create_console()
    if sum(widths) + 3 * len(columns) < console.width:
        table = Table(*columns, title=title, title_justify="left")
        for row in texts:  # Rich would interpret markup in plain strings.
            table.add_row(*(Text(row.get(name, "")) for name in columns))
        console.print(table)
        return
    if title is not None:
        print_text(title)
    for row in texts:
        line = row[first]
        for part in [f"{name}: {row[name]}" for name in columns[1:] if row.get(name)]:
            if cell_len(line) + len(part) + 2 > console.width:
                print_text(line)
                line = "  "
            line += f"  {part}"
        print_text(line)


_WIDTH_WITHOUT_TERMINAL = 10_000
"""The line width, in characters, when output goes to a pipe or a file.

The width is so large that table rows do not wrap, which keeps them searchable with grep.
"""


def create_console() -> Console:
    """Return a Rich console that prints to standard output.

    If the output goes to a pipe or a file, the console is made very wide, so that lines do not
    wrap.
    """
    from rich.console import Console

    console = Console()
    return console if console.is_terminal else Console(width=_WIDTH_WITHOUT_TERMINAL)


def is_terminal() -> bool:
    """Return whether standard output counts as a terminal. Only a possible one imports Rich."""
    may_be_forced = "FORCE_COLOR" in os.environ or "TTY_COMPATIBLE" in os.environ
    return (may_be_forced or sys.stdout.isatty()) and create_console().is_terminal


def format_utc_time(unix_ms: int) -> str:
    """Format a Unix time in milliseconds as an ISO 8601 string in UTC.

    Milliseconds are omitted if they are zero. A Kafka record's timestamp can be any number. If the
    number is too large or too small for a date, the result is the number followed by "ms".
    """
    try:
        utc_time = datetime.fromtimestamp(unix_ms // 1000, UTC)
    except OSError, OverflowError, ValueError:
        return f"{unix_ms} ms"
    text = utc_time.strftime("%Y-%m-%dT%H:%M:%S")
    part_ms = unix_ms % 1000
    return f"{text}.{part_ms:03d}Z" if part_ms else f"{text}Z"
