"""``onceflow txn``: lists and shows transactions with two-phase sinks, and ends them by hand.

``txn_reach`` connects to the register, ``txn_doing`` does the work and makes the output.
"""

from __future__ import annotations

import asyncio
import socket
from typing import Annotated, Literal

import typer

from onceflow.cli.option_groups import ByOption, OutputOption, with_options
from onceflow.cli.printing import print_result, say
from onceflow.cli.target import AppPath, runtime_at
from onceflow.cli.txn_connection import Reach
from onceflow.errors import OnceflowError
from onceflow.ids import Partition

app = typer.Typer(
    help="Inspect and resolve in-doubt transactions of two-phase-commit sinks. A transaction is in "
    "doubt if it is prepared in a sink and not yet committed or rolled back there. See "
    "app/docs/in-doubt.md.",
    no_args_is_help=True,
    epilog="Exit codes: 0 success, 1 failure or rejected request, 2 usage or configuration error, "
    "3 Kafka, a sink or the coordinator is unavailable, 4 data at risk.",
)

AppOption = Annotated[
    str | None,
    typer.Option(
        "--app",
        "-A",
        metavar="MODULE:APP",
        help="The application, for example shop:app. With this option, the command queries the "
        "application's sinks and Kafka as well as the coordinator.",
    ),
]
Transaction = Annotated[
    str,
    typer.Argument(
        metavar="ID",
        help="The transaction id (EPOCH@INCARNATION), as shown by 'onceflow txn list'.",
    ),
]


@app.command("list")
@with_options(Reach)
def list_transactions(
    reach: Reach,
    app_path: AppOption = None,
    *,
    ended: Annotated[
        bool, typer.Option("--all", help="Also list recent transactions that completed normally.")
    ] = False,
    output: OutputOption = "table",
) -> None:
    """List unfinished transactions, oldest first, followed by those with heuristic outcomes.

    A heuristic outcome means that a sink and Kafka contradict each other, for
    example because a prepared transaction was committed or rolled back
    manually.

    Example: onceflow txn list --app shop:app
    """
    from onceflow.cli.txn_actions import listed, print_transactions
    from onceflow.coordinator.messages import TxnStanding

    found = None if app_path is None else runtime_at(app_path).app
    standings = [each for each in TxnStanding if ended or each is not TxnStanding.ENDED]
    document = reach.ask(found, lambda options: listed(options, found, standings))
    print_result(document, output, print_transactions)
    if document["alarms"]:
        say(
            f"Reports that contradicted a recorded decision: {document['alarms']}. The recorded "
            "decisions remain in effect. '-o json' shows the most recent of these reports."
        )


@app.command()
@with_options(Reach)
def show(
    reach: Reach,
    transaction: Transaction,
    app_path: AppOption = None,
    output: OutputOption = "table",
) -> None:
    """Show the coordinator's record of one transaction. This changes nothing.

    With --app, the command also shows the evidence in the sinks and in Kafka.
    Exit code 1 means that the transaction was not found.

    Example: onceflow txn show 7@cGF5bWVudHM --app shop:app
    """
    from onceflow.cli.txn_actions import print_document, read_id, shown

    branch = read_id(transaction)
    found = None if app_path is None else runtime_at(app_path).app
    document = reach.ask(found, lambda options: shown(options, found, branch))
    print_result(document, output, print_document)
    if not document["is_known"]:
        more = (
            ". Add --app to search the sinks and Kafka too."
            if found is None
            else ", in the sinks or in Kafka."
        )
        say(f"{transaction} was not found in the coordinator's transaction log{more}")
        raise typer.Exit(1)


@app.command()
@with_options(Reach)
def resolve(
    reach: Reach,
    app_path: AppPath,
    transaction: Transaction,
    wish: Annotated[Literal["commit", "abort"], typer.Argument(help="The outcome to apply.")],
    *,
    force: Annotated[
        bool,
        typer.Option(
            "--force",
            help="Apply the outcome even if it contradicts the evidence. This can lose or "
            "duplicate rows, and is permanently recorded as a heuristic outcome.",
        ),
    ] = False,
    by: ByOption = "somebody",
    output: OutputOption = "table",
) -> None:
    """Commit or abort a prepared transaction manually, in every sink that still has it.

    The command acts immediately; it has no dry run. Workers resolve in-doubt
    transactions automatically when they start, so you rarely need it.

    The command first fences the worker that began the transaction. It then
    reads the evidence: the commit markers of all partitions in Kafka, and the
    marker rows in all sinks. It rejects an outcome that contradicts the
    evidence. See app/docs/in-doubt.md.

    Example: onceflow txn resolve shop:app 7@cGF5bWVudHM commit
    """
    from onceflow.cli.txn_actions import Resolving, print_document, read_id
    from onceflow.operate.resolve_transaction import TxnVerdict

    found = runtime_at(app_path).app
    by = f"{by}@{socket.gethostname()}"
    resolving = Resolving(read_id(transaction), TxnVerdict(wish), force, by)
    document = reach.ask(found, lambda options: resolving.run(options, found))
    print_result(document, output, print_document)


@app.command("end-forgotten")
def end_forgotten(app_path: AppPath, output: OutputOption = "table") -> None:
    """Complete hanging transactions that Kafka has decided but left open in some partitions.

    A hanging transaction blocks read_committed consumers. The command commits
    or aborts each one as Kafka decided. It acts immediately; it has no dry run.

    It needs the Read ACL on __transaction_state, __consumer_offsets and every
    blocked topic, the Describe ACL on the application's transactional ids, and
    the Alter ACL on the cluster. See "Repair of hanging transactions" in
    app/docs/reference/kafka.md.

    Example: onceflow txn end-forgotten shop:app
    """
    from onceflow.cli.txn_actions import print_document

    ended, remarks, failures = asyncio.run(_end_forgotten(app_path))
    document = {f"{p.topic}-{p.number}": _ENDS[ended[p]] for p in sorted(ended)}
    if ended or not failures:
        print_result(document, output, print_document)
    for remark in remarks:
        say(remark)
    if failures:
        raise type(failures[0])("\n".join(dict.fromkeys(map(str, failures))))


async def _end_forgotten(
    app_path: str,
) -> tuple[dict[Partition, bool], list[str], list[OnceflowError]]:
    """Return the repaired partitions, remarks for the operator, and what could not be repaired."""
    from onceflow.kafka.hanging_transactions import TRANSACTION_LOG, Budget, has_transaction_log

    clients = runtime_at(app_path).clients
    if not await has_transaction_log(clients.admin):
        absent = (
            f"This Kafka service has no topic {TRANSACTION_LOG}, so there is nothing to repair."
        )
        return {}, [absent], []
    survey, repair = await clients.forgotten.end_all(Budget(_REPAIR_S, _REPAIR_LOG_BYTES))
    remarks = [f"{name} was not examined: that needs the Read ACL on it." for name in survey.denied]
    remarks += [
        f"{p.topic}-{p.number} was not examined: it has no leader."
        for p in sorted(survey.leaderless)
    ]
    if not repair.ended and not repair.failures:
        remarks.append("No hanging transactions were found for this application.")
    return repair.ended, remarks, repair.failures


_REPAIR_S = 300.0
"""The time limit of ``end-forgotten``."""

_REPAIR_LOG_BYTES = 1 << 30
"""How much of the transaction log it reads per id: several segments of the default size."""


_ENDS = {True: "committed", False: "aborted"}
