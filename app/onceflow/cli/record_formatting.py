"""Formats table entries and topic records for CLI output.

The commands ``state``, ``topic``, ``try``, ``replay`` and ``audit`` use this module.
"""

from __future__ import annotations

from collections.abc import Iterable
from textwrap import indent
from typing import TYPE_CHECKING, Any

from onceflow.cli.console_output import (
    format_utc_time,
    print_lossless_json,
    print_message,
    print_table,
    print_text,
)
from onceflow.cli.shared_options import OutputOption
from onceflow.engine.tables.row_decoders import decode_for_display
from onceflow.kafka.records import RecordRun
from onceflow.operate.records.in_memory_app_runner import (
    DecodedDeadLetter,
    DecodedOutputRecord,
    InMemoryAppRun,
)
from onceflow.operate.records.json_records import build_record_document
from onceflow.operate.schema_decoding import decode_with_schema
from onceflow.schemas.schema_cache import SchemaCache
from onceflow.serialization.json_parsing import encode_plain_json
from onceflow.text_sanitizing import format_one_line

if TYPE_CHECKING:
    from onceflow.operate.replay.runner import ReplayedInputRecord
    from onceflow.operate.replay.state_comparison import ChangedEntry
    from onceflow.operate.state.table_reader import StateQueryResult


def build_state_document(result: StateQueryResult) -> dict[str, Any]:
    """Return the JSON output of ``onceflow state get`` and ``state scan``.

    The field names are a public interface. The field ``as_of`` lists the offset up to which each
    changelog partition was read.
    """
    return {
        "table": result.source.table,
        "changelog": result.source.topic,
        "rows": [
            row._asdict() | {"window": None if row.window is None else row.window._asdict()}
            for row in result.rows
        ],
        "is_cut": result.is_cut,
        "as_of": [
            {"partition": number, "offset": end} for number, end in sorted(result.ends.items())
        ],
    }


def print_state_entries(result: StateQueryResult) -> None:
    """Print state entries as a table, including the window bounds of windowed entries."""
    print_table(
        {
            "partition": row.partition,
            "key": format_json_value(row.key),
            "window start": row.window and format_utc_time(row.window.start_ms),
            "window end": row.window and format_utc_time(row.window.end_ms),
            "value": format_json_value(row.value),
        }
        for row in result.rows
    )


def format_json_value(value: object) -> str:
    """Format a value as one line of text.

    A string is shown without quotes. Any other value is shown as JSON.
    """
    if isinstance(value, str):
        return format_one_line(value)
    return encode_plain_json(value).decode()


def print_polled_records(
    run: RecordRun, indices: Iterable[int], output: OutputOption, schemas: SchemaCache | None
) -> None:
    """Print selected Kafka records, as text columns or as JSON.

    Args:
        run: a batch of consecutive records from one partition.
        indices: the positions in ``run`` of the records to print.
        output: the output format.
        schemas: the schemas for decoding keys and values, if any.
    """
    for index in indices:
        if output == "json":
            print_lossless_json(build_record_document(run, index, schemas))
            continue
        key, value = (
            _decode_for_display(run.keys[index], schemas),
            _decode_for_display(run.values[index], schemas),
        )
        location = f"{run.number}:{run.offsets[index]}"
        timestamp, key_text = (
            format_utc_time(run.kafka_timestamps[index]),
            "" if key is None else format_json_value(key),
        )
        print_text(f"{location:8} {timestamp}  {key_text}  {format_json_value(value)}")


def _decode_for_display(raw: bytes | None, schemas: SchemaCache | None) -> Any:
    decoded = None if schemas is None else decode_with_schema(schemas, raw)
    return decode_for_display(raw, is_json=True) if decoded is None else decoded


_COLUMN_WIDTH_MAX = 24
"""The maximum width to which the topic and key columns of the output are padded.

Without a limit, one long key would widen all later lines.
"""


class LocalRunPrinter:
    """Prints the output records, failures and table entries of a locally run application."""

    def __init__(self, output: OutputOption) -> None:
        self.has_failures = False
        self._is_json = output == "json"
        self._widths = [0, 0]

    def print_results(
        self, results: Iterable[DecodedOutputRecord | DecodedDeadLetter | ReplayedInputRecord]
    ) -> None:
        """Print the results of running an application locally.

        The results are output records, failed records and replayed input records. A failed record
        is printed to standard error, and sets ``self.has_failures`` to True.
        """
        for each in results:
            if isinstance(each, DecodedDeadLetter):
                self.has_failures = True
                print_message(
                    f"{each.topic}: {format_json_value(each.value)} "
                    f"failed:\n{indent(each.error, '  ')}"
                )
            elif self._is_json:
                print_lossless_json(each._asdict())
            elif isinstance(each, DecodedOutputRecord):
                self._print_columns(
                    each.topic, "" if each.key is None else format_json_value(each.key), each.value
                )
            else:
                location = f"{each.topic}[{each.partition}] {each.offset}"
                timestamp, key = format_utc_time(each.timestamp_ms), format_json_value(each.key)
                print_text(f"{location}  {timestamp}  {key}  {format_json_value(each.value)}")

    def _print_columns(self, topic: str, key: str, value: object) -> None:
        wide = [
            max(width, min(_COLUMN_WIDTH_MAX, len(text)))
            for width, text in zip(self._widths, (topic, key), strict=True)
        ]
        self._widths = wide
        print_text(f"{topic:{wide[0]}}  {key:{wide[1]}}  {format_json_value(value)}")

    def print_changed_entry(self, row: ChangedEntry) -> None:
        """Print a table entry whose value changed during ``onceflow replay``."""
        if self._is_json:
            print_lossless_json(row._asdict())
        else:
            since = f" from {format_utc_time(row.window.start_ms)}" if row.window else ""
            self._print_columns(f"table {row.table}", format_json_value(row.key) + since, row.value)

    def print_tables(self, trial: InMemoryAppRun, limit: int) -> None:
        """Print up to ``limit`` entries of each non-empty table."""
        for name, found in trial.read_tables(limit + 1):
            rows = sorted(found, key=lambda row: (format_json_value(row.key), row.window or ()))
            for row in rows[:limit]:
                if self._is_json:
                    window = None if row.window is None else row.window._asdict()
                    document = {"table": name, "key": row.key, "window": window, "value": row.value}
                    print_lossless_json(document)
                else:
                    since = row.window and f" from {format_utc_time(row.window.start_ms)}"
                    self._print_columns(
                        f"table {name}", format_json_value(row.key) + (since or ""), row.value
                    )
            if len(rows) > limit:
                print_message(f"table {name} has more entries; only {limit} are shown")
