"""``onceflow lag``: shows an application's consumer lag, in offsets and in time."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Annotated

import typer

from onceflow.cli.console_output import print_message, print_result, print_table, print_text
from onceflow.cli.shared_options import (
    LISTED_PARTITIONS_MAX,
    AllPartitionsOption,
    OutputOption,
    with_dataclass_options,
)
from onceflow.cli.target_app_options import KafkaConnectionOptions, MaybeAppPath
from onceflow.errors import ConfigError
from onceflow.ids import EMPTY_TOPIC_SUFFIXES
from onceflow.text_sanitizing import format_duration, format_timestamp

if TYPE_CHECKING:
    from onceflow.operate.lag import LagReport, LastCommitInfo, PartitionLag

app = typer.Typer()


@app.command(
    epilog="Exit codes: 0 ok, 1 failure, 2 usage or configuration error, 3 Kafka is not reachable, "
    "4 data at risk: workers cannot resume from a committed offset (the message gives the reason)."
)
@with_dataclass_options(KafkaConnectionOptions)
def lag(
    options: KafkaConnectionOptions,
    app_path: MaybeAppPath = None,
    *,
    group: Annotated[
        str | None,
        typer.Option(
            "--app",
            "-A",
            metavar="ID",
            description="The application id, instead of MODULE:APP. No code is imported.",
        ),
    ] = None,
    watch_s: Annotated[
        float | None,
        typer.Option("--watch", ge=0.5, description="Repeat every N seconds, until Ctrl-C."),
    ] = None,
    requires_drained: Annotated[
        bool,
        typer.Option(
            "--require-drained",
            description="Exit with code 1 while records wait in the topics that the running "
            "version reads, or rows in its outboxes. Needs MODULE:APP.",
        ),
    ] = False,
    is_each: AllPartitionsOption = False,
    output: OutputOption = "table",
) -> None:
    """Show consumer lag, in offsets and as the age of the next record.

    Lag is the last stable offset minus the committed offset. "pending" means
    that one of the application's transactions is still open and may commit
    newer offsets. See 'onceflow docs commands'.

    Example: onceflow lag shop:app

    Example: onceflow lag --app shop --broker localhost:9092 -o json
    """
    from onceflow.operate.drain import require_drained
    from onceflow.operate.lag import check_workers_can_resume, read_lag

    if (app_path is None) == (group is None):
        raise ConfigError(
            "Specify the application either as MODULE:APP or by its id with --app, but not both."
        )
    if requires_drained and (app_path is None or watch_s is not None):
        raise ConfigError("--require-drained needs MODULE:APP, and does not work with --watch.")
    target = options.connect_to_app_and_cluster(app_path)
    while True:
        report = asyncio.run(read_lag(target, group, options.timeout_s))
        print_result(report, output, partial(print_lag_report, is_each=is_each))
        if watch_s is None:
            break
        time.sleep(watch_s)
    if requires_drained and target.runtime is not None:
        asyncio.run(require_drained(target.runtime))
    else:
        check_workers_can_resume(report)


_WATERMARK_SKEW_MS = 60_000
"""How far a partition's watermark must lag, in ms, for ``onceflow lag`` to report it as slow.

