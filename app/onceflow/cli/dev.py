"""``onceflow dev``: starts a local Kafka and workers of an application with one command."""

from __future__ import annotations

import os
from typing import Annotated

import typer

from onceflow.cli.printing import say
from onceflow.cli.target import AppPath, effective_settings
from onceflow.cli.worker import LogLevelOption, Processes

app = typer.Typer()

PORT = 9092
"""Kafka's usual port."""


@app.command()
def dev(
    app_path: AppPath,
    *,
    processes: Processes = None,
    port: Annotated[
        int,
        typer.Option(min=1, max=65_535, help="Port of the local Kafka broker."),
    ] = PORT,
    log_level: LogLevelOption = "info",
) -> None:
    """Start a local Kafka broker and run workers against it. Ctrl-C stops both.

    The workers use the local broker regardless of the application's broker
    URL. The broker keeps its data between runs. If ONCEFLOW_BROKER is set, the
    workers use that address instead, and no broker is started.

    Example: onceflow dev shop:app
    """
    from onceflow.localkafka.cluster import LocalKafka, directory_for
    from onceflow.supervisor.worker_supervisor import Fleet, supervise_hosted

    settings = effective_settings(processes=processes)
    with LocalKafka(directory_for(None, port), port=port, progress=_tell) as kafka:
        _tell(f"Kafka is running at {kafka.bootstrap}")
        # Kafka outlives the workers' drain, which needs it.
        fleet = Fleet(app_path, log_level, settings, os.environ, broker=kafka.bootstrap)
        code = supervise_hosted(fleet)
    raise typer.Exit(code)


def _tell(step: str) -> None:
    say(f"onceflow dev: {step}")
