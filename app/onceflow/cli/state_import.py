"""``onceflow state import``: fills a table from a file. `operate.state_import` does the work."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import typer

from onceflow.cli.accept_option import accept_option
from onceflow.cli.console_output import print_message, print_result, print_table, print_text
from onceflow.cli.rescale import import_function
from onceflow.cli.reset import load_app_and_in_doubt_txns, parse_partition_offset
from onceflow.cli.shared_options import (
    ExecuteOption,
    OutputOption,
    now_ms,
    parse_argument_with_regex,
    parse_fixed_time_argument,
    with_dataclass_options,
)
from onceflow.cli.target_app_options import AppPath, BrokerOption
from onceflow.cli.transaction_log_connection import CoordinatorCliOptions, Endpoints, TimeoutOption
from onceflow.decisions.harms import HarmName
from onceflow.errors import ConfigError
from onceflow.text_sanitizing import read_span_ms

if TYPE_CHECKING:
    from onceflow.operate.state_import.start_offsets import ExportEnd
    from onceflow.operate.state_import.table_import import ImportRequest, TableImport


def _option(name: str, metavar: str | None, description: str) -> Any:
    return typer.Option(name, metavar=metavar, description=description)


@dataclass(frozen=True, slots=True)
class ImportCliOptions:
    """The options of ``onceflow state import``."""

    keys: Annotated[
        list[str],
        _option("--key", "COLUMN", "The column of the key. Repeat it for a tuple or a class."),
    ]
    values: Annotated[
        list[str] | None,
        _option(
            "--value",
            "COLUMN",
            "The column of the value, or FIELD=COLUMN for one of its fields. Repeatable. Default: "
            "the columns that are named like the fields.",
        ),
    ] = None
    types: Annotated[
        list[str] | None,
        _option(
            "--type",
            "COLUMN=TYPE",
            "The type of a column, if the table does not show it: str, bytes, int, float, decimal, "
            "bool, uuid, date, datetime or json. Repeatable.",
        ),
    ] = None
    time: Annotated[
        str | None, _option("--time", "COLUMN", "The column with the time at which a TTL starts.")
    ] = None
    existing: Annotated[
        Literal["refuse", "merge", "replace"],
        _option(
            "--existing",
            None,
            "If the table has other entries: 'merge' overwrites the file's keys, and 'replace' "
            "also deletes all other keys.",
        ),
    ] = "refuse"
    to: Annotated[
        str | None,
        _option(
            "--to",
            "TIME",
            "Where the table's input continues: at the time of the export, such as "
            "2026-01-31T15:00:00Z, or 'kept' or 'earliest' if the file includes no waiting record. "
            "Required if records are waiting.",
        ),
    ] = None
    offsets: Annotated[
        list[str] | None,
        _option(
            "--offset",
            "TOPIC:PARTITION=OFFSET",
            "The first offset that the file does not include. Repeatable.",
        ),
    ] = None
    topic: Annotated[
        str | None,
        _option(
            "--topic",
            "TOPIC",
            "The topic whose records write the table; 'none' for a read-only global table.",
        ),
    ] = None
    partitioner: Annotated[
        Literal["murmur2", "crc32", "fnv1a"] | None,
        _option("--partitioner", None, "The producers' partitioner, if too few records show it."),
    ] = None
    record_key: Annotated[
        str | None,
        _option(
            "--record-key",
            "MODULE:FUNCTION",
            "A function that returns the record key for a key of the table, if the two differ. "
            "'same' confirms that they are equal.",
        ),
    ] = None
    encoding: Annotated[
        str | None, _option("--encoding", "NAME", "The encoding, if it is not UTF-8 or UTF-16.")
    ] = None
    columns: Annotated[
        str | None, _option("--columns", "A,B", "The columns of a CSV file that has no header.")
    ] = None
    dialect: Annotated[
        Literal["csv", "spark", "text", "mysql-csv"] | None,
        _option(
            "--dialect",
            None,
            "The quotes and escapes of delimited text. 'text' is for PostgreSQL's COPY, mysql "
            "--batch and INTO OUTFILE, also if their rows are JSON, and 'mysql-csv' for INTO "
            "OUTFILE with ENCLOSED BY. Default: 'csv', unless a backslash may be an escape.",
        ),
    ] = None
    bytes_format: Annotated[
        Literal["text", "hex", "escaped", "base64"] | None,
        _option("--bytes", None, "How bytes are written. Default: UTF-8 text, or as bytea is."),
    ] = None
    decimal_separator: Annotated[
        Literal[".", ","] | None,
        _option("--decimal-separator", None, "Decides what 1,234 and 1.234 mean."),
    ] = None
    date_format: Annotated[
        str | None,
        _option("--date-format", "FORMAT", "The strptime format of dates, such as %d.%m.%Y."),
    ] = None
    time_zone: Annotated[
        str | None,
        _option("--time-zone", "ZONE", "The zone of times that have none, such as Europe/Paris."),
    ] = None
    null: Annotated[
        str | None, _option("--null", "TEXT", "The text of a missing value in a CSV file.")
    ] = None
    spaces: Annotated[
        Literal["trim", "keep"] | None,
        _option("--spaces", None, "What to do with spaces around text in a CSV file."),
    ] = None
    accept: Annotated[
        list[str] | None,
        accept_option(
            HarmName.SKIPPED_INPUT,
            HarmName.INEXACT_START,
            HarmName.UNFILLED_TABLES,
            HarmName.UNDELIVERED_ROWS,
        ),
    ] = None
    endpoints: Endpoints = None
    timeout_s: TimeoutOption = 30.0

    def to_request(self, table: str, path: Path) -> ImportRequest:
        """Validate these options and convert them to an `ImportRequest`."""
        from onceflow.operate.state_import.entries import ColumnChoice
        from onceflow.operate.state_import.file_rows import FileOptions
        from onceflow.operate.state_import.placement import PlacementOptions
        from onceflow.operate.state_import.scalar_parsing import CellFormat
        from onceflow.operate.state_import.staging import ExistingEntries
        from onceflow.operate.state_import.table_import import ImportRequest
        from onceflow.operate.state_import.typed_values import TYPES_BY_NAME

        names = "|".join(TYPES_BY_NAME)
        typed = [
            parse_argument_with_regex(each, f"(?i)(.+)=({names})", f"column type (COLUMN={names})")
            for each in self.types or ()
        ]
        types = {column: TYPES_BY_NAME[name.lower()] for column, name in typed}
        is_same = self.record_key == "same"
        function = import_function(self.record_key) if self.record_key and not is_same else None
        zone = self._parse_zone()
        columns = self.columns.split(",") if self.columns else ()
        return ImportRequest(
            table,
            FileOptions(path, self.encoding, columns, self.dialect),
            ColumnChoice(self.keys, self.values or (), self.time, types),
            CellFormat(
                self.decimal_separator,
                self.date_format,
                zone,
                self.null,
                self.spaces,
                self.bytes_format,
            ),
            PlacementOptions(self.topic, self.partitioner, function, bool(self.record_key)),
            ExistingEntries(self.existing),
            self._parse_end(),
            frozenset(self.accept or ()),
        )

    def _parse_zone(self) -> ZoneInfo | None:
        try:
            return ZoneInfo(self.time_zone) if self.time_zone else None
        except (ZoneInfoNotFoundError, ValueError, OSError) as error:
            raise ConfigError(
                f"{self.time_zone!r} is not a time zone such as Europe/Paris. Nothing was changed."
            ) from error

    def _parse_end(self) -> ExportEnd:
        from onceflow.columns.timestamp_parsing import is_plausible_time
        from onceflow.operate.reset.planning import ResetStartPosition
        from onceflow.operate.state_import.start_offsets import ExportEnd

        offsets = dict(map(parse_partition_offset, self.offsets or ()))
        if self.to is None or self.to in ("kept", "earliest"):
            return ExportEnd(ResetStartPosition(self.to) if self.to else None, None, offsets)
        formats = (
            "the time of the export, such as 2026-01-31T15:00:00Z or a Unix time, or 'kept' or "
            "'earliest'"
        )
        is_relative = self.to in ("now", "latest") or read_span_ms(self.to) is not None
        time_ms = 0 if is_relative else parse_fixed_time_argument(self.to, formats)
        if not is_plausible_time(time_ms) or time_ms > now_ms():
            raise ConfigError(
                f"--to {self.to} is not a fixed time in the past, so it could skip records that "
                f"came after the export. Nothing was changed. Use {formats}."
            )
        return ExportEnd(ResetStartPosition.TIME, time_ms, offsets)


@with_dataclass_options(ImportCliOptions)
def import_file(
    options: ImportCliOptions,
    app_path: AppPath,
    table: Annotated[str, typer.Argument(metavar="TABLE", description="The table to fill.")],
    path: Annotated[
        Path,
        typer.Argument(
            metavar="FILE", description="A Parquet, CSV or JSON Lines file, or a directory of them."
        ),
    ],
    *,
    execute: ExecuteOption = False,
    broker: BrokerOption = None,
    output: OutputOption = "table",
) -> None:
    """Fill a table of a new or stopped application from a file.

    Every row is checked before anything is written. Without --execute, the
    command is a dry run. If it is interrupted, run it again; workers cannot
    start until it has finished. See 'onceflow docs state-import'.

    Example: onceflow state import shop:app balances export.csv --key account
    """
    from onceflow.operate.state.scratch_store import ScratchStore
    from onceflow.operate.state_import.table_import import TableImport
    from onceflow.operate.stopped_app.fencing import fence_earlier_reset

    coordinator = CoordinatorCliOptions(endpoints=options.endpoints, timeout_s=options.timeout_s)
    application, in_doubt = load_app_and_in_doubt_txns(
        app_path, broker, coordinator, is_executed=execute
    )
    request = options.to_request(table, path)
    if execute:
        fence_earlier_reset(application)
    with ScratchStore() as scratch:
        job = TableImport(application, request, in_doubt, scratch, print_message)
        job.prepare()
        for warning in job.warnings:
            print_message(f"warning: {warning}")
        if is_executed := execute and not job.plan.list_refusals():
            job.execute()
    print_result(_build_document(job, table, is_executed=is_executed), output, _print_document)
    job.check_allowed()
    print_message(
        "The import is complete. Import any other tables, and then start the workers."
        if execute
        else "Dry run: nothing was changed. Add --execute to import the file."
    )


def _build_document(job: TableImport, table: str, *, is_executed: bool) -> dict[str, Any]:
    """Return the JSON output. The field names are a public interface."""
    return {
        "app": job.plan.app_id,
        "table": table,
        "is_executed": is_executed,
        "entries": dict(job.staged.counts),
        "examples": job.examples,
        "inputs": [
            {
                "topic": each.topic,
                "partitioner": each.partitioner,
                "sampled_keys": len(each.agreement.keys),
                "in_file": len(each.agreement.matched),
            }
            for each in job.placements
        ],
        "offsets": [
            {"topic": partition.topic, "partition": partition.number, "from": before, "to": after}
            for partition, before, after in job.plan.moves
            if after != (before or 0)
        ],
        "warnings": job.warnings,
        "refusals": job.plan.list_refusals(),
    }


def _print_document(document: Mapping[str, Any]) -> None:
    counts = ", ".join(f"{count:,} {name}" for name, count in document["entries"].items())
    print_text(f"entries of {document['table']}: {counts}")
    for name in ("examples", "inputs", "offsets"):
        print_table(document[name], title=name)
