"""``onceflow worker``: runs one worker in this process, or supervises several child processes."""

from __future__ import annotations

import os
import re
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Annotated, Literal

import typer

from onceflow.cli.shared_options import with_dataclass_options
from onceflow.cli.target_app_options import AppPath, load_effective_settings
from onceflow.errors import ConfigError
from onceflow.limits import WORKER_PROCESSES_MAX
from onceflow.output_name_suffix import SUFFIX_VARIABLE

app = typer.Typer()

Processes = Annotated[
    int | None,
    typer.Option(
        "--processes",
        "-p",
        ge=1,
        le=WORKER_PROCESSES_MAX,
        description="Number of worker processes, each with its own data directory and ports. "
        "Default: the 'processes' setting (1 if unset).",
    ),
]


LogLevelOption = Annotated[
    Literal["debug", "info", "warning", "error"],
    typer.Option("--log-level", "-l", description="Log messages of this severity and above."),
]


@dataclass(frozen=True, slots=True)
class BlueGreenWorkerOptions:
    """The options of ``onceflow worker`` for running a new version alongside the old version."""

    upgrade_from: Annotated[
        str | None,
        typer.Option(
            "--upgrade-from",
            metavar="ID",
            description="Blue/green upgrade: start as the new version of the application with "
            "this id, and carry its tables over. Use 'onceflow upgrade' to cut over.",
        ),
    ] = None
    rebuild: Annotated[
        list[str] | None,
        typer.Option(
            "--rebuild",
            metavar="NAME",
            description="With --upgrade-from: a table or join to compute from the input instead of "
            "carrying it. Repeat the option for each one.",
        ),
    ] = None
    after: Annotated[
        str | None,
        typer.Option(
            "--after",
            metavar="ID",
            description="Like --upgrade-from, but all agents run in shadow mode, and every table "
            "is computed from the input.",
        ),
    ] = None
    renamed: Annotated[
        list[str] | None,
        typer.Option(
            "--renamed",
            metavar="NEW=OLD",
            description="In a blue/green upgrade: a table or agent that has a different name in "
            "the old version. Repeat the option for each one.",
        ),
    ] = None
    with_calls: Annotated[
        bool,
        typer.Option(
            "--with-calls",
            description="In shadow mode or with --into: let agents call external services, again "
            "for every record that is reprocessed. Without it, such a call stops the worker with "
            "exit code 2.",
        ),
    ] = False
    into: Annotated[
        str | None,
        typer.Option(
            "--into",
            metavar="SUFFIX",
            description="Reprocess all input from the beginning into separate outputs. This "
            "suffix, such as _v2, is appended to the application id, the output topics, and the "
            "tables and directories of sinks.",
        ),
    ] = None

    def to_environment(self) -> dict[str, str]:
        """Validate these options, and return them as environment variables.

        Options that are not set are left out.
        """
        into = self.into
        modes = {"--into": into, "--upgrade-from": self.upgrade_from, "--after": self.after}
        selected_modes = [name for name, value in modes.items() if value is not None]
        if len(selected_modes) > 1:
            raise ConfigError(
                f"{selected_modes[0]} cannot be combined with {selected_modes[1]}, which is "
                "another way to run next to the old version. No workers were started. Remove one "
                "of the two options."
            )
        if into is not None and not re.fullmatch(r"[A-Za-z0-9._-]{1,50}", into):
            raise ConfigError(
                "--into needs a suffix of 1 to 50 letters, digits, '.', '_' or '-', such as _v2; "
                f"got {into!r}. No workers were started."
            )
        values = {
            "ONCEFLOW_UPGRADE_FROM": self.upgrade_from,
            "ONCEFLOW_REBUILD": ",".join(self.rebuild) if self.rebuild else None,
            "ONCEFLOW_AFTER": self.after,
            "ONCEFLOW_RENAMED": ",".join(self.renamed) if self.renamed else None,
            "ONCEFLOW_SHADOW_CALLS": "allow" if self.with_calls else None,
            SUFFIX_VARIABLE: into,
        }
        return {name: value for name, value in values.items() if value is not None}


@app.command()
@with_dataclass_options(BlueGreenWorkerOptions)
def worker(
    beside: BlueGreenWorkerOptions,
    app_path: AppPath,
    *,
    processes: Processes = None,
    until_end: Annotated[
        bool,
        typer.Option(
            "--until-end",
            description="Bounded run (backfill): process the input up to its current end, "
            "including the records that this produces, close the windows that are due by the "
            "wall clock, commit and exit. The exit code is 1 if any of that failed, or if records "
            "were dead-lettered without on_error='dead_letter'.",
        ),
    ] = False,
    close_all: Annotated[
        bool,
        typer.Option(
            "--close-all",
            description="With --until-end: also close the windows that are not due yet. Records "
            "that arrive for them afterwards are late.",
        ),
    ] = False,
    log_level: LogLevelOption = "info",
    metrics: Annotated[
        Path | None,
        typer.Option(
            "--metrics",
            metavar="FILE",
            description="Keep the exit code in this file, such as shop-1.prom, for the textfile "
            "collector of the Prometheus node exporter.",
        ),
    ] = None,
) -> None:
    """Run workers of an application until SIGTERM or Ctrl-C.

    On SIGTERM or Ctrl-C, workers shut down gracefully: they finish the records
    in flight, commit and exit.

    With more than one process, a supervisor restarts crashed workers with
    exponential backoff. If a worker exits with code 2 or 4, the supervisor
    stops all workers. See 'onceflow docs running'.

    Example: onceflow worker shop:app --processes 4
    """
    if close_all and not until_end:
        raise typer.BadParameter("--close-all applies only to a bounded run. Add --until-end.")
    run = partial(
        _run_workers,
        beside,
        app_path,
        processes,
        log_level,
        until_end=until_end,
        close_all=close_all,
    )
    if metrics is None:
        raise typer.Exit(run())

    from onceflow.observe.exit_code_file import ExitCodeFile

    raise typer.Exit(ExitCodeFile(metrics.absolute()).run(run))


def _run_workers(
    beside: BlueGreenWorkerOptions,
    app_path: str,
    processes: int | None,
    log_level: str,
    *,
    until_end: bool,
    close_all: bool,
) -> int:
    from onceflow.decisions.event_time.end_of_input import WorkerExitCondition
    from onceflow.environment import env

    closing = WorkerExitCondition.CLOSED if close_all else WorkerExitCondition.PRESENT
    until = closing if until_end else WorkerExitCondition.STOPPED
    os.environ.update(
        beside.to_environment()
    )  # The application's module reads its settings itself.
    settings = load_effective_settings(processes=processes)
    if settings.processes == 1:
        from onceflow.supervisor.shared_coordinator import run_single_worker

        env.worker_processes = 1
        return run_single_worker(app_path, log_level, until)

    from onceflow.supervisor.worker_supervisor import WorkerPoolConfig, supervise_with_coordinator

    pool_config = WorkerPoolConfig(
        app_path, log_level, settings, os.environ, until=until, started_ms=int(env.time() * 1000)
    )
    return supervise_with_coordinator(pool_config)
