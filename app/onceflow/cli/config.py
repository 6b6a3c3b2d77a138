"""``onceflow config``: shows the effective settings and the source of each value."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from onceflow.cli.console_output import print_result, print_table
from onceflow.cli.shared_options import OutputOption
from onceflow.cli.target_app_options import MaybeAppPath, load_effective_settings, load_runtime

if TYPE_CHECKING:
    from onceflow.engine.runtime.component_wiring import EngineComponents
    from onceflow.settings import Explained, Settings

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
        typer.Option(
            "--explain", description="Also show the source and a description of each setting."
        ),
    ] = False,
    output: OutputOption = "table",
) -> None:
    """Show the effective settings for this directory and environment. Secrets are masked.

    With MODULE:APP, the result includes the values from the application's
    arguments, broker URL and Faust settings. See 'onceflow docs settings'.

    Example: onceflow config --explain -o json

    Example: onceflow config shop:app --explain
    """
    runtime = None if app_path is None else load_runtime(app_path)
    settings = load_effective_settings() if runtime is None else runtime.context.settings
    explained = settings.explain() + _explain_consumer_sizes(settings, runtime)
    columns = ("name", "value", "source", "doc") if explain else ("name", "value")
    rows = [{column: row._asdict()[column] for column in columns} for row in explained]
    print_result(rows, output, print_table)


def _explain_consumer_sizes(
    settings: Settings, runtime: EngineComponents | None
) -> list[Explained]:
    """List the input consumer's sizes that follow the memory budget."""
    from onceflow.kafka.configuration import size_prefetching
    from onceflow.settings import KAFKA_PREFIX, Explained, Source

    buffers = settings.buffer_sizes
    if runtime is not None and not settings.is_explicit("memory_budget_bytes"):
        from onceflow.operate.check.memory_budget import needs_full_fetches

        buffers = buffers.with_full_fetches() if needs_full_fetches(runtime) else buffers
    sizes = size_prefetching(settings.kafka, buffers, brokers=1)
    rows = (
        ("queued.max.messages.kbytes", "", "KiB of records that the input consumer may prefetch."),
        (
            "fetch.max.bytes",
            " (with one broker)",
            (
                "Compressed bytes per fetch. A worker chooses the final size at startup, from the "
                "number of brokers and from whether results depend on arrival order."
            ),
        ),
    )
    return [
        Explained(KAFKA_PREFIX + name, f"{sizes[name]}{condition}", Source.DERIVED, doc)
        for name, condition, doc in rows
        if name not in settings.kafka
    ]
