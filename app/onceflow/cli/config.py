"""``onceflow config``: shows the effective settings and the source of each value."""

from __future__ import annotations

from typing import Annotated

import typer

from onceflow.cli.console_output import print_result, print_table
from onceflow.cli.shared_options import OutputOption
from onceflow.cli.target_app_options import MaybeAppPath, load_effective_settings, load_runtime

app = typer.Typer()


@app.command(
    epilog="Exit codes: 0 success; 2 usage or configuration error. This command does not connect "
    "to Kafka."
)
def config(
    app_path: MaybeAppPath = None,
    *,
    explain: Annotated[
        bool,
        typer.Option("--explain", help="Also show the source and a description of each setting."),
    ] = False,
    output: OutputOption = "table",
) -> None:
    """Show the effective settings for this directory and environment. Secrets are masked.

    With MODULE:APP, the result includes the values from the application's
    arguments, broker URL and Faust settings. See 'onceflow docs settings'.

    Example: onceflow config --explain -o json

    Example: onceflow config shop:app --explain
    """
    settings = (
        load_effective_settings() if app_path is None else load_runtime(app_path).context.settings
    )
    columns = ("name", "value", "source", "doc") if explain else ("name", "value")
    rows = [{column: row._asdict()[column] for column in columns} for row in settings.explain()]
    print_result(rows, output, print_table)
