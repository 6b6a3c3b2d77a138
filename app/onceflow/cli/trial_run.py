"""``onceflow try``: runs an application without Kafka, on records from files or the keyboard."""

from __future__ import annotations

import asyncio
import sys
import tempfile
from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from onceflow.cli.console_output import print_message
from onceflow.cli.shared_options import OutputOption, with_dataclass_options
from onceflow.cli.target_app_options import AppPath, load_runtime
from onceflow.errors import ConfigError

if TYPE_CHECKING:
    from onceflow.cli.local_run_printer import LocalRunPrinter
    from onceflow.operate.records.checked_input import RecordBatches, RecordInput
    from onceflow.operate.records.in_memory_app_runner import InMemoryAppRun
    from onceflow.operate.records.input_line_encoder import EncodedLineRecord, LineFormat
    from onceflow.operate.records.input_line_reader import InputLine

app = typer.Typer()

PRINTED_ENTRIES_MAX = 20
"""The maximum number of entries per table that ``onceflow try`` prints when the input ends."""

RECORDS_MAX = 1_000_000
"""The maximum number of records in an input file of ``onceflow try``.

There is a limit because all records and their results stay in memory.
"""

_STDIN = "-"

KeyField = Annotated[
    str | None,
    typer.Option(
        "--key",
        "-k",
        metavar="FIELD",
        description="The JSON field that contains the record's key, or a dotted path such as "
        "customer.id. A number is used as it is written in the line. If the field is missing or "
        "null, the record has no key.",
    ),
]
KeySeparator = Annotated[
    str | None,
    typer.Option(
        "--key-separator",
        metavar="TEXT",
        description="Read each line as KEY, this separator, and VALUE, the format of kcat -K and "
        "Kafka's console tools. '\\t' is a tab.",
    ),
]
NullText = Annotated[
    str | None,
    typer.Option(
        "--null",
        metavar="TEXT",
        description="The only text that stands for a missing key or a tombstone. Default, with "
        "--key-separator: null, NULL, an empty key, and an empty value if values are JSON.",
    ),
]
HasHeaders = Annotated[
    bool | None,
    typer.Option(
        "--headers/--no-headers",
        description="Whether a column of headers precedes the key, as kafka-console-consumer "
        "prints it with print.headers=true. Required only if the lines are ambiguous.",
        show_default=False,
    ),
]
IsVerbatim = Annotated[
    bool,
    typer.Option(
        "--verbatim",
        description="Take each line as one record, even if it is an array or invalid JSON.",
    ),
]
IsStreamed = Annotated[
    bool,
    typer.Option(
        "--stream",
        description="Process each record as it arrives, for input that never ends. A mistake then "
        "stops the command after the preceding records. Default: only from a terminal.",
    ),
]
TimeField = Annotated[
    str | None,
    typer.Option(
        "--time",
        "-t",
        metavar="FIELD",
        description="The JSON field, or dotted path, that contains the record's timestamp: ISO "
        "8601, or seconds, milliseconds, microseconds or nanoseconds since 1970. Default: the "
        "current time.",
    ),
]
TimeZone = Annotated[
    str | None,
    typer.Option(
        "--time-zone",
        metavar="ZONE",
        description="The IANA time zone of the values of --time that have no UTC offset, such as "
        "Europe/Paris. Default: such values are rejected, unless 'try' can tell that no result "
        "depends on their zone.",
    ),
]


@dataclass(frozen=True, kw_only=True)
class LineOptions:
    """The options that say how to find a record's key and timestamp in an input line."""

    key: KeyField = None
    time: TimeField = None
    time_zone: TimeZone = None
    key_separator: KeySeparator = None
    null: NullText = None
    has_headers: HasHeaders = None
    is_verbatim: IsVerbatim = False
    is_streamed: IsStreamed = False

    def build_format(self, default_zone: str | None = None) -> LineFormat:
        from onceflow.columns.timestamp_parsing import load_time_zone
        from onceflow.operate.records.input_line_encoder import LineFormat
        from onceflow.operate.records.input_line_reader import KeyTimeExtractor

        separator = self.key_separator
        if separator is not None and (self.key is not None or self.time is not None):
            raise ConfigError(
                "--key-separator cannot be combined with --key or --time. No records were "
                "processed. Use --key-separator if the key precedes the value, or --key and --time "
                "to read fields of the value."
            )
        name = self.time_zone or default_zone
        zone = load_time_zone(name, "--time-zone") if name else None
        return LineFormat(
            KeyTimeExtractor(self.key, self.time, zone),
            separator and separator.replace("\\t", "\t"),
            self.null,
            self.has_headers,
            self.is_verbatim,
        )


