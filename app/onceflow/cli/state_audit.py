"""``onceflow audit``: recomputes recent state from the input and compares it with stored state."""

from __future__ import annotations

import asyncio
import json
import os
import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from onceflow.cli.console_output import format_utc_time, print_result, print_text
from onceflow.cli.replay import (
    CallsOption,
    clamp_start_to_state_history,
    replay_with_progress,
    run_cli_in_subprocess,
)
from onceflow.cli.shared_options import OutputOption, duration_option, now_ms
from onceflow.cli.target_app_options import (
    AppPath,
    BrokerOption,
    adopt_stored_facts,
    load_connected_app,
)

if TYPE_CHECKING:
    from onceflow.operate.replay.audit import AuditResult

app = typer.Typer()

_DEFAULT_PERIOD_MS = 600_000
_PRINTED_DIFFERENCES_MAX = 50
"""The maximum number of differences that ``onceflow audit`` prints as text.

Each difference is one table entry. The limit does not apply to JSON output.
"""


@app.command()
def audit(
    app_path: AppPath,
    *,
    last_ms: Annotated[
        int | None,
        duration_option("--last", "Length of the most recent period to audit (10m by default)"),
    ] = None,
    with_calls: CallsOption = False,
    metrics: Annotated[
        Path | None,
        typer.Option(
            "--metrics",
            metavar="FILE",
            description="Write the result to this file, for the textfile collector of the "
            "Prometheus node exporter.",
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
    keep running. Exit code 1 means that entries differ.
    See 'onceflow docs replay'.

    Example: onceflow audit shop:app --last 1h --metrics /var/lib/node_exporter/shop.prom
    """
    from onceflow.observe.logs import configure_logging
    from onceflow.observe.metric_definitions import AUDIT_DIFFERENCES, AUDIT_TIMESTAMP
    from onceflow.observe.textfile_exporter import write_textfile
    from onceflow.operate.replay.audit import build_audit_document
    from onceflow.operate.replay.audit import run_state_audit as audited
    from onceflow.operate.replay.runner import ReplayRequest
    from onceflow.operate.replay.state_history import read_state_history

    os.nice(10)
    application = load_connected_app(app_path, broker)
    configure_logging(level="CRITICAL", stream=sys.stderr)
    history = read_state_history(application, None if again is None else again[0])
    adopt_stored_facts(application)
    until_ms = max(note.at_ms for note in history.notes)
    from_ms = min(until_ms, now_ms() - (last_ms or _DEFAULT_PERIOD_MS))
    from_ms = (
        again[1]
        if again
        else min(until_ms, clamp_start_to_state_history(history, from_ms, now_ms()))
    )
    request = ReplayRequest(
        from_ms,
        until_ms,
        is_reversed=again is not None,
        with_calls=with_calls,
        ends_at_checkpoints=True,
    )
    with tempfile.TemporaryDirectory(prefix="onceflow-audit-") as folder:
        result = asyncio.run(
            audited(application, Path(folder), history, request, replay_with_progress)
        )
    if result.differences and again is None:
        # Use the same checkpoints, even if the application has written newer ones since.
        options = ["--again", str(history.noted), str(from_ms), "-o", "json"]
        calls = ["--with-calls"] if with_calls else []
        second_output = run_cli_in_subprocess(["audit", app_path, *options, *calls])
        result = result.exclude_nondeterministic(json.loads(second_output)["differences"])
    if metrics is not None:
        values = {AUDIT_DIFFERENCES: len(result.differences), AUDIT_TIMESTAMP: now_ms() / 1000}
        write_textfile(metrics, values, application.conf.id)
    print_result(build_audit_document(result), output, lambda _: _print_audit_result(result))
    raise typer.Exit(int(bool(result.differences)))


def _print_audit_result(result: AuditResult) -> None:
    from onceflow.cli.record_formatting import format_json_value

    span = f"{format_utc_time(result.from_ms)} to {format_utc_time(result.until_ms)}"
    print_text(f"{span}: changed entries compared: {sum(result.rows.values()):,}")
    for each in result.differences[:_PRINTED_DIFFERENCES_MAX]:
        since = (
            f" in the window from {format_utc_time(each.window.start_ms)}" if each.window else ""
        )
        location = f"{each.table}[{each.partition}] {format_json_value(each.key)}{since}"
        stored, recomputed = format_json_value(each.stored), format_json_value(each.replayed)
        print_text(f"{location}: stored {stored}, recomputed {recomputed}")
    print_text(f"entries that differ: {len(result.differences):,}")
    if result.unsteady:
        print_text(
            f"not compared, because they are not deterministic: {', '.join(result.unsteady)}"
        )
