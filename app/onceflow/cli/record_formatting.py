"""Formats table entries and topic records for CLI output.

The commands ``state``, ``topic``, ``try``, ``replay`` and ``audit`` use this module.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from onceflow.cli.console_output import (
    format_utc_time,
    print_lossless_json,
    print_table,
    print_text,
)
from onceflow.cli.shared_options import OutputOption
from onceflow.engine.tables.row_decoders import decode_for_display
from onceflow.kafka.records import RecordRun
from onceflow.operate.records.json_records import build_record_document
from onceflow.operate.schema_decoding import TopicSchemas
from onceflow.serialization.json_parsing import encode_plain_json
from onceflow.text_sanitizing import format_one_line

if TYPE_CHECKING:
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
    run: RecordRun, indices: Iterable[int], output: OutputOption, schemas: TopicSchemas | None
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
            _decode_for_display("key", run.keys[index], schemas),
            _decode_for_display("value", run.values[index], schemas),
        )
        location = f"{run.number}:{run.offsets[index]}"
        timestamp, key_text = (
            format_utc_time(run.kafka_timestamps[index]),
            "" if key is None else format_json_value(key),
        )
        print_text(f"{location:8} {timestamp}  {key_text}  {format_json_value(value)}")


def _decode_for_display(part: str, raw: bytes | None, schemas: TopicSchemas | None) -> Any:
    decoded = None if schemas is None else schemas.decode(part, raw)
    return decode_for_display(raw, is_json=True) if decoded is None else decoded
