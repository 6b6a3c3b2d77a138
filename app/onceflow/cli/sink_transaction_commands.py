"""``onceflow txn``: lists, shows and manually resolves transactions of two-phase-commit sinks.

``transaction_log_connection`` connects to the coordinator. ``sink_transaction_actions`` contains
the logic and formats the output.
"""

from __future__ import annotations

import asyncio
import socket
from typing import Annotated, Literal

import typer

from onceflow.cli.console_output import print_message, print_result
from onceflow.cli.shared_options import ByOption, OutputOption, with_dataclass_options
from onceflow.cli.target_app_options import AppPath, load_runtime
from onceflow.cli.transaction_log_connection import CoordinatorCliOptions
from onceflow.errors import OnceflowError
from onceflow.ids import Partition

app = typer.Typer(
    description="Inspect and resolve in-doubt transactions of two-phase-commit sinks. A "
    "transaction is in doubt if it is prepared in a sink and not yet committed or rolled back "
    "there. See 'onceflow docs in-doubt'.",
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
        description="The application, for example shop:app. With this option, the command queries "
        "the application's sinks and Kafka as well as the coordinator.",
    ),
]
Transaction = Annotated[
    str,
    typer.Argument(
        metavar="ID",
        description="The transaction id (EPOCH@INCARNATION), as shown by 'onceflow txn list'.",
    ),
]


@app.command("list")
@with_dataclass_options(CoordinatorCliOptions)
def list_transactions(
    reach: CoordinatorCliOptions,
    app_path: AppOption = None,
    *,
    ended: Annotated[
        bool,
        typer.Option("--all", description="Also list recent transactions that completed normally."),
    ] = False,
    output: OutputOption = "table",
) -> None:
    """List unfinished transactions, oldest first, followed by those with heuristic outcomes.

    A heuristic outcome means that a sink and Kafka contradict each other, for
    example because a prepared transaction was committed or rolled back
    manually.

    Example: onceflow txn list --app shop:app
    """
    from onceflow.cli.sink_transaction_actions import fetch_transaction_list, print_transactions
    from onceflow.coordinator.messages import TxnCategory

    application = None if app_path is None else load_runtime(app_path).app
    categories = [each for each in TxnCategory if ended or each is not TxnCategory.ENDED]
    document = reach.run_request(
        application, lambda options: fetch_transaction_list(options, application, categories)
    )
    print_result(document, output, print_transactions)
    if document["alarms"]:
        print_message(
            f"Reports that contradicted a recorded decision: {document['alarms']}. The recorded "
            "decisions remain in effect. '-o json' shows the most recent of these reports."
        )


@app.command()
@with_dataclass_options(CoordinatorCliOptions)
def show(
    reach: CoordinatorCliOptions,
    transaction: Transaction,
    app_path: AppOption = None,
    output: OutputOption = "table",
) -> None:
    """Show the coordinator's record of one transaction. This changes nothing.

    With --app, the command also shows the evidence in the sinks and in Kafka.
    Exit code 1 means that the transaction was not found.

    Example: onceflow txn show 7@cGF5bWVudHM --app shop:app
    """
    from onceflow.cli.sink_transaction_actions import (
        fetch_transaction_details,
        parse_transaction_id,
        print_document,
    )

    branch = parse_transaction_id(transaction)
    application = None if app_path is None else load_runtime(app_path).app
    document = reach.run_request(
        application, lambda options: fetch_transaction_details(options, application, branch)
    )
    print_result(document, output, print_document)
    if not document["is_known"]:
        more = (
            ". Add --app to search the sinks and Kafka too."
            if application is None
            else ", in the sinks or in Kafka."
        )
        print_message(f"{transaction} was not found in the coordinator's transaction log{more}")
        raise typer.Exit(1)


