"""Printing of commands: results to standard output, messages to standard error.

All text of commands goes through here, so that no text from elsewhere can control the terminal.
Rich is imported in functions, so that ``--help`` is quick.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

import typer

from onceflow.cli.option_groups import OutputOption
from onceflow.columns.json_parsing import plain_json
from onceflow.safe_text import json_of, on_one_line, readable

if TYPE_CHECKING:
    from rich.console import Console


def print_result(document: Any, output: OutputOption, shown: str | Callable[[Any], object]) -> None:
    """Print a result as JSON, or for people: ``shown`` is its text, or prints the document."""
    if output == "json":
        print_json(document)
    elif isinstance(shown, str):
        print_text(shown)
    else:
        shown(document)


def print_json(document: object) -> None:
    typer.echo(json_of(document))


def print_records(document: object) -> None:
    """Print a JSON document with parts of records, exactly: numbers of any size, all nesting."""
    print_text(plain_json(document).decode())


def print_text(text: str) -> None:
    """Print a result for people, or one that is not JSON."""
    typer.echo(readable(text))


def say(text: str) -> None:
    """Print a message for people to standard error."""
    typer.echo(readable(text), err=True)


def print_table(rows: Iterable[Mapping[str, object]], *, title: str | None = None) -> None:
    """Print rows as a table whose columns are the keys of the first one. Without rows, say so.

    A table with a title is left out if it has no rows, and a column if no row has a text there.
    Where the terminal is too narrow, each row has several lines, and no text is cut.
    """
    from rich.cells import cell_len
    from rich.table import Table
    from rich.text import Text

    texts = [
        {name: "" if value is None else on_one_line(value) for name, value in row.items()}
        for row in rows
    ]
    if not texts:
        if title is None:
            print_text("none")
        return
    first, *others = texts[0]
    columns = [first, *(name for name in others if any(row.get(name) for row in texts))]
    widths = [max(map(cell_len, [name, *(row.get(name, "") for row in texts)])) for name in columns]
    console = wide_console()
    if sum(widths) + 3 * len(columns) < console.width:
        table = Table(*columns, title=title, title_justify="left")
        for row in texts:  # Rich obeys brackets and colons in plain strings.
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
"""Columns of a pipe or file: so many that each row is one line, which grep finds whole."""


def wide_console() -> Console:
    """Return a console for results. It is wide if the output is not a terminal."""
    from rich.console import Console

    console = Console()
    return console if console.is_terminal else Console(width=_WIDTH_WITHOUT_TERMINAL)


def shown_moment(unix_ms: int) -> str:
    """Return a time as ISO 8601 in UTC. Milliseconds are left out if they are 0.

    A record may have any number for its time; without a year of four digits it is shown in ms.
    """
    try:
        moment = datetime.fromtimestamp(unix_ms // 1000, UTC)
    except (OSError, OverflowError, ValueError):
        return f"{unix_ms} ms"
    text = moment.strftime("%Y-%m-%dT%H:%M:%S")
    part_ms = unix_ms % 1000
    return f"{text}.{part_ms:03d}Z" if part_ms else f"{text}Z"