The command compares the lowest watermark of all partitions with the highest. It reports only the
partition with the lowest watermark.
"""

_LAG_SUFFIXES = {"out_of_log": " (out of log)", "not_ours": " (not ours)", "unknown": " (at most)"}


def print_lag_report(report: LagReport, *, is_each: bool = False) -> None:
    """Print the total consumer lag, the consumer group's state, and a table of the lag.

    The table has one row per partition if there are few partitions or ``is_each`` is True.
    Otherwise it has one row per topic.
    """
    visible = [each for each in report.partitions if not each.topic.endswith(EMPTY_TOPIC_SUFFIXES)]
    is_each = is_each or len(visible) <= LISTED_PARTITIONS_MAX
    age = (
        ""
        if report.age_s is None
        else f", the next record has been waiting for {format_duration(report.age_s)}"
    )
    print_text(f"{report.app}: lag {report.lag}{age}, group {report.group_state.replace('_', ' ')}")
    if report.is_pending:
        print_text("pending: a transaction is still open and may commit newer offsets")
    if slowest := _describe_slowest_partition(report):
        print_text(slowest)
    print_table(_build_partition_rows(visible) if is_each else _build_topic_rows(visible))
    if not is_each:
        print_message("--all shows each partition")


def _build_topic_rows(partitions: Sequence[PartitionLag]) -> list[dict[str, object]]:
    """Summarize the partitions' consumer lag in one table row per topic.

    A row shows the total lag, the longest time that a partition's next record has been waiting, and
    the lowest watermark.
    """
    topics: dict[str, list[PartitionLag]] = {}
    for row in partitions:
        topics.setdefault(row.topic, []).append(row)
    return [_summarize_topic(topic, rows) for topic, rows in topics.items()]


def _summarize_topic(topic: str, rows: Sequence[PartitionLag]) -> dict[str, object]:
    ages_s = [row.age_s for row in rows if row.age_s is not None]
    watermarks = [
        watermark for watermark in [_format_watermark(row.last_commit) for row in rows] if watermark
    ]
    remarks = {_LAG_SUFFIXES[row.state] for row in rows if row.state in _LAG_SUFFIXES}
    return {
        "topic": topic,
        "partitions": len(rows),
        "lag": f"{sum([row.lag for row in rows])}{''.join(sorted(remarks))}",
        "age": format_duration(max(ages_s)) if ages_s else None,
        "without owner": sum(row.owner is None for row in rows) or None,
        "event time (UTC)": min(watermarks, default=None),
    }


def _build_partition_rows(partitions: Sequence[PartitionLag]) -> list[dict[str, object]]:
    return [
        {
            "topic": row.topic,
            "partition": row.partition,
            "committed": row.committed,
            "stable end": row.last_stable_offset,
            "end": row.high_watermark,
            "lag": f"{row.lag}{_LAG_SUFFIXES.get(row.state, '')}",
            "age": None if row.age_s is None else format_duration(row.age_s),
            "owner": _format_owner(row),
            "event time (UTC)": _format_watermark(row.last_commit),
        }
        for row in partitions
    ]


def _describe_slowest_partition(report: LagReport) -> str:
    """Return a message that names the partition with the lowest watermark.

    Return an empty string if no partition is far behind the other partitions.
    """
    watermarks_ms = {
        f"{row.topic}[{row.partition}]": row.last_commit.clock_ms
        for row in report.partitions
        if row.last_commit is not None and row.last_commit.clock_ms is not None
    }
    slowest = min(watermarks_ms, key=watermarks_ms.__getitem__, default="")
    if not slowest or max(watermarks_ms.values()) - watermarks_ms[slowest] < _WATERMARK_SKEW_MS:
        return ""
    return (
        f"the watermark is furthest behind in {slowest}: windows that depend on this partition "
        "wait for it"
    )


def _format_watermark(last: LastCommitInfo | None) -> str:
    """Format a partition's watermark as a UTC time. The watermark comes from its last commit.

    Return an empty string if the watermark is unknown.
    """
    return "" if last is None or last.clock_ms is None else format_timestamp(last.clock_ms / 1000)


def _format_owner(row: PartitionLag) -> str:
    """Return text that names the worker to which a partition is assigned.

    If the partition is unassigned, the text is "none", followed by the previous owner if that is
    known.
    """
    last = row.last_commit
    if row.owner is not None:
        # Workers without a worker id share a client id, so show the incarnation, as the logs do.
        unnamed = last.incarnation if last and last.is_held else row.owner.client_id
        return f"{row.owner.worker_id or unnamed} {row.owner.host}"
    if last is None:
        return "none"
    how = "not released by" if last.is_held else "released by"
    return f"none, {how} {last.incarnation}"
