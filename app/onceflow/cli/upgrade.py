"""``onceflow upgrade``: shows the state of a blue/green upgrade, cuts over and rolls back."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import closing
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Annotated, Any

import typer

from onceflow.cli.option_groups import ExecuteOption, OutputOption, with_options
from onceflow.cli.printing import print_result, print_table, print_text, say
from onceflow.cli.target import AppPath, BrokerOption, operated_app
from onceflow.cli.upgrade_finish import finish

if TYPE_CHECKING:
    from onceflow.engine.runtime.runtime import Runtime
    from onceflow.operate.upgrade.cutover import CutoverOptions, Direction
    from onceflow.operate.upgrade.status import Progress, Status, TableStatus

app = typer.Typer(
    help="Replace a running application with a new version.\n\nA blue/green upgrade carries the "
    "state over, and switches the output at exact input offsets. See app/docs/blue-green.md.",
    no_args_is_help=True,
    rich_markup_mode=None,
    epilog="Exit codes: 0 ok, 1 a cutover timed out or was cancelled, 2 usage or configuration "
    "error, or no upgrade is in progress, 3 Kafka is not reachable, 4 refused because results "
    "could be wrong, or fenced by another command.",
)

_START_S_MAX = 30.0
"""How long a command that changes nothing waits for the new version's workers to start."""

WithCallsOption = Annotated[
    bool,
    typer.Option(
        "--with-calls",
        help="In a rollback: let the old version's agents call external services while they catch "
        "up in shadow mode. The new version has already made the calls for those records.",
    ),
]


@dataclass(frozen=True, slots=True)
class CutoverFlags:
    """The options of all commands that change the active version."""

    now: Annotated[
        bool,
        typer.Option(
            "--now",
            help="Do not wait until the window boundaries of both versions coincide. The first new "
            "windows may then overlap a period that the old version has already emitted.",
        ),
    ] = False
    accept: Annotated[
        bool,
        typer.Option(
            "--accept",
            help="Proceed despite the blockers that 'onceflow upgrade status' lists, such as a "
            "rebuilt table whose input was deleted. Results may then be wrong.",
        ),
    ] = False
    wait_s: Annotated[
        float,
        typer.Option("--wait", min=1, help="Seconds to wait for the other version to catch up."),
    ] = 600.0

    def options(self) -> CutoverOptions:
        """Return the options as ``operate.upgrade.cutover`` takes them."""
        from onceflow.operate.upgrade.cutover import CutoverOptions

        return CutoverOptions(self.accept, self.now, self.wait_s)


@app.command()
def status(
    app_path: AppPath, *, broker: BrokerOption = None, output: OutputOption = "table"
) -> None:
    """Show the roles, the tables and what blocks the cutover.

    Run it with the code of the new version. After the first cutover attempt,
    the code of either version works. Rebuilt tables are read from their
    changelogs and compared with their predecessors. The command changes
    nothing. See app/docs/blue-green.md.

    Example: onceflow upgrade status shop:app
    """
    from onceflow.operate.upgrade.status import status_of
    from onceflow.operate.upgrade.versions import versions_of

    runtime = operated_app(app_path, broker).transport.runtime

    async def read() -> Status:
        with closing(await versions_of(runtime, _START_S_MAX, say)) as versions:
            return await status_of(versions)

    print_result(document_of(asyncio.run(read())), output, print_status)


@app.command()
@with_options(CutoverFlags)
def cutover(
    flags: CutoverFlags,
    app_path: AppPath,
    *,
    execute: ExecuteOption = False,
    broker: BrokerOption = None,
    output: OutputOption = "table",
) -> None:
    """Make the new version active.

    The command waits until the new version has caught up. The old version then
    stops at a cutover offset in each input partition, and the new version emits
    output from those offsets on. Keep the old workers running for as long as
    you may want to roll back. Without --execute, the command is a dry run.

    It changes nothing and exits with code 4 if results could be wrong. If it is
    interrupted, run it again; it does nothing if the new version is already
    active. See app/docs/blue-green.md.

    Example: onceflow upgrade cutover shop:app --execute
    """
    from onceflow.operate.upgrade.cutover import Direction

    command = _execute if execute else _dry_run
    runtime = operated_app(app_path, broker).transport.runtime
    asyncio.run(command(runtime, Direction.NEW, flags.options(), output))


@app.command()
@with_options(CutoverFlags)
def rollback(
    flags: CutoverFlags,
    app_path: AppPath,
    *,
    with_calls: WithCallsOption = False,
    execute: ExecuteOption = False,
    broker: BrokerOption = None,
    output: OutputOption = "table",
) -> None:
    """Make the old version active again.

    The workers of both versions must be running. Carried tables are copied
    back, and the old version computes its other tables from the input since the
    cutover. Output that the new version has emitted is not retracted. Without
    --execute, the command is a dry run.

    It changes nothing and exits with code 4 if results could be wrong. If it is
    interrupted, run it again; it does nothing if the old version is already
    active. See app/docs/blue-green.md.

    Example: onceflow upgrade rollback shop:app --execute
    """
    from onceflow.operate.upgrade.cutover import Direction

    command = _execute if execute else _dry_run
    runtime = operated_app(app_path, broker).transport.runtime
    options = replace(flags.options(), with_calls=with_calls)
    asyncio.run(command(runtime, Direction.OLD, options, output))


app.command()(finish)


