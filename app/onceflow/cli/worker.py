"""``onceflow worker``: runs one worker in this process, or supervises several child processes."""

from __future__ import annotations

import os
import re
from typing import Annotated, Literal

import typer

from onceflow.cli.target import AppPath, effective_settings
from onceflow.elsewhere import INTO
from onceflow.errors import ConfigError
from onceflow.limits import WORKER_PROCESSES_MAX

app = typer.Typer()

Processes = Annotated[
    int | None,
    typer.Option(
        "--processes",
        "-p",
        min=1,
        max=WORKER_PROCESSES_MAX,
        help="Number of worker processes, each with its own data directory and ports. Default: "
        "the 'processes' setting (1 if unset).",
    ),
]


LogLevelOption = Annotated[
    Literal["debug", "info", "warning", "error"],
    typer.Option("--log-level", "-l", help="Log messages of this severity and above."),
]


@app.command()
def worker(
    app_path: AppPath,
    *,
    processes: Processes = None,
    until_end: Annotated[
        bool,
        typer.Option(
            "--until-end",
            help="Bounded run (backfill): process the input up to its current end, including the "
            "records that this produces, close all windows that have a grace period, commit and "
            "exit. The exit code is 0 only if all of that succeeded.",
        ),
    ] = False,
    after: Annotated[
        str | None,
        typer.Option(
            "--after",
            metavar="ID",
            help="Blue/green upgrade: run in shadow mode as the next version of the application "
            "with this id. Use 'onceflow succession' to cut over.",
        ),
    ] = None,
    renamed: Annotated[
        list[str] | None,
        typer.Option(
            "--renamed",
            metavar="NEW=OLD",
            help="With --after: a table or agent that has a different name in the old version. "
            "Repeat the option for each one.",
        ),
    ] = None,
    with_calls: Annotated[
        bool,
        typer.Option(
            "--with-calls",
            help="With --after or --into: allow agents to call external services. The calls are "
            "repeated for every record that is reprocessed.",
        ),
    ] = False,
    into: Annotated[
        str | None,
        typer.Option(
            "--into",
            metavar="SUFFIX",
            help="Reprocess all input from the beginning into separate outputs. This suffix, such "
            "as _v2, is appended to the application id, the output topics, and the tables and "
            "directories of sinks.",
        ),
    ] = None,
    log_level: LogLevelOption = "info",
) -> None:
    """Run workers of an application until SIGTERM or Ctrl-C.

    On SIGTERM or Ctrl-C, workers shut down gracefully: they finish the records
    in flight, commit and exit.

    With more than one process, a supervisor restarts crashed workers with
    exponential backoff. If a worker exits with code 2 or 4, the supervisor
    stops all workers. See app/docs/running.md.

    Example: onceflow worker shop:app --processes 4
    """
    if after is not None:
        # The application's module reads its settings itself.
        os.environ["ONCEFLOW_AFTER"] = after
        if renamed:
            os.environ["ONCEFLOW_RENAMED"] = ",".join(renamed)
    if into is not None:
        if after is not None:
            raise ConfigError(
                "--into cannot be combined with --after, which writes to the same outputs as the "
                "old version. No workers were started. Remove one of the two options."
            )
        if not re.fullmatch(r"[A-Za-z0-9._-]{1,50}", into):
            raise ConfigError(
                "--into needs a suffix of 1 to 50 letters, digits, '.', '_' or '-', such as _v2; "
                f"got {into!r}. No workers were started."
            )
        os.environ[INTO] = into
    if after is not None or into is not None:
        os.environ["ONCEFLOW_SILENT_CALLS"] = "allow" if with_calls else "refuse"
    settings = effective_settings(processes=processes)
    if settings.processes == 1:
        from onceflow.decisions.ending import RunUntil
        from onceflow.supervisor.hosting import run_alone

        until = RunUntil.CLOSED if until_end else RunUntil.STOPPED
        raise typer.Exit(run_alone(app_path, log_level, until))

    from onceflow.supervisor.fleet import Fleet, supervise_hosted

    fleet = Fleet(app_path, log_level, settings, os.environ, is_bounded=until_end)
    raise typer.Exit(supervise_hosted(fleet))
