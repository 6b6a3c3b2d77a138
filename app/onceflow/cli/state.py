"""``onceflow state``: shows rows of tables, as workers or the changelogs have them."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any

import typer

from onceflow.cli.option_groups import (
    ExecuteOption,
    OutputOption,
    PartitionOption,
    moment_option,
    with_options,
)
from onceflow.cli.printing import print_records, print_result, print_table, say
from onceflow.cli.target import AppPath, BrokerOption, operated_app
from onceflow.cli.txn_connection import Endpoints, Reach, Wait

if TYPE_CHECKING:
    from onceflow.engine.tables.row_layouts import RowWish
    from onceflow.http.query_api import Question
    from onceflow.operate.state.table_reader import StateAnswer

app = typer.Typer(
    help="Read or edit entries of state tables.\n\n'get' and 'scan' show committed entries, also "
    "while workers are running. They query the workers if interactive queries are enabled "
    "(http_state_token_file), and otherwise read the changelog topic. Stop all workers before "
    "'set' or 'delete'.",
    no_args_is_help=True,
    epilog="Exit codes: 0 ok, 1 key not found or failure, 2 usage or configuration error, 3 Kafka "
    "is not reachable, 4 data at risk.",
)

ROWS_SHOWN = 100
"""Rows that a command shows without ``--limit``."""


@dataclass(frozen=True, slots=True)
class Part:
    """Filters for rows."""

    window_ms: Annotated[
        int | None, moment_option("--window", "Only windows that contain this time")
    ] = None
    partition: PartitionOption = None
    changelog: Annotated[
        bool,
        typer.Option(
            "--changelog", help="Read the changelog topic instead of querying the workers."
        ),
    ] = False
    at_ms: Annotated[
        int | None,
        moment_option("--at", "Show the entries as of this time (requires state_history)"),
    ] = None
    limit: Annotated[
        int, typer.Option("--limit", min=1, max=1_000_000, help="Show at most this many entries.")
    ] = ROWS_SHOWN


TableName = Annotated[str, typer.Argument(metavar="TABLE", help="The table's name.")]


@app.command()
@with_options(Part)
def get(
    part: Part,
    app_path: AppPath,
    table: TableName,
    key: Annotated[
        str,
        typer.Argument(
            metavar="KEY", help="The key: a string, a number, or JSON such as '[\"a\", 1]'."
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
    from onceflow.engine.tables.row_layouts import RowWish, forms_of_key
    from onceflow.http.query_api import Question

    wish = RowWish(keys=frozenset(forms_of_key(key)), moment_ms=part.window_ms)
    asked = Question(table, key, from_ms=part.window_ms, to_ms=part.window_ms)
    answer = _show(operated_app(app_path, broker), asked, part, wish, output)
    if not answer.rows:
        say(f"{table} has no entry with the key {key!r}")
        raise typer.Exit(1)


@app.command()
@with_options(Part)
def scan(
    part: Part,
    app_path: AppPath,
    table: TableName,
    prefix: Annotated[
        str, typer.Option("--prefix", help="Only keys that begin with this prefix.")
    ] = "",
    broker: BrokerOption = None,
    output: OutputOption = "table",
) -> None:
    """Show the entries of a table, ordered by partition and key.

    Example: onceflow state scan shop:app totals --prefix al --limit 20
    """
    from onceflow.engine.tables.row_layouts import RowWish, forms_of_prefix
    from onceflow.http.query_api import Question

    wish = RowWish(prefixes=forms_of_prefix(prefix), moment_ms=part.window_ms)
    asked = Question(table, prefix=prefix, from_ms=part.window_ms, to_ms=part.window_ms)
    answer = _show(operated_app(app_path, broker), asked, part, wish, output)
    if answer.is_cut:
        say(f"there are more entries; use --limit to show more than {part.limit}")


def _show(
    found: Any, asked: Question, part: Part, wish: RowWish, output: OutputOption
) -> StateAnswer:
    """Ask workers for rows, or read them, and print them."""
    from onceflow.cli.record_output import document_of, print_rows
    from onceflow.engine.runtime.runtime import runtime_of
    from onceflow.operate.progress import progress
    from onceflow.operate.state.table_reader import ask_workers, find_source, read_state

    source = asyncio.run(find_source(found, asked.table, part.partition))
    answer = past = None
    if part.at_ms is not None:
        from onceflow.operate.replay.state_history import ends_at

        past = ends_at(found, source, wish, part.at_ms)
    elif not part.changelog:
        asked = asked._replace(partitions=source.numbers, limit=part.limit)
        answer = asyncio.run(ask_workers(found, source, asked))
    if answer is None:
        tell = progress(f"reading {source.topic}", say)
        answer = read_state(runtime_of(found).clients.config, source, wish, part.limit, tell, past)
    if output == "table":
        print_rows(answer)
    else:
        print_records(document_of(answer))
    return answer


Key = Annotated[str, typer.Argument(metavar="KEY", help="The key, as for 'state get'.")]


@dataclass(frozen=True, slots=True)
class ByHand:
    """Where the row is, and the connection to the transaction register."""

    partition: PartitionOption = None
    broker: BrokerOption = None
    endpoints: Endpoints = None
    timeout_s: Wait = 30.0


@app.command("set")
@with_options(ByHand)
def set_row(
    by_hand: ByHand,
    app_path: AppPath,
    table: TableName,
    key: Key,
    value: Annotated[str, typer.Argument(metavar="VALUE", help="The new value: JSON or a string.")],
    *,
    execute: ExecuteOption = False,
    output: OutputOption = "table",
) -> None:
    """Set a table entry in a transaction, and show its previous value.

    The command is a dry run unless you pass --execute. Stop all workers first;
    otherwise --execute changes nothing and exits with code 4.

    Example: onceflow state set shop:app totals alice 300 --execute
    """
    _change(by_hand, app_path, (table, key, value), output, is_executed=execute)


@app.command()
@with_options(ByHand)
def delete(
    by_hand: ByHand,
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
    _change(by_hand, app_path, (table, key, None), output, is_executed=execute)


def _change(
    by_hand: ByHand,
    app_path: str,
    wished: tuple[str, str, str | None],
    output: OutputOption,
    *,
    is_executed: bool,
) -> None:
    from onceflow.cli.record_output import text_of
    from onceflow.cli.reset import stopped_app
    from onceflow.operate.reset.execute import look
    from onceflow.operate.reset.planning import ResetWish
    from onceflow.operate.state.table_reader import find_source
    from onceflow.operate.state_edit import do_change, plan_change, upgrade_caveat

    reach = Reach(endpoints=by_hand.endpoints, timeout_s=by_hand.timeout_s)
    found, in_doubt = stopped_app(app_path, by_hand.broker, reach)
    table, key, value = wished
    source = asyncio.run(find_source(found, table, by_hand.partition))
    caveat = asyncio.run(upgrade_caveat(found, table))
    change = plan_change(found, source, key, value)
    if is_executed:
        do_change(found, change, asyncio.run(look(found, ResetWish(), in_doubt)))
    row = {"table": table, "partition": change.partition.number, **change.shown}
    shown = {name: None if each is None else text_of(each) for name, each in row.items()}
    print_result({**row, "is_executed": is_executed}, output, lambda _: print_table([shown]))
    if caveat:
        say(caveat)
    if not is_executed:
        say("dry run: nothing was changed; add --execute to apply the change")
