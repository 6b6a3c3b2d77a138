"""``onceflow audit``: checks tables against the records that made them."""

from __future__ import annotations

import asyncio
import json
import os
import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from onceflow.cli.option_groups import OutputOption, now_ms, span_option
from onceflow.cli.printing import print_result, print_text, shown_moment
from onceflow.cli.replay import CallsOption, replayed_again, telling, within_history
from onceflow.cli.target import AppPath, BrokerOption, operated_app

if TYPE_CHECKING:
    from onceflow.operate.replay.audit import Audit

app = typer.Typer()

_LAST_MS = 600_000
_SHOWN = 50
"""Differences that are shown to people."""


@app.command()
def audit(
    app_path: AppPath,
    *,
    last_ms: Annotated[
        int | None,
        span_option("--last", "Length of the most recent period to audit (10m by default)"),
    ] = None,
    with_calls: CallsOption = False,
    metrics: Annotated[
        Path | None,
        typer.Option(
            "--metrics",
            metavar="FILE",
            help="Write the result to this file, for the textfile collector of the Prometheus node "
            "exporter.",
        ),
    ] = None,
    again: Annotated[tuple[int, int] | None, typer.Option("--again", hidden=True)] = None,
    broker: BrokerOption = None,
    output: OutputOption = "table",
) -> None:
    """Recompute recent state from the input and report differences.

    Takes the tables as they were 10 minutes ago (or --last), reprocesses the
    input since then locally, and compares each entry that changed with the
    stored state. It needs the setting state_history. The workers
    keep running. Exit code 1 means that entries differ. See app/docs/replay.md.

    Example: onceflow audit shop:app --last 1h --metrics /var/lib/node_exporter/shop.prom
    """
    from onceflow.observe.catalogue import AUDIT_DIFFERENCES, AUDIT_TIMESTAMP
    from onceflow.observe.logs import configure
    from onceflow.observe.textfile_exporter import write_textfile
    from onceflow.operate.replay.audit import audit as audited
    from onceflow.operate.replay.audit import document_of
    from onceflow.operate.replay.runner import Wish
    from onceflow.operate.replay.state_history import read_past

    os.nice(10)
    found = operated_app(app_path, broker)
    configure(level="CRITICAL", stream=sys.stderr)
    past = read_past(found, None if again is None else again[0])
    until_ms = max(note.at_ms for note in past.notes)
    from_ms = min(until_ms, now_ms() - (last_ms or _LAST_MS))
    from_ms = again[1] if again else min(until_ms, within_history(past, from_ms, now_ms()))
    wish = Wish(from_ms, until_ms, is_reversed=again is not None, with_calls=with_calls)
    with tempfile.TemporaryDirectory(prefix="onceflow-audit-") as folder:
        result = asyncio.run(audited(found, Path(folder), past, wish, telling))
    if result.differences and again is None:
        # By the same notes, although the application goes on.
        options = ["--again", str(past.noted), str(from_ms), "-o", "json"]
        calls = ["--with-calls"] if with_calls else []
        other = replayed_again(["audit", app_path, *options, *calls])
        result = result.beside(json.loads(other)["differences"])
    if metrics is not None:
        values = {AUDIT_DIFFERENCES: len(result.differences), AUDIT_TIMESTAMP: now_ms() / 1000}
        write_textfile(metrics, values, found.conf.id)
    print_result(document_of(result), output, lambda _: _print(result))
    raise typer.Exit(int(bool(result.differences)))


def _print(result: Audit) -> None:
    from onceflow.cli.record_output import text_of

    span = f"{shown_moment(result.from_ms)} to {shown_moment(result.until_ms)}"
    print_text(f"{span}: changed entries compared: {sum(result.rows.values()):,}")
    for each in result.differences[:_SHOWN]:
        since = f" in the window from {shown_moment(each.window.start_ms)}" if each.window else ""
        place = f"{each.table}[{each.partition}] {text_of(each.key)}{since}"
        stored, made = text_of(each.stored), text_of(each.replayed)
        print_text(f"{place}: stored {stored}, recomputed {made}")
    print_text(f"entries that differ: {len(result.differences):,}")
    if result.unsteady:
        print_text(
            f"not compared, because they are not deterministic: {', '.join(result.unsteady)}"
        )
