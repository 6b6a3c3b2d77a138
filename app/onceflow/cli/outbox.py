"""``onceflow outbox``: inspects outbox sinks, and sets where their delivery resumes."""

from __future__ import annotations

import asyncio
from itertools import islice
from typing import TYPE_CHECKING, Annotated, Any, Literal

import typer

from onceflow.cli.console_output import (
    format_utc_time,
    print_message,
    print_result,
    print_table,
    print_text,
)
from onceflow.cli.shared_options import ExecuteOption, OutputOption, parse_argument_with_regex
from onceflow.cli.target_app_options import (
    AppPath,
    BrokerOption,
    load_connected_app,
    load_stopped_app,
)
from onceflow.errors import ConfigError

if TYPE_CHECKING:
    from onceflow.engine.runtime.runtime import EngineRuntime
    from onceflow.operate.outbox import OutboxStatus

app = typer.Typer(
    description="Inspect outbox sinks, and set where their delivery resumes. See "
    "'onceflow docs disaster-recovery'.",
    no_args_is_help=True,
    epilog="Exit codes: 0 ok, 1 failure, 2 usage or configuration error, 3 Kafka or the database "
    "is not reachable, 4 workers are running, or valid rows would be lost.",
)

SinkOption = Annotated[
    str | None,
    typer.Option("--sink", description="The name of one outbox sink. The default is all."),
]


def _load_outboxes(application: Any, sink: str | None) -> tuple[EngineRuntime, list[OutboxStatus]]:
    from onceflow.engine.runtime.runtime import get_runtime
    from onceflow.operate.outbox import read_outbox_status, select_outbox_sinks

    runtime = get_runtime(application)
    sinks = select_outbox_sinks(runtime, sink)
    return runtime, [asyncio.run(read_outbox_status(runtime, each)) for each in sinks]


def _count_messages(runtime: EngineRuntime, outbox: OutboxStatus, number: int, start: int) -> int:
    from onceflow.operate.outbox import read_messages

    return sum(1 for _ in read_messages(runtime, outbox, number, start))


@app.command()
def status(
    app_path: AppPath,
    sink: SinkOption = None,
    broker: BrokerOption = None,
    output: OutputOption = "table",
) -> None:
    """Show how far each outbox partition has been delivered.

    "start" and "end" are the partition's offsets. "database" is the offset in
    the progress row, and "checkpoint" is its copy in Kafka, which may be 30
    seconds older. "pending" counts the messages that are not delivered yet.

    Example: onceflow outbox status shop:app
    """
    runtime, outboxes = _load_outboxes(load_connected_app(app_path, broker), sink)
    rows: list[dict[str, object]] = []
    for outbox in outboxes:
        for number, (bounds, row, checkpoint) in outbox.partitions.items():
            at = outbox.find_next_offset(number)
            pending = None if isinstance(at, str) else _count_messages(runtime, outbox, number, at)
            is_local = checkpoint is not None and checkpoint.scope == outbox.scope.scope
            rows.append(
                {
                    "sink": outbox.sink.name,
                    "partition": number,
                    "start": bounds.low,
                    "end": bounds.high,
                    "database": None if row is None else row.offset,
                    "checkpoint": checkpoint.offset if checkpoint and is_local else None,
                    "pending": pending,
                    "problem": at if isinstance(at, str) else outbox.loss and outbox.loss.problem,
                }
            )
    print_result({"partitions": rows}, output, lambda _: print_table(rows))


@app.command()
def read(
    app_path: AppPath,
    partition: Annotated[int, typer.Option(ge=0, description="The outbox partition.")] = 0,
    offset: Annotated[int, typer.Option(ge=0, description="The first offset to print.")] = 0,
    limit: Annotated[int, typer.Option(ge=1, description="The maximum number of messages.")] = 100,
    sink: SinkOption = None,
    broker: BrokerOption = None,
) -> None:
    """Print outbox messages: the sink, the offset, the time and the rows.

    Example: onceflow outbox read shop:app --partition 0 --offset 1200
    """
    from onceflow.operate.outbox import read_messages
    from onceflow.sinks.sql_outbox import outbox_message_to_json

    runtime, outboxes = _load_outboxes(load_connected_app(app_path, broker), sink)
    for outbox in outboxes:
        if partition not in outbox.partitions:
            raise ConfigError(f"{outbox.topic} has no partition {partition}.")
        for at, at_ms, value in islice(read_messages(runtime, outbox, partition, offset), limit):
            message = value or b""
            rows = outbox_message_to_json(message).decode()
            rows = rows or outbox.sink.format_outbox_message(message)
            print_text(f"{outbox.sink.name} {at} {format_utc_time(at_ms)} {rows}")


