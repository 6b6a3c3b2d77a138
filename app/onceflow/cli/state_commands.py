"""``onceflow state``: reads and edits the entries of an application's tables.

Entries are read either from the running workers or from the changelog topics.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any, Literal

import typer

from onceflow.cli.accept_option import accept_option
from onceflow.cli.console_output import (
    print_lossless_json,
    print_message,
    print_result,
    print_table,
)
from onceflow.cli.shared_options import (
    ExecuteOption,
    OutputOption,
    PartitionOption,
    timestamp_option,
    with_dataclass_options,
)
from onceflow.cli.state_import import import_file
from onceflow.cli.target_app_options import (
    AppPath,
    BrokerOption,
    adopt_stored_facts,
    load_connected_app,
    load_stopped_app,
)
from onceflow.cli.transaction_log_connection import CoordinatorCliOptions, Endpoints, TimeoutOption
from onceflow.decisions.harms import HarmName

if TYPE_CHECKING:
    from onceflow.engine.tables.row_decoders import RowFilter
    from onceflow.http.query_api import StateQuery
    from onceflow.operate.state.table_reader import StateQueryResult

app = typer.Typer(
    description="Read or edit entries of state tables.\n\n'get' and 'scan' show committed "
    "entries, also while workers are running. They query the workers if interactive queries are "
    "enabled (http_state_token_file), and otherwise read the changelog topic. Stop all workers "
    "before 'set', 'delete', 'import' or 'repair'.",
    no_args_is_help=True,
    epilog="Exit codes: 0 ok, 1 key not found or failure, 2 usage or configuration error, 3 Kafka "
    "is not reachable, 4 data at risk.",
)

DEFAULT_ENTRY_LIMIT = 100
"""Number of entries that a command prints without ``--limit``."""


@dataclass(frozen=True, slots=True)
class StateQueryOptions:
    """Command-line options that select which table entries to read, and where to read them."""

    window_ms: Annotated[
        int | None, timestamp_option("--window", "Only windows that contain this time")
    ] = None
    partition: PartitionOption = None
    changelog: Annotated[
        bool,
        typer.Option(
            "--changelog", description="Read the changelog topic instead of querying the workers."
        ),
    ] = False
    at_ms: Annotated[
        int | None,
        timestamp_option("--at", "Show the entries as of this time (requires state_history)"),
    ] = None
    limit: Annotated[
        int,
        typer.Option("--limit", ge=1, le=1_000_000, description="Show at most this many entries."),
    ] = DEFAULT_ENTRY_LIMIT
    accepted: Annotated[list[str] | None, accept_option(HarmName.INCOMPLETE_STATE)] = None


TableName = Annotated[str, typer.Argument(metavar="TABLE", description="The table's name.")]


@app.command()
@with_dataclass_options(StateQueryOptions)
def get(
    part: StateQueryOptions,
    app_path: AppPath,
    table: TableName,
    key: Annotated[
        str,
        typer.Argument(
            metavar="KEY", description="The key: a string, a number, or JSON such as '[\"a\", 1]'."
        ),
    ],
    broker: BrokerOption = None,
    output: OutputOption = "table",
) -> None:
    """Show the value of a key. In a windowed table, show its value in each window.

    In a set table, show the members of the set. The exit code is 1 if the key
    does not exist.

    Example: onceflow state get shop:app totals alice

    Example: onceflow state get shop:app totals alice --at 2h
    """
    from onceflow.engine.tables.row_decoders import RowFilter, iter_key_encodings
    from onceflow.http.query_api import StateQuery

    selection = RowFilter(keys=frozenset(iter_key_encodings(key)), timestamp_ms=part.window_ms)
    query = StateQuery(table, key, from_ms=part.window_ms, to_ms=part.window_ms)
    result = _query_and_print_entries(
        load_connected_app(app_path, broker), query, part, selection, output
    )
    if not result.rows:
        print_message(f"{table} has no entry with the key {key!r}")
        raise typer.Exit(1)


@app.command()
@with_dataclass_options(StateQueryOptions)
def scan(
    part: StateQueryOptions,
    app_path: AppPath,
    table: TableName,
    prefix: Annotated[
        str, typer.Option("--prefix", description="Only keys that begin with this prefix.")
    ] = "",
    broker: BrokerOption = None,
    output: OutputOption = "table",
) -> None:
    """Show the entries of a table, ordered by partition and key.

    Example: onceflow state scan shop:app totals --prefix al --limit 20
    """
    from onceflow.engine.tables.row_decoders import RowFilter
    from onceflow.http.query_api import StateQuery
    from onceflow.serialization.tables.key_prefixes import prefix_encodings

    selection = RowFilter(prefixes=prefix_encodings(prefix), timestamp_ms=part.window_ms)
    query = StateQuery(table, prefix=prefix, from_ms=part.window_ms, to_ms=part.window_ms)
    result = _query_and_print_entries(
        load_connected_app(app_path, broker), query, part, selection, output
    )
    if result.is_cut:
        print_message(f"there are more entries; use --limit to show more than {part.limit}")


def _query_and_print_entries(
    application: Any,
    query: StateQuery,
    options: StateQueryOptions,
    selection: RowFilter,
    output: OutputOption,
) -> StateQueryResult:
    """Fetch the selected table entries, print them, and return them.

    The entries come either from the running workers or from the table's changelog topic.
    """
    from onceflow.cli.record_formatting import build_state_document, print_state_entries
    from onceflow.engine.runtime.runtime import get_runtime
    from onceflow.operate.progress_reporting import create_progress_reporter
    from onceflow.operate.repair.changelog_check import survey_changelogs
    from onceflow.operate.state.table_reader import (
        find_table_changelog,
        query_workers_for_table_entries,
        read_state_from_changelog,
    )

    source = asyncio.run(find_table_changelog(application, query.table, options.partition))
    result = changelog_ends = None
    if options.at_ms is not None:
        from onceflow.operate.replay.state_history import (
            find_changelog_end_offsets_at_time,
            rewind_ttl_cutoffs,
        )

        changelog_ends = find_changelog_end_offsets_at_time(
            application, source, selection, options.at_ms
        )
        source = rewind_ttl_cutoffs(application, source, options.at_ms)
    elif not options.changelog:
        query = query._replace(partitions=source.numbers, limit=options.limit)
        result = asyncio.run(query_workers_for_table_entries(application, source, query))
    if result is None:
        survey = asyncio.run(survey_changelogs(application, source.topic))
        survey.require_readable(options.accepted or (), print_message)
        report_progress = create_progress_reporter(f"reading {source.topic}", print_message)
        result = read_state_from_changelog(
            get_runtime(application).clients.config,
            source,
            selection,
            options.limit,
            report_progress,
            changelog_ends,
        )
    if output == "table":
        print_state_entries(result)
    else:
        print_lossless_json(build_state_document(result))
    return result


Key = Annotated[str, typer.Argument(metavar="KEY", description="The key, as for 'state get'.")]


@dataclass(frozen=True, slots=True)
class StateEditOptions:
    """The command-line options of ``onceflow state set`` and ``state delete``.

    They select the partition, the Kafka brokers and the coordinator.
    """

    partition: PartitionOption = None
    broker: BrokerOption = None
    endpoints: Endpoints = None
    timeout_s: TimeoutOption = 30.0


@app.command("set")
@with_dataclass_options(StateEditOptions)
def set_row(
    by_hand: StateEditOptions,
    app_path: AppPath,
    table: TableName,
    key: Key,
    value: Annotated[
        str, typer.Argument(metavar="VALUE", description="The new value: JSON or a string.")
    ],
    *,
    execute: ExecuteOption = False,
    output: OutputOption = "table",
) -> None:
    """Set a table entry in a transaction, and show its previous value.

    The command is a dry run unless you pass --execute. Stop all workers first;
    otherwise --execute changes nothing and exits with code 4.

    Example: onceflow state set shop:app totals alice 300 --execute
    """
    _set_or_delete_table_entry(by_hand, app_path, (table, key, value), output, is_executed=execute)


@app.command()
@with_dataclass_options(StateEditOptions)
def delete(
    by_hand: StateEditOptions,
    app_path: AppPath,
    table: TableName,
    key: Key,
    *,
    execute: ExecuteOption = False,
    output: OutputOption = "table",
) -> None:
    """Delete a table entry in a transaction, and show its previous value.

    The command is a dry run unless you pass --execute. Stop all workers first;
    otherwise --execute changes nothing and exits with code 4.

    Example: onceflow state delete shop:app totals alice --execute
    """
    _set_or_delete_table_entry(by_hand, app_path, (table, key, None), output, is_executed=execute)


def _set_or_delete_table_entry(
    options: StateEditOptions,
    app_path: str,
    edit: tuple[str, str, str | None],
    output: OutputOption,
    *,
    is_executed: bool,
) -> None:
    from onceflow.cli.record_formatting import format_json_value
    from onceflow.cli.reset import load_app_and_in_doubt_txns
    from onceflow.operate.repair.changelog_check import survey_changelogs
    from onceflow.operate.state.table_reader import find_table_changelog
    from onceflow.operate.state_edit import (
        apply_state_edit,
        describe_upgrade_caveat,
        plan_state_edit,
    )
    from onceflow.operate.stopped_app.inspection import read_app_state

    coordinator = CoordinatorCliOptions(endpoints=options.endpoints, timeout_s=options.timeout_s)
    application, in_doubt = load_app_and_in_doubt_txns(
        app_path, options.broker, coordinator, is_executed=is_executed
    )
    table, key, value = edit
    source = asyncio.run(find_table_changelog(application, table, options.partition))
    caveat = asyncio.run(describe_upgrade_caveat(application, table))
    asyncio.run(survey_changelogs(application, source.topic)).require_complete(application.conf.id)
    adopt_stored_facts(application)
    change = plan_state_edit(application, source, key, value)
    if is_executed:
        apply_state_edit(application, change, asyncio.run(read_app_state(application, in_doubt)))
    row = {"table": table, "partition": change.partition.number, **change.shown}
    formatted = {
        name: None if each is None else format_json_value(each) for name, each in row.items()
    }
    print_result({**row, "is_executed": is_executed}, output, lambda _: print_table([formatted]))
    if caveat:
        print_message(caveat)
    if not is_executed:
        print_message("dry run: nothing was changed; add --execute to apply the change")


app.command("import")(import_file)


@app.command()
def repair(
    app_path: AppPath,
    *,
    accept_loss: Annotated[
        Literal["store", "changelog"] | None,
        typer.Option(
            "--accept-loss",
            description="Where this machine has no complete state store, continue with this "
            "incomplete copy. The updates that it lacks are lost.",
        ),
    ] = None,
    execute: ExecuteOption = False,
    broker: BrokerOption = None,
    output: OutputOption = "table",
) -> None:
    """Rewrite changelogs that have lost records, from this machine's state stores.

    The command is a dry run unless you pass --execute. Stop all workers first.
    It exits with code 4 if a changelog partition is left unrepaired; then run
    it on the other machines. If it is interrupted, run it again. See
    'onceflow docs disaster-recovery'.

    Example: onceflow state repair shop:app --execute
    """
    from onceflow.operate.repair.execute import execute_repairs
    from onceflow.operate.repair.planning import (
        RepairSource,
        plan_repairs,
        require_all_repaired,
    )

    application = load_stopped_app(app_path, broker)
    accepted = None if accept_loss is None else RepairSource(accept_loss)
    repairs = asyncio.run((execute_repairs if execute else plan_repairs)(application, accepted))
    rows = [each.describe() for each in repairs]
    print_result(
        {"partitions": rows, "is_executed": execute},
        output,
        lambda _: print_table(rows) if rows else print_message("no changelog has lost records"),
    )
    if rows and not execute:
        print_message("dry run: nothing was changed; add --execute to apply the change")
    require_all_repaired(repairs)
