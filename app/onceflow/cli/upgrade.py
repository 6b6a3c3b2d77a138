"""``onceflow upgrade``: shows the status of a blue/green upgrade, or switches versions.

A cutover makes the new version active. A rollback makes the old version active again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import closing
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Annotated, Any

import typer

from onceflow.cli.accept_option import accept_option
from onceflow.cli.console_output import print_message, print_result, print_table, print_text
from onceflow.cli.shared_options import ExecuteOption, OutputOption, with_dataclass_options
from onceflow.cli.target_app_options import AppPath, BrokerOption, load_connected_app
from onceflow.cli.upgrade_finish import finish
from onceflow.decisions.upgrade.cutover_harms import CUTOVER_HARMS

if TYPE_CHECKING:
    from onceflow.engine.runtime.runtime import EngineRuntime
    from onceflow.operate.upgrade.cutover import CutoverDirection, CutoverOptions
    from onceflow.operate.upgrade.status import Progress, TableUpgradeStatus, UpgradeStatus

app = typer.Typer(
    description="Replace a running application with a new version.\n\nA blue/green upgrade "
    "carries the state over, and switches the output at exact input offsets. "
    "See 'onceflow docs blue-green'.",
    no_args_is_help=True,
    rich_markup_mode=None,
    epilog="Exit codes: 0 ok, 1 a cutover timed out or was cancelled, 2 usage or configuration "
    "error, or no upgrade is in progress, 3 Kafka is not reachable, 4 refused because results "
    "could be wrong, or fenced by another command.",
)

_WORKER_START_TIMEOUT_S = 30.0
"""The seconds to wait for the new version's workers to start in a blue/green upgrade.

This timeout applies to ``onceflow upgrade status`` and to dry runs.
"""

WithCallsOption = Annotated[
    bool,
    typer.Option(
        "--with-calls",
        description="In a rollback: let the old version's agents call external services while "
        "they catch up in shadow mode. The new version has already made the calls for those "
        "records.",
    ),
]


@dataclass(frozen=True, slots=True)
class CutoverFlags:
    """The options of the commands that switch the active version in a blue/green upgrade."""

    now: Annotated[
        bool,
        typer.Option(
            "--now",
            description="Do not wait until the window boundaries of both versions coincide. The "
            "first new windows may then overlap a period that the old version has already emitted.",
        ),
    ] = False
    accept: Annotated[list[str] | None, accept_option(*CUTOVER_HARMS)] = None
    wait_s: Annotated[
        float,
        typer.Option(
            "--wait",
            ge=1,
            description="Seconds that the command may wait in all, for the other version to start "
            "and to catch up.",
        ),
    ] = 600.0

    def to_cutover_options(self) -> CutoverOptions:
        """Convert these command-line flags to `CutoverOptions`."""
        from onceflow.operate.upgrade.cutover import CutoverOptions

        return CutoverOptions(self.accept or (), self.now, self.wait_s)


@app.command()
def status(
    app_path: AppPath, *, broker: BrokerOption = None, output: OutputOption = "table"
) -> None:
    """Show each version's role, the state of the tables, and what blocks the cutover.

    Run this command with the code of the new version. After the first cutover
    attempt, the code of either version works. If the new version rebuilds a
    table, the command reads that table from its changelog and compares it with
    the old version's table. The command changes nothing. See
    'onceflow docs blue-green'.

    Example: onceflow upgrade status shop:app
    """
    from onceflow.operate.upgrade.status import read_upgrade_status
    from onceflow.operate.upgrade.version_state_reader import open_version_pair

    runtime = load_connected_app(app_path, broker).transport.runtime

    async def fetch_status() -> UpgradeStatus:
        with closing(
            await open_version_pair(runtime, _WORKER_START_TIMEOUT_S, print_message)
        ) as versions:
            return await read_upgrade_status(versions)

    print_result(
        build_upgrade_status_document(asyncio.run(fetch_status())), output, print_upgrade_status
    )


@app.command()
@with_dataclass_options(CutoverFlags)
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

    If the cutover could lead to wrong results, the command changes nothing and
    exits with code 4. If the command is interrupted, run it again. It does
    nothing if the new version is already active.
    See 'onceflow docs blue-green'.

    Example: onceflow upgrade cutover shop:app --execute
    """
    from onceflow.operate.upgrade.cutover import CutoverDirection

    command = _execute_cutover if execute else _preview_cutover
    runtime = load_connected_app(app_path, broker).transport.runtime
    asyncio.run(command(runtime, CutoverDirection.NEW, flags.to_cutover_options(), output))


