"""``onceflow savepoint``: copies an application's state to Parquet files, and inspects them."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Annotated, Any

import typer

from onceflow.cli.console_output import (
    format_utc_time,
    print_message,
    print_result,
    print_table,
    print_text,
)
from onceflow.cli.savepoint_restore import restore
from onceflow.cli.shared_options import LISTED_PARTITIONS_MAX, AllPartitionsOption, OutputOption
from onceflow.cli.target_app_options import (
    AppPath,
    BrokerOption,
    adopt_stored_facts,
    load_connected_app,
)
from onceflow.limits import HOLD_S_MAX

if TYPE_CHECKING:
    from onceflow.operate.savepoint.manifest import Manifest, SavedInput

app = typer.Typer(
    description="Back up, inspect and restore an application's state. "
    "See 'onceflow docs savepoints'.",
    no_args_is_help=True,
    epilog="Exit codes: 0 ok, 1 failure, 2 usage or configuration error, 3 Kafka, a sink or the "
    "object store is unavailable, 4 the savepoint is damaged or the command is refused.",
)

Location = Annotated[
    str,
    typer.Argument(
        metavar="LOCATION",
        description="The savepoint's own directory, or a URI such as s3://backups/shop/monday.",
        show_default=False,
    ),
]


@app.command()
def create(
    app_path: AppPath,
    location: Location,
    *,
    max_pause_s: Annotated[
        float,
        typer.Option(
            "--max-pause",
            ge=0,
            le=HOLD_S_MAX,
            description="The longest pause of the workers, in seconds. Shorter pauses are tried "
            "first.",
        ),
    ] = 8.0,
    timeout_s: Annotated[
        float,
        typer.Option(
            "--timeout",
            ge=0,
            description="Seconds to wait until a sink has all output before the cut.",
        ),
    ] = 120.0,
    broker: BrokerOption = None,
    output: OutputOption = "table",
) -> None:
    """Copy a consistent cut of all tables, offsets and records in flight to Parquet files.

    Workers may be stopped or running. Running workers pause briefly between
    two transactions. Use the code and the settings that the workers have.

    The command never overwrites a complete savepoint. If it is interrupted, the
    workers continue, and you can run it again with the same location.

    Example: onceflow savepoint create shop:app s3://backups/shop/monday
    """
    from onceflow.engine.runtime.runtime import get_runtime
    from onceflow.operate.savepoint.create import CreateOptions, create_savepoint

    application = load_connected_app(app_path, broker)
    adopt_stored_facts(application)

    async def run() -> Manifest:
        try:
            options = CreateOptions(max_pause_s, timeout_s)
            return await create_savepoint(application, location, options, print_message)
        finally:
            await get_runtime(application).clients.stop()

    summary = _summarize(location, asyncio.run(run()))
    print_result(summary, output, lambda each: _render(each, "Created", is_each=False))


@app.command()
def show(
    location: Location, *, is_each: AllPartitionsOption = False, output: OutputOption = "table"
) -> None:
    """Verify the checksums of a savepoint, and show its contents.

    The command needs neither Kafka nor the application's code. It exits with
    code 4 if the savepoint is incomplete or damaged.

    Example: onceflow savepoint show s3://backups/shop/monday
    """
    from onceflow.operate.savepoint.files import open_savepoint

    savepoint = open_savepoint(location)
    savepoint.verify(print_message)
    summary = _summarize(location, savepoint.manifest)
    print_result(summary, output, lambda each: _render(each, "Verified", is_each=is_each))


def _summarize(location: str, manifest: Manifest) -> dict[str, Any]:
    from onceflow.operate.savepoint.storage import format_location

    return {
        "location": format_location(location),
        "app": manifest.app_id,
        "cluster_id": manifest.cluster_id,
        "release": manifest.release,
        "created": format_utc_time(manifest.created_ms),
        "pauses_ms": [*manifest.pauses_ms],
        "size_bytes": sum(each.size_bytes for each in manifest.files),
        "tables": [
            {
                "table": name,
                "kind": table.definition.traits.get("kind"),
                "partitions": len(table.files),
                "rows": table.rows,
                "size_bytes": sum(each.size_bytes for each in table.files),
            }
            for name, table in manifest.tables.items()
        ],
        "inputs": [*map(_summarize_input, manifest.inputs)],
    }


def _summarize_input(saved: SavedInput) -> dict[str, Any]:
    from onceflow.decisions.commit.offset_metadata_codec import parse_marker

    marker = parse_marker(saved.marker)
    return {
        "topic": saved.topic,
        "partition": saved.number,
        "offset": saved.offset,
        "watermark": format_utc_time(marker.clock.clock_ms) if marker and marker.clock else None,
        "in_flight": saved.in_flight.rows if saved.in_flight else 0,
    }


def _render(summary: dict[str, Any], verb: str, *, is_each: bool) -> None:
    inputs = summary["inputs"]
    print_table(summary["tables"], title="Tables")
    if is_each or len(inputs) <= LISTED_PARTITIONS_MAX:
        print_table(inputs, title="Inputs")
    else:
        print_text(f"{len(inputs):,} input partitions; 'onceflow savepoint show --all' lists them.")
    if pauses_ms := summary["pauses_ms"]:
        print_text(f"The workers were paused for {', '.join(f'{e:,} ms' for e in pauses_ms)}.")
    print_text(
        f"{verb} {summary['location']}: the state of {summary['app']} at {summary['created']}, "
        f"in {summary['size_bytes']:,} bytes."
    )


app.command()(restore)
