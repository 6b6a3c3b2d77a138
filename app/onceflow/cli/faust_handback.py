"""``onceflow handback``: makes an application's changelogs readable by plain Faust."""

from __future__ import annotations

import asyncio
from typing import Annotated

import typer

from onceflow.cli.accept_option import accept_option
from onceflow.cli.console_output import print_message, print_text
from onceflow.cli.target_app_options import AppPath, load_stopped_app
from onceflow.decisions.harms import HarmName

app = typer.Typer()


@app.command()
def handback(
    app_path: AppPath,
    accepted: Annotated[
        list[str] | None, accept_option(HarmName.UNDELIVERED_ROWS, HarmName.SKIPPED_INPUT)
    ] = None,
) -> None:
    """Prepare the changelogs of a stopped application for a rollback to Faust.

    The command acts immediately; it has no dry run. It appends records to the
    changelog topics, so that Faust restores only committed state from them.

    To roll back, stop all workers, run this command, change the broker URL
    back, and start the workers. Faust resumes at the committed offsets. See
    'onceflow docs migrating-from-faust'.

    Example: onceflow handback shop:app
    """
    from onceflow.operate.faust_changelog_repair import prepare_changelogs_for_faust

    for partition, records in asyncio.run(
        prepare_changelogs_for_faust(
            load_stopped_app(app_path, None), print_message, accepted or ()
        )
    ):
        noun = "record" if records == 1 else "records"
        print_text(f"{partition.topic}[{partition.number}]: {records} {noun} added")