async def _execute(
    runtime: Runtime, direction: Direction, options: CutoverOptions, output: OutputOption
) -> None:
    from onceflow.operate.upgrade.cutover import activate
    from onceflow.operate.upgrade.versions import versions_of

    with closing(await versions_of(runtime, options.wait_s, say)) as versions:
        paused_s = await activate(versions, direction, options, say)
    active = versions.active if paused_s is None else versions.standby
    print_result(outcome_of(active, paused_s, None), output, lambda _: None)


async def _dry_run(
    runtime: Runtime, direction: Direction, options: CutoverOptions, output: OutputOption
) -> None:
    from onceflow.operate.upgrade.cutover import describe_done, is_due
    from onceflow.operate.upgrade.status import refuse, status_of
    from onceflow.operate.upgrade.versions import versions_of

    with closing(await versions_of(runtime, min(options.wait_s, _START_S_MAX), say)) as versions:
        found = await status_of(versions)
    active, standby = found.progress.active, found.progress.standby
    document = outcome_of(active.name, None, found)
    if not is_due(direction, active, standby):
        print_result(document, output, describe_done(direction, active))
        return
    print_result(document, output, lambda each: print_status(each["status"]))
    refuse(active.name, [] if options.accept else found.risks.blockers)
    say(f"Dry run: nothing was changed. Add --execute to make {standby.name} active.")


def outcome_of(active: str, paused_s: float | None, dry_run: Status | None) -> dict[str, Any]:
    """Return the JSON document of a cutover or rollback. Its fields are an interface."""
    return {
        "active": active,
        "is_executed": dry_run is None,
        "paused_s": paused_s,
        "status": None if dry_run is None else document_of(dry_run),
    }


def document_of(found: Status) -> dict[str, Any]:
    """Return the JSON document of ``upgrade status``. Its fields are an interface."""
    from onceflow.observe.health import ROLE_NAMES

    progress = found.progress
    return {
        "versions": [
            {"app": each.name, "role": ROLE_NAMES[each.role.stage], "workers": each.members}
            for each in (progress.active, progress.standby)
        ],
        "next_step": "rollback" if progress.is_rollback else "cutover",
        "tables": [table_document(each) for each in found.tables],
        "partitions": [
            {
                "topic": at.partition.topic,
                "partition": at.partition.number,
                "active": at.active,
                "standby": at.standby,
                "lag": at.lag,
            }
            for at in progress.inputs
        ],
        **topics_document(progress),
        "blockers": found.risks.blockers,
        "warnings": found.risks.warnings,
        "waiting_for": found.waiting_for,
    }


def table_document(table: TableStatus) -> dict[str, Any]:
    """Return the part of the JSON document that describes one table."""
    report = table.report
    return {
        "name": table.name,
        "treatment": table.treatment,
        "source": table.source or None,
        "copy_lag": table.copy_lag,
        "is_read_in_shadow_mode": table.is_read_in_shadow_mode,
        "compared": None if report is None else report.compared,
        "differing": None if report is None else report.differing,
        "examples": [] if report is None else report.examples,
    }


def topics_document(found: Progress) -> dict[str, list[str]]:
    """Return the fields that name the input topics that only one version reads."""
    plan, unshared = found.standby.plan, found.unshared_topics(found.standby)
    deferred = [] if plan is None else sorted(plan.deferred)
    return {
        "deferred_topics": deferred,
        "consumed_topics": unshared if plan is None else sorted(plan.consumed),
        "dropped_topics": found.unshared_topics(found.active),
    }


def print_topics(document: Mapping[str, Any]) -> None:
    """Print the input topics that only one version reads, and what happens to their records."""
    active, standby = (each["app"] for each in document["versions"])
    for field, reader, meaning in (
        ("deferred_topics", standby, "their records wait until it is active"),
        ("consumed_topics", standby, "records from before the cutover produce no output"),
        ("dropped_topics", active, f"nothing reads them while {standby} is active"),
    ):
        if names := document[field]:
            print_text(f"topics that only {reader} reads ({meaning}): {', '.join(names)}")


def print_status(document: Mapping[str, Any]) -> None:
    """Print the state of an upgrade."""
    print_table(
        {"version": each["app"], "role": each["role"], "workers": each["workers"]}
        for each in document["versions"]
    )
    tables, step = document["tables"], document["next_step"]
    print_table(map(_table_row, tables), title="tables")
    for table in tables:
        for example in table["examples"]:
            print_text(f"difference in {table['name']}: {example}")
    if shared := [each["name"] for each in tables if each["is_read_in_shadow_mode"]]:
        print_text(
            "carried tables that agents read in shadow mode (they see the current contents, not "
            f"those at the time of a record): {', '.join(shared)}"
        )
    lags = [each["lag"] for each in document["partitions"]]
    print_text(f"input lag: {sum(lags):,} ({lags.count(0)} of {len(lags)} partitions caught up)")
    print_topics(document)
    for field, label in (
        ("warnings", "warning"),
        ("waiting_for", f"the {step} would wait"),
        ("blockers", f"the {step} is blocked"),
    ):
        for text in document[field]:
            print_text(f"{label}: {text}")
    if not document["blockers"] and not document["waiting_for"]:
        print_text(f"nothing blocks the {step}")


def _table_row(table: Mapping[str, Any]) -> dict[str, object]:
    lag, compared = table["copy_lag"], table["compared"]
    return {
        "table": table["name"],
        "state": table["treatment"],
        "from": None if table["source"] == table["name"] else table["source"],
        "copy lag": None if lag is None else f"{lag:,}",
        "differing entries": f"{table['differing']:,} of {compared:,}" if compared else None,
    }
