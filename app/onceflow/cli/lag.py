"""``onceflow lag``: shows how far an application is behind, and for how long."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Annotated

import typer

from onceflow.cli.option_groups import PARTITIONS_SHOWN, EachOption, OutputOption, with_options
from onceflow.cli.printing import print_result, print_table, print_text, say
from onceflow.cli.target import MaybeAppPath, TargetOptions
from onceflow.errors import ConfigError
from onceflow.ids import LEADER_SUFFIX
from onceflow.safe_text import duration, moment

if TYPE_CHECKING:
    from onceflow.operate.lag import LagReport, LastCommit, PartitionLag

app = typer.Typer()


@app.command(
    epilog="Exit codes: 0 ok, 1 failure, 2 usage or configuration error, 3 Kafka is not reachable, "
    "4 data at risk: workers cannot resume from a committed offset (the message gives the reason)."
)
@with_options(TargetOptions)
def lag(
    options: TargetOptions,
    app_path: MaybeAppPath = None,
    *,
    group: Annotated[
        str | None,
        typer.Option(
            "--app",
            "-A",
            metavar="ID",
            help="The application id, instead of MODULE:APP. No code is imported.",
        ),
    ] = None,
    watch_s: Annotated[
        float | None,
        typer.Option("--watch", min=0.5, help="Repeat every N seconds, until Ctrl-C."),
    ] = None,
    is_each: EachOption = False,
    output: OutputOption = "table",
) -> None:
    """Show consumer lag, in offsets and as the age of the next record.

    Lag is the last stable offset minus the committed offset. "pending" means
    that one of the application's transactions is still open and may commit
    newer offsets. See app/docs/commands.md.

    Example: onceflow lag shop:app

    Example: onceflow lag --app shop --broker localhost:9092 -o json
    """
    from onceflow.operate.lag import read_lag, refuse

    if (app_path is None) == (group is None):
        raise ConfigError(
            "Specify the application either as MODULE:APP or by its id with --app, but not both."
        )
    target = options.answering(app_path)
    while True:
        report = asyncio.run(read_lag(target, group, options.timeout_s))
        print_result(report, output, partial(print_report, is_each=is_each))
        if watch_s is None:
            break
        time.sleep(watch_s)
    refuse(report)


_AHEAD_MS = 60_000
"""How far the newest partition has to be ahead for the slowest one to be named."""

_REMARKS = {"out_of_log": " (out of log)", "not_ours": " (not ours)", "unknown": " (at most)"}


def print_report(report: LagReport, *, is_each: bool = False) -> None:
    """Print how far an application is behind, the state of its consumer group, and a table."""
    shown = [each for each in report.partitions if not each.topic.endswith(LEADER_SUFFIX)]
    is_each = is_each or len(shown) <= PARTITIONS_SHOWN
    age = (
        ""
        if report.age_s is None
        else f", the next record has been waiting for {duration(report.age_s)}"
    )
    print_text(f"{report.app}: lag {report.lag}{age}, group {report.group_state.replace('_', ' ')}")
    if report.is_pending:
        print_text("pending: a transaction is still open and may commit newer offsets")
    if slowest := _slowest(report):
        print_text(slowest)
    print_table(_by_partition(shown) if is_each else _by_topic(shown))
    if not is_each:
        say("--all shows each partition")


def _by_topic(partitions: Sequence[PartitionLag]) -> list[dict[str, object]]:
    """Return a line per topic: sums, the longest wait, and the smallest event time."""
    topics: dict[str, list[PartitionLag]] = {}
    for row in partitions:
        topics.setdefault(row.topic, []).append(row)
    return [_summed(topic, rows) for topic, rows in topics.items()]


def _summed(topic: str, rows: Sequence[PartitionLag]) -> dict[str, object]:
    ages_s = [row.age_s for row in rows if row.age_s is not None]
    clocks = [clock for clock in [_shown_clock(row.last_commit) for row in rows] if clock]
    remarks = {_REMARKS[row.state] for row in rows if row.state in _REMARKS}
    return {
        "topic": topic,
        "partitions": len(rows),
        "lag": f"{sum([row.lag for row in rows])}{''.join(sorted(remarks))}",
        "age": duration(max(ages_s)) if ages_s else None,
        "without owner": sum(row.owner is None for row in rows) or None,
        "event time (UTC)": min(clocks, default=None),
    }


def _by_partition(partitions: Sequence[PartitionLag]) -> list[dict[str, object]]:
    return [
        {
            "topic": row.topic,
            "partition": row.partition,
            "committed": row.committed,
            "stable end": row.last_stable_offset,
            "end": row.high_watermark,
            "lag": f"{row.lag}{_REMARKS.get(row.state, '')}",
            "age": None if row.age_s is None else duration(row.age_s),
            "owner": _shown_owner(row),
            "event time (UTC)": _shown_clock(row.last_commit),
        }
        for row in partitions
    ]


def _slowest(report: LagReport) -> str:
    """Return which partition event time waits for, if others are well ahead of it."""
    clocks_ms = {
        f"{row.topic}[{row.partition}]": row.last_commit.clock_ms
        for row in report.partitions
        if row.last_commit is not None and row.last_commit.clock_ms is not None
    }
    slowest = min(clocks_ms, key=clocks_ms.__getitem__, default="")
    if not slowest or max(clocks_ms.values()) - clocks_ms[slowest] < _AHEAD_MS:
        return ""
    return (
        f"the watermark is furthest behind in {slowest}: windows that depend on this partition "
        "wait for it"
    )


def _shown_clock(last: LastCommit | None) -> str:
    """Return how far event time was at the last commit, nothing if that is not known."""
    return "" if last is None or last.clock_ms is None else moment(last.clock_ms / 1000)


def _shown_owner(row: PartitionLag) -> str:
    """Return the owner of a partition. If it has none, return its last owner."""
    last = row.last_commit
    if row.owner is not None:
        # Workers without a name share a client id, so show the incarnation, as pages and logs do.
        unnamed = last.incarnation if last and last.is_held else row.owner.client_id
        return f"{row.owner.worker_id or unnamed} {row.owner.host}"
    if last is None:
        return "none"
    how = "not released by" if last.is_held else "released by"
    return f"none, {how} {last.incarnation}"
