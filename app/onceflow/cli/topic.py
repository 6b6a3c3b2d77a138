"""``onceflow topic``: reads topics, and sends to them."""

from __future__ import annotations

import asyncio
import sys
from dataclasses import dataclass
from itertools import islice
from typing import TYPE_CHECKING, Annotated

import typer

from onceflow.cli.option_groups import (
    MOMENTS,
    OutputOption,
    PartitionOption,
    read_moment_ms,
    with_options,
)
from onceflow.cli.printing import say
from onceflow.cli.target import TargetOptions
from onceflow.cli.try_command import (
    HasHeaders,
    KeyField,
    KeySeparator,
    NullText,
    TimeField,
    form_of,
    lines_in,
)
from onceflow.errors import ConfigError

if TYPE_CHECKING:
    from onceflow.operate.records.line_encoder import LineForm
    from onceflow.operate.target import Target

app = typer.Typer(
    help="Read committed records from a topic, or send records to it.",
    no_args_is_help=True,
    epilog="Exit codes: 0 ok, 1 failure, 2 usage or configuration error, 3 Kafka is not reachable.",
)

RECORDS_SHOWN = 100
"""Records that ``read`` shows without ``--limit``, unless it follows the topic."""

Names = Annotated[
    list[str],
    typer.Argument(
        metavar="[MODULE:APP] TOPIC",
        help="The topic name, optionally preceded by the application whose cluster to use. Without "
        "an application, --broker or ONCEFLOW_BROKER specifies the cluster.",
        show_default=False,
    ),
]


@dataclass(frozen=True, slots=True)
class Part(TargetOptions):
    """Options that select the records to read."""

    start: Annotated[
        str | None,
        typer.Option(
            "--from",
            help=f"Where to start: earliest, latest or a time: {MOMENTS}. Default: earliest, or "
            "latest with --follow.",
        ),
    ] = None
    offset: Annotated[int | None, typer.Option("--offset", min=0, help="Start at this offset.")] = (
        None
    )
    partition: PartitionOption = None
    follow: Annotated[
        bool, typer.Option("--follow", "-f", help="Keep printing new records until Ctrl-C.")
    ] = False
    limit: Annotated[
        int | None,
        typer.Option(
            "--limit",
            min=1,
            help=f"Stop after this many records. Default: {RECORDS_SHOWN}, or no limit with "
            "--follow.",
        ),
    ] = None

    def beginning(self) -> tuple[int, int | None]:
        """Return offset and time, as `operate.records.topic_io.positions` takes them."""
        from onceflow.kafka.changelog_reader import LOG_END, LOG_START

        if self.offset is not None:
            if self.start is not None:
                raise ConfigError("--from cannot be combined with --offset. Use one of them.")
            return self.offset, None
        start = self.start or ("latest" if self.follow else "earliest")
        known = {"earliest": LOG_START, "latest": LOG_END}
        return (known[start], None) if start in known else (LOG_START, read_moment_ms(start))


@app.command()
@with_options(Part)
def read(part: Part, names: Names, output: OutputOption = "table") -> None:
    """Print the committed records of a topic: partition:offset, timestamp, key and value.

    Example: onceflow topic read shop:app totals

    Example: onceflow topic read totals --broker localhost:9092 --follow -o json
    """
    from onceflow.cli.record_output import print_run
    from onceflow.operate.records import topic_io
    from onceflow.operate.schema_decoding import schemas_of

    target, name = _target(part, names)
    start = asyncio.run(topic_io.positions(target, name, part.partition, *part.beginning()))
    limit = part.limit if part.limit or part.follow else RECORDS_SHOWN
    left = sys.maxsize if limit is None else limit
    with schemas_of(target, name) as schemas:
        for runs in topic_io.read(target, start, is_followed=part.follow):
            for run in runs:
                shown = list(islice(range(len(run)), left))
                print_run(run, shown, output, schemas)
                left -= len(shown)
                if len(shown) < len(run) and part.limit is None:
                    say(f"there are more records; use --limit to show more than {limit}")
            if not left:
                break


@app.command()
@with_options(TargetOptions)
def send(
    options: TargetOptions,
    names: Names,
    *,
    file: Annotated[
        str | None,
        typer.Option(
            "--file", "-f", help="The file to read the records from. Default: standard input."
        ),
    ] = None,
    key: KeyField = None,
    time: TimeField = None,
    key_separator: KeySeparator = None,
    null: NullText = None,
    has_headers: HasHeaders = None,
) -> None:
    """Send records to a topic, one per line. Each line is a value, for example a JSON object.

    If you specify an application, the command creates the topic if the
    application declares it and it is missing. It also uses the application's
    serializers for keys, and for values that have a schema. A line printed by
    'topic read -o json' or 'kcat -J' is sent as a whole record, with its key,
    timestamp and headers.

    Example: onceflow topic send shop:app orders --key customer --file orders.jsonl
    """
    target, name = _target(options, names)
    form = form_of(key, time, key_separator)._replace(null=null, has_headers=has_headers)
    asyncio.run(_send(target, name, file, form))


async def _send(target: Target, name: str, file: str | None, form: LineForm) -> None:
    from onceflow.operate.records import topic_io

    counts = [0]
    try:
        async with lines_in(file, name) as arrivals:
            await topic_io.send(target, name, arrivals, form, counts.append, say)
    finally:
        say(f"records sent to {name}: {counts[-1]}")


def _target(options: TargetOptions, names: list[str]) -> tuple[Target, str]:
    *apps, name = names
    if len(apps) > 1 or ":" in name:
        raise ConfigError(
            f"Expected [MODULE:APP] TOPIC, such as shop:app orders; got {' '.join(names)}."
        )
    return options.answering(apps[0] if apps else None), name
