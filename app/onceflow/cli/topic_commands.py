"""``onceflow topic``: reads records from a topic, and sends records to it."""

from __future__ import annotations

import asyncio
import sys
from collections import deque
from dataclasses import dataclass
from itertools import islice
from typing import TYPE_CHECKING, Annotated

import typer

from onceflow.cli.accept_option import accept_option
from onceflow.cli.console_output import print_message
from onceflow.cli.shared_options import (
    TIMESTAMP_FORMATS,
    OutputOption,
    PartitionOption,
    parse_time_argument,
    with_dataclass_options,
)
from onceflow.cli.target_app_options import KafkaConnectionOptions
from onceflow.cli.trial_run import LineOptions
from onceflow.decisions.harms import HarmName
from onceflow.errors import ConfigError

if TYPE_CHECKING:
    from onceflow.operate.target_app import CommandTarget

app = typer.Typer(
    description="Read committed records from a topic, or send records to it.",
    no_args_is_help=True,
    epilog="Exit codes: 0 ok, 1 failure, 2 usage or configuration error, 3 Kafka is not reachable.",
)

DEFAULT_RECORD_LIMIT = 100
"""Number of records that ``topic read`` shows without ``--limit`` or ``--follow``."""

AppAndTopicArgument = Annotated[
    list[str],
    typer.Argument(
        metavar="[MODULE:APP] TOPIC",
        description="The topic name, optionally preceded by the application whose cluster to use. "
        "Without an application, --broker or ONCEFLOW_BROKER specifies the cluster.",
        show_default=False,
    ),
]


@dataclass(frozen=True, slots=True)
class TopicReadOptions(KafkaConnectionOptions):
    """The options of ``onceflow topic read`` that select the records to read."""

    start: Annotated[
        str | None,
        typer.Option(
            "--from",
            description=f"Where to start: earliest, latest or a time: {TIMESTAMP_FORMATS}. "
            "Default: earliest, or latest with --follow.",
        ),
    ] = None
    offset: Annotated[
        int | None, typer.Option("--offset", ge=0, description="Start at this offset.")
    ] = None
    partition: PartitionOption = None
    follow: Annotated[
        bool, typer.Option("--follow", "-f", description="Keep printing new records until Ctrl-C.")
    ] = False
    limit: Annotated[
        int | None,
        typer.Option(
            "--limit",
            ge=1,
            description=f"Stop after this many records. Default: {DEFAULT_RECORD_LIMIT}, or no "
            "limit with --follow.",
        ),
    ] = None

    def resolve_start(self) -> tuple[int, int | None]:
        """Return where ``topic read`` starts, as a pair (offset, time in ms).

        If ``--from`` specifies a time, the pair is ``(LOG_START, time)``. Otherwise it is
        ``(offset, None)``, where the offset may also be ``LOG_START`` or ``LOG_END``.
        """
        from onceflow.kafka.changelog_reader import LOG_END, LOG_START

        if self.offset is not None:
            if self.start is not None:
                raise ConfigError("--from cannot be combined with --offset. Use one of them.")
            return self.offset, None
        start = self.start or ("latest" if self.follow else "earliest")
        known = {"earliest": LOG_START, "latest": LOG_END}
        return (known[start], None) if start in known else (LOG_START, parse_time_argument(start))


@app.command()
@with_dataclass_options(TopicReadOptions)
def read(
    part: TopicReadOptions, names: AppAndTopicArgument, output: OutputOption = "table"
) -> None:
    """Print the committed records of a topic: partition:offset, timestamp, key and value.

    Example: onceflow topic read shop:app totals

    Example: onceflow topic read totals --broker localhost:9092 --follow -o json
    """
    from onceflow.cli.record_formatting import print_polled_records
    from onceflow.operate.records import topic_io
    from onceflow.operate.schema_decoding import open_topic_schemas

    target, name = _resolve_cluster_and_topic(part, names)
    start = asyncio.run(
        topic_io.resolve_start_offsets(target, name, part.partition, *part.resolve_start())
    )
    limit = part.limit if part.limit or part.follow else DEFAULT_RECORD_LIMIT
    left = sys.maxsize if limit is None else limit
    with open_topic_schemas(target, name) as schemas:
        for runs in topic_io.read_committed_topic_records(target, start, is_followed=part.follow):
            for run in runs:
                indices = list(islice(range(len(run)), left))
                print_polled_records(run, indices, output, schemas)
                left -= len(indices)
                if len(indices) < len(run) and part.limit is None:
                    print_message(f"there are more records; use --limit to show more than {limit}")
            if not left:
                break


@app.command()
@with_dataclass_options(KafkaConnectionOptions)
@with_dataclass_options(LineOptions)
def send(
    lines: LineOptions,
    options: KafkaConnectionOptions,
    names: AppAndTopicArgument,
    *,
    file: Annotated[
        str | None,
        typer.Option(
            "--file",
            "-f",
            description="The file to read the records from. Default: standard input.",
        ),
    ] = None,
    accepted: Annotated[list[str] | None, accept_option(HarmName.EXPIRING_RECORDS)] = None,
) -> None:
    """Send records to a topic. The input has JSON values in any layout, or one value per line.

    The whole input is checked first, so a mistake in it sends nothing.

    A line printed by 'topic read -o json' or 'kcat -J' is sent as a whole record,
    with its key, timestamp and headers.

    If you specify an application, its serializers encode the keys, and any values
    that have a schema. A missing topic is created if the application declares it.

    Example: onceflow topic send shop:app orders --key customer --file orders.jsonl
    """
    from onceflow.operate.records.checked_input import RecordInput
    from onceflow.operate.records.topic_io import send_input_records

    target, name = _resolve_cluster_and_topic(options, names)
    given = RecordInput(file, name, lines.is_streamed, print_message)
    line_format = lines.build_format()
    counts = deque([0], maxlen=1)
    try:
        asyncio.run(send_input_records(target, given, line_format, counts.append, accepted or []))
    finally:
        print_message(f"records sent to {name}: {counts[0]}")


def _resolve_cluster_and_topic(
    options: KafkaConnectionOptions, names: list[str]
) -> tuple[CommandTarget, str]:
    *apps, name = names
    if len(apps) > 1 or ":" in name:
        raise ConfigError(
            f"Expected [MODULE:APP] TOPIC, such as shop:app orders; got {' '.join(names)}."
        )
    return options.connect_to_app_and_cluster(apps[0] if apps else None), name