@app.command()
def resume(
    app_path: AppPath,
    *,
    to: Annotated[
        Literal["earliest", "latest", "lost", "current"] | None,
        typer.Option(
            description="Where partitions without usable progress resume: earliest if the "
            "database has none of their messages, latest if it has all of them. After an Iceberg "
            "table or a Kafka topic has lost rows: lost to deliver them again, current to "
            "continue without them."
        ),
    ] = None,
    offsets: Annotated[
        list[str] | None,
        typer.Option(
            "--offset",
            metavar="PARTITION=OFFSET",
            description="The first message of a partition that the database lacks. Repeatable.",
        ),
    ] = None,
    is_all: Annotated[
        bool,
        typer.Option("--all", description="Apply --to also to partitions with usable progress."),
    ] = False,
    discard_valid: Annotated[
        bool,
        typer.Option(
            "--discard-valid",
            description="Let --offset skip the valid rows of a merged Iceberg message too.",
        ),
    ] = False,
    sink: SinkOption = None,
    execute: ExecuteOption = False,
    broker: BrokerOption = None,
) -> None:
    """Set where a stopped application continues to deliver its outbox.

    Without --execute, the command is a dry run. An offset that is too low
    duplicates rows, and one that is too high loses rows.

    Example: onceflow outbox resume shop:app --to latest --execute
    """
    from onceflow.operate.outbox import plan_resume
    from onceflow.operate.stopped_app.inspection import inspect_stopped_app
    from onceflow.operate.stopped_app.requirements import (
        REQUIREMENTS,
    )

    what = "partition offset (PARTITION=OFFSET, for example 0=1234)"
    pairs = [parse_argument_with_regex(each, r"([0-9]+)=([0-9]+)", what) for each in offsets or []]
    given = {int(number): int(offset) for number, offset in pairs}
    runtime, outboxes = _load_outboxes(load_stopped_app(app_path, broker), sink)
    if (given or is_all) and len(outboxes) > 1:
        names = ", ".join(each.sink.name for each in outboxes)
        raise ConfigError(f"--offset and --all need --sink, one of {names}. Nothing was changed.")
    requirements = REQUIREMENTS["outbox resume"]
    lossy = [each for each in outboxes if each.loss]
    if to in ("lost", "current"):
        if is_all or (given and to == "current"):
            raise ConfigError(f"--to {to} conflicts with --all or --offset. Nothing was changed.")
        stopped = asyncio.run(inspect_stopped_app(runtime.app, requirements))
        stopped.require(requirements, print_message)
        _resolve_losses(runtime, lossy, given if to == "lost" else None, execute=execute)
        return
    if lossy:
        raise ConfigError(
            f"The sink {lossy[0].sink.name} has lost rows. Nothing was changed. First run the "
            "command with --to lost or --to current."
        )
    plans = [(each, plan_resume(each, to, given, is_all=is_all)) for each in outboxes]
    asyncio.run(inspect_stopped_app(runtime.app, requirements)).require(requirements, print_message)
    if not any(plan for _, plan in plans):
        print_message("All partitions have usable progress. Nothing was changed.")
        return
    _apply_plans(runtime, plans, {} if discard_valid else given, execute=execute)


def _resolve_losses(
    runtime: EngineRuntime,
    outboxes: list[OutboxStatus],
    offsets: dict[int, int] | None,
    *,
    execute: bool,
) -> None:
    """Deliver the lost rows again, or accept their loss if ``offsets`` is None."""
    from onceflow.operate.outbox_losses import execute_loss_plan, plan_acceptance, plan_redelivery

    if not outboxes:
        print_message("No sink has lost rows. Nothing was changed.")
        return
    plans = [
        plan_acceptance(each) if offsets is None else plan_redelivery(runtime, each, offsets)
        for each in outboxes
    ]
    print_table(
        {
            "sink": outbox.sink.name,
            "partition": number,
            "new offset": row.offset,
            "messages to deliver": _count_messages(runtime, outbox, number, row.offset)
            + sum(each.number == number for each in missing or ()),
        }
        for outbox, rows, missing in plans
        for number, row in rows.items()
    )
    if not execute:
        print_message("Dry run: nothing was changed. Add --execute to apply this plan.")
        return
    for plan in plans:
        execute_loss_plan(plan)
    print_message("The delivery can continue. Start the workers.")


def _apply_plans(
    runtime: EngineRuntime,
    plans: list[tuple[OutboxStatus, dict[int, int]]],
    checked_offsets: dict[int, int],
    *,
    execute: bool,
) -> None:
    from onceflow.operate.outbox import deliver_runs, execute_resume, split_skipped_messages

    selected, _ = plans[0]  # With --offset, there is only one.
    runs, rejected = split_skipped_messages(runtime, selected, checked_offsets)
    print_table(
        {
            "sink": outbox.sink.name,
            "partition": number,
            "new offset": offset,
            "messages to deliver": _count_messages(runtime, outbox, number, offset),
        }
        for outbox, plan in plans
        for number, offset in plan.items()
    )
    if rejected:
        print_text("\n".join(rejected))
        others = ", and delivers the rows merged with them" if runs else ""
        print_message(f"The plan discards these rows{others}.")
    if not execute:
        print_message("Dry run: nothing was changed. Add --execute to apply this plan.")
        return
    if runs:
        deliver_runs(selected, runs)
    for outbox, plan in plans:
        execute_resume(runtime, outbox, plan)
    print_message("The offsets are set.")