@app.command(name="try")
@with_dataclass_options(LineOptions)
def try_out(
    lines: LineOptions,
    app_path: AppPath,
    inputs: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[TOPIC=]FILE",
            description="Input files with JSON values in any layout, or one value per line. "
            "Default: standard input, which '-' also selects. "
            "TOPIC= is required if the application reads several topics.",
            show_default=False,
        ),
    ] = None,
    *,
    output: OutputOption = "table",
) -> None:
    """Run an application on files or standard input, without Kafka, and show its output and state.

    The command writes nothing to Kafka or to sinks; it prints the rows for
    sinks instead. At the end of the input, windows close and timers fire.
    The exit code is 1 if any record failed. See 'onceflow docs testing'.

    Example: onceflow try shop:app orders.jsonl --key customer

    Example: onceflow try shop:app orders=orders.jsonl payments=payments.jsonl
    """
    from onceflow.cli.local_run_printer import LocalRunPrinter
    from onceflow.engine.tables.time_uses import describe_zone_effect
    from onceflow.observe.logs import configure_logging
    from onceflow.operate.records.checked_input import RecordInput
    from onceflow.operate.records.in_memory_app_runner import InMemoryAppRun

    runtime = load_runtime(app_path)
    application = runtime.app
    tables = runtime.state_registry.list_state_sources()
    needs_zone = len(inputs or ()) > 1 or any(map(describe_zone_effect, tables))
    configure_logging(level="CRITICAL", stream=sys.stderr)
    printer = LocalRunPrinter(output)
    with tempfile.TemporaryDirectory(prefix="onceflow-try-") as directory:
        line_format = lines.build_format(None if needs_zone else "UTC")
        trial = InMemoryAppRun(application, Path(directory), line_format)
        topic_files = [
            parse_topic_file_argument(each, trial.inputs, trial.patterns)
            for each in inputs or [_STDIN]
        ]
        given = [
            RecordInput(None if file == _STDIN else file, topic, lines.is_streamed, print_message)
            for topic, file in topic_files
        ]
        asyncio.run(_run_app_on_input_files(trial, given, printer))
    errors = [each for each in trial.diagnostics if each.stops_worker(is_strict=trial.is_strict)]
    for each in trial.diagnostics:
        print_message(f"{'error' if each in errors else 'warning'}: {each}")
    raise typer.Exit(ConfigError.exit_code if errors else int(printer.has_failures))


def parse_topic_file_argument(
    text: str, topics: list[str], patterns: Sequence[str] = ()
) -> tuple[str, str]:
    """Parse the command-line argument ``[TOPIC=]FILE`` into a topic name and a file name.

    ``topics`` lists the topics that the application reads. ``TOPIC=`` can be left out only if that
    list has exactly one topic, and the application has no ``patterns``.
    """
    topic, equals, file = text.partition("=")
    if not equals or (topic not in topics and Path(text).exists()):
        if len(topics) != 1 or patterns:
            raise ConfigError(
                f"{text} does not specify a topic, and the application reads "
                f"{_describe_inputs(topics, patterns)}. No records were processed. Use "
                f"TOPIC=FILE, such as {(topics or ['TOPIC'])[0]}={text}."
            )
        topic, file = topics[0], text
    if file != _STDIN and not Path(file).exists():
        raise ConfigError(f"There is no file {file}. No records were processed.")
    return topic, file


def _describe_inputs(topics: Sequence[str], patterns: Sequence[str]) -> str:
    read = [*topics, *(f"the topics that match {each}" for each in patterns)]
    return ", ".join(read) or "no topic by name"


async def _run_app_on_input_files(
    trial: InMemoryAppRun, inputs: list[RecordInput], printer: LocalRunPrinter
) -> None:
    async with trial, AsyncExitStack() as stack:
        opened = [await stack.enter_async_context(_open_input(trial, each)) for each in inputs]
        for given, batches in zip(inputs, opened, strict=True):
            async for records in batches:
                try:
                    await trial.process_records(given.topic, records)
                finally:
                    printer.print_results(trial.take_new_results())
        await trial.finish()
        printer.print_results(trial.take_new_results())
        printer.print_tables(trial, PRINTED_ENTRIES_MAX)
        for topic in trial.list_unread_topics():
            read = _describe_inputs(trial.inputs, trial.patterns)
            print_message(f"warning: Nothing reads {topic}. The application reads {read}.")


def _open_input(
    trial: InMemoryAppRun, given: RecordInput
) -> AbstractAsyncContextManager[RecordBatches]:
    from onceflow.operate.records.checked_input import open_checked_records

    encoder = trial.create_encoder(given.topic)
    numbers = count(1)

    async def encode(line: InputLine) -> EncodedLineRecord:
        if next(numbers) > RECORDS_MAX:
            raise ConfigError(
                f"It has more than {RECORDS_MAX:,} records, the limit of 'onceflow try'. Run the "
                "application against Kafka instead; 'onceflow dev' starts a local broker."
            )
        return await encoder.encode_line(line)

    return open_checked_records(given, encoder.layout, encode)
