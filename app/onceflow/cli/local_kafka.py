"""``onceflow kafka``: starts, stops and inspects a local Kafka."""

from __future__ import annotations

import os
import signal
import threading
from dataclasses import asdict
from pathlib import Path
from typing import Annotated

import typer

from onceflow.cli.console_output import print_message, print_result, print_table, print_text
from onceflow.cli.shared_options import OutputOption
from onceflow.errors import Unreachable
from onceflow.localkafka import cluster
from onceflow.localkafka.cluster import ClusterStatus, LocalKafka, resolve_cluster_directory

EXIT_NOT_RUNNING = 3
"""The exit code of ``onceflow kafka status`` if Kafka is not running.

The value is 3, the same code that other commands use for an unreachable server.
"""

_CHECK_INTERVAL_S = 0.5
"""The seconds between two liveness checks of ``onceflow kafka start --foreground``.

The command checks that its brokers and its parent process are still running.
"""

app = typer.Typer(
    description="Manage a local Apache Kafka cluster for development and tests.",
    no_args_is_help=True,
    epilog="Exit codes: 0 success; 1 failure; 2 usage or configuration error; 3 Kafka is "
    "unreachable.",
)


_StartedPort = Annotated[
    int,
    typer.Option(
        "--port",
        description="The port that was passed to 'kafka start'. 0 selects the cluster that was "
        "started without --port, or else the only running cluster.",
        ge=0,
        le=65_535,
    ),
]
_Directory = Annotated[
    Path | None,
    typer.Option(
        "--dir",
        description="Directory for data and logs. Default: a directory in the onceflow cache.",
    ),
]


@app.command()
def start(
    *,
    port: Annotated[
        int,
        typer.Option(description="Port of the first broker. 0 picks a free port.", ge=0, le=65_535),
    ] = 0,
    directory: _Directory = None,
    brokers: Annotated[int, typer.Option(description="Number of brokers: 1 or 3.")] = 1,
    heap_mb: Annotated[
        int, typer.Option(description="Java heap of each broker, in MB.", ge=128)
    ] = 512,
    foreground: Annotated[
        bool, typer.Option("--foreground", description="Run until Ctrl-C, then stop the brokers.")
    ] = False,
    output: OutputOption = "table",
) -> None:
    """Start Kafka in the background, and wait until it is ready.

    If Kafka is already running, the command succeeds and changes nothing.

    Example: onceflow kafka start --port 9092
    """
    if foreground:
        _run_kafka_in_foreground(resolve_cluster_directory(directory, port), port, brokers, heap_mb)
        return
    started = cluster.start_detached(
        directory, brokers=brokers, port=port, heap_mb=heap_mb, progress=_print_progress
    )
    print_result(started, output, _print_cluster_status)


@app.command()
def stop(
    *, port: _StartedPort = 0, directory: _Directory = None, output: OutputOption = "table"
) -> None:
    """Stop Kafka and keep its data. If it is not running, the command succeeds.

    Example: onceflow kafka stop
    """
    stopped = cluster.stop_detached(directory, port=port)
    print_result({"stopped": stopped}, output, "stopped" if stopped else "was not running")


@app.command()
def status(
    *, port: _StartedPort = 0, directory: _Directory = None, output: OutputOption = "table"
) -> None:
    """Show whether Kafka is running. The exit code is 0 if it is, and 3 if not.

    Example: onceflow kafka status -o json
    """
    cluster_status = cluster.status(directory, port=port)
    print_result(cluster_status, output, _print_cluster_status)
    if not cluster_status.running:
        raise typer.Exit(EXIT_NOT_RUNNING)


def _run_kafka_in_foreground(cluster_dir: Path, port: int, brokers: int, heap_mb: int) -> None:
    kafka = LocalKafka(
        cluster_dir,
        brokers=brokers,
        port=port or cluster.choose_default_port(cluster_dir, brokers),
        heap_mb=heap_mb,
        progress=_print_progress,
    )
    stop_requested = threading.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda _number, _frame: stop_requested.set())
    parent = os.getppid()
    with kafka:
        if kafka.owned:
            cluster.record_cluster_ports(cluster_dir)
        print_text(f"Kafka is running at {kafka.bootstrap}. Press Ctrl-C to stop it.")
        while not stop_requested.wait(_CHECK_INTERVAL_S):
            # A new parent pid means that the parent was killed, so the brokers are not needed.
            if os.getppid() != parent:
                return
            dead = [each for each in kafka.brokers if kafka.pid(each) is None]
            if dead:
                raise Unreachable(
                    f"Broker {dead[0]} exited unexpectedly. See its log: {kafka.log_path(dead[0])}"
                )
        _print_progress("stopping Apache Kafka")


def _print_cluster_status(cluster_status: ClusterStatus) -> None:
    if not cluster_status.bootstrap:
        print_text(f"no local Kafka has been started in {cluster_status.directory}")
        return
    print_text(
        f"{'running' if cluster_status.running else 'not running'}: {cluster_status.bootstrap}"
    )
    if cluster_status.directory is not None:
        print_text(f"directory: {cluster_status.directory}")
    print_table(map(asdict, cluster_status.brokers), title="brokers")


def _print_progress(step: str) -> None:
    print_message(f"{step} ...")
