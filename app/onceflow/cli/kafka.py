"""``onceflow kafka``: starts, stops and inspects a local Kafka."""

from __future__ import annotations

import os
import signal
import threading
from dataclasses import asdict
from pathlib import Path
from typing import Annotated

import typer

from onceflow.cli.option_groups import OutputOption
from onceflow.cli.printing import print_result, print_table, print_text, say
from onceflow.errors import Unreachable
from onceflow.localkafka import cluster
from onceflow.localkafka.cluster import ClusterStatus, LocalKafka, directory_for

EXIT_NOT_RUNNING = 3
"""Exit code of ``status`` if Kafka does not answer: that of any server that is not reachable."""

_LOOK_S = 0.5
"""How often a command in the foreground checks its brokers and its parent process."""

app = typer.Typer(
    help="Manage a local Apache Kafka cluster for development and tests.",
    no_args_is_help=True,
    epilog="Exit codes: 0 success; 1 failure; 2 usage or configuration error; 3 Kafka is "
    "unreachable.",
)


_StartedPort = Annotated[
    int,
    typer.Option(
        "--port",
        help="The port that was passed to 'kafka start'. 0 selects the cluster that was started "
        "without --port, or else the only running cluster.",
        min=0,
        max=65_535,
    ),
]
_Directory = Annotated[
    Path | None,
    typer.Option(
        "--dir", help="Directory for data and logs. Default: a directory in the onceflow cache."
    ),
]


@app.command()
def start(
    *,
    port: Annotated[
        int, typer.Option(help="Port of the first broker. 0 picks a free port.", min=0, max=65_535)
    ] = 0,
    directory: _Directory = None,
    brokers: Annotated[int, typer.Option(help="Number of brokers: 1 or 3.")] = 1,
    heap_mb: Annotated[int, typer.Option(help="Java heap of each broker, in MB.", min=128)] = 512,
    foreground: Annotated[
        bool, typer.Option("--foreground", help="Run until Ctrl-C, then stop the brokers.")
    ] = False,
    output: OutputOption = "table",
) -> None:
    """Start Kafka in the background, and wait until it is ready.

    If Kafka is already running, the command succeeds and changes nothing.

    Example: onceflow kafka start --port 9092
    """
    if foreground:
        _run_in_foreground(directory_for(directory, port), port, brokers, heap_mb)
        return
    started = cluster.start_detached(
        directory, brokers=brokers, port=port, heap_mb=heap_mb, progress=_tell
    )
    print_result(started, output, _show)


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
    found = cluster.status(directory, port=port)
    print_result(found, output, _show)
    if not found.running:
        raise typer.Exit(EXIT_NOT_RUNNING)


def _run_in_foreground(place: Path, port: int, brokers: int, heap_mb: int) -> None:
    kafka = LocalKafka(
        place,
        brokers=brokers,
        port=port or cluster.preferred_port(place, brokers),
        heap_mb=heap_mb,
        progress=_tell,
    )
    ended = threading.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda _number, _frame: ended.set())
    parent = os.getppid()
    with kafka:
        if kafka.owned:
            cluster.remember_ports(place)
        print_text(f"Kafka is running at {kafka.bootstrap}. Press Ctrl-C to stop it.")
        while not ended.wait(_LOOK_S):
            # If the parent process was killed, another one becomes the parent. Nobody waits then.
            if os.getppid() != parent:
                return
            dead = [each for each in kafka.brokers if kafka.pid(each) is None]
            if dead:
                raise Unreachable(
                    f"Broker {dead[0]} exited unexpectedly. See its log: {kafka.log_path(dead[0])}"
                )
        _tell("stopping Apache Kafka")


def _show(found: ClusterStatus) -> None:
    if not found.bootstrap:
        print_text(f"no local Kafka has been started in {found.directory}")
        return
    print_text(f"{'running' if found.running else 'not running'}: {found.bootstrap}")
    if found.directory is not None:
        print_text(f"directory: {found.directory}")
    print_table(map(asdict, found.brokers), title="brokers")


def _tell(step: str) -> None:
    say(f"{step} ...")