@app.command()
@with_dataclass_options(CutoverFlags)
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

    The workers of both versions must be running. Tables that the upgrade copied
    to the new version (carried tables) are copied back. The old version updates
    its other tables by processing the input since the cutover. Output that the
    new version has emitted is not retracted. Without --execute, the command is a
    dry run.

    If the rollback could lead to wrong results, the command changes nothing and
    exits with code 4. If the command is interrupted, run it again. It does
    nothing if the old version is already active.
    See 'onceflow docs blue-green'.

    Example: onceflow upgrade rollback shop:app --execute
    """
    from onceflow.operate.upgrade.cutover import CutoverDirection

    command = _execute_cutover if execute else _preview_cutover
    runtime = load_connected_app(app_path, broker).transport.runtime
    options = replace(flags.to_cutover_options(), with_calls=with_calls)
    asyncio.run(command(runtime, CutoverDirection.OLD, options, output))


app.command()(finish)


async def _execute_cutover(
    runtime: EngineRuntime,
    direction: CutoverDirection,
    options: CutoverOptions,
    output: OutputOption,
) -> None:
    from onceflow.operate.upgrade.cutover import activate_version

    active, paused_s = await activate_version(runtime, direction, options, print_message)
    print_result(build_cutover_document(active, paused_s, None), output, lambda _: None)


async def _preview_cutover(
    runtime: EngineRuntime,
    direction: CutoverDirection,
    options: CutoverOptions,
    output: OutputOption,
) -> None:
    from onceflow.operate.upgrade.cutover import describe_already_active, is_cutover_needed
    from onceflow.operate.upgrade.status import check_no_blockers, read_upgrade_status
    from onceflow.operate.upgrade.version_state_reader import open_version_pair

    with closing(
        await open_version_pair(
            runtime, min(options.wait_s, _WORKER_START_TIMEOUT_S), print_message
        )
    ) as versions:
        upgrade_status = await read_upgrade_status(versions)
    active, standby = upgrade_status.progress.active, upgrade_status.progress.standby
    document = build_cutover_document(active.name, None, upgrade_status)
    if not is_cutover_needed(direction, active, standby):
        print_result(document, output, describe_already_active(direction, active))
        return
    print_result(document, output, lambda each: print_upgrade_status(each["status"]))
    check_no_blockers(active.name, upgrade_status.risks.blockers, options.accept)
    print_message(f"Dry run: nothing was changed. Add --execute to make {standby.name} active.")


def build_cutover_document(
    active: str, paused_s: float | None, dry_run: UpgradeStatus | None
) -> dict[str, Any]:
    """Return the JSON output of ``onceflow upgrade cutover`` and ``upgrade rollback``.

    The JSON field names are a public interface.

    Args:
        active: the id of the application version that is now active.
        paused_s: how long output was paused, or None if the versions were not switched.
        dry_run: the upgrade's status if this is a dry run, and None otherwise.
    """
    return {
        "active": active,
        "is_executed": dry_run is None,
        "paused_s": paused_s,
        "status": None if dry_run is None else build_upgrade_status_document(dry_run),
    }


def build_upgrade_status_document(upgrade_status: UpgradeStatus) -> dict[str, Any]:
    """Return the JSON output of ``upgrade status``. The field names are a public interface."""
    from onceflow.observe.health import ROLE_NAMES

    progress = upgrade_status.progress
    return {
        "versions": [
            {"app": each.name, "role": ROLE_NAMES[each.role.stage], "workers": each.members}
            for each in (progress.active, progress.standby)
        ],
        "next_step": "rollback" if progress.is_rollback else "cutover",
        "tables": [describe_table_status(each) for each in upgrade_status.tables],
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
        **describe_unshared_topics(progress),
        "blockers": [each.format_refusal() for each in upgrade_status.risks.blockers],
        "harms": sorted({each.name for each in upgrade_status.risks.blockers}),
        "warnings": upgrade_status.risks.warnings,
        "waiting_for": upgrade_status.waiting_for,
    }


def describe_table_status(table: TableUpgradeStatus) -> dict[str, Any]:
    """Return one table's entry in the JSON output of ``onceflow upgrade status``."""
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


def describe_unshared_topics(progress: Progress) -> dict[str, list[str]]:
    """Return JSON fields for the status of a blue/green upgrade, listing the unshared topics.

    An input topic is unshared if only one of the two application versions reads it.
    """
    plan, unshared = progress.standby.plan, progress.find_unshared_topics(progress.standby)
    deferred = [] if plan is None else sorted(plan.deferred)
    return {
        "deferred_topics": deferred,
        "consumed_topics": unshared if plan is None else sorted(plan.consumed),
        "dropped_topics": progress.find_unshared_topics(progress.active),
    }


def _print_unshared_topics(document: Mapping[str, Any]) -> None:
    """Print the input topics that only one of the two versions in an upgrade reads.

    Each line also says what happens to the records of these topics.
    """
    active, standby = (each["app"] for each in document["versions"])
    for field, reader, meaning in (
        ("deferred_topics", standby, "their records wait until it is active"),
        ("consumed_topics", standby, "it processes their records in shadow mode"),
        ("dropped_topics", active, f"nothing reads them while {standby} is active"),
    ):
        if names := document[field]:
            print_text(f"topics that only {reader} reads ({meaning}): {', '.join(names)}")


def print_upgrade_status(document: Mapping[str, Any]) -> None:
    """Print an upgrade's status: versions, tables, input lag, warnings and blockers."""
    print_table(
        {"version": each["app"], "role": each["role"], "workers": each["workers"]}
        for each in document["versions"]
    )
    tables, step = document["tables"], document["next_step"]
    print_table(map(_format_table_status_row, tables), title="tables")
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
    _print_unshared_topics(document)
    for field, label in (
        ("warnings", "warning"),
        ("waiting_for", f"the {step} would wait"),
        ("blockers", f"the {step} is blocked"),
    ):
        for text in document[field]:
            print_text(f"{label}: {text}")
    if not document["blockers"] and not document["waiting_for"]:
        print_text(f"nothing blocks the {step}")


def _format_table_status_row(table: Mapping[str, Any]) -> dict[str, object]:
    lag, compared = table["copy_lag"], table["compared"]
    return {
        "table": table["name"],
        "state": table["treatment"],
        "from": None if table["source"] == table["name"] else table["source"],
        "copy lag": None if lag is None else f"{lag:,}",
        "differing entries": f"{table['differing']:,} of {compared:,}" if compared else None,
    }