@app.command()
@with_dataclass_options(CoordinatorCliOptions)
def resolve(
    reach: CoordinatorCliOptions,
    app_path: AppPath,
    transaction: Transaction,
    wish: Annotated[
        Literal["commit", "abort"], typer.Argument(description="The outcome to apply.")
    ],
    *,
    force: Annotated[
        bool,
        typer.Option(
            "--force",
            description="Apply the outcome even if it contradicts the evidence. This can lose or "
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
    evidence. See 'onceflow docs in-doubt'.

    Example: onceflow txn resolve shop:app 7@cGF5bWVudHM commit
    """
    from onceflow.cli.sink_transaction_actions import (
        ManualTxnResolution,
        parse_transaction_id,
        print_document,
    )
    from onceflow.operate.resolve_transaction import TxnOutcomeVerdict

    application = load_runtime(app_path).app
    by = f"{by}@{socket.gethostname()}"
    resolution = ManualTxnResolution(
        parse_transaction_id(transaction), TxnOutcomeVerdict(wish), force, by
    )
    document = reach.run_request(application, lambda options: resolution.run(options, application))
    print_result(document, output, print_document)


@app.command("end-forgotten")
def end_forgotten(app_path: AppPath, output: OutputOption = "table") -> None:
    """Complete hanging transactions that Kafka has decided but left open in some partitions.

    A hanging transaction blocks read_committed consumers. The command commits
    or aborts each one as Kafka decided. It acts immediately; it has no dry run.

    It needs the Read ACL on __transaction_state, __consumer_offsets and every
    blocked topic, the Describe ACL on the application's transactional ids, and
    the Alter ACL on the cluster. See
    'onceflow docs reference/kafka#repair-of-hanging-transactions'.

    Example: onceflow txn end-forgotten shop:app
    """
    from onceflow.cli.sink_transaction_actions import print_document

    ended, remarks, failures = asyncio.run(_repair_hanging_transactions(app_path))
    document = {f"{p.topic}-{p.number}": _OUTCOME_NAMES[ended[p]] for p in sorted(ended)}
    if ended or not failures:
        print_result(document, output, print_document)
    for remark in remarks:
        print_message(remark)
    if failures:
        raise type(failures[0])("\n".join(dict.fromkeys(map(str, failures))))


async def _repair_hanging_transactions(
    app_path: str,
) -> tuple[dict[Partition, bool], list[str], list[OnceflowError]]:
    """Repair the application's hanging Kafka transactions.

    A transaction hangs if Kafka has decided to commit or abort it, but it is still open in a
    partition.

    Returns:
        A tuple of three items:

        - A dict that maps each repaired partition to True if its transaction was committed,
          or to False if it was aborted.
        - Notices for the user.
        - The errors of the repairs that failed.
    """
    from onceflow.kafka.hanging_transactions import (
        TRANSACTION_LOG,
        HangingTxnRepairLimits,
        has_transaction_log,
    )

    clients = load_runtime(app_path).clients
    if not await has_transaction_log(clients.admin):
        absent = (
            f"This Kafka service has no topic {TRANSACTION_LOG}, so there is nothing to repair."
        )
        return {}, [absent], []
    survey, repair = await clients.hanging_txns.repair_all_transactions(
        HangingTxnRepairLimits(_REPAIR_TIMEOUT_S, _REPAIR_LOG_BYTES)
    )
    remarks = [f"{name} was not examined: that needs the Read ACL on it." for name in survey.denied]
    remarks += [
        f"{p.topic}-{p.number} was not examined: it has no leader."
        for p in sorted(survey.leaderless)
    ]
    if not repair.ended and not repair.failures:
        remarks.append("No hanging transactions were found for this application.")
    return repair.ended, remarks, repair.failures


_REPAIR_TIMEOUT_S = 300.0
"""The seconds that ``onceflow txn end-forgotten`` may take to repair hanging transactions."""

_REPAIR_LOG_BYTES = 1 << 30
"""The maximum number of bytes to read from ``__transaction_state`` per transactional id.

``onceflow txn end-forgotten`` reads this Kafka topic when it repairs hanging transactions. The
limit is large enough for several log segments of the default size.
"""


_OUTCOME_NAMES = {True: "committed", False: "aborted"}
