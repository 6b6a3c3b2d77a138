"""Prints the results of ``onceflow try`` and ``onceflow replay``."""

from __future__ import annotations

from collections.abc import Iterable
from textwrap import indent
from typing import TYPE_CHECKING

from onceflow.cli.console_output import (
    format_utc_time,
    print_lossless_json,
    print_message,
    print_text,
)
from onceflow.cli.record_formatting import format_json_value
from onceflow.cli.shared_options import OutputOption
from onceflow.operate.records.in_memory_app_runner import (
    DecodedDeadLetter,
    DecodedOutputRecord,
    InMemoryAppRun,
)

if TYPE_CHECKING:
    from onceflow.operate.replay.runner import ReplayedInputRecord
    from onceflow.operate.replay.state_comparison import ChangedEntry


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
