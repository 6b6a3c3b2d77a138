"""``onceflow demo``: processes real data while workers are killed, and verifies the result."""

from __future__ import annotations

import asyncio
import os
from typing import Annotated, Literal

import typer

from onceflow.cli.console_output import print_message, print_text
from onceflow.errors import OnceflowError

app = typer.Typer()

Flights = Annotated[
    int | None, typer.Option(ge=1, description="Use only the first N flights. Default: all.")
]
Seed = Annotated[
    int, typer.Option(description="Seed for the random delays that put the flights out of order.")
]


Break = Literal["drop", "double", "stale", "misplace", "early", "twice", "miscopy"]
"""The names of the faults that ``onceflow demo --break`` can inject."""


@app.callback(invoke_without_command=True)
def demo(
    context: typer.Context,
    *,
    breakage: Annotated[
        Break | None,
        typer.Option(
            "--break",
            description="Inject a fault to show that verification reports FAILED: lose flights "
            "(drop), count some flights twice (double), write outdated table entries (stale), "
            "move entries to the wrong partitions (misplace), or make the new version emit output "
            "before the cutover (early), emit windows again (twice) or skip entries of a carried "
            "table (miscopy).",
        ),
    ] = None,
    flights: Flights = None,
    kills: Annotated[
        int, typer.Option(ge=0, description="Number of times to kill a worker with SIGKILL.")
    ] = 4,
    workers: Annotated[
        int, typer.Option(ge=1, le=4, description="Number of worker processes.")
    ] = 2,
    seed: Seed = 2013,
    quick: Annotated[
        bool,
        typer.Option(
            "--quick",
            description="Run a shorter demo of about a minute: January's flights only, two kills "
            "and no rescaling.",
        ),
    ] = False,
) -> None:
    """Process a year of flights exactly once while workers are killed, and verify every result.

    The last line of the output starts with VERIFIED or FAILED. The exit code
    is 0 only for VERIFIED.

    Hourly statistics are written to SQLite, or to PostgreSQL with two-phase
    commit. ONCEFLOW_DEMO_POSTGRES selects the database: "off" for SQLite,
    "local" for the PostgreSQL server on this host's default socket, or a
    connection string for another server. If the variable is not set, the demo
    tries the local server and falls back to SQLite.

    A PostgreSQL server must allow at least 8 prepared transactions, and the
    user needs permission to create a schema. The demo creates its own schema
    and drops it at the end. If the demo is killed, the schema is left behind.

    Example: onceflow demo --flights 20000
    """
    if context.invoked_subcommand is not None:
        return
    from onceflow.demo.fault_injection import InjectedFault
    from onceflow.demo.runner import DemoRunOptions, run_demo

    # The broker runs for only a minute or two, so full JIT optimization would not pay off.
    os.environ.setdefault("JAVA_TOOL_OPTIONS", "-XX:TieredStopAtLevel=1")
    plan = DemoRunOptions(
        flights=flights,
        kills=kills,
        workers=workers,
        breakage=None if breakage is None else InjectedFault(breakage),
        seed=seed,
    )
    try:
        outcome = run_demo(plan.to_quick_plan() if quick else plan)
    except OnceflowError as error:
        # The last line of output must be a verdict, even after an error.
        print_message(f"onceflow: {error}")
        print_text("FAILED the demo did not finish")
        raise typer.Exit(error.exit_code) from error
    if quick:
        print_message(
            "For the full year, with the upgrade and the rescale, run 'onceflow demo' "
            "(in a clone: .venv/bin/onceflow demo)."
        )
    print_text(outcome.format_verdict())
    raise typer.Exit(0 if outcome.verified else 1)


@app.command()
def publish(
    *,
    broker: Annotated[
        str,
        typer.Option(
            envvar="ONCEFLOW_BROKER", description="Kafka bootstrap servers: host:port,host:port."
        ),
    ],
    rate: Annotated[int, typer.Option(ge=1, description="Flights per second.")] = 200,
    flights: Flights = None,
    seed: Seed = 2013,
) -> None:
    """Publish the flights to Kafka, for workers that you start yourself.

    Start the workers with: onceflow worker onceflow.demo.app:app

    This command kills no workers and verifies no results. Each run publishes
    all flights again.

    Example: onceflow demo publish --broker localhost:9092 --rate 500
    """
    from onceflow.demo.input_producer import PublishOptions, publish_paced
    from onceflow.kafka.configuration import ClientConfig

    asyncio.run(
        publish_paced(ClientConfig(broker), PublishOptions(flights, rate, seed), print_message)
    )
