"""``onceflow succession``: lets a new version of an application take over at an exact record."""

from __future__ import annotations

import asyncio
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any

import typer

from onceflow.cli.option_groups import OutputOption, with_options
from onceflow.cli.printing import print_result, print_table, print_text, say
from onceflow.cli.target import AppPath, BrokerOption, operated_app
from onceflow.errors import ConfigError

if TYPE_CHECKING:
    from onceflow.engine.runtime.runtime import Runtime
    from onceflow.operate.succession import Progress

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
class Wish:
    """What is to happen."""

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
            help="Cut over even if the new version has dead-letter records that were not replayed, "
            "if each version has windowed tables or timers that the other lacks, or if session "
            "windows close earlier in the new version.",
        ),
    ] = False
    bound_s: Annotated[
        float,
        typer.Option("--wait", min=1, help="Seconds to wait for the other version to catch up."),
    ] = 600.0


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

    Start the new version with 'onceflow worker MODULE:APP --after ID', where ID
    is the application id of the old version. The new version builds its state
    in shadow mode, in which its output is discarded. Without --switch or
    --back, this command only shows the status.

    With --switch, the old version stops at a cutover offset in each input
    partition, and the new version emits output from those offsets on. The old
    workers keep running, so that --back can roll back to them.

    --switch and --back act immediately; they have no dry run. If the command is
    interrupted, run it again. See app/docs/blue-green.md.

    Example: onceflow succession shop:app --switch
    """
    if wish.switch and wish.back:
        raise ConfigError("--switch cannot be combined with --back. Nothing was changed.")
    runtime = operated_app(app_path, broker).transport.runtime
    document = asyncio.run(_done(runtime, wish))
    print_result(document, output, print_progress)


async def _done(runtime: Runtime, wish: Wish) -> dict[str, Any]:
    from onceflow.decisions.succession import Stage
    from onceflow.operate.succession import Switch, accept, progress, refuse, versions_of

    with closing(await versions_of(runtime)) as versions:
        found, gap_s = await progress(versions), None
        own = found.speaker if found.speaker.name == runtime.app.conf.id else found.follower
        is_due = wish.back or (wish.switch and own.role.stage is not Stage.SPEAKS)
        if wish.switch and not is_due:
            say(f"{own.name} is already active.")
        if is_due:
            # What the old version gave up while it spoke, its tables have always lacked.
            letters = 0 if wish.back or wish.accept else await versions.letters()
            check = accept if wish.accept else partial(refuse, letters=letters)
            check(found)
            switch = Switch(versions, say, wish.bound_s, check)
            if wish.back and found.follower.role.stage is Stage.RESTS:
                await switch.follow()
            gap_s = await switch.run(is_now=wish.now)
            say(f"{found.follower.name} is now active. Output was paused for {gap_s:.1f} s.")
            found = await progress(versions)
        return document_of(found, gap_s)


def document_of(found: Progress, gap_s: float | None) -> dict[str, Any]:
    """Return the JSON document of the command. Its fields are an interface."""
    return {
        "versions": [
            {
                "app": each.name,
                "role": each.role.stage,
                "workers": len(each.reports),
                "unfinished": each.waits_for,
            }
            for each in (found.speaker, found.follower)
        ],
        "partitions": [
            {
                "topic": at.partition.topic,
                "partition": at.partition.number,
                "old": at.speaker,
                "new": at.follower,
                "behind": max(0, at.speaker - at.follower),
            }
            for at in found.places
        ],
        "only_old": found.only_speaker,
        "only_new": found.only_follower,
        "counted_twice_s": {
            name: each / 1000 for name, each in sorted(found.counted_twice_ms.items())
        },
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
    for name, twice_s in document["counted_twice_s"].items():
        print_text(
            f"{name}: the first window after a cutover would overlap {twice_s:.0f} s that the "
            "active version has already emitted"
        )
