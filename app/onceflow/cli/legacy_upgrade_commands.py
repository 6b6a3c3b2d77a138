"""``onceflow succession``: an older command for blue/green upgrades.

``onceflow upgrade`` is the newer command. Unlike ``upgrade``, ``succession`` has no dry run.
"""

from __future__ import annotations

import asyncio
from contextlib import closing
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Annotated, Any

import typer

from onceflow.cli.console_output import print_message, print_result, print_table, print_text
from onceflow.cli.shared_options import OutputOption, with_dataclass_options
from onceflow.cli.target_app_options import AppPath, BrokerOption, load_connected_app
from onceflow.cli.upgrade import (
    CutoverFlags,
    WithCallsOption,
    describe_unshared_topics,
    print_unshared_topics,
)
from onceflow.errors import ConfigError

if TYPE_CHECKING:
    from onceflow.engine.runtime.runtime import EngineRuntime
    from onceflow.operate.upgrade.status import Progress

app = typer.Typer()

_ROLE_DESCRIPTIONS = {
    "speaks": "active",
    "follows": "shadow mode",
    "finishes": "draining",
    "ready": "about to become active",
    "rests": "inactive",
}
"""Maps each role that a version can have in a blue/green upgrade to a readable description.

For example, the role named ``"speaks"`` is described as "active". The descriptions are the terms
that the manual uses.
"""


@dataclass(frozen=True, slots=True)
class SuccessionFlags(CutoverFlags):
    """Command-line options of ``onceflow succession``."""

    switch: Annotated[
        bool,
        typer.Option(
            "--switch",
            help="Cut over: make the new version active. Acts immediately; there is no dry run.",
        ),
    ] = False
    back: Annotated[
        bool,
        typer.Option(
            "--back",
            help="Roll back: let the inactive version catch up, then make it active. Its workers "
            "must be running. Acts immediately; there is no dry run.",
        ),
    ] = False
    with_calls: WithCallsOption = False


@app.command()
@with_dataclass_options(SuccessionFlags)
def succession(
    wish: SuccessionFlags,
    app_path: AppPath,
    *,
    broker: BrokerOption = None,
    output: OutputOption = "table",
) -> None:
    """Blue/green upgrade: show status, cut over or roll back.

    This is the earlier form of 'onceflow upgrade'. That command shows more
    detail and has a dry run. For either command, the new version must name the
    old version with the App argument upgrade_from= or after=.

    Without --switch or --back, this command only shows the status.

    With --switch, the old version stops at a cutover offset in each input
    partition, and the new version emits output from those offsets on. The old
    workers keep running, so that --back can roll back to them.

    --switch and --back act immediately; they have no dry run. --back exchanges
    the roles each time it is run. If the command is interrupted, check the
    status and run it again. See 'onceflow docs blue-green'.

    Example: onceflow succession shop:app --switch
    """
    if wish.switch and wish.back:
        raise ConfigError("--switch cannot be combined with --back. Nothing was changed.")
    if wish.with_calls and not wish.back:
        raise ConfigError("--with-calls applies only together with --back. Nothing was changed.")
    runtime = load_connected_app(app_path, broker).transport.runtime
    document = asyncio.run(_run_succession(runtime, wish))
    print_result(document, output, print_upgrade_progress)


async def _run_succession(runtime: EngineRuntime, flags: SuccessionFlags) -> dict[str, Any]:
    from onceflow.decisions.upgrade.cutover import UpgradeStage
    from onceflow.operate.upgrade.cutover import CutoverExecutor
    from onceflow.operate.upgrade.status import compute_upgrade_progress
    from onceflow.operate.upgrade.version_state_reader import open_version_pair

    own, options = (
        runtime.app.conf.id,
        replace(flags.to_cutover_options(), with_calls=flags.with_calls),
    )
    wait_s = flags.wait_s if flags.switch and runtime.context.settings.upgrade_from else 0.0
    with closing(await open_version_pair(runtime, wait_s, print_message)) as versions:
        gap_s = None
        if flags.switch and (await versions.read_version(own)).role.stage is UpgradeStage.ACTIVE:
            print_message(f"{own} is already active.")
        elif flags.switch or flags.back:
            with closing(CutoverExecutor(versions, options, print_message)) as cutover:
                gap_s = await cutover.run()
        return build_succession_document(
            compute_upgrade_progress(runtime, *await versions.read_both_versions()), gap_s
        )


def build_succession_document(progress: Progress, gap_s: float | None) -> dict[str, Any]:
    """Return the JSON output of ``onceflow succession``: the status of a blue/green upgrade.

    ``gap_s`` is how long output was paused while the versions were switched. It is None if the
    command did not switch them. The JSON field names are a public interface.
    """
    return {
        "versions": [
            {
                "app": each.name,
                "role": each.role.stage,
                "workers": len(each.reports),
                "unfinished": each.unfinished,
            }
            for each in (progress.active, progress.standby)
        ],
        "partitions": [
            {
                "topic": at.partition.topic,
                "partition": at.partition.number,
                "old": at.active,
                "new": at.standby,
                "behind": at.lag,
            }
            for at in progress.inputs
        ],
        "only_old": progress.only_active,
        "only_new": progress.only_standby,
        "counted_twice_s": {
            name: each / 1000 for name, each in sorted(progress.overlap_ms.items())
        },
        **describe_unshared_topics(progress),
        "gap_s": gap_s,
    }


def print_upgrade_progress(document: dict[str, Any]) -> None:
    """Print the progress of a blue/green upgrade.

    The output shows the role of each application version. It also shows how far the inactive
    version lags behind the active one.
    """
    print_table(
        {"version": each["app"], "role": each["role"], "meaning": _ROLE_DESCRIPTIONS[each["role"]]}
        for each in document["versions"]
    )
    partitions = document["partitions"]
    behind = [each for each in partitions if each["behind"]]
    offsets = sum([each["behind"] for each in behind])
    print_text(
        f"partitions caught up with the active version: {len(partitions) - len(behind)} of "
        f"{len(partitions)}"
    )
    if behind:
        print_text(f"partitions behind: {len(behind)}, total lag: {offsets:,}")
    for kind, names in (("old", document["only_old"]), ("new", document["only_new"])):
        if names:
            print_text(
                f"windowed tables and timers that only the {kind} version has: {', '.join(names)}"
            )
    print_unshared_topics(document)
    for name, overlap_s in document["counted_twice_s"].items():
        print_text(
            f"{name}: the first window after a cutover would overlap {overlap_s:.0f} s that the "
            "active version has already emitted"
        )
