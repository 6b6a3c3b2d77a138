"""Lists the files of an export that is a directory, as Spark, DuckDB and pandas write one."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from datetime import date, datetime
from json import loads
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import unquote

from onceflow.errors import ConfigError
from onceflow.operate.state_import.cells import AmbiguousCell, Row, UnreadableCell
from onceflow.public_names import get_public_name

_NULL: Final = "__HIVE_DEFAULT_PARTITION__"
_HAS_LOG: Final = "whose files may include rows that are deleted or were never committed"
_NOT_EXPORTS: Final = {
    "_delta_log": f"a Delta Lake table, {_HAS_LOG}",
    ".hoodie": f"a Hudi table, {_HAS_LOG}",
    "_spark_metadata": f"the output of a Spark stream, {_HAS_LOG}",
    "_temporary": "the output of a job that has not finished",
}


class Part(NamedTuple):
    """A file, and the cells that the names of its directories give to each of its rows."""

    path: Path
    cells: Row


def iter_parts(directory: Path, cells: Row, null: str | None) -> Iterator[Part]:
    """Yield the files with data, also those in Hive-style partitions such as ``year=2026``."""
    for name, kind in _NOT_EXPORTS.items():
        if (directory / name).exists():
            raise ConfigError(
                f"{directory} has {name}, so it is {kind}. Nothing was changed. Export its rows "
                "to a new directory."
            )
    for path in sorted(directory.iterdir()):
        column, is_partition, text = path.name.partition("=")
        if path.is_dir() and is_partition:
            cell = _read_partition_value(unquote(text), null)
            yield from iter_parts(path, {**cells, unquote(column): cell}, null)
        elif path.name.startswith(("_", ".")):  # such as _SUCCESS and checksums
            continue
        elif path.is_dir():
            raise ConfigError(
                f"{path} is not a partition such as year=2026, so {directory} is not a single "
                "export. Nothing was changed. Name the directory of an export. If this is an "
                "Iceberg table, export its rows first."
            )
        elif path.stat().st_size:
            yield Part(path, cells)


def _read_partition_value(text: str, null: str | None) -> object:
    """Return the cell for a directory's name, which does not show the column's type."""
    if text in (_NULL, null):
        return None
    if text == "NULL" and null is None:
        return UnreadableCell("'NULL' may be text or a missing value; add --null NULL or --null ''")
    for parse in (loads, date.fromisoformat, datetime.fromisoformat):
        with suppress(ValueError):
            value = parse(text)
            if isinstance(value, float | int | date) and (not text.isdigit() or parse is loads):
                name = get_public_name(type(value))
                return AmbiguousCell({"--type COLUMN=str": text, f"--type COLUMN={name}": value})
    return text
