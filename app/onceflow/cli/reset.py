"""``onceflow reset``: empties a stopped application's tables and sets its offsets.

``operate.reset_review`` plans the reset, and ``operate.reset.execute`` performs it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any

import typer

from onceflow.cli.accept_option import accept_option
from onceflow.cli.console_output import print_message, print_result, print_table, print_text
from onceflow.cli.shared_options import (
    LISTED_PARTITIONS_MAX,
    TIMESTAMP_FORMATS,
    AllPartitionsOption,
    ExecuteOption,
    OutputOption,
    parse_argument_with_regex,
    parse_time_argument,
    with_dataclass_options,
)
from onceflow.cli.target_app_options import (
    AppPath,
    BrokerOption,
    load_connected_app,
    load_stopped_app,
)
from onceflow.cli.transaction_log_connection import CoordinatorCliOptions, Endpoints, TimeoutOption
from onceflow.decisions.harms import REWIND_HARMS, HarmName
from onceflow.errors import ConfigError
from onceflow.ids import Partition

if TYPE_CHECKING:
    from onceflow.operate.reset.lost_input import LostInput
    from onceflow.operate.reset.planning import ResetPlan, ResetRequest

app = typer.Typer()

_OFFSET_METAVAR = "TOPIC:PARTITION=OFFSET"

UNCHANGED_BY_RESET = (
    "output topics",
    "rows in sinks",
    "rows that are waiting in outboxes, and the progress rows of outbox sinks",
    "the dead-letter queue",
    "the coordinator's transaction log",
)
"""Text for the output of ``onceflow reset``. It lists the data that a reset does not change."""


@dataclass(frozen=True, slots=True)
class ResetCliOptions:
    """The options of ``onceflow reset``, such as where to start reading the input.

    They also specify how to connect to the coordinator.
    """

    to: Annotated[
        str,
        typer.Option(
            "--to",
            description="Where to start reading the input: earliest, latest, kept (the last "
            "committed offsets, or the offset backup if they have expired), or a time: "
            f"{TIMESTAMP_FORMATS}. Without --keep-tables, the tables start empty there, and lack "
            "all earlier records.",
        ),
    ] = "earliest"
    offsets: Annotated[
        list[str] | None,
        typer.Option(
            "--offset",
            metavar=_OFFSET_METAVAR,
            description="Start offset of one partition. Repeatable.",
        ),
    ] = None
    at_end: Annotated[
        list[str] | None,
        typer.Option(
            "--at-end",
            metavar="TOPIC",
            description="Start at the end of this topic. Use it for a topic that the application "
            "reads, and that only the application writes. The command says where it is needed. "
            "Repeatable.",
        ),
    ] = None
    keep_tables: Annotated[
        bool,
        typer.Option(
            "--keep-tables",
            description="Set only the offsets and keep the state, so that the application resumes "
            "instead of starting over. Requires --to kept, --to latest or a time.",
        ),
    ] = False
    sent_back_skipped: Annotated[
        bool,
        typer.Option(
            "--sent-back-skipped",
            description="Confirm that the agents skip the copies that 'onceflow dlq replay' has "
            "written. Otherwise each such record counts twice: as the original and as the copy.",
        ),
    ] = False
    accept: Annotated[
        list[str] | None,
        accept_option(
            *REWIND_HARMS,
            HarmName.REORDERED_INPUT,
            HarmName.SKIPPED_CALLS,
            HarmName.LOST_DEAD_LETTERS,
            HarmName.UNDELIVERED_ROWS,
        ),
    ] = None
    endpoints: Endpoints = None
    timeout_s: TimeoutOption = 30.0

    def to_request(self) -> ResetRequest:
        """Validate these options and convert them to a `ResetRequest`."""
        from onceflow.operate.reset.planning import ResetRequest, ResetStartPosition
        from onceflow.operate.stopped_app.lockout_plan import TableResetMode

        offsets = dict(parse_partition_offset(each) for each in self.offsets or [])
        at_end = frozenset(self.at_end or [])
        tables = TableResetMode.KEPT if self.keep_tables else TableResetMode.EMPTIED
        if self.keep_tables and self.to == ResetStartPosition.EARLIEST:
            raise ConfigError(
                "--keep-tables cannot be combined with --to earliest (the default), because all "
                "input would be applied to the existing state a second time. Nothing was changed. "
                "Specify where to resume with --to kept, --to latest or a time."
            )
        positions = ResetStartPosition.EARLIEST, ResetStartPosition.LATEST, ResetStartPosition.KEPT
        is_time = self.to not in positions
        return ResetRequest(
            ResetStartPosition.TIME if is_time else ResetStartPosition(self.to),
            parse_time_argument(self.to) if is_time else None,
            offsets,
            at_end,
            tables,
            self.sent_back_skipped,
            frozenset(self.accept or ()),
        )


@app.command()
@with_dataclass_options(ResetCliOptions)
def reset(
    begin: ResetCliOptions,
    app_path: AppPath,
    *,
    execute: ExecuteOption = False,
    is_each: AllPartitionsOption = False,
    broker: BrokerOption = None,
    output: OutputOption = "table",
) -> None:
    """Reset a stopped application: empty its tables and set its committed offsets.

    Without --execute, the command is a dry run. A reset does not remove earlier
    output: output topics, rows in sinks and outboxes, and the dead-letter queue
    stay as they are. The application reprocesses its input from the new offsets
    and writes those results again. The tables get only the records from those
    offsets on, so --to and --offset leave out all earlier records.

    The command changes nothing and exits with code 4 if workers are running, if
    a transaction is in doubt, if Kafka lacks the input to rebuild a table, or if
    it would count records twice or duplicate rows in a sink. If it is interrupted,
    run it again; workers cannot start until it has finished. See
    'onceflow docs backfills'.

    Example: onceflow reset shop:app --to earliest --execute
    """
    from onceflow.operate.reset.execute import execute_reset
    from onceflow.operate.reset.planning import check_reset_allowed
    from onceflow.operate.reset_review import review_reset
    from onceflow.operate.stopped_app.fencing import fence_earlier_reset

    request = begin.to_request()
    coordinator = CoordinatorCliOptions(endpoints=begin.endpoints, timeout_s=begin.timeout_s)
    application, in_doubt = load_app_and_in_doubt_txns(
        app_path, broker, coordinator, is_executed=execute
    )
    if execute:
        fence_earlier_reset(application)
    plan, lost, warnings = asyncio.run(
        review_reset(application, request, in_doubt, is_executed=execute)
    )
    for line in warnings:
        print_message(line)
    is_executed = execute and not plan.list_refusals()
    emptied = execute_reset(application, plan, print_message) if is_executed else None
    print_result(
        build_reset_document(plan, emptied, lost, warnings),
        output,
        partial(print_reset_plan, is_each=is_each),
    )
    check_reset_allowed(plan)
    if execute:
        print_message("The reset is complete. Now start the workers.")
    else:
        _print_end_of_dry_run(plan)


def _print_end_of_dry_run(plan: ResetPlan) -> None:
    if plan.is_unfinished:
        print_message(
            "An earlier reset was interrupted. Workers cannot start until a reset has finished."
        )
    print_message("Dry run: nothing was changed. Add --execute to apply this plan.")


def load_app_and_in_doubt_txns(
    app_path: str, broker: str | None, coordinator: CoordinatorCliOptions, *, is_executed: bool
) -> tuple[Any, list[str]]:
    """Import an application, and return it with the ids of its in-doubt transactions.

    A transaction is in doubt if a sink has prepared it but has not yet committed it or rolled it
    back. A dry run does not wait for workers to leave the consumer group.
    """
    from onceflow.cli.sink_transaction_actions import fetch_transaction_list
    from onceflow.coordinator.messages import TxnCategory
    from onceflow.engine.adapter.agent import Agent
    from onceflow.engine.runtime.runtime import get_runtime
    from onceflow.operate.stopped_app.inspection import has_unfinished_command

    application = (load_stopped_app if is_executed else load_connected_app)(app_path, broker)
    agents = application.agents.values()
    has_participants = any(isinstance(each, Agent) and each.participants for each in agents)
    if not has_participants or asyncio.run(has_unfinished_command(application)):
        return application, []
    document = coordinator.run_request(
        application,
        lambda options: fetch_transaction_list(options, application, [TxnCategory.OPEN]),
    )
    get_runtime(application).clients.discard_closed_admin_client()
    return application, [each["id"] for each in document["transactions"]]


def parse_partition_offset(text: str) -> tuple[Partition, int]:
    """Parse ``TOPIC:PARTITION=OFFSET`` into a partition and an offset."""
    what = f"partition offset ({_OFFSET_METAVAR}, for example orders:0=1234)"
    topic, number, offset = parse_argument_with_regex(text, r"(.+):([0-9]+)=([0-9]+)", what)
    return Partition(topic, int(number)), int(offset)


def build_reset_document(
    plan: ResetPlan,
    emptied: Mapping[str, int] | None,
    lost: Sequence[LostInput] = (),
    warnings: Sequence[str] = (),
) -> dict[str, Any]:
    """Return the JSON output of ``onceflow reset``. The field names are a public interface.

    ``emptied`` maps each table's name to its number of deleted entries. It is None for a dry run.
    """
    return {
        "app": plan.app_id,
        "is_executed": emptied is not None,
        "is_unfinished": plan.is_unfinished and emptied is None,
        "refusals": plan.list_refusals(),
        "warnings": warnings,
        "offsets": [
            {"topic": topic, "partition": number, "from": before, "to": after}
            for (topic, number), before, after in plan.moves
        ],
        "tables": [
            {
                "table": each.table,
                "changelog": each.topic,
                "offsets": each.offsets,
                "rows": None if emptied is None else emptied[each.table],
            }
            for each in plan.changelogs
        ],
        "directories": [str(each) for each in plan.directories],
        "fenced": plan.to_fence,
        "untouched": UNCHANGED_BY_RESET,
        "again": plan.again._asdict(),
        "lost_input": [
            {"topic": topic, "cause": cause, "tables": tables} for topic, cause, tables in lost
        ],
    }


def print_reset_plan(document: Mapping[str, Any], *, is_each: bool = False) -> None:
    """Print the result of ``onceflow reset``. In a dry run, print what it would do."""
    moves = document["offsets"]
    print_text(f"offsets to set: {len(moves)}, tables to empty: {len(document['tables'])}")
    if is_each or len(moves) <= LISTED_PARTITIONS_MAX:
        print_table(
            {
                "partition": f"{move['topic']}[{move['partition']}]",
                "committed": move["from"],
                "new offset": move["to"],
            }
            for move in moves
        )
    else:
        print_table(summarize_offset_changes(moves))
        print_message("Add --all to list every partition.")
    print_table(document["tables"], title="tables to empty")
    for directory in document["directories"]:
        print_text(f"local state stores: {directory}")
    print_text(f"not changed by a reset: {', '.join(document['untouched'])}")


def summarize_offset_changes(moves: Sequence[Mapping[str, Any]]) -> Iterator[dict[str, object]]:
    """Summarize the offset changes of a reset in one table row per topic.

    A row shows how many offsets are reprocessed and how many are skipped.
    """
    topics: dict[str, list[int]] = {}
    for move in moves:
        rewind = 0 if move["from"] is None else move["from"] - move["to"]
        topics.setdefault(move["topic"], []).append(rewind)
    for topic, rewinds in topics.items():
        again, skipped = (sum([max(0, sign * rewind) for rewind in rewinds]) for sign in (1, -1))
        yield {
            "topic": topic,
            "partitions": len(rewinds),
            "offsets reprocessed": again,
            "offsets skipped": skipped,
        }
