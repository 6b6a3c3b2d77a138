"""``onceflow upgrade finish``: deletes the data of inactive versions after an upgrade."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Annotated, Any

import typer

from onceflow.cli.accept_option import accept_option
from onceflow.cli.console_output import print_message, print_result, print_text
from onceflow.cli.shared_options import ExecuteOption, OutputOption, with_dataclass_options
from onceflow.cli.target_app_options import AppPath, BrokerOption, load_connected_app
from onceflow.decisions.harms import HarmName

if TYPE_CHECKING:
    from onceflow.operate.upgrade.finish import UpgradeFinishPlan


@dataclass(frozen=True, slots=True)
class UpgradeFinishFlags:
    """The command-line options of ``onceflow upgrade finish``."""

    abandon: Annotated[
        bool,
        typer.Option(
            "--abandon",
            description="Give up an upgrade before its cutover: remove the new version, which has "
            "never been active.",
        ),
    ] = False
    only: Annotated[
        str,
        typer.Option(
            "--only",
            metavar="ID",
            description="Remove only the version with this application id.",
            show_default=False,
        ),
    ] = ""
    accept: Annotated[
        list[str] | None, accept_option(HarmName.LOST_DEAD_LETTERS, HarmName.UNCHECKED_SINK)
    ] = None


@with_dataclass_options(UpgradeFinishFlags)
def finish(
    flags: UpgradeFinishFlags,
    app_path: AppPath,
    *,
    execute: ExecuteOption = False,
    broker: BrokerOption = None,
    output: OutputOption = "table",
) -> None:
    """Delete the internal topics, consumer group and sink bookkeeping of inactive versions.

    Stop the workers of the inactive versions first. Once a version is deleted,
    you cannot roll back to it or reuse its application id. Input and output
    topics are never deleted. Without --execute, the command is a dry run.

    An inactive version may still have running workers, unfinished work in its
    sinks, or dead-letter records that were not replayed. The command then changes
    nothing and exits with code 4. If the command is interrupted, run it again.

    Example: onceflow upgrade finish shop:app --execute
    """
    from onceflow.engine.runtime.runtime import get_runtime
    from onceflow.operate.upgrade import finish as finishing

    runtime = get_runtime(load_connected_app(app_path, broker))
    options = finishing.UpgradeFinishOptions(flags.abandon, flags.accept or (), flags.only)
    plan = asyncio.run(finishing.plan_upgrade_finish(runtime, options))
    if execute:
        asyncio.run(finishing.execute_upgrade_finish(runtime, plan, print_message))
    print_result(
        _build_finish_document(plan) | {"is_executed": execute}, output, _print_finish_plan
    )
    finishing.check_finish_allowed(plan)
    if not plan.removals:
        print_message(f"The upgrade is already finished. {plan.active} is the active version.")
    elif execute:
        outcome = "abandoned" if flags.abandon else "finished"
        print_message(f"The upgrade is {outcome}. {plan.active} is the active version.")
    else:
        print_message("Dry run: nothing was changed. Add --execute to apply this plan.")


def _build_finish_document(plan: UpgradeFinishPlan) -> dict[str, Any]:
    """Return the JSON output of ``upgrade finish``. The field names are a public interface."""
    return {
        "active": plan.active,
        "versions": [asdict(each) for each in plan.removals],
        "sinks": plan.sinks,
        "refusals": plan.refusals,
        "remains": plan.remains,
    }


def _print_finish_plan(document: Mapping[str, Any]) -> None:
    verb = "deleted" if document["is_executed"] else "to delete"
    for each in document["versions"]:
        parts = [f"consumer group {each['version']}"]
        parts += [f"topic {name}" for name in each["topics"]]
        parts += [f"bookkeeping in sink {name}" for name in document["sinks"]]
        if each["dead_letters"]:
            parts.append(f"dead-letter records that were not replayed: {each['dead_letters']:,}")
        print_text("\n  ".join([f"{each['version']}, {verb}:", *parts]))
    if document["remains"]:
        print_text("\n  ".join(["not removed:", *document["remains"]]))
