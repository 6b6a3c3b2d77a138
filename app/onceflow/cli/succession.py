"""``onceflow succession``: the earlier form of ``onceflow upgrade``, without a dry run."""

from __future__ import annotations

import asyncio
from contextlib import closing
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Annotated, Any

import typer

from onceflow.cli.option_groups import OutputOption, with_options
from onceflow.cli.printing import print_result, print_table, print_text, say
from onceflow.cli.target import AppPath, BrokerOption, operated_app
from onceflow.cli.upgrade import CutoverFlags, WithCallsOption, print_topics, topics_document
from onceflow.errors import ConfigError

if TYPE_CHECKING:
    from onceflow.engine.runtime.runtime import Runtime
    from onceflow.operate.upgrade.status import Progress

app = typer.Typer()

_ROLES = {
    "speaks": "active",
    "follows": "shadow mode",
    "finishes": "draining",
    "ready": "about to become active",
    "rests": "inactive",
}
"""The manual's term for each role."""


@dataclass(frozen=True, slots=True)
class Wish(CutoverFlags):
    """The options of the command."""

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
@with_options(Wish)
def succession(
    wish: Wish,
    app_path: AppPath,
    *,
    broker: BrokerOption = None,
    output: OutputOption = "table",
) -> None:
    """Blue/green upgrade: show status, cut over or roll back.

    This is the earlier form of 'onceflow upgrade', which shows more and has a
    dry run. Both work with upgrade_from= and with after=. Without --switch or
    --back, this command only shows the status.

    With --switch, the old version stops at a cutover offset in each input
    partition, and the new version emits output from those offsets on. The old
    workers keep running, so that --back can roll back to them.

    --switch and --back act immediately; they have no dry run. --back exchanges
    the roles each time it is run. If the command is interrupted, check the
    status and run it again. See app/docs/blue-green.md.

    Example: onceflow succession shop:app --switch
    """
    if wish.switch and wish.back:
        raise ConfigError("--switch cannot be combined with --back. Nothing was changed.")
    if wish.with_calls and not wish.back:
        raise ConfigError("--with-calls applies only together with --back. Nothing was changed.")
    runtime = operated_app(app_path, broker).transport.runtime
    document = asyncio.run(_done(runtime, wish))
    print_result(document, output, print_progress)


async def _done(runtime: Runtime, wish: Wish) -> dict[str, Any]:
    from onceflow.decisions.upgrade.cutover import Stage
    from onceflow.operate.upgrade.cutover import Cutover
    from onceflow.operate.upgrade.status import progress
    from onceflow.operate.upgrade.versions import versions_of

    own, options = runtime.app.conf.id, replace(wish.options(), with_calls=wish.with_calls)
    wait_s = wish.wait_s if wish.switch and runtime.context.settings.upgrade_from else 0.0
    with closing(await versions_of(runtime, wait_s, say)) as versions:
        gap_s = None
        if wish.switch and (await versions.look(own)).role.stage is Stage.SPEAKS:
            say(f"{own} is already active.")
        elif wish.switch or wish.back:
            with closing(Cutover(versions, options, say)) as cutover:
                gap_s = await cutover.run()
        return document_of(progress(runtime, *await versions.both()), gap_s)


def document_of(found: Progress, gap_s: float | None) -> dict[str, Any]:
    """Return the JSON document of the command. Its fields are an interface."""
    return {
        "versions": [
            {
                "app": each.name,
                "role": each.role.stage,
                "workers": len(each.reports),
                "unfinished": each.unfinished,
            }
            for each in (found.active, found.standby)
        ],
        "partitions": [
            {
                "topic": at.partition.topic,
                "partition": at.partition.number,
                "old": at.active,
                "new": at.standby,
                "behind": at.lag,
            }
            for at in found.inputs
        ],
        "only_old": found.only_active,
        "only_new": found.only_standby,
        "counted_twice_s": {name: each / 1000 for name, each in sorted(found.overlap_ms.items())},
        **topics_document(found),
        "gap_s": gap_s,
    }


def print_progress(document: dict[str, Any]) -> None:
    """Print how far both versions are."""
    print_table(
        {"version": each["app"], "role": each["role"], "meaning": _ROLES[each["role"]]}
        for each in document["versions"]
    )
    places = document["partitions"]
    behind = [each for each in places if each["behind"]]
    offsets = sum([each["behind"] for each in behind])
    print_text(
        f"partitions caught up with the active version: {len(places) - len(behind)} of "
        f"{len(places)}"
    )
    if behind:
        print_text(f"partitions behind: {len(behind)}, total lag: {offsets:,}")
    for kind, names in (("old", document["only_old"]), ("new", document["only_new"])):
        if names:
            print_text(
                f"windowed tables and timers that only the {kind} version has: {', '.join(names)}"
            )
    print_topics(document)
    for name, twice_s in document["counted_twice_s"].items():
        print_text(
            f"{name}: the first window after a cutover would overlap {twice_s:.0f} s that the "
            "active version has already emitted"
        )
