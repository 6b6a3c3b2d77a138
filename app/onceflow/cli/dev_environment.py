"""``onceflow dev``: starts a local Kafka and workers of an application with one command."""

from __future__ import annotations

import os
from typing import Annotated

import typer

from onceflow.cli.console_output import print_message
from onceflow.cli.target_app_options import AppPath, load_effective_settings
from onceflow.cli.worker import LogLevelOption, Processes

app = typer.Typer()

PORT = 9092
"""Default port of the local Kafka broker."""


@app.command()
def dev(
    app_path: AppPath,
    *,
    processes: Processes = None,
    port: Annotated[
        int,
        typer.Option(ge=1, le=65_535, description="Port of the local Kafka broker."),
    ] = PORT,
    log_level: LogLevelOption = "info",
) -> None:
    """Start a local Kafka broker and run workers against it. Ctrl-C stops both.

    The workers use the local broker regardless of the application's broker
    URL. The broker keeps its data between runs. If ONCEFLOW_BROKER is set, the
    workers use that address instead, and no broker is started.

    Example: onceflow dev shop:app
    """
    from onceflow.localkafka.cluster import LocalKafka, resolve_cluster_directory
    from onceflow.supervisor.worker_supervisor import WorkerPoolConfig, supervise_with_coordinator

    settings = load_effective_settings(processes=processes)
    with LocalKafka(
        resolve_cluster_directory(None, port), port=port, progress=_print_progress
    ) as kafka:
        _print_progress(f"Kafka is running at {kafka.bootstrap}")
        # Kafka stops last, because the workers need it while they drain.
        pool_config = WorkerPoolConfig(
            app_path, log_level, settings, os.environ, broker=kafka.bootstrap
        )
        code = supervise_with_coordinator(pool_config)
    raise typer.Exit(code)


def _print_progress(step: str) -> None:
    print_message(f"onceflow dev: {step}")
