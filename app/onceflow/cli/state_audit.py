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

from onceflow.cli.console_output import format_utc_time, print_message, print_result, print_text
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
    from onceflow.operate.replay.state_history import StateHistory

app = typer.Typer()

_DEFAULT_PERIOD_MS = 600_000
_PRINTED_DIFFERENCES_MAX = 50
"""The maximum number of differences that ``onceflow audit`` prints as text.

Each difference is one table entry. The limit does not apply to JSON output.
"""

_NOTHING_AUDITED = (
    "Nothing was verified: all input of the period was committed after the last checkpoint. A "
    "worker that processes input writes a checkpoint about every 30 s, and when it stops. Repeat "
    "the audit after the next one. See 'onceflow docs replay'."
)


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
    keep running. Exit code 1 means that entries differ, and 2 that none of the
    period's input could be audited. See 'onceflow docs replay'.

    Example: onceflow audit shop:app --last 1h --metrics /var/lib/node_exporter/shop.prom
    """
    from onceflow.observe.logs import configure_logging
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
    wanted_ms = now_ms() - (last_ms or _DEFAULT_PERIOD_MS)
    from_ms = again[1] if again else _find_start_ms(history, wanted_ms, until_ms)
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
    is_void = again is None and result.misses_all_input_since(wanted_ms)
    if metrics is not None and not is_void:
        _write_metrics(metrics, result, application.conf.id)
    print_result(build_audit_document(result), output, lambda _: _print_audit_result(result))
    if is_void:
        print_message(_NOTHING_AUDITED)
    raise typer.Exit(2 if is_void else int(bool(result.differences)))


def _find_start_ms(history: StateHistory, wanted_ms: int, until_ms: int) -> int:
    return min(until_ms, clamp_start_to_state_history(history, min(until_ms, wanted_ms), now_ms()))


def _write_metrics(path: Path, result: AuditResult, app_id: str) -> None:
    from onceflow.observe.metric_definitions import AUDIT_DIFFERENCES, AUDIT_TIMESTAMP
    from onceflow.observe.textfile_exporter import write_textfile

    values = {AUDIT_DIFFERENCES: len(result.differences), AUDIT_TIMESTAMP: now_ms() / 1000}
    write_textfile(path, values, app_id)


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
    if result.rows or result.differences:
        print_text(f"entries that differ: {len(result.differences):,}")
    else:
        print_text("nothing was compared, because no entry changed between these times")
    if result.last_unaudited_ms is not None:
        print_text(
            f"commits not audited, because no checkpoint follows them yet: "
            f"{result.unaudited_commits:,}, up to {format_utc_time(result.last_unaudited_ms)}"
        )
    if result.unsteady:
        print_text(
            f"not compared, because they are not deterministic: {', '.join(result.unsteady)}"
        )
