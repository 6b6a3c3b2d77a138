"""``onceflow meta kv``: reads and writes the coordinator's small key-value store.

The store is meant for administration and tests. These commands treat keys and values as UTF-8 text.
Bytes that are not valid UTF-8 are shown as backslash escapes.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from onceflow.cli.console_output import print_json, print_message, print_text
from onceflow.cli.coordinator_options import CoordinatorConnectionOptions
from onceflow.cli.shared_options import OutputOption, with_dataclass_options
from onceflow.text_sanitizing import escape_controls, format_one_line

if TYPE_CHECKING:
    from onceflow_consensus.client import GroupClient
    from onceflow_consensus.kv import Command, Query


app = typer.Typer(
    description="Use the coordinator cluster's small key-value store, for administration and "
    "tests.",
    no_args_is_help=True,
    epilog="Exit codes: 0 success; 1 the key does not exist or the comparison failed; 2 usage "
    "error; 3 the coordinator cluster is unreachable.",
)

Key = Annotated[str, typer.Argument(description="The key.")]


_Consistency = Annotated[
    Literal["linearizable", "session", "stale"],
    typer.Option(
        "--consistency",
        description="linearizable: the result includes every write that was acknowledged before "
        "the read. session: the result includes all writes up to --min-index. stale: the result "
        "is the local state of the node that responds, no older than --max-age-ms if that is set.",
    ),
]


@app.command()
@with_dataclass_options(CoordinatorConnectionOptions)
def put(
    connection: CoordinatorConnectionOptions,
    key: Key,
    value: Annotated[str, typer.Argument(description="The value.")],
    output: OutputOption = "table",
) -> None:
    """Set a key. The command retries until --timeout; the write is applied at most once.

    Example: onceflow meta kv put greeting hello
    """
    from onceflow_consensus.kv import Put

    _submit_write(connection, Put(key.encode(), value.encode()), output)


@app.command()
@with_dataclass_options(CoordinatorConnectionOptions)
def cas(
    connection: CoordinatorConnectionOptions,
    key: Key,
    expected: Annotated[
        str,
        typer.Argument(
            description="The expected current value, or the expected version with --by version."
        ),
    ],
    value: Annotated[str, typer.Argument(description="The value to set.")],
    by: Annotated[
        Literal["value", "version"],
        typer.Option(
            "--by",
            description="Compare the value or the version. Version 0 means that the key must not "
            "exist.",
        ),
    ] = "value",
    output: OutputOption = "table",
) -> None:
    """Compare and set: change a key only if it has the expected value or version.

    If the comparison fails, nothing is changed and the exit code is 1.

    Example: onceflow meta kv cas greeting hello goodbye
    """
    from onceflow_consensus.kv import PutIfValueMatches, PutIfVersionMatches

    if by == "value":
        command: Command = PutIfValueMatches(key.encode(), expected.encode(), value.encode())
    elif expected.isascii() and expected.isdigit():
        command = PutIfVersionMatches(key.encode(), int(expected), value.encode())
    else:
        raise typer.BadParameter(f"{expected!r} is not a valid version (a non-negative integer)")
    _submit_write(connection, command, output)


@app.command()
@with_dataclass_options(CoordinatorConnectionOptions)
def delete(
    connection: CoordinatorConnectionOptions, key: Key, output: OutputOption = "table"
) -> None:
    """Delete a key. The exit code is 1 if the key does not exist.

    Example: onceflow meta kv delete greeting
    """
    from onceflow_consensus.kv import DeleteKeyCommand

    _submit_write(connection, DeleteKeyCommand(key.encode()), output)


@app.command()
@with_dataclass_options(CoordinatorConnectionOptions)
def get(
    connection: CoordinatorConnectionOptions,
    key: Key,
    consistency: _Consistency = "linearizable",
    min_index: Annotated[
        int,
        typer.Option(
            "--min-index",
            ge=0,
            description="With --consistency session: the 'index' of an earlier response (see -o "
            "json).",
        ),
    ] = 0,
    max_age_ms: Annotated[
        int,
        typer.Option(
            "--max-age-ms",
            ge=0,
            description="With --consistency stale: the maximum age in ms. 0 means no limit.",
        ),
    ] = 0,
    output: OutputOption = "table",
) -> None:
    """Print the value of a key. The exit code is 1 if the key does not exist.

    Example: onceflow meta kv get greeting --consistency stale
    """
    from onceflow_consensus.kv import Get, GetValueResponse

    query = Get(key.encode())
    index, response = _run_kv_query(
        connection, query, GetValueResponse, consistency, min_index, max_age_ms
    )
    value = _decode_text(response.value) if response.version else None
    if output == "json":
        print_json({"key": key, "value": value, "version": response.version, "index": index})
    elif value is not None:
        # Escape control characters only on a terminal; pipes and files get the exact value.
        typer.echo(escape_controls(value) if sys.stdout.isatty() else value)
    if value is None:
        print_message(f"key {key!r} does not exist")
        raise typer.Exit(1)


@app.command()
@with_dataclass_options(CoordinatorConnectionOptions)
def scan(
    connection: CoordinatorConnectionOptions,
    prefix: Annotated[
        str, typer.Argument(description="List only keys with this prefix. Default: all keys.")
    ] = "",
    after: Annotated[
        str, typer.Option(description="Start after this key, to get the next page.")
    ] = "",
    limit: Annotated[
        int, typer.Option(ge=1, le=1_000, description="Maximum number of keys per page.")
    ] = 1_000,
    consistency: _Consistency = "linearizable",
    output: OutputOption = "table",
) -> None:
    """List keys in order, page by page, with their versions and values.

    Example: onceflow meta kv scan app/ --limit 20
    """
    from onceflow_consensus.kv import PrefixScanQuery, ScanPageResponse

    query = PrefixScanQuery(prefix.encode(), after.encode(), limit)
    index, page = _run_kv_query(connection, query, ScanPageResponse, consistency)
    rows = [(_decode_text(key), _decode_text(value), version) for key, value, version in page.rows]
    if output == "json":
        found = [{"key": key, "value": value, "version": version} for key, value, version in rows]
        print_json({"keys": found, "more": page.more, "index": index})
        return
    for key, value, version in rows:
        print_text(f"{format_one_line(key)}\t{version}\t{format_one_line(value)}")
    if page.more:
        print_message(f"there are more keys; continue with --after {rows[-1][0]!r}")


def _submit_write(
    connection: CoordinatorConnectionOptions, command: Command, output: OutputOption
) -> None:
    from onceflow.cli.coordinator_requests import run_with_coordinator_client
    from onceflow_consensus import kv

    async def submit(client: GroupClient) -> tuple[int, bytes]:
        response = await client.submit(kv.encode_command(command))
        return client.seen_index, response

    index, response = run_with_coordinator_client(connection, submit)
    result = kv.decode_response(response)
    if isinstance(result, kv.InvalidRequestResponse):
        raise typer.BadParameter(result.reason)
    if not isinstance(
        result, kv.KeyWrittenResponse | kv.CompareFailedResponse | kv.KeyDeletedResponse
    ):
        raise typer.BadParameter(f"unexpected response from the coordinator cluster: {result}")
    is_done = not isinstance(result, kv.CompareFailedResponse) and result.version > 0
    if output == "json":
        document = {"key": _decode_text(command.key), "done": is_done, "version": result.version}
        print_json(document | {"index": index})
    elif is_done:
        print_text(f"version {result.version}")
    if not is_done:
        found = f"it has version {result.version}" if result.version else "the key does not exist"
        print_message(f"{_decode_text(command.key)!r} was not changed: {found}")
        raise typer.Exit(1)


def _run_kv_query[Answer](
    connection: CoordinatorConnectionOptions,
    query: Query,
    response_type: type[Answer],
    consistency: _Consistency,
    min_index: int = 0,
    max_age_ms: int = 0,
) -> tuple[int, Answer]:
    """Send a query to the coordinator's key-value store, and return (log index, response).

    The Raft log index shows how recent the response is. If ``consistency`` is "session", the index
    must be at least ``min_index``. If it is "stale", the data may be at most ``max_age_ms`` old (0
    means no limit).

    If the response is not an instance of ``response_type``, raise ``typer.BadParameter``.
    """
    from onceflow.cli.coordinator_requests import run_with_coordinator_client
    from onceflow_consensus.kv import decode_response, encode_query
    from onceflow_consensus.transport.codec import QueryConsistencyLevel

    async def send_query(client: GroupClient) -> tuple[int, bytes]:
        client.seen_index = min_index
        chosen = QueryConsistencyLevel[consistency.upper()]
        result = await client.query(encode_query(query), chosen, max_age_ms)
        return client.seen_index, result

    index, result = run_with_coordinator_client(connection, send_query)
    response = decode_response(result)
    if not isinstance(response, response_type):
        raise typer.BadParameter(f"the coordinator cluster rejected the query: {response}")
    return index, response


def _decode_text(content: bytes) -> str:
    return content.decode("utf-8", "backslashreplace")
